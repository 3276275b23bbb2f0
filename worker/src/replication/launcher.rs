//! Converts between the protocol's types and the launcher's.

use std::net::{IpAddr, SocketAddr};

use bulkhead_launcher_protocol::message::LauncherError;
use bulkhead_launcher_protocol::replica::{
    ReplicaConnection, ReplicaDisk, ReplicaOperation, ReplicaSession, ReplicaStatus,
};
use bulkhead_launcher_protocol::tunnel::TunnelSide;
use bulkhead_proto::limits::REPLICATION_PORT;
use bulkhead_proto::wire::{CopyDisk, CopyLink, CopyObservation, CopyOrder, CopyRole};
use bulkhead_replication::Step;

pub(super) fn observation(status: &ReplicaStatus) -> CopyObservation {
    let detached = CopyObservation {
        size_bytes: status.size_bytes,
        has_metadata: status.has_metadata,
        tunnel_key_digest: status.tunnel_key_digest.map(Vec::from).unwrap_or_default(),
        session: status.last_session,
        ..CopyObservation::default()
    };
    let Some(device) = &status.attached else {
        return detached;
    };
    let link = match device.connection {
        ReplicaConnection::StandAlone => CopyLink::Sealed,
        // An interrupted `Connect` or `Seal` leaves no session.
        _ if device.is_spent || device.session.is_none() => CopyLink::Spent,
        ReplicaConnection::Connecting => CopyLink::Connecting,
        ReplicaConnection::Negotiating | ReplicaConnection::SyncTarget => CopyLink::Syncing,
        ReplicaConnection::SyncSource => CopyLink::SyncSource,
        ReplicaConnection::Connected => CopyLink::Connected,
    };
    let is_syncing =
        [ReplicaConnection::SyncSource, ReplicaConnection::SyncTarget].contains(&device.connection);
    let synced_tenths =
        status.size_bytes.saturating_sub(device.out_of_sync_bytes) * 10 / status.size_bytes.max(1);
    CopyObservation {
        attachment_id: device.attachment.to_be_bytes().to_vec(),
        is_promoted: device.is_primary,
        is_frozen: device.is_frozen,
        link: link.into(),
        disk: disk(device.disk).into(),
        peer_disk: disk(device.peer_disk).into(),
        synced_percent: if is_syncing {
            u32::try_from(synced_tenths * 10).unwrap_or(0)
        } else {
            0
        },
        ..detached
    }
}

fn disk(disk: ReplicaDisk) -> CopyDisk {
    match disk {
        ReplicaDisk::Unknown => CopyDisk::Unknown,
        ReplicaDisk::Failed => CopyDisk::Failed,
        ReplicaDisk::Inconsistent | ReplicaDisk::Outdated => CopyDisk::Inconsistent,
        ReplicaDisk::Consistent => CopyDisk::Consistent,
        ReplicaDisk::UpToDate => CopyDisk::UpToDate,
    }
}

pub(super) fn operation(
    step: Step,
    order: &CopyOrder,
    listen_address: IpAddr,
) -> Result<ReplicaOperation, LauncherError> {
    let bytes = order.size_bytes;
    let operation = match step {
        Step::Wait | Step::Request(_) | Step::Delete => None,
        Step::Adopt => Some(ReplicaOperation::Adopt {
            bytes,
            must_exist: order.has_data,
        }),
        Step::Up => Some(ReplicaOperation::Up),
        Step::WithdrawOffer => Some(ReplicaOperation::WithdrawOffer),
        Step::Offer { is_full_copy } => Some(ReplicaOperation::Offer { bytes, is_full_copy }),
        Step::Connect { may_reconnect } => {
            session(order, listen_address, may_reconnect).map(ReplicaOperation::Connect)
        }
        Step::Seal => Some(ReplicaOperation::Seal),
        Step::GoAlone => Some(ReplicaOperation::GoAlone),
        Step::Promote => Some(ReplicaOperation::Promote),
        Step::Demote => Some(ReplicaOperation::Demote),
        Step::Down => Some(ReplicaOperation::Down),
        Step::Release => Some(ReplicaOperation::Release),
    };
    operation.ok_or_else(|| LauncherError::invalid("the volume's replication record is malformed"))
}

fn session(order: &CopyOrder, listen_address: IpAddr, may_reconnect: bool) -> Option<ReplicaSession> {
    let record = order.record.as_ref()?;
    let (primary, secondary) = (record.primary_member.as_ref()?, record.secondary_member.as_ref()?);
    let (own, peer, side) = if order.role() == CopyRole::Primary {
        (
            primary,
            secondary,
            TunnelSide::Dial(secondary.tunnel_address.parse().ok()?),
        )
    } else {
        (
            secondary,
            primary,
            TunnelSide::Listen(SocketAddr::new(listen_address, REPLICATION_PORT)),
        )
    };
    Some(ReplicaSession {
        number: record.session,
        attachment: u64::from_be_bytes(own.id.as_slice().try_into().ok()?),
        side,
        peer_key_digest: peer.tunnel_key_digest.as_slice().try_into().ok()?,
        may_reconnect,
    })
}
