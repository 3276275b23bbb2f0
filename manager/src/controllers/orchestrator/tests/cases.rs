use bulkhead_proto::wire::{
    Availability, DesiredState, Label, NodeStatus, RestartCondition, RestartPolicy, TaskState,
};
use bulkhead_proto::{NodeId, limits, wire};

use super::super::{removal, revision};
use super::world::{SERVICE, World, update_state};
use crate::plan::Step;

/// Returns a world with a service whose replicas are all running.
pub(super) fn running(nodes: u8, replicas: u32) -> World {
    let mut world = World::with_service(nodes, World::spec(replicas, "good"));
    world.run(5);
    assert_eq!(world.running().len(), replicas as usize);
    world
}

fn with_restart(mut spec: wire::ServiceSpec, condition: RestartCondition, max: u32) -> wire::ServiceSpec {
    spec.restart = Some(RestartPolicy {
        condition: condition.into(),
        delay_ms: 3_000,
        max_attempts: max,
        ..Default::default()
    });
    spec
}

#[test]
fn each_slot_gets_one_task_and_second_pass_is_empty() {
    let mut world = World::with_service(2, World::spec(3, "good"));
    let steps = world.plan();
    assert_eq!(steps, world.plan(), "the same state gives the same plan");
    assert_eq!(steps.len(), 3);
    world.settle();
    let slots: Vec<_> = world
        .tasks()
        .iter()
        .map(|task| (task.slot, task.attempt))
        .collect();
    assert_eq!(slots, [(1, 1), (2, 1), (3, 1)]);
    assert!(world.tasks().iter().all(|task| !task.node_id.is_empty()));
    assert_eq!(world.plan(), []);
}

#[test]
fn stale_plan_is_rejected_atomically() {
    let mut world = World::with_service(1, World::spec(2, "good"));
    let old = world.plan();
    world.revise(World::spec(1, "good"));
    let [batch] = &mut crate::controllers::leader::pack(old)[..] else {
        panic!("one batch")
    };
    let rejection = world.apply(std::mem::take(batch)).expect("rejected");
    assert_eq!(rejection.code(), wire::RejectionCode::Stale);
    assert_eq!(world.tasks().len(), 0);
}

#[test]
fn scale_down_stops_highest_slots_and_scale_up_reuses_no_attempt() {
    let mut world = running(2, 3);
    world.revise(World::spec(1, "good"));
    world.settle();
    let desired: Vec<_> = world.tasks().iter().map(wire::Task::desired).collect();
    assert_eq!(
        desired,
        [DesiredState::Running, DesiredState::Remove, DesiredState::Remove]
    );
    world.run(3);
    let ended = |task: &wire::Task| !task.is_live();
    assert_eq!(
        world.tasks().iter().filter(|task| ended(task)).count(),
        2,
        "the last tasks of surplus slots stay, for their logs"
    );
    world.revise(World::spec(3, "good"));
    world.run(4);
    assert_eq!(world.running(), [(1, 1), (2, 1), (3, 1)]);
    assert_eq!(world.head(3).attempt, 2, "the first attempt was used");
    assert_eq!(update_state(&world), None, "a scale is no update");
}

#[test]
fn retired_slot_starts_fresh_after_scale_up() {
    let spec = |replicas| with_restart(World::spec(replicas, "good"), RestartCondition::None, 0);
    let mut world = World::with_service(1, spec(1));
    world.run(5);
    world.observe(&world.head(1), TaskState::Failed);
    world.revise(spec(0));
    world.run(3);
    assert_eq!(world.tasks().len(), 1, "for its log");
    world.revise(spec(1));
    world.run(5);
    assert_eq!(world.running(), [(1, 1)]);
}

#[test]
fn retired_slots_do_not_block_updates() {
    let many = u32::try_from(limits::MAX_SPEC_VERSIONS).expect("few") + 2;
    let mut world = running(1, many);
    for replicas in (1..many).rev() {
        let mut spec = World::spec(replicas, "good");
        spec.environment = vec![format!("N={replicas}")];
        world.revise(spec);
        world.run(60);
        assert_eq!(world.running().len(), replicas as usize);
    }
}

