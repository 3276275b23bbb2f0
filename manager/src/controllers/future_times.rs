//! Moves the stored times that lie in the future to the present, after the leader's clock was set back. Also records
//! the leader's time, so that a restart does not discard the time that the managers have observed.
//!
//! Restart delays, the monitoring of updates, cron schedules, backoffs and timeouts all count from a stored time. This one
//! rule keeps each of them from waiting longer than its own interval. It never changes when a user, a token or a grant
//! expires, because the new clock may be the wrong one.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::{blocking, millis};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{Cluster, Group, Image, Instance, Node, Service, Task, Volume};
use bulkhead_raft::state::{State, StateObject};
use tokio_util::sync::CancellationToken;

use super::leader::pack;
use crate::context::ManagerContext;
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::ticker::Ticker;
use crate::wall_clock::{ObservedTime, is_ahead};

/// Interval at which a manager looks for a step of its clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the clock must have run without a step, so that an erratic clock causes no writes.
const SETTLE_MS: i64 = 3_000;
/// The longest backoff of a group or of a volume's move. It also exceeds the timeout of a reboot.
const MAX_DELAY_MS: i64 = 600_000;

/// Runs [`check`] while this manager is the leader, until `stop` is canceled. A follower only watches its clock, so that it
/// knows the steps when it becomes the leader.
pub(crate) async fn run(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.replica, &stop);
    let started_ms = context.observed_time().steady_since_ms;
    let mut corrected = None;
    while ticker.next().await {
        let time = context.observed_time();
        if let Some(term) = context.leading().filter(|_| context.fresh.is_fresh()) {
            let has_stepped = time.steady_since_ms != started_ms;
            let checked = check(&context, term, time, has_stepped, &mut corrected);
            stop.run_until_cancelled(Box::pin(checked)).await;
        }
    }
}

/// Records the time if that is due. Corrects the stored times once in each term and after each step of the clock, which
/// `corrected` remembers. The next call plans again whatever was not committed.
async fn check(
    context: &ManagerContext,
    term: u64,
    time: ObservedTime,
    has_stepped: bool,
    corrected: &mut Option<(u64, i64)>,
) {
    if time.steady_for_ms() < SETTLE_MS {
        return;
    }
    let state = context.replica.state();
    let occasion = Some((term, time.steady_since_ms));
    let mut steps = Vec::from_iter(record_time(&state, time, has_stepped));
    if steps.is_empty() && occasion != *corrected {
        let Ok(corrections) = blocking(move || plan(&state, time.now_ms)).await else {
            return; // the process is shutting down
        };
        if corrections.is_empty() {
            *corrected = occasion;
        } else {
            tracing::warn!(
                objects = corrections.len(),
                "the clock was set back; moving stored times from the future to the present"
            );
        }
        steps = corrections;
    }
    for batch in pack(steps) {
        if context.proposer.propose_in_term(term, batch).await.is_err() {
            break;
        }
    }
}

/// Returns the step that records the time in the cluster object, if that is due.
fn record_time(state: &State, time: ObservedTime, has_stepped: bool) -> Option<AtomicChangeSet> {
    let is_enabled = GatedFeature::ClockSteps.is_enabled(queries::feature_version(state));
    let cluster = state.cluster().filter(|_| is_enabled)?;
    let recorded = time.next_record(cluster, has_stepped)?;
    Some(AtomicChangeSet::replacing(cluster, recorded))
}

