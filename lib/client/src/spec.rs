//! Converts a service spec to the JSON that users read and that signers review.

pub mod difference;

use std::collections::BTreeMap;
use std::net::IpAddr;

use bulkhead_compose::value::file::SECRETS_DIR;
use bulkhead_compose::value::keyword::{FAILURE_ACTION, OVERLAP, RESTART_CONDITION, SANDBOX, UPDATE_ORDER};
use bulkhead_compose::value::quantity::{millis_or_never_text, nonzero};
use bulkhead_compose::value::service::{egress_text, extra_host_text};
use bulkhead_proto::constraint;
pub use bulkhead_proto::describe::service_port as format_service_port;
use bulkhead_proto::wire::{
    BackupJob, BackupKind, ConfigReference, FileOwner, HealthCheck, PublishMode, PublishedPort, Schedule,
    SecretReference, ServiceSpec, UpdatePolicy, Upstream,
};
use serde::Serialize;
use serde_json::Value;

use crate::policy_file::PolicyFileEntry;
use crate::text;

/// The JSON representation of a service spec. Values that the cluster fills in are marked as defaults.
#[derive(Debug, Serialize)]
pub struct SpecJson {
    name: String,
    stack: String,
    labels: BTreeMap<String, String>,
    mode: &'static str,
    replicas: u32,
    image: String,
    image_digest: Option<String>,
    command: Vec<String>,
    arguments: Vec<String>,
    /// Each is `NAME=VALUE`.
    environment: Vec<String>,
    user: String,
    sandbox: Option<&'static str>,
    read_only: Option<bool>,
    tmpfs: Vec<TmpfsJson>,
    volumes: Vec<MountJson>,
    bind_mounts: Vec<MountJson>,
    uploads: Vec<UploadJson>,
    secrets: Vec<SecretReferenceJson>,
    configs: Vec<ConfigReferenceJson>,
    health: Option<HealthCheckJson>,
    process: ProcessJson,
    names: NamesJson,
    ports: Vec<PortJson>,
    ingress: Vec<String>,
    upstreams: Vec<String>,
    allow_from: Vec<String>,
    egress: Vec<String>,
    workload_api: bool,
    cluster_api: bool,
    allow_exec: bool,
    policy: Option<AccessPolicyJson>,
    networks: Vec<NetworkMemberJson>,
    host_network: bool,
    endpoint_mode: &'static str,
    constraints: Vec<String>,
    /// The amount of each generic resource, by name.
    resources: BTreeMap<String, u64>,
    platform: Option<String>,
    pull_policy: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    container_labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_concurrent: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    log_driver: Option<&'static str>,
    priority: i32,
    placement: &'static str,
    spread: Vec<String>,
    max_replicas_per_node: Option<u64>,
    reservation: ReservationJson,
    limit: LimitsJson,
    restart: RestartJson,
    schedule: Option<ScheduleJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backup: Option<BackupJobJson>,
    update: UpdateJson,
    rollback: Option<UpdateJson>,
    depends_on: Vec<String>,
    stop_grace_ms: u64,
}

