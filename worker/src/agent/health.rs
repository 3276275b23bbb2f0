//! Decides whether a running task is healthy, by the health checks of its service or image. It does no I/O:
//! `probe` runs the checks.
//!
//! A task counts as running once a check has passed, so updates and published ports wait for that. A task
//! that stops passing is stopped and handled like any other failed task.

pub(super) mod probe;

use bulkhead_proto::limits;
use bulkhead_proto::wire::{HealthCheck, HttpCheck, ImageConfig, ServiceSpec};
use std::time::Duration;

/// The shortest delay between two checks of a starting task.
const MIN_START_DELAY: Duration = Duration::from_millis(25);
/// A starting task is checked again after its uptime divided by this number. That bounds the share that waiting for a check
/// adds to its start.
const START_DELAY_DIVISOR: u32 = 4;

/// Time after a task's start from which its failed checks are reported. Most tasks fail their first checks, and each report
/// is a write to the Raft log.
const REPORT_DELAY: Duration = Duration::from_secs(1);

/// The test that a health check performs.
#[derive(Debug, Clone, PartialEq)]
pub enum HealthProbe {
    /// A command in the task's sandbox, which must exit with code 0.
    Command(Vec<String>),
    /// An HTTP request, which must get a status from 200 to 399.
    Http(HttpCheck),
    /// A TCP port, which must accept a connection.
    Tcp(u32),
}

/// The effective health check configuration of a task.
#[derive(Debug, Clone, PartialEq)]
pub struct HealthCheckConfig {
    /// The test to perform.
    pub probe: HealthProbe,
    /// The time limit for one check.
    pub timeout: Duration,
    interval: Duration,
    retries: u32,
    start_period: Duration,
    start_interval: Option<Duration>,
}

impl HealthCheckConfig {
    /// Merges the service's health check with the image's, which supplies the unset fields. Returns `None` if
    /// neither defines a probe, the service disables the check, or it is a job without a check of its own.
    pub fn resolve(spec: &ServiceSpec, image: &ImageConfig) -> Option<HealthCheckConfig> {
        if bulkhead_proto::restart::ignores_image_check(spec) {
            return None;
        }
        let none = HealthCheck::default();
        let [spec, image] = [&spec.health, &image.health].map(|health| health.as_ref().unwrap_or(&none));
        let configured = |number: fn(&HealthCheck) -> u64| {
            [number(spec), number(image)].into_iter().find(|value| *value > 0)
        };
        let time = |number, default| configured(number).map_or(default, Duration::from_millis);
        // The managers validate the intervals of a service, but not those of an image.
        let min_interval = Duration::from_millis(limits::MIN_HEALTH_INTERVAL_MS);
        Some(HealthCheckConfig {
            probe: probe(spec).or_else(|| probe(image))?,
            timeout: time(|check| check.timeout_ms, limits::HEALTH_TIMEOUT),
            interval: time(|check| check.interval_ms, limits::HEALTH_INTERVAL).max(min_interval),
            retries: configured(|check| check.retries.into())
                .and_then(|count| u32::try_from(count).ok())
                .unwrap_or(limits::HEALTH_RETRIES),
            start_period: time(|check| check.start_period_ms, Duration::ZERO),
            start_interval: configured(|check| check.start_interval_ms)
                .map(|ms| Duration::from_millis(ms).max(min_interval)),
        })
    }

    /// Returns the delay before the next check. A starting task gets its last check when its time to start ends.
    pub fn next_delay(&self, health: &TaskHealthState) -> Duration {
        match (health.passed, health.failures) {
            (true, _) => self.interval,
            (false, 0) => Duration::ZERO,
            (false, _) => {
                let uptime = health.uptime_at_failure;
                let longest = self.interval.min(limits::HEALTH_START_INTERVAL);
                let delay = self
                    .start_interval
                    .unwrap_or(longest.min(uptime / START_DELAY_DIVISOR));
                delay
                    .min(self.start_timeout().saturating_sub(uptime))
                    .max(MIN_START_DELAY)
            }
        }
    }

    /// Returns the time that a task has to pass its first check.
    fn start_timeout(&self) -> Duration {
        self.start_period
            .saturating_add(self.interval.saturating_mul(self.retries))
    }
}

fn probe(check: &HealthCheck) -> Option<HealthProbe> {
    match check {
        HealthCheck { http: Some(http), .. } => Some(HealthProbe::Http(http.clone())),
        HealthCheck { tcp_port: 1.., .. } => Some(HealthProbe::Tcp(check.tcp_port)),
        _ if !check.command.is_empty() => Some(HealthProbe::Command(check.command.clone())),
        _ => None,
    }
}

/// A failed health check.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HealthCheckFailure {
    /// The kind of failure, such as the exit code. It becomes part of the task's status, which every viewer
    /// can read, so it never contains output of the task.
    summary: String,
    /// The end of the command's output. It may contain secrets, so it goes only to the task's log.
    output: String,
}

