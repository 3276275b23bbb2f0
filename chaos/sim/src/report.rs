//! The report of a simulation, in the format that [`bulkhead_chaos::report`] defines.

mod markdown;
mod spans;
mod timeline;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

pub(crate) use bulkhead_chaos::report::{ChaosRunVerdict, RequiredEventCount, rank};
use bulkhead_chaos::report::{InvariantCheckResult, ReportHeader, write};
use serde::Serialize;

use spans::{FaultTimeSpan, spans};

use crate::counts::{ChaosEventCounts, ChaosEventKind};
use crate::rules::{CORE, InvariantRule, InvariantViolation, WIRE, YEARS};
use crate::sim::record::{SimEvent, SimRunResult};
use crate::sim::{SimulationPlan, SimulationScope};

/// A summary of the simulations for a range of random seeds.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct MultiSeedSimulationSummary {
    /// The first random seed of the simulated range.
    pub(crate) from: u64,
    /// The number of random seeds that were simulated.
    pub(crate) count: u64,
    /// The seeds that violated an invariant.
    pub(crate) failed: Vec<u64>,
    /// Total simulated time, in seconds.
    pub(crate) simulated_s: f64,
    /// Wall-clock time, in seconds.
    pub(crate) wall_clock_s: f64,
}

impl MultiSeedSimulationSummary {
    /// Summarizes `count` runs, starting at seed `from`.
    pub(crate) fn new(
        (from, count): (u64, u64),
        broken: &[(u64, InvariantViolation)],
        elapsed_us: u64,
        took: Duration,
    ) -> Self {
        let failed: BTreeSet<u64> = broken.iter().map(|(seed, _)| *seed).collect();
        Self {
            from,
            count,
            failed: failed.into_iter().collect(),
            simulated_s: Duration::from_micros(elapsed_us).as_secs_f64(),
            wall_clock_s: took.as_secs_f64(),
        }
    }
}

/// The details of the one simulation that a report shows. This is the minimized failing run if there was a
/// failure, and the last run otherwise.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SimulationRunDetails {
    plan: SimulationPlan,
    digest: String,
    elapsed_us: u64,
    counts: ChaosEventCounts,
    faults: Vec<FaultTimeSpan>,
    violations: Vec<InvariantViolation>,
    events: Vec<SimEvent>,
    last_lines: Vec<String>,
    replay: String,
}

/// The number of trailing trace lines that a report quotes.
const QUOTED_LINES: usize = 60;

impl SimulationRunDetails {
    /// Collects the details of a run. `replay` is the command that reproduces it.
    pub(crate) fn new(plan: SimulationPlan, report: SimRunResult, replay: String) -> Self {
        let from = report.lines.len().saturating_sub(QUOTED_LINES);
        Self {
            faults: spans(&report.events, report.elapsed_us),
            digest: report.digest,
            elapsed_us: report.elapsed_us,
            counts: report.counts,
            violations: report.violations,
            events: report.events,
            last_lines: report.lines[from..].to_vec(),
            plan,
            replay,
        }
    }
}

/// The report of a simulation.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct SimulationReport {
    #[serde(flatten)]
    head: ReportHeader,
    seeds: MultiSeedSimulationSummary,
    rules: Vec<InvariantCheckResult>,
    counts: ChaosEventCounts,
    coverage: Vec<RequiredEventCount>,
    run_details: SimulationRunDetails,
}

impl SimulationReport {
    /// Builds the report for a range of seeds.
    pub(crate) fn new(
        seeds: MultiSeedSimulationSummary,
        counts: ChaosEventCounts,
        coverage: Vec<RequiredEventCount>,
        broken: &[(u64, InvariantViolation)],
        run_details: SimulationRunDetails,
    ) -> io::Result<Self> {
        let (level, levels) = match run_details.plan.level {
            SimulationScope::Core => ("core simulation", CORE),
            SimulationScope::Wire => ("simulation of complete daemons", WIRE),
            SimulationScope::Life => ("simulation of ten years", YEARS),
        };
        Ok(Self {
            head: ReportHeader::new(level, !seeds.failed.is_empty(), &coverage)?,
            rules: InvariantRule::for_levels(levels)
                .map(|rule| evaluate_rule(rule, &counts, broken))
                .collect(),
            seeds,
            counts,
            coverage,
            run_details,
        })
    }

    /// Returns the overall verdict.
    pub(crate) fn verdict(&self) -> ChaosRunVerdict {
        self.head.verdict
    }

    /// Writes the report to `directory`, replacing any previous one.
    ///
    /// # Errors
    /// Fails if the directory or a file cannot be written.
    pub(crate) fn write(&self, directory: &Path) -> io::Result<()> {
        let timeline = timeline::of_simulation(&self.run_details);
        write(directory, self, &markdown::page(self), &timeline)
    }
}

