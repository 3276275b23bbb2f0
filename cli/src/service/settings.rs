//! The settings that `service create` and `service update` share: their flags, how each changes a spec, and how `inspect` and `diff`
//! show a spec.
//!
//! A new setting gets its flag in one of the groups, a line in that group's `apply`, and a line in [`json`]. A flag that is left out
//! keeps what the spec has.

use bulkhead_proto::wire::{
    GenericResource, HealthCheck, HttpCheck, PublishMode, PublishedPort, RestartCondition, Schedule,
    ServiceSpec, Sysctl, Ulimit, UpdatePolicy,
};
use bulkhead_proto::{constraint, limits};
use clap::Args;
use serde_json::{Value, json};

use super::{given, value};
use crate::field::{FAILURE_ACTION, OVERLAP, RESTART_CONDITION, SANDBOX, UPDATE_ORDER, flag};
use crate::output::text;
use crate::policy;
use crate::quantity::{above_0, cpus, millis, size};

/// All groups of settings.
#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Runs the program as USER[:GROUP], by name or number. An empty value goes back to the image's user
    #[arg(short, long)]
    user: Option<String>,
    /// What the program may do inside its sandbox: 'baseline' lets root give files to other users and become one of them, as
    /// start scripts of databases and web servers do; 'restricted' allows neither [default: 'baseline' if the image
    /// starts as root, else 'restricted']
    #[arg(long, value_name = "restricted|baseline", value_parser = SANDBOX.parser())]
    sandbox: Option<i32>,
    /// Whether only volumes, --tmpfs, /tmp and /dev/shm can be written. If false, what is written elsewhere is kept in memory, and lost
    /// when the task ends [default: true, except in the sandbox 'baseline']
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only: Option<bool>,
    #[command(flatten)]
    rollout: Rollout,
    #[command(flatten)]
    needs: Needs,
    #[command(flatten)]
    health: Health,
    #[command(flatten)]
    process: Process,
}

impl Settings {
    /// Changes a spec as the flags say.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        if let Some(user) = &self.user {
            spec.user.clone_from(user);
        }
        spec.sandbox = self.sandbox.unwrap_or(spec.sandbox);
        spec.read_only = self.read_only.or(spec.read_only);
        self.rollout.apply(spec);
        self.needs.apply(spec);
        self.health.apply(spec);
        self.process.apply(spec);
    }
}

/// When tasks are started again, how an update replaces them, and where they run.
#[derive(Debug, Args)]
#[command(next_help_heading = "Restarts and updates")]
struct Rollout {
    /// When an ended task is started again
    #[arg(long, value_name = "none|on-failure|any", value_parser = RESTART_CONDITION.parser())]
    restart_condition: Option<i32>,
    /// How long after the end of a task the next one is started
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    restart_delay: Option<u64>,
    /// How often a task is started again at most; 0: no limit
    #[arg(long, value_name = "COUNT")]
    restart_max_attempts: Option<u32>,
    /// Resets the count of restarts once a task has run for this long
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    restart_window: Option<u64>,
    /// Does not replace a task that the cluster stopped or whose node was lost. Together with --restart-condition none, no work is begun twice;
    /// without this flag, work is done at least once
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    at_most_once: Option<bool>,
    /// Runs the service as a job at these times: minute, hour, day, month, day of the week and a time zone, like '0 3 * * * Europe/Berlin'.
    /// 'service restart' runs it once more; '' takes the schedule away
    #[arg(long, value_name = "TIMES")]
    schedule: Option<String>,
    /// What happens when a run is due while the previous run is still going
    #[arg(long, value_name = "skip|wait|replace", value_parser = OVERLAP.parser())]
    schedule_overlap: Option<i32>,
    /// Skips a run that could not begin within this time
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    schedule_deadline: Option<u64>,
    /// Spreads replicas over the values that nodes have for this label, like zone
    #[arg(long, value_name = "LABEL", value_delimiter = ',', value_parser = value::spread)]
    spread: Option<Vec<String>>,
    /// How long a task may take to stop
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    stop_grace_period: Option<u64>,
    #[command(flatten)]
    update: Forward,
    #[command(flatten)]
    back: Back,
    /// Replicas on one node at most; 0: any number
    #[arg(long, value_name = "COUNT", visible_alias = "max-per-node")]
    replicas_max_per_node: Option<u32>,
}

