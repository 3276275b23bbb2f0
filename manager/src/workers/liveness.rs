//! The leader's failure detector for workers, based on the age of the last heartbeat that each manager
//! received.
//!
//! A silent worker is first *suspect*: it gets no new tasks, and new connections avoid it. After the node
//! timeout it is *down*, and the orchestrator may replace its tasks.
//!
//! Managers report ages rather than timestamps, so no two clocks are compared. Uncertainty is resolved in the
//! worker's favor: a new leader, or one that lost a reporting manager, waits an extra
//! [`bulkhead_proto::limits::LIVENESS_EXTENSION`], because the worker may be moving to another manager. If many workers time
//! out together, the fault is more likely on the managers' side, and no worker is marked as down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bulkhead_proto::ids::NodeId;
use bulkhead_proto::limits;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::{self, NodeStatus};
use bulkhead_raft::state::State;

use crate::plan::{AtomicChangeSet, ControllerPlan};

/// Workers whose heartbeat deadlines fall within this window count as timing out together, which may indicate
/// a mass failure. The window is half of the default heartbeat timeout. A window as long as the timeout would
/// include the deadlines of all healthy workers.
const FREEZE_WINDOW: Duration = Duration::from_millis(1_250);
/// Largest number of simultaneous worker timeouts that is never treated as a mass failure. These workers are
/// always marked as down. Without this minimum, losing one rack of a small cluster would count as a mass
/// failure.
const FREEZE_THRESHOLD_COUNT: usize = 3;
/// Percentage of live workers above which simultaneous timeouts count as a mass failure, in which no worker
/// is marked as down. More than `FREEZE_THRESHOLD_COUNT` workers must also have timed out.
const FREEZE_THRESHOLD_PERCENT: usize = 20;

/// Extra time before a worker that announced a restart is marked as down, in multiples of the heartbeat
/// timeout.
const RESTART_EXTENSION_TIMEOUTS: u32 = 2;

/// A leader that has not run its failure detector for this long counts as stalled. It then marks no worker as
/// suspect for the same length of time, while it reads the heartbeats that arrived meanwhile.
const LEADER_STALL: Duration = Duration::from_secs(1);

/// The heartbeat deadlines of the workers, on the leader's monotonic clock.
#[derive(Debug)]
pub(crate) struct FailureDetector {
    /// Time without a heartbeat after which a worker is marked as down.
    timeout: Duration,
    deadlines: BTreeMap<NodeId, Duration>,
    /// Workers from which this leader has not seen a heartbeat yet.
    awaiting_first_heartbeat: BTreeSet<NodeId>,
    /// When each worker was last seen with an announced restart.
    restarting: BTreeMap<NodeId, Duration>,
    /// The time until which a new leader waits for the other managers to start sending it their workers'
    /// heartbeats.
    grace_until: Duration,
    /// When the leader last looked for suspect workers.
    last_check: Duration,
    /// The end of the grace period after the leader has stalled. No worker becomes suspect before it.
    catching_up_until: Duration,
}

/// The result of checking which workers have missed their heartbeat deadlines.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LivenessVerdict {
    /// The workers to mark as down. Usually empty.
    Down(BTreeSet<NodeId>),
    /// Too many workers are timing out together, so none is marked as down. The caller should report this.
    Frozen {
        /// Number of live workers that have timed out or soon will.
        expiring: usize,
        /// Number of live workers.
        live: usize,
        /// The workers that have timed out.
        silent: BTreeSet<NodeId>,
    },
}

impl FailureDetector {
    /// Creates the detector for a newly elected leader. `live` are the workers that are not recorded as down.
    /// `sessions_survived` is false if the cluster was unavailable, so that the workers lost their sessions
    /// and need time to reconnect.
    pub(crate) fn for_new_leader(
        live: impl IntoIterator<Item = NodeId>,
        now: Duration,
        sessions_survived: bool,
        timeout: Duration,
    ) -> Self {
        let grace_until = now + timeout + limits::LIVENESS_EXTENSION;
        let deadline = if sessions_survived {
            grace_until
        } else {
            grace_until.max(now + limits::WORKER_RECONNECT_GRACE)
        };
        let deadlines: BTreeMap<NodeId, Duration> = live.into_iter().map(|node| (node, deadline)).collect();
        Self {
            timeout,
            awaiting_first_heartbeat: deadlines.keys().copied().collect(),
            deadlines,
            restarting: BTreeMap::new(),
            grace_until,
            last_check: now,
            catching_up_until: now,
        }
    }

