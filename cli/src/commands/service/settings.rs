//! The settings that `service create` and `service update` share: their flags, and how each flag changes a spec.
//!
//! A new setting needs a flag in one of the groups, a line in that group's `apply`, and a line in
//! [`spec_json`](bulkhead_client::spec::spec_json). An omitted flag leaves its field of the spec unchanged.

use bulkhead_proto::restart::change_condition;
use bulkhead_proto::wire::{
    GenericResource, HttpCheck, RestartCondition, Schedule, ServiceSpec, Sysctl, Ulimit, UpdatePolicy,
};
use clap::Args;

use super::spec::{add, replace};
use super::value;
use crate::args::field::{FAILURE_ACTION, OVERLAP, RESTART_CONDITION, SANDBOX, UPDATE_ORDER, clap_parser};
use crate::args::quantity::{cpus, millis, size};

/// The flags for service settings that `service create` and `service update` share: user, sandbox, rollout,
/// resources, health check and process.
#[derive(Debug, Args)]
pub(super) struct ServiceSettingsArgs {
    /// Run as USER[:GROUP], by name or ID. An empty value restores the image's user
    #[arg(short, long)]
    user: Option<String>,
    /// Sandbox profile: 'baseline' lets root change file ownership and switch users, as the entrypoint
    /// scripts of databases and web servers do; 'restricted' allows neither [default: 'baseline' if the image
    /// starts as root, else 'restricted']
    #[arg(long, value_name = "restricted|baseline", value_parser = SANDBOX.parser())]
    sandbox: Option<i32>,
    /// Mount the root file system read-only, so that only volumes, --tmpfs, /tmp and /dev/shm are writable.
    /// If false, other writes are kept in memory and lost when the task stops [default: true; in the
    /// 'baseline' sandbox, only system directories such as /usr/bin and /usr/lib are read-only]
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only: Option<bool>,
    /// What the service's name resolves to: 'vip' is one address that balances connections, and 'dnsrr' is the
    /// address of each replica [default: vip]
    #[arg(long, value_name = "vip|dnsrr", value_parser = ["vip", "dnsrr"], hide_possible_values = true)]
    endpoint_mode: Option<String>,
    #[command(flatten)]
    rollout: RolloutFlags,
    #[command(flatten)]
    needs: ResourceFlags,
    #[command(flatten)]
    health: HealthFlags,
    #[command(flatten)]
    process: ProcessFlags,
}

impl ServiceSettingsArgs {
    /// Applies the flags to a spec.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        if let Some(user) = &self.user {
            spec.user.clone_from(user);
        }
        spec.sandbox = self.sandbox.unwrap_or(spec.sandbox);
        spec.read_only = self.read_only.or(spec.read_only);
        if let Some(mode) = &self.endpoint_mode {
            spec.dns_round_robin = mode == "dnsrr";
        }
        self.rollout.apply(spec);
        self.needs.apply(spec);
        self.health.apply(spec);
        self.process.apply(spec);
    }

    /// Returns whether the flags include `--restart-condition any`.
    pub(super) fn restarts_always(&self) -> bool {
        self.rollout.restart_condition == Some(RestartCondition::Any.into())
    }
}

