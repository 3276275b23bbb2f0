//! Validates a service's restarts, updates, schedule and health check.

use super::{FieldValidator, MAX_PATH_BYTES, quoted};
use crate::cron::CronSchedule;
use crate::limits::{self, MIN_HEALTH_INTERVAL_MS};
use crate::wire::{self, ServiceSpec};

const MAX_HEALTH_RETRIES: u32 = 1_000;
/// One day in milliseconds: the upper limit for a delay, grace period or monitor period in a service spec.
pub(super) const DAY_MS: u64 = 86_400_000;

impl FieldValidator {
    /// Checks the restart, update, rollback, stop and schedule settings.
    pub(super) fn check_lifecycle(&mut self, spec: &ServiceSpec) {
        let restart = spec.restart.unwrap_or_default();
        if wire::RestartCondition::try_from(restart.condition).is_err() {
            let problem = format!("{} is not a valid condition", restart.condition);
            self.add("restart.condition", problem, "use none, on-failure or any");
        }
        self.at_most("restart.delay", restart.delay_ms, DAY_MS);
        self.check_update_policy("update", spec.update.unwrap_or_default());
        self.check_update_policy("rollback", spec.rollback.unwrap_or_default());
        self.at_most("stop_grace", spec.stop_grace_ms, DAY_MS);
        if let Some(times) = &spec.schedule {
            let problem = match CronSchedule::parse(&times.cron) {
                // The search covers four years, and so includes a February 29.
                Ok(schedule) => schedule
                    .next(0)
                    .is_none()
                    .then(|| "no date matches it".to_owned()),
                Err(error) => Some(error.to_string()),
            };
            if let Some(why) = problem {
                let hint = "use minute, hour, day, month, day of the week and a time zone, such as '0 3 * * * Europe/Berlin'";
                self.add("schedule", format!("{}: {why}", quoted(&times.cron)), hint);
            }
            self.at_most("schedule.deadline", times.deadline_ms, 7 * DAY_MS);
            self.check_enum::<wire::Overlap>("schedule.overlap", times.overlap);
        }
        for (field, key) in self.checked_entries("spread", &spec.spread, 4) {
            if key.is_empty() || key.len() > limits::MAX_LABEL_CHARS {
                let hint = "use the key of a node label, such as zone";
                self.add(&field, format!("{} is not a valid label key", quoted(key)), hint);
            }
        }
        self.at_most("restart.window", restart.window_ms, DAY_MS);
    }

    fn check_update_policy(&mut self, field: &str, policy: wire::UpdatePolicy) {
        let field = |part: &str| format!("{field}.{part}");
        self.at_most(&field("monitor"), policy.monitor_ms, DAY_MS);
        self.at_most(&field("delay"), policy.delay_ms, DAY_MS);
        self.at_most(&field("parallelism"), policy.parallelism, limits::MAX_REPLICAS);
        self.at_most(
            &field("max_failure_ratio (of 1000)"),
            policy.max_failure_permille,
            1_000,
        );
        self.check_enum::<wire::FailureAction>(&field("failure_action"), policy.failure_action);
    }

    pub(super) fn check_health(&mut self, health: Option<&wire::HealthCheck>) {
        let Some(health) = health else { return };
        self.check_command("health.command", &health.command);
        let http = health.http.as_ref();
        let kinds = [!health.command.is_empty(), http.is_some(), health.tcp_port > 0];
        if kinds.into_iter().filter(|is_set| *is_set).count() > usize::from(!health.none) {
            let problem = "the health check has more than one kind of test, or has a test but is disabled";
            self.add("health", problem, "choose a command, HTTP, TCP or none");
        }
        for port in http.map(|probe| probe.port).into_iter().chain([health.tcp_port]) {
            self.at_most("health.port", port, u16::MAX.into());
        }
        if http.is_some_and(|probe| probe.port == 0 || !is_request_path(&probe.path)) {
            let hint = "use a port from 1 to 65535 and a path that starts with '/' and has no spaces";
            self.add("health.http", "invalid port or path", hint);
        }
        self.at_most("health.interval", health.interval_ms, DAY_MS);
        self.at_most("health.timeout", health.timeout_ms, DAY_MS);
        self.at_most("health.start_period", health.start_period_ms, DAY_MS);
        self.at_most("health.start_interval", health.start_interval_ms, DAY_MS);
        let too_short = 1..MIN_HEALTH_INTERVAL_MS;
        if too_short.contains(&health.interval_ms) || too_short.contains(&health.start_interval_ms) {
            let hint = "use a longer interval: each check adds load on the node";
            self.add(
                "health.interval",
                format!("less than {MIN_HEALTH_INTERVAL_MS} ms"),
                hint,
            );
        }
        self.at_most("health.retries", health.retries, MAX_HEALTH_RETRIES);
    }
}

/// Returns whether `path` can be used safely in an HTTP request line.
fn is_request_path(path: &str) -> bool {
    path.starts_with('/') && path.len() < MAX_PATH_BYTES && path.bytes().all(|b| b.is_ascii_graphic())
}
