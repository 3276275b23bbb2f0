//! Evaluates a finished run of a stack: the downtime of each fault, and the criteria that decide the exit code. It
//! does no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::wire::ServiceSpec;
use serde::Serialize;

use super::check::CheckCommandResult;
use super::probe::{ProbeRequest, REQUEST_INTERVAL};
use crate::live::judge::{ChaosRunResult, FaultRecord};
use crate::live::micros;
use crate::live::scenario::ScenarioExpectations;
use crate::report::rank;

/// The limit on the downtime of each fault if the user limits neither the downtime nor the success rate.
const DEFAULT_MAX_DOWNTIME: Duration = Duration::from_secs(5);

/// Everything that was observed during a fault injection run against a user's stack.
#[derive(Debug, Default)]
pub(super) struct StackRunResult {
    pub(super) stack: String,
    pub(super) scenario: String,
    pub(super) expect: ScenarioExpectations,
    pub(super) services: Vec<ServiceSpec>,
    /// The names of the probes.
    pub(super) probes: Vec<String>,
    /// The requests, in the order in which they started.
    pub(super) requests: Vec<ProbeRequest>,
    /// The observed nodes, faults and tasks of the run.
    pub(super) live: ChaosRunResult,
    /// The reason why the stack did not recover after the faults, if it did not.
    pub(super) recovery_problem: Option<String>,
    pub(super) check: Option<CheckCommandResult>,
}

/// Success and latency statistics for a set of requests to the probed URLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct RequestStats {
    pub(super) total: usize,
    pub(super) failed: usize,
    /// The total time during which new requests to at least one of the probed URLs failed.
    pub(super) downtime_us: u64,
    /// The median and the 99th percentile of the successful requests' latencies.
    pub(super) median_us: Option<u64>,
    pub(super) p99_us: Option<u64>,
}

/// A condition that a fault injection run must meet in order to pass.
#[derive(Debug, Serialize)]
pub(super) struct PassCriterion {
    pub(super) name: &'static str,
    pub(super) measured: String,
    pub(super) required: String,
    pub(super) is_met: bool,
}

impl RequestStats {
    /// Summarizes requests that are sorted by their start time.
    pub(super) fn of(requests: &[ProbeRequest]) -> Self {
        let successful = requests.iter().filter(|request| request.error.is_none());
        let mut latencies: Vec<u64> = successful.map(|request| request.latency_us).collect();
        latencies.sort_unstable();
        let percentile = |percent| latencies.get(rank(latencies.len(), percent)).copied();
        Self {
            total: requests.len(),
            failed: requests.len() - latencies.len(),
            downtime_us: downtime_us(requests),
            median_us: percentile(50),
            p99_us: percentile(99),
        }
    }

    /// Returns the share of successful requests, from 0 to 1.
    pub(super) fn success_rate(&self) -> f64 {
        (self.total - self.failed) as f64 / self.total.max(1) as f64
    }

    /// Formats the success rate. It rounds down, so that 100% means that no request failed.
    pub(super) fn success_rate_text(&self) -> String {
        let tenths = (self.total - self.failed) * 1_000 / self.total.max(1);
        format!("{}.{}%", tenths / 10, tenths % 10)
    }
}

impl StackRunResult {
    /// Returns the success and latency statistics of all requests in the run.
    pub(super) fn stats(&self) -> RequestStats {
        RequestStats::of(&self.requests)
    }

    /// Returns the statistics of the requests that `fault` may have affected. An application can keep failing
    /// after a fault is reverted, so the period lasts until the next fault that starts after the revert.
    /// Overlapping faults share requests.
    pub(super) fn stats_during(&self, fault: &FaultRecord) -> RequestStats {
        let is_next =
            |other: &&FaultRecord| other.start_us >= fault.end_us && other.start_us > fault.start_us;
        let next = self.live.faults.iter().find(is_next);
        // The last request before a fault may still be in progress when the fault starts.
        let first_affected = |start_us: u64| {
            let is_earlier = |request: &ProbeRequest| request.sent_us + micros(REQUEST_INTERVAL) <= start_us;
            self.requests.partition_point(is_earlier)
        };
        let end = next.map_or(self.requests.len(), |next| first_affected(next.start_us));
        RequestStats::of(&self.requests[first_affected(fault.start_us)..end])
    }

    /// Returns the longest downtime of one fault.
    pub(super) fn longest_downtime_us(&self) -> u64 {
        let downtimes = self
            .live
            .faults
            .iter()
            .map(|fault| self.stats_during(fault).downtime_us);
        downtimes.max().unwrap_or_default()
    }