#[test]
fn history_of_retired_slots_is_bounded() {
    let many = u32::try_from(limits::MAX_RETAINED_SLOTS).expect("few") + 3;
    let mut world = running(1, many);
    world.revise(World::spec(0, "good"));
    world.run(5);
    assert_eq!(world.tasks().len(), limits::MAX_RETAINED_SLOTS);
}

#[test]
fn unassigned_surplus_task_is_deleted_immediately() {
    let mut world = World::with_service(0, World::spec(2, "good"));
    world.settle();
    world.revise(World::spec(1, "good"));
    world.settle();
    assert_eq!(world.tasks().len(), 1);
}

#[test]
fn removed_service_is_deleted_after_its_tasks_stop() {
    let mut world = running(2, 2);
    let removing = revision::remove(&world.service().expect("there"));
    world.commit(|step| step.replace(removing));
    world.settle();
    assert_eq!(world.tasks().len(), 2, "it stays as long as something runs");
    world.run(3);
    assert_eq!((world.tasks().len(), world.service()), (0, None));
}

#[test]
fn failed_task_restarts_after_delay() {
    let spec = with_restart(World::spec(1, "good"), RestartCondition::OnFailure, 2);
    let mut world = World::with_service(1, spec);
    for restarts in 0..=2 {
        world.run(9);
        let head = world.head(1);
        assert_eq!(
            (head.state(), head.restarts, head.attempt),
            (TaskState::Running, restarts, restarts + 1)
        );
        world.observe(&head, TaskState::Failed);
        world.settle();
        if restarts < 2 {
            let next = world.head(1);
            assert_eq!(next.start_after, world.now_ms + 3_000);
            assert!(next.fence > head.fence);
        }
    }
    assert_eq!(
        world.head(1).state(),
        TaskState::Failed,
        "two restarts and no more"
    );
}

#[test]
fn completed_task_is_not_restarted_under_on_failure() {
    let spec = with_restart(World::spec(1, "good"), RestartCondition::OnFailure, 0);
    let mut world = World::with_service(1, spec);
    world.run(5);
    world.observe(&world.head(1), TaskState::Complete);
    world.settle();
    assert_eq!(world.tasks().len(), 1);
}

#[test]
fn lost_tasks_are_rescheduled_without_counting_a_restart() {
    let spec = with_restart(World::spec(2, "good"), RestartCondition::None, 1);
    let mut world = World::with_service(2, spec);
    world.run(5);
    let on_lost = world
        .tasks()
        .into_iter()
        .find(|task| task.node_id == [2; 16])
        .expect("spread");
    world.lose(2);
    world.settle();
    let next = world.head(on_lost.slot);
    assert_eq!(
        (&next.node_id[..], next.start_after, next.restarts),
        (&[1; 16][..], 0, 0)
    );
    let old = world
        .tasks()
        .into_iter()
        .find(|task| task.id == on_lost.id)
        .expect("kept");
    assert_eq!(
        (old.state(), old.desired()),
        (TaskState::Lost, DesiredState::Shutdown)
    );
    assert!(old.status.expect("one").message.starts_with("node n2 is down"));
}

#[test]
fn history_is_trimmed_oldest_first() {
    let spec = with_restart(World::spec(1, "good"), RestartCondition::Any, 0);
    let mut world = World::with_service(1, spec);
    for _ in 0..9 {
        world.run(9);
        world.observe(&world.head(1), TaskState::Failed);
    }
    world.run(9);
    let attempts: Vec<_> = world.tasks().iter().map(|task| task.attempt).collect();
    assert_eq!(attempts, [5, 6, 7, 8, 9, 10]);
}

#[test]
fn drain_moves_tasks_to_other_nodes() {
    let mut world = running(2, 4);
    world.change_node(1, |node| node.availability = Availability::Drain.into());
    world.settle();
    let leaving = |world: &World| {
        let tasks = world.tasks();
        tasks
            .iter()
            .filter(|task| task.desired() == DesiredState::Shutdown)
            .count()
    };
    assert_eq!((leaving(&world), world.tasks().len()), (2, 4), "stop first");
    world.run(5);
    assert_eq!(world.running().len(), 4);
    let live = world.tasks().into_iter().filter(wire::Task::is_live);
    assert!(live.into_iter().all(|task| task.node_id == [2; 16]));
}

