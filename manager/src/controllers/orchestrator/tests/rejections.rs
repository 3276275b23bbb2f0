//! Tests of tasks that a node rejects, in services with the restart condition `none`.

use bulkhead_proto::wire::{
    Availability, DesiredState, HealthCheck, RestartCondition, RestartPolicy, ServiceSpec, StackRevision,
    TaskState, TaskStatus, UpdateState,
};
use proptest::prelude::*;
use proptest::sample::select;

use super::super::task::successor_resumes;
use super::cluster::{TestCluster, update_state};
use super::planned_moves::{drain, started};

fn without_restarts(user: &str) -> ServiceSpec {
    ServiceSpec {
        restart: Some(RestartPolicy {
            condition: RestartCondition::None.into(),
            ..Default::default()
        }),
        ..TestCluster::spec(1, user)
    }
}

#[derive(Debug, Clone, Copy)]
enum Interruption {
    Reboot,
    Unhealthy,
    DeadNode,
    Drain,
}

/// Runs the cluster, while the workers reject the first `rejections` starts. Returns how many they have rejected.
fn run_rejecting(cluster: &mut TestCluster, rejections: usize) -> usize {
    let mut rejected = 0;
    for _ in 0..40 {
        cluster.settle();
        for (task, next) in cluster.next_reports() {
            let rejects = next == TaskState::Starting && rejected < rejections;
            rejected += usize::from(rejects);
            cluster.observe(&task, if rejects { TaskState::Rejected } else { next });
        }
        cluster.now_ms += 1_000;
    }
    rejected
}

proptest! {
    #[test]
    fn interrupted_replica_returns_however_often_its_replacement_is_rejected(
        faults in prop::collection::vec(
            (select(&[Interruption::Reboot, Interruption::Unhealthy, Interruption::DeadNode, Interruption::Drain]), 0..4usize),
            1..4,
        ),
    ) {
        let mut cluster = started(2, &without_restarts("good"));
        for (interruption, rejections) in faults {
            let task = cluster.latest_task(1);
            let node = task.node_id[0];
            match interruption {
                Interruption::Reboot => cluster.observe(&task, TaskState::Shutdown),
                Interruption::Unhealthy => {
                    let status = TaskStatus { state: TaskState::Failed.into(), interrupted: true, ..Default::default() };
                    cluster.report(&task, status);
                }
                Interruption::DeadNode => cluster.disconnect_node(node),
                Interruption::Drain => drain(&mut cluster, node),
            }
            prop_assert_eq!(run_rejecting(&mut cluster, rejections), rejections);
            prop_assert_eq!(cluster.running(), [(1, 1)]);
            prop_assert_ne!(cluster.latest_task(1).id, task.id);
            cluster.reconnect_node(node);
            cluster.change_node(node, |node| node.availability = Availability::Active.into());
            cluster.run(5);
        }
    }
}

#[test]
fn first_task_of_a_service_stays_rejected() {
    let mut cluster = TestCluster::with_service(2, without_restarts("good"));
    assert_eq!(run_rejecting(&mut cluster, 1), 1);
    assert_eq!(cluster.latest_task(1).state(), TaskState::Rejected);
}

/// The service may be a migration without a job mode, which must not run after its deployment has failed.
#[test]
fn task_that_has_failed_its_update_stays_rejected() {
    for is_interrupted in [false, true] {
        let mut cluster = started(2, &without_restarts("good"));
        cluster.observe(&cluster.latest_task(1), TaskState::Complete);
        cluster.revise(without_restarts("better"));
        cluster.settle();
        if is_interrupted {
            let task = cluster.latest_task(1);
            assert_eq!((task.spec_version, task.desired()), (2, DesiredState::Running));
            cluster.observe(&task, TaskState::Running);
            cluster.observe(&task, TaskState::Shutdown);
        }
        assert_eq!(run_rejecting(&mut cluster, 1), 1);
        assert_eq!(update_state(&cluster), Some(UpdateState::Paused));
        assert_eq!(cluster.latest_task(1).state(), TaskState::Rejected);
    }
}

#[test]
fn only_an_evident_server_resumes_while_its_deployment_can_still_fail() {
    for health in [None, Some(HealthCheck::default())] {
        let is_server = health.is_some();
        let mut cluster = started(
            1,
            &ServiceSpec {
                health,
                ..without_restarts("good")
            },
        );
        let task = cluster.latest_task(1);
        assert!(successor_resumes(&cluster.state, &task));
        let mut service = cluster.service().expect("the service exists");
        service.revisions.push(StackRevision::default());
        cluster.commit(|step| step.replace(service));
        assert_eq!(successor_resumes(&cluster.state, &task), is_server);
    }
}

#[test]
fn server_returns_if_its_node_dies_during_its_update_and_the_replacement_is_rejected() {
    let server = |user| ServiceSpec {
        health: Some(HealthCheck::default()),
        ..without_restarts(user)
    };
    let mut cluster = started(2, &server("good"));
    cluster.revise(server("better"));
    while cluster.running() != [(1, 2)] {
        cluster.run(1);
    }
    cluster.disconnect_node(cluster.latest_task(1).node_id[0]);
    assert_eq!(run_rejecting(&mut cluster, 1), 1);
    assert_eq!(cluster.running(), [(1, 2)]);
}
