//! Tests of rolling updates and rollbacks.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{self, DesiredState, FailureAction, TaskState, UpdatePolicy, UpdateState};

use super::super::task;
use super::cases::running;
use super::cluster::{TestCluster, update_state};

#[test]
fn each_run_of_a_job_completes_all_slots_within_its_concurrency_limit() {
    let job = |iteration| wire::ServiceSpec {
        job: Some(wire::Job {
            max_concurrent: 2,
            iteration,
        }),
        restart: Some(wire::RestartPolicy {
            condition: wire::RestartCondition::OnFailure.into(),
            ..Default::default()
        }),
        ..TestCluster::spec(5, "good")
    };
    let mut cluster = TestCluster::with_service(3, job(1));
    for iteration in [1, 2] {
        for slot in 1..=5 {
            cluster.run(8);
            let expected = (slot..=5).take(2).map(|slot| (slot, iteration));
            assert_eq!(cluster.running(), Vec::from_iter(expected));
            cluster.observe(&cluster.latest_task(slot), TaskState::Complete);
        }
        cluster.run(8);
        assert!(cluster.running().is_empty());
        cluster.revise(job(iteration + 1));
    }
}

#[test]
fn rolling_update_monitors_each_new_replica_before_replacing_the_next() {
    let mut cluster = running(3, 3);
    let policy = UpdatePolicy {
        parallelism: 1,
        ..Default::default()
    };
    cluster.revise(spec_with_policy(3, "better", policy));
    for replaced in 1..=3 {
        cluster.run(1); // the new task's node unpacks the image
        let stopping: Vec<_> = cluster
            .tasks()
            .into_iter()
            .filter(|task| task.desired() == DesiredState::Shutdown && task.is_live())
            .collect();
        assert_eq!(stopping.len(), 1, "one at a time");
        assert_eq!(cluster.running().len(), 2);
        for _ in 0..3 {
            cluster.advance_workers();
            cluster.settle();
        }
        assert_eq!(
            cluster
                .running()
                .iter()
                .filter(|(_, version)| *version == 2)
                .count(),
            replaced
        );
        assert_eq!(update_state(&cluster), Some(UpdateState::Updating));
        let due = cluster.now_ms + i64::try_from(limits::UPDATE_MONITOR.as_millis()).expect("small");
        assert_eq!(cluster.queue.next_at_ms(), due);
        cluster.now_ms = due;
    }
    cluster.settle();
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
    assert_eq!(cluster.running(), [(1, 2), (2, 2), (3, 2)]);
}

#[test]
fn update_parallelism_limits_replicas_being_replaced_at_once() {
    let mut cluster = running(3, 5);
    let mut spec = TestCluster::spec(5, "better");
    spec.update = Some(UpdatePolicy {
        parallelism: 2,
        monitor_ms: 1,
        ..Default::default()
    });
    cluster.revise(spec);
    cluster.run(1);
    assert_eq!(cluster.running().len(), 3);
    cluster.run(60);
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
}

#[test]
fn rolling_update_waits_for_the_configured_delay_and_can_continue_after_a_failure() {
    let mut cluster = running(3, 2);
    let mut spec = TestCluster::spec(2, "bad");
    spec.update = Some(UpdatePolicy {
        parallelism: 1,
        monitor_ms: 1,
        failure_action: wire::FailureAction::Continue.into(),
        ..Default::default()
    });
    cluster.revise(spec.clone());
    cluster.run(30);
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));

    spec.user = "good".into();
    spec.update.as_mut().expect("one").delay_ms = 20_000;
    cluster.revise(spec);
    let moved = |cluster: &TestCluster| {
        cluster
            .running()
            .iter()
            .filter(|(_, version)| *version == 3)
            .count()
    };
    while moved(&cluster) == 0 {
        cluster.run(1);
    }
    let first = cluster.now_ms;
    while moved(&cluster) == 1 {
        cluster.run(1);
    }
    assert!(cluster.now_ms >= first + 20_000, "{} ms", cluster.now_ms - first);
}