/// Flags for restarts, rolling updates and placement.
#[derive(Debug, Args)]
#[command(next_help_heading = "Restarts and updates")]
struct RolloutFlags {
    /// Restart a task that exits when this condition is met
    #[arg(long, value_name = "none|on-failure|any", value_parser = RESTART_CONDITION.parser())]
    restart_condition: Option<i32>,
    /// Delay between a task's exit and its restart
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    restart_delay: Option<u64>,
    /// Maximum number of restarts; 0: no limit
    #[arg(long, value_name = "COUNT")]
    restart_max_attempts: Option<u32>,
    /// Reset the restart count once a task has run for this long
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    restart_window: Option<u64>,
    /// Time for which a node must be down before its tasks are replaced. An empty value restores the cluster's
    /// setting
    #[arg(long, value_name = "DURATION|never", value_parser = value::lost_after)]
    lost_after: Option<value::LostAfter>,
    /// Do not replace a task that the cluster stopped or whose node was lost. With --restart-condition none,
    /// work is never started twice; without this flag, work is done at least once
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    at_most_once: Option<bool>,
    /// Run the service as a job on a cron schedule: minute, hour, day, month, day of the week and a time
    /// zone, like '0 3 * * * Europe/Berlin'. 'service restart' triggers an extra run; '' removes the schedule
    #[arg(long, value_name = "CRON")]
    schedule: Option<String>,
    /// Action when a run is due while the previous run is still in progress
    #[arg(long, value_name = "skip|wait|replace", value_parser = OVERLAP.parser())]
    schedule_overlap: Option<i32>,
    /// Skip a run that could not start within this time
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    schedule_deadline: Option<u64>,
    /// Spread replicas over the values of this node label, like zone
    #[arg(long, value_name = "LABEL", value_delimiter = ',', value_parser = value::spread, visible_alias = "placement-pref")]
    spread: Option<Vec<String>>,
    /// Time to wait for a task to stop before it is killed
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    stop_grace_period: Option<u64>,
    #[command(flatten)]
    update: UpdateFlags,
    #[command(flatten)]
    back: RollbackFlags,
    /// Maximum number of replicas per node; 0: no limit
    #[arg(long, value_name = "COUNT", visible_alias = "max-per-node")]
    replicas_max_per_node: Option<u32>,
}