impl From<String> for HealthCheckFailure {
    /// Creates a failure without output.
    fn from(summary: String) -> Self {
        let output = String::new();
        Self { summary, output }
    }
}

/// The results of a task's health checks so far.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TaskHealthState {
    passed: bool,
    /// The number of consecutive failures.
    failures: u32,
    last_failure: HealthCheckFailure,
    /// The time for which the task had run when `last_failure` occurred.
    uptime_at_failure: Duration,
}

impl TaskHealthState {
    /// Returns the health state of a task that had passed a health check before the worker restarted.
    pub fn passed_before() -> TaskHealthState {
        TaskHealthState {
            passed: true,
            ..TaskHealthState::default()
        }
    }

    /// Returns whether a check has passed since the task started.
    pub fn passed(&self) -> bool {
        self.passed
    }

    /// Records the outcome of a health check that ended when the task had run for `uptime`.
    pub fn record(&mut self, outcome: Result<(), HealthCheckFailure>, uptime: Duration) {
        match outcome {
            Ok(()) => *self = TaskHealthState::passed_before(),
            Err(failure) => {
                self.failures = self.failures.saturating_add(1);
                self.last_failure = failure;
                self.uptime_at_failure = uptime;
            }
        }
    }

    /// Returns the lines for the task's log that show the output of the latest check, if it failed and had any.
    pub fn log_text(&self) -> Option<String> {
        let HealthCheckFailure { summary, output } = &self.last_failure;
        (!output.is_empty()).then(|| format!("(health check failed: {summary}) {output}\n"))
    }

    /// Returns the message for the status of a task that is still alive: why its latest check has failed, or an empty
    /// string. It does not count the failures, so that it stays the same from one check to the next.
    pub fn status_message(&self, up_for: Duration) -> String {
        let summary = &self.last_failure.summary;
        match (self.failures, self.passed) {
            (0, _) => String::new(),
            (_, true) => format!("its health check is failing: {summary}"),
            (_, false) if up_for < REPORT_DELAY => String::new(),
            (_, false) => format!("its health check has not passed yet: {summary}"),
        }
    }

