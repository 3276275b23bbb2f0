//! The report of a run: a directory with `report.json`, `report.md` and `timeline.svg`.

pub(crate) mod markdown;
pub(crate) mod picture;
mod spans;
pub(crate) mod timeline;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use data_encoding::HEXLOWER;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use spans::{FaultTimeSpan, spans};
use timeline::TimelineChart;

use crate::counts::{ChaosEventCounts, ChaosEventKind};
use crate::rules::{CORE, InvariantRule, InvariantViolation, WIRE};
use crate::sim::record::{SimEvent, SimRunResult};
use crate::sim::{SimulationPlan, SimulationScope};

/// The schema version of `report.json`. Increment it when a field is removed or changes its meaning, but not
/// for new fields.
const SCHEMA: u32 = 2;

/// The result of a run. The discriminants are the exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ChaosRunVerdict {
    /// All invariants held, and the run exercised enough faults and operations.
    Pass = 0,
    /// An invariant was violated.
    Violation = 1,
    /// All invariants held, but the run exercised too few faults or operations to count as a pass.
    Coverage = 2,
}

impl ChaosRunVerdict {
    /// Returns the process exit code.
    pub(crate) fn exit_code(self) -> u8 {
        self as u8
    }

    /// Returns a one-line description.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Pass => "pass: every rule held",
            Self::Violation => "violation: a rule was violated",
            Self::Coverage => {
                "coverage not reached: every rule held, but too few faults or operations occurred"
            }
        }
    }
}

/// The status of an invariant after a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum InvariantStatus {
    Pass,
    Fail,
    /// The run did not exercise the invariant.
    Unknown,
}

/// An invariant with its status and the evidence of any violations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct InvariantCheckResult {
    pub(crate) rule: InvariantRule,
    pub(crate) description: &'static str,
    pub(crate) status: InvariantStatus,
    pub(crate) evidence: Vec<String>,
}

impl InvariantCheckResult {
    /// Creates the report entry for one invariant. If `evidence` is not empty, the invariant was violated.
    /// Otherwise, `exercised` tells whether the invariant held or was never tested.
    pub(crate) fn new(rule: InvariantRule, exercised: bool, evidence: Vec<String>) -> Self {
        Self {
            rule,
            description: rule.description(),
            status: match (evidence.is_empty(), exercised) {
                (false, _) => InvariantStatus::Fail,
                (true, true) => InvariantStatus::Pass,
                (true, false) => InvariantStatus::Unknown,
            },
            evidence,
        }
    }
}

/// The header that every kind of test report starts with.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ReportHeader {
    schema: u32,
    pub(crate) level: &'static str,
    pub(crate) build: BuildInfo,
    pub(crate) verdict: ChaosRunVerdict,
}

impl ReportHeader {
    /// Derives the verdict from the violations and the coverage.
    ///
    /// # Errors
    /// Fails if the running executable cannot be read.
    pub(crate) fn new(
        level: &'static str,
        broken: bool,
        coverage: &[RequiredEventCount],
    ) -> io::Result<Self> {
        let mut hash = Sha256::new();
        io::copy(&mut fs::File::open("/proc/self/exe")?, &mut hash)?;
        Ok(Self {
            schema: SCHEMA,
            level,
            build: BuildInfo {
                version: env!("CARGO_PKG_VERSION"),
                commit: env!("BULKHEAD_COMMIT"),
                sha256: HEXLOWER.encode(&hash.finalize()),
            },
            verdict: match (broken, coverage.iter().any(|item| item.count < item.required)) {
                (true, _) => ChaosRunVerdict::Violation,
                (false, true) => ChaosRunVerdict::Coverage,
                (false, false) => ChaosRunVerdict::Pass,
            },
        })
    }
}

/// Writes the report files, replacing any previous ones. `page` holds the Markdown paragraphs.
pub(crate) fn write(
    directory: &Path,
    json: &impl Serialize,
    page: &[String],
    timeline: &TimelineChart,
) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::write(directory.join("report.json"), serde_json::to_vec_pretty(json)?)?;
    fs::write(directory.join("report.md"), page.join("\n\n") + "\n")?;
    fs::write(directory.join("timeline.svg"), timeline.draw().svg())
}

/// The number of times that one kind of event occurred in a run, and the number required for sufficient test
/// coverage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct RequiredEventCount {
    /// The report's label for the kind of event that is counted.
    pub(crate) label: &'static str,
    /// The number of times that the event occurred.
    pub(crate) count: u64,
    /// The number of times that the event must occur for sufficient coverage.
    pub(crate) required: u64,
}

/// The version, commit and hash of the binary that produced a report.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct BuildInfo {
    version: &'static str,
    commit: &'static str,
    sha256: String,
}

impl BuildInfo {
    /// Returns a one-line description.
    pub(crate) fn description(&self) -> String {
        let version = self.version;
        let commit = self.commit;
        let sha256 = &self.sha256;
        format!("Binary: version {version}, commit {commit}, SHA-256 {sha256}.")
    }
}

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

/// Returns the index of the nearest-rank percentile in a sorted list of `count` values.
pub(crate) fn rank(count: usize, percent: usize) -> usize {
    (count * percent).div_ceil(100).max(1) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(coverage: Vec<RequiredEventCount>, broken: &[(u64, InvariantViolation)]) -> SimulationReport {
        let plan = SimulationPlan::for_core(3);
        let report = plan.clone().run();
        let seeds =
            MultiSeedSimulationSummary::new((3, 1), broken, report.elapsed_us, Duration::from_millis(100));
        let counts = report.counts.clone();
        let run_details = SimulationRunDetails::new(plan, report, "bulkhead-chaos sim --replay 3".into());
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
        assert_eq!(json["run_details"]["replay"], "bulkhead-chaos sim --replay 3");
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
            "bulkhead-chaos sim --replay 3",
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