#[test]
fn failing_update_pauses_with_reason_and_leaves_other_replicas_unchanged() {
    let mut cluster = running(3, 3);
    cluster.revise(TestCluster::spec(3, "bad"));
    cluster.run(20);
    let status = cluster
        .service()
        .expect("the service exists")
        .update
        .expect("a status");
    assert_eq!(status.state(), UpdateState::Paused);
    assert!(
        [
            "replica 1 terminated with exit code 1",
            "replica 1 could not be started"
        ]
        .contains(&&status.message[..]),
        "{}",
        status.message
    );
    assert_eq!(cluster.running(), [(2, 1), (3, 1)]);
    // A crash of another replica meanwhile does not spread the failing spec.
    cluster.observe(&cluster.latest_task(3), TaskState::Failed);
    cluster.run(20);
    assert!(cluster.running().contains(&(3, 1)));
    // Submitting the same spec retries the update, and a working spec completes it.
    cluster.revise(TestCluster::spec(3, "bad"));
    assert_eq!(update_state(&cluster), Some(UpdateState::Updating));
    cluster.run(20);
    assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
    cluster.revise(TestCluster::spec(3, "good"));
    cluster.run(60);
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
    assert_eq!(cluster.running().len(), 3);
}

#[test]
fn rolling_update_of_service_with_zero_replicas_completes() {
    let mut cluster = TestCluster::with_service(1, TestCluster::spec(0, "good"));
    cluster.revise(TestCluster::spec(0, "better"));
    cluster.settle();
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
}

/// Returns a spec with the given user and update policy.
fn spec_with_policy(replicas: u32, user: &str, policy: UpdatePolicy) -> wire::ServiceSpec {
    wire::ServiceSpec {
        update: Some(policy),
        ..TestCluster::spec(replicas, user)
    }
}

#[test]
fn start_first_update_stops_the_old_task_only_after_monitoring_the_new_one() {
    let mut cluster = running(3, 2);
    let policy = UpdatePolicy {
        parallelism: 1,
        start_first: true,
        ..Default::default()
    };
    cluster.revise(spec_with_policy(2, "better", policy));
    let mut max_running = 0;
    while update_state(&cluster) == Some(UpdateState::Updating) {
        cluster.run(1);
        let run = cluster
            .tasks()
            .into_iter()
            .filter(|task| task.state() == TaskState::Running);
        let run = run.count();
        assert!(run >= 2, "no replica is missing: {:?}", cluster.tasks());
        max_running = max_running.max(run);
    }
    assert_eq!(max_running, 3, "one at a time");
    cluster.run(5);
    assert_eq!(cluster.running(), [(1, 2), (2, 2)]);
}

#[test]
fn start_first_update_order_also_applies_to_node_drain() {
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    let mut cluster = TestCluster::with_service(3, spec_with_policy(2, "good", policy));
    cluster.run(10);
    let node = cluster.latest_task(1).node_id[0];
    cluster.change_node(node, |node| node.availability = wire::Availability::Drain.into());
    let runs = |cluster: &TestCluster| cluster.running().iter().filter(|(slot, _)| *slot == 1).count();
    let mut max_running = 0;
    for _ in 0..12 {
        cluster.run(1);
        assert!(
            runs(&cluster) >= 1,
            "the slot always has a running task: {:?}",
            cluster.tasks()
        );
        max_running = max_running.max(runs(&cluster));
    }
    assert_eq!((max_running, runs(&cluster)), (2, 1));
    assert!(
        cluster
            .tasks()
            .iter()
            .all(|task| !task.is_live() || task.node_id[0] != node)
    );

    // Without an eligible node, the task stays until the eviction deadline.
    for node in 1..=3 {
        cluster.change_node(node, |node| node.availability = wire::Availability::Drain.into());
    }
    cluster.run(20);
    assert_eq!(runs(&cluster), 1);
    cluster.now_ms += i64::try_from(bulkhead_proto::limits::MOVE_TIMEOUT.as_millis()).expect("small");
    cluster.run(5);
    assert_eq!(runs(&cluster), 0);
}

#[test]
fn node_drain_completes_even_if_the_replacement_task_keeps_failing() {
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    let mut cluster = TestCluster::with_service(2, spec_with_policy(1, "good", policy));
    cluster.run(10);
    let old = cluster.latest_task(1);
    cluster.change_node(old.node_id[0], |node| {
        node.availability = wire::Availability::Drain.into()
    });
    let drained_at = cluster.now_ms;
    let is_live = |cluster: &TestCluster| {
        cluster
            .tasks()
            .iter()
            .any(|task| task.id == old.id && task.is_live())
    };
    while is_live(&cluster) {
        cluster.now_ms += 5_000;
        cluster.run(1);
        let next = cluster.latest_task(1);
        if next.id != old.id && next.is_live() && !next.node_id.is_empty() {
            cluster.observe(&next, TaskState::Failed);
        }
        let timeout_ms = i64::try_from(bulkhead_proto::limits::MOVE_TIMEOUT.as_millis()).expect("small");
        assert!(
            cluster.now_ms < drained_at + timeout_ms + 60_000,
            "{:?}",
            cluster.tasks()
        );
    }
    assert!(cluster.latest_task(1).attempt > old.attempt + 10);
}

