//! Rewrites a Docker service spec as a Compose file with one service.
//!
//! The file is untyped JSON, because it is unvalidated input for the Compose loader.

use serde::Deserialize as _;
use serde_json::{Value, json};

use super::TranslateError;
use crate::object::{DockerObject, find_by_selector};
use crate::request::service::{
    ContainerPrivileges, EndpointPortConfig, Mount, Placement, ResourceAmounts, SecretOrConfigFile,
    ServiceModeOptions, ServiceSpec,
};
use crate::request::{self, JsonObject};

/// The keys of policies and health checks whose values Docker gives in nanoseconds.
const DURATION_KEYS: [&str; 7] = [
    "Delay",
    "Monitor",
    "Window",
    "Interval",
    "Timeout",
    "StartPeriod",
    "StartInterval",
];

/// The top-level sections of a Compose file, which declare the objects that the service refers to.
#[derive(Default)]
struct ComposeTopLevelSections {
    volumes: JsonObject,
    secrets: JsonObject,
    configs: JsonObject,
    networks: JsonObject,
}

pub(super) fn to_compose_file(
    spec: &ServiceSpec,
    cluster_networks: &[DockerObject],
) -> Result<Value, TranslateError> {
    let container = spec
        .task_template
        .container_spec
        .as_ref()
        .ok_or(TranslateError::NotAContainer)?;
    let mut declared = ComposeTopLevelSections::default();
    let volumes: Value = container
        .mounts
        .iter()
        .map(|entry| mount(entry, &mut declared.volumes))
        .collect();
    let secrets: Value = container
        .secrets
        .iter()
        .map(|secret| {
            let source = id_or_name(&secret.secret_id, &secret.secret_name);
            file_mount(source, &secret.file, &mut declared.secrets)
        })
        .collect();
    let configs: Value = container
        .configs
        .iter()
        .map(|config| {
            let source = id_or_name(&config.config_id, &config.config_name);
            file_mount(source, &config.file, &mut declared.configs)
        })
        .collect();
    let ulimits: Value = container
        .ulimits
        .iter()
        .map(|ulimit| (&*ulimit.name, json!({ "soft": ulimit.soft, "hard": ulimit.hard })))
        .collect();
    let service = without_empty(json!({
        "image": container.image,
        "entrypoint": container.command,
        "command": container.args,
        "environment": container.env,
        "labels": without_stack_labels(&container.labels),
        "working_dir": container.dir,
        "user": container.user,
        "group_add": container.groups,
        "hostname": container.hostname,
        "init": container.init,
        "read_only": container.read_only,
        "stop_signal": container.stop_signal,
        "stop_grace_period": duration(container.stop_grace_period),
        "dns": container.dns_config.nameservers,
        "dns_search": container.dns_config.search,
        "dns_opt": container.dns_config.options,
        "extra_hosts": container.hosts.iter().flat_map(|line| extra_hosts(line)).collect::<Value>(),
        "sysctls": container.sysctls,
        "cap_add": container.capability_add,
        "cap_drop": container.capability_drop,
        "ulimits": ulimits,
        "security_opt": security_options(&container.privileges),
        "credential_spec": container.privileges.credential_spec,
        "logging": spec.task_template.log_driver,
        "healthcheck": to_compose_syntax(&container.healthcheck),
        "volumes": volumes,
        "secrets": secrets,
        "configs": configs,
        "networks": networks(spec, cluster_networks, &mut declared.networks),
        "ports": spec.endpoint_spec.ports.iter().map(port).collect::<Value>(),
        "deploy": deploy(spec)?,
    }));
    Ok(without_empty(json!({
        "services": { &spec.name: service },
        "volumes": declared.volumes,
        "secrets": declared.secrets,
        "configs": declared.configs,
        "networks": declared.networks,
    })))
}