impl Rollout {
    fn apply(&self, spec: &mut ServiceSpec) {
        let restart = spec.restart.get_or_insert_default();
        restart.condition = self.restart_condition.unwrap_or(restart.condition);
        restart.delay_ms = self.restart_delay.unwrap_or(restart.delay_ms);
        restart.max_attempts = self.restart_max_attempts.unwrap_or(restart.max_attempts);
        restart.window_ms = self.restart_window.unwrap_or(restart.window_ms);
        restart.once = self.at_most_once.unwrap_or(restart.once);
        if let Some(cron) = &self.schedule {
            if spec.schedule.is_none() && self.restart_condition.is_none() {
                restart.condition = RestartCondition::OnFailure.into(); // it is done when it ends well
            }
            let known = spec.schedule.take().unwrap_or_default();
            let cron = cron.clone();
            spec.schedule = (!cron.is_empty()).then_some(Schedule { cron, ..known });
        }
        if let Some(schedule) = &mut spec.schedule {
            schedule.overlap = self.schedule_overlap.unwrap_or(schedule.overlap);
            schedule.deadline_ms = self.schedule_deadline.unwrap_or(schedule.deadline_ms);
        }
        if let Some(spread) = &self.spread {
            spec.spread.clone_from(spread);
        }
        spec.stop_grace_ms = self.stop_grace_period.map_or(spec.stop_grace_ms, said);
        self.update.apply(spec.update.get_or_insert_default());
        if let Some(back) = self.back.said() {
            back.apply(spec.rollback.get_or_insert(spec.update.unwrap_or_default()));
        }
        spec.most_per_node = self.replicas_max_per_node.unwrap_or(spec.most_per_node);
    }
}

/// How an update replaces the tasks.
#[derive(Debug, Default, PartialEq, Args)]
struct Forward {
    /// Replicas that an update replaces at once
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    update_parallelism: Option<u32>,
    /// How long an update waits between two batches of replicas
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    update_delay: Option<u64>,
    /// How long a new replica has to stay up before the next one is replaced
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    update_monitor: Option<u64>,
    /// Whether the new replica runs before the old one ends. With a writable volume or --replicas-max-per-node, the old one
    /// always ends first
    #[arg(long, value_name = "stop-first|start-first", value_parser = UPDATE_ORDER.parser())]
    update_order: Option<i32>,
    /// What an update does when a new replica does not stay up
    #[arg(long, value_name = "pause|continue|rollback", value_parser = FAILURE_ACTION.parser())]
    update_failure_action: Option<i32>,
    /// Which share of the replicas may fail before the update does, from 0 to 1
    #[arg(long, value_name = "RATIO", value_parser = value::ratio)]
    update_max_failure_ratio: Option<u32>,
}

impl Forward {
    fn apply(&self, policy: &mut UpdatePolicy) {
        policy.parallelism = self.update_parallelism.unwrap_or(policy.parallelism);
        policy.delay_ms = self.update_delay.unwrap_or(policy.delay_ms);
        policy.monitor_ms = self.update_monitor.map_or(policy.monitor_ms, said);
        policy.start_first = self.update_order.map_or(policy.start_first, |it| it != 0);
        policy.failure_action = self.update_failure_action.unwrap_or(policy.failure_action);
        policy.tolerated = self.update_max_failure_ratio.unwrap_or(policy.tolerated);
    }
}

/// How a rollback replaces the tasks.
#[derive(Debug, Args)]
struct Back {
    /// Replicas that a rollback replaces at once [default for every --rollback flag: as for updates]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    rollback_parallelism: Option<u32>,
    /// How long a rollback waits between two batches of replicas
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    rollback_delay: Option<u64>,
    /// How long a replica has to stay up in a rollback
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    rollback_monitor: Option<u64>,
    /// Whether a rollback starts the old version before the new one ends
    #[arg(long, value_name = "stop-first|start-first", value_parser = UPDATE_ORDER.parser())]
    rollback_order: Option<i32>,
    /// What a rollback does when a replica does not stay up
    #[arg(long, value_name = "pause|continue", value_parser = FAILURE_ACTION.parser())]
    rollback_failure_action: Option<i32>,
    /// Which share of the replicas may fail in a rollback
    #[arg(long, value_name = "RATIO", value_parser = value::ratio)]
    rollback_max_failure_ratio: Option<u32>,
}

