//! Tests of the pace of updates, and of the monitoring that follows them.

use std::collections::BTreeSet;

use bulkhead_proto::ServiceId;
use bulkhead_proto::wire::{
    Cluster, DesiredState, FailureAction, HealthCheck, Image, ImageConfig, RestartCondition, RestartPolicy,
    RevisionState, ServiceSpec, StackRevision, Task, TaskState, TaskStatus, UpdatePolicy, UpdateState,
};
use proptest::prelude::*;

use super::cluster::{SERVICE, TestCluster, update_state};
use crate::controllers::leader::WorkQueue;
use crate::controllers::orchestrator::revision;
use crate::controllers::orchestrator::update::completed_replicas;

const MONITOR_MS: i64 = 5_000;

fn new_spec(replicas: u32, has_check: bool, policy: UpdatePolicy) -> ServiceSpec {
    ServiceSpec {
        health: has_check.then(|| HealthCheck {
            tcp_port: 80,
            ..Default::default()
        }),
        update: Some(policy),
        ..TestCluster::spec(replicas, "new")
    }
}

fn set_feature_version(cluster: &mut TestCluster, feature_version: u32) {
    cluster.commit(|step| {
        step.create(Cluster {
            id: vec![0xC1; 16],
            root_certificate: b"a root".to_vec(),
            feature_version,
            ..Default::default()
        });
    });
}

pub(super) fn running(feature_version: u32, spec: ServiceSpec) -> TestCluster {
    let mut cluster = TestCluster::with_service(3, spec);
    set_feature_version(&mut cluster, feature_version);
    cluster.run(10);
    cluster
}

fn updating(feature_version: u32, spec: ServiceSpec) -> TestCluster {
    let mut cluster = running(feature_version, TestCluster::spec(spec.replicas, "old"));
    cluster.requires_successors = true;
    cluster.revise(spec);
    cluster
}

fn count_slots(cluster: &TestCluster, has: impl Fn(&Task) -> bool) -> usize {
    let tasks = cluster.state.tasks().filter(|task| has(task));
    BTreeSet::from_iter(tasks.map(|task| task.slot)).len()
}

/// Completes the update with workers that take no time. Returns the size of each batch, and the time spent waiting.
fn complete(cluster: &mut TestCluster) -> (Vec<usize>, i64) {
    let (mut batches, started_at) = (Vec::new(), cluster.now_ms);
    for _ in 0..500 {
        cluster.settle();
        let begun = count_slots(cluster, |task| task.spec_version == 2) - batches.iter().sum::<usize>();
        batches.extend((begun > 0).then_some(begun));
        if update_state(cluster) == Some(UpdateState::Completed) {
            return (batches, cluster.now_ms - started_at);
        }
        let before = cluster.state.index();
        cluster.advance_workers();
        if cluster.state.index() == before {
            cluster.now_ms = cluster.queue.next_at_ms();
        }
    }
    panic!("the update does not complete: {:?}", cluster.tasks());
}

#[test]
fn default_batches_grow_and_wait_only_without_a_health_check() {
    for start_first in [false, true] {
        let policy = UpdatePolicy {
            start_first,
            ..Default::default()
        };
        for (feature_version, replicas, has_check, expected) in [
            (2, 3, true, (vec![1, 1, 1], 0)),
            (2, 18, true, (vec![1, 4, 6, 6, 1], 0)),
            (2, 1, false, (vec![1], MONITOR_MS)),
            (2, 2, false, (vec![1, 1], 9_000)),
            (2, 3, false, (vec![1, 1, 1], 9_000)),
            (1, 3, true, (vec![1, 1, 1], 9_000)),
        ] {
            let mut cluster = updating(feature_version, new_spec(replicas, has_check, policy));
            assert_eq!(complete(&mut cluster), expected, "{has_check} {policy:?}");
        }
    }
}

#[test]
fn replicas_with_an_identity_are_replaced_one_at_a_time() {
    for (has_check, waited_ms) in [(true, 0), (false, 6 * MONITOR_MS)] {
        let mut spec = new_spec(6, has_check, UpdatePolicy::default());
        spec.hostname = "db{{.Task.Slot}}".into();
        assert_eq!(complete(&mut updating(2, spec)), (vec![1; 6], waited_ms));
    }
}

