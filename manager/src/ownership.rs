//! Stack ownership: which stack an object belongs to, who may change it, and which services may use it.
//!
//! `check_changes` checks every transaction of every user before it is committed, whichever request planned
//! it. `withheld_object` lets the scheduler stop the tasks that use an object which is no longer shared with
//! their stack. `ports` decides who owns the ports of the hosts, and `assigned_ports` chooses free ones.
//! `hosts` decides who owns the host names of routes.

pub(crate) mod assigned_ports;
mod changes;
mod consent;
pub(crate) mod hosts;
pub(crate) mod ports;
mod prefixes;

use bulkhead_proto::stack_name;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{Kind, Service, User};
use bulkhead_raft::state::{State, current_spec};

pub(crate) use changes::{check_changes, check_may_change, other_owner_error};
pub(crate) use consent::{check_consent, is_used_by, withheld_object};

/// The kinds of objects that store the name of the stack that owns them.
pub(crate) const OWNED_KINDS: [Kind; 6] = [
    Kind::Service,
    Kind::Network,
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
    Kind::Image,
];

/// Returns the stack that owns `object`, which is `""` for an object of no stack. Returns `None` for the kinds that
/// belong to the cluster, such as nodes and grants. A task belongs to the stack of its service.
pub fn owner_stack<'a>(state: &'a State, object: &'a Any) -> Option<&'a str> {
    match object {
        Any::Task(task) => Some(state.by_id(&task.service_id).map_or("", service_stack)),
        other => recorded_owner(other),
    }
}

/// Returns the stack that owns `object`, like [`owner_stack`], but only for objects that store their owner
/// themselves. Tasks do not store it.
fn recorded_owner(object: &Any) -> Option<&str> {
    match object {
        Any::Service(service) => Some(service_stack(service)),
        Any::Secret(secret) => Some(&secret.stack),
        Any::Config(config) => Some(&config.stack),
        Any::Volume(volume) => Some(&volume.stack),
        Any::Network(network) => Some(&network.stack),
        Any::Image(image) => Some(&image.stack),
        Any::HostCertificate(certificate) => Some(&certificate.stack),
        _ => None,
    }
}

fn service_stack(service: &Service) -> &str {
    current_spec(service).map_or("", |spec| &spec.stack)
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

/// Returns whether the owner of `object` lets the services of `stack` use it.
fn is_shared_with(object: &Any, stack: &str) -> bool {
    shared_with(object).iter().any(|shared| shared == stack)
}

/// Returns the stack that reserves the object name `name`. An existing stack `db` reserves all names that
/// start with `db_`. If there is no such stack, `db_password` is an ordinary name.
pub(crate) fn reserving_stack<'a>(state: &State, name: &'a str) -> Option<&'a str> {
    stack_name::prefix(name).filter(|stack| stack_exists(state.unrestricted(), stack))
}

/// Returns whether a stack exists: it owns an object, has limits, or is named in a user's role binding.
fn stack_exists(state: &State, stack: &str) -> bool {
    let objects = OWNED_KINDS.into_iter().flat_map(|kind| state.list(kind));
    let mut owners = objects.filter_map(|stored| recorded_owner(stored.object.as_ref()?));
    let mut bindings = state.all::<User>().flat_map(|user| &user.bindings);
    crate::stack_limits::limits_of(state, stack).is_some()
        || bindings.any(|binding| binding.stack == stack)
        || owners.any(|owner| owner == stack)
}

/// Returns the stack that owns a new secret, config or volume: the stack `requested` if one is given, and
/// otherwise the existing stack that the prefix of `name` refers to.
pub(crate) fn new_owner(state: &State, requested: &str, name: &str) -> String {
    match requested {
        "" => reserving_stack(state, name).unwrap_or_default().to_owned(),
        requested => requested.to_owned(),
    }
}
