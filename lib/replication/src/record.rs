//! Queries of the record, and the rules that managers and workers share.

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::{
    CopyDisk, CopyLink, CopyObservation, CopyOrder, CopyRole, CopyStatus, FormerCopy, Replication,
    ReplicationRequest, ReplicationState, Volume,
};

/// Returns whether `volume` is replicated and its record is `InSync`.
pub fn is_in_sync(volume: &Volume) -> bool {
    let record = volume.replication.as_deref();
    record.is_some_and(|record| record.state() == ReplicationState::InSync)
}

/// Returns whether the volume's node may be told to grow it. The secondary of a replicated volume extends its file first.
pub fn may_grow(volume: &Volume) -> bool {
    volume.replication.as_deref().is_none_or(|record| {
        is_in_sync(volume) && reported_bytes(record.secondary_status.as_ref()) >= volume.size_bytes
    })
}

/// Returns the ids of the nodes that have an order for `volume`. An id may occur twice.
pub fn copy_holders(volume: &Volume) -> impl Iterator<Item = &[u8]> {
    let current = volume.replication.iter();
    let current = current.flat_map(|record| [&volume.node_id, &record.secondary_id, &record.forced_id]);
    let former = volume.former_copies.iter().map(|copy| &copy.node_id);
    current
        .chain(former)
        .map(Vec::as_slice)
        .filter(|id| !id.is_empty())
}

/// Returns what a node must know about its copy of `volume`, or `None` if it has none.
///
/// A worker that has restarted believes its first order, so the state must include the commit of the worker's session.
pub fn order_for(volume: &Volume, node_id: &[u8]) -> Option<CopyOrder> {
    let role = role_of(volume, node_id)?;
    let mut order = CopyOrder {
        volume_id: volume.id.clone(),
        name: volume.name.clone(),
        has_data: volume.has_data,
        role: role.into(),
        ..CopyOrder::default()
    };
    let Some(record) = volume
        .replication
        .as_deref()
        .filter(|_| role != CopyRole::Obsolete)
    else {
        order.record = Some(Replication {
            epoch: deletion_epoch(volume, node_id)?,
            ..Replication::default()
        });
        return Some(order);
    };
    // During a growth, only the primary knows the size. It cannot make its peer allocate more than a user has requested.
    order.size_bytes = match (&volume.growth, reported_bytes(record.primary_status.as_ref())) {
        (None, _) | (_, 0) => volume.size_bytes,
        (Some(growth), reported) => reported.min(growth.largest_bytes.max(volume.size_bytes)),
    };
    if role == CopyRole::Secondary && is_in_sync(volume) {
        order.grown_bytes = volume.size_bytes;
    }
    order.record = Some(Replication {
        primary_status: None,
        secondary_status: None,
        stops_tasks: false,
        waiting_for: String::new(),
        ..record.clone()
    });
    Some(order)
}

fn reported_bytes(status: Option<&CopyStatus>) -> u64 {
    status.map_or(0, |status| status.size_bytes)
}

/// Returns the role of a node's copy. A former copy is a last resort until the volume has all its copies again.
pub(crate) fn role_of(volume: &Volume, node_id: &[u8]) -> Option<CopyRole> {
    copy_holders(volume).find(|holder| *holder == node_id)?;
    Some(match volume.replication.as_deref() {
        Some(_) if volume.node_id == node_id => CopyRole::Primary,
        Some(record) if record.secondary_id == node_id => CopyRole::Secondary,
        Some(record) if record.forced_id == node_id || !is_in_sync(volume) => CopyRole::Former,
        Some(_) | None => CopyRole::Obsolete,
    })
}

/// Returns the epoch of the order to delete a former copy.
pub(crate) fn deletion_epoch(volume: &Volume, node_id: &[u8]) -> Option<u64> {
    let copy = volume.former_copies.iter().find(|copy| copy.node_id == node_id)?;
    Some(
        volume
            .replication
            .as_deref()
            .map_or(copy.epoch, |record| record.epoch),
    )
}

/// Starts the next epoch with `request`, which invalidates the offer and all reports in flight.
pub(crate) fn advance(record: &mut Replication, request: ReplicationRequest) {
    record.epoch += 1;
    record.offer = None;
    record.forced_id.clear();
    record.set_request(request);
}