/// Returns whether an invariant held, was violated or was not tested. An invariant counts as not tested if
/// nothing in the runs could have violated it.
fn evaluate_rule(
    rule: InvariantRule,
    counts: &ChaosEventCounts,
    broken: &[(u64, InvariantViolation)],
) -> InvariantCheckResult {
    let ended = counts[ChaosEventKind::Kills] + counts[ChaosEventKind::PowerLosses] > 0;
    let exercised = match rule {
        InvariantRule::NoLostWrites => counts[ChaosEventKind::AcknowledgedWrites] > 0 && ended,
        InvariantRule::RejectedWritesNotApplied => counts[ChaosEventKind::RejectedWrites] > 0,
        InvariantRule::OneSuccessorPerVersion => counts[ChaosEventKind::ConditionalWrites] > 0,
        InvariantRule::NoStaleReads => counts[ChaosEventKind::Reads] > 0,
        InvariantRule::Linearizable => {
            counts[ChaosEventKind::LinearizedOperations] > 0
                && counts[ChaosEventKind::InconclusiveChecks] == 0
        }
        InvariantRule::CrashRecovery => ended,
        InvariantRule::OneLeaderPerTerm => counts[ChaosEventKind::Terms] > 0,
        InvariantRule::RootKeyDecryptable
        | InvariantRule::NoRetiredRootCertificates
        | InvariantRule::RotationCompletes => counts[ChaosEventKind::Rotations] > 0,
        InvariantRule::NodesRejoin | InvariantRule::DesiredTasksRunning => {
            counts[ChaosEventKind::ConvergenceChecks] > 0
        }
        InvariantRule::ValidPlacement | InvariantRule::OneTaskPerSlot => {
            counts[ChaosEventKind::AssignedTasks] > 0
        }
        _ => true,
    };
    let violations = broken.iter().filter(|(_, violation)| violation.rule == rule);
    let evidence = violations
        .map(|(seed, violation)| format!("seed {seed}, {} us: {}", violation.at_us, violation.evidence));
    InvariantCheckResult::new(rule, exercised, evidence.collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bulkhead_chaos::report::SCHEMA;

    use super::*;

    fn document(coverage: Vec<RequiredEventCount>, broken: &[(u64, InvariantViolation)]) -> SimulationReport {
        let plan = SimulationPlan::for_core(3);
        let report = plan.clone().run();
        let seeds =
            MultiSeedSimulationSummary::new((3, 1), broken, report.elapsed_us, Duration::from_millis(100));
        let counts = report.counts.clone();
        let run_details = SimulationRunDetails::new(plan, report, "bulkhead-sim run --replay 3".into());
        SimulationReport::new(seeds, counts, coverage, broken, run_details).expect("read the test executable")
    }

    #[test]
    fn every_report_format_describes_the_simulation_and_its_verdict() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let broken = InvariantViolation {
            rule: InvariantRule::NoStaleReads,
            at_us: 7,
            evidence: "a read at m1 missed the write at 3".into(),
        };
        let document = document(Vec::new(), &[(3, broken)]);
        assert_eq!(document.verdict(), ChaosRunVerdict::Violation);
        document.write(directory.path()).expect("written");
        let text = fs::read_to_string(directory.path().join("report.json")).expect("the file exists");
        let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(json["schema"], SCHEMA);
        assert_eq!(json["build"]["sha256"].as_str().expect("text").len(), 64);
        assert_eq!(json["run_details"]["replay"], "bulkhead-sim run --replay 3");
        let rules = json["rules"].as_array().expect("a list");
        let status = |rule: &str| {
            rules
                .iter()
                .find(|entry| entry["rule"] == rule)
                .expect("each rule")["status"]
                .clone()
        };
        assert_eq!(status("no-stale-reads"), "fail");
        assert_eq!(status("one-leader-per-term"), "pass");
        let page = fs::read_to_string(directory.path().join("report.md")).expect("the file exists");
        for part in [
            "violation",
            "missed the write at 3",
            "bulkhead-sim run --replay 3",
            "timeline.svg",
        ] {
            assert!(page.contains(part), "{part} is not in {page}");
        }
        let svg = fs::read_to_string(directory.path().join("timeline.svg")).expect("the file exists");
        assert!(svg.contains(">m3</text>"), "a lane for each member");
    }

    #[test]
    fn simulation_fails_if_it_injected_too_few_kinds_of_faults() {
        let covered = |required| {
            vec![RequiredEventCount {
                label: "kills",
                count: 2,
                required,
            }]
        };
        assert_eq!(document(covered(2), &[]).verdict().exit_code(), 0);
        assert_eq!(document(covered(3), &[]).verdict().exit_code(), 2);
    }
}