impl Back {
    /// The same as if it were said of an update; nothing where nothing was said.
    fn said(&self) -> Option<Forward> {
        let said = Forward {
            update_parallelism: self.rollback_parallelism,
            update_delay: self.rollback_delay,
            update_monitor: self.rollback_monitor,
            update_order: self.rollback_order,
            update_failure_action: self.rollback_failure_action,
            update_max_failure_ratio: self.rollback_max_failure_ratio,
        };
        Some(said).filter(|it| *it != Forward::default())
    }
}

/// A spec has 0 for the default time, so a time of 0 on the command line is stored as 1 ms.
fn said(time: u64) -> u64 {
    time.max(1)
}

/// What tasks need of a node, and how much of it they may use.
#[derive(Debug, Args)]
#[command(next_help_heading = "What tasks need of a node, and may use")]
struct Needs {
    /// CPUs that a node must have free, like 0.5
    #[arg(long, value_name = "CPUS", value_parser = flag(cpus))]
    reserve_cpu: Option<u64>,
    /// Memory that a node must have free, like 256m
    #[arg(long, value_name = "SIZE", value_parser = flag(size))]
    reserve_memory: Option<u64>,
    /// CPUs that a task may use, like 0.5
    #[arg(long, value_name = "CPUS", value_parser = flag(cpus))]
    limit_cpu: Option<u64>,
    /// Memory that a task may use, like 256m
    #[arg(long, value_name = "SIZE", value_parser = flag(size))]
    limit_memory: Option<u64>,
    /// Processes that a task may have
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    limit_pids: Option<u32>,
    /// A generic resource that each task needs, like gpu=1 or licence=1; a count of 0 removes it. A node's administrator declares how many it has
    #[arg(long, value_name = "NAME=COUNT", value_parser = value::resource, visible_alias = "generic-resource")]
    resource: Vec<GenericResource>,
    /// The priority, from -1000 to 1000 [default: 0]. If no node has room, tasks of services with a lower priority are stopped to make room
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true, value_parser = clap::value_parser!(i32).range(-1_000..=1_000))]
    priority: Option<i32>,
    /// Whether its replicas fill nodes up one after the other, in place of being spread over all
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pack: Option<bool>,
    /// Whether its programs are in the network of their host, which needs an offer of the host and a grant. The service then has no networks, ports
    /// or calls in the cluster
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    host_network: Option<bool>,
}

impl Needs {
    fn apply(&self, spec: &mut ServiceSpec) {
        let reserved = spec.reservation.get_or_insert_default();
        reserved.cpu_millis = self.reserve_cpu.unwrap_or(reserved.cpu_millis);
        reserved.memory_bytes = self.reserve_memory.unwrap_or(reserved.memory_bytes);
        let limit = spec.limit.get_or_insert_default();
        limit.cpu_millis = self.limit_cpu.unwrap_or(limit.cpu_millis);
        limit.memory_bytes = self.limit_memory.unwrap_or(limit.memory_bytes);
        limit.pids = self.limit_pids.unwrap_or(limit.pids);
        for resource in &self.resource {
            spec.resources.retain(|it| it.name != resource.name);
            spec.resources
                .extend((resource.amount > 0).then(|| resource.clone()));
        }
        spec.priority = self.priority.unwrap_or(spec.priority);
        spec.pack = self.pack.unwrap_or(spec.pack);
        spec.host_network = self.host_network.unwrap_or(spec.host_network);
    }
}

