//! Decides whether a running task is healthy, by the health checks of its service or image. It does no I/O:
//! [`ask`] runs the checks.
//!
//! A task counts as running once a check passed, so that updates and published ports wait for it. One that no longer passes is
//! stopped, and what follows is as after any other failure.

pub(super) mod ask;

use bulkhead_proto::limits;
use bulkhead_proto::wire::{HealthCheck, HttpCheck, ImageConfig, ServiceSpec};
use std::time::Duration;

/// The wait after the first failed check of a task that starts; it doubles up to the check's own.
const FIRST_WAIT: Duration = Duration::from_millis(50);

/// What is asked.
#[derive(Debug, Clone, PartialEq)]
pub enum Probe {
    /// A program in the task's sandbox, which ends with 0.
    Command(Vec<String>),
    /// An HTTP server, which answers with 200 to 399.
    Http(HttpCheck),
    /// A port, which takes a connection.
    Tcp(u32),
}

/// How a task is asked.
#[derive(Debug, Clone, PartialEq)]
pub struct Check {
    /// What.
    pub probe: Probe,
    /// How long an answer may take.
    pub timeout: Duration,
    interval: Duration,
    retries: u32,
    start_period: Duration,
    start_interval: Duration,
}

impl Check {
    /// What the service says, and what it leaves open as the image says it. Nothing where neither names a probe, or the service
    /// wants none.
    pub fn of(spec: &ServiceSpec, image: &ImageConfig) -> Option<Check> {
        let none = HealthCheck::default();
        let [spec, image] = [&spec.health, &image.health].map(|it| it.as_ref().unwrap_or(&none));
        if spec.none {
            return None;
        }
        let said =
            |number: fn(&HealthCheck) -> u64| [number(spec), number(image)].into_iter().find(|it| *it > 0);
        let time = |number, default| said(number).map_or(default, Duration::from_millis);
        Some(Check {
            probe: probe(spec).or_else(|| probe(image))?,
            timeout: time(|it| it.timeout_ms, limits::HEALTH_TIMEOUT),
            interval: time(|it| it.interval_ms, limits::HEALTH_INTERVAL),
            retries: said(|it| it.retries.into())
                .and_then(|it| u32::try_from(it).ok())
                .unwrap_or(limits::HEALTH_RETRIES),
            start_period: time(|it| it.start_period_ms, Duration::ZERO),
            start_interval: time(|it| it.start_interval_ms, limits::HEALTH_START_INTERVAL),
        })
    }

    /// How long to wait before the next check. One that starts is asked soon and then less often: most are up in no time.
    pub fn wait(&self, health: &Health) -> Duration {
        match (health.passed, health.failures) {
            (true, _) => self.interval,
            (false, 0) => Duration::ZERO,
            (false, failures) => {
                let doubled = FIRST_WAIT.saturating_mul(1 << (failures - 1).min(16));
                doubled.min(self.start_interval)
            }
        }
    }
}

fn probe(said: &HealthCheck) -> Option<Probe> {
    match said {
        HealthCheck { http: Some(http), .. } => Some(Probe::Http(http.clone())),
        HealthCheck { tcp_port: 1.., .. } => Some(Probe::Tcp(said.tcp_port)),
        _ if !said.command.is_empty() => Some(Probe::Command(said.command.clone())),
        _ => None,
    }
}

/// What the checks of a task found.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Health {
    passed: bool,
    /// In a row.
    failures: u32,
    reason: String,
}

impl Health {
    /// Of a task that had passed when this program ended.
    pub fn passed_before() -> Health {
        Health {
            passed: true,
            ..Health::default()
        }
    }

    /// Whether a check passed since the task began.
    pub fn passed(&self) -> bool {
        self.passed
    }

    /// Takes the outcome of a check.
    pub fn note(&mut self, outcome: Result<(), String>) {
        match outcome {
            Ok(()) => *self = Health::passed_before(),
            Err(reason) => {
                self.failures = self.failures.saturating_add(1);
                self.reason = reason;
            }
        }
    }

    /// Why the task is given up, if it is: too many failures in a row, or none that passed in the time that as many checks
    /// take from its start period on.
    pub fn given_up(&self, check: &Check, up_for: Duration) -> Option<String> {
        let long = check
            .start_period
            .saturating_add(check.interval.saturating_mul(check.retries));
        let over = match self.passed {
            true => self.failures >= check.retries,
            false => self.failures > 0 && up_for >= long,
        };
        let times = match self.failures {
            1 => "once".to_owned(),
            times => format!("{times} times in a row"),
        };
        over.then(|| format!("its health check failed {times}: {}", self.reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(change: impl FnOnce(&mut HealthCheck)) -> Option<HealthCheck> {
        let mut check = HealthCheck::default();
        change(&mut check);
        Some(check)
    }

    fn of(spec: Option<HealthCheck>, image: Option<HealthCheck>) -> Option<Check> {
        let spec = ServiceSpec {
            health: spec,
            ..Default::default()
        };
        let image = ImageConfig {
            health: image,
            ..Default::default()
        };
        Check::of(&spec, &image)
    }

    #[test]
    fn a_service_changes_of_the_images_check_what_it_says() {
        let image = said(|it| {
            it.command = vec!["/ok".into()];
            it.interval_ms = 5_000;
            it.retries = 9;
        });
        assert_eq!(of(None, None), None);
        assert_eq!(of(said(|it| it.none = true), image.clone()), None);
        let check = of(said(|it| it.retries = 2), image.clone()).expect("the image's");
        assert_eq!(check.probe, Probe::Command(vec!["/ok".into()]));
        assert_eq!((check.interval, check.retries), (Duration::from_secs(5), 2));
        assert_eq!(check.timeout, limits::HEALTH_TIMEOUT);
        let check = of(said(|it| it.tcp_port = 80), image).expect("the service's");
        assert_eq!(check.probe, Probe::Tcp(80));
        assert_eq!(of(said(|it| it.interval_ms = 5), None), None, "no probe");
    }

    #[test]
    fn a_task_is_given_up_after_failures_in_a_row_or_a_start_without_success() {
        let check = of(
            said(|it| {
                it.tcp_port = 80;
                it.interval_ms = 10_000;
                it.start_period_ms = 60_000;
            }),
            None,
        );
        let check = check.expect("a probe");
        let (soon, late) = (Duration::from_secs(89), Duration::from_secs(90));
        let mut health = Health::default();
        assert_eq!(health.given_up(&check, late), None, "nothing was asked yet");
        for _ in 0..50 {
            health.note(Err("refused".into()));
        }
        assert_eq!(health.given_up(&check, soon), None, "it may still start");
        assert!(health.given_up(&check, late).is_some());
        assert_eq!(check.wait(&health), limits::HEALTH_START_INTERVAL);
        health.note(Ok(()));
        assert_eq!(check.wait(&health), Duration::from_secs(10));
        for failures in 1..=3 {
            assert_eq!(health.given_up(&check, late), None, "{failures}");
            health.note(Err("refused".into()));
        }
        let reason = "its health check failed 3 times in a row: refused";
        assert_eq!(health.given_up(&check, soon).as_deref(), Some(reason));
    }
}
