//! Stack ownership: which stack an object belongs to.

use bulkhead_proto::wire::Service;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_raft::state::{State, current_spec};

/// Returns the stack that owns `object`, which is `""` for an object of no stack. Returns `None` for the kinds that
/// belong to the cluster, such as nodes and grants. A task belongs to the stack of its service.
pub fn owner_stack<'a>(state: &'a State, object: &'a Any) -> Option<&'a str> {
    let of_service = |service: &'a Service| current_spec(service).map_or("", |spec| &*spec.stack);
    match object {
        Any::Service(service) => Some(of_service(service)),
        Any::Task(task) => Some(state.by_id(&task.service_id).map_or("", of_service)),
        Any::Secret(secret) => Some(&secret.stack),
        Any::Config(config) => Some(&config.stack),
        Any::Volume(volume) => Some(&volume.stack),
        Any::Network(network) => Some(&network.stack),
        Any::Image(image) => Some(&image.stack),
        _ => None,
    }
}

/// Returns the other stacks that may use `object`.
pub fn shared_with(object: &Any) -> &[String] {
    match object {
        Any::Secret(secret) => &secret.shared_with,
        Any::Config(config) => &config.shared_with,
        Any::Volume(volume) => &volume.shared_with,
        Any::Network(network) => &network.shared_with,
        Any::Image(image) => &image.shared_with,
        Any::Registry(registry) => &registry.shared_with,
        _ => &[],
    }
}
