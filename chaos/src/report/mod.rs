//! The report of a run: a folder with `report.json`, `report.md`, `timeline.svg` and `timeline.png`.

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

use spans::{Span, spans};
use timeline::Timeline;

use crate::counts::{Counts, Tried};
use crate::rules::{CORE, Rule, Violation, WIRE};
use crate::sim::record::{Event, Report};
use crate::sim::{Level, Plan};

/// The format of `report.json`. It rises when a field changes its meaning or goes; new fields may come without.
const SCHEMA: u32 = 1;

/// How a run ended. The numbers are the program's exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Verdict {
    /// Every rule held, and enough was tried.
    Pass = 0,
    /// A rule was broken.
    Violation = 1,
    /// Every rule held, but too little was tried for that to mean much.
    Coverage = 2,
}

impl Verdict {
    /// The program's exit code.
    pub(crate) fn exit_code(self) -> u8 {
        self as u8
    }

    /// The verdict in words.
    pub(crate) fn says(self) -> &'static str {
        match self {
            Self::Pass => "pass: every rule held",
            Self::Violation => "violation: a rule was broken",
            Self::Coverage => "coverage not reached: every rule held, but too little was tried",
        }
    }
}

/// Whether a rule held.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Held {
    /// It did.
    Pass,
    /// It did not.
    Fail,
    /// It was not put to the test.
    Unknown,
}

/// A rule, whether it held, and what shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Judged {
    pub(crate) rule: Rule,
    pub(crate) says: &'static str,
    pub(crate) held: Held,
    pub(crate) evidence: Vec<String>,
}

impl Judged {
    /// A rule with what broke it; whether it was put to the test is of weight only where nothing did.
    pub(crate) fn new(rule: Rule, tried: bool, evidence: Vec<String>) -> Self {
        Self {
            rule,
            says: rule.says(),
            held: match (evidence.is_empty(), tried) {
                (false, _) => Held::Fail,
                (true, true) => Held::Pass,
                (true, false) => Held::Unknown,
            },
            evidence,
        }
    }
}

/// What every report begins with.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Head {
    schema: u32,
    pub(crate) level: &'static str,
    pub(crate) program: Program,
    pub(crate) verdict: Verdict,
}

impl Head {
    /// The verdict follows from whether a rule was broken, and from what was tried.
    ///
    /// # Errors
    /// Where this program's own file cannot be read.
    pub(crate) fn new(level: &'static str, broken: bool, coverage: &[Covered]) -> io::Result<Self> {
        let mut hash = Sha256::new();
        io::copy(&mut fs::File::open("/proc/self/exe")?, &mut hash)?;
        Ok(Self {
            schema: SCHEMA,
            level,
            program: Program {
                version: env!("CARGO_PKG_VERSION"),
                commit: env!("BULKHEAD_COMMIT"),
                sha256: HEXLOWER.encode(&hash.finalize()),
            },
            verdict: match (broken, coverage.iter().any(|it| it.count < it.least)) {
                (true, _) => Verdict::Violation,
                (false, true) => Verdict::Coverage,
                (false, false) => Verdict::Pass,
            },
        })
    }
}

/// Writes the files of a report, whose page has these paragraphs; those of one before are replaced.
pub(crate) fn write(
    folder: &Path,
    json: &impl Serialize,
    page: &[String],
    timeline: &Timeline,
) -> io::Result<()> {
    let picture = timeline.draw();
    fs::create_dir_all(folder)?;
    fs::write(folder.join("report.json"), serde_json::to_vec_pretty(json)?)?;
    fs::write(folder.join("report.md"), page.join("\n\n") + "\n")?;
    fs::write(folder.join("timeline.svg"), picture.svg())?;
    fs::write(folder.join("timeline.png"), picture.png()?)
}

/// How often something was tried, and how often it had to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Covered {
    /// What.
    pub(crate) what: &'static str,
    /// How often it was.
    pub(crate) count: u64,
    /// How often it must be.
    pub(crate) least: u64,
}

/// Which program ran.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Program {
    version: &'static str,
    commit: &'static str,
    sha256: String,
}

impl Program {
    /// The program in a sentence.
    pub(crate) fn says(&self) -> String {
        let version = self.version;
        let commit = self.commit;
        let sha256 = &self.sha256;
        format!("Program: version {version}, commit {commit}, SHA-256 {sha256}.")
    }
}

/// The seeds of a set of runs, and what came of them.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Seeds {
    /// The first.
    pub(crate) from: u64,
    /// How many.
    pub(crate) count: u64,
    /// Those that broke a rule.
    pub(crate) failed: Vec<u64>,
    /// Simulated time of all, in seconds.
    pub(crate) simulated_s: f64,
    /// What it took, in seconds.
    pub(crate) took_s: f64,
}

impl Seeds {
    /// So many from the first one on, which broke this, and took so long.
    pub(crate) fn new(
        (from, count): (u64, u64),
        broken: &[(u64, Violation)],
        elapsed_us: u64,
        took: Duration,
    ) -> Self {
        let failed: BTreeSet<u64> = broken.iter().map(|(seed, _)| *seed).collect();
        Self {
            from,
            count,
            failed: failed.into_iter().collect(),
            simulated_s: Duration::from_micros(elapsed_us).as_secs_f64(),
            took_s: took.as_secs_f64(),
        }
    }
}

/// One run in full: the shrunk one that fails, or the last.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Shown {
    plan: Plan,
    digest: String,
    elapsed_us: u64,
    counts: Counts,
    faults: Vec<Span>,
    violations: Vec<Violation>,
    events: Vec<Event>,
    last_lines: Vec<String>,
    replay: String,
}

/// Lines of a run that a report quotes.
const LINES: usize = 60;