/// Returns a step for each object with a time in the future.
fn plan(state: &State, now_ms: i64) -> Vec<AtomicChangeSet> {
    // Limits a time that may be up to `wait_ms` ahead.
    let limit = |at_ms: &mut i64, wait_ms: i64| {
        let latest_ms = now_ms.saturating_add(wait_ms);
        if is_ahead(*at_ms, latest_ms) {
            *at_ms = latest_ms;
        }
    };
    let mut steps = Vec::new();
    steps.extend(correct(state, now_ms, |task: &mut Task| {
        let policy = queries::newest_spec_of(state, task).and_then(|spec| spec.restart);
        let restart_delay_ms = policy.map_or(millis(limits::RESTART_DELAY), |policy| {
            i64::try_from(policy.delay_ms).unwrap_or(i64::MAX)
        });
        limit(&mut task.start_after, restart_delay_ms);
        limit(&mut task.desired_since, 0);
    }));
    steps.extend(correct(state, now_ms, |_: &mut Service| {}));
    steps.extend(correct(state, now_ms, |node: &mut Node| {
        limit(&mut node.status_since, 0);
        if let Some(reboot) = &mut node.reboot {
            limit(&mut reboot.until, MAX_DELAY_MS);
        }
    }));
    steps.extend(correct(state, now_ms, |image: &mut Image| {
        limit(&mut image.unused_since, 0)
    }));
    steps.extend(correct(state, now_ms, |volume: &mut Volume| {
        limit(
            &mut volume.expires_at,
            millis(limits::PROVISIONAL_VOLUME_LIFETIME),
        );
        if let Some(record) = volume.replication.as_deref_mut() {
            for status in record
                .primary_status
                .iter_mut()
                .chain(&mut record.secondary_status)
            {
                limit(&mut status.failed_since, 0);
                limit(&mut status.disk_failed_at, 0);
            }
        }
        if let Some(wanted) = volume.r#move.as_mut().filter(|wanted| wanted.is_active()) {
            limit(&mut wanted.retry_at, MAX_DELAY_MS);
        }
    }));
    steps.extend(correct(state, now_ms, |group: &mut Group| {
        limit(&mut group.retry_at, MAX_DELAY_MS)
    }));
    steps.extend(correct(state, now_ms, |instance: &mut Instance| {
        limit(&mut instance.phase_since, 0);
        limit(&mut instance.started_at, 0);
        limit(&mut instance.healthy_since, 0);
    }));
    if let Some(cluster) = state.cluster() {
        let mut new = cluster.clone();
        limit(&mut new.reenroll_until, millis(limits::RECOVERY_GRACE));
        // Release 0.1 would derive another audit record from a shorter retention.
        if GatedFeature::ClockSteps.is_enabled(cluster.feature_version) {
            limit_rotations_and_backups(&mut new, limit);
        }
        if new != *cluster {
            steps.push(AtomicChangeSet::replacing(cluster, new));
        }
    }
    steps
}

fn limit_rotations_and_backups(cluster: &mut Cluster, limit: impl Fn(&mut i64, i64)) {
    if let Some(rotation) = &mut cluster.rotation {
        let length_ms = rotation.deadline.saturating_sub(rotation.started_at);
        limit(&mut rotation.deadline, length_ms);
        limit(&mut rotation.started_at, 0);
    }
    for previous in &mut cluster.previous_roots {
        limit(&mut previous.until, millis(limits::PREVIOUS_ROOT_RETENTION));
    }
    if let Some(key) = &mut cluster.recovery_key {
        // A key that is newer than the latest backup stays so.
        let lead_ms = i64::from(key.since > cluster.last_backup_at);
        limit(&mut key.since, lead_ms);
    }
    limit(&mut cluster.last_backup_at, 0);
}

