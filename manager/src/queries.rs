//! Queries of the replicated state that several parts of the manager share.

use bulkhead_identity::Certificate;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use bulkhead_proto::wire::{
    Kind, Node, NodeKey, NodeStatus, PublishMode, PublishedPort, Service, ServiceSpec, Task, Volume,
};
use bulkhead_proto::{NodeId, Role};
use bulkhead_raft::state::{ObjectKey, State, current_spec};

/// Returns the cluster's heartbeat timeouts for detecting failed nodes.
pub fn timeouts(state: &State) -> HeartbeatTimeouts {
    HeartbeatTimeouts::of(state.cluster())
}

/// Returns all managers, ordered by id.
pub fn managers(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes().filter(|node| node.role().is_raft_member())
}

/// Returns the stored tasks that were assigned to a node.
pub fn tasks_of(state: &State, node: NodeId) -> impl Iterator<Item = &Task> {
    state.users(ObjectKey::new(Kind::Node, *node.as_bytes()))
}

/// Returns whether a task's node is down, so that the task's last reported state may be outdated.
pub fn is_on_down_node(state: &State, task: &Task) -> bool {
    let node = state.by_id::<Node>(&task.node_id);
    node.is_some_and(|node| node.status() == NodeStatus::Down)
}

/// Returns the volumes on a node.
pub fn volumes_of(state: &State, node: NodeId) -> impl Iterator<Item = &Volume> {
    state.users(ObjectKey::new(Kind::Node, *node.as_bytes()))
}

/// Returns the first port of `spec` that another service publishes on the same nodes, with that service.
/// Ports in `own_ports`, which the service already publishes, are not checked.
pub fn find_port_conflict<'a>(
    others: impl Iterator<Item = &'a ServiceSpec>,
    spec: &ServiceSpec,
    own_ports: &[PublishedPort],
) -> Option<(&'a ServiceSpec, HostPort)> {
    let new = spec.ports.iter().filter(|port| !own_ports.contains(port));
    let both = others.flat_map(|other| other.ports.iter().map(move |taken| (other, taken)));
    let mut both = both.flat_map(|(other, taken)| new.clone().map(move |port| (other, taken, port)));
    both.find_map(|(other, taken, port)| {
        let both_host_mode = [port, taken]
            .iter()
            .all(|published| published.mode() == PublishMode::Host);
        (port.on_host() == taken.on_host() && !both_host_mode).then(|| (other, port.on_host()))
    })
}

/// Returns the spec that a task was created from, or `None` if that version no longer exists.
pub fn spec_of<'a>(state: &'a State, task: &Task) -> Option<&'a ServiceSpec> {
    state.by_id::<Service>(&task.service_id)?.spec(task.spec_version)
}

/// Returns the newest spec of a task's service, which determines the service's name and allowed clients.
pub fn newest_spec_of<'a>(state: &'a State, task: &Task) -> Option<&'a ServiceSpec> {
    current_spec(state.by_id(&task.service_id)?)
}

/// Returns the role in the certificate of a node's key.
pub(crate) fn role_of(key: &NodeKey) -> Option<Role> {
    Some(Certificate::from_der(&key.certificate).ok()?.subject().role)
}