/// Converts a line of `/etc/hosts` to entries of `extra_hosts`.
fn extra_hosts(line: &str) -> impl Iterator<Item = String> {
    let mut words = line.split_whitespace();
    let address = words.next().unwrap_or_default();
    words.map(move |name| format!("{name}={address}"))
}

/// Returns the service's `deploy` section.
fn deploy(spec: &ServiceSpec) -> Result<Value, TranslateError> {
    let (mode, replicas) = match spec.mode.iter().next() {
        Some((mode, options)) => {
            let options: ServiceModeOptions = request::parse(options);
            match mode.as_str() {
                "Global" => ("global", Value::Null),
                "GlobalJob" => ("global-job", Value::Null),
                "ReplicatedJob" => ("replicated-job", options.total_completions),
                _ => ("replicated", options.replicas),
            }
        }
        None => ("replicated", Value::Null),
    };
    let template = &spec.task_template;
    Ok(without_empty(json!({
        "mode": mode,
        "replicas": replicas,
        "labels": without_stack_labels(&spec.labels),
        "endpoint_mode": spec.endpoint_spec.mode,
        "placement": placement(&template.placement)?,
        "resources": without_empty(json!({
            "limits": resources(&template.resources.limits),
            "reservations": resources(&template.resources.reservations),
        })),
        "restart_policy": to_compose_syntax(&template.restart_policy),
        "update_config": to_compose_syntax(&spec.update_config),
        "rollback_config": to_compose_syntax(&spec.rollback_config),
    })))
}

/// Returns the `placement` section, or an error if a rule cannot be applied.
fn placement(requested: &Value) -> Result<Value, TranslateError> {
    let invalid = |why: &str| TranslateError::Invalid(format!("TaskTemplate.Placement: {why}"));
    let parsed = Option::<Placement>::deserialize(requested).map_err(|error| invalid(&error.to_string()))?;
    let placement = parsed.unwrap_or_default();
    if placement.platforms.is_some_and(|platforms| !platforms.is_empty()) {
        return Err(invalid(
            "Platforms is not supported; use a constraint such as node.platform.arch==arm64",
        ));
    }
    let preferences = placement.preferences.iter().flatten();
    let preferences: Value = preferences
        .map(|preference| json!({ "spread": preference.spread.spread_descriptor }))
        .collect();
    Ok(without_empty(json!({
        "constraints": placement.constraints,
        "preferences": preferences,
        "max_replicas_per_node": placement.max_replicas,
    })))
}

fn resources(resources: &ResourceAmounts) -> Value {
    let generic: Value = resources.generic_resources.iter()
        .map(|resource| json!({ "discrete_resource_spec": to_compose_syntax(&resource.discrete_resource_spec) })).collect();
    without_empty(json!({
        "cpus": (resources.nano_cpus > 0.0).then(|| format!("{:.3}", resources.nano_cpus / 1e9)),
        "memory": resources.memory_bytes,
        "pids": resources.pids,
        "generic_resources": generic,
    }))
}

/// Translates a mount. If it mounts a named volume, the volume is added to `declared`.
fn mount(mount: &Mount, declared: &mut JsonObject) -> Value {
    let source = mount.source.as_str().unwrap_or_default();
    if !source.is_empty() && mount.kind != "bind" && mount.kind != "tmpfs" {
        let driver = &mount.volume_options.driver_config;
        let volume = json!({ "driver": driver.name, "driver_opts": driver.options, "name": source });
        declared.insert(source.to_owned(), without_empty(volume));
    }
    without_empty(json!({
        "type": mount.kind,
        "source": mount.source,
        "target": mount.target,
        "read_only": mount.read_only,
        "volume": without_empty(json!({ "nocopy": mount.volume_options.no_copy })),
        "tmpfs": without_empty(json!({ "size": nonzero(mount.tmpfs_options.size_bytes) })),
    }))
}

fn id_or_name<'a>(id: &'a str, name: &'a str) -> &'a str {
    if id.is_empty() { name } else { id }
}