#[test]
fn start_first_update_keeps_the_old_tasks_running_if_the_new_tasks_fail() {
    let mut cluster = running(3, 2);
    let before: Vec<_> = cluster.tasks().into_iter().map(|task| task.id).collect();
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    cluster.revise(spec_with_policy(2, "bad", policy));
    cluster.run(30);
    assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
    let run = cluster
        .tasks()
        .into_iter()
        .filter(|task| task.state() == TaskState::Running);
    assert_eq!(run.map(|task| task.id).collect::<Vec<_>>(), before);
}

#[test]
fn failed_update_rolls_back_at_most_once() {
    let rollback_policy = UpdatePolicy {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    };
    let mut cluster = TestCluster::with_service(3, spec_with_policy(3, "good", rollback_policy));
    cluster.run(5);
    let untouched = [cluster.latest_task(2).id, cluster.latest_task(3).id];
    cluster.revise(spec_with_policy(3, "bad", rollback_policy));
    cluster.run(60);
    let status = cluster
        .service()
        .expect("the service exists")
        .update
        .expect("a status");
    assert_eq!(status.state(), UpdateState::RolledBack);
    assert!(status.message.starts_with("replica 1 "), "{}", status.message);
    assert_eq!(cluster.running().len(), 3);
    let same = [cluster.latest_task(2).id, cluster.latest_task(3).id];
    assert_eq!(same, untouched, "tasks that were never replaced keep running");
    let service = cluster.service().expect("the service exists");
    let spec = service.versions.last().and_then(|version| version.spec.as_ref());
    assert_eq!(spec.map(|latest| &latest.user[..]), Some("good"));

    // Rollback also works if the old tasks never stopped.
    let overlapping = UpdatePolicy {
        start_first: true,
        ..rollback_policy
    };
    let mut cluster = TestCluster::with_service(3, spec_with_policy(2, "good", overlapping));
    cluster.run(5);
    cluster.revise(spec_with_policy(2, "bad", overlapping));
    cluster.run(60);
    assert_eq!(update_state(&cluster), Some(UpdateState::RolledBack));
    assert_eq!(cluster.running().len(), 2);

    // If the rollback fails too, the update pauses instead of alternating.
    let mut cluster = TestCluster::with_service(3, spec_with_policy(1, "bad", rollback_policy));
    cluster.run(3);
    cluster.revise(spec_with_policy(
        1,
        "bad",
        UpdatePolicy {
            delay_ms: 1,
            ..rollback_policy
        },
    ));
    let mut worse = spec_with_policy(1, "bad", rollback_policy);
    worse.environment = vec!["N=1".into()];
    cluster.revise(worse);
    cluster.run(60);
    assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
}

const START_FIRST: UpdatePolicy = UpdatePolicy {
    parallelism: 0,
    monitor_ms: 0,
    failure_action: 0,
    delay_ms: 0,
    start_first: true,
    max_failure_permille: 0,
};

#[test]
fn start_first_update_continues_after_node_of_new_task_is_lost() {
    let mut cluster = running(3, 1);
    let old = cluster.latest_task(1);
    cluster.revise(spec_with_policy(1, "better", START_FIRST));
    while cluster.latest_task(1).id == old.id || cluster.latest_task(1).node_id.is_empty() {
        cluster.run(1);
    }
    let node = cluster.latest_task(1).node_id[0];
    assert_ne!(node, old.node_id[0], "spread");
    cluster.disconnect_node(node);
    cluster.run(60);
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
    assert_eq!(cluster.running(), [(1, 2)]);
}

#[test]
fn old_replica_that_fails_during_a_paused_update_is_restarted_with_the_old_spec() {
    let mut cluster = running(3, 1);
    let old = cluster.latest_task(1);
    cluster.revise(spec_with_policy(1, "bad", START_FIRST));
    cluster.run(30);
    assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
    cluster.observe(&old, TaskState::Failed);
    cluster.run(30);
    assert_eq!(cluster.running(), [(1, 1)], "the failing spec is not used");
    // The paused update does not block a drain either.
    let node = cluster.latest_task(1).node_id[0];
    cluster.change_node(node, |record| {
        record.availability = wire::Availability::Drain.into()
    });
    cluster.run(30);
    assert_eq!(cluster.running(), [(1, 1)]);
    assert_ne!(cluster.latest_task(1).node_id[0], node);
}