impl RolloutFlags {
    fn apply(&self, spec: &mut ServiceSpec) {
        let restart = spec.restart.get_or_insert_default();
        if let Some(condition) = self.restart_condition.and_then(|number| number.try_into().ok()) {
            change_condition(restart, condition);
        }
        restart.delay_ms = self.restart_delay.unwrap_or(restart.delay_ms);
        restart.max_attempts = self.restart_max_attempts.unwrap_or(restart.max_attempts);
        restart.window_ms = self.restart_window.unwrap_or(restart.window_ms);
        restart.lost_after_ms = self.lost_after.unwrap_or(restart.lost_after_ms);
        restart.once = self.at_most_once.unwrap_or(restart.once);
        if let Some(cron) = &self.schedule {
            if spec.schedule.is_none() && self.restart_condition.is_none() {
                restart.condition = RestartCondition::OnFailure.into(); // a run that succeeds is complete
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
        spec.stop_grace_ms = self.stop_grace_period.map_or(spec.stop_grace_ms, explicit_millis);
        self.update.apply(spec.update.get_or_insert_default());
        if let Some(back) = self.back.as_update_flags() {
            back.apply(spec.rollback.get_or_insert(spec.update.unwrap_or_default()));
        }
        spec.max_replicas_per_node = self.replicas_max_per_node.unwrap_or(spec.max_replicas_per_node);
    }
}

/// Flags for rolling updates.
#[derive(Debug, Default, PartialEq, Args)]
struct UpdateFlags {
    /// Maximum number of replicas updated simultaneously; 0: all at once
    #[arg(long, value_name = "COUNT", value_parser = value::parallelism)]
    update_parallelism: Option<u32>,
    /// Delay between batches of an update
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    update_delay: Option<u64>,
    /// Time that a new replica must stay up before the next one is replaced
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    update_monitor: Option<u64>,
    /// Whether the new replica starts before the old one stops. With a writable volume or
    /// --replicas-max-per-node, the old one always stops first
    #[arg(long, value_name = "stop-first|start-first", value_parser = UPDATE_ORDER.parser())]
    update_order: Option<i32>,
    /// Action when a new replica does not stay up
    #[arg(long, value_name = "pause|continue|rollback", value_parser = FAILURE_ACTION.parser())]
    update_failure_action: Option<i32>,
    /// Fraction of replicas that may fail during an update, from 0 to 1
    #[arg(long, value_name = "RATIO", value_parser = value::ratio)]
    update_max_failure_ratio: Option<u32>,
}

impl UpdateFlags {
    fn apply(&self, policy: &mut UpdatePolicy) {
        policy.parallelism = self.update_parallelism.unwrap_or(policy.parallelism);
        policy.delay_ms = self.update_delay.unwrap_or(policy.delay_ms);
        policy.monitor_ms = self.update_monitor.map_or(policy.monitor_ms, explicit_millis);
        policy.start_first = self.update_order.map_or(policy.start_first, |order| order != 0);
        policy.failure_action = self.update_failure_action.unwrap_or(policy.failure_action);
        policy.max_failure_permille = self
            .update_max_failure_ratio
            .unwrap_or(policy.max_failure_permille);
    }
}

/// Flags for rollbacks.
#[derive(Debug, Args)]
struct RollbackFlags {
    /// Maximum number of replicas rolled back simultaneously [default for every --rollback flag: as for
    /// updates]
    #[arg(long, value_name = "COUNT", value_parser = value::parallelism)]
    rollback_parallelism: Option<u32>,
    /// Delay between batches of a rollback
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    rollback_delay: Option<u64>,
    /// Time that a replica must stay up during a rollback
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    rollback_monitor: Option<u64>,
    /// Whether a rollback starts the previous version before the new one stops
    #[arg(long, value_name = "stop-first|start-first", value_parser = UPDATE_ORDER.parser())]
    rollback_order: Option<i32>,
    /// Action when a replica does not stay up during a rollback
    #[arg(long, value_name = "pause|continue", value_parser = FAILURE_ACTION.parser())]
    rollback_failure_action: Option<i32>,
    /// Fraction of replicas that may fail during a rollback
    #[arg(long, value_name = "RATIO", value_parser = value::ratio)]
    rollback_max_failure_ratio: Option<u32>,
}

impl RollbackFlags {
    /// Converts the `--rollback-*` flags to the equivalent `--update-*` flags. Returns `None` if no flag is
    /// set.
    fn as_update_flags(&self) -> Option<UpdateFlags> {
        let flags = UpdateFlags {
            update_parallelism: self.rollback_parallelism,
            update_delay: self.rollback_delay,
            update_monitor: self.rollback_monitor,
            update_order: self.rollback_order,
            update_failure_action: self.rollback_failure_action,
            update_max_failure_ratio: self.rollback_max_failure_ratio,
        };
        Some(flags).filter(|candidate| *candidate != UpdateFlags::default())
    }
}

/// Converts a duration that the user specified to milliseconds for a service spec. In a spec, 0 means "use
/// the default", so an explicit 0 is stored as 1 ms.
fn explicit_millis(time: u64) -> u64 {
    time.max(1)
}

/// Flags for resource reservations and limits.
#[derive(Debug, Args)]
#[command(next_help_heading = "Resources")]
struct ResourceFlags {
    /// Reserve CPUs, like 0.5
    #[arg(long, value_name = "CPUS", value_parser = clap_parser(cpus))]
    reserve_cpu: Option<u64>,
    /// Reserve memory, like 256m
    #[arg(long, value_name = "SIZE", value_parser = clap_parser(size))]
    reserve_memory: Option<u64>,
    /// Limit CPUs, like 0.5
    #[arg(long, value_name = "CPUS", value_parser = clap_parser(cpus))]
    limit_cpu: Option<u64>,
    /// Limit memory, like 256m; 0 removes the limit [default: the cluster's, else tasks share their node's memory]
    #[arg(long, value_name = "SIZE", value_parser = clap_parser(size))]
    limit_memory: Option<u64>,
    /// Limit the number of processes per task; 0 removes the limit
    #[arg(long, value_name = "COUNT")]
    limit_pids: Option<u32>,
    /// A generic resource that each task needs, like gpu=1, or gpu=left for a named unit; a count of 0 removes it. A node's administrator declares how many it has
    #[arg(long, value_name = "NAME=COUNT", value_parser = value::resource, visible_alias = "generic-resource", alias = "generic-resource-add")]
    resource: Vec<GenericResource>,
    /// Priority, from -1000 to 1000 [default: 0]. If no node has capacity, tasks of services with a lower
    /// priority are preempted
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true, value_parser = clap::value_parser!(i32).range(-1_000..=1_000))]
    priority: Option<i32>,
    /// Run only on nodes of this platform, like linux/arm64; 'linux' allows all [default: any platform of the image]
    #[arg(long, value_parser = bulkhead_proto::platform::parse)]
    platform: Option<String>,
    /// Bin-pack replicas onto as few nodes as possible, instead of spreading them
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pack: Option<bool>,
    /// Use the host's network, which requires an entry in the host's allowlist and a grant. The service then
    /// has no cluster networks, published ports or upstreams
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    host_network: Option<bool>,
}

