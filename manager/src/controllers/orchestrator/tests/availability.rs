//! Tests of the rule for when a task may stop, and of the updates, drains and outages that follow it.

use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::{
    Availability, DesiredState, FailureAction, Meta, NodeStatus, ServiceSpec, Task, TaskState, TaskStatus,
    UpdatePolicy, UpdateState,
};
use bulkhead_proto::{NodeId, ServiceId, limits};
use proptest::prelude::*;
use proptest::sample::select;

use super::super::availability::{StopCause, StopRule};
use super::super::{removal, revision, task};
use super::cases::running;
use super::cluster::{TestCluster, update_state};
use super::planned_moves::{drain, serving_on, started, volume_spec, whole_node_spec};

const NOW_MS: i64 = 1_000_000;

fn start_first(replicas: u32) -> ServiceSpec {
    ServiceSpec {
        update: Some(UpdatePolicy {
            start_first: true,
            ..Default::default()
        }),
        ..TestCluster::spec(replicas, "good")
    }
}

fn with_user(spec: &ServiceSpec, user: &str) -> ServiceSpec {
    ServiceSpec {
        user: user.into(),
        ..spec.clone()
    }
}

fn serving_ids(cluster: &TestCluster) -> Vec<Vec<u8>> {
    let tasks = cluster.tasks().into_iter();
    tasks.filter(Task::is_serving).map(|task| task.id).collect()
}

