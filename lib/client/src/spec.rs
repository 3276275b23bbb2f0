//! Converts a service spec to the JSON that users read and that signers review.

pub mod difference;

use bulkhead_compose::value::file::SECRETS_DIR;
use bulkhead_compose::value::keyword::{FAILURE_ACTION, OVERLAP, RESTART_CONDITION, SANDBOX, UPDATE_ORDER};
use bulkhead_compose::value::quantity::{millis_or_never_text, nonzero};
use bulkhead_compose::value::service::{egress_text, extra_host_text};
use bulkhead_proto::constraint;
pub use bulkhead_proto::describe::service_port as format_service_port;
use bulkhead_proto::wire::{
    ConfigReference, FileOwner, HealthCheck, PublishMode, PublishedPort, Schedule, SecretReference,
    ServiceSpec, UpdatePolicy, Upstream,
};
use serde_json::{Value, json};

use super::policy_file;
use crate::text;

/// Returns a spec's JSON representation. Values that the cluster fills in are marked as defaults.
pub fn spec_json(spec: &ServiceSpec) -> Value {
    let limit = spec.limit.unwrap_or_default();
    let default_limit = spec.default_limit.unwrap_or_default();
    let reservation = spec.reservation.unwrap_or_default();
    let restart = spec.restart.unwrap_or_default();
    let or_default = |value: u64, default: u64| match value {
        0 => json!({ "value": nonzero(default), "default": true }),
        value => json!({ "value": value, "default": false }),
    };
    let bound = |limit: u64| (limit != u64::MAX).then_some(limit);
    // The object is built in two halves, because `json!` cannot take more keys.
    let mut all = json!({
        "name": spec.name,
        "stack": spec.stack,
        "labels": text::labels(&spec.labels),
        "mode": if spec.global { "global" } else { "replicated" },
        "replicas": spec.replicas,
        "image": spec.image_name,
        "image_digest": (!spec.image_digest.is_empty())
            .then(|| format!("sha256:{}", text::hex(&spec.image_digest))),
        "command": spec.command,
        "arguments": spec.arguments,
        "environment": spec.environment,
        "user": spec.user,
        "sandbox": (spec.sandbox != 0).then(|| SANDBOX.word(spec.sandbox)),
        "read_only": spec.read_only,
        "tmpfs": list(&spec.tmpfs, |mount| json!({ "path": mount.path, "size_bytes": mount.size_bytes })),
        "volumes": list(&spec.volumes, |mount| json!({ "source": mount.source, "path": mount.path, "read_only": mount.read_only })),
        "bind_mounts": list(&spec.bind_mounts, |mount| json!({ "source": mount.source, "path": mount.path, "read_only": mount.read_only })),
        "uploads": list(&spec.uploads, |mount| json!({ "path": mount.path, "read_only": mount.read_only })),
        "secrets": list(&spec.secrets, secret_json),
        "configs": list(&spec.configs, config_json),
        "health": spec.health.as_ref().map(health_json),
        "process": {
            "working_dir": spec.working_dir,
            "stop_signal": nonzero(spec.stop_signal),
            "init": spec.init,
            "groups": spec.groups,
            "ulimits": list(&spec.ulimits, |ulimit| json!({ "name": ulimit.name, "soft": bound(ulimit.soft), "hard": bound(ulimit.hard) })),
            "sysctls": spec.sysctls.iter().map(|sysctl| (&*sysctl.name, &*sysctl.value)).collect::<Value>(),
            "shm_bytes": nonzero(spec.shm_bytes),
            "cap_add": spec.capabilities_added,
            "cap_drop": spec.capabilities_dropped,
        },
    });
    let second_half = json!({
        "ports": list(&spec.ports, port_json),
        "upstreams": list(&spec.upstreams, upstream_text),
        "allow_from": spec.allow_from,
        "egress": list(&spec.egress, egress_text),
        "workload_api": spec.workload_api,
        "cluster_api": spec.cluster_api,
        "allow_exec": spec.allow_exec,
        "policy": spec.policy.as_ref().map(|access| json!({ "audit": access.audit, "permissions": policy_file::json(&access.permissions) })),
        "networks": list(&spec.networks, |network| json!({ "name": network.name, "aliases": network.aliases })),
        "host_network": spec.host_network,
        "constraints": list(&spec.constraints, constraint::text),
        "resources": spec.resources.iter().map(|resource| (&*resource.name, resource.amount)).collect::<Value>(),
        "platform": (!spec.platform.is_empty()).then_some(&spec.platform),
        "pull_policy": (!spec.pull_policy.is_empty()).then_some(&spec.pull_policy),
        "priority": spec.priority,
        "placement": if spec.pack { "pack" } else { "spread" },
        "spread": spec.spread,
        "max_replicas_per_node": nonzero(spec.max_replicas_per_node),
        "reservation": { "cpu_millis": reservation.cpu_millis, "memory_bytes": reservation.memory_bytes },
        "limit": {
            "cpu_millis": limit.cpu_millis,
            "memory_bytes": or_default(limit.memory_bytes, default_limit.memory_bytes),
            "pids": or_default(limit.pids.into(), default_limit.pids.into()),
        },
        "restart": {
            "condition": RESTART_CONDITION.word(restart.condition),
            "delay_ms": restart.delay_ms,
            "max_attempts": restart.max_attempts,
            "window_ms": restart.window_ms,
            "lost_after": restart.lost_after_ms.map(millis_or_never_text),
            "at_most_once": restart.once,
        },
        "schedule": spec.schedule.as_ref().map(schedule_json),
        "update": update_json(spec.update.unwrap_or_default()),
        "rollback": spec.rollback.map(update_json),
        "depends_on": list(&spec.depends_on, |dependency| dependency.service.clone()),
        "stop_grace_ms": spec.stop_grace_ms,
    });
    all["names"] = json!({
        "hostname": spec.hostname,
        "domainname": spec.domainname,
        "extra_hosts": list(&spec.extra_hosts, extra_host_text),
        "dns": spec.dns,
        "dns_search": spec.dns_search,
        "dns_options": spec.dns_options,
    });
    for (key, value) in second_half.as_object().into_iter().flatten() {
        all[key] = value.clone();
    }
    all
}