impl ResourceFlags {
    fn apply(&self, spec: &mut ServiceSpec) {
        let reserved = spec.reservation.get_or_insert_default();
        reserved.cpu_millis = self.reserve_cpu.unwrap_or(reserved.cpu_millis);
        reserved.memory_bytes = self.reserve_memory.unwrap_or(reserved.memory_bytes);
        let limit = spec.limit.get_or_insert_default();
        limit.cpu_millis = self.limit_cpu.unwrap_or(limit.cpu_millis);
        limit.memory_bytes = self.limit_memory.unwrap_or(limit.memory_bytes);
        limit.pids = self.limit_pids.unwrap_or(limit.pids);
        for resource in &self.resource {
            spec.resources.retain(|existing| existing.name != resource.name);
            spec.resources
                .extend((resource.amount > 0).then(|| resource.clone()));
        }
        spec.priority = self.priority.unwrap_or(spec.priority);
        if let Some(platform) = &self.platform {
            spec.platform.clone_from(platform);
        }
        spec.pack = self.pack.unwrap_or(spec.pack);
        spec.host_network = self.host_network.unwrap_or(spec.host_network);
    }
}

/// Flags for health checks. Unset values come from the image.
#[derive(Debug, Args)]
#[command(next_help_heading = "Health")]
struct HealthFlags {
    /// Command for the image's shell, or a list like ["/app", "check"]; the task is healthy when it exits
    /// with 0. Until then the task does not count as running, and updates and published ports wait for it
    #[arg(long, value_name = "COMMAND", value_parser = value::health_command, group = "probe")]
    health_cmd: Option<value::Command>,
    /// Check that an HTTP request returns a status from 200 to 399, like 8080/ready; needs no binary in the
    /// image
    #[arg(long, value_name = "PORT[/PATH]", value_parser = value::health_http, group = "probe")]
    health_http: Option<HttpCheck>,
    /// Check that a port accepts TCP connections; needs no binary in the image
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u32).range(1..=65_535), group = "probe")]
    health_tcp: Option<u32>,
    /// Disable health checks, including the image's
    #[arg(long, group = "probe")]
    no_healthcheck: bool,
    /// Time between two checks [default: the image's, else 30s]
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    health_interval: Option<u64>,
    /// Time limit for one check [default: the image's, else 30s]
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    health_timeout: Option<u64>,
    /// Consecutive failures after which a task is replaced [default: the image's, else 3]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    health_retries: Option<u32>,
    /// Extra time that a task has to start [default: the image's, else none]
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    health_start_period: Option<u64>,
    /// Time between two checks while a task is starting [default: the image's, else 25ms to 1s]
    #[arg(long, value_name = "DURATION", value_parser = clap_parser(millis))]
    health_start_interval: Option<u64>,
}

