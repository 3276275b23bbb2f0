//! The worker's decisions: the next step for one copy, from its order and its observed state.

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::{
    CopyDisk, CopyLink, CopyObservation, CopyRole, CopyTransition as Transition, Replication,
    ReplicationRequest as Request, ReplicationState as State,
};

use crate::record::{
    has_all_writes, is_connected, is_consistent, is_member, is_mirrored, is_sealed, may_decline_recovery,
};

/// What a worker knows about its copy.
#[derive(Debug, Clone, Copy)]
pub struct LocalCopy<'a> {
    /// The worker's own id.
    pub node_id: &'a [u8],
    /// The copy's state. It must be observed after the record was read, and while no step runs.
    pub observation: &'a CopyObservation,
    /// Whether the node has the volume, as a copy or as a plain volume.
    pub exists: bool,
    /// The epoch of the [`Step::Offer`] that has made the attachment.
    pub offered_epoch: Option<u64>,
    /// The value in the latest [`Step::Connect`].
    pub may_reconnect: bool,
    /// Whether the node's trust metadata lets it exchange the volume's data with a peer.
    pub may_replicate: bool,
}

/// What a worker does next. The operations are those of decision 104, and each can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Only reports the observation.
    Wait,
    /// Asks the managers for a transition.
    Request(Transition),
    /// Turns the plain volume into a copy.
    Adopt,
    /// Attaches the copy.
    Up,
    /// Attaches the copy again as `Inconsistent`, with new metadata if `is_full_copy`.
    Offer { is_full_copy: bool },
    /// Undoes `Offer` if the copy has received no data. Instead of repeating this step, the worker requests `Decline`.
    WithdrawOffer,
    /// Enters the record's session, or updates the tunnel's setting for it.
    Connect { may_reconnect: bool },
    /// Leaves the session forever.
    Seal,
    /// Promotes or resumes the copy without a peer.
    GoAlone,
    /// Promotes the connected copy.
    Promote,
    /// Gives up DRBD's role `Primary`.
    Demote,
    /// Kills the tasks, and detaches the copy.
    Down,
    /// Turns the copy into a plain volume. The worker then requests `Deleted`.
    Release,
    /// Deletes the copy, or what is left of it. The worker then requests `Deleted`.
    Delete,
}

/// Returns the next step for a copy. `record` may be stale, but not older than one that the node has acted on.
pub fn next_step(record: &Replication, role: CopyRole, local: LocalCopy<'_>) -> Step {
    let copy = local.observation;
    let is_replaced = copy.is_promoted && !(role == CopyRole::Primary && is_member(record, role, copy));
    match role {
        CopyRole::Obsolete => Step::Delete,
        _ if is_replaced && copy.is_frozen && is_injected(Bug::ResumesReplacedPrimary) => Step::GoAlone,
        // Invariant 7.
        _ if is_replaced => Step::Down,
        _ if record.forced_id == local.node_id => plan_forced(record, role, local),
        CopyRole::Primary => plan_primary(record, local),
        CopyRole::Secondary => plan_secondary(record, local),
        CopyRole::Former => when(!copy.attachment_id.is_empty(), Step::Down),
    }
}

fn when(condition: bool, step: Step) -> Step {
    if condition { step } else { Step::Wait }
}

fn seal_then(copy: &CopyObservation, step: Step) -> Step {
    if is_sealed(copy) { step } else { Step::Seal }
}

fn plan_forced(record: &Replication, role: CopyRole, local: LocalCopy<'_>) -> Step {
    let copy = local.observation;
    if !copy.has_metadata {
        // A restored cluster may not know that the volume has returned to one copy.
        let is_new = role == CopyRole::Primary && record.may_adopt;
        let may_adopt = (local.exists || is_new) && local.may_replicate;
        return if may_adopt {
            Step::Adopt
        } else {
            Step::Request(Transition::Decline)
        };
    }
    match copy.disk() {
        CopyDisk::Unknown => when(copy.attachment_id.is_empty(), Step::Up),
        CopyDisk::Inconsistent if !is_connected(copy) => Step::WithdrawOffer,
        CopyDisk::Failed | CopyDisk::Inconsistent => Step::Request(Transition::Decline),
        CopyDisk::Consistent | CopyDisk::UpToDate => seal_then(copy, Step::Request(Transition::Claim)),
    }
}

fn plan_primary(record: &Replication, local: LocalCopy<'_>) -> Step {
    let copy = local.observation;
    let is_member = is_member(record, CopyRole::Primary, copy);
    if record.request() == Request::Dissolve {
        return Step::Release;
    }
    if !copy.has_metadata {
        return when(
            record.state() == State::Alone && record.may_adopt && local.may_replicate,
            Step::Adopt,
        );
    }
    if copy.attachment_id.is_empty() {
        return Step::Up;
    }
    if copy.disk() == CopyDisk::Failed {
        // Until the failover, the tasks use the peer's disk. A failed disk returns only as a new attachment (invariant 8).
        let uses_peer = record.state() == State::InSync && copy.peer_disk() == CopyDisk::UpToDate;
        return when(!uses_peer || record.request() == Request::Recover, Step::Down);
    }
    match record.state() {
        State::Alone if !is_member => {
            seal_then(copy, when(is_consistent(copy), Step::Request(Transition::Claim)))
        }
        // Invariant 2.
        State::Alone if !copy.is_promoted || copy.is_frozen => Step::GoAlone,
        State::Alone => plan_pairing(record, local, Transition::Join),
        State::Joining | State::InSync if is_member => plan_paired_primary(record, local),
        State::Joining | State::InSync => plan_pairing(record, local, Transition::Recover),
    }
}