#[test]
fn any_leader_applies_the_failure_action_to_a_crash_in_the_rest_of_the_monitor_period() {
    for (action, is_silent, after_ms, expected) in [
        (
            FailureAction::Unspecified,
            false,
            MONITOR_MS - 1,
            UpdateState::Paused,
        ),
        (
            FailureAction::Rollback,
            false,
            MONITOR_MS - 1,
            UpdateState::RolledBack,
        ),
        (FailureAction::Rollback, false, MONITOR_MS, UpdateState::Completed),
        (FailureAction::Rollback, true, MONITOR_MS, UpdateState::RolledBack),
        (
            FailureAction::Rollback,
            true,
            100 * MONITOR_MS,
            UpdateState::RolledBack,
        ),
        (FailureAction::Continue, true, 0, UpdateState::Completed),
    ] {
        for has_new_leader in [false, true] {
            let policy = UpdatePolicy {
                failure_action: action.into(),
                ..Default::default()
            };
            let mut cluster = updating(2, new_spec(2, true, policy));
            complete(&mut cluster);
            if has_new_leader {
                cluster.queue = WorkQueue::default();
            }
            let node = cluster.latest_task(2).node_id[0];
            cluster.reachable.retain(|other| !is_silent || *other != node);
            cluster.now_ms += after_ms;
            cluster.settle();
            cluster.reachable.insert(node);
            cluster.observe(&cluster.latest_task(2), TaskState::Failed);
            cluster.run(40);
            let status = cluster
                .service()
                .and_then(|service| service.update)
                .expect("a status");
            assert_eq!(
                (status.state(), status.has_failed_late, status.monitored_until),
                (expected, expected != UpdateState::Completed, 0)
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn update_never_relies_on_a_task_whose_node_is_silent(
        replicas in 1_u32..=3,
        monitor_ms in prop::sample::select(vec![0, 100, 8_000]),
        start_first: bool,
        has_new_leader: bool,
        has_crashed: bool,
    ) {
        let policy = UpdatePolicy { monitor_ms, start_first, ..Default::default() };
        let mut cluster = updating(2, new_spec(replicas, false, policy));
        let node = start_first_replica(&mut cluster).node_id[0];
        cluster.reachable.remove(&node);
        if has_new_leader {
            cluster.queue = WorkQueue::default();
        }
        let before = cluster.state.index();
        for _ in 0..20 {
            cluster.now_ms += 1_000;
            cluster.settle();
        }
        prop_assert_eq!(cluster.state.index(), before);
        cluster.reachable.insert(node);
        if has_crashed {
            cluster.observe(&cluster.latest_task(1), TaskState::Failed);
            cluster.settle();
            prop_assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
        } else {
            complete(&mut cluster);
        }
    }
}

/// Lets the update's first task start while no time passes, and returns it.
fn start_first_replica(cluster: &mut TestCluster) -> Task {
    for _ in 0..10 {
        cluster.advance_workers();
        cluster.settle();
    }
    let task = cluster.latest_task(1);
    assert!(task.spec_version == 2 && task.is_serving(), "{task:?}");
    task
}

#[test]
fn job_that_is_waited_for_may_exit_although_it_has_a_health_check() {
    for (is_job, expected) in [(true, UpdateState::Completed), (false, UpdateState::Paused)] {
        let mut spec = new_spec(1, true, UpdatePolicy::default());
        spec.restart = Some(RestartPolicy {
            condition: RestartCondition::None.into(),
            ..Default::default()
        });
        let mut cluster = updating(2, spec);
        let mut service = cluster.service().expect("created");
        service.revisions.push(StackRevision {
            is_job,
            spec_version: 2,
            state: RevisionState::Succeeded.into(),
            ..Default::default()
        });
        cluster.commit(|step| step.replace(service));
        while cluster.latest_task(1).state() != TaskState::Starting {
            cluster.run(1);
        }
        cluster.observe(&cluster.latest_task(1), TaskState::Complete);
        cluster.settle();
        assert_eq!(update_state(&cluster), Some(expected));
    }
}

/// Lets the workers act while no time passes. A task that would pass its health check enters `instead` or stays starting.
fn run_without_passing(cluster: &mut TestCluster, instead: Option<TaskState>) {
    for _ in 0..30 {
        cluster.settle();
        for (task, next) in cluster.next_reports() {
            if let Some(next) = if next == TaskState::Running {
                instead
            } else {
                Some(next)
            } {
                cluster.observe(&task, next);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Neither the feature version nor what the earlier tasks of the service have done matters.
    #[test]
    fn version_that_exits_before_its_check_passes_fails_unless_it_is_declared_a_job(
        replicas in 1_u32..=3,
        (is_check_in_image, once, is_job) in any::<(bool, bool, Option<bool>)>(),
        condition in prop::sample::select(vec![RestartCondition::None, RestartCondition::OnFailure]),
        first in prop::sample::select(vec![TaskState::Running, TaskState::Starting, TaskState::Complete, TaskState::Failed]),
        (has_passed, continues, crashes_first) in any::<(bool, bool, bool)>(),
        feature_version in 1_u32..=2,
    ) {
        let is_job = is_job.filter(|_| feature_version == 2);
        let failure_action = if continues { FailureAction::Continue } else { FailureAction::Unspecified }.into();
        let restart = Some(RestartPolicy { condition: condition.into(), once, is_job, ..Default::default() });
        let mut spec = ServiceSpec { restart, ..new_spec(replicas, true, UpdatePolicy { failure_action, ..Default::default() }) };
        let mut cluster = TestCluster::new(3);
        set_feature_version(&mut cluster, feature_version);
        if is_check_in_image {
            spec.image_id = vec![0x1A; 16];
            let config = Some(ImageConfig { health: spec.health.take(), ..Default::default() });
            let image = Image { id: spec.image_id.clone(), name: "web:1".into(), config, ..Default::default() };
            cluster.commit(|step| step.create(image));
        }
        let service = revision::create(ServiceId::from_bytes(SERVICE), spec.clone(), cluster.now_ms);
        cluster.commit(|step| step.create(service));
        let has_passed = first == TaskState::Running || (has_passed && first != TaskState::Starting);
        run_without_passing(&mut cluster, has_passed.then_some(TaskState::Running));
        for task in cluster.tasks().iter().filter(|task| task.state() != first) {
            cluster.observe(task, first);
        }

        let is_job = is_job == Some(true);
        for (version, user) in [(2, "second"), (3, "third")] {
            cluster.now_ms += 1;
            cluster.revise(ServiceSpec { user: user.into(), ..spec.clone() });
            if crashes_first && continues && !is_job && condition == RestartCondition::OnFailure {
                run_without_passing(&mut cluster, Some(TaskState::Failed));
                cluster.now_ms += 60_000;
            }
            run_without_passing(&mut cluster, Some(TaskState::Complete));
            let replaced = count_slots(&cluster, |task| task.spec_version == version);
            let service = cluster.service().expect("the service is there");
            prop_assert_eq!(completed_replicas(&cluster.state, &service), if is_job { replicas } else { 0 });
            prop_assert_eq!(replaced, if is_job || continues { replicas as usize } else { 1 });
            if is_job || !continues {
                let expected = if is_job { UpdateState::Completed } else { UpdateState::Paused };
                prop_assert_eq!(update_state(&cluster), Some(expected));
            }
        }
    }

    /// The update may be a rollback, and may lose its replicas while it runs.
    #[test]
    fn version_that_no_replica_has_run_cannot_complete_unless_it_is_declared_a_job(
        replicas_before in 0_u32..=2,
        (is_rollback, has_begun, is_job) in any::<(bool, bool, Option<bool>)>(),
        feature_version in 1_u32..=2,
    ) {
        let is_job = is_job.filter(|_| feature_version == 2);
        let condition = RestartCondition::OnFailure.into();
        let restart = Some(RestartPolicy { condition, once: true, is_job, ..Default::default() });
        let first = ServiceSpec { restart, ..new_spec(replicas_before, true, UpdatePolicy::default()) };
        let second = |replicas| ServiceSpec { replicas, user: "second".into(), ..first.clone() };
        let mut cluster = running(feature_version, first.clone());
        cluster.revise(second(replicas_before));
        let mut service = cluster.service().expect("the service is there");
        service.update.get_or_insert_default().is_rollback = is_rollback;
        cluster.commit(|step| step.replace(service));
        if has_begun {
            run_without_passing(&mut cluster, None);
        }
        cluster.revise(second(0));
        cluster.run(30);
        let ended = if is_rollback { UpdateState::RolledBack } else { UpdateState::Completed };
        prop_assert_eq!(update_state(&cluster), Some(ended));

        cluster.now_ms += 60_000;
        cluster.settle();
        cluster.revise(second(1));
        run_without_passing(&mut cluster, Some(TaskState::Complete));
        prop_assert_eq!(cluster.latest_task(1).state(), TaskState::Complete);
        let service = cluster.service().expect("the service is there");
        prop_assert_eq!(completed_replicas(&cluster.state, &service), u32::from(is_job == Some(true)));
    }

    #[test]
    fn retry_fails_exactly_if_a_task_crashes_again(
        condition in prop::sample::select(vec![RestartCondition::Any, RestartCondition::None]),
        crashed_slot in prop::option::of(1_u32..=2),
    ) {
        let restart = Some(RestartPolicy { condition: condition.into(), ..Default::default() });
        let spec = ServiceSpec { restart, ..new_spec(2, true, UpdatePolicy::default()) };
        let mut cluster = updating(2, spec.clone());
        complete(&mut cluster);
        cluster.observe(&cluster.latest_task(1), TaskState::Failed);
        cluster.run(20);
        prop_assert_eq!(update_state(&cluster), Some(UpdateState::Paused));

        cluster.revise(spec);
        cluster.now_ms += 1;
        run_without_passing(&mut cluster, Some(TaskState::Running));
        prop_assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
        cluster.now_ms += MONITOR_MS - 1;
        if let Some(slot) = crashed_slot {
            cluster.observe(&cluster.latest_task(slot), TaskState::Failed);
        }
        cluster.run(20);
        prop_assert_eq!(update_state(&cluster) == Some(UpdateState::Paused), crashed_slot.is_some());
    }
}

#[test]
fn unhealthy_task_fails_its_update_before_it_exits() {
    for (monitor_ms, start_first, replaced) in [(0, false, 2), (8_000, false, 1), (8_000, true, 1)] {
        let policy = UpdatePolicy {
            monitor_ms,
            start_first,
            ..Default::default()
        };
        let mut cluster = updating(2, new_spec(2, true, policy));
        while count_slots(&cluster, |task| task.spec_version == 2 && task.is_serving()) < replaced {
            cluster.run(1);
        }
        cluster.run(1);
        let task = cluster.latest_task(1);
        let status = TaskStatus {
            interrupted: true,
            ..task.status.clone().expect("it runs")
        };
        cluster.report(&task, status);
        cluster.run(20);
        assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
        assert_eq!(count_slots(&cluster, |task| task.spec_version == 2), replaced);
        assert_eq!(
            count_slots(&cluster, Task::is_serving),
            1 + usize::from(start_first)
        );
    }
}

#[test]
fn delay_also_follows_a_replica_that_keeps_failing_or_has_completed() {
    const DELAY_MS: i64 = 200_000;
    for (exit, condition) in [
        (TaskState::Failed, RestartCondition::Any),
        (TaskState::Complete, RestartCondition::None),
    ] {
        let policy = UpdatePolicy {
            delay_ms: DELAY_MS.unsigned_abs(),
            failure_action: FailureAction::Continue.into(),
            ..Default::default()
        };
        let restart = Some(RestartPolicy {
            condition: condition.into(),
            ..Default::default()
        });
        let mut cluster = updating(
            2,
            ServiceSpec {
                restart,
                ..new_spec(2, false, policy)
            },
        );
        let started_at = cluster.now_ms;
        while count_slots(&cluster, |task| task.spec_version == 2) < 2
            && cluster.now_ms <= started_at + DELAY_MS
        {
            let reports = cluster.next_reports();
            for (task, next) in &reports {
                cluster.observe(task, if *next == TaskState::Running { exit } else { *next });
            }
            if reports.is_empty() && cluster.pass() == 0 {
                cluster.now_ms += 1_000;
            }
            cluster.settle();
        }
        assert_eq!(cluster.now_ms - started_at, DELAY_MS, "{exit:?}");
    }
}

#[test]
fn old_task_on_the_host_network_cannot_answer_the_check_of_its_replacement() {
    for (host_network, expected) in [(false, DesiredState::Running), (true, DesiredState::Ready)] {
        let policy = UpdatePolicy {
            start_first: true,
            ..Default::default()
        };
        let mut cluster = updating(
            2,
            ServiceSpec {
                host_network,
                ..new_spec(1, true, policy)
            },
        );
        cluster.settle();
        let replacement = cluster.latest_task(1);
        assert_eq!((replacement.spec_version, replacement.desired()), (2, expected));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn added_service_fails_its_deployment_only_by_a_crash_in_the_monitor_period(
        action in prop::sample::select(vec![FailureAction::Unspecified, FailureAction::Rollback, FailureAction::Continue]),
        after_ms in prop_oneof![0..MONITOR_MS, Just(MONITOR_MS)],
        (has_crashed_before, has_new_leader) in any::<(bool, bool)>(),
    ) {
        let policy = UpdatePolicy { failure_action: action.into(), ..Default::default() };
        let mut cluster = running(2, new_spec(2, true, policy));
        if has_crashed_before {
            cluster.observe(&cluster.latest_task(1), TaskState::Failed);
            cluster.run(20);
        }
        let mut added = cluster.service().expect("created");
        added.revisions.push(StackRevision { number: 1, member_count: 1, spec_version: 1, ..Default::default() });
        cluster.commit(|step| step.replace(added));
        cluster.settle();
        cluster.now_ms += after_ms;
        cluster.settle();
        let result = |cluster: &TestCluster| cluster.service().expect("created").revisions[0].state();
        prop_assert_eq!(result(&cluster), RevisionState::Succeeded);

        if has_new_leader {
            cluster.queue = WorkQueue::default();
        }
        cluster.observe(&cluster.latest_task(2), TaskState::Failed);
        cluster.run(40);
        let fails = action != FailureAction::Continue && after_ms < MONITOR_MS;
        prop_assert_eq!(result(&cluster), if fails { RevisionState::Failed } else { RevisionState::Succeeded });
        let status = cluster.service().and_then(|service| service.update).unwrap_or_default();
        prop_assert_eq!(
            (status.state() == UpdateState::Paused, status.has_failed_late, status.monitored_until),
            (fails, fails, 0)
        );
        prop_assert_eq!(cluster.running().len(), 2, "the restart policy still applies");
    }

    #[test]
    fn configured_pace_is_obeyed_exactly(
        replicas in 1u32..8,
        (parallelism, monitor_ms, delay_ms) in (0u32..4, 0u64..3, 0u64..3),
        (has_check, start_first) in any::<(bool, bool)>(),
    ) {
        prop_assume!((parallelism, monitor_ms, delay_ms) != (0, 0, 0));
        let policy = UpdatePolicy { parallelism, monitor_ms, delay_ms, start_first, ..Default::default() };
        let (batches, waited_ms) = complete(&mut updating(2, new_spec(replicas, has_check, policy)));
        let slots = Vec::from_iter(0..replicas);
        let expected = Vec::from_iter(slots.chunks(parallelism.max(1) as usize).map(<[u32]>::len));
        let count = expected.len() as u64;
        let each_ms = if monitor_ms == 0 && !has_check { MONITOR_MS.unsigned_abs() } else { monitor_ms };
        prop_assert_eq!(batches, expected);
        prop_assert_eq!(waited_ms.unsigned_abs(), count * each_ms + (count - 1) * delay_ms);
    }

    #[test]
    fn default_update_keeps_two_thirds_serving_and_gives_an_unhealthy_version_one_replica(
        replicas in 2u32..10,
        (is_healthy, start_first) in any::<(bool, bool)>(),
        exit in prop::sample::select(vec![TaskState::Failed, TaskState::Complete]),
        condition in prop::sample::select(vec![RestartCondition::Any, RestartCondition::OnFailure, RestartCondition::None]),
        events in proptest::collection::vec((0u8..8, any::<prop::sample::Index>()), 20..80),
    ) {
        let policy = UpdatePolicy { start_first, ..Default::default() };
        let restart = Some(RestartPolicy { condition: condition.into(), ..Default::default() });
        let mut cluster = updating(2, ServiceSpec { restart, ..new_spec(replicas, true, policy) });
        let replicas = replicas as usize;
        for (event, pick) in events {
            let reports = cluster.next_reports();
            match event {
                0 => cluster.queue = WorkQueue::default(),
                1 => cluster.now_ms += MONITOR_MS,
                _ if reports.is_empty() => {}
                _ => {
                    let (task, next) = pick.get(&reports);
                    let fails = !is_healthy && task.spec_version == 2 && *next == TaskState::Running;
                    cluster.observe(task, if fails { exit } else { *next });
                }
            }
            cluster.settle();
            let tolerated = if start_first { 0 } else { (replicas / 3).max(1) };
            prop_assert!(count_slots(&cluster, Task::is_serving) + tolerated >= replicas);
            let passed = count_slots(&cluster, |task| task.spec_version == 2 && task.is_serving());
            prop_assert!(passed > 0 || count_slots(&cluster, |task| task.spec_version == 2) == 1);
            prop_assert!(passed == replicas || update_state(&cluster) != Some(UpdateState::Completed));
        }
    }
}
