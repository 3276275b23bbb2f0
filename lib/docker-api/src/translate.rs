//! Translates the service spec of a create or update request into Bulkhead's [`ServiceSpec`].
//!
//! The request is first rewritten as a Compose file with one service. A [`ComposeLoader`] then loads that file,
//! so the Docker API and `bulkhead stack deploy` share their validation rules and error messages.

mod compose;

use bulkhead_proto::mount::was_anonymous;
use bulkhead_proto::spec::DockerSpec;
use bulkhead_proto::wire::{PublishedPort, RestartPolicy, ServiceSpec};
use serde_json::Value;

use crate::error::ApiError;
use crate::object::DockerObject;
use crate::{STACK_LABEL, request, response, server};

/// A function that loads a Compose file with one service, given as JSON.
///
/// The caller supplies the loader, so that the proxy can use this crate without linking a YAML parser.
pub type ComposeLoader = fn(&Value) -> Result<TranslatedServiceSpec, TranslateError>;

/// A service spec that was translated from Docker's format.
#[derive(Debug)]
pub struct TranslatedServiceSpec {
    pub spec: ServiceSpec,
    /// Warnings about settings that were not applied as requested.
    pub warnings: Vec<String>,
}

/// The reason why a service spec was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TranslateError {
    /// The task template has no `ContainerSpec`.
    #[error("only container services are supported; plugin services are not")]
    NotAContainer,
    /// The Compose loader rejected the service with this message.
    #[error("{0}")]
    Invalid(String),
}

impl From<TranslateError> for ApiError {
    fn from(error: TranslateError) -> Self {
        Self::BadRequest(error.to_string())
    }
}

/// A translator for the bodies of service requests.
#[derive(Debug, Clone, Copy)]
pub struct DockerServiceSpecTranslator<'a> {
    /// The cluster's networks, which a request may refer to by ID.
    pub networks: &'a [DockerObject],
    pub load_compose: ComposeLoader,
}

impl DockerServiceSpecTranslator<'_> {
    /// Translates the body of a request that creates a service.
    pub fn translate(&self, body: &Value) -> Result<TranslatedServiceSpec, TranslateError> {
        let request: request::service::ServiceSpec = request::parse(body);
        let mut translated = (self.load_compose)(&compose::to_compose_file(&request, self.networks)?)?;
        let stack = request.labels.get(STACK_LABEL).and_then(Value::as_str);
        translated.spec.stack = stack.unwrap_or_default().to_owned();
        translated.spec.force_update = request.task_template.force_update;
        Ok(translated)
    }

    /// Translates the body of a request that updates a service.
    ///
    /// A client reads the spec, edits it and sends all of it back. Docker's format cannot express many of
    /// Bulkhead's settings, so only the differences between `reported`, which the client read, and `body` are
    /// applied to `current`.
    pub fn translate_update(
        &self,
        current: &ServiceSpec,
        reported: &response::ServiceSpec,
        body: &Value,
    ) -> Result<TranslatedServiceSpec, TranslateError> {
        check_references(&reported.task_template.container_spec, body)?;
        // Settings that the client did not edit are not translated, so the loader cannot reject them.
        let (mut reported, mut requested) = (server::to_json(reported), body.clone());
        remove_equal_entries(&mut reported, &mut requested, &["Name", "Labels", "TaskTemplate"]);
        for pointer in ["/TaskTemplate", "/TaskTemplate/ContainerSpec"] {
            if let Some((reported, requested)) =
                reported.pointer_mut(pointer).zip(requested.pointer_mut(pointer))
            {
                remove_equal_entries(reported, requested, &["ContainerSpec", "Image"]);
            }
        }
        let before = self.translate(&reported)?.spec;
        let TranslatedServiceSpec {
            spec: after,
            warnings,
        } = self.translate(&requested)?;
        let mut spec = DockerSpec::of(&after).apply_changes(DockerSpec::of(&before), current.clone());
        preserve_native_settings(current, &mut spec);
        preserve_anonymous_volumes(current, &mut spec);
        // To update a tag that has moved, a client sends the same name with a digest.
        let image = "/TaskTemplate/ContainerSpec/Image";
        if requested.pointer(image) != reported.pointer(image) {
            // The caller resolves a digest, and the managers resolve a tag.
            spec.image_name = after.image_name;
            spec.image_id.clear();
            spec.image_digest.clear();
        }
        Ok(TranslatedServiceSpec { spec, warnings })
    }
}