impl Shown {
    /// A run of a plan. `replay` is the command that runs it again.
    pub(crate) fn new(plan: Plan, report: Report, replay: String) -> Self {
        let from = report.lines.len().saturating_sub(LINES);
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

/// A report.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Document {
    #[serde(flatten)]
    head: Head,
    seeds: Seeds,
    rules: Vec<Judged>,
    counts: Counts,
    coverage: Vec<Covered>,
    shown: Shown,
}

impl Document {
    /// What came of these seeds.
    pub(crate) fn new(
        seeds: Seeds,
        counts: Counts,
        coverage: Vec<Covered>,
        broken: &[(u64, Violation)],
        shown: Shown,
    ) -> io::Result<Self> {
        let (level, place) = match shown.plan.level {
            Level::Core => ("core simulation", CORE),
            Level::Wire => ("whole programs in simulation", WIRE),
        };
        Ok(Self {
            head: Head::new(level, !seeds.failed.is_empty(), &coverage)?,
            rules: Rule::of(place).map(|rule| judge(rule, &counts, broken)).collect(),
            seeds,
            counts,
            coverage,
            shown,
        })
    }

    /// How the runs ended.
    pub(crate) fn verdict(&self) -> Verdict {
        self.head.verdict
    }

    /// Writes the folder; files of a report before are replaced.
    ///
    /// # Errors
    /// Where the folder or a file cannot be written.
    pub(crate) fn write(&self, folder: &Path) -> io::Result<()> {
        let timeline = timeline::of_simulation(&self.shown);
        write(folder, self, &markdown::page(self), &timeline)
    }
}

/// A rule that nothing in the runs could have broken was not put to the test.
fn judge(rule: Rule, counts: &Counts, broken: &[(u64, Violation)]) -> Judged {
    let ended = counts[Tried::Kills] + counts[Tried::PowerLosses] > 0;
    let tried = match rule {
        Rule::AcknowledgedIsKept => counts[Tried::Accepted] > 0 && ended,
        Rule::RefusedNeverAppears => counts[Tried::Refused] > 0,
        Rule::OneSuccessor => counts[Tried::Swaps] > 0,
        Rule::FreshReads => counts[Tried::Reads] > 0,
        Rule::Linearizable => counts[Tried::Checked] > 0 && counts[Tried::Unclear] == 0,
        Rule::StartsAgain => ended,
        Rule::OneLeaderPerTerm => counts[Tried::Terms] > 0,
        Rule::RootKeyOpens | Rule::NothingOfADroppedRoot | Rule::RotationEnds => counts[Tried::Rotations] > 0,
        Rule::EveryoneComesBack | Rule::WhatIsAskedForRuns => counts[Tried::Settled] > 0,
        Rule::PlacedWhereItMay => counts[Tried::Placed] > 0,
        _ => true,
    };
    let of_it = broken.iter().filter(|(_, it)| it.rule == rule);
    let evidence = of_it.map(|(seed, it)| format!("seed {seed}, {} us: {}", it.at_us, it.evidence));
    Judged::new(rule, tried, evidence.collect())
}

/// Where in sorted figures the smallest one is that so many in a hundred do not exceed.
pub(crate) fn rank(count: usize, percent: usize) -> usize {
    (count * percent).div_ceil(100).max(1) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn document(coverage: Vec<Covered>, broken: &[(u64, Violation)]) -> Document {
        let plan = Plan::of_replicas(3);
        let report = plan.clone().run();
        let seeds = Seeds::new((3, 1), broken, report.elapsed_us, Duration::from_millis(100));
        let counts = report.counts.clone();
        let shown = Shown::new(plan, report, "bulkhead-chaos sim --replay 3".into());
        Document::new(seeds, counts, coverage, broken, shown).expect("this program")
    }

    #[test]
    fn a_report_says_what_was_run_and_how_it_ended_in_each_of_its_forms() {
        let folder = tempfile::tempdir().expect("a folder");
        let broken = Violation {
            rule: Rule::FreshReads,
            at_us: 7,
            evidence: "a read at m1 missed the write at 3".into(),
        };
        let document = document(Vec::new(), &[(3, broken)]);
        assert_eq!(document.verdict(), Verdict::Violation);
        document.write(folder.path()).expect("written");
        let text = fs::read_to_string(folder.path().join("report.json")).expect("there");
        let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(json["schema"], SCHEMA);
        assert_eq!(json["program"]["sha256"].as_str().expect("text").len(), 64);
        assert_eq!(json["shown"]["replay"], "bulkhead-chaos sim --replay 3");
        let rules = json["rules"].as_array().expect("a list");
        let held =
            |rule: &str| rules.iter().find(|it| it["rule"] == rule).expect("each rule")["held"].clone();
        assert_eq!(held("fresh-reads"), "fail");
        assert_eq!(held("one-leader-per-term"), "pass");
        let page = fs::read_to_string(folder.path().join("report.md")).expect("there");
        for part in [
            "violation",
            "missed the write at 3",
            "bulkhead-chaos sim --replay 3",
            "timeline.svg",
        ] {
            assert!(page.contains(part), "{part} is not in {page}");
        }
        let svg = fs::read_to_string(folder.path().join("timeline.svg")).expect("there");
        assert!(svg.contains(">m3</text>"), "a lane for each member");
        assert!(
            fs::read(folder.path().join("timeline.png"))
                .expect("there")
                .starts_with(b"\x89PNG")
        );
    }

    #[test]
    fn too_little_that_was_tried_is_no_pass() {
        let covered = |least| {
            vec![Covered {
                what: "kills",
                count: 2,
                least,
            }]
        };
        assert_eq!(document(covered(2), &[]).verdict().exit_code(), 0);
        assert_eq!(document(covered(3), &[]).verdict().exit_code(), 2);
    }
}
