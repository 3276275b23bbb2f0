//! Objects for the tests of decisions and pages.

use bulkhead_proto::Digest;
use bulkhead_proto::object::StateObject;
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::{
    ClusterHealth, Condition, DesiredState, Kind, Node, NodeStatus, Role, Service, ServiceSpec,
    ServiceVersion, Severity, Task, TaskState, TaskStatus,
};

use super::Conditions;
use crate::model::Snapshot;

/// The time at which the tests look at the cluster, and at which all tasks have reported their state.
pub(crate) const NOW: i64 = 1_000_000;

/// Derives an object ID from a name.
pub(crate) fn id(name: &str) -> Vec<u8> {
    Digest::of(name.as_bytes()).as_bytes()[..16].to_vec()
}

/// Returns the worker `w1`.
pub(crate) fn node(status: NodeStatus) -> Node {
    Node {
        id: id("w1"),
        name: "w1".into(),
        role: Role::Worker.into(),
        status: status.into(),
        ..Default::default()
    }
}

/// Returns a service at version 1.
pub(crate) fn service(name: &str, replicas: u32) -> Service {
    let spec = ServiceSpec {
        name: name.into(),
        replicas,
        ..Default::default()
    };
    Service {
        id: id(name),
        versions: vec![ServiceVersion {
            number: 1,
            spec: Some(spec),
            created_at: NOW,
        }],
        ..Default::default()
    }
}

/// Returns a task of version 1 that should run. Unless it is pending, it is on `w1`.
pub(crate) fn task(service: &Service, slot: u32, attempt: u32, state: TaskState) -> Task {
    let is_pending = state == TaskState::Pending;
    Task {
        id: id(&format!("{:?}.{slot}.{attempt}", service.name())),
        service_id: service.id.clone(),
        slot,
        attempt,
        restarts: attempt - 1,
        spec_version: 1,
        node_id: if is_pending { Vec::new() } else { id("w1") },
        desired: DesiredState::Running.into(),
        status: Some(TaskStatus {
            state: state.into(),
            at: NOW,
            ..Default::default()
        }),
        pending_reasons: Vec::from_iter(is_pending.then(|| "not enough memory".to_owned())),
        ..Default::default()
    }
}

/// Returns a condition of a service, with a code that no release has.
pub(crate) fn condition(service: &str, severity: Severity) -> Condition {
    Condition {
        code: "FromALaterRelease".into(),
        severity: severity.into(),
        kind: Kind::Service.into(),
        name: service.into(),
        summary: format!("service {service} is haunted"),
        cause: "it makes noises".into(),
        command: format!("bulkhead service logs {service}"),
        ..Default::default()
    }
}

/// Returns a manager's report with these conditions.
pub(crate) fn conditions(all: impl IntoIterator<Item = Condition>) -> Conditions {
    Conditions::new(Some(ClusterHealth {
        conditions: all.into_iter().collect(),
        ..Default::default()
    }))
}

/// Returns what an administrator sees of a cluster with these objects.
pub(crate) fn snapshot(
    nodes: impl IntoIterator<Item = Node>,
    services: impl IntoIterator<Item = Service>,
    tasks: impl IntoIterator<Item = Task>,
) -> Snapshot {
    let mut cluster = Snapshot::default();
    cluster.access = UserAccess::admin("root");
    cluster.conditions = conditions([]);
    let nodes = nodes.into_iter().map(StateObject::into_any);
    let services = services.into_iter().map(StateObject::into_any);
    for object in nodes
        .chain(services)
        .chain(tasks.into_iter().map(StateObject::into_any))
    {
        cluster.put(object);
    }
    cluster
}
