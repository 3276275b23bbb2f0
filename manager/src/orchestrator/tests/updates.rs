//! How a service comes from one spec to the next, and back.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{self, DesiredState, FailureAction, TaskState, UpdatePolicy, UpdateState};

use super::super::task;
use super::cases::running;
use super::world::{World, update_state};

#[test]
fn an_update_replaces_one_slot_at_a_time_and_waits_for_the_monitor() {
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
        assert_eq!(world.agenda.next_at_ms(), due);
        world.now_ms = due;
    }
    world.settle();
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2)]);
}

#[test]
fn parallelism_is_the_number_of_slots_under_way() {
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
fn an_update_waits_between_replicas_and_goes_on_over_failures_if_it_is_to() {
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
fn a_failing_update_pauses_says_why_and_leaves_the_others_alone() {
    let mut world = running(3, 3);
    world.revise(World::spec(3, "bad"));
    world.run(20);
    let status = world.service().expect("there").update.expect("a status");
    assert_eq!(status.state(), UpdateState::Paused);
    assert!(
        [
            "replica 1 ended with exit code 1",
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
    // The same again tries once more; something better heals it.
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
fn an_empty_update_is_complete() {
    let mut world = World::with_service(1, World::spec(0, "good"));
    world.revise(World::spec(0, "better"));
    world.settle();
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
}

/// What `user` runs as, with this way of updating.
fn updated(replicas: u32, user: &str, policy: UpdatePolicy) -> wire::ServiceSpec {
    wire::ServiceSpec {
        update: Some(policy),
        ..World::spec(replicas, user)
    }
}

#[test]
fn start_first_ends_a_task_once_its_successor_stayed_up() {
    let mut world = running(3, 2);
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    world.revise(updated(2, "better", policy));
    let mut together = 0;
    while update_state(&world) == Some(UpdateState::Updating) {
        world.run(1);
        let run = world
            .tasks()
            .into_iter()
            .filter(|it| it.state() == TaskState::Running);
        let run = run.count();
        assert!(run >= 2, "nobody misses a replica: {:?}", world.tasks());
        together = together.max(run);
    }
    assert_eq!(together, 3, "one at a time");
    world.run(5);
    assert_eq!(world.running(), [(1, 2), (2, 2)]);
}

#[test]
fn start_first_also_holds_for_a_node_that_is_drained() {
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    let mut world = World::with_service(3, updated(2, "good", policy));
    world.run(10);
    let node = world.head(1).node_id[0];
    world.change_node(node, |node| node.availability = wire::Availability::Drain.into());
    let runs = |world: &World| world.running().iter().filter(|(slot, _)| *slot == 1).count();
    let mut together = 0;
    for _ in 0..12 {
        world.run(1);
        assert!(runs(&world) >= 1, "somebody does the work: {:?}", world.tasks());
        together = together.max(runs(&world));
    }
    assert_eq!((together, runs(&world)), (2, 1));
    assert!(
        world
            .tasks()
            .iter()
            .all(|it| !it.is_live() || it.node_id[0] != node)
    );

    // With nowhere to go it stays, and not for ever.
    for node in 1..=3 {
        world.change_node(node, |node| node.availability = wire::Availability::Drain.into());
    }
    world.run(20);
    assert_eq!(runs(&world), 1);
    world.now_ms += i64::try_from(bulkhead_proto::limits::MOVE_WAIT.as_millis()).expect("small");
    world.run(5);
    assert_eq!(runs(&world), 0);
}

#[test]
fn a_drained_node_is_left_though_the_next_task_fails_again_and_again() {
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    let mut world = World::with_service(2, updated(1, "good", policy));
    world.run(10);
    let old = world.head(1);
    world.change_node(old.node_id[0], |node| {
        node.availability = wire::Availability::Drain.into()
    });
    let drained_at = world.now_ms;
    let is_live = |world: &World| world.tasks().iter().any(|it| it.id == old.id && it.is_live());
    while is_live(&world) {
        world.now_ms += 5_000;
        world.run(1);
        let next = world.head(1);
        if next.id != old.id && next.is_live() && !next.node_id.is_empty() {
            world.observe(&next, TaskState::Failed);
        }
        let longest = i64::try_from(bulkhead_proto::limits::MOVE_WAIT.as_millis()).expect("small");
        assert!(
            world.now_ms < drained_at + longest + 60_000,
            "{:?}",
            world.tasks()
        );
    }
    assert!(world.head(1).attempt > old.attempt + 10);
}

#[test]
fn start_first_with_a_spec_that_does_not_run_leaves_the_old_tasks_alone() {
    let mut world = running(3, 2);
    let before: Vec<_> = world.tasks().into_iter().map(|it| it.id).collect();
    let policy = UpdatePolicy {
        start_first: true,
        ..Default::default()
    };
    world.revise(updated(2, "bad", policy));
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    let run = world
        .tasks()
        .into_iter()
        .filter(|it| it.state() == TaskState::Running);
    assert_eq!(run.map(|it| it.id).collect::<Vec<_>>(), before);
}

#[test]
fn a_failed_update_goes_back_where_it_is_to_and_fails_once() {
    let back = UpdatePolicy {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    };
    let mut world = World::with_service(3, updated(3, "good", back));
    world.run(5);
    let untouched = [world.head(2).id, world.head(3).id];
    world.revise(updated(3, "bad", back));
    world.run(60);
    let status = world.service().expect("there").update.expect("a status");
    assert_eq!(status.state(), UpdateState::RolledBack);
    assert!(status.message.starts_with("replica 1 "), "{}", status.message);
    assert_eq!(world.running().len(), 3);
    let same = [world.head(2).id, world.head(3).id];
    assert_eq!(same, untouched, "what ran all the time runs on");
    let service = world.service().expect("there");
    let spec = service.versions.last().and_then(|it| it.spec.as_ref());
    assert_eq!(spec.map(|it| &it.user[..]), Some("good"));

    // Also where the tasks of before never ended.
    let beside = UpdatePolicy {
        start_first: true,
        ..back
    };
    let mut world = World::with_service(3, updated(2, "good", beside));
    world.run(5);
    world.revise(updated(2, "bad", beside));
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::RolledBack));
    assert_eq!(world.running().len(), 2);

    // Where what it goes back to fails as well, it pauses: going to and fro heals nothing.
    let mut world = World::with_service(3, updated(1, "bad", back));
    world.run(3);
    world.revise(updated(1, "bad", UpdatePolicy { delay_ms: 1, ..back }));
    let mut worse = updated(1, "bad", back);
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
    tolerated: 0,
};

#[test]
fn start_first_goes_on_when_the_new_task_s_node_is_lost() {
    let mut world = running(3, 1);
    let old = world.head(1);
    world.revise(updated(1, "better", START_FIRST));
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
fn after_a_pause_the_task_that_did_the_work_is_followed_by_one_like_it() {
    let mut world = running(3, 1);
    let old = world.head(1);
    world.revise(updated(1, "bad", START_FIRST));
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    world.observe(&old, TaskState::Failed);
    world.run(30);
    assert_eq!(world.running(), [(1, 1)], "and not by what never ran");
    // Nor does it hold up a drain.
    let node = world.head(1).node_id[0];
    world.change_node(node, |it| it.availability = wire::Availability::Drain.into());
    world.run(30);
    assert_eq!(world.running(), [(1, 1)]);
    assert_ne!(world.head(1).node_id[0], node);
}

#[test]
fn a_way_back_gives_nobody_access_that_was_taken_meanwhile() {
    let back = UpdatePolicy {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    };
    let with = |user: &str, callers: &[&str]| wire::ServiceSpec {
        callers: callers.iter().map(|it| (*it).to_owned()).collect(),
        ..updated(1, user, back)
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
        .and_then(|it| it.spec.clone())
        .expect("one");
    assert_eq!(
        (&spec.user[..], &spec.callers[..]),
        ("good", &["shop".to_owned()][..])
    );
}

#[test]
fn an_update_that_goes_on_ends_old_tasks_although_new_ones_fail() {
    let mut world = running(3, 2);
    let policy = UpdatePolicy {
        failure_action: FailureAction::Continue.into(),
        ..START_FIRST
    };
    world.revise(updated(2, "bad", policy));
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::Completed));
    assert!(
        world
            .tasks()
            .iter()
            .all(|it| task::is_over(it) || it.spec_version == 2)
    );
}

#[test]
fn a_newer_spec_ends_nobody_that_alone_does_the_work() {
    let mut world = running(3, 1);
    world.revise(updated(1, "better", START_FIRST));
    // Until the first one has been told to end, and has not ended yet.
    while world
        .tasks()
        .iter()
        .all(|it| it.desired() == DesiredState::Running)
    {
        world.run(1);
    }
    world.revise(updated(1, "best", START_FIRST));
    while update_state(&world) == Some(UpdateState::Updating) {
        assert!(!world.running().is_empty(), "{:?}", world.tasks());
        world.run(1);
    }
    assert_eq!(world.running(), [(1, 3)]);
}

#[test]
fn a_drain_during_a_pause_brings_no_failing_spec_and_a_crash_no_old_one() {
    let mut world = running(3, 1);
    let old = world.head(1);
    world.revise(updated(1, "bad", START_FIRST));
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    world.change_node(old.node_id[0], |it| {
        it.availability = wire::Availability::Drain.into()
    });
    world.run(10);
    assert_eq!(world.running(), [(1, 1)]);
    let tried = world.tasks().iter().filter(|it| it.spec_version == 2).count();
    assert_eq!(tried, 1, "the failing spec was tried once");

    // A replica that had been replaced when another one failed stays what it is.
    let mut world = running(3, 2);
    world.revise(updated(2, "better", START_FIRST));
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
fn a_way_back_leads_past_a_failing_spec_that_was_tried_twice() {
    let back = UpdatePolicy {
        failure_action: FailureAction::Rollback.into(),
        ..Default::default()
    };
    let mut world = running(2, 2);
    world.revise(World::spec(2, "bad"));
    world.run(30);
    assert_eq!(update_state(&world), Some(UpdateState::Paused));
    world.revise(updated(2, "bad", back));
    world.revise(updated(2, "bad", back));
    world.run(60);
    assert_eq!(update_state(&world), Some(UpdateState::RolledBack));
    assert_eq!(world.running().len(), 2);
}