    /// Returns a service's name in the stack file.
    pub(super) fn short_name<'a>(&self, service: &'a str) -> &'a str {
        let rest = service.strip_prefix(self.stack.as_str());
        rest.and_then(|rest| rest.strip_prefix('_')).unwrap_or(service)
    }

    pub(super) fn has_passed(&self) -> bool {
        self.criteria().iter().all(|criterion| criterion.is_met)
    }

    /// Evaluates the conditions for passing the run: the scenario's thresholds, the stack's recovery and the
    /// user's check command.
    pub(super) fn criteria(&self) -> Vec<PassCriterion> {
        let (expect, stats) = (&self.expect, self.stats());
        let at_most = |name, measured_us: Option<u64>, limit: Duration| PassCriterion {
            name,
            measured: optional_duration_text(measured_us),
            required: format!("at most {}", duration_text(micros(limit))),
            is_met: measured_us.is_some_and(|measured| measured <= micros(limit)),
        };
        let uses_default = !self.probes.is_empty() && expect.success_rate.is_none();
        let max_downtime = expect
            .downtime
            .map(|limit| limit.0)
            .or(uses_default.then_some(DEFAULT_MAX_DOWNTIME));
        let criteria = [
            max_downtime.map(|limit| at_most("Longest downtime", Some(self.longest_downtime_us()), limit)),
            expect.success_rate.map(|minimum| PassCriterion {
                name: "Successful requests",
                measured: stats.success_rate_text(),
                required: format!("at least {minimum}"),
                is_met: stats.success_rate() >= minimum.share(),
            }),
            expect
                .latency
                .map(|limit| at_most("Latency (p99)", stats.p99_us, limit.0)),
            expect.hangs.map(|limit| {
                let hung = self.requests.iter().filter(|request| request.has_hung()).count() as u64;
                PassCriterion {
                    name: "Hung requests",
                    measured: hung.to_string(),
                    required: format!("at most {limit}"),
                    is_met: hung <= limit,
                }
            }),
            expect.restarts.map(|limit| {
                let stopped = self
                    .live
                    .observed
                    .runs
                    .values()
                    .filter_map(|run| run.gone_us)
                    .count() as u64;
                PassCriterion {
                    name: "Stopped tasks",
                    measured: stopped.to_string(),
                    required: format!("at most {limit}"),
                    is_met: stopped <= limit,
                }
            }),
            Some(PassCriterion {
                name: "Recovery",
                measured: self
                    .recovery_problem
                    .clone()
                    .unwrap_or_else(|| "complete".to_owned()),
                required: "all replicas run and all probes succeed".to_owned(),
                is_met: self.recovery_problem.is_none(),
            }),
            self.check.as_ref().map(|check| PassCriterion {
                name: "Check",
                measured: check.status.clone(),
                required: "exit status: 0".to_owned(),
                is_met: check.has_passed,
            }),
        ];
        criteria.into_iter().flatten().collect()
    }
}

/// Returns the time during which any probe was down. A probe is down from a failed request until its next request.
fn downtime_us(requests: &[ProbeRequest]) -> u64 {
    let (mut total_us, mut failing) = (0, BTreeSet::new());
    for (at, request) in requests.iter().enumerate() {
        if request.error.is_some() {
            failing.insert(request.probe);
        } else {
            failing.remove(&request.probe);
        }
        if !failing.is_empty() {
            let until_next = requests.get(at + 1).map(|next| next.sent_us - request.sent_us);
            total_us += until_next.unwrap_or(micros(REQUEST_INTERVAL));
        }
    }
    total_us
}

/// Formats a duration, as `12 ms` or `3.4 s`.
pub(super) fn duration_text(time_us: u64) -> String {
    match time_us {
        0 => "0 s".to_owned(),
        1..1_000_000 => format!("{} ms", time_us.div_ceil(1_000)),
        _ => format!("{:.1} s", time_us as f64 / 1e6),
    }
}

/// Formats a duration that may not have been measured.
pub(super) fn optional_duration_text(time_us: Option<u64>) -> String {
    time_us.map_or_else(|| "-".to_owned(), duration_text)
}

#[cfg(test)]
pub(super) mod tests {
    use std::ops::Range;

    use super::*;
    use crate::live::cluster::TargetClusterNode;
    use crate::live::fault::{FaultSettings, FaultTarget, LiveFault};
    use crate::live::stack::probe::NO_RESPONSE;

    pub(in crate::live::stack) const SECOND: u64 = 1_000_000;

    pub(in crate::live::stack) fn nodes() -> Vec<TargetClusterNode> {
        let node = |name: &str| TargetClusterNode {
            name: name.to_owned(),
            manager: name.starts_with("manager"),
            address: std::net::Ipv4Addr::LOCALHOST,
        };
        ["manager-1", "worker-1", "worker-2"].map(node).into()
    }