#[test]
fn paused_node_keeps_its_tasks() {
    let mut world = running(2, 2);
    world.change_node(1, |node| node.availability = Availability::Pause.into());
    assert_eq!(world.plan(), []);
}

#[test]
fn task_is_evicted_when_node_loses_label() {
    let label = || Label {
        key: "zone".into(),
        value: "eu".into(),
    };
    let mut spec = World::spec(1, "good");
    spec.constraints = vec![wire::Constraint {
        key: "node.labels.zone".into(),
        equal: true,
        value: "eu".into(),
        ..Default::default()
    }];
    let mut world = World::new(2);
    world.change_node(1, |node| node.labels.push(label()));
    let service = revision::create(bulkhead_proto::ServiceId::from_bytes(SERVICE), spec, 0);
    world.commit(|step| step.create(service));
    world.run(5);
    assert_eq!(world.head(1).node_id, [1; 16]);
    world.change_node(1, |node| node.labels.clear());
    world.change_node(2, |node| node.labels.push(label()));
    world.run(5);
    assert_eq!(world.head(1).node_id, [2; 16]);
    assert_eq!(world.running().len(), 1);
}

#[test]
fn tasks_of_removed_node_are_replaced() {
    let mut world = running(2, 2);
    let mut step = Step {
        changes: removal::lost_tasks(&world.state, NodeId::from_bytes([2; 16]), world.now_ms).collect(),
        ..Default::default()
    };
    step.delete(&wire::Node {
        id: vec![2; 16],
        ..Default::default()
    });
    world.commit(|all| *all = step);
    world.run(5);
    assert_eq!(world.running().len(), 2);
}

#[test]
fn global_service_runs_one_task_per_eligible_node() {
    let spec = wire::ServiceSpec {
        global: true,
        ..World::spec(0, "good")
    };
    let mut world = World::with_service(3, spec);
    world.run(5);
    let nodes = |world: &World| {
        let running = world.tasks().into_iter();
        let running = running
            .filter(|task| task.state() == TaskState::Running && task.desired() == DesiredState::Running);
        let mut nodes: Vec<u8> = running.map(|task| task.node_id[0]).collect();
        nodes.sort_unstable();
        nodes
    };
    let replicas = |world: &World| {
        let service = world.service().expect("there");
        service
            .versions
            .last()
            .and_then(|version| version.spec.as_ref())
            .map(|spec| spec.replicas)
    };
    assert_eq!((nodes(&world), replicas(&world)), (vec![1, 2, 3], Some(3)));
    let others: Vec<_> = world
        .tasks()
        .into_iter()
        .filter(|task| task.node_id[0] != 1)
        .map(|task| task.id)
        .collect();

    // Changes to one node do not affect the tasks on the others.
    world.lose(1);
    world.run(10);
    assert_eq!((nodes(&world), replicas(&world)), (vec![2, 3], Some(2)));
    world.regain(1);
    world.run(10);
    assert_eq!((nodes(&world), replicas(&world)), (vec![1, 2, 3], Some(3)));
    world.change_node(1, |node| node.availability = Availability::Drain.into());
    world.run(10);
    assert_eq!(nodes(&world), [2, 3]);
    let left: Vec<_> = world
        .tasks()
        .into_iter()
        .filter(|task| others.contains(&task.id))
        .collect();
    assert!(left.len() == 2 && left.iter().all(|task| task.state() == TaskState::Running));

    let crashed = left[0].clone();
    world.observe(&crashed, TaskState::Failed);
    world.run(10);
    assert_eq!(nodes(&world), [2, 3], "the task restarts on the same node");
}

#[test]
fn unreferenced_spec_versions_are_dropped() {
    let mut world = running(2, 1);
    for round in 0..12 {
        world.revise(World::spec(1, &format!("good-{round}")));
        world.run(20);
    }
    let service = world.service().expect("there");
    let numbers: Vec<_> = service.versions.iter().map(|version| version.number).collect();
    assert_eq!(
        numbers,
        [8, 9, 10, 11, 12, 13],
        "the newest and those of the history"
    );
}