/// Rejects an update that names another secret or config, but keeps the ID of the old one. The ID would win.
fn check_references(reported: &response::ContainerSpec, body: &Value) -> Result<(), TranslateError> {
    let request: request::service::ServiceSpec = request::parse(body);
    let requested = request.task_template.container_spec.unwrap_or_default();
    let secrets = reported
        .secrets
        .iter()
        .map(|old| (&old.secret_id, &old.secret_name));
    let configs = reported
        .configs
        .iter()
        .map(|old| (&old.config_id, &old.config_name));
    let known: Vec<(&String, &String)> = secrets.chain(configs).collect();
    let secrets = requested
        .secrets
        .iter()
        .map(|new| (&new.secret_id, &new.secret_name));
    let configs = requested
        .configs
        .iter()
        .map(|new| (&new.config_id, &new.config_name));
    for (id, name) in secrets.chain(configs) {
        let is_known_id = !id.is_empty() && known.iter().any(|(known_id, _)| *known_id == id);
        if is_known_id && !name.is_empty() && !known.contains(&(id, name)) {
            return Err(TranslateError::Invalid(format!(
                "{id} is not the ID of the secret or config '{name}'; send its own ID, or none"
            )));
        }
    }
    Ok(())
}

/// Copies back the Bulkhead settings that an update through Docker's API would otherwise erase. These are the
/// TLS certificates and listen addresses of published ports, and the restart policy's at-most-once flag and
/// lost-after time.
fn preserve_native_settings(current: &ServiceSpec, updated: &mut ServiceSpec) {
    if updated.secrets != current.secrets {
        let certificates = current.secrets.iter().filter(|secret| secret.tls_port != 0);
        updated.secrets.extend(certificates.cloned());
    }
    if updated.ports != current.ports {
        let mut unmatched: Vec<&PublishedPort> = current.ports.iter().collect();
        for port in &mut updated.ports {
            let PublishedPort {
                host,
                udp,
                // The request sets these.
                target: _,
                mode: _,
                // These are restored below.
                address: _,
                address_v6: _,
                assigned: _,
                host_range: _,
            } = *port;
            let index = unmatched
                .iter()
                .position(|old| (old.host, old.udp) == (host, udp));
            if let Some(address) = index.and_then(|index| unmatched.remove(index).listen_address()) {
                *port = port.clone().with_listen_address(address);
            }
        }
        let is_published = |host_port: u32| updated.ports.iter().any(|port| port.host == host_port);
        updated
            .secrets
            .retain(|secret| secret.tls_port == 0 || is_published(secret.tls_port));
    }
    if let Some((restart, current_restart)) = updated.restart.as_mut().zip(current.restart) {
        let RestartPolicy {
            once,
            lost_after_ms,
            // The request sets these.
            condition: _,
            delay_ms: _,
            max_attempts: _,
            window_ms: _,
        } = current_restart;
        restart.once = once;
        restart.lost_after_ms = lost_after_ms;
    }
}

/// Keeps each mount that [`was_anonymous`], unless the update mounts something else at its path. Such a mount is not
/// reported, because a client that compares the mounts with its own would update the service at every run.
fn preserve_anonymous_volumes(current: &ServiceSpec, updated: &mut ServiceSpec) {
    let mounts = current.volumes.iter();
    for mount in mounts.filter(|mount| was_anonymous(&current.name, mount)) {
        let is_replaced = updated.tmpfs.iter().any(|new| new.path == mount.path)
            || updated.bind_mounts.iter().any(|new| new.path == mount.path)
            || updated
                .volumes
                .iter()
                .any(|new| new.path == mount.path && new != mount);
        if is_replaced {
            updated.volumes.retain(|kept| kept != mount);
        } else if !updated.volumes.contains(mount) {
            updated.volumes.push(mount.clone());
        }
    }
}

/// Removes each entry that has the same value in both JSON objects. Entries whose key is in `kept_keys` are
/// kept.
fn remove_equal_entries(left: &mut Value, right: &mut Value, kept_keys: &[&str]) {
    let (Some(left), Some(right)) = (left.as_object_mut(), right.as_object_mut()) else {
        return;
    };
    left.retain(|key, value| {
        let should_remove = right.get(key) == Some(value) && !kept_keys.contains(&key.as_str());
        if should_remove {
            right.remove(key);
        }
        !should_remove
    });
}
