//! Tests of rolling updates and rollbacks.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{self, DesiredState, FailureAction, TaskState, UpdatePolicy, UpdateState};

use super::super::task;
use super::cases::running;
use super::world::{World, update_state};

#[test]
fn update_replaces_one_slot_per_monitor_period() {
    let mut world = running(3, 3);
    world.revise(World::spec(3, "better"));
    for replaced in 1..=3 {
        world.settle();
        let stopping: Vec<_> = world
            .tasks()
            .into_iter()
            .filter(|task| task.desired() == DesiredState::Shutdown && task.is_live())
            .collect();
        assert_eq!(stopping.len(), 1, "one at a time");
        assert_eq!(world.running().len(), 2);
        for _ in 0..3 {
            world.work();
            world.settle();
        }
        assert_eq!(
            world
                .running()
                .iter()
                .filter(|(_, version)| *version == 2)
                .count(),
            replaced
        );
        assert_eq!(update_state(&world), Some(UpdateState::Updating));
        let due = world.now_ms + i64::try_from(limits::UPDATE_MONITOR.as_millis()).expect("small");
        assert_eq!(world.queue.next_at_ms(), due);
        world.now_ms = due;
    }
    world.settle();
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2)]);
}

#[test]
fn parallelism_limits_slots_in_progress() {
    let mut world = running(3, 5);
    let mut spec = World::spec(5, "better");
    spec.update = Some(UpdatePolicy {
        parallelism: 2,
        monitor_ms: 1,
        ..Default::default()
    });
    world.revise(spec);
    world.settle();
    assert_eq!(world.running().len(), 3);
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
}

#[test]
fn update_honors_delay_and_continue_on_failure() {
    let mut world = running(3, 2);
    let mut spec = World::spec(2, "bad");
    spec.update = Some(UpdatePolicy {
        parallelism: 1,
        monitor_ms: 1,
        failure_action: wire::FailureAction::Continue.into(),
        ..Default::default()
    });
    world.revise(spec.clone());
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Completed));

    spec.user = "good".into();
    spec.update.as_mut().expect("one").delay_ms = 20_000;
    world.revise(spec);
    let moved = |world: &World| {
        world
            .running()
            .iter()
            .filter(|(_, version)| *version == 3)
            .count()
    };
    while moved(&world) == 0 {
        world.run(1);
    }
    let first = world.now_ms;
    while moved(&world) == 1 {
        world.run(1);
    }
    assert!(world.now_ms >= first + 20_000, "{} ms", world.now_ms - first);
}

#[test]
fn failing_update_pauses_with_reason_and_spares_other_slots() {
    let mut world = running(3, 3);
    world.revise(World::spec(3, "bad"));
    world.run(20);
    let status = world.service().expect("there").update.expect("a status");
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
    assert_eq!(world.running(), [(2, 1), (3, 1)]);
    // A crash of another replica meanwhile does not spread the failing spec.
    world.observe(&world.head(3), TaskState::Failed);
    world.run(20);
    assert!(world.running().contains(&(3, 1)));
    // Submitting the same spec retries the update, and a working spec completes it.
    world.revise(World::spec(3, "bad"));
    assert_eq!(update_state(&world), Some(UpdateState::Updating));
    world.run(20);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    world.revise(World::spec(3, "good"));
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
    assert_eq!(world.running().len(), 3);
}

#[test]
fn update_without_replicas_completes() {
    let mut world = World::with_service(1, World::spec(0, "good"));
    world.revise(World::spec(0, "better"));
    world.settle();
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
}

/// Returns a spec with the given user and update policy.
fn spec_with_policy(replicas: u32, user: &str, policy: UpdatePolicy) -> wire::ServiceSpec {
    wire::ServiceSpec {
        update: Some(policy),
        ..World::spec(replicas, user)
    }
}

#[test]
fn start_first_stops_old_task_after_monitor_period() {
    let mut world = running(3, 2);
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    world.revise(spec_with_policy(2, "better", policy));
    let mut together = 0;
    while update_state(&world) == Some(UpdateState::Updating) {
        world.run(1);
        let run = world
            .tasks()
            .into_iter()
            .filter(|task| task.state() == TaskState::Running);
        let run = run.count();
        assert!(run >= 2, "no replica is missing: {:?}", world.tasks());
        together = together.max(run);
    }
    assert_eq!(together, 3, "one at a time");
    world.run(5);
    assert_eq!(world.running(), [(1, 2), (2, 2)]);
}