fn list<T, V: Into<Value>>(all: &[T], one: impl Fn(&T) -> V) -> Value {
    all.iter().map(one).collect()
}

fn schedule_json(schedule: &Schedule) -> Value {
    json!({ "times": schedule.cron, "overlap": OVERLAP.word(schedule.overlap), "deadline_ms": schedule.deadline_ms })
}

fn update_json(update: UpdatePolicy) -> Value {
    json!({
        "parallelism": update.parallelism,
        "monitor_ms": update.monitor_ms,
        "delay_ms": update.delay_ms,
        "failure_action": FAILURE_ACTION.word(update.failure_action),
        "order": UPDATE_ORDER.word(update.start_first.into()),
        "max_failure_ratio": f64::from(update.max_failure_permille) / 1_000.0,
    })
}

fn port_json(port: &PublishedPort) -> Value {
    let mode = match port.mode() {
        PublishMode::Unspecified => "every-worker",
        PublishMode::Host => "host",
    };
    json!({ "host": port.host, "target": port.target, "mode": mode, "protocol": port.protocol(), "address": port.listen_address() })
}

/// Returns a health check's JSON representation. Unset values are null.
pub fn health_json(check: &HealthCheck) -> Value {
    json!({
        "none": check.none,
        "command": check.command,
        "http": check.http.as_ref().map(|http| json!({ "port": http.port, "path": http.path })),
        "tcp": nonzero(check.tcp_port),
        "interval_ms": nonzero(check.interval_ms),
        "timeout_ms": nonzero(check.timeout_ms),
        "retries": nonzero(check.retries),
        "start_period_ms": nonzero(check.start_period_ms),
        "start_interval_ms": nonzero(check.start_interval_ms),
    })
}

/// Returns the JSON representation of a secret reference.
fn secret_json(reference: &SecretReference) -> Value {
    let path = match reference.path.as_str() {
        "" => format!("{SECRETS_DIR}{}", reference.name),
        path => path.to_owned(),
    };
    json!({
        "name": reference.name, "id": text::id(&reference.secret_id), "tls_port": (reference.tls_port > 0).then_some(reference.tls_port),
        "path": (reference.tls_port == 0).then_some(path), "owner": reference.owner.map(owner_json),
    })
}

/// Returns the JSON representation of a config reference.
fn config_json(reference: &ConfigReference) -> Value {
    json!({ "name": reference.name, "id": text::id(&reference.config_id), "path": reference.path, "owner": reference.owner.map(owner_json) })
}

fn owner_json(file_owner: FileOwner) -> Value {
    json!({ "uid": file_owner.uid, "gid": file_owner.gid, "mode": format!("{:04o}", file_owner.mode) })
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