impl HealthFlags {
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

/// Flags for the task's process, as in `docker service create`.
#[derive(Debug, Args)]
#[command(next_help_heading = "Process")]
struct ProcessFlags {
    /// Override the image's entrypoint; the image's command is then ignored too. The value is split into
    /// words as in a shell. An empty value only removes the image's entrypoint
    #[arg(long, value_name = "COMMAND", value_parser = value::entrypoint)]
    entrypoint: Option<value::Command>,
    /// Override the image's working directory
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Keep the output of the tasks on their nodes (local or json-file), or discard it (none)
    #[arg(long, value_name = "DRIVER", value_parser = ["local", "json-file", "none"])]
    log_driver: Option<String>,
    /// Override the image's stop signal, like SIGINT
    #[arg(long, value_name = "SIGNAL", value_parser = value::stop_signal)]
    stop_signal: Option<u32>,
    /// Run an init as PID 1 that reaps zombie processes and forwards signals
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    init: Option<bool>,
    /// Run the command in a terminal, whose output goes to the log
    #[arg(short, long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tty: Option<bool>,
    /// Keep stdin open, so that a command that reads it waits instead of exiting
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    stdin_open: Option<bool>,
    /// Set a resource limit, like nofile=1024:2048 or memlock=-1
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = value::ulimit, alias = "ulimit-add")]
    ulimit: Vec<Ulimit>,
    /// Set a namespaced kernel parameter, like net.core.somaxconn=1024
    #[arg(long, value_name = "NAME=VALUE", value_parser = value::sysctl, alias = "sysctl-add")]
    sysctl: Vec<Sysctl>,
    /// Size of /dev/shm, like 256m; it counts toward the task's memory
    #[arg(long, value_name = "SIZE", value_parser = clap_parser(size))]
    shm_size: Option<u64>,
    /// Add a capability to the defaults of root in the 'baseline' sandbox, like NET_RAW
    #[arg(long, value_name = "CAPABILITY", value_parser = value::capability)]
    cap_add: Vec<String>,
    /// Drop a default capability of the 'baseline' sandbox, or ALL
    #[arg(long, value_name = "CAPABILITY", value_parser = value::capability)]
    cap_drop: Vec<String>,
}

impl ProcessFlags {
    fn apply(&self, spec: &mut ServiceSpec) {
        if let Some(entrypoint) = &self.entrypoint {
            spec.command.clone_from(entrypoint);
        }
        if let Some(directory) = &self.workdir {
            spec.working_dir.clone_from(directory);
        }
        if let Some(driver) = &self.log_driver {
            spec.discard_logs = driver == "none";
        }
        spec.stop_signal = self.stop_signal.unwrap_or(spec.stop_signal);
        spec.init = self.init.unwrap_or(spec.init);
        spec.tty = self.tty.unwrap_or(spec.tty);
        spec.open_stdin = self.stdin_open.unwrap_or(spec.open_stdin);
        spec.shm_bytes = self.shm_size.unwrap_or(spec.shm_bytes);
        replace(&mut spec.ulimits, &self.ulimit, |ulimit| ulimit.name.clone());
        replace(&mut spec.sysctls, &self.sysctl, |sysctl| sysctl.name.clone());
        // If a capability is in both flags, it is added.
        spec.capabilities_added
            .retain(|name| !self.cap_drop.contains(name));
        add(&mut spec.capabilities_dropped, &self.cap_drop);
        spec.capabilities_dropped
            .retain(|name| !self.cap_add.contains(name));
        add(&mut spec.capabilities_added, &self.cap_add);
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct HealthFlagsTestParser {
        #[command(flatten)]
        health: HealthFlags,
    }

    fn applied(flags: &str, spec: &mut ServiceSpec) {
        let line = HealthFlagsTestParser::try_parse_from(["x"].into_iter().chain(flags.split_whitespace()));
        line.expect("valid flags").health.apply(spec);
    }

    #[test]
    fn health_check_flag_leaves_other_health_check_settings_unchanged() {
        let mut spec = ServiceSpec::default();
        applied("", &mut spec);
        assert_eq!(spec.health, None);
        applied("--health-http 8080/ready --health-interval 5s", &mut spec);
        applied("--health-retries 5", &mut spec);
        let check = spec.health.clone().expect("health check is set");
        let http = HttpCheck {
            port: 8080,
            path: "/ready".into(),
        };
        assert_eq!(
            (check.http, check.interval_ms, check.retries),
            (Some(http), 5_000, 5)
        );
        applied("--no-healthcheck", &mut spec);
        let check = spec.health.expect("health check is set");
        assert_eq!((check.none, check.http), (true, None));
    }
}
