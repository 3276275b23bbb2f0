//! Decides which tasks and workers may use their mTLS certificates for the service mesh, and sends each
//! change to the workers.
//!
//! The list follows from the replicated state and the time, so every manager computes it on its own and nothing is
//! stored about removed tasks. A session receives the whole list once, and then only the changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::environment::{Clock, millis};
use bulkhead_platform::sync::lock;
use bulkhead_proto::revocation::{IdentityId, ValidIdentities};
use bulkhead_proto::wire::{DesiredState, IdentityUpdate, Kind, Node, Task, TaskState};
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::State;
use tokio::sync::broadcast;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::queries;
use crate::ticker::Ticker;

/// Time for which a stopping task's certificate stays valid after its stop grace period, because the
/// instruction to stop may reach its worker late.
const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Minimum time between two updates of the list of valid task certificates. It limits the messages to each
/// worker while many tasks change.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// Time between two updates for each session that receives them, so that a large fleet cannot keep a manager
/// busy with updates alone.
const UPDATE_INTERVAL_PER_SESSION: Duration = Duration::from_millis(1);
/// Maximum time between two updates. A revocation must reach the workers within a second.
const MAX_UPDATE_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum size of the ids in one message of an update. Each session's stream keeps a buffer as large as its
/// largest message.
const MAX_PART_BYTES: usize = 512 * size_of::<IdentityId>();
/// Interval at which the manager checks whether the certificates of stopping tasks must be revoked, if no
/// commit triggers the check.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of updates to the list of valid task certificates that a worker's session may fall behind before it
/// needs the whole list again.
const MAX_QUEUED_UPDATES: usize = 64;
/// The revocation time of a task or worker whose certificate is not due to be revoked.
const NEVER: i64 = i64::MAX;

fn is_valid_worker(node: &Node) -> bool {
    node.role().runs_tasks() && node.quarantined_at == 0
}

/// Returns the time until which a task's certificates are valid, or `None` if they are revoked.
///
/// A task that must stop has a deadline, because a malicious worker never reports that it has stopped.
pub(crate) fn task_valid_until(state: &State, task: &Task, now_ms: i64) -> Option<i64> {
    let may_run = task.is_live() || task.state() == TaskState::Lost;
    let has_valid_node = task.node_id.is_empty() || state.by_id(&task.node_id).is_some_and(is_valid_worker);
    if !may_run || !has_valid_node {
        return None;
    }
    if task.desired() < DesiredState::Shutdown {
        return Some(NEVER);
    }
    let grace = match queries::spec_of(state, task).map_or(0, |spec| spec.stop_grace_ms) {
        0 => limits::STOP_GRACE,
        grace_ms => Duration::from_millis(grace_ms),
    };
    let deadline = task.desired_since.saturating_add(millis(grace + STOP_MARGIN));
    (now_ms < deadline).then_some(deadline)
}

/// The list of tasks and workers whose mTLS certificates are valid, and the data needed to update it
/// incrementally.
#[derive(Debug, Default)]
struct ValidIdentityTracker {
    valid: ValidIdentities,
    /// The cluster state from which the list `valid` was computed.
    seen: State,
    /// The time at which the certificate of each stopping task is revoked.
    deadlines: BTreeMap<IdentityId, i64>,
}

impl ValidIdentityTracker {
    /// Updates the list of valid tasks and workers to a newer state and time. Returns the change to send to
    /// the workers, if there is one.
    fn advance(&mut self, state: &State, now_ms: i64) -> Option<IdentityUpdate> {
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        let mut has_unlisted = false;
        let changed = changed_identities(state, &self.seen);
        let overdue = self.deadlines.iter().filter(|(_, deadline)| **deadline <= now_ms);
        let candidates: BTreeSet<IdentityId> = overdue.map(|(id, _)| *id).chain(changed).collect();
        for id in candidates {
            let until = match state.by_id::<Task>(&id) {
                Some(task) => task_valid_until(state, task, now_ms),
                None => state.by_id(&id).is_some_and(is_valid_worker).then_some(NEVER),
            };
            match until {
                None | Some(NEVER) => self.deadlines.remove(&id),
                Some(deadline) => self.deadlines.insert(id, deadline),
            };
            match (self.valid.contains(&id), until.is_some()) {
                (false, true) => added.extend(id),
                (true, false) => removed.extend(id),
                // Even a task that was never listed needs an update, whose index revokes its certificates.
                (false, false) => has_unlisted = true,
                (true, true) => {}
            }
        }
        // The same holds for a task that was created and deleted between two calls, and so is in neither state.
        let may_have_missed = state.index() > self.seen.index().saturating_add(1);
        self.seen = state.clone();
        if added.is_empty() && removed.is_empty() && !has_unlisted && !may_have_missed {
            return None;
        }
        let update = IdentityUpdate {
            complete: false,
            index: state.index(),
            added,
            removed,
        };
        self.valid.apply(&update);
        Some(update)
    }
}