#[test]
fn start_first_applies_to_drain() {
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    let mut world = World::with_service(3, spec_with_policy(2, "good", policy));
    world.run(10);
    let node = world.head(1).node_id[0];
    world.change_node(node, |node| node.availability = wire::Availability::Drain.into());
    let runs = |world: &World| world.running().iter().filter(|(slot, _)| *slot == 1).count();
    let mut together = 0;
    for _ in 0..12 {
        world.run(1);
        assert!(
            runs(&world) >= 1,
            "the slot always has a running task: {:?}",
            world.tasks()
        );
        together = together.max(runs(&world));
    }
    assert_eq!((together, runs(&world)), (2, 1));
    assert!(
        world
            .tasks()
            .iter()
            .all(|task| !task.is_live() || task.node_id[0] != node)
    );

    // Without an eligible node, the task stays until the eviction deadline.
    for node in 1..=3 {
        world.change_node(node, |node| node.availability = wire::Availability::Drain.into());
    }
    world.run(20);
    assert_eq!(runs(&world), 1);
    world.now_ms += i64::try_from(bulkhead_proto::limits::MOVE_TIMEOUT.as_millis()).expect("small");
    world.run(5);
    assert_eq!(runs(&world), 0);
}

#[test]
fn drain_completes_even_if_replacement_keeps_failing() {
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    let mut world = World::with_service(2, spec_with_policy(1, "good", policy));
    world.run(10);
    let old = world.head(1);
    world.change_node(old.node_id[0], |node| {
        node.availability = wire::Availability::Drain.into()
    });
    let drained_at = world.now_ms;
    let is_live = |world: &World| {
        world
            .tasks()
            .iter()
            .any(|task| task.id == old.id && task.is_live())
    };
    while is_live(&world) {
        world.now_ms += 5_000;
        world.run(1);
        let next = world.head(1);
        if next.id != old.id && next.is_live() && !next.node_id.is_empty() {
            world.observe(&next, TaskState::Failed);
        }
        let longest = i64::try_from(bulkhead_proto::limits::MOVE_TIMEOUT.as_millis()).expect("small");
        assert!(
            world.now_ms < drained_at + longest + 60_000,
            "{:?}",
            world.tasks()
        );
    }
    assert!(world.head(1).attempt > old.attempt + 10);
}

#[test]
fn start_first_with_failing_spec_keeps_old_tasks() {
    let mut world = running(3, 2);
    let before: Vec<_> = world.tasks().into_iter().map(|task| task.id).collect();
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    world.revise(spec_with_policy(2, "bad", policy));
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    let run = world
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
    let mut world = World::with_service(3, spec_with_policy(3, "good", rollback_policy));
    world.run(5);
    let untouched = [world.head(2).id, world.head(3).id];
    world.revise(spec_with_policy(3, "bad", rollback_policy));
    world.run(60);
    let status = world.service().expect("there").update.expect("a status");
    assert_eq!(status.state(), UpdateState::RolledBack);
    assert!(status.message.starts_with("replica 1 "), "{}", status.message);
    assert_eq!(world.running().len(), 3);
    let same = [world.head(2).id, world.head(3).id];
    assert_eq!(same, untouched, "tasks that were never replaced keep running");
    let service = world.service().expect("there");
    let spec = service.versions.last().and_then(|version| version.spec.as_ref());
    assert_eq!(spec.map(|latest| &latest.user[..]), Some("good"));

    // Rollback also works if the old tasks never stopped.
    let overlapping = UpdatePolicy {
        start_first: true,
        ..rollback_policy
    };
    let mut world = World::with_service(3, spec_with_policy(2, "good", overlapping));
    world.run(5);
    world.revise(spec_with_policy(2, "bad", overlapping));
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::RolledBack));
    assert_eq!(world.running().len(), 2);

    // If the rollback fails too, the update pauses instead of alternating.
    let mut world = World::with_service(3, spec_with_policy(1, "bad", rollback_policy));
    world.run(3);
    world.revise(spec_with_policy(
        1,
        "bad",
        UpdatePolicy {
            delay_ms: 1,
            ..rollback_policy
        },
    ));
    let mut worse = spec_with_policy(1, "bad", rollback_policy);
    worse.environment = vec!["N=1".into()];
    world.revise(worse);
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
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
fn start_first_continues_after_new_tasks_node_is_lost() {
    let mut world = running(3, 1);
    let old = world.head(1);
    world.revise(spec_with_policy(1, "better", START_FIRST));
    while world.head(1).id == old.id || world.head(1).node_id.is_empty() {
        world.run(1);
    }
    let node = world.head(1).node_id[0];
    assert_ne!(node, old.node_id[0], "spread");
    world.lose(node);
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
    assert_eq!(world.running(), [(1, 2)]);
}

