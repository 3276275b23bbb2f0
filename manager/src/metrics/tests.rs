use bulkhead_proto::wire::{
    Change, DesiredState, Node, NodeKey, NodeStatus, PublishedPort, RestartCondition, RestartPolicy, Role,
    Service, ServiceSpec, ServiceVersion, Task, TaskState, TaskStatus,
};
use bulkhead_raft::state::{State, create};

use super::*;
use crate::testing::{self, TestManager, cluster_of, ring};

fn id(number: usize) -> Vec<u8> {
    (number as u128).to_be_bytes().to_vec()
}

fn worker(number: usize, status: NodeStatus, not_after: i64) -> Change {
    create(Node {
        id: id(number),
        name: format!("worker-{number}"),
        role: Role::Worker.into(),
        status: status.into(),
        keys: vec![NodeKey {
            key_id: id(number).repeat(2),
            not_after,
            ..Default::default()
        }],
        ..Default::default()
    })
}

fn spec(number: usize, replicas: u32, condition: RestartCondition) -> ServiceSpec {
    ServiceSpec {
        name: format!("service-{number}"),
        replicas,
        restart: Some(RestartPolicy {
            condition: condition.into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn service(number: usize, replicas: u32, condition: RestartCondition) -> Change {
    service_with(number, spec(number, replicas, condition))
}

fn service_with(number: usize, spec: ServiceSpec) -> Change {
    create(Service {
        id: id(number),
        versions: vec![ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: 0,
        }],
        ..Default::default()
    })
}

fn task(slot: u32, service: usize, node: Option<usize>, state: TaskState) -> Change {
    create(Task {
        id: id(slot as usize),
        service_id: id(service),
        slot,
        attempt: 1,
        spec_version: 1,
        node_id: node.map(id).unwrap_or_default(),
        desired: DesiredState::Running.into(),
        restarts: 2,
        status: Some(TaskStatus {
            state: state.into(),
            ..Default::default()
        }),
        ..Default::default()
    })
}

/// Returns a state in which each of `changes` was committed 7 s after the Unix epoch.
fn state_of(changes: impl IntoIterator<Item = Change>) -> State {
    let mut state = State::default();
    for change in [create(cluster_of(&ring(1), [1; 16], 0))]
        .into_iter()
        .chain(changes)
    {
        testing::commit_at(&mut state, 7_000, vec![change]);
    }
    state
}

fn scrape_state(state: &State) -> String {
    let mut scrape = Scrape::default();
    cluster::collect(&mut scrape, state);
    security::collect(&mut scrape, state, 0);
    scrape.encode()
}

fn assert_has_samples(text: &str, expected: &[&str]) {
    for sample in expected {
        assert!(text.lines().any(|line| line == *sample), "{sample}\n{text}");
    }
}

#[test]
fn metrics_count_neither_replicas_nor_certificates_of_a_down_node() {
    let state = state_of([
        worker(1, NodeStatus::Ready, 90_000),
        worker(2, NodeStatus::Ready, 80_000),
        worker(3, NodeStatus::Down, 10_000),
        service(1, 3, RestartCondition::Any),
        task(1, 1, Some(1), TaskState::Running),
        task(2, 1, Some(3), TaskState::Running),
        task(3, 1, None, TaskState::Pending),
    ]);
    assert_has_samples(
        &scrape_state(&state),
        &[
            r#"bulkhead_nodes{node_role="worker",state="ready"} 2"#,
            r#"bulkhead_nodes{node_role="worker",state="down"} 1"#,
            r#"bulkhead_nodes{node_role="manager",state="down"} 0"#,
            r#"bulkhead_tasks{state="running"} 2"#,
            r#"bulkhead_tasks{state="pending"} 1"#,
            r#"bulkhead_service_replicas_desired{service="service-1"} 3"#,
            r#"bulkhead_service_replicas_running{service="service-1"} 1"#,
            r#"bulkhead_service_restarts{service="service-1"} 6"#,
            "bulkhead_scheduler_oldest_pending_timestamp_seconds 7",
            r#"bulkhead_node_certificate_expiry_timestamp_seconds{node_role="worker"} 80"#,
            "bulkhead_root_rotation_start_timestamp_seconds 0",
            "bulkhead_backup_last_success_timestamp_seconds 0",
        ],
    );
}

#[test]
fn completed_replicas_of_a_job_are_not_reported_as_missing() {
    let state = state_of([
        worker(1, NodeStatus::Ready, 0),
        service(1, 2, RestartCondition::OnFailure),
        task(1, 1, Some(1), TaskState::Complete),
        task(2, 1, Some(1), TaskState::Running),
    ]);
    assert_has_samples(
        &scrape_state(&state),
        &[
            r#"bulkhead_service_replicas_desired{service="service-1"} 1"#,
            r#"bulkhead_service_replicas_running{service="service-1"} 1"#,
        ],
    );
}

#[test]
fn server_that_has_exited_with_0_is_reported_as_missing() {
    let mut spec = spec(1, 1, RestartCondition::None);
    spec.ports.push(PublishedPort::default());
    let state = state_of([
        worker(1, NodeStatus::Ready, 0),
        service_with(1, spec),
        task(1, 1, Some(1), TaskState::Complete),
    ]);
    assert_has_samples(
        &scrape_state(&state),
        &[
            r#"bulkhead_service_replicas_desired{service="service-1"} 1"#,
            r#"bulkhead_service_replicas_running{service="service-1"} 0"#,
        ],
    );
}

#[test]
fn number_of_service_series_is_limited_and_a_degraded_service_is_kept() {
    let last = cluster::MAX_REPORTED_SERVICES + 1;
    let healthy = (1..last).map(|number| service(number, 0, RestartCondition::Any));
    let text = scrape_state(&state_of(healthy.chain([service(
        last,
        1,
        RestartCondition::Any,
    )])));
    assert_eq!(
        text.matches("bulkhead_service_replicas_desired{").count(),
        cluster::MAX_REPORTED_SERVICES
    );
    let degraded = format!(r#"bulkhead_service_replicas_desired{{service="service-{last}"}} 1"#);
    assert_has_samples(&text, &[&degraded, &format!("bulkhead_services {last}")]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reference_page_lists_the_manager_metrics() {
    let manager = TestManager::start().await;
    let mut scrape = Scrape::default();
    collect_daemon(&mut scrape, "member", Path::new("/"));
    collect_member(&mut scrape, &manager.context, None);
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
    scrape.check_reference(page, "manager").expect("a current page");
}