    /// Returns a test result for a run of one minute that probed two URLs. Each fault is given as a name, a
    /// node, and a start and end in seconds. The requests to both URLs fail during `outage`.
    pub(in crate::live::stack) fn run(
        faults: &[(&str, &str, Range<u64>)],
        outage: Range<u64>,
    ) -> StackRunResult {
        let mut result = StackRunResult {
            stack: "shop".to_owned(),
            probes: vec!["http://localhost/a".to_owned(), "http://localhost/b".to_owned()],
            ..StackRunResult::default()
        };
        (result.live.nodes, result.live.elapsed_us) = (nodes(), 60 * SECOND);
        for (number, (name, node, span)) in (1..).zip(faults) {
            result.live.faults.push(FaultRecord {
                number,
                fault: LiveFault::named(name).expect("the fault exists"),
                target: FaultTarget::Worker,
                settings: FaultSettings::default(),
                nodes: vec![(*node).to_owned()],
                same_side: Vec::new(),
                affected: [(*node).to_owned()].into(),
                start_us: span.start * SECOND,
                injected_us: span.start * SECOND,
                end_us: span.end * SECOND,
                skipped: None,
                undo: "",
                gap_us: None,
            });
        }
        for sent_us in (0..600).map(|tick| tick * SECOND / 10) {
            result.requests.extend([0, 1].map(|probe| {
                ProbeRequest {
                    probe,
                    sent_us,
                    latency_us: 2_000,
                    error: outage
                        .contains(&(sent_us / SECOND))
                        .then(|| "HTTP 502".to_owned()),
                }
            }));
        }
        result
    }

    fn downtimes(result: &StackRunResult) -> Vec<u64> {
        let faults = result.live.faults.iter();
        faults
            .map(|fault| result.stats_during(fault).downtime_us / SECOND)
            .collect()
    }

    #[test]
    fn downtime_after_a_fault_is_reverted_counts_toward_that_fault() {
        let faults = [("kill", "worker-1", 10..20), ("kill", "worker-2", 30..40)];
        assert_eq!(downtimes(&run(&faults, 10..24)), [14, 0]);
        assert_eq!(downtimes(&run(&faults, 28..35)), [2, 5]);
    }

    #[test]
    fn failed_command_counts_as_downtime_until_its_next_start() {
        let mut result = run(&[("kill", "worker-1", 10..20)], 10..13);
        let requests = &mut result.requests;
        requests.retain(|request| request.probe == 0 || request.sent_us.is_multiple_of(SECOND));
        for request in requests.iter_mut().filter(|request| request.probe == 0) {
            request.error = None;
        }
        assert_eq!(result.stats().downtime_us, 3 * SECOND);
    }

    #[test]
    fn overlapping_faults_share_their_downtime() {
        let faults = [("kill", "worker-1", 10..30), ("kill-agent", "worker-2", 15..15)];
        assert_eq!(downtimes(&run(&faults, 12..20)), [8, 5]);
    }

    #[test]
    fn chaos_run_fails_if_downtime_or_error_rate_exceeds_its_threshold() {
        for (thresholds, outage, expected) in [
            ("{}", 10..15, true),
            ("{}", 10..16, false),
            ("{downtime: 6s}", 10..16, true),
            ("{downtime: 0s}", 10..11, false),
            ("{success_rate: 90%}", 10..16, true),
            ("{success_rate: 90.1%}", 10..16, false),
            ("{latency: 2ms}", 0..0, true),
            ("{latency: 1ms}", 0..0, false),
            ("{latency: 1s}", 0..60, false),
            ("{latency: 1s}", 10..15, true),
            ("{latency: 1s}", 10..16, false),
            ("{hangs: 0}", 10..16, false),
            ("{latency: 1s, success_rate: 0%}", 10..16, true),
        ] {
            let mut result = run(&[("kill", "worker-1", 10..20)], outage);
            result.expect = serde_saphyr::from_str(thresholds).expect(thresholds);
            assert_eq!(
                result.has_passed(),
                expected,
                "{thresholds}: {:?}",
                result.criteria()
            );
        }
    }

    #[test]
    fn limit_on_hangs_accepts_errors_but_not_timeouts() {
        let mut result = run(&[("kill", "worker-1", 10..20)], 10..15);
        result.expect.hangs = Some(0);
        assert!(result.has_passed());
        result.requests[200].error = Some(format!("{NO_RESPONSE} 5s"));
        assert!(!result.has_passed());
    }

    #[test]
    fn chaos_run_fails_if_the_check_command_fails_or_the_stack_does_not_recover() {
        let mut result = run(&[("kill", "worker-1", 10..20)], 0..0);
        assert!(result.has_passed());
        result.recovery_problem = Some("shop_db has 0 of 1 replicas running".to_owned());
        assert!(!result.has_passed());
        result.recovery_problem = None;
        result.check = Some(CheckCommandResult {
            command: "false".to_owned(),
            has_passed: false,
            status: "exit status: 1".to_owned(),
            output: String::new(),
        });
        assert!(!result.has_passed());
    }
}