#[test]
fn service_rollback_does_not_restore_the_access_of_a_client_that_was_revoked() {
    let rollback_policy = UpdatePolicy {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    };
    let with = |user: &str, callers: &[&str]| wire::ServiceSpec {
        allow_from: callers.iter().map(|caller| (*caller).to_owned()).collect(),
        ..spec_with_policy(1, user, rollback_policy)
    };
    let mut cluster = TestCluster::with_service(1, with("good", &["shop", "spy"]));
    cluster.run(5);
    cluster.revise(with("bad", &["shop", "spy"]));
    cluster.revise(with("bad", &["shop"]));
    cluster.run(60);
    assert_eq!(update_state(&cluster), Some(UpdateState::RolledBack));
    let service = cluster.service().expect("the service exists");
    let spec = service
        .versions
        .last()
        .and_then(|version| version.spec.clone())
        .expect("one");
    assert_eq!(
        (&spec.user[..], &spec.allow_from[..]),
        ("good", &["shop".to_owned()][..])
    );
}

#[test]
fn update_configured_to_continue_on_failure_stops_old_tasks_even_if_new_ones_fail() {
    let mut cluster = running(3, 2);
    let policy = UpdatePolicy {
        failure_action: FailureAction::Continue.into(),
        ..START_FIRST
    };
    cluster.revise(spec_with_policy(2, "bad", policy));
    cluster.run(60);
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
    assert!(
        cluster
            .tasks()
            .iter()
            .all(|task| task::is_over(task) || task.spec_version == 2)
    );
}

#[test]
fn new_service_update_does_not_stop_the_last_running_task() {
    let mut cluster = running(3, 1);
    cluster.revise(spec_with_policy(1, "better", START_FIRST));
    // Run until the first task is shutting down but has not stopped yet.
    while cluster
        .tasks()
        .iter()
        .all(|task| task.desired() == DesiredState::Running)
    {
        cluster.run(1);
    }
    cluster.revise(spec_with_policy(1, "best", START_FIRST));
    while update_state(&cluster) == Some(UpdateState::Updating) {
        assert!(!cluster.running().is_empty(), "{:?}", cluster.tasks());
        cluster.run(1);
    }
    assert_eq!(cluster.running(), [(1, 3)]);
}

#[test]
fn during_paused_update_each_replica_keeps_its_spec_version_after_drain_or_crash() {
    let mut cluster = running(3, 1);
    let old = cluster.latest_task(1);
    cluster.revise(spec_with_policy(1, "bad", START_FIRST));
    cluster.run(30);
    assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
    cluster.change_node(old.node_id[0], |node| {
        node.availability = wire::Availability::Drain.into()
    });
    cluster.run(10);
    assert_eq!(cluster.running(), [(1, 1)]);
    let tried = cluster
        .tasks()
        .iter()
        .filter(|task| task.spec_version == 2)
        .count();
    assert_eq!(tried, 1, "the failing spec was tried once");

    // A replica that was already updated before the pause keeps the new spec.
    let mut cluster = running(3, 2);
    cluster.revise(spec_with_policy(2, "better", START_FIRST));
    while !cluster.running().contains(&(1, 2)) || cluster.running().contains(&(1, 1)) {
        cluster.run(1);
    }
    cluster.run(2);
    let mut paused = cluster.service().expect("the service exists");
    paused.update.as_mut().expect("one").state = UpdateState::Paused.into();
    cluster.commit(|step| step.replace(paused));
    cluster.observe(&cluster.latest_task(1), TaskState::Failed);
    cluster.run(20);
    assert!(cluster.running().contains(&(1, 2)), "{:?}", cluster.running());
}

#[test]
fn rollback_returns_to_the_last_working_spec_after_repeated_failed_updates() {
    let rollback_policy = UpdatePolicy {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    };
    let mut cluster = running(2, 2);
    cluster.revise(TestCluster::spec(2, "bad"));
    cluster.run(30);
    assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
    cluster.revise(spec_with_policy(2, "bad", rollback_policy));
    cluster.revise(spec_with_policy(2, "bad", rollback_policy));
    cluster.run(60);
    assert_eq!(update_state(&cluster), Some(UpdateState::RolledBack));
    assert_eq!(cluster.running().len(), 2);
}