impl From<&ServiceSpec> for SpecJson {
    fn from(spec: &ServiceSpec) -> Self {
        let limit = spec.limit.unwrap_or_default();
        let default_limit = spec.default_limit.unwrap_or_default();
        let reservation = spec.reservation.unwrap_or_default();
        let restart = spec.restart.unwrap_or_default();
        Self {
            name: spec.name.clone(),
            stack: spec.stack.clone(),
            labels: text::labels(&spec.labels),
            mode: if spec.global { "global" } else { "replicated" },
            replicas: spec.replicas,
            image: spec.image_name.clone(),
            image_digest: (!spec.image_digest.is_empty())
                .then(|| format!("sha256:{}", text::hex(&spec.image_digest))),
            command: spec.command.clone(),
            arguments: spec.arguments.clone(),
            environment: spec.environment.clone(),
            user: spec.user.clone(),
            sandbox: (spec.sandbox != 0).then(|| SANDBOX.word(spec.sandbox)),
            read_only: spec.read_only,
            tmpfs: spec
                .tmpfs
                .iter()
                .map(|mount| TmpfsJson {
                    path: mount.path.clone(),
                    size_bytes: mount.size_bytes,
                    mode: mount.mode.map(|mode| format!("{mode:04o}")),
                    uid: (mount.uid != 0).then_some(mount.uid),
                    gid: (mount.gid != 0).then_some(mount.gid),
                    exec: mount.exec,
                })
                .collect(),
            volumes: spec
                .volumes
                .iter()
                .map(|mount| MountJson {
                    source: mount.source.clone(),
                    path: mount.path.clone(),
                    read_only: mount.read_only,
                    no_copy: mount.no_copy,
                })
                .collect(),
            bind_mounts: spec
                .bind_mounts
                .iter()
                .map(|mount| MountJson {
                    source: mount.source.clone(),
                    path: mount.path.clone(),
                    read_only: mount.read_only,
                    no_copy: false,
                })
                .collect(),
            uploads: spec
                .uploads
                .iter()
                .map(|mount| UploadJson {
                    path: mount.path.clone(),
                    read_only: mount.read_only,
                })
                .collect(),
            secrets: spec.secrets.iter().map(secret_json).collect(),
            configs: spec.configs.iter().map(config_json).collect(),
            health: spec.health.as_ref().map(health_json),
            process: process_json(spec),
            names: NamesJson {
                hostname: spec.hostname.clone(),
                domainname: spec.domainname.clone(),
                extra_hosts: spec.extra_hosts.iter().map(extra_host_text).collect(),
                dns: spec.dns.clone(),
                dns_search: spec.dns_search.clone(),
                dns_options: spec.dns_options.clone(),
            },
            ports: spec.ports.iter().map(port_json).collect(),
            ingress: spec.ingress.iter().map(ToString::to_string).collect(),
            upstreams: spec.upstreams.iter().map(upstream_text).collect(),
            allow_from: spec.allow_from.clone(),
            egress: spec.egress.iter().map(egress_text).collect(),
            workload_api: spec.workload_api,
            cluster_api: spec.cluster_api,
            allow_exec: spec.allow_exec,
            policy: spec.policy.as_ref().map(|access| AccessPolicyJson {
                audit: access.audit,
                permissions: access.permissions.iter().map(PolicyFileEntry::of).collect(),
            }),
            networks: spec
                .networks
                .iter()
                .map(|network| NetworkMemberJson {
                    name: network.name.clone(),
                    aliases: network.aliases.clone(),
                })
                .collect(),
            host_network: spec.host_network,
            endpoint_mode: if spec.dns_round_robin { "dnsrr" } else { "vip" },
            constraints: spec.constraints.iter().map(constraint::text).collect(),
            resources: spec
                .resources
                .iter()
                .map(|resource| (resource.name.clone(), resource.amount))
                .collect(),
            platform: (!spec.platform.is_empty()).then(|| spec.platform.clone()),
            container_labels: text::labels(&spec.container_labels),
            max_concurrent: spec.job.map(|job| job.max_concurrent),
            log_driver: spec.discard_logs.then_some("none"),
            pull_policy: (!spec.pull_policy.is_empty()).then(|| spec.pull_policy.clone()),
            priority: spec.priority,
            placement: if spec.pack { "pack" } else { "spread" },
            spread: spec.spread.clone(),
            max_replicas_per_node: nonzero(spec.max_replicas_per_node),
            reservation: ReservationJson {
                cpu_millis: reservation.cpu_millis,
                memory_bytes: reservation.memory_bytes,
            },
            limit: LimitsJson {
                cpu_millis: limit.cpu_millis,
                memory_bytes: DefaultedLimit::new(limit.memory_bytes, default_limit.memory_bytes),
                pids: DefaultedLimit::new(limit.pids.into(), default_limit.pids.into()),
            },
            restart: RestartJson {
                condition: RESTART_CONDITION.word(restart.condition),
                delay_ms: restart.delay_ms,
                max_attempts: restart.max_attempts,
                window_ms: restart.window_ms,
                lost_after: restart.lost_after_ms.map(millis_or_never_text),
                at_most_once: restart.once,
                is_job: restart.is_job,
            },
            schedule: spec.schedule.as_ref().map(schedule_json),
            backup: spec.backup.as_ref().map(backup_json),
            update: update_json(spec.update.unwrap_or_default()),
            rollback: spec.rollback.map(update_json),
            depends_on: spec
                .depends_on
                .iter()
                .map(|dependency| dependency.service.clone())
                .collect(),
            stop_grace_ms: spec.stop_grace_ms,
        }
    }
}

/// Returns a spec's [`SpecJson`] as a tree, in which two specs can be compared field by field.
pub fn spec_json(spec: &ServiceSpec) -> Value {
    serde_json::to_value(SpecJson::from(spec)).expect("all keys are strings")
}

#[derive(Debug, Serialize)]
struct TmpfsJson {
    path: String,
    size_bytes: u64,
    /// In octal.
    #[serde(skip_serializing_if = "Option::is_none")]
    mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    uid: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gid: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    exec: bool,
}

/// A volume or a bind mount.
#[derive(Debug, Serialize)]
struct MountJson {
    source: String,
    path: String,
    read_only: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    no_copy: bool,
}

