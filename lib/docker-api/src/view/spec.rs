//! Converts a service spec to Docker's format.
//!
//! Every protobuf message and the view `DockerSpec` are destructured without `..`. A new field therefore fails to compile until it is
//! either converted or listed as one that Docker's API does not show.

use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::mount::was_anonymous;
use bulkhead_proto::spec::DockerSpec;
use bulkhead_proto::{constraint, wire};

use super::{NANOS_PER_MILLI, generic_resources, id, labels};
use crate::response::{
    ConfigReference, ContainerSpec, DnsConfig, EmptyJsonObject, EndpointPortConfig, EndpointSpec,
    HealthConfig, Mount, NetworkAttachmentConfig, Placement, PlacementPreference, ReplicatedService,
    ResourceAmounts, ResourceRequirements, RestartPolicy, SecretOrConfigFile, SecretReference, ServiceMode,
    ServiceSpec, SpreadPreference, TaskSpec, TmpfsOptions, Ulimit, UpdateConfig,
};

/// The permissions that are reported for a secret or config without an explicit owner.
const DEFAULT_FILE_MODE: u32 = 0o444;

pub(super) fn service_spec(spec: &wire::ServiceSpec) -> ServiceSpec {
    let (name, stack, image_name) = (&spec.name, &spec.stack, &spec.image_name);
    let DockerSpec {
        labels: service_labels,
        replicas,
        global,
        update,
        rollback,
        ports,
        command,
        arguments,
        environment,
        working_dir,
        user,
        init,
        stop_grace_ms,
        stop_signal,
        read_only,
        health,
        volumes,
        tmpfs,
        bind_mounts,
        secrets,
        configs,
        ulimits,
        sysctls,
        hostname,
        extra_hosts,
        dns,
        dns_search,
        dns_options,
        groups,
        capabilities_added,
        capabilities_dropped,
        limit,
        reservation,
        resources,
        restart,
        constraints,
        spread,
        max_replicas_per_node,
        networks,
        force_update,
        // A client can set these, but they are not reported.
        shm_bytes: _,
        job: _,
        container_labels: _,
        discard_logs: _,
        host_network: _,
    } = DockerSpec::of(spec);
    let mounts = volumes
        .iter()
        .filter(|mount| !was_anonymous(name, mount))
        .map(volume_mount)
        .chain(tmpfs.iter().map(tmpfs_mount))
        .chain(bind_mounts.iter().map(bind_mount));
    let dns_config = DnsConfig {
        nameservers: dns.clone(),
        search: dns_search.clone(),
        options: dns_options.clone(),
    };
    let container_spec = ContainerSpec {
        image: image_name.clone(),
        labels: labels(&[], stack),
        command: command.clone(),
        args: arguments.clone(),
        env: environment.clone(),
        dir: working_dir.clone(),
        user: user.clone(),
        groups: groups.clone(),
        hostname: hostname.clone(),
        hosts: extra_hosts
            .iter()
            .map(|wire::ExtraHost { name, address }| format!("{address} {name}"))
            .collect(),
        dns_config: (dns_config != DnsConfig::default()).then_some(dns_config),
        init: *init,
        stop_grace_period: stop_grace_ms * NANOS_PER_MILLI,
        mounts: mounts.collect(),
        secrets: secrets.iter().filter_map(secret_reference).collect(),
        configs: configs.iter().map(config_reference).collect(),
        ulimits: ulimits
            .iter()
            .map(|wire::Ulimit { name, soft, hard }| Ulimit {
                name: name.clone(),
                soft: wire::Ulimit::docker_value(*soft),
                hard: wire::Ulimit::docker_value(*hard),
            })
            .collect(),
        sysctls: sysctls
            .iter()
            .map(|wire::Sysctl { name, value }| (name.clone(), value.clone()))
            .collect(),
        capability_add: capabilities_added.clone(),
        capability_drop: capabilities_dropped.clone(),
        healthcheck: health.as_ref().map(health_config),
        read_only: *read_only,
        stop_signal: (*stop_signal > 0).then(|| stop_signal.to_string()),
    };
    let task_template = TaskSpec {
        container_spec,
        resources: ResourceRequirements {
            limits: task_resources(limit.unwrap_or_default(), None),
            reservations: task_resources(reservation.unwrap_or_default(), Some(resources)),
        },
        restart_policy: restart_policy(restart.unwrap_or_default()),
        placement: Placement {
            constraints: constraints.iter().map(constraint::text).collect(),
            preferences: spread.iter().map(|label| spread_preference(label)).collect(),
            max_replicas: *max_replicas_per_node,
        },
        networks: networks.iter().map(network_attachment).collect(),
        force_update: *force_update,
        runtime: "container",
    };
    ServiceSpec {
        name: name.clone(),
        labels: labels(service_labels, stack),
        task_template,
        mode: ServiceMode {
            replicated: (!global).then_some(ReplicatedService { replicas: *replicas }),
            global: global.then_some(EmptyJsonObject {}),
        },
        update_config: update_config(update.unwrap_or_default()),
        rollback_config: rollback.map(update_config),
        endpoint_spec: EndpointSpec {
            mode: "vip",
            ports: ports.iter().map(port_config).collect(),
        },
    }
}

