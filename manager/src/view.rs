//! Queries of the replicated state that several parts of the manager share.

use bulkhead_proto::NodeId;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::timeouts::Timeouts;
use bulkhead_proto::wire::{
    Kind, Node, PublishMode, PublishedPort, Role, Service, ServiceSpec, Task, Volume,
};
use bulkhead_raft::state::{Key, State, newest};

/// Returns the cluster's timeouts for failure detection.
pub fn timeouts(state: &State) -> Timeouts {
    Timeouts::of(state.cluster())
}

/// All managers, by id.
pub fn managers(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes().filter(|node| node.role() == Role::Manager)
}

/// The tasks that a node was given and that are still kept.
pub fn tasks_of(state: &State, node: NodeId) -> impl Iterator<Item = &Task> {
    state.users(Key::new(Kind::Node, *node.as_bytes()))
}

/// The volumes that a node has.
pub fn volumes_of(state: &State, node: NodeId) -> impl Iterator<Item = &Volume> {
    state.users(Key::new(Kind::Node, *node.as_bytes()))
}

/// The first port of a service that another one publishes on the same nodes. Those that are its `own` already stay its.
pub fn taken_port<'a>(
    others: impl Iterator<Item = &'a ServiceSpec>,
    spec: &ServiceSpec,
    own: &[PublishedPort],
) -> Option<(&'a ServiceSpec, HostPort)> {
    let new = spec.ports.iter().filter(|port| !own.contains(port));
    let both = others.flat_map(|other| other.ports.iter().map(move |taken| (other, taken)));
    let mut both = both.flat_map(|(other, taken)| new.clone().map(move |port| (other, taken, port)));
    both.find_map(|(other, taken, port)| {
        let both_own = [port, taken].iter().all(|it| it.mode() == PublishMode::Host);
        (port.on_host() == taken.on_host() && !both_own).then(|| (other, port.on_host()))
    })
}

/// The spec that a task was made from; none if that version is gone.
pub fn spec_of<'a>(state: &'a State, task: &Task) -> Option<&'a ServiceSpec> {
    state.by_id::<Service>(&task.service_id)?.spec(task.spec_version)
}

/// The newest spec of a task's service, which has the service's name and says who may call it.
pub fn newest_of<'a>(state: &'a State, task: &Task) -> Option<&'a ServiceSpec> {
    newest(state.by_id(&task.service_id)?)
}