#[derive(Debug, Serialize)]
struct UploadJson {
    path: String,
    read_only: bool,
}

/// The host names and DNS settings of a task.
#[derive(Debug, Serialize)]
struct NamesJson {
    hostname: String,
    domainname: String,
    /// Each is `NAME=ADDRESS`.
    extra_hosts: Vec<String>,
    dns: Vec<String>,
    dns_search: Vec<String>,
    dns_options: Vec<String>,
}

#[derive(Debug, Serialize)]
struct AccessPolicyJson {
    audit: bool,
    permissions: Vec<PolicyFileEntry>,
}

#[derive(Debug, Serialize)]
struct NetworkMemberJson {
    name: String,
    aliases: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ReservationJson {
    /// Thousandths of a CPU.
    cpu_millis: u64,
    memory_bytes: u64,
}

#[derive(Debug, Serialize)]
struct LimitsJson {
    /// Thousandths of a CPU.
    cpu_millis: u64,
    memory_bytes: DefaultedLimit,
    pids: DefaultedLimit,
}

/// A limit that the cluster fills in if the spec does not set it.
#[derive(Debug, Serialize)]
struct DefaultedLimit {
    value: Option<u64>,
    /// Whether `value` is the cluster's default.
    default: bool,
}

impl DefaultedLimit {
    fn new(value: u64, default: u64) -> Self {
        Self {
            value: nonzero(value).or(nonzero(default)),
            default: value == 0,
        }
    }
}

#[derive(Debug, Serialize)]
struct RestartJson {
    condition: &'static str,
    delay_ms: u64,
    max_attempts: u32,
    window_ms: u64,
    /// A duration as text, or `never`.
    lost_after: Option<String>,
    at_most_once: bool,
    /// Whether the service has a job mode, if that is stored.
    is_job: Option<bool>,
}

#[derive(Debug, Serialize)]
struct ProcessJson {
    working_dir: String,
    /// A signal number.
    stop_signal: Option<u64>,
    init: bool,
    tty: bool,
    stdin_open: bool,
    groups: Vec<String>,
    ulimits: Vec<UlimitJson>,
    sysctls: BTreeMap<String, String>,
    shm_bytes: Option<u64>,
    cap_add: Vec<String>,
    cap_drop: Vec<String>,
}

/// A resource limit of the process. A null bound is unlimited.
#[derive(Debug, Serialize)]
struct UlimitJson {
    name: String,
    soft: Option<u64>,
    hard: Option<u64>,
}

fn process_json(spec: &ServiceSpec) -> ProcessJson {
    let bound = |limit: u64| (limit != u64::MAX).then_some(limit);
    ProcessJson {
        working_dir: spec.working_dir.clone(),
        stop_signal: nonzero(spec.stop_signal),
        init: spec.init,
        tty: spec.tty,
        stdin_open: spec.open_stdin,
        groups: spec.groups.clone(),
        ulimits: spec
            .ulimits
            .iter()
            .map(|ulimit| UlimitJson {
                name: ulimit.name.clone(),
                soft: bound(ulimit.soft),
                hard: bound(ulimit.hard),
            })
            .collect(),
        sysctls: spec
            .sysctls
            .iter()
            .map(|sysctl| (sysctl.name.clone(), sysctl.value.clone()))
            .collect(),
        shm_bytes: nonzero(spec.shm_bytes),
        cap_add: spec.capabilities_added.clone(),
        cap_drop: spec.capabilities_dropped.clone(),
    }
}

#[derive(Debug, Serialize)]
struct ScheduleJson {
    /// A cron expression.
    times: String,
    overlap: &'static str,
    deadline_ms: u64,
}

fn schedule_json(schedule: &Schedule) -> ScheduleJson {
    ScheduleJson {
        times: schedule.cron.clone(),
        overlap: OVERLAP.word(schedule.overlap),
        deadline_ms: schedule.deadline_ms,
    }
}

#[derive(Debug, Serialize)]
struct BackupJobJson {
    kind: &'static str,
    repository: String,
    volume: String,
    keep: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    avoids_volume_node: bool,
}

fn backup_json(job: &BackupJob) -> BackupJobJson {
    BackupJobJson {
        kind: match job.kind() {
            BackupKind::Unspecified => "unknown",
            BackupKind::Volume => "volume",
            BackupKind::Cluster => "cluster",
            BackupKind::Prune => "prune",
        },
        repository: job.repository.clone(),
        volume: job.volume.clone(),
        keep: nonzero(job.keep_ms).map(crate::backup::describe_keep),
        avoids_volume_node: job.avoids_volume_node,
    }
}

/// The policy of an update or a rollback.
#[derive(Debug, Serialize)]
struct UpdateJson {
    /// 0 if it is unset, as is `monitor_ms`.
    parallelism: u32,
    monitor_ms: u64,
    delay_ms: u64,
    failure_action: &'static str,
    order: &'static str,
    /// From 0 to 1.
    max_failure_ratio: f64,
}

fn update_json(update: UpdatePolicy) -> UpdateJson {
    UpdateJson {
        parallelism: update.parallelism,
        monitor_ms: update.monitor_ms,
        delay_ms: update.delay_ms,
        failure_action: FAILURE_ACTION.word(update.failure_action),
        order: UPDATE_ORDER.word(update.start_first.into()),
        max_failure_ratio: f64::from(update.max_failure_permille) / 1_000.0,
    }
}

#[derive(Debug, Serialize)]
struct PortJson {
    host: u32,
    /// The range that the managers may choose `host` from, if it is theirs to choose.
    #[serde(skip_serializing_if = "Option::is_none")]
    assigned_from: Option<String>,
    target: u32,
    mode: &'static str,
    protocol: &'static str,
    address: Option<IpAddr>,
}

fn port_json(port: &PublishedPort) -> PortJson {
    let mode = match port.mode() {
        PublishMode::Unspecified => "every-worker",
        PublishMode::Host => "host",
    };
    PortJson {
        host: port.host,
        assigned_from: port.is_assigned().then(|| port.assignable_range().to_string()),
        target: port.target,
        mode,
        protocol: port.protocol(),
        address: port.listen_address(),
    }
}

/// The JSON representation of a health check. Unset values are null.
#[derive(Debug, Serialize)]
pub struct HealthCheckJson {
    none: bool,
    command: Vec<String>,
    http: Option<HttpCheckJson>,
    /// The port of a TCP check.
    tcp: Option<u64>,
    interval_ms: Option<u64>,
    timeout_ms: Option<u64>,
    retries: Option<u64>,
    start_period_ms: Option<u64>,
    start_interval_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct HttpCheckJson {
    port: u32,
    path: String,
}

/// Returns a health check's JSON representation.
pub fn health_json(check: &HealthCheck) -> HealthCheckJson {
    HealthCheckJson {
        none: check.none,
        command: check.command.clone(),
        http: check.http.as_ref().map(|http| HttpCheckJson {
            port: http.port,
            path: http.path.clone(),
        }),
        tcp: nonzero(check.tcp_port),
        interval_ms: nonzero(check.interval_ms),
        timeout_ms: nonzero(check.timeout_ms),
        retries: nonzero(check.retries),
        start_period_ms: nonzero(check.start_period_ms),
        start_interval_ms: nonzero(check.start_interval_ms),
    }
}

/// A secret of a service. Either `tls_port` or `path` is null.
#[derive(Debug, Serialize)]
struct SecretReferenceJson {
    name: String,
    id: String,
    tls_port: Option<u64>,
    path: Option<String>,
    owner: Option<FileOwnerJson>,
}

fn secret_json(reference: &SecretReference) -> SecretReferenceJson {
    let path = match reference.path.as_str() {
        "" => format!("{SECRETS_DIR}{}", reference.name),
        path => path.to_owned(),
    };
    SecretReferenceJson {
        name: reference.name.clone(),
        id: text::id(&reference.secret_id),
        tls_port: nonzero(reference.tls_port),
        path: (reference.tls_port == 0).then_some(path),
        owner: reference.owner.map(owner_json),
    }
}

#[derive(Debug, Serialize)]
struct ConfigReferenceJson {
    name: String,
    id: String,
    path: String,
    owner: Option<FileOwnerJson>,
}

fn config_json(reference: &ConfigReference) -> ConfigReferenceJson {
    ConfigReferenceJson {
        name: reference.name.clone(),
        id: text::id(&reference.config_id),
        path: reference.path.clone(),
        owner: reference.owner.map(owner_json),
    }
}

#[derive(Debug, Serialize)]
struct FileOwnerJson {
    uid: u32,
    gid: u32,
    /// Octal, such as `0444`.
    mode: String,
}

fn owner_json(file_owner: FileOwner) -> FileOwnerJson {
    FileOwnerJson {
        uid: file_owner.uid,
        gid: file_owner.gid,
        mode: format!("{:04o}", file_owner.mode),
    }
}

/// Formats an upstream with its alias: `database=db:5432`.
pub fn upstream_text(upstream: &Upstream) -> String {
    match upstream.alias.as_str() {
        "" => format_service_port(&upstream.service, upstream.port),
        alias => format!(
            "{alias}={}",
            format_service_port(&upstream.service, upstream.port)
        ),
    }
}