/// Returns the tasks and workers whose certificates may have become valid or revoked between two cluster
/// states.
fn changed_identities(state: &State, older: &State) -> Vec<IdentityId> {
    let mut ids: Vec<&[u8]> = Vec::new();
    for difference in state.since_of_kinds(older, |kind| matches!(kind, Kind::Task | Kind::Node)) {
        if let Some((old, new)) = difference.of::<Task>() {
            ids.extend(old.or(new).map(|task| &task.id[..]));
        } else if let Some((old, new)) = difference.of::<Node>()
            && old.is_some_and(is_valid_worker) != new.is_some_and(is_valid_worker)
            && let Some(node) = old.or(new)
            && let Ok(id) = NodeId::try_from(&node.id[..])
        {
            ids.push(&node.id);
            ids.extend(queries::tasks_of(state, id).map(|task| &task.id[..]));
        }
    }
    ids.into_iter().filter_map(|id| id.try_into().ok()).collect()
}

/// Splits a change of the list into messages of limited size. Only the last one advances the list's index from
/// `old_index`, because a newer index revokes the tasks that have not been added yet.
fn split_update(update: &IdentityUpdate, old_index: u64) -> UpdateParts {
    let part = |removed: &[u8], added: &[u8]| IdentityUpdate {
        complete: false,
        index: old_index,
        added: added.to_vec(),
        removed: removed.to_vec(),
    };
    let (mut removed, mut added) = (
        update.removed.chunks(MAX_PART_BYTES),
        update.added.chunks(MAX_PART_BYTES),
    );
    let count = removed.len().max(added.len()).max(1);
    let next_part = |_| {
        part(
            removed.next().unwrap_or_default(),
            added.next().unwrap_or_default(),
        )
    };
    let mut parts: Vec<IdentityUpdate> = (0..count).map(next_part).collect();
    parts[count - 1].index = update.index;
    parts.into()
}

/// Returns the time that must pass after an update to this many sessions.
fn update_interval(sessions: usize) -> Duration {
    let scaled = UPDATE_INTERVAL_PER_SESSION.saturating_mul(u32::try_from(sessions).unwrap_or(u32::MAX));
    scaled.clamp(MIN_UPDATE_INTERVAL, MAX_UPDATE_INTERVAL)
}

/// The messages of one change of the list, which all sessions share.
pub(crate) type UpdateParts = Arc<[IdentityUpdate]>;

/// The publisher of the list of tasks and workers whose mTLS certificates are valid. Each worker session of
/// this manager subscribes to it.
#[derive(Debug)]
pub(crate) struct ValidIdentityFeed {
    tracker: Mutex<ValidIdentityTracker>,
    updates: broadcast::Sender<UpdateParts>,
}

impl Default for ValidIdentityFeed {
    fn default() -> Self {
        Self {
            tracker: Mutex::default(),
            updates: broadcast::Sender::new(MAX_QUEUED_UPDATES),
        }
    }
}

impl ValidIdentityFeed {
    /// Returns the current list of valid tasks and workers, and a receiver for all later changes.
    pub(crate) fn subscribe(
        &self,
        replica: &RaftReplica,
        now_ms: i64,
    ) -> (IdentityUpdate, broadcast::Receiver<UpdateParts>) {
        let mut tracker = lock(&self.tracker);
        // The list is empty until it is first computed, and an empty list revokes nothing.
        if tracker.valid.index() == 0 {
            self.publish(&mut tracker, replica, now_ms);
        }
        (tracker.valid.to_wire(), self.updates.subscribe())
    }

    /// Updates the list of valid tasks and workers after each commit, and whenever a stopping task's
    /// certificate is due to be revoked. Runs until `stop` is canceled.
    pub(crate) async fn run(
        self: Arc<Self>,
        replica: RaftReplica,
        clock: Arc<dyn Clock>,
        stop: CancellationToken,
    ) {
        let mut applied = replica.applied();
        let mut ticker = Ticker::new(DEADLINE_CHECK_INTERVAL, &replica, &stop);
        while let Some(wakeup) = ticker.next_or_applied(&mut applied).await {
            let has_published = self.publish(&mut lock(&self.tracker), &replica, clock.now_ms());
            if has_published {
                sleep(update_interval(self.updates.receiver_count())).await;
            } else if !wakeup.is_periodic {
                sleep(MIN_UPDATE_INTERVAL).await;
            }
        }
    }

