//! Tests of tasks while their node is suspect or down, and when it returns.

use bulkhead_proto::timeouts::NEVER_MS;
use bulkhead_proto::wire::{self, DesiredState, NodeStatus, RestartPolicy, ServiceSpec, TaskState};

use super::super::revision;
use super::cluster::TestCluster;
use crate::controllers::scheduler::{self, SchedulerCache};

/// Returns a cluster of two nodes in which the service's only task runs on node 1.
fn running_on_first_node(spec: ServiceSpec) -> (TestCluster, wire::Task) {
    let mut cluster = TestCluster::with_service(2, spec);
    cluster.run(5);
    let task = cluster.latest_task(1);
    assert_eq!((task.state(), task.node_id[0]), (TaskState::Running, 1));
    (cluster, task)
}

fn with_policy(restart: RestartPolicy) -> ServiceSpec {
    ServiceSpec {
        restart: Some(restart),
        ..TestCluster::spec(1, "good")
    }
}

fn lost_after(lost_after_ms: u64) -> ServiceSpec {
    with_policy(RestartPolicy {
        lost_after_ms: Some(lost_after_ms),
        ..Default::default()
    })
}

fn with_volume(user: &str) -> ServiceSpec {
    ServiceSpec {
        volumes: vec![wire::VolumeMount {
            source: "data".into(),
            path: "/data".into(),
            read_only: false,
            no_copy: false,
        }],
        ..TestCluster::spec(1, user)
    }
}

#[test]
fn node_that_is_missing_heartbeats_keeps_its_tasks_but_gets_no_new_ones() {
    let (mut cluster, task) = running_on_first_node(TestCluster::spec(1, "good"));
    cluster.change_node(1, |node| node.set_status(NodeStatus::Suspect));
    cluster.revise(TestCluster::spec(4, "good"));
    cluster.run(5);
    let nodes: Vec<u8> = cluster.tasks().iter().map(|task| task.node_id[0]).collect();
    assert_eq!((cluster.latest_task(1), nodes), (task, vec![1, 2, 2, 2]));
}

#[test]
fn worker_that_has_not_reconnected_after_a_restore_keeps_its_tasks() {
    for global in [false, true] {
        let spec = ServiceSpec {
            global,
            ..TestCluster::spec(2, "good")
        };
        let mut cluster = TestCluster::with_service(2, spec);
        cluster.run(5);
        let tasks = cluster.tasks();
        assert_eq!(cluster.running(), [(1, 1), (2, 1)]);
        cluster.change_node(1, |node| {
            node.set_status(NodeStatus::Unknown);
            node.session.get_or_insert_default().member_id = 1;
        });
        cluster.run(20);
        assert_eq!(cluster.tasks(), tasks, "global: {global}");
    }
}

#[test]
fn task_on_a_down_node_is_kept_if_the_node_returns_before_the_task_is_replaced() {
    let at_most_once = with_policy(RestartPolicy {
        once: true,
        ..Default::default()
    });
    for spec in [with_volume("good"), lost_after(NEVER_MS), at_most_once] {
        let (mut cluster, task) = running_on_first_node(spec);
        for _outage in 0..2 {
            cluster.disconnect_node(1);
            cluster.run(5);
            cluster.now_ms += 365 * 86_400_000;
            cluster.run(5);
            cluster.reconnect_node(1);
            cluster.run(5);
            assert_eq!(cluster.tasks(), std::slice::from_ref(&task));
        }
    }
}

#[test]
fn task_on_a_down_node_is_marked_lost_only_when_its_replacement_can_start() {
    let (mut cluster, _) = running_on_first_node(TestCluster::spec(1, "good"));
    let states = |cluster: &TestCluster| Vec::from_iter(cluster.tasks().iter().map(wire::Task::state));
    cluster.change_node(2, |node| node.set_availability(wire::Availability::Pause));
    cluster.disconnect_node(1);
    cluster.run(5);
    assert_eq!(states(&cluster)[0], TaskState::Running);
    assert!(!cluster.latest_task(1).pending_reasons.is_empty());
    cluster.reconnect_node(2);
    cluster.run(5);
    cluster.reconnect_node(1);
    cluster.run(5);
    assert_eq!(states(&cluster), [TaskState::Lost, TaskState::Running]);
    assert_eq!(cluster.tasks()[0].desired(), DesiredState::Shutdown);
}

#[test]
fn replacement_task_is_not_scheduled_once_the_original_tasks_node_is_up_again() {
    let (mut cluster, task) = running_on_first_node(TestCluster::spec(1, "good"));
    cluster.disconnect_node(1);
    for step in cluster.plan() {
        assert_eq!(cluster.apply(step), None);
    }
    let mut delayed = scheduler::plan(&SchedulerCache::of(cluster.state.clone()), cluster.now_ms).steps;
    cluster.reconnect_node(1);
    assert!(cluster.apply(delayed.remove(0)).is_some(), "the plan is stale");
    assert_eq!(cluster.place(), 0);
    cluster.run(5);
    assert_eq!(cluster.tasks(), [task]);
}

#[test]
fn service_can_override_how_long_the_cluster_waits_before_replacing_tasks_of_a_down_node() {
    for (spec, expected_ms) in [(TestCluster::spec(1, "good"), 60_000), (lost_after(9_000), 9_000)] {
        let (mut cluster, task) = running_on_first_node(spec);
        cluster.commit(|step| {
            step.create(wire::Cluster {
                id: vec![7; 16],
                feature_version: 1,
                settings: Some(wire::ClusterSettings {
                    lost_after_ms: 60_000,
                    ..Default::default()
                }),
                ..Default::default()
            })
        });
        cluster.disconnect_node(1);
        cluster.now_ms += expected_ms - 1;
        cluster.settle();
        assert_eq!(cluster.tasks(), [task]);
        cluster.now_ms += 1;
        cluster.settle();
        assert_eq!(cluster.latest_task(1).node_id, [2; 16]);
    }
}

#[test]
fn clock_step_does_not_shorten_the_wait_for_a_down_node() {
    let (mut cluster, task) = running_on_first_node(lost_after(9_000));
    cluster.disconnect_node(1);
    cluster.settle();
    cluster.now_ms += 86_400_000;
    cluster.queue.set_steady_since(cluster.now_ms);
    cluster.now_ms += 8_999;
    cluster.settle();
    assert_eq!(cluster.tasks(), [task]);
    cluster.now_ms += 1;
    cluster.settle();
    assert_eq!(cluster.latest_task(1).node_id, [2; 16]);
}

#[test]
fn service_with_a_task_on_a_down_node_can_be_updated_and_removed() {
    let (mut cluster, _) = running_on_first_node(with_volume("good"));
    cluster.disconnect_node(1);
    cluster.run(5);
    cluster.revise(TestCluster::spec(1, "good"));
    cluster.run(10);
    assert_eq!(
        cluster.running(),
        [(1, 2)],
        "without its volume, it can run elsewhere"
    );

    for spec in [with_volume("good"), lost_after(NEVER_MS)] {
        let (mut cluster, _) = running_on_first_node(spec);
        cluster.disconnect_node(1);
        cluster.run(5);
        let removing = revision::remove(&cluster.service().expect("the service exists"));
        cluster.commit(|step| step.replace(removing));
        cluster.run(5);
        assert_eq!(cluster.service(), None);
    }
}
