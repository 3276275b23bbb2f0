//! The leader's transitions. None of them promotes a copy: only a worker's claim does.
//!
//! All but [`after_restore`] are level-triggered: the leader calls them on each pass, until the record shows the result.

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::{
    CopyHealth, CopyStatus, Replication, ReplicationRequest as Request, ReplicationState as State, Volume,
};

use crate::record::{advance, delete_record, replace_secondary};

/// What the leader knows about a volume's nodes and tasks. A wrong value can cost availability, but never a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Situation {
    /// Whether the primary's node exists and is not down.
    pub is_primary_up: bool,
    /// Whether the secondary's node exists, is not down, and may receive the data.
    pub is_secondary_up: bool,
    /// Whether the secondary may become the primary. It must be false if either node is quarantined (invariant 11).
    pub may_fail_over: bool,
    /// Whether the copies should swap their roles. The primary's tasks must have stopped.
    pub wants_handover: bool,
}

/// Starts to replicate a sized volume that has a node. `epoch` must exceed each epoch of an earlier record of the volume.
pub fn start(volume: &mut Volume, epoch: u64) {
    if volume.replication.is_none() && !volume.node_id.is_empty() && !volume.removing {
        let former_epochs = volume.former_copies.iter().map(|copy| copy.epoch + 1);
        volume.replication = Some(Box::new(Replication {
            epoch: former_epochs.fold(epoch, u64::max),
            may_adopt: true,
            awaits_first_sync: true,
            ..Replication::default()
        }));
    }
}

/// Returns whether `volume` has a record, but has never had a second node. Its primary's file then has all writes.
pub fn is_starting(volume: &Volume) -> bool {
    volume.replication.as_deref().is_some_and(|record| {
        let is_unpaired =
            record.awaits_first_sync && record.secondary_id.is_empty() && volume.former_copies.is_empty();
        record.state() == State::Alone && (record.may_adopt || is_unpaired)
    })
}

/// Makes or withdraws the request that `situation` calls for: an offer, a failover, a handover, a recovery, or that the
/// primary continues alone.
pub fn arbitrate(volume: &mut Volume, situation: Situation) {
    let Some(record) = volume.replication.as_deref_mut() else {
        return;
    };
    let request = needed_request(record, situation);
    if request != record.request() {
        advance(record, request);
    }
}

fn needed_request(record: &Replication, situation: Situation) -> Request {
    let current = record.request();
    let is_primary_fit = situation.is_primary_up && !has_primary_failed(record);
    let is_serving = record
        .primary_status
        .as_ref()
        .is_some_and(|status| status.is_serving);
    let has_secondary = situation.is_secondary_up && !record.secondary_id.is_empty();
    let is_secondary_fit = has_secondary && health(record.secondary_status.as_ref()) == CopyHealth::UpToDate;
    let can_swap = is_secondary_fit && situation.may_fail_over;
    match record.state() {
        _ if [Request::Force, Request::Dissolve].contains(&current) => current,
        State::Alone if is_primary_fit && is_serving && has_secondary => Request::Offer,
        State::Alone => Request::None,
        State::InSync if can_swap && (!is_primary_fit || current == Request::Failover) => Request::Failover,
        State::InSync if is_secondary_fit && has_primary_failed(record) => Request::Recover,
        _ if current == Request::Alone => current,
        State::InSync if can_swap && situation.wants_handover => Request::Handover,
        State::Joining if current == Request::Recover && !is_serving => current,
        // A primary that has never reached its peer does not notice that the peer is gone.
        State::Joining if is_serving && (!has_secondary || has_failed(record.secondary_status.as_ref())) => {
            Request::Alone
        }
        State::Joining | State::InSync => Request::None,
    }
}

/// Returns whether the primary has reported that it is no member, or that its disk has failed or hangs.
pub fn has_primary_failed(record: &Replication) -> bool {
    has_failed(record.primary_status.as_ref())
}

fn has_failed(status: Option<&CopyStatus>) -> bool {
    match health(status) {
        CopyHealth::Missing | CopyHealth::NoMember | CopyHealth::DiskFailed => true,
        CopyHealth::Unknown | CopyHealth::Syncing | CopyHealth::UpToDate => false,
    }
}

fn health(status: Option<&CopyStatus>) -> CopyHealth {
    status.map_or(CopyHealth::Unknown, CopyStatus::health)
}

/// Makes `node_id` the secondary, or no node if it is empty. The previous secondary becomes a former copy.
///
/// That is possible only in the state `Alone`. In another state, this asks the primary to continue alone.
pub fn set_secondary(volume: &mut Volume, node_id: &[u8]) {
    let Some(record) = volume.replication.as_deref_mut() else {
        return;
    };
    let is_idle = [Request::None, Request::Offer].contains(&record.request());
    if !is_idle || record.secondary_id == node_id || volume.node_id == node_id {
        return;
    }
    match record.state() {
        State::Alone => {
            advance(record, Request::None);
            replace_secondary(record, &mut volume.former_copies, node_id.to_vec());
        }
        State::Joining | State::InSync => advance(record, Request::Alone),
    }
}

/// Asks `node_id` to claim with the data that it has. **This can lose acknowledged writes.**
///
/// The request ends when the node claims, when it declines because it has no consistent copy, or when `node_id` is empty. A
/// node that declines sets the error of `Volume.move`, and gives the move up.
pub fn accept_data_loss(volume: &mut Volume, node_id: &[u8]) {
    let Some(record) = volume.replication.as_deref_mut() else {
        return;
    };
    if record.forced_id != node_id && record.request() != Request::Dissolve {
        advance(
            record,
            if node_id.is_empty() {
                Request::None
            } else {
                Request::Force
            },
        );
        record.forced_id = node_id.to_vec();
    }
}

/// Takes the next step toward a plain volume. The record is deleted once the primary has deleted its metadata.
///
/// The tasks must have stopped, and must not start while the request is `Dissolve`, because the primary would kill them.
pub fn dissolve(volume: &mut Volume) {
    set_secondary(volume, &[]);
    let is_only_copy = is_starting(volume);
    if let Some(record) = volume.replication.as_deref_mut()
        && (record.state(), record.request()) == (State::Alone, Request::None)
        && (is_only_copy || health(record.primary_status.as_ref()) == CopyHealth::UpToDate)
    {
        advance(record, Request::Dissolve);
    }
}

/// Orders all nodes to **delete their copies** of a volume that is being removed. Each leaves `former_copies` when it has.
pub fn delete_copies(volume: &mut Volume) {
    if let Some(record) = volume.replication.as_deref_mut() {
        replace_secondary(record, &mut volume.former_copies, volume.node_id.clone());
        replace_secondary(record, &mut volume.former_copies, Vec::new());
        delete_record(volume);
    }
}

/// Distrusts a record from a backup, or from a manager that has lost its quorum: any copy may have claimed since
/// (invariant 10). `epoch` must exceed each epoch that the previous cluster can have reached.
pub fn after_restore(volume: &mut Volume, epoch: u64) {
    // A former copy may have become the primary, so it must not be deleted.
    volume.former_copies.clear();
    let Some(record) = volume.replication.as_deref_mut() else {
        return;
    };
    record.epoch = epoch.max(record.epoch + 1);
    if record.request() != Request::Dissolve && !is_injected(Bug::TrustsRestoredRecord) {
        *record = Replication {
            epoch: record.epoch,
            state: State::Joining.into(),
            secondary_id: std::mem::take(&mut record.secondary_id),
            may_adopt: record.may_adopt,
            needs_full_copy: true,
            ..Replication::default()
        };
    }
}