    /// Sends the changes of the list to the sessions. Returns whether there were any.
    fn publish(&self, tracker: &mut ValidIdentityTracker, replica: &RaftReplica, now_ms: i64) -> bool {
        let old_index = tracker.valid.index();
        let Some(update) = tracker.advance(&replica.state(), now_ms) else {
            return false;
        };
        let _ = self.updates.send(split_update(&update, old_index)); // fails if this manager has no sessions
        true
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_raft::state::{create, delete, replace};

    use super::*;
    use crate::controllers::orchestrator::removal;
    use crate::workers::endpoints::testing::{commit, node, service, task};

    /// Returns a cluster state with the workers 1 and 2, which run the tasks 21 and 22, and a revocation
    /// tracker that is up to date with that state.
    fn fixture() -> (State, ValidIdentityTracker) {
        let state = crate::testing::state([
            create(node(1)),
            create(node(2)),
            create(service(11, "web", &[], &[])),
            create(task(21, 11, 1, TaskState::Running)),
            create(task(22, 11, 2, TaskState::Running)),
        ]);
        let mut tracker = ValidIdentityTracker::default();
        tracker.advance(&state, 0);
        assert_eq!(listed(&tracker), [1, 2, 21, 22]);
        (state, tracker)
    }

    fn listed(tracker: &ValidIdentityTracker) -> Vec<u8> {
        tracker.valid.to_wire().added.into_iter().step_by(16).collect()
    }

    fn stopping(n: u8, node: u8) -> Task {
        Task {
            desired: DesiredState::Shutdown.into(),
            desired_since: 1_000,
            ..task(n, 11, node, TaskState::Running)
        }
    }

    #[test]
    fn removing_or_quarantining_a_worker_immediately_revokes_its_own_and_its_tasks_certificates() {
        let id = NodeId::from_bytes([1; 16]);
        for is_quarantine in [false, true] {
            let (mut state, mut tracker) = fixture();
            let changes = if is_quarantine {
                removal::quarantine(&state, id, &node(1), 1_000)
            } else {
                removal::remove_node(&state, id, 1_000)
            };
            commit(&mut state, changes);
            let update = tracker.advance(&state, 1_000).expect("the list changes");
            assert_eq!(update.removed, [[1; 16], [21; 16]].concat());
            assert_eq!(listed(&tracker), [2, 22]);
        }
    }

    #[test]
    fn certificate_of_a_stopping_task_is_revoked_after_the_grace_period_without_a_worker_report() {
        let (mut state, mut tracker) = fixture();
        commit(&mut state, vec![replace(stopping(21, 1))]);
        let deadline = 1_000 + millis(limits::STOP_GRACE + STOP_MARGIN);
        assert_eq!(tracker.advance(&state, deadline - 1), None);
        tracker.advance(&state, deadline);
        assert_eq!(listed(&tracker), [1, 2, 22]);
        assert!(tracker.deadlines.is_empty());
    }

    #[test]
    fn large_update_is_split_without_revoking_a_new_task_in_between() {
        let ids = |numbers: std::ops::Range<u128>| Vec::from_iter(numbers.flat_map(u128::to_be_bytes));
        let update = |index, added, removed| IdentityUpdate {
            complete: false,
            index,
            added,
            removed,
        };
        let mut whole = ValidIdentities::default();
        whole.apply(&update(5, ids(0..700), Vec::new()));
        let mut in_parts = whole.clone();
        let change = update(9, ids(1_000..2_500), ids(0..600));
        whole.apply(&change);
        let parts = split_update(&change, 5);
        for part in parts.iter() {
            in_parts.apply(part);
            assert!(!in_parts.is_revoked(&2_499_u128.to_be_bytes(), 6));
        }
        assert_eq!((parts.len(), in_parts), (3, whole));
        let only_index = update(9, Vec::new(), Vec::new());
        assert_eq!(*split_update(&only_index, 5), [only_index]);
    }

    #[test]
    fn interval_between_updates_grows_with_the_sessions_up_to_a_limit() {
        let intervals = [0, 333, 5_000].map(|sessions| update_interval(sessions).as_millis());
        assert_eq!(intervals, [100, 333, 400]);
    }

    #[test]
    fn certificate_of_a_short_lived_task_is_revoked_without_using_more_memory() {
        let (mut state, mut tracker) = fixture();
        commit(&mut state, vec![create(task(23, 11, 1, TaskState::Complete))]);
        let created_index = state.index();
        assert!(!tracker.valid.is_revoked(&[23; 16], created_index));
        let deletion = delete(state.by_id::<Task>(&[23; 16]).expect("the task exists"));
        commit(&mut state, vec![deletion]);
        tracker.advance(&state, 0);
        assert!(tracker.valid.is_revoked(&[23; 16], created_index));
        assert_eq!(listed(&tracker), [1, 2, 21, 22]);
    }
}