/// Makes `node_id` the secondary, and the previous secondary a former copy.
pub(crate) fn replace_secondary(record: &mut Replication, former: &mut Vec<FormerCopy>, node_id: Vec<u8>) {
    former.retain(|copy| copy.node_id != node_id);
    let node_id = std::mem::replace(&mut record.secondary_id, node_id);
    if !node_id.is_empty() {
        former.push(FormerCopy {
            node_id,
            epoch: record.epoch,
        });
    }
    record.secondary_status = None;
    // DRBD has one bitmap, which tracks the changes since it last saw its previous peer.
    record.needs_full_copy = true;
}

/// Deletes the record. The former copies keep its last epoch, because a worker ignores an order with a lower one.
pub(crate) fn delete_record(volume: &mut Volume) {
    if let Some(record) = volume.replication.take() {
        for copy in &mut volume.former_copies {
            copy.epoch = record.epoch + 1;
        }
    }
}

/// Returns whether `record` is from a backup, and its copies have not met since.
///
/// Each worker then reports the last session that its copy has ever entered, and the record's `session` is that of the offer.
pub fn is_restored(record: &Replication) -> bool {
    record.state() == ReplicationState::Joining && record.primary_member.is_none()
}

/// Returns whether a third node may have newer data than both copies of a restored record. It can have received the volume
/// only in a session with one of them, and then their last sessions differ (invariant 10).
pub fn may_be_superseded(record: &Replication, primary: &CopyObservation) -> bool {
    is_restored(record)
        && record.offer.is_some()
        && (primary.session == 0 || primary.session != record.session)
}

/// Returns whether `copy` has the attachment that is recorded for `role`.
pub(crate) fn is_member(record: &Replication, role: CopyRole, copy: &CopyObservation) -> bool {
    let member = match role {
        CopyRole::Primary => record.primary_member.as_ref(),
        CopyRole::Secondary => record.secondary_member.as_ref(),
        CopyRole::Former | CopyRole::Obsolete => None,
    };
    member.is_some_and(|member| member.id == copy.attachment_id || is_injected(Bug::TreatsAnyCopyAsMember))
}

/// Returns whether `copy` can no longer acknowledge a write of its peer.
pub(crate) fn is_sealed(copy: &CopyObservation) -> bool {
    copy.link() == CopyLink::Sealed || is_injected(Bug::ClaimsWithoutSeal)
}

/// Returns whether `copy` holds the volume as it was at some time.
pub(crate) fn is_consistent(copy: &CopyObservation) -> bool {
    match copy.disk() {
        CopyDisk::Consistent | CopyDisk::UpToDate => true,
        CopyDisk::Unknown | CopyDisk::Failed | CopyDisk::Inconsistent => false,
    }
}

/// Returns whether `copy` has every acknowledged write. That stays true only if it is sealed.
pub(crate) fn has_all_writes(record: &Replication, role: CopyRole, copy: &CopyObservation) -> bool {
    let is_current = is_member(record, role, copy) && copy.disk() == CopyDisk::UpToDate;
    match record.state() {
        ReplicationState::Alone => role == CopyRole::Primary && is_consistent(copy),
        ReplicationState::Joining => role == CopyRole::Primary && is_current && copy.is_promoted,
        ReplicationState::InSync => is_current,
    }
}

/// Returns whether a recovery waits for a secondary that can only become its target. That one never enters the session, and
/// the primary needs no connection.
pub(crate) fn may_decline_recovery(record: &Replication, role: CopyRole, copy: &CopyObservation) -> bool {
    (record.state(), record.request()) == (ReplicationState::Joining, ReplicationRequest::Recover)
        && role == CopyRole::Secondary
        && is_member(record, role, copy)
        && copy.disk() == CopyDisk::Inconsistent
        && copy.session < record.session
}

/// Returns whether `copy` is connected to a peer with the same data.
pub(crate) fn is_mirrored(copy: &CopyObservation) -> bool {
    copy.link() == CopyLink::Connected
        && copy.disk() == CopyDisk::UpToDate
        && copy.peer_disk() == CopyDisk::UpToDate
}

/// Returns whether `copy` has an established connection to its peer.
pub fn is_connected(copy: &CopyObservation) -> bool {
    match copy.link() {
        CopyLink::SyncSource | CopyLink::Syncing | CopyLink::Connected => true,
        CopyLink::Sealed | CopyLink::Connecting | CopyLink::Spent => false,
    }
}