    /// Changes the node timeout, and moves every deadline by the difference.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        let old = std::mem::replace(&mut self.timeout, timeout);
        if old != timeout {
            for deadline in self.deadlines.values_mut().chain([&mut self.grace_until]) {
                *deadline = (*deadline + timeout).saturating_sub(old);
            }
        }
    }

    /// Records a heartbeat that a manager received `age` before `now`. This revives a worker that was down.
    ///
    /// An older heartbeat never shortens a deadline set by a newer one or by an extension.
    pub(crate) fn record_heartbeat(&mut self, node: NodeId, age: Duration, now: Duration) {
        // Saturates, because an age may exceed this clock's uptime.
        let deadline = (now + self.timeout).saturating_sub(age);
        if deadline <= now {
            return;
        }
        if self.awaiting_first_heartbeat.remove(&node) {
            // The worker has reconnected, so its extra time to find a manager ends.
            self.deadlines.insert(node, deadline.max(self.grace_until));
            return;
        }
        let current = self.deadlines.entry(node).or_insert(deadline);
        *current = (*current).max(deadline);
    }

    /// Records that, as of `now`, a worker has announced that its daemon is restarting. The worker's tasks
    /// keep running during the restart, so the worker gets more time before it is marked as down.
    ///
    /// The record counts for one node timeout. A new session clears the announcement before its first heartbeat
    /// reaches the leader, and the worker must not be marked as down in between.
    pub(crate) fn record_restart(&mut self, node: NodeId, now: Duration) {
        self.restarting.insert(node, now);
    }

    /// Extends the heartbeat deadlines of the workers that were connected to a manager that is now
    /// unreachable, so that they have time to connect to another manager.
    ///
    /// The extension starts now, and repeated extensions do not add up. A flapping manager therefore delays
    /// the detection of a dead worker only for as long as it flaps.
    pub(crate) fn reporter_lost(&mut self, nodes: impl IntoIterator<Item = NodeId>, now: Duration) {
        for node in nodes {
            if let Some(current) = self.deadlines.get_mut(&node) {
                *current = (*current).max(now + limits::LIVENESS_EXTENSION);
            }
        }
    }

    /// Stops tracking the heartbeats of each node for which `expected` returns `false`. The caller uses this
    /// for removed nodes, and for nodes that are marked as down and still send no heartbeats.
    pub(crate) fn retain(&mut self, mut expected: impl FnMut(NodeId) -> bool) {
        self.deadlines.retain(|node, _| expected(*node));
        self.awaiting_first_heartbeat
            .retain(|node| self.deadlines.contains_key(node));
        self.restarting
            .retain(|node, _| self.deadlines.contains_key(node));
    }

    /// Returns the workers that have missed enough heartbeats to be marked as suspect. A worker that
    /// announced a restart is not suspect, because its tasks and its proxy keep running.
    pub(crate) fn find_suspects(&mut self, now: Duration) -> BTreeSet<NodeId> {
        if std::mem::replace(&mut self.last_check, now) + LEADER_STALL <= now {
            self.catching_up_until = now + LEADER_STALL;
        }
        if now < self.catching_up_until {
            return BTreeSet::new();
        }
        let time_until_down = self
            .timeout
            .saturating_sub(HeartbeatTimeouts::suspect(self.timeout));
        self.deadlines
            .iter()
            .filter(|(node, deadline)| {
                **deadline <= now + time_until_down && !self.is_restarting(**node, now)
            })
            .map(|(node, _)| *node)
            .collect()
    }

    fn is_restarting(&self, node: NodeId, now: Duration) -> bool {
        self.restarting
            .get(&node)
            .is_some_and(|seen| now < *seen + self.timeout)
    }

    /// Returns the workers that are down at `now`. This has no side effects, so the same workers are returned
    /// again if the status change fails to commit. After a successful commit, the caller stops tracking them
    /// with [`retain`](Self::retain).
    pub(crate) fn verdict(&self, now: Duration) -> LivenessVerdict {
        let live = self.deadlines.len();
        let extension = self.timeout * RESTART_EXTENSION_TIMEOUTS;
        let silent_by = |at: Duration| {
            self.deadlines
                .iter()
                .filter(move |(_, deadline)| **deadline <= at)
        };
        let down: BTreeSet<_> = silent_by(now)
            .filter(|(node, deadline)| **deadline + extension <= now || !self.is_restarting(**node, now))
            .map(|(node, _)| *node)
            .collect();
        // Restarting workers count too, so that their announcements cannot hide a mass failure.
        let expiring = silent_by(now + FREEZE_WINDOW).count();
        if !down.is_empty() && expiring > FREEZE_THRESHOLD_COUNT.max(live * FREEZE_THRESHOLD_PERCENT / 100) {
            return LivenessVerdict::Frozen {
                expiring,
                live,
                silent: down,
            };
        }
        LivenessVerdict::Down(down)
    }
}

