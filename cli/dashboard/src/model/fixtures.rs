//! Objects for tests. Each is identified by one byte.

use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{DesiredState, Node, Role, Service, ServiceSpec, ServiceVersion, Task};

use super::Snapshot;

pub(crate) fn id(number: u8) -> Vec<u8> {
    vec![number; 16]
}

pub(crate) fn snapshot(objects: impl IntoIterator<Item = Any>) -> Snapshot {
    let mut snapshot = Snapshot::default();
    objects.into_iter().for_each(|object| snapshot.put(object));
    snapshot
}

pub(crate) fn node(number: u8, name: &str) -> Any {
    Any::Node(Box::new(Node {
        id: id(number),
        name: name.to_owned(),
        role: Role::Worker.into(),
        ..Node::default()
    }))
}

pub(crate) fn service(number: u8, name: &str) -> Any {
    let spec = ServiceSpec {
        name: name.to_owned(),
        ..ServiceSpec::default()
    };
    service_with(number, spec)
}

pub(crate) fn service_with(number: u8, spec: ServiceSpec) -> Any {
    Any::Service(Box::new(Service {
        id: id(number),
        versions: vec![ServiceVersion {
            spec: Some(spec),
            ..ServiceVersion::default()
        }],
        ..Service::default()
    }))
}

pub(crate) fn task(number: u8, service: u8, node: u8) -> Any {
    Any::Task(Box::new(Task {
        id: id(number),
        service_id: id(service),
        node_id: id(node),
        slot: number.into(),
        desired: DesiredState::Running.into(),
        ..Task::default()
    }))
}