/// How the health of tasks is checked. What the flags leave open is taken from the image.
#[derive(Debug, Args)]
#[command(next_help_heading = "Health")]
struct Health {
    /// A command for the image's shell, or a list like ["/app", "check"]; the task is healthy when it exits with 0. Until then the task does
    /// not count as running, and updates and published ports wait for it
    #[arg(long, value_name = "COMMAND", value_parser = value::health_command, group = "probe")]
    health_cmd: Option<value::Command>,
    /// Checks that an HTTP request is answered with 200 to 399, like 8080/ready; the image needs no program for it
    #[arg(long, value_name = "PORT[/PATH]", value_parser = value::health_http, group = "probe")]
    health_http: Option<HttpCheck>,
    /// Checks that a port accepts TCP connections; the image needs no program for it
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u32).range(1..=65_535), group = "probe")]
    health_tcp: Option<u32>,
    /// Turns health checks off, also the image's
    #[arg(long, group = "probe")]
    no_healthcheck: bool,
    /// Time between two checks [default: the image's, else 30s]
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    health_interval: Option<u64>,
    /// How long an answer may take [default: the image's, else 30s]
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    health_timeout: Option<u64>,
    /// Failures in a row after which a task is replaced [default: the image's, else 3]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    health_retries: Option<u32>,
    /// Extra time that a task has to start [default: the image's, else none]
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    health_start_period: Option<u64>,
    /// The longest time between two checks of a task that starts [default: the image's, else 1s]
    #[arg(long, value_name = "DURATION", value_parser = flag(millis))]
    health_start_interval: Option<u64>,
}

impl Health {
    fn apply(&self, spec: &mut ServiceSpec) {
        let before = spec.health.clone().unwrap_or_default();
        let mut check = before.clone();
        let probe = self.health_cmd.is_some() || self.health_http.is_some() || self.health_tcp.is_some();
        if probe || self.no_healthcheck {
            check.none = self.no_healthcheck;
            check.command = self.health_cmd.clone().unwrap_or_default();
            check.http.clone_from(&self.health_http);
            check.tcp_port = self.health_tcp.unwrap_or_default();
        }
        check.interval_ms = self.health_interval.unwrap_or(check.interval_ms);
        check.timeout_ms = self.health_timeout.unwrap_or(check.timeout_ms);
        check.start_period_ms = self.health_start_period.unwrap_or(check.start_period_ms);
        check.start_interval_ms = self.health_start_interval.unwrap_or(check.start_interval_ms);
        check.retries = self.health_retries.unwrap_or(check.retries);
        if check != before {
            spec.health = Some(check);
        }
    }
}

/// How the program is run, with the flags of `docker service create`. A list replaces the list that the spec had.
#[derive(Debug, Args)]
#[command(next_help_heading = "Program")]
struct Process {
    /// The program, in place of the image's entrypoint; the image's command is then ignored, too. Repeat the flag for the first arguments.
    /// An empty value only removes the image's entrypoint
    #[arg(long, value_name = "WORD")]
    entrypoint: Vec<String>,
    /// The working directory, in place of the image's
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// The signal by which a task is asked to end, like SIGINT, in place of the image's
    #[arg(long, value_name = "SIGNAL", value_parser = value::stop_signal)]
    stop_signal: Option<u32>,
    /// Runs an init as process 1, which reaps ended processes and forwards signals
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    init: Option<bool>,
    /// A resource limit, like nofile=1024:2048 or memlock=-1; at most what the node's launcher has
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = value::ulimit)]
    ulimit: Vec<Ulimit>,
    /// A setting of the kernel that a task has for itself, like net.core.somaxconn=1024
    #[arg(long, value_name = "NAME=VALUE", value_parser = value::sysctl)]
    sysctl: Vec<Sysctl>,
    /// Size of /dev/shm, like 256m; it counts towards the task's memory
    #[arg(long, value_name = "SIZE", value_parser = flag(size))]
    shm_size: Option<u64>,
    /// A capability of root in the sandbox 'baseline' besides the usual ones, like NET_RAW
    #[arg(long, value_name = "CAPABILITY", value_parser = value::capability)]
    cap_add: Vec<String>,
    /// Drops one of the usual capabilities of the sandbox 'baseline', or ALL
    #[arg(long, value_name = "CAPABILITY", value_parser = value::capability)]
    cap_drop: Vec<String>,
}

