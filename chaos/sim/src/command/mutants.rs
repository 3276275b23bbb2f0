//! `bulkhead-sim mutants`: enables each injected bug in turn, and checks that a simulation, an attack, a
//! live scenario or a unit test detects it.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use bulkhead_proto::mutants::{Bug, InjectedBugSubsystem, VARIABLE, inject};

use super::jobs;
use super::sim::shrink_failure;
use crate::report::ChaosRunVerdict;
use crate::sim::sweep::sweep;
use crate::sim::{SimulationPlan, SimulationScope};

#[derive(Debug, clap::Args)]
pub(super) struct MutantsArgs {
    /// Test only these injected bugs (mutants).
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    bug: Vec<String>,
    /// Maximum number of simulation seeds to try for each injected bug.
    #[arg(long, value_name = "N", default_value_t = 2_000)]
    seeds: u64,
}

/// The check that must detect a mutant (a deliberately injected bug).
enum InjectedBugDetectionCheck {
    Seeds(SimulationScope),
    /// A `bulkhead-sim` command that must report an invariant violation while the bug is enabled.
    Campaign(&'static [&'static str]),
    /// A scenario file, for which `bulkhead-chaos` must report an invariant violation.
    Scenario(&'static str),
    /// The unit tests that these arguments of `cargo test` select.
    Tests(&'static str),
}

/// The unit tests of root CA rotation, which try every order of events. With fewer crates than the
/// workspace, the dependencies would get other features and be compiled again.
const ROTATION_TESTS: &str = "--workspace --features bulkhead-sim/mutants --lib ca::rotation";
const TRUST_TESTS: &str = "-p bulkhead-trust --features bulkhead-proto/mutants --lib";
const REPLICATION_TESTS: &str = "-p bulkhead-replication --features bulkhead-proto/mutants --lib";
/// A scenario in which tasks move between nodes while they receive traffic.
const SERVICE_TO_SERVICE_SCENARIO: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../scenarios/service-to-service.yml");

fn detector_for(bug: Bug) -> InjectedBugDetectionCheck {
    match bug {
        Bug::SkipsRaftMembershipCheck => {
            InjectedBugDetectionCheck::Campaign(&["attack", "--only", "forged-manager-takeover"])
        }
        Bug::ServesCopiedKeys => InjectedBugDetectionCheck::Campaign(&["attack", "--only", "cloned-worker"]),
        Bug::AcceptsForeignLogLines => {
            InjectedBugDetectionCheck::Campaign(&["attack", "--only", "log-spoofing"])
        }
        Bug::SkipsReportRateLimit => {
            InjectedBugDetectionCheck::Campaign(&["attack", "--only", "status-report-flood"])
        }
        Bug::SkipsInboundPolicy => {
            InjectedBugDetectionCheck::Campaign(&["attack", "--only", "inbound-policy-bypass"])
        }
        Bug::AcceptsWorkloadCertificateAsTask => {
            InjectedBugDetectionCheck::Campaign(&["attack", "--only", "leaked-workload-key"])
        }
        Bug::ExpiredManagerStaysOut | Bug::FutureCertificatesAreKept => {
            InjectedBugDetectionCheck::Seeds(SimulationScope::Life)
        }
        Bug::KeepsStaleEndpoints => InjectedBugDetectionCheck::Scenario(SERVICE_TO_SERVICE_SCENARIO),
        _ => match bug.part() {
            InjectedBugSubsystem::Rotation => InjectedBugDetectionCheck::Tests(ROTATION_TESTS),
            InjectedBugSubsystem::Trust => InjectedBugDetectionCheck::Tests(TRUST_TESTS),
            InjectedBugSubsystem::Replication => InjectedBugDetectionCheck::Tests(REPLICATION_TESTS),
            InjectedBugSubsystem::Tasks => InjectedBugDetectionCheck::Seeds(SimulationScope::Wire),
            InjectedBugSubsystem::Store | InjectedBugSubsystem::Defenses | InjectedBugSubsystem::Traffic => {
                InjectedBugDetectionCheck::Seeds(SimulationScope::Core)
            }
        },
    }
}

fn plan(level: SimulationScope, seed: u64) -> SimulationPlan {
    match level {
        SimulationScope::Core => SimulationPlan::for_core(seed),
        SimulationScope::Wire => SimulationPlan::small(seed),
        SimulationScope::Life => SimulationPlan::for_life(seed),
    }
}

/// Runs `command` and returns whether it exits with `code`. If `bug` is given, that injected bug is enabled
/// for the command.
fn fails(command: &mut Command, bug: Option<Bug>, code: i32) -> anyhow::Result<bool> {
    let name = bug.map_or(String::new(), |bug| format!("{bug:?}"));
    let command = command.env(VARIABLE, name).stdout(Stdio::null());
    let status = command.stderr(Stdio::null()).status();
    Ok(status
        .context("could not run the command that should detect the injected bug")?
        .code()
        == Some(code))
}

/// Returns the command that runs the tests. Both a test failure and a build failure exit with 101.
fn tests(selection: &str) -> Command {
    let mut command = Command::new("cargo");
    command.args(["test", "--locked"]);
    command.args(selection.split(' '));
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    command
}

impl MutantsArgs {
    /// Checks that the tests detect each mutant (a deliberately injected bug). If only one mutant is
    /// selected, also prints the shortest run that detects it.
    pub(super) fn run(&self, out: &mut impl Write) -> anyhow::Result<ChaosRunVerdict> {
        let named = |bug: &&Bug| self.bug.is_empty() || self.bug.contains(&format!("{bug:?}"));
        let bugs: Vec<Bug> = Bug::ALL.iter().filter(named).copied().collect();
        anyhow::ensure!(
            !bugs.is_empty(),
            "no mutant has this name; valid names: {:?}",
            Bug::ALL
        );
        for selection in [ROTATION_TESTS, TRUST_TESTS, REPLICATION_TESTS] {
            let needs = |bug: &Bug| matches!(detector_for(*bug), InjectedBugDetectionCheck::Tests(tests) if tests == selection);
            anyhow::ensure!(
                !bugs.iter().any(needs) || !fails(&mut tests(selection), None, 101)?,
                "`cargo test {selection}` fails even when no bug is injected"
            );
        }
        // Panics are expected here, so suppress their backtraces.
        std::panic::set_hook(Box::new(|_| {}));
        let mut seeds_needed = Vec::new();
        let mut missed = 0;
        for bug in &bugs {
            let mut shown = None;
            let (found, by) = match detector_for(*bug) {
                InjectedBugDetectionCheck::Seeds(level) => match self.first_failing_seed(*bug, level) {
                    Some((seed, rule)) => {
                        seeds_needed.push(seed + 1);
                        shown = Some(plan(level, seed)).filter(|_| bugs.len() == 1);
                        (true, format!("seed {seed}: {rule}"))
                    }
                    None => (false, format!("{} seeds", self.seeds)),
                },
                InjectedBugDetectionCheck::Campaign(line) => {
                    let mut command = Command::new(std::env::current_exe()?);
                    let code = ChaosRunVerdict::Violation.exit_code().into();
                    (fails(command.args(line), Some(*bug), code)?, line.join(" "))
                }
                InjectedBugDetectionCheck::Scenario(file) => {
                    let mut command = Command::new(std::env::current_exe()?.with_file_name("bulkhead-chaos"));
                    let code = ChaosRunVerdict::Violation.exit_code().into();
                    (
                        fails(command.args(["run", "--driver", "netns", file]), Some(*bug), code)?,
                        file.to_owned(),
                    )
                }
                InjectedBugDetectionCheck::Tests(selection) => (
                    fails(&mut tests(selection), Some(*bug), 101)?,
                    format!("cargo test {selection}"),
                ),
            };
            missed += usize::from(!found);
            let name = format!("{bug:?}");
            let verdict = if found { "found" } else { "NOT FOUND" };
            writeln!(out, "{name:<28} {verdict} by {by}")?;
            if let Some(plan) = shown {
                inject(Some(*bug));
                shrink_failure(plan, out)?;
                inject(None);
            }
        }
        seeds_needed.sort_unstable();
        if let (Some(median), Some(most)) = (seeds_needed.get(seeds_needed.len() / 2), seeds_needed.last()) {
            let found = bugs.len() - missed;
            let all = bugs.len();
            writeln!(
                out,
                "{found} of {all} found; seeds needed: median {median}, max {most}"
            )?;
        }
        Ok(match missed {
            0 => ChaosRunVerdict::Pass,
            _ => ChaosRunVerdict::Violation,
        })
    }

    /// Returns the first seed that detects `bug`, and the violated invariant.
    fn first_failing_seed(&self, bug: Bug, level: SimulationScope) -> Option<(u64, &'static str)> {
        inject(Some(bug));
        let mut first: Option<(u64, &'static str)> = None;
        let run = |seed| plan(level, seed).run();
        sweep(0..self.seeds, jobs(None), run, |report| {
            let found = report
                .violations
                .first()
                .map(|violation| (report.seed, violation.rule.description()));
            first = first.into_iter().chain(found).min();
            found.is_none()
        });
        inject(None);
        first
    }
}