#[test]
fn paused_update_restarts_serving_task_with_its_own_spec() {
    let mut world = running(3, 1);
    let old = world.head(1);
    world.revise(spec_with_policy(1, "bad", START_FIRST));
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    world.observe(&old, TaskState::Failed);
    world.run(30);
    assert_eq!(world.running(), [(1, 1)], "the failing spec is not used");
    // The paused update does not block a drain either.
    let node = world.head(1).node_id[0];
    world.change_node(node, |record| {
        record.availability = wire::Availability::Drain.into()
    });
    world.run(30);
    assert_eq!(world.running(), [(1, 1)]);
    assert_ne!(world.head(1).node_id[0], node);
}

#[test]
fn rollback_does_not_restore_revoked_access() {
    let rollback_policy = UpdatePolicy {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    };
    let with = |user: &str, callers: &[&str]| wire::ServiceSpec {
        allow_from: callers.iter().map(|caller| (*caller).to_owned()).collect(),
        ..spec_with_policy(1, user, rollback_policy)
    };
    let mut world = World::with_service(1, with("good", &["shop", "spy"]));
    world.run(5);
    world.revise(with("bad", &["shop", "spy"]));
    world.revise(with("bad", &["shop"]));
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::RolledBack));
    let service = world.service().expect("there");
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
fn continue_on_failure_stops_old_tasks() {
    let mut world = running(3, 2);
    let policy = UpdatePolicy {
        failure_action: FailureAction::Continue.into(),
        ..START_FIRST
    };
    world.revise(spec_with_policy(2, "bad", policy));
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
    assert!(
        world
            .tasks()
            .iter()
            .all(|task| task::is_over(task) || task.spec_version == 2)
    );
}

#[test]
fn newer_spec_does_not_stop_only_serving_task() {
    let mut world = running(3, 1);
    world.revise(spec_with_policy(1, "better", START_FIRST));
    // Run until the first task is shutting down but has not stopped yet.
    while world
        .tasks()
        .iter()
        .all(|task| task.desired() == DesiredState::Running)
    {
        world.run(1);
    }
    world.revise(spec_with_policy(1, "best", START_FIRST));
    while update_state(&world) == Some(UpdateState::Updating) {
        assert!(!world.running().is_empty(), "{:?}", world.tasks());
        world.run(1);
    }
    assert_eq!(world.running(), [(1, 3)]);
}

#[test]
fn paused_update_keeps_each_slots_spec_across_drain_and_crash() {
    let mut world = running(3, 1);
    let old = world.head(1);
    world.revise(spec_with_policy(1, "bad", START_FIRST));
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    world.change_node(old.node_id[0], |node| {
        node.availability = wire::Availability::Drain.into()
    });
    world.run(10);
    assert_eq!(world.running(), [(1, 1)]);
    let tried = world.tasks().iter().filter(|task| task.spec_version == 2).count();
    assert_eq!(tried, 1, "the failing spec was tried once");

    // A replica that was already updated before the pause keeps the new spec.
    let mut world = running(3, 2);
    world.revise(spec_with_policy(2, "better", START_FIRST));
    while !world.running().contains(&(1, 2)) || world.running().contains(&(1, 1)) {
        world.run(1);
    }
    world.run(2);
    let mut paused = world.service().expect("there");
    paused.update.as_mut().expect("one").state = UpdateState::Paused.into();
    world.commit(|step| step.replace(paused));
    world.observe(&world.head(1), TaskState::Failed);
    world.run(20);
    assert!(world.running().contains(&(1, 2)), "{:?}", world.running());
}

#[test]
fn rollback_skips_retried_failing_spec() {
    let rollback_policy = UpdatePolicy {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    };
    let mut world = running(2, 2);
    world.revise(World::spec(2, "bad"));
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    world.revise(spec_with_policy(2, "bad", rollback_policy));
    world.revise(spec_with_policy(2, "bad", rollback_policy));
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::RolledBack));
    assert_eq!(world.running().len(), 2);
}