impl Process {
    fn apply(&self, spec: &mut ServiceSpec) {
        match &self.entrypoint[..] {
            [] => {}
            // Without the image's own, the arguments are the whole command.
            [none] if none.is_empty() => spec.command = std::mem::take(&mut spec.arguments),
            words => spec.command = words.to_vec(),
        }
        if let Some(folder) = &self.workdir {
            spec.working_dir.clone_from(folder);
        }
        spec.stop_signal = self.stop_signal.unwrap_or(spec.stop_signal);
        spec.init = self.init.unwrap_or(spec.init);
        spec.shm_bytes = self.shm_size.unwrap_or(spec.shm_bytes);
        replace(&mut spec.ulimits, &self.ulimit);
        replace(&mut spec.sysctls, &self.sysctl);
        replace(&mut spec.capabilities_added, &self.cap_add);
        replace(&mut spec.capabilities_dropped, &self.cap_drop);
    }
}

fn replace<T: Clone>(list: &mut Vec<T>, said: &[T]) {
    if !said.is_empty() {
        *list = said.to_vec();
    }
}

/// A spec as scripts read it. Values that the cluster fills in are marked as defaults.
pub(crate) fn json(spec: &ServiceSpec) -> Value {
    let limit = spec.limit.unwrap_or_default();
    let reservation = spec.reservation.unwrap_or_default();
    let restart = spec.restart.unwrap_or_default();
    let or_default = |value: u64, default: u64| match value {
        0 => json!({ "value": default, "default": true }),
        value => json!({ "value": value, "default": false }),
    };
    let bound = |limit: u64| (limit != u64::MAX).then_some(limit);
    // In two halves, since the macro cannot take more keys.
    let mut all = json!({
        "name": spec.name,
        "stack": spec.stack,
        "labels": text::labels(&spec.labels),
        "mode": if spec.global { "global" } else { "replicated" },
        "replicas": spec.replicas,
        "image": spec.image_name,
        "image_digest": (!spec.image_digest.is_empty())
            .then(|| format!("sha256:{}", crate::node::hex(&spec.image_digest))),
        "command": spec.command,
        "arguments": spec.arguments,
        "environment": spec.environment,
        "user": spec.user,
        "sandbox": (spec.sandbox != 0).then(|| SANDBOX.word(spec.sandbox)),
        "read_only": spec.read_only,
        "tmpfs": list(&spec.tmpfs, |it| json!({ "path": it.path, "size_bytes": it.size_bytes })),
        "volumes": list(&spec.volumes, |it| json!({ "source": it.source, "path": it.path, "read_only": it.read_only })),
        "host_folders": list(&spec.host_folders, |it| json!({ "source": it.source, "path": it.path, "read_only": it.read_only })),
        "secrets": list(&spec.secrets, given::secret_json),
        "configs": list(&spec.configs, given::config_json),
        "health": spec.health.as_ref().map(health_json),
        "process": {
            "working_dir": spec.working_dir,
            "stop_signal": above_0(spec.stop_signal),
            "init": spec.init,
            "ulimits": list(&spec.ulimits, |it| json!({ "name": it.name, "soft": bound(it.soft), "hard": bound(it.hard) })),
            "sysctls": spec.sysctls.iter().map(|it| (&*it.name, &*it.value)).collect::<Value>(),
            "shm_bytes": above_0(spec.shm_bytes),
            "cap_add": spec.capabilities_added,
            "cap_drop": spec.capabilities_dropped,
        },
    });
    let second_half = json!({
        "ports": list(&spec.ports, port_json),
        "calls": list(&spec.calls, value::call_text),
        "allow_from": spec.callers,
        "egress": list(&spec.egress, value::egress_text),
        "workload_api": spec.workload_api,
        "cluster_api": spec.sees_cluster,
        "policy": spec.policy.as_ref().map(|it| json!({ "audit": it.audit, "permissions": policy::json(&it.permissions) })),
        "networks": list(&spec.networks, |it| json!({ "name": it.name, "aliases": it.aliases })),
        "host_network": spec.host_network,
        "constraints": list(&spec.constraints, constraint::text),
        "resources": spec.resources.iter().map(|it| (&*it.name, it.amount)).collect::<Value>(),
        "priority": spec.priority,
        "placement": if spec.pack { "pack" } else { "spread" },
        "spread": spec.spread,
        "max_replicas_per_node": above_0(spec.most_per_node),
        "reservation": { "cpu_millis": reservation.cpu_millis, "memory_bytes": reservation.memory_bytes },
        "limit": {
            "cpu_millis": limit.cpu_millis,
            "memory_bytes": or_default(limit.memory_bytes, limits::TASK_MEMORY_BYTES),
            "pids": or_default(limit.pids.into(), limits::TASK_PIDS.into()),
        },
        "restart": {
            "condition": RESTART_CONDITION.word(restart.condition),
            "delay_ms": restart.delay_ms,
            "max_attempts": restart.max_attempts,
            "window_ms": restart.window_ms,
            "at_most_once": restart.once,
        },
        "schedule": spec.schedule.as_ref().map(schedule_json),
        "update": update_json(spec.update.unwrap_or_default()),
        "rollback": spec.rollback.map(update_json),
        "depends_on": list(&spec.depends_on, |it| it.service.clone()),
        "stop_grace_ms": spec.stop_grace_ms,
    });
    for (key, value) in second_half.as_object().into_iter().flatten() {
        all[key] = value.clone();
    }
    all
}