/// Returns a step for each object that `edit` changes, or whose last change is in the future. Writing an object sets the
/// time of its last change.
fn correct<T: StateObject + PartialEq>(
    state: &State,
    now_ms: i64,
    edit: impl Fn(&mut T),
) -> Vec<AtomicChangeSet> {
    let step = |old: &T| {
        let mut new = old.clone();
        edit(&mut new);
        let is_from_the_future = old.meta().is_some_and(|meta| is_ahead(meta.updated_at, now_ms));
        (is_from_the_future || new != *old).then(|| AtomicChangeSet::replacing(old, new))
    };
    state.all::<T>().filter_map(step).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{
        PreviousRoot, RecoveryKey, RestartPolicy, Rotation, ServiceSpec, ServiceVersion, User, VolumeMove,
    };
    use bulkhead_raft::state::{create, replace};
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{InitialCluster, TestManager, commit_at, wait_until};

    const NOW: i64 = 1_700_000_000_000;

    /// Returns a state whose objects were all written at `at`.
    fn written_at(at: i64, restart_delay_ms: i64) -> State {
        let restart = Some(RestartPolicy {
            delay_ms: restart_delay_ms.unsigned_abs(),
            ..Default::default()
        });
        let spec = ServiceSpec {
            name: "web".into(),
            restart,
            ..Default::default()
        };
        let changes = vec![
            create(Service {
                id: vec![1; 16],
                versions: vec![ServiceVersion {
                    number: 1,
                    spec: Some(spec),
                    created_at: at,
                }],
                ..Default::default()
            }),
            create(Task {
                id: vec![2; 16],
                service_id: vec![1; 16],
                spec_version: 1,
                desired_since: at,
                start_after: at + restart_delay_ms,
                ..Default::default()
            }),
            create(Node {
                id: vec![3; 16],
                name: "w1".into(),
                status_since: at,
                ..Default::default()
            }),
            create(Volume {
                id: vec![4; 16],
                name: "data".into(),
                r#move: Some(VolumeMove {
                    node_id: vec![3; 16],
                    retry_at: VolumeMove::NEVER,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            create(User {
                id: vec![5; 16],
                name: "ci".into(),
                expires_at: at + 1,
                ..Default::default()
            }),
        ];
        let mut state = State::default();
        commit_at(&mut state, at, changes);
        state
    }

    #[test]
    fn rotation_and_backup_from_the_future_keep_their_intervals_and_their_order() {
        let mut state = InitialCluster::new(NOW).state;
        let initial = state.cluster().expect("initialized").clone();
        let times_from = |at: i64| Cluster {
            rotation: Some(Rotation {
                started_at: at,
                deadline: at + 600_000,
                ..Default::default()
            }),
            previous_roots: vec![PreviousRoot {
                until: at + millis(limits::PREVIOUS_ROOT_RETENTION),
                ..Default::default()
            }],
            recovery_key: Some(RecoveryKey {
                since: at + 1,
                ..Default::default()
            }),
            last_backup_at: at,
            meta: None,
            requests: Vec::new(),
            ..initial.clone()
        };
        commit_at(&mut state, NOW, vec![replace(times_from(NOW + 700 * 86_400_000))]);
        for step in plan(&state, NOW) {
            commit_at(&mut state, NOW, step.changes);
        }
        let corrected = Cluster {
            meta: None,
            requests: Vec::new(),
            ..state.cluster().expect("initialized").clone()
        };
        assert_eq!(corrected, times_from(NOW));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn leader_corrects_the_stored_times_once_after_each_step_and_records_its_time() {
        let manager = TestManager::start().await;
        let term = manager.leading().expect("the only manager");
        let now_ms = manager.now_ms();
        let future_ms = now_ms + 700 * 86_400_000;
        let node = || {
            manager
                .replica
                .state()
                .nodes()
                .next()
                .cloned()
                .expect("a manager")
        };
        let mut corrected = None;
        for steady_since_ms in [now_ms - 2 * SETTLE_MS, now_ms - SETTLE_MS] {
            let from_the_future = Node {
                status_since: future_ms,
                ..node()
            };
            manager.commit(vec![replace(from_the_future)]).await;
            wait_until(|| node().status_since == future_ms).await;
            let unsettled = ObservedTime::new(now_ms, now_ms);
            Box::pin(check(&manager, term, unsettled, true, &mut corrected)).await;
            assert_eq!(node().status_since, future_ms);

            let time = ObservedTime::new(now_ms, steady_since_ms);
            Box::pin(check(&manager, term, time, true, &mut corrected)).await;
            wait_until(|| node().status_since == now_ms).await;
            Box::pin(check(&manager, term, time, true, &mut corrected)).await;
            assert_eq!(corrected, Some((term, steady_since_ms)));
        }

        let years_later = ObservedTime::new(future_ms, now_ms);
        Box::pin(check(&manager, term, years_later, false, &mut corrected)).await;
        let recorded_since = || {
            manager
                .replica
                .state()
                .cluster()
                .map(|cluster| cluster.clock_steady_since)
        };
        wait_until(|| recorded_since() == Some(future_ms)).await;
    }

    proptest! {
        #[test]
        fn no_wait_exceeds_its_own_interval_after_the_clock_is_set_back(
            step_ms in 60_001_i64..400_000_000_000,
            restart_delay_ms in 0_i64..86_400_000
        ) {
            prop_assert!(plan(&written_at(NOW, restart_delay_ms), NOW).is_empty());
            prop_assert!(plan(&written_at(NOW - step_ms, restart_delay_ms), NOW).is_empty());

            let mut state = written_at(NOW + step_ms, restart_delay_ms);
            for step in plan(&state, NOW) {
                commit_at(&mut state, NOW, step.changes);
            }
            prop_assert!(plan(&state, NOW).is_empty());
            let task = state.all::<Task>().next().expect("a task");
            prop_assert_eq!((task.desired_since, task.start_after), (NOW, NOW + restart_delay_ms));
            let service = state.all::<Service>().next().expect("a service");
            for meta in [task.meta(), service.meta()] {
                prop_assert_eq!(meta.map(|meta| crate::wall_clock::created_at(meta, NOW)), Some(NOW));
            }
            prop_assert!(state.all::<Node>().all(|node| node.status_since == NOW));
            let mut moves = state.all::<Volume>().flat_map(|volume| &volume.r#move);
            prop_assert!(!moves.any(|wanted| wanted.is_active()));
            prop_assert!(state.all::<User>().all(|user| user.expires_at == NOW + step_ms + 1));
        }
    }
}