#[test]
fn node_status_follows_heartbeats() {
    use super::super::liveness::LivenessVerdict;
    let id = |node: u8| NodeId::from_bytes([node; 16]);
    let mut world = World::new(3);
    world.lose(3);
    let plan_for = |world: &World, alive: &[u8], verdict: LivenessVerdict| {
        let alive = alive.iter().map(|&node| id(node)).collect();
        super::super::plan_node_status(&world.state, &alive, &verdict, 7).steps
    };
    let down = || LivenessVerdict::Down([id(2)].into());
    let steps = plan_for(&world, &[1, 3], down());
    assert_eq!(steps.len(), 2, "one down, one back, one unchanged");
    for step in steps {
        world.commit(|all| *all = step);
    }
    let statuses: Vec<_> = world.state.nodes().map(|node| node.status()).collect();
    assert_eq!(statuses, [NodeStatus::Ready, NodeStatus::Down, NodeStatus::Ready]);
    assert_eq!(plan_for(&world, &[1, 3], down()), []);
    let frozen = || LivenessVerdict::Frozen {
        expiring: 9,
        live: 9,
        silent: [id(1)].into(),
    };
    let [step] = &plan_for(&world, &[3], frozen())[..] else {
        panic!("the silent one is marked")
    };
    let step = Step {
        changes: step.changes.clone(),
        ..Default::default()
    };
    world.commit(|all| *all = step);
    assert_eq!(plan_for(&world, &[3], frozen()), []);
    let node = world.state.node(id(1)).expect("it is there");
    assert_eq!(node.status(), NodeStatus::Ready);
    assert!(node.status_reason.starts_with("no heartbeats"));
    assert_eq!(
        plan_for(&world, &[1, 3], down()).len(),
        1,
        "a heartbeat clears the reason"
    );
}

#[test]
fn scheduled_service_runs_on_time_with_current_spec() {
    const HOUR: i64 = 3_600_000;
    let spec = |user: &str| wire::ServiceSpec {
        schedule: Some(wire::Schedule {
            cron: "0 * * * *".into(),
            ..Default::default()
        }),
        restart: Some(wire::RestartPolicy {
            condition: wire::RestartCondition::OnFailure.into(),
            delay_ms: 1_000,
            ..Default::default()
        }),
        ..World::spec(2, user)
    };
    let mut world = World::with_service(3, spec("good"));
    let attempts = |world: &World| world.tasks().iter().map(|task| task.attempt).collect::<Vec<_>>();
    world.run(5);
    assert!(world.tasks().is_empty(), "no run is due yet");

    world.now_ms = HOUR + 5;
    world.run(5);
    assert_eq!(world.running(), [(1, 1), (2, 1)]);
    let [one, two] = [1, 2].map(|slot| world.head(slot));
    world.observe(&one, TaskState::Complete);
    world.observe(&two, TaskState::Failed);
    world.run(5);
    assert_eq!(attempts(&world), [1, 1, 2], "only the failed task is retried");
    world.observe(&world.head(2), TaskState::Complete);

    // A new spec and a new slot both wait for the next run.
    world.now_ms += 120_000;
    world.revise(wire::ServiceSpec {
        replicas: 3,
        ..spec("other")
    });
    world.run(5);
    assert_eq!(attempts(&world), [1, 1, 2]);
    world.now_ms = 2 * HOUR;
    world.run(5);
    assert_eq!(world.running(), [(1, 2), (2, 2), (3, 2)]);

    // A run is skipped while the previous one is still running. A manual run can start at any time.
    world.observe(&world.head(1), TaskState::Complete);
    world.now_ms = 3 * HOUR;
    world.run(5);
    assert_eq!(
        world.running().len(),
        3,
        "the first slot started a new run, and the others are still running"
    );
    assert_eq!(world.head(2).attempt, 3);
    for slot in 1..=3 {
        world.observe(&world.head(slot), TaskState::Complete);
    }
    world.run(3);
    assert!(world.running().is_empty());
    world.revise(wire::ServiceSpec {
        replicas: 3,
        force_update: 1,
        ..spec("other")
    });
    world.run(5);
    assert_eq!(world.running().len(), 3);
}
