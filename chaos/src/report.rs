//! The report of a run: a directory with `report.json`, `report.md` and `timeline.svg`.

pub mod markdown;
pub mod picture;
pub mod timeline;

use std::fs;
use std::io;
use std::path::Path;

use data_encoding::HEXLOWER;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use timeline::TimelineChart;

use crate::rules::InvariantRule;

/// The schema version of `report.json`. Increment it when a field is removed or changes its meaning, but not
/// for new fields.
pub const SCHEMA: u32 = 2;

/// The result of a run. The discriminants are the exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChaosRunVerdict {
    /// All invariants held, and the run exercised enough faults and operations.
    Pass = 0,
    /// An invariant was violated.
    Violation = 1,
    /// All invariants held, but the run exercised too few faults or operations to count as a pass.
    Coverage = 2,
}

impl ChaosRunVerdict {
    /// Returns the process exit code.
    pub fn exit_code(self) -> u8 {
        self as u8
    }

    /// Returns a one-line description.
    pub fn description(self) -> &'static str {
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
pub enum InvariantStatus {
    Pass,
    Fail,
    /// The run did not exercise the invariant.
    Unknown,
}

/// An invariant with its status and the evidence of any violations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct InvariantCheckResult {
    pub rule: InvariantRule,
    pub description: &'static str,
    pub status: InvariantStatus,
    pub evidence: Vec<String>,
}

impl InvariantCheckResult {
    /// Creates the report entry for one invariant. If `evidence` is not empty, the invariant was violated.
    /// Otherwise, `exercised` tells whether the invariant held or was never tested.
    pub fn new(rule: InvariantRule, exercised: bool, evidence: Vec<String>) -> Self {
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
pub struct ReportHeader {
    schema: u32,
    pub level: &'static str,
    pub build: BuildInfo,
    pub verdict: ChaosRunVerdict,
}

impl ReportHeader {
    /// Derives the verdict from the violations and the coverage.
    ///
    /// # Errors
    /// Fails if the running executable cannot be read.
    pub fn new(level: &'static str, broken: bool, coverage: &[RequiredEventCount]) -> io::Result<Self> {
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
pub fn write(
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
pub struct RequiredEventCount {
    /// The report's label for the kind of event that is counted.
    pub label: &'static str,
    /// The number of times that the event occurred.
    pub count: u64,
    /// The number of times that the event must occur for sufficient coverage.
    pub required: u64,
}

/// The version, commit and hash of the binary that produced a report.
#[derive(Clone, Debug, Serialize)]
pub struct BuildInfo {
    version: &'static str,
    commit: &'static str,
    sha256: String,
}

impl BuildInfo {
    /// Returns a one-line description.
    pub fn description(&self) -> String {
        let version = self.version;
        let commit = self.commit;
        let sha256 = &self.sha256;
        format!("Binary: version {version}, commit {commit}, SHA-256 {sha256}.")
    }
}

/// Returns the index of the nearest-rank percentile in a sorted list of `count` values.
pub fn rank(count: usize, percent: usize) -> usize {
    (count * percent).div_ceil(100).max(1) - 1
}