/// Plans the status updates of worker and standby nodes. Nodes in `alive` count as connected. Nodes that the
/// failure detector's `verdict` lists as down are marked as down, and the other `suspects` as suspect.
pub(crate) fn plan_node_status(
    state: &State,
    alive: &BTreeSet<NodeId>,
    suspects: &BTreeSet<NodeId>,
    verdict: &LivenessVerdict,
    now_ms: i64,
) -> ControllerPlan {
    let mut plan = ControllerPlan::default();
    let is_tracked = |node: &&wire::Node| node.role().sends_heartbeats();
    for node in state.nodes().filter(is_tracked) {
        let Ok(id) = NodeId::try_from(&node.id[..]) else {
            continue;
        };
        let (status, reason) = match verdict {
            _ if alive.contains(&id) => status_of_connected(node),
            LivenessVerdict::Down(down) if down.contains(&id) => (
                NodeStatus::Down,
                "no manager receives heartbeats from it".to_owned(),
            ),
            LivenessVerdict::Frozen { silent, .. } if silent.contains(&id) => {
                let reason = "no heartbeats, but not marked as down: many workers timed out together, so the fault is \
                 more likely in the network between them and the managers";
                (NodeStatus::Suspect, reason.to_owned())
            }
            _ if suspects.contains(&id) => {
                (NodeStatus::Suspect, "it has missed several heartbeats".to_owned())
            }
            LivenessVerdict::Down(_) | LivenessVerdict::Frozen { .. } => continue,
        };
        if node.status() != status || node.status_reason != reason {
            let new = wire::Node {
                status: status.into(),
                status_reason: reason,
                status_since: if node.status() == status {
                    node.status_since
                } else {
                    now_ms
                },
                ..node.clone()
            };
            plan.steps.push(AtomicChangeSet::replacing(node, new));
        }
    }
    plan
}