/// Replaces the names of a service's secrets with their names in the cluster, by which a client removes them. A spec
/// itself has only the names of their files.
pub fn name_secrets(spec: &mut ServiceSpec, secrets: &[wire::Secret]) {
    for reference in &mut spec.task_template.container_spec.secrets {
        let wanted = base32_lower()
            .decode(reference.secret_id.as_bytes())
            .unwrap_or_default();
        if let Some(secret) = secrets.iter().find(|secret| secret.id == wanted) {
            reference.secret_name.clone_from(&secret.name);
        }
    }
}

fn spread_preference(label: &str) -> PlacementPreference {
    let spread_descriptor = format!("node.labels.{label}");
    PlacementPreference {
        spread: SpreadPreference { spread_descriptor },
    }
}

fn volume_mount(mount: &wire::VolumeMount) -> Mount {
    let wire::VolumeMount {
        source,
        path,
        read_only,
        no_copy: _,
    } = mount;
    Mount {
        kind: "volume",
        source: Some(source.clone()),
        target: path.clone(),
        read_only: Some(*read_only),
        tmpfs_options: None,
    }
}

fn tmpfs_mount(mount: &wire::TmpfsMount) -> Mount {
    let wire::TmpfsMount { path, size_bytes } = mount;
    Mount {
        kind: "tmpfs",
        source: None,
        target: path.clone(),
        read_only: None,
        tmpfs_options: Some(TmpfsOptions {
            size_bytes: *size_bytes,
        }),
    }
}

fn bind_mount(mount: &wire::BindMount) -> Mount {
    let wire::BindMount {
        source,
        path,
        read_only,
    } = mount;
    Mount {
        kind: "bind",
        source: Some(source.clone()),
        target: path.clone(),
        read_only: Some(*read_only),
        tmpfs_options: None,
    }
}

/// Converts a mounted secret. Returns `None` for the TLS certificate of a published port, which is not mounted.
fn secret_reference(secret: &wire::SecretReference) -> Option<SecretReference> {
    let wire::SecretReference {
        secret_id,
        name,
        tls_port,
        path,
        owner,
        // Only requests use this field.
        source: _,
    } = secret;
    (*tls_port == 0).then(|| SecretReference {
        file: file_target(path, name, *owner),
        secret_id: id(secret_id),
        secret_name: name.clone(),
    })
}

fn config_reference(config: &wire::ConfigReference) -> ConfigReference {
    let wire::ConfigReference {
        config_id,
        name,
        path,
        owner,
        // In Docker's API, templating is a property of the config itself.
        template: _,
    } = config;
    ConfigReference {
        file: file_target(path, name, *owner),
        config_id: id(config_id),
        config_name: name.clone(),
    }
}