fn plan_pairing(record: &Replication, local: LocalCopy<'_>, transition: Transition) -> Step {
    let can_pair = record.offer.is_some() && local.may_replicate;
    seal_then(local.observation, when(can_pair, Step::Request(transition)))
}

/// Plans for a primary that is a member of a session, and whose disk works.
fn plan_paired_primary(record: &Replication, local: LocalCopy<'_>) -> Step {
    let (copy, request) = (local.observation, record.request());
    let is_complete = has_all_writes(record, CopyRole::Primary, copy);
    if is_complete && request == Request::Alone {
        return seal_then(copy, Step::Request(Transition::Claim));
    }
    if let Some(connect) = plan_connection(record, local) {
        return connect;
    }
    if copy.is_frozen && is_injected(Bug::ResumesWithoutClaim) {
        return Step::GoAlone;
    }
    if request == Request::Failover {
        // The leader withdraws the request if the secondary cannot claim.
        return Step::Wait;
    }
    if has_lost_peer(record, copy) || !local.may_replicate {
        return match (is_complete, copy.is_promoted) {
            // Without a quorum it does not seal, so that the connection can return.
            (true, _) => when(!copy.is_disk_hung, Step::Request(Transition::PeerLost)),
            (false, true) => Step::Down,
            (false, false) => plan_pairing(record, local, Transition::Recover),
        };
    }
    // Invariant 6.
    let is_newest =
        is_mirrored(copy) || (copy.link() == CopyLink::SyncSource && copy.disk() == CopyDisk::UpToDate);
    match (request == Request::Handover, copy.is_promoted) {
        (true, true) => Step::Demote,
        (true, false) => Step::Request(Transition::Demoted),
        (false, true) => when(
            record.state() == State::Joining && is_mirrored(copy),
            Step::Request(Transition::Synced),
        ),
        (false, false) if !is_newest && is_injected(Bug::PromotesBeforeHandshake) => Step::GoAlone,
        (false, false) => when(is_newest, Step::Promote),
    }
}

fn has_lost_peer(record: &Replication, copy: &CopyObservation) -> bool {
    match copy.link() {
        CopyLink::Sealed | CopyLink::Spent => true,
        CopyLink::Connecting => {
            let is_peer_replaced = record.offer.is_some() && record.offer != record.secondary_member;
            copy.is_frozen || record.state() == State::InSync || is_peer_replaced
        }
        CopyLink::SyncSource | CopyLink::Syncing | CopyLink::Connected => {
            copy.is_frozen || copy.peer_disk() == CopyDisk::Failed
        }
    }
}

/// Lets a member enter its session once (invariant 3), and reconnect only in the state `InSync` (invariant 4).
fn plan_connection(record: &Replication, local: LocalCopy<'_>) -> Option<Step> {
    let copy = local.observation;
    let may_reconnect = record.state() == State::InSync || is_injected(Bug::ReconnectsWhileJoining);
    let is_due = if copy.session < record.session {
        true
    } else if copy.link() == CopyLink::Sealed {
        is_injected(Bug::ReturnsToSession)
    } else {
        is_connected(copy) && local.may_reconnect != may_reconnect
    };
    (is_due && local.may_replicate).then_some(Step::Connect { may_reconnect })
}

fn plan_secondary(record: &Replication, local: LocalCopy<'_>) -> Step {
    let (copy, request) = (local.observation, record.request());
    if copy.disk() == CopyDisk::Failed {
        return Step::Down;
    }
    if !local.may_replicate {
        return seal_then(
            copy,
            when(request == Request::Failover, Step::Request(Transition::Claim)),
        );
    }
    if copy.is_disk_hung {
        return Step::Wait;
    }
    if record.state() == State::Alone {
        // Invariant 5.
        return when(
            request == Request::Offer || is_injected(Bug::OffersUnasked),
            plan_offer(record, local),
        );
    }
    if copy.attachment_id.is_empty() {
        return when(copy.has_metadata, Step::Up);
    }
    if !is_member(record, CopyRole::Secondary, copy) {
        return seal_then(copy, Step::Request(Transition::Offer));
    }
    if may_decline_recovery(record, CopyRole::Secondary, copy) {
        return Step::Request(Transition::Decline);
    }
    let is_complete = has_all_writes(record, CopyRole::Secondary, copy);
    if is_complete && request == Request::Failover {
        return seal_then(copy, Step::Request(Transition::Claim));
    }
    // A failover is better than a recovery, which depends on the primary's disk.
    let may_recover = !is_connected(copy) && (!is_complete || request == Request::Recover);
    plan_connection(record, local).unwrap_or(when(may_recover, Step::Request(Transition::Offer)))
}

fn plan_offer(record: &Replication, local: LocalCopy<'_>) -> Step {
    let copy = local.observation;
    if local.offered_epoch == Some(record.epoch) {
        return Step::Request(Transition::Offer);
    }
    // DRBD leaves a session by itself if it finds no common history.
    let was_rejected = local.offered_epoch.is_some_and(|epoch| epoch < copy.session)
        && copy.link() == CopyLink::Sealed
        && copy.disk() == CopyDisk::Inconsistent;
    Step::Offer {
        is_full_copy: record.needs_full_copy || was_rejected,
    }
}