/// Translates a reference to the secret or config `source`, and adds `source` to `declared`.
fn file_mount(source: &str, file: &SecretOrConfigFile, declared: &mut JsonObject) -> Value {
    declare_external(source, declared);
    without_empty(json!({
        "source": source,
        "target": file.name,
        "uid": file.uid,
        "gid": file.gid,
        "mode": file.mode.map(|mode| format!("{mode:04o}")),
    }))
}

/// Returns the networks that the service is attached to, each with the service's DNS aliases on that network.
/// Also adds the networks to `declared`.
fn networks(spec: &ServiceSpec, cluster_networks: &[DockerObject], declared: &mut JsonObject) -> JsonObject {
    let mut networks = JsonObject::new();
    for attachment in spec.task_template.networks.iter().chain(&spec.networks) {
        let name = find_by_selector(cluster_networks, &attachment.target)
            .map_or(&*attachment.target, DockerObject::name);
        declare_external(name, declared);
        networks.insert(
            name.to_owned(),
            without_empty(json!({ "aliases": attachment.aliases })),
        );
    }
    networks
}

/// Declares an object that already exists in the cluster.
fn declare_external(name: &str, declared: &mut JsonObject) {
    declared.insert(name.to_owned(), json!({ "external": true, "name": name }));
}

fn port(port: &EndpointPortConfig) -> Value {
    without_empty(json!({
        "target": port.target_port,
        "published": nonzero(port.published_port),
        "protocol": port.protocol,
        "mode": port.publish_mode,
    }))
}

/// Returns the `security_opt` entries for the sandbox features that `privileges` disables.
fn security_options(privileges: &ContainerPrivileges) -> Vec<&'static str> {
    let options = [
        (privileges.seccomp.mode == "unconfined").then_some("seccomp=unconfined"),
        (privileges.app_armor.mode == "disabled").then_some("apparmor=unconfined"),
        privileges.selinux_context.disable.then_some("label=disable"),
    ];
    options.into_iter().flatten().collect()
}

/// Returns the labels without those that `docker stack deploy` adds. Labels with an empty value are kept.
fn without_stack_labels(labels: &JsonObject) -> JsonObject {
    let mut labels = labels.clone();
    labels.retain(|key, _| !key.starts_with("com.docker.stack."));
    labels
}

/// Converts an object's keys and durations to Compose syntax: `StartPeriod` becomes `start_period`. Unknown
/// keys are converted too, so that the loader reports them.
fn to_compose_syntax(object: &JsonObject) -> Value {
    let convert = |(key, value): (&String, &Value)| {
        let value = if DURATION_KEYS.contains(&key.as_str()) {
            value.as_u64().and_then(duration).into()
        } else {
            value.clone()
        };
        (to_snake_case(key), value)
    };
    without_empty(object.iter().map(convert).collect())
}

fn to_snake_case(key: &str) -> String {
    let mut snake_case = String::new();
    for letter in key.chars() {
        if letter.is_ascii_uppercase() && !snake_case.is_empty() {
            snake_case.push('_');
        }
        snake_case.push(letter.to_ascii_lowercase());
    }
    snake_case
}

/// Formats nanoseconds as a Compose duration, or returns `None` for 0.
fn duration(nanos: u64) -> Option<String> {
    nonzero(nanos).map(|nanos| format!("{}ms", nanos / 1_000_000))
}

/// Returns `None` for 0, which Docker's clients send for an unset number.
fn nonzero(number: u64) -> Option<u64> {
    (number > 0).then_some(number)
}

/// Removes an object's entries that are `null` or an empty string, list or object.
fn without_empty(mut object: Value) -> Value {
    if let Value::Object(entries) = &mut object {
        entries.retain(|_, value| match value {
            Value::Null => false,
            Value::String(text) => !text.is_empty(),
            Value::Array(list) => !list.is_empty(),
            Value::Object(map) => !map.is_empty(),
            Value::Bool(_) | Value::Number(_) => true,
        });
    }
    object
}
