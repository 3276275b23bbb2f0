use bulkhead_proto::wire::{
    Availability, DesiredState, Label, NodeStatus, RestartCondition, RestartPolicy, TaskState,
};
use bulkhead_proto::{NodeId, limits, wire};

use super::super::{removal, revision};
use super::cluster::{SERVICE, TestCluster, update_state};
use crate::plan::AtomicChangeSet;

/// Returns a cluster with a service whose replicas are all running.
pub(super) fn running(nodes: u8, replicas: u32) -> TestCluster {
    let mut cluster = TestCluster::with_service(nodes, TestCluster::spec(replicas, "good"));
    cluster.run(5);
    assert_eq!(cluster.running().len(), replicas as usize);
    cluster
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
fn each_replica_gets_one_task_and_reconciling_again_changes_nothing() {
    let mut cluster = TestCluster::with_service(2, TestCluster::spec(3, "good"));
    let steps = cluster.plan();
    assert_eq!(steps, cluster.plan(), "the same state gives the same plan");
    assert_eq!(steps.len(), 3);
    cluster.settle();
    let slots: Vec<_> = cluster
        .tasks()
        .iter()
        .map(|task| (task.slot, task.attempt))
        .collect();
    assert_eq!(slots, [(1, 1), (2, 1), (3, 1)]);
    assert!(cluster.tasks().iter().all(|task| !task.node_id.is_empty()));
    assert_eq!(cluster.plan(), []);
}

#[test]
fn orchestrator_plan_based_on_outdated_state_is_rejected_atomically() {
    let mut cluster = TestCluster::with_service(1, TestCluster::spec(2, "good"));
    let old = cluster.plan();
    cluster.revise(TestCluster::spec(1, "good"));
    let [batch] = &mut crate::controllers::leader::pack(old)[..] else {
        panic!("one batch")
    };
    let rejection = cluster.apply(std::mem::take(batch)).expect("rejected");
    assert_eq!(rejection.code(), wire::RejectionCode::Stale);
    assert_eq!(cluster.tasks().len(), 0);
}

#[test]
fn scale_down_stops_the_highest_numbered_replicas_and_scale_up_creates_new_tasks() {
    let mut cluster = running(2, 3);
    cluster.revise(TestCluster::spec(1, "good"));
    cluster.settle();
    let desired: Vec<_> = cluster.tasks().iter().map(wire::Task::desired).collect();
    assert_eq!(
        desired,
        [DesiredState::Running, DesiredState::Remove, DesiredState::Remove]
    );
    cluster.run(3);
    let ended = |task: &wire::Task| !task.is_live();
    assert_eq!(
        cluster.tasks().iter().filter(|task| ended(task)).count(),
        2,
        "the last tasks of surplus slots stay, for their logs"
    );
    cluster.revise(TestCluster::spec(3, "good"));
    cluster.run(4);
    assert_eq!(cluster.running(), [(1, 1), (2, 1), (3, 1)]);
    assert_eq!(cluster.latest_task(3).attempt, 2, "the first attempt was used");
    assert_eq!(update_state(&cluster), None, "scaling does not start an update");
}

#[test]
fn failed_replica_gets_a_new_task_after_scaling_down_and_up_again() {
    let spec = |replicas| with_restart(TestCluster::spec(replicas, "good"), RestartCondition::None, 0);
    let mut cluster = TestCluster::with_service(1, spec(1));
    cluster.run(5);
    cluster.observe(&cluster.latest_task(1), TaskState::Failed);
    cluster.revise(spec(0));
    cluster.run(3);
    assert_eq!(cluster.tasks().len(), 1, "the task is kept for its log");
    cluster.revise(spec(1));
    cluster.run(5);
    assert_eq!(cluster.running(), [(1, 1)]);
}

#[test]
fn replicas_removed_by_scale_down_do_not_block_service_updates() {
    let many = u32::try_from(limits::MAX_SPEC_VERSIONS).expect("few") + 2;
    let mut cluster = running(1, many);
    for replicas in (1..many).rev() {
        let mut spec = TestCluster::spec(replicas, "good");
        spec.environment = vec![format!("N={replicas}")];
        cluster.revise(spec);
        cluster.run(60);
        assert_eq!(cluster.running().len(), replicas as usize);
    }
}

#[test]
fn unfinished_update_releases_a_version_when_the_service_is_at_the_version_limit() {
    let replicas = u32::try_from(limits::MAX_SPEC_VERSIONS).expect("few") - 1;
    let mut cluster = running(1, replicas);
    for number in 1..=replicas {
        let mut spec = TestCluster::spec(replicas, &format!("good-{number}"));
        spec.update = Some(wire::UpdatePolicy {
            parallelism: 1,
            monitor_ms: 3_600_000,
            ..Default::default()
        });
        cluster.revise(spec);
    }
    // Each replica holds on to a different outdated version.
    for mut task in cluster.tasks() {
        task.spec_version = task.slot.into();
        cluster.commit(|step| step.replace(task));
    }
    let versions = |cluster: &TestCluster| cluster.service().expect("exists").versions.len();
    cluster.settle();
    assert_eq!(versions(&cluster), limits::MAX_SPEC_VERSIONS);

    cluster.run(10);
    assert_eq!(update_state(&cluster), Some(wire::UpdateState::Updating));
    assert_eq!(versions(&cluster), limits::MAX_SPEC_VERSIONS - 1);
}

#[test]
fn task_history_of_replicas_removed_by_scale_down_has_a_size_limit() {
    let many = u32::try_from(limits::MAX_RETAINED_SLOTS).expect("few") + 3;
    let mut cluster = running(1, many);
    cluster.revise(TestCluster::spec(0, "good"));
    cluster.run(5);
    assert_eq!(cluster.tasks().len(), limits::MAX_RETAINED_SLOTS);
}

#[test]
fn scale_down_deletes_task_without_a_node_immediately() {
    let mut cluster = TestCluster::with_service(0, TestCluster::spec(2, "good"));
    cluster.settle();
    cluster.revise(TestCluster::spec(1, "good"));
    cluster.settle();
    assert_eq!(cluster.tasks().len(), 1);
}

#[test]
fn scale_down_raises_the_attempt_floor_and_then_deletes_more_than_a_transaction_in_one_pass() {
    let mut cluster = TestCluster::with_service(0, TestCluster::spec(1_100, "good"));
    cluster.settle();
    cluster.revise(TestCluster::spec(0, "good"));
    let mut run_pass = || {
        for batch in crate::controllers::leader::pack(cluster.plan()) {
            assert_eq!(cluster.apply(batch), None);
        }
        (
            cluster.service().expect("the service exists"),
            cluster.tasks().len(),
        )
    };
    let (service, tasks) = run_pass();
    assert_eq!((service.attempt_floor, tasks), (1, 1_100));
    assert_eq!(run_pass(), (service, 0), "the service is not written again");
}

#[test]
fn removed_service_is_deleted_after_its_tasks_stop() {
    let mut cluster = running(2, 2);
    let removing = revision::remove(&cluster.service().expect("the service exists"));
    cluster.commit(|step| step.replace(removing));
    cluster.settle();
    assert_eq!(
        cluster.tasks().len(),
        2,
        "the service is kept while its tasks run"
    );
    cluster.run(3);
    assert_eq!((cluster.tasks().len(), cluster.service()), (0, None));
}

#[test]
fn failed_task_restarts_after_delay() {
    let spec = with_restart(TestCluster::spec(1, "good"), RestartCondition::OnFailure, 2);
    let mut cluster = TestCluster::with_service(1, spec);
    for restarts in 0..=2 {
        cluster.run(9);
        let latest_task = cluster.latest_task(1);
        assert_eq!(
            (latest_task.state(), latest_task.restarts, latest_task.attempt),
            (TaskState::Running, restarts, restarts + 1)
        );
        cluster.observe(&latest_task, TaskState::Failed);
        cluster.settle();
        if restarts < 2 {
            let next = cluster.latest_task(1);
            assert_eq!(next.start_after, cluster.now_ms + 3_000);
            assert!(next.fence > latest_task.fence);
        }
    }
    assert_eq!(
        cluster.latest_task(1).state(),
        TaskState::Failed,
        "two restarts and no more"
    );
}

#[test]
fn successfully_completed_task_is_not_restarted_if_the_restart_policy_is_on_failure() {
    let spec = with_restart(TestCluster::spec(1, "good"), RestartCondition::OnFailure, 0);
    let mut cluster = TestCluster::with_service(1, spec);
    cluster.run(5);
    cluster.observe(&cluster.latest_task(1), TaskState::Complete);
    cluster.settle();
    assert_eq!(cluster.tasks().len(), 1);
}

#[test]
fn lost_tasks_are_rescheduled_without_counting_a_restart() {
    let spec = with_restart(TestCluster::spec(2, "good"), RestartCondition::None, 1);
    let mut cluster = TestCluster::with_service(2, spec);
    cluster.run(5);
    let on_lost = cluster
        .tasks()
        .into_iter()
        .find(|task| task.node_id == [2; 16])
        .expect("spread");
    cluster.disconnect_node(2);
    cluster.run(1); // the replacement's node unpacks the image
    let next = cluster.latest_task(on_lost.slot);
    assert_eq!(
        (&next.node_id[..], next.start_after, next.restarts),
        (&[1; 16][..], 0, 0)
    );
    let old = cluster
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
fn terminated_task_history_is_trimmed_oldest_first() {
    let spec = with_restart(TestCluster::spec(1, "good"), RestartCondition::Any, 0);
    let mut cluster = TestCluster::with_service(1, spec);
    for _ in 0..9 {
        cluster.run(9);
        cluster.observe(&cluster.latest_task(1), TaskState::Failed);
    }
    cluster.run(9);
    let attempts: Vec<_> = cluster.tasks().iter().map(|task| task.attempt).collect();
    assert_eq!(attempts, [5, 6, 7, 8, 9, 10]);
}

#[test]
fn paused_node_keeps_its_tasks() {
    let mut cluster = running(2, 2);
    cluster.change_node(1, |node| node.availability = Availability::Pause.into());
    assert_eq!(cluster.plan(), []);
}

#[test]
fn task_is_evicted_when_its_node_loses_a_label_required_by_a_placement_constraint() {
    let label = || Label {
        key: "zone".into(),
        value: "eu".into(),
    };
    let mut spec = TestCluster::spec(1, "good");
    spec.constraints = vec![wire::Constraint {
        key: "node.labels.zone".into(),
        equal: true,
        value: "eu".into(),
        ..Default::default()
    }];
    let mut cluster = TestCluster::new(2);
    cluster.change_node(1, |node| node.labels.push(label()));
    let service = revision::create(bulkhead_proto::ServiceId::from_bytes(SERVICE), spec, 0);
    cluster.commit(|step| step.create(service));
    cluster.run(5);
    assert_eq!(cluster.latest_task(1).node_id, [1; 16]);
    cluster.change_node(1, |node| node.labels.clear());
    cluster.change_node(2, |node| node.labels.push(label()));
    cluster.run(5);
    assert_eq!(cluster.latest_task(1).node_id, [2; 16]);
    assert_eq!(cluster.running().len(), 1);
}

#[test]
fn tasks_of_removed_node_are_replaced() {
    let mut cluster = running(2, 2);
    let mut step = AtomicChangeSet {
        changes: removal::lost_tasks(&cluster.state, NodeId::from_bytes([2; 16]), cluster.now_ms).collect(),
        ..Default::default()
    };
    step.delete(&wire::Node {
        id: vec![2; 16],
        ..Default::default()
    });
    cluster.commit(|all| *all = step);
    cluster.run(5);
    assert_eq!(cluster.running().len(), 2);
}

#[test]
fn global_service_runs_one_task_per_eligible_node() {
    let spec = wire::ServiceSpec {
        global: true,
        ..TestCluster::spec(0, "good")
    };
    let mut cluster = TestCluster::with_service(3, spec);
    cluster.run(5);
    let nodes = |cluster: &TestCluster| {
        let running = cluster.tasks().into_iter();
        let running = running
            .filter(|task| task.state() == TaskState::Running && task.desired() == DesiredState::Running);
        let mut nodes: Vec<u8> = running.map(|task| task.node_id[0]).collect();
        nodes.sort_unstable();
        nodes
    };
    let replicas = |cluster: &TestCluster| {
        let service = cluster.service().expect("the service exists");
        service
            .versions
            .last()
            .and_then(|version| version.spec.as_ref())
            .map(|spec| spec.replicas)
    };
    assert_eq!((nodes(&cluster), replicas(&cluster)), (vec![1, 2, 3], Some(3)));
    let others: Vec<_> = cluster
        .tasks()
        .into_iter()
        .filter(|task| task.node_id[0] != 1)
        .map(|task| task.id)
        .collect();

    // Changes to one node do not affect the tasks on the others.
    let before = cluster.tasks();
    cluster.disconnect_node(1);
    cluster.run(10);
    cluster.reconnect_node(1);
    cluster.run(10);
    assert_eq!(cluster.tasks(), before, "a down node keeps its task");
    assert_eq!((nodes(&cluster), replicas(&cluster)), (vec![1, 2, 3], Some(3)));
    cluster.change_node(1, |node| node.availability = Availability::Drain.into());
    cluster.run(10);
    assert_eq!(nodes(&cluster), [2, 3]);
    let left: Vec<_> = cluster
        .tasks()
        .into_iter()
        .filter(|task| others.contains(&task.id))
        .collect();
    assert!(left.len() == 2 && left.iter().all(|task| task.state() == TaskState::Running));

    let crashed = left[0].clone();
    cluster.observe(&crashed, TaskState::Failed);
    cluster.run(10);
    assert_eq!(nodes(&cluster), [2, 3], "the task restarts on the same node");
}

#[test]
fn service_spec_versions_that_no_task_uses_are_deleted() {
    let mut cluster = running(2, 1);
    for round in 0..12 {
        cluster.revise(TestCluster::spec(1, &format!("good-{round}")));
        cluster.run(20);
    }
    let service = cluster.service().expect("the service exists");
    let numbers: Vec<_> = service.versions.iter().map(|version| version.number).collect();
    assert_eq!(
        numbers,
        [8, 9, 10, 11, 12, 13],
        "the newest and those of the history"
    );
}

#[test]
fn node_is_marked_ready_or_down_according_to_its_heartbeats() {
    use crate::workers::liveness::{LivenessVerdict, plan_node_status};
    let id = |node: u8| NodeId::from_bytes([node; 16]);
    let mut cluster = TestCluster::new(3);
    cluster.disconnect_node(3);
    let plan_for = |cluster: &TestCluster, alive: &[u8], verdict: LivenessVerdict| {
        let alive = alive.iter().map(|&node| id(node)).collect();
        plan_node_status(&cluster.state, &alive, &[id(1)].into(), &verdict, 7).steps
    };
    let down = || LivenessVerdict::Down([id(2)].into());
    let steps = plan_for(&cluster, &[1, 3], down());
    assert_eq!(steps.len(), 2, "one down, one back, one unchanged");
    for step in steps {
        cluster.commit(|all| *all = step);
    }
    let statuses: Vec<_> = cluster.state.nodes().map(|node| node.status()).collect();
    assert_eq!(statuses, [NodeStatus::Ready, NodeStatus::Down, NodeStatus::Ready]);
    assert_eq!(plan_for(&cluster, &[1, 3], down()), []);
    let frozen = || LivenessVerdict::Frozen {
        expiring: 9,
        live: 9,
        silent: [id(1)].into(),
    };
    let [step] = &plan_for(&cluster, &[3], frozen())[..] else {
        panic!("expected one step for the silent node")
    };
    let step = AtomicChangeSet {
        changes: step.changes.clone(),
        ..Default::default()
    };
    cluster.commit(|all| *all = step);
    assert_eq!(plan_for(&cluster, &[3], frozen()), []);
    let node = cluster.state.node(id(1)).expect("the node exists");
    assert_eq!(node.status(), NodeStatus::Suspect);
    assert!(node.status_reason.starts_with("no heartbeats"));
    assert_eq!(
        plan_for(&cluster, &[1, 3], down()).len(),
        1,
        "a heartbeat clears the reason"
    );
}

#[test]
fn moving_a_service_without_a_restart_policy_starts_the_new_task_first_only_for_servers() {
    let job = with_restart(TestCluster::spec(1, "good"), RestartCondition::None, 0);
    let published = wire::ServiceSpec {
        ports: vec![wire::PublishedPort::default()],
        ..job.clone()
    };
    let checked = wire::ServiceSpec {
        health: Some(wire::HealthCheck::default()),
        ..job.clone()
    };
    let overlaps =
        [job, published, checked].map(|spec| bulkhead_proto::restart::can_overlap_when_moved(&spec));
    assert_eq!(overlaps, [false, true, true]);
}

#[test]
fn cron_service_starts_at_the_scheduled_time_with_its_latest_spec() {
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
        ..TestCluster::spec(2, user)
    };
    let mut cluster = TestCluster::with_service(3, spec("good"));
    let attempts = |cluster: &TestCluster| {
        cluster
            .tasks()
            .iter()
            .map(|task| task.attempt)
            .collect::<Vec<_>>()
    };
    cluster.run(5);
    assert!(cluster.tasks().is_empty(), "no run is due yet");

    cluster.now_ms = HOUR + 5;
    cluster.run(5);
    assert_eq!(cluster.running(), [(1, 1), (2, 1)]);
    let [one, two] = [1, 2].map(|slot| cluster.latest_task(slot));
    cluster.observe(&one, TaskState::Complete);
    cluster.observe(&two, TaskState::Failed);
    cluster.run(5);
    assert_eq!(attempts(&cluster), [1, 1, 2], "only the failed task is retried");
    cluster.observe(&cluster.latest_task(2), TaskState::Complete);

    // A new spec and a new slot both wait for the next run.
    cluster.now_ms += 120_000;
    cluster.revise(wire::ServiceSpec {
        replicas: 3,
        ..spec("other")
    });
    cluster.run(5);
    assert_eq!(attempts(&cluster), [1, 1, 2]);
    cluster.now_ms = 2 * HOUR;
    cluster.run(5);
    assert_eq!(cluster.running(), [(1, 2), (2, 2), (3, 2)]);

    // A run is skipped while the previous one is still running. A manual run can start at any time.
    cluster.observe(&cluster.latest_task(1), TaskState::Complete);
    cluster.now_ms = 3 * HOUR;
    cluster.run(5);
    assert_eq!(
        cluster.running().len(),
        3,
        "the first slot started a new run, and the others are still running"
    );
    assert_eq!(cluster.latest_task(2).attempt, 3);
    for slot in 1..=3 {
        cluster.observe(&cluster.latest_task(slot), TaskState::Complete);
    }
    cluster.run(3);
    assert!(cluster.running().is_empty());
    cluster.revise(wire::ServiceSpec {
        replicas: 3,
        force_update: 1,
        ..spec("other")
    });
    cluster.run(5);
    assert_eq!(cluster.running().len(), 3);
}
