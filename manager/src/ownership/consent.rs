//! Decides which objects the services of a stack may use: the stack's own, and those that their owner shares with it.
//!
//! A service outside any stack may use every object. It cannot come from a stack file, and only a user who
//! may change every stack can create it.

use bulkhead_proto::mount::{SLOT_PLACEHOLDER, may_use};
use bulkhead_proto::object::noun;
use bulkhead_proto::stack_name::share_command;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{Kind, NetworkMember, Service, ServiceSpec, VolumeMount};
use bulkhead_proto::{Code, stack_name};
use bulkhead_raft::state::{ObjectKey, State, current_spec};
use tonic::Status;

use super::reserving_stack;
use crate::queries::active_specs;

/// Returns the images, secrets and configs that `spec` refers to, and the networks listed in `networks`. Each
/// comes with the name that the spec uses for it.
pub(super) fn references<'a>(
    spec: &'a ServiceSpec,
    networks: &'a [NetworkMember],
) -> impl Iterator<Item = (ObjectKey, &'a str)> {
    let images = [
        (Kind::Image, &spec.image_id, spec.image_name.as_str()),
        (Kind::Image, &spec.files_id, "FILES"),
    ];
    let secrets = spec.secrets.iter();
    let secrets = secrets.map(|secret| (Kind::Secret, &secret.secret_id, secret.name.as_str()));
    let configs = spec.configs.iter();
    let configs = configs.map(|config| (Kind::Config, &config.config_id, config.name.as_str()));
    let networks = networks.iter();
    let networks = networks.map(|network| (Kind::Network, &network.network_id, network.name.as_str()));
    let certificates = spec
        .ingress
        .iter()
        .map(|route| (Kind::Secret, &route.certificate_id, route.certificate.as_str()));
    let all = images
        .into_iter()
        .chain(secrets)
        .chain(certificates)
        .chain(configs)
        .chain(networks);
    all.filter_map(|(kind, id, name)| Some((ObjectKey::parse(kind, id)?, name)))
}

/// Returns the existing volumes that any replica of a service uses for `mount`.
pub(super) fn mounted_volumes<'a>(state: &'a State, mount: &VolumeMount) -> Vec<&'a Any> {
    if !mount.source.contains(SLOT_PLACEHOLDER) {
        let stored = state.by_name(Kind::Volume, &mount.source);
        return Vec::from_iter(stored.and_then(|stored| stored.object.as_ref()));
    }
    let volumes = state
        .list(Kind::Volume)
        .filter_map(|stored| stored.object.as_ref());
    let is_mounted = |volume: &&Any| volume.name().is_some_and(|name| may_use(mount, name));
    volumes.filter(is_mounted).collect()
}

/// Returns the existing objects that a task with `spec` uses, each with the name by which the spec refers to it. A task
/// is always in the networks of the newest spec of its service.
fn used_objects<'a>(
    state: &'a State,
    spec: &'a ServiceSpec,
    newest: &'a ServiceSpec,
) -> impl Iterator<Item = (&'a Any, &'a str)> {
    let references = references(spec, &newest.networks);
    let referenced = references.filter_map(|(key, name)| Some((state.get(key)?.object.as_ref()?, name)));
    let mounted = spec.volumes.iter().flat_map(|mount| {
        let volumes = mounted_volumes(state, mount).into_iter();
        volumes.map(|volume| (volume, mount.source.as_str()))
    });
    referenced.chain(mounted)
}

/// Checks that `object` is not private to another stack, so that the services of `stack` may use it.
pub(crate) fn check_consent(object: &Any, stack: &str) -> Result<(), Status> {
    if object.is_withheld_from(stack) {
        Err(not_shared_error(
            object.kind(),
            object.name().unwrap_or("NAME"),
            stack,
        ))
    } else {
        Ok(())
    }
}

/// Returns the kind and name of an object that a task with `spec` would use, but that belongs to another
/// stack and is not shared with the task's stack.
pub(crate) fn withheld_object(
    state: &State,
    service_id: &[u8],
    spec: &ServiceSpec,
) -> Option<(Kind, String)> {
    if spec.stack.is_empty() {
        return None;
    }
    let state = state.unrestricted();
    let newest = state.by_id(service_id).and_then(current_spec).unwrap_or(spec);
    let withheld = used_objects(state, spec, newest).find(|(object, _)| object.is_withheld_from(&spec.stack));
    if let Some((object, name)) = withheld {
        // A spec may give a secret another file name. The stack knows the real name, because it has used the object.
        return Some((object.kind(), object.name().unwrap_or(name).to_owned()));
    }
    // The owner has withdrawn the object and then removed it.
    let is_removed = |key: ObjectKey| {
        state.get(key).is_none()
            && state
                .users::<Service>(key)
                .any(|service| service.id == service_id)
    };
    if let Some((key, name)) = references(spec, &newest.networks).find(|(key, _)| is_removed(*key)) {
        return Some((key.kind(), name.to_owned()));
    }
    // The owner has removed a volume that it had shared. Placing the task would create a volume with that name.
    let mut sources = spec.volumes.iter().map(|mount| &mount.source);
    let reserved = sources.find(|name| {
        stack_name::prefix(name) != Some(spec.stack.as_str())
            && !name.contains(SLOT_PLACEHOLDER)
            && state.by_name(Kind::Volume, name).is_none()
            && reserving_stack(state, name).is_some()
    });
    reserved.map(|name| (Kind::Volume, name.clone()))
}

/// Returns whether a service of `stack` uses `object`, or would use it again after an automatic rollback.
pub(crate) fn is_used_by(state: &State, object: &Any, stack: &str) -> bool {
    let uses_object = |service: &Service| {
        let newest = current_spec(service).filter(|spec| spec.stack == stack);
        newest.is_some_and(|newest| {
            let mut used = active_specs(state, service).flat_map(|spec| used_objects(state, spec, newest));
            used.any(|(used, _)| used.key() == object.key())
        })
    };
    state.services().any(uses_object)
}

/// Returns the error for an object that is not shared with `stack`. The error does not reveal whether the
/// object exists.
pub(super) fn not_shared_error(kind: Kind, name: &str, stack: &str) -> Status {
    Code::NotShared.to_status(
        format!(
            "no {} '{name}' belongs to stack {stack} or is shared with it",
            noun(kind)
        ),
        format!(
            "use a name that starts with {stack}_, or ask the owner to run `{}`",
            share_command(kind, name, stack)
        ),
    )
}