/// Generates a task on node 1 to 4, or on none.
fn any_task() -> impl Strategy<Value = Task> {
    let states = vec![
        TaskState::Preparing,
        TaskState::Ready,
        TaskState::Running,
        TaskState::Running,
        TaskState::Failed,
    ];
    let desired = vec![
        DesiredState::Ready,
        DesiredState::Running,
        DesiredState::Running,
        DesiredState::Shutdown,
    ];
    (0u8..=4, select(states), select(desired), 0i64..10_000).prop_map(|(node, state, desired, age_ms)| Task {
        node_id: if node == 0 { Vec::new() } else { vec![node; 16] },
        desired: desired.into(),
        status: Some(TaskStatus {
            state: if node == 0 { TaskState::Pending } else { state }.into(),
            ..Default::default()
        }),
        meta: Some(Meta {
            updated_at: NOW_MS - age_ms,
            ..Default::default()
        }),
        ..Default::default()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn serving_task_may_stop_only_if_another_takes_over_or_its_deadline_has_passed(
        mut tasks in proptest::collection::vec(any_task(), 1..4),
        is_overdue in any::<bool>(),
        is_service_degraded in any::<bool>(),
    ) {
        let mut cluster = TestCluster::new(4);
        cluster.change_node(3, |node| node.set_status(NodeStatus::Suspect));
        cluster.disconnect_node(4);
        for (attempt, task) in (1u8..).zip(&mut tasks) {
            task.id = vec![attempt; 16];
            task.attempt = attempt.into();
        }
        let slot: Vec<&Task> = tasks.iter().collect();
        let rule = StopRule { state: &cluster.state, policy: UpdatePolicy::default(), checked_version: None, now_ms: NOW_MS };
        let responds = |task: &Task| matches!(task.node_id.first(), Some(1 | 2));
        let deadline_ms = NOW_MS + i64::from(!is_overdue);
        let moved = StopCause::Moved { deadline_ms, is_service_degraded };
        for task in tasks.iter().filter(|task| task.is_serving()) {
            let others = || tasks.iter().filter(|other| other.id != task.id);
            let is_served = others().any(|other| other.is_serving() && (responds(other) || !responds(task)));
            let is_prepared = others().any(|other| {
                responds(other) && (other.desired(), other.state()) == (DesiredState::Ready, TaskState::Ready)
            });
            let may_stop = |cause| rule.may_stop(task, &slot, cause).is_some();
            let may_interrupt = is_prepared && !(is_service_degraded && responds(task));
            // The rule allows no other stop, and does not delay these.
            prop_assert!(!may_stop(StopCause::Replaced) || is_served || is_prepared);
            prop_assert!(!may_stop(moved) || is_served || may_interrupt || is_overdue);
            prop_assert!(may_stop(StopCause::Replaced) || !is_prepared);
            prop_assert!(may_stop(moved) || !(may_interrupt || is_overdue));
        }
    }
}

#[test]
fn drain_neither_begins_nor_completes_a_move_while_another_replica_is_on_a_silent_node() {
    for has_begun in [false, true] {
        let mut cluster = running(3, 2);
        drain(&mut cluster, 1);
        if has_begun {
            cluster.settle();
        }
        cluster.change_node(2, |node| node.set_status(NodeStatus::Suspect));
        cluster.run(20);
        assert_eq!(serving_on(&cluster, 1), 1);
        assert_eq!(cluster.tasks().len(), 2 + usize::from(has_begun));
        cluster.reconnect_node(2);
        cluster.run(10);
        assert_eq!((serving_on(&cluster, 1), cluster.running().len()), (0, 2));
    }
}

#[test]
fn global_task_stops_after_a_delay_and_after_the_other_tasks_of_its_drained_node() {
    for replicas in [0, 1] {
        let mut cluster = running(2, replicas);
        let spec = ServiceSpec {
            name: "ingress".into(),
            global: true,
            ..TestCluster::spec(0, "good")
        };
        let service = revision::create(ServiceId::from_bytes([8; 16]), spec, cluster.now_ms);
        cluster.commit(|step| step.create(service));
        cluster.run(5);
        cluster.change_node(2, |node| node.set_availability(Availability::Pause));
        drain(&mut cluster, 1);
        cluster.now_ms += millis(limits::GLOBAL_DRAIN_DELAY) - 1;
        cluster.settle();
        assert_eq!(serving_on(&cluster, 1), 1 + replicas as usize);
        cluster.run(5);
        assert_eq!(serving_on(&cluster, 1), 2 * replicas as usize);
        cluster.reconnect_node(2);
        cluster.run(10);
        assert_eq!(serving_on(&cluster, 1), 0);
    }
}

#[test]
fn old_spec_is_restarted_if_its_task_exits_while_the_replacement_downloads_its_image() {
    let global = ServiceSpec {
        global: true,
        ..TestCluster::spec(1, "good")
    };
    for spec in [volume_spec(), whole_node_spec(1), global, start_first(1)] {
        let mut cluster = started(1, &spec);
        let mut old = cluster.latest_task(1);
        cluster.revise(with_user(&spec, "better"));
        cluster.settle();
        let new = cluster.latest_task(1);
        cluster.observe(&new, TaskState::Preparing);
        for restarts in 1..=2 {
            cluster.observe(&old, TaskState::Failed);
            cluster.run(10);
            assert_eq!(cluster.running(), [(1, 1)], "{spec:?}");
            old = cluster.tasks().into_iter().find(Task::is_serving).expect("one");
            assert_eq!(old.restarts, restarts);
            assert_eq!(cluster.latest_task(1).id, new.id, "the download continues");
        }
        let next = match new.desired() == DesiredState::Ready {
            true => TaskState::Ready,
            false => TaskState::Starting,
        };
        cluster.observe(&new, next);
        cluster.run(20);
        assert_eq!(serving_ids(&cluster), [new.id], "{spec:?}");
        assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
    }
}

#[test]
fn task_is_kept_if_its_node_returns_or_is_activated_while_the_replacement_downloads_its_image() {
    for is_outage in [true, false] {
        let mut cluster = running(2, 1);
        let before = serving_ids(&cluster);
        match is_outage {
            true => cluster.disconnect_node(1),
            false => drain(&mut cluster, 1),
        }
        cluster.settle();
        cluster.observe(&cluster.latest_task(1), TaskState::Preparing);
        cluster.run(5);
        cluster.reconnect_node(1);
        cluster.run(5);
        assert_eq!(serving_ids(&cluster), before);
        assert_eq!(cluster.tasks().iter().filter(|task| task.is_live()).count(), 1);

        // The kept task is restarted like any other, under an id that was not used yet.
        cluster.observe(&cluster.latest_task(1), TaskState::Failed);
        cluster.run(10);
        assert_eq!(cluster.running(), [(1, 1)]);
    }
}

#[test]
fn task_that_is_being_updated_is_kept_through_an_outage_of_its_node() {
    let spec = volume_spec();
    let mut cluster = started(2, &spec);
    let before = serving_ids(&cluster);
    cluster.revise(with_user(&spec, "better"));
    cluster.settle();
    cluster.disconnect_node(1);
    cluster.run(20);
    cluster.reconnect_node(1);
    cluster.settle();
    assert_eq!(serving_ids(&cluster), before);
    cluster.run(20);
    assert_eq!(cluster.running(), [(1, 2)]);
}

#[test]
fn task_that_a_paused_update_has_kept_is_replaced_with_its_own_spec_if_its_node_goes_down() {
    let spec = start_first(1);
    let mut cluster = started(2, &spec);
    cluster.revise(with_user(&spec, "bad"));
    cluster.run(20);
    assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
    cluster.disconnect_node(1);
    cluster.run(10);
    assert_eq!((cluster.running(), serving_on(&cluster, 2)), (vec![(1, 1)], 1));
}

#[test]
fn rollback_keeps_a_task_that_the_failed_update_never_stopped() {
    for start_first in [false, true] {
        let spec = ServiceSpec {
            update: Some(UpdatePolicy {
                start_first,
                failure_action: FailureAction::Rollback.into(),
                ..Default::default()
            }),
            ..TestCluster::spec(2, "good")
        };
        let mut cluster = started(2, &spec);
        let before = serving_ids(&cluster);
        cluster.revise(with_user(&spec, "better"));
        cluster.settle();
        let failed = cluster.latest_task(1);
        cluster.observe(&failed, TaskState::Rejected);
        cluster.run(20);
        assert_eq!(update_state(&cluster), Some(UpdateState::RolledBack));
        assert_eq!(serving_ids(&cluster), before);
        assert!(
            cluster.tasks().iter().any(|task| task.id == failed.id),
            "its log is kept"
        );
    }
}

#[test]
fn delayed_plan_cannot_give_two_tasks_the_same_attempt_number() {
    for is_kept_first in [false, true] {
        let mut cluster = running(2, 1);
        let old = cluster.latest_task(1);
        drain(&mut cluster, 1);
        cluster.settle();
        cluster.observe(&cluster.latest_task(1), TaskState::Rejected);
        let retry = cluster.plan().remove(0);
        let keep = task::reinstate(&cluster.state, &old, &cluster.latest_task(1), cluster.now_ms);
        let (first, second) = if is_kept_first {
            (keep, retry)
        } else {
            (retry, keep)
        };
        assert_eq!(cluster.apply(first), None);
        assert!(cluster.apply(second).is_some());
    }
}

#[test]
fn old_spec_is_restarted_even_if_its_exited_task_is_beyond_the_history_limit() {
    let spec = TestCluster::spec(1, "good");
    let mut cluster = started(1, &spec);
    let old = cluster.latest_task(1);
    cluster.revise(with_user(&spec, "better"));
    cluster.settle();
    for _ in 0..=limits::TASK_HISTORY {
        cluster.observe(&cluster.latest_task(1), TaskState::Shutdown);
        cluster.settle();
    }
    cluster.observe(&cluster.latest_task(1), TaskState::Preparing);
    cluster.observe(&old, TaskState::Failed);
    cluster.run(10);
    assert_eq!(cluster.running(), [(1, 1)]);
}

#[test]
fn old_spec_starts_elsewhere_if_its_node_dies_while_the_update_fits_on_no_node() {
    for is_removed in [false, true] {
        let mut spec = whole_node_spec(1);
        let mut cluster = started(2, &spec);
        spec.reservation.get_or_insert_default().cpu_millis += 1;
        cluster.revise(spec);
        cluster.run(3);
        if is_removed {
            let changes = removal::remove_node(&cluster.state, NodeId::from_bytes([1; 16]), cluster.now_ms);
            cluster.commit(|step| step.changes = changes);
        } else {
            cluster.disconnect_node(1);
        }
        cluster.run(10);
        assert_eq!((cluster.running(), serving_on(&cluster, 2)), (vec![(1, 1)], 1));
        cluster.change_node(2, |node| node.description.get_or_insert_default().cpu_millis += 1);
        cluster.run(20);
        assert_eq!(cluster.running(), [(1, 2)]);
        assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
    }
}

#[test]
fn old_spec_takes_over_from_a_down_node_while_the_update_downloads_unless_the_node_returns() {
    for returns in [false, true] {
        let spec = whole_node_spec(1);
        let mut cluster = started(2, &spec);
        let before = serving_ids(&cluster);
        cluster.requires_successors = true;
        cluster.revise(with_user(&spec, "better"));
        for step in cluster.plan() {
            assert_eq!(cluster.apply(step), None);
        }
        cluster.disconnect_node(1);
        cluster.settle();
        let new = cluster.latest_task(1);
        assert_eq!((new.spec_version, new.node_id[0]), (2, 2));
        cluster.observe(&new, TaskState::Preparing);
        cluster.settle();
        cluster.advance_workers(); // the old spec has its image on node 2
        if returns {
            cluster.reconnect_node(1);
        }
        cluster.run(10);
        assert_eq!(cluster.running(), [(1, 1)]);
        assert_eq!(serving_ids(&cluster) == before, returns);
        cluster.observe(&new, TaskState::Ready);
        cluster.run(20);
        assert_eq!(serving_ids(&cluster), [new.id]);
    }
}

#[test]
fn update_of_a_global_service_keeps_the_task_of_an_unavailable_node_and_replaces_it_later() {
    let spec = ServiceSpec {
        global: true,
        ..TestCluster::spec(2, "good")
    };
    type Fault = fn(&mut TestCluster);
    let faults: [(Fault, UpdateState); 3] = [
        (|cluster| cluster.disconnect_node(1), UpdateState::Completed),
        (
            |cluster| cluster.change_node(1, |node| node.set_availability(Availability::Pause)),
            UpdateState::Completed,
        ),
        (
            |cluster| cluster.change_node(1, |node| node.set_status(NodeStatus::Suspect)),
            UpdateState::Updating,
        ),
    ];
    for (fault, expected) in faults {
        for has_begun in [false, true] {
            let mut cluster = started(2, &spec);
            let old = cluster.latest_task(1);
            cluster.revise(with_user(&spec, "better"));
            if has_begun {
                for step in cluster.plan() {
                    assert_eq!(cluster.apply(step), None);
                }
            }
            fault(&mut cluster);
            cluster.run(20);
            assert!(serving_ids(&cluster).contains(&old.id), "{:?}", cluster.tasks());
            assert_eq!(update_state(&cluster), Some(expected));
            cluster.reconnect_node(1);
            cluster.run(40);
            assert_eq!(cluster.running(), [(1, 2), (2, 2)]);
        }
    }
}

#[test]
fn update_of_a_global_service_continues_if_a_node_goes_down_before_its_new_task_runs() {
    let spec = ServiceSpec {
        global: true,
        ..TestCluster::spec(2, "good")
    };
    let mut cluster = started(2, &spec);
    cluster.revise(with_user(&spec, "better"));
    let starting = (0..10).find_map(|_| {
        cluster.run(1);
        let mut tasks = cluster.tasks().into_iter();
        tasks.find(|task| task.spec_version == 2 && task.is_starting())
    });
    let node = starting.expect("a new task starts").node_id[0];
    cluster.disconnect_node(node);
    cluster.run(30);
    assert_eq!(update_state(&cluster), Some(UpdateState::Completed));
    cluster.reconnect_node(node);
    cluster.run(10);
    assert_eq!(cluster.running(), [(1, 2), (2, 2)]);
}

#[test]
fn update_of_a_global_service_does_not_shorten_the_delay_of_a_drain() {
    let spec = ServiceSpec {
        global: true,
        ..TestCluster::spec(2, "good")
    };
    let mut cluster = started(2, &spec);
    drain(&mut cluster, 1);
    cluster.revise(with_user(&spec, "better"));
    cluster.run(5);
    assert_eq!(serving_on(&cluster, 1), 1);
    cluster.run(30);
    assert_eq!(cluster.running(), [(2, 2)]);
}