fn list<T, V: Into<Value>>(all: &[T], one: impl Fn(&T) -> V) -> Value {
    all.iter().map(one).collect()
}

fn schedule_json(it: &Schedule) -> Value {
    json!({ "times": it.cron, "overlap": OVERLAP.word(it.overlap), "deadline_ms": it.deadline_ms })
}

fn update_json(it: UpdatePolicy) -> Value {
    json!({
        "parallelism": it.parallelism,
        "monitor_ms": it.monitor_ms,
        "delay_ms": it.delay_ms,
        "failure_action": FAILURE_ACTION.word(it.failure_action),
        "order": UPDATE_ORDER.word(it.start_first.into()),
        "max_failure_ratio": f64::from(it.tolerated) / 1_000.0,
    })
}

fn port_json(port: &PublishedPort) -> Value {
    let mode = match port.mode() {
        PublishMode::Unspecified => "every-worker",
        PublishMode::Host => "host",
    };
    json!({ "host": port.host, "target": port.target, "mode": mode, "protocol": port.protocol(), "address": port.at() })
}

/// A health check as scripts read it; what it leaves open is null.
pub(crate) fn health_json(check: &HealthCheck) -> Value {
    json!({
        "none": check.none,
        "command": check.command,
        "http": check.http.as_ref().map(|it| json!({ "port": it.port, "path": it.path })),
        "tcp": above_0(check.tcp_port),
        "interval_ms": above_0(check.interval_ms),
        "timeout_ms": above_0(check.timeout_ms),
        "retries": above_0(check.retries),
        "start_period_ms": above_0(check.start_period_ms),
        "start_interval_ms": above_0(check.start_interval_ms),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Line {
        #[command(flatten)]
        health: Health,
    }

    fn applied(flags: &str, spec: &mut ServiceSpec) {
        let line = Line::try_parse_from(["x"].into_iter().chain(flags.split_whitespace()));
        line.expect("right flags").health.apply(spec);
    }

    #[test]
    fn flags_change_what_they_say() {
        let mut spec = ServiceSpec::default();
        applied("", &mut spec);
        assert_eq!(spec.health, None);
        applied("--health-http 8080/ready --health-interval 5s", &mut spec);
        applied("--health-retries 5", &mut spec);
        let check = spec.health.clone().expect("said");
        let http = HttpCheck {
            port: 8080,
            path: "/ready".into(),
        };
        assert_eq!(
            (check.http, check.interval_ms, check.retries),
            (Some(http), 5_000, 5)
        );
        applied("--no-healthcheck", &mut spec);
        let check = spec.health.expect("said");
        assert_eq!((check.none, check.http), (true, None));
    }
}