/// Returns the status of a node that is sending heartbeats. A worker is ready only if it was able to start a
/// sandbox as a self-test.
fn status_of_connected(node: &wire::Node) -> (NodeStatus, String) {
    match node
        .description
        .as_ref()
        .map_or("", |description| &description.sandbox_error)
    {
        "" => (NodeStatus::Ready, String::new()),
        error => (NodeStatus::NotReady, error.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::Role;

    const TIMEOUT: Duration = Duration::from_millis(2_500);
    const START: Duration = Duration::from_secs(100);

    fn id(number: u8) -> NodeId {
        NodeId::from_bytes([number; 16])
    }

    fn millis(after_start: u64) -> Duration {
        START + Duration::from_millis(after_start)
    }

    /// Returns a long-running leader's detector, with `count` workers that sent a heartbeat at `START`.
    fn with_workers(count: u8) -> FailureDetector {
        let mut liveness = FailureDetector::for_new_leader([], Duration::ZERO, true, TIMEOUT);
        (0..count).for_each(|number| liveness.record_heartbeat(id(number), Duration::ZERO, START));
        liveness
    }

    #[track_caller]
    fn check(liveness: &FailureDetector, after_ms: u64, down: &[u8]) {
        let expected = LivenessVerdict::Down(down.iter().map(|&number| id(number)).collect());
        assert_eq!(
            liveness.verdict(millis(after_ms)),
            expected,
            "{after_ms} ms after the start"
        );
    }

    #[track_caller]
    fn check_frozen(liveness: &FailureDetector, expiring: usize, live: usize, silent: &[u8]) {
        let expected = LivenessVerdict::Frozen {
            expiring,
            live,
            silent: silent.iter().map(|&number| id(number)).collect(),
        };
        assert_eq!(liveness.verdict(millis(2_500)), expected);
    }

    #[test]
    fn worker_without_heartbeats_is_marked_down_after_timeout() {
        check(&with_workers(1), 2_499, &[]);
        check(&with_workers(1), 2_500, &[0]);
    }

    /// Runs the detector every 100 ms from the start, and returns when worker 0 first is suspect.
    fn suspect_after_ms(liveness: &mut FailureDetector, from_ms: u64) -> Option<u64> {
        (from_ms..15_000)
            .step_by(100)
            .find(|ms| liveness.find_suspects(millis(*ms)).contains(&id(0)))
    }

    #[test]
    fn worker_is_marked_suspect_after_three_seconds_without_heartbeats() {
        let with_default_timeout = || {
            let mut liveness = with_workers(1);
            liveness.set_timeout(HeartbeatTimeouts::DEFAULT.node);
            liveness
        };
        assert_eq!(suspect_after_ms(&mut with_default_timeout(), 0), Some(3_000));
        assert_eq!(suspect_after_ms(&mut with_workers(1), 0), Some(2_000));
        assert_eq!(suspect_after_ms(&mut with_default_timeout(), 5_000), Some(6_000));
        let mut restarting = with_default_timeout();
        restarting.record_restart(id(0), START);
        assert_eq!(suspect_after_ms(&mut restarting, 0), None);
    }

    #[test]
    fn worker_timeout_counts_from_latest_heartbeat() {
        let mut liveness = with_workers(1);
        liveness.record_heartbeat(id(0), Duration::from_millis(400), millis(1_000));
        liveness.record_heartbeat(id(0), Duration::from_millis(2_000), millis(1_000));
        check(&liveness, 3_099, &[]);
        check(&liveness, 3_100, &[0]);
    }

    #[test]
    fn worker_without_heartbeats_is_marked_down_only_after_the_configured_timeout() {
        let mut liveness = with_workers(1);
        liveness.set_timeout(Duration::from_secs(15));
        liveness.record_heartbeat(id(0), Duration::ZERO, START);
        check(&liveness, 14_999, &[]);
        check(&liveness, 15_000, &[0]);
        liveness.set_timeout(TIMEOUT);
        check(&liveness, 2_500, &[0]);
    }

    #[test]
    fn worker_that_announced_a_restart_is_marked_down_only_after_three_heartbeat_timeouts() {
        let mut liveness = with_workers(2);
        for number in 0..2 {
            liveness.record_heartbeat(id(number), Duration::ZERO, millis(10_000));
        }
        liveness.record_restart(id(0), millis(17_499));
        check(&liveness, 17_499, &[1]);
        check(&liveness, 17_500, &[0, 1]);
    }

    #[test]
    fn restarted_worker_is_not_marked_down_between_reconnecting_and_its_first_heartbeat() {
        let mut liveness = with_workers(1);
        liveness.record_heartbeat(id(0), Duration::ZERO, millis(10_000));
        // The new session clears the announcement after the ordinary deadline.
        liveness.record_restart(id(0), millis(13_000));
        check(&liveness, 13_250, &[]);
        check(&liveness, 15_500, &[0]);
    }

    #[test]
    fn restarting_workers_count_toward_the_detection_of_mass_worker_failure() {
        let mut liveness = with_workers(10);
        for number in 0..10 {
            let at = if number < 6 { 10_000 } else { 20_000 };
            liveness.record_heartbeat(id(number), Duration::ZERO, millis(at));
        }
        (0..3).for_each(|number| liveness.record_restart(id(number), millis(12_500)));
        let verdict = liveness.verdict(millis(12_500));
        assert!(
            matches!(verdict, LivenessVerdict::Frozen { expiring: 6, .. }),
            "{verdict:?}"
        );
    }

    #[test]
    fn connected_worker_without_a_working_sandbox_is_not_ready() {
        let worker = wire::Node {
            id: id(1).to_wire(),
            name: "worker".into(),
            role: Role::Worker.into(),
            description: Some(wire::NodeDescription {
                sandbox_error: "cannot mount".into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut state = State::default();
        crate::testing::commit(&mut state, vec![bulkhead_raft::state::create(worker)]);
        for step in plan_node_status(
            &state,
            &[id(1)].into(),
            &BTreeSet::new(),
            &LivenessVerdict::Down(BTreeSet::new()),
            0,
        )
        .steps
        {
            crate::testing::commit(&mut state, step.changes);
        }
        let record = state.node(id(1)).expect("listed");
        assert_eq!(
            (record.status(), &*record.status_reason),
            (NodeStatus::NotReady, "cannot mount")
        );
    }

    #[test]
    fn report_of_an_old_heartbeat_does_not_revive_down_worker() {
        let mut liveness = with_workers(1);
        liveness.retain(|node| node != id(0));
        liveness.record_heartbeat(id(0), Duration::from_secs(3), millis(4_000));
        check(&liveness, 4_000, &[]);
        liveness.record_heartbeat(id(0), Duration::ZERO, millis(4_000));
        check(&liveness, 6_500, &[0]);
    }

    #[test]
    fn new_leader_extends_worker_heartbeat_deadlines() {
        let liveness = FailureDetector::for_new_leader([id(0)], START, true, TIMEOUT);
        check(&liveness, 4_499, &[]);
        check(&liveness, 4_500, &[0]);
    }

    /// Checks the extra time that a worker gets after an outage of several minutes. The worker needs it
    /// because it tries the managers one at a time, seconds apart.
    #[test]
    fn extended_heartbeat_deadline_after_an_outage_ends_with_the_workers_first_heartbeat() {
        let mut liveness = FailureDetector::for_new_leader([id(0), id(1)], START, false, TIMEOUT);
        check(&liveness, 29_999, &[]);
        liveness.record_heartbeat(id(0), Duration::ZERO, millis(3_000));
        check(&liveness, 5_499, &[]);
        check(&liveness, 5_500, &[0]);
        check(&liveness, 30_000, &[0, 1]);
    }

    #[test]
    fn repeated_manager_failures_do_not_keep_extending_a_workers_heartbeat_deadline() {
        let mut liveness = with_workers(2);
        liveness.reporter_lost([id(0)], millis(2_000));
        liveness.reporter_lost([id(0)], millis(2_000));
        check(&liveness, 3_999, &[1]);
        check(&liveness, 4_000, &[0, 1]);
    }

    #[test]
    fn no_worker_is_marked_down_when_many_time_out_together() {
        check(&with_workers(3), 2_500, &[0, 1, 2]);
        check_frozen(&with_workers(4), 4, 4, &[0, 1, 2, 3]);
    }

    #[test]
    fn mass_failure_detection_includes_workers_that_are_about_to_time_out() {
        let with_silent = |silent: u8| {
            let mut liveness = with_workers(30);
            (silent..30)
                .for_each(|number| liveness.record_heartbeat(id(number), Duration::ZERO, millis(2_500)));
            liveness
        };
        check(&with_silent(6), 2_500, &[0, 1, 2, 3, 4, 5]);
        check_frozen(&with_silent(7), 7, 30, &[0, 1, 2, 3, 4, 5, 6]);
        let mut staggered = with_workers(1);
        (1..4).for_each(|number| staggered.record_heartbeat(id(number), Duration::ZERO, millis(900)));
        check_frozen(&staggered, 4, 4, &[0]);
    }
}