fn file_target(path: &str, name: &str, owner: Option<wire::FileOwner>) -> SecretOrConfigFile {
    let wire::FileOwner { uid, gid, mode } = owner.unwrap_or(wire::FileOwner {
        uid: 0,
        gid: 0,
        mode: DEFAULT_FILE_MODE,
    });
    SecretOrConfigFile {
        name: if path.is_empty() { name } else { path }.to_owned(),
        uid: uid.to_string(),
        gid: gid.to_string(),
        mode,
    }
}

fn health_config(check: &wire::HealthCheck) -> HealthConfig {
    let wire::HealthCheck {
        interval_ms,
        timeout_ms,
        retries,
        start_period_ms,
        start_interval_ms,
        // `docker_test` converts these.
        none: _,
        command: _,
        // Docker has no HTTP or TCP checks.
        http: _,
        tcp_port: _,
    } = check;
    HealthConfig {
        test: check.docker_test(),
        interval: interval_ms * NANOS_PER_MILLI,
        timeout: timeout_ms * NANOS_PER_MILLI,
        start_period: start_period_ms * NANOS_PER_MILLI,
        start_interval: start_interval_ms * NANOS_PER_MILLI,
        retries: *retries,
    }
}

fn task_resources(resources: wire::Resources, generic: Option<&[wire::GenericResource]>) -> ResourceAmounts {
    let wire::Resources {
        cpu_millis,
        memory_bytes,
        pids,
    } = resources;
    ResourceAmounts {
        nano_cpus: cpu_millis * NANOS_PER_MILLI,
        memory_bytes,
        pids: Some(pids),
        generic_resources: generic.map(generic_resources),
    }
}

fn restart_policy(policy: wire::RestartPolicy) -> RestartPolicy {
    let wire::RestartPolicy {
        delay_ms,
        max_attempts,
        window_ms,
        // Read below through its typed accessor.
        condition: _,
        // Docker has no equivalent.
        once: _,
        lost_after_ms: _,
    } = policy;
    RestartPolicy {
        condition: match policy.condition() {
            wire::RestartCondition::None => "none",
            wire::RestartCondition::OnFailure => "on-failure",
            wire::RestartCondition::Any | wire::RestartCondition::Unspecified => "any",
        },
        delay: delay_ms * NANOS_PER_MILLI,
        max_attempts,
        window: window_ms * NANOS_PER_MILLI,
    }
}

fn network_attachment(network: &wire::NetworkMember) -> NetworkAttachmentConfig {
    let wire::NetworkMember {
        network_id,
        aliases,
        // Docker refers to the network by ID.
        name: _,
        // Docker has no equivalent.
        optional: _,
        create: _,
    } = network;
    NetworkAttachmentConfig {
        target: id(network_id),
        aliases: aliases.clone(),
    }
}

fn update_config(policy: wire::UpdatePolicy) -> UpdateConfig {
    let wire::UpdatePolicy {
        parallelism,
        monitor_ms,
        delay_ms,
        start_first,
        max_failure_permille,
        // Read below through its typed accessor.
        failure_action: _,
    } = policy;
    UpdateConfig {
        parallelism,
        delay: delay_ms * NANOS_PER_MILLI,
        monitor: monitor_ms * NANOS_PER_MILLI,
        failure_action: match policy.failure_action() {
            wire::FailureAction::Continue => "continue",
            wire::FailureAction::Rollback => "rollback",
            wire::FailureAction::Unspecified => "pause",
        },
        max_failure_ratio: f64::from(max_failure_permille) / 1_000.0,
        order: if start_first { "start-first" } else { "stop-first" },
    }
}

fn port_config(port: &wire::PublishedPort) -> EndpointPortConfig {
    let wire::PublishedPort {
        host,
        target,
        // Read below through `docker_mode` and `protocol`.
        mode: _,
        udp: _,
        // Swarm ports have no listen address.
        address: _,
        address_v6: _,
        assigned: _,
        host_range: _,
    } = port;
    EndpointPortConfig {
        protocol: port.protocol(),
        target_port: *target,
        published_port: *host,
        publish_mode: port.docker_mode(),
    }
}