    /// Returns the reason why the task is unhealthy, if it is. That is the case after `retries` consecutive
    /// failures. Until a check has passed, only a failure after the start period plus `retries` intervals counts.
    pub fn unhealthy_reason(&self, check: &HealthCheckConfig) -> Option<String> {
        let is_unhealthy = if self.passed {
            self.failures >= check.retries
        } else {
            self.uptime_at_failure >= check.start_timeout()
        };
        let times = match self.failures {
            1 => "once".to_owned(),
            times => format!("{times} times in a row"),
        };
        let hint = if self.passed {
            ""
        } else {
            " (if it starts slowly, raise 'healthcheck.start_period' or --health-start-period)"
        };
        let HealthCheckFailure { summary, output } = &self.last_failure;
        let see_log = if output.is_empty() {
            ""
        } else {
            "; the task's log has the output"
        };
        is_unhealthy.then(|| format!("its health check failed {times}: {summary}{see_log}{hint}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health_check(change: impl FnOnce(&mut HealthCheck)) -> Option<HealthCheck> {
        let mut check = HealthCheck::default();
        change(&mut check);
        Some(check)
    }

    fn resolve(spec: Option<HealthCheck>, image: Option<HealthCheck>) -> Option<HealthCheckConfig> {
        let spec = ServiceSpec {
            health: spec,
            ..Default::default()
        };
        let image = ImageConfig {
            health: image,
            ..Default::default()
        };
        HealthCheckConfig::resolve(&spec, &image)
    }

    #[test]
    fn job_has_the_check_of_its_image_only_if_it_configures_it() {
        let image = ImageConfig {
            health: health_check(|health| health.command = vec!["/ok".into()]),
            ..Default::default()
        };
        for (is_job, retries, expected) in [(false, None, true), (true, None, false), (true, Some(2), true)] {
            let mut spec = ServiceSpec::default();
            spec.restart.get_or_insert_default().is_job = Some(is_job);
            spec.health = retries.map(|retries| HealthCheck {
                retries,
                ..Default::default()
            });
            assert_eq!(HealthCheckConfig::resolve(&spec, &image).is_some(), expected);
        }
    }

    #[test]
    fn service_health_check_overrides_only_the_image_fields_that_it_sets() {
        let image = health_check(|health| {
            health.command = vec!["/ok".into()];
            health.interval_ms = 5_000;
            health.retries = 9;
        });
        assert_eq!(resolve(None, None), None);
        assert_eq!(
            resolve(health_check(|health| health.none = true), image.clone()),
            None
        );
        let check = resolve(health_check(|health| health.retries = 2), image.clone()).expect("the image's");
        assert_eq!(check.probe, HealthProbe::Command(vec!["/ok".into()]));
        assert_eq!((check.interval, check.retries), (Duration::from_secs(5), 2));
        assert_eq!(check.timeout, limits::HEALTH_TIMEOUT);
        let check = resolve(health_check(|health| health.tcp_port = 80), image).expect("the service's");
        assert_eq!(check.probe, HealthProbe::Tcp(80));
        assert_eq!(
            resolve(health_check(|health| health.interval_ms = 5), None),
            None,
            "no probe"
        );
    }

    #[test]
    fn output_of_a_failed_health_check_goes_to_the_task_log_and_not_to_the_task_status() {
        let check = resolve(health_check(|health| health.tcp_port = 80), None).expect("a probe");
        let mut health = TaskHealthState::default();
        health.record(
            Err(HealthCheckFailure {
                summary: "exit code 1".into(),
                output: "hunter2".into(),
            }),
            Duration::MAX,
        );
        let reason = health.unhealthy_reason(&check).expect("unhealthy");
        assert!(
            reason.contains("exit code 1") && !reason.contains("hunter2"),
            "{reason}"
        );
        assert!(health.log_text().expect("output").contains("hunter2"));
        health.record(Ok(()), Duration::MAX);
        assert_eq!(health.log_text(), None);
    }

    #[test]
    fn task_is_unhealthy_after_consecutive_failed_health_checks_or_a_failed_startup() {
        let check = resolve(
            health_check(|health| {
                health.tcp_port = 80;
                health.interval_ms = 10_000;
                health.start_period_ms = 60_000;
            }),
            None,
        );
        let check = check.expect("a probe");
        let (soon, late) = (Duration::from_secs(89), Duration::from_secs(90));
        let mut health = TaskHealthState::default();
        assert_eq!(health.unhealthy_reason(&check), None, "no check has run yet");
        for _ in 0..50 {
            health.record(Err("refused".to_owned().into()), soon);
        }
        assert_eq!(
            health.unhealthy_reason(&check),
            None,
            "the task may still be starting"
        );
        assert_eq!(check.next_delay(&health), limits::HEALTH_START_INTERVAL);
        health.record(Err("refused".to_owned().into()), late);
        assert!(health.unhealthy_reason(&check).is_some());
        health.record(Ok(()), Duration::MAX);
        assert_eq!(check.next_delay(&health), Duration::from_secs(10));
        for failures in 1..=3 {
            assert_eq!(health.unhealthy_reason(&check), None, "{failures}");
            health.record(Err("refused".to_owned().into()), late);
        }
        let reason = "its health check failed 3 times in a row: refused";
        assert_eq!(health.unhealthy_reason(&check).as_deref(), Some(reason));
    }

    /// Returns the uptimes, in milliseconds, at which a task that never passes is checked.
    fn startup_checks(interval_ms: u64, start_interval_ms: u64) -> Vec<u64> {
        let spec = health_check(|health| {
            health.tcp_port = 80;
            (health.interval_ms, health.start_interval_ms) = (interval_ms, start_interval_ms);
        });
        let check = resolve(spec, None).expect("a probe");
        let (mut health, mut uptime, mut checks) = (TaskHealthState::default(), Duration::ZERO, Vec::new());
        while health.unhealthy_reason(&check).is_none() {
            uptime += check.next_delay(&health);
            health.record(Err("refused".to_owned().into()), uptime);
            checks.push(u64::try_from(uptime.as_millis()).expect("a short time"));
        }
        checks
    }

    #[test]
    fn starting_task_is_checked_soon_after_it_is_ready_and_until_its_time_ends() {
        for interval_ms in (100..10_000).step_by(70) {
            let checks = startup_checks(interval_ms, 0);
            for pair in checks.windows(2) {
                let longest = (pair[0] / 4 + 1).clamp(25, interval_ms.min(1_000));
                assert!((25..=longest).contains(&(pair[1] - pair[0])), "{checks:?}");
            }
            let last = checks.last().expect("a check");
            assert!(
                (3 * interval_ms..=3 * interval_ms + 25).contains(last),
                "{checks:?}"
            );
        }
    }

    #[test]
    fn explicit_start_interval_is_obeyed() {
        assert_eq!(startup_checks(2_000, 2_500), [0, 2_500, 5_000, 6_000]);
    }

    #[test]
    fn image_cannot_have_its_health_check_run_in_a_tight_loop() {
        let image = health_check(|health| {
            health.command = vec!["/ok".into()];
            (health.interval_ms, health.start_interval_ms) = (1, 1);
        });
        let check = resolve(None, image).expect("the image's");
        assert_eq!(
            [Some(check.interval), check.start_interval],
            [Some(Duration::from_millis(100)); 2]
        );
    }
}
