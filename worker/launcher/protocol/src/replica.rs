//! The operations on this node's copies of replicated volumes, and their observed state (decision 104).
//!
//! The worker decides, and the launcher only executes. Every operation can be interrupted at any point, and be repeated.

use crate::message::VolumeId;
use crate::tunnel::TunnelSide;
use serde::{Deserialize, Serialize};

/// Maximum number of attached copies on one node.
pub const MAX_REPLICAS: u16 = 64;

/// A change to this node's copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum ReplicaOperation {
    /// Turns an unused volume with a size into a `Consistent` copy, and attaches it. This can take minutes. For a volume that
    /// is a copy already, it equals `Up`.
    Adopt {
        /// The size if the volume is created.
        bytes: u64,
        /// Whether the operation fails if the volume does not exist, instead of creating an empty one.
        must_exist: bool,
    },
    /// Attaches a copy that has no attachment. It is then `StandAlone`, and not the primary.
    Up,
    /// Does `Down`, marks the copy `Inconsistent`, and attaches it. Creates the copy if necessary.
    Offer {
        /// The minimum size of the copy.
        bytes: u64,
        /// Whether the copy gets new metadata, so that the primary sends all data.
        is_full_copy: bool,
    },
    /// Does `Down` and `Up`. In between, marks an offered copy `Consistent` again if nothing has been written to it.
    WithdrawOffer,
    /// Seals the copy and connects it in a session that is higher than all before. For the current session, it only updates the
    /// tunnel's settings.
    Connect(ReplicaSession),
    /// Disconnects the copy, which can never return to its session.
    Seal,
    /// Makes a sealed copy a writable primary: resumes its I/O, or promotes it.
    GoAlone,
    /// Promotes a connected copy.
    Promote,
    /// Makes the primary a secondary, which stays connected. Fails while a task mounts the volume, and kills its other users.
    Demote,
    /// Kills the volume's users, and detaches the copy.
    Down,
    /// Turns an unused copy with consistent data back into an ordinary volume.
    Release,
}

/// One connection between two copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaSession {
    /// The session's number, such as the epoch in which it began. It is never 0.
    pub number: u64,
    /// The recorded attachment of this copy. Any other does not connect.
    pub attachment: u64,
    pub side: TunnelSide,
    /// The SHA-256 digest of the key of the peer's tunnel.
    pub peer_key_digest: [u8; 32],
    /// Whether the tunnel admits new streams after an established connection has ended (invariant 4).
    pub may_reconnect: bool,
}

/// The state of this node's copy of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaStatus {
    /// Whether the volume exists on this node, as a copy or as an ordinary volume.
    pub exists: bool,
    /// Whether the volume is a copy.
    pub has_metadata: bool,
    /// Whether an operation is running. No decision may then rest on the other fields.
    pub is_busy: bool,
    /// Whether a task mounts the volume.
    pub is_in_use: bool,
    /// The highest epoch of an operation since the host has booted.
    pub epoch: u64,
    /// The highest session that the copy has entered since the host has booted, or 0.
    pub last_session: u64,
    /// The DRBD device, while the copy has an attachment.
    pub attached: Option<AttachedReplica>,
    /// For how long the node's disk has not completed the periodic flushed write, in milliseconds.
    pub disk_stalled_ms: u64,
    /// The size of an attached copy's file, without an unfinished growth.
    pub size_bytes: u64,
    /// The SHA-256 digest of the key of this node's tunnel, once that has run in this boot.
    pub tunnel_key_digest: Option<[u8; 32]>,
    /// The reason why the tunnel cannot carry the copy's traffic.
    pub tunnel_error: Option<String>,
}

/// The state of a DRBD device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachedReplica {
    /// The random id of the attachment. It is never 0.
    pub attachment: u64,
    /// The epoch of the `Offer` that has made this attachment.
    pub offered_in_epoch: Option<u64>,
    /// The session, from `Connect` until the copy is `StandAlone`.
    pub session: Option<ReplicaSession>,
    /// Whether the session has had the one connection that it may have.
    pub is_spent: bool,
    /// Whether the copy has DRBD's role `Primary`.
    pub is_primary: bool,
    /// Whether the connected peer has that role.
    pub is_peer_primary: bool,
    /// Whether I/O is suspended.
    pub is_frozen: bool,
    pub connection: ReplicaConnection,
    pub disk: ReplicaDisk,
    pub peer_disk: ReplicaDisk,
    /// The amount of data that a resynchronization has yet to copy.
    pub out_of_sync_bytes: u64,
}

/// DRBD's connection state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaConnection {
    /// Sealed, or never connected. DRBD also enters this state when it rejects its peer.
    StandAlone,
    /// Waiting for the peer, or losing it.
    Connecting,
    /// Connected, and preparing a resynchronization.
    Negotiating,
    SyncSource,
    SyncTarget,
    Connected,
}

/// DRBD's disk state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaDisk {
    /// The state of an absent peer, or one that is about to change.
    Unknown,
    /// Detached after an I/O error.
    Failed,
    Inconsistent,
    Outdated,
    Consistent,
    UpToDate,
}

/// A request to change a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaChange {
    pub volume: VolumeId,
    /// The epoch of the record on which the operation rests. The launcher rejects one below [`ReplicaStatus::epoch`].
    pub epoch: u64,
    pub operation: ReplicaOperation,
}
