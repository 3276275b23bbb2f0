//! `bulkhead-chaos planted`: switches on one planted bug after the other, and checks that it is found: by seeds of a simulation,
//! by an attack or a scenario on real programs, or by unit tests.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use bulkhead_proto::planted::{Bug, Part, VARIABLE, plant};

use super::jobs;
use super::sim::shortest;
use crate::report::Verdict;
use crate::sim::sweep::sweep;
use crate::sim::{Level, Plan};

#[derive(Debug, clap::Args)]
pub(super) struct Planted {
    /// Looks only for the bugs with these names.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    bug: Vec<String>,
    /// How many seeds are tried at most for each bug.
    #[arg(long, value_name = "N", default_value_t = 2_000)]
    seeds: u64,
}

/// What has to find a bug.
enum Finder {
    Seeds(Level),
    /// A command of this program, which ends with a violation.
    Campaign(&'static [&'static str]),
    /// The tests of the decisions about rotations, which try every order of one.
    Tests,
}

/// How the output names [`Finder::Tests`].
const TESTS: &str = "the tests of `ca::rotation`";
/// In it tasks move from node to node while others call them.
const SERVICES_CALL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/services-call.yml");

fn finder(bug: Bug) -> Finder {
    match bug {
        Bug::HearsAnyManager => Finder::Campaign(&["attack", "--only", "forged-manager-leads"]),
        Bug::ServesCopiedKeys => Finder::Campaign(&["attack", "--only", "copied-worker"]),
        Bug::TakesForeignLines => Finder::Campaign(&["attack", "--only", "foreign-log"]),
        Bug::SlowsNobody => Finder::Campaign(&["attack", "--only", "flood-of-reports"]),
        Bug::AsksNoPolicy => Finder::Campaign(&["attack", "--only", "uninvited-task"]),
        Bug::TakesProgramsForTasks => Finder::Campaign(&["attack", "--only", "program-calls"]),
        Bug::KeepsOldReplicas => Finder::Campaign(&["run", SERVICES_CALL]),
        _ => match bug.part() {
            Part::Rotation => Finder::Tests,
            Part::Tasks => Finder::Seeds(Level::Wire),
            Part::Store | Part::Doors | Part::Calls => Finder::Seeds(Level::Core),
        },
    }
}

fn plan(level: Level, seed: u64) -> Plan {
    match level {
        Level::Core => Plan::of_replicas(seed),
        Level::Wire => Plan::small(seed),
    }
}

/// Whether this fails in the way of one that finds something, with a bug or without any.
fn fails(command: &mut Command, bug: Option<Bug>, code: i32) -> anyhow::Result<bool> {
    let name = bug.map_or(String::new(), |bug| format!("{bug:?}"));
    let command = command.env(VARIABLE, name).stdout(Stdio::null());
    let status = command.stderr(Stdio::null()).status();
    Ok(status.context("the campaign does not start")?.code() == Some(code))
}

/// The tests, as a command. They fail with 101, as does cargo where it cannot build them.
fn tests() -> Command {
    let mut command = Command::new("cargo");
    let line = "test --locked -p bulkhead-manager --features bulkhead-proto/planted --lib ca::rotation";
    command.args(line.split(' '));
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    command
}

impl Planted {
    /// Looks for each bug with at most so many seeds; of a single one it shows the shortest run that finds it.
    pub(super) fn run(&self, out: &mut impl Write) -> anyhow::Result<Verdict> {
        let named = |bug: &&Bug| self.bug.is_empty() || self.bug.contains(&format!("{bug:?}"));
        let bugs: Vec<Bug> = Bug::ALL.iter().filter(named).copied().collect();
        anyhow::ensure!(!bugs.is_empty(), "no bug has this name; there are {:?}", Bug::ALL);
        let needs_tests = bugs.iter().any(|bug| matches!(finder(*bug), Finder::Tests));
        let sound = !needs_tests || !fails(&mut tests(), None, 101)?;
        anyhow::ensure!(sound, "the tests of the manager fail without any bug");
        // What panics is looked for; each would else print a backtrace.
        std::panic::set_hook(Box::new(|_| {}));
        let mut taken = Vec::new();
        let mut missed = 0;
        for bug in &bugs {
            let mut shown = None;
            let (found, by) = match finder(*bug) {
                Finder::Seeds(level) => match self.first(*bug, level) {
                    Some((seed, rule)) => {
                        taken.push(seed + 1);
                        shown = Some(plan(level, seed)).filter(|_| bugs.len() == 1);
                        (true, format!("seed {seed}: {rule}"))
                    }
                    None => (false, format!("{} seeds", self.seeds)),
                },
                Finder::Campaign(line) => {
                    let mut command = Command::new(std::env::current_exe()?);
                    let code = Verdict::Violation.exit_code().into();
                    (fails(command.args(line), Some(*bug), code)?, line.join(" "))
                }
                Finder::Tests => (fails(&mut tests(), Some(*bug), 101)?, TESTS.to_owned()),
            };
            missed += usize::from(!found);
            let name = format!("{bug:?}");
            let verdict = if found { "found" } else { "NOT FOUND" };
            writeln!(out, "{name:<28} {verdict} by {by}")?;
            if let Some(plan) = shown {
                plant(Some(*bug));
                shortest(plan, out)?;
                plant(None);
            }
        }
        taken.sort_unstable();
        if let (Some(median), Some(most)) = (taken.get(taken.len() / 2), taken.last()) {
            let found = bugs.len() - missed;
            let all = bugs.len();
            writeln!(
                out,
                "{found} of {all} found; seeds it took: median {median}, most {most}"
            )?;
        }
        Ok(match missed {
            0 => Verdict::Pass,
            _ => Verdict::Violation,
        })
    }

    /// The first seed that finds a bug, and the rule that breaks.
    fn first(&self, bug: Bug, level: Level) -> Option<(u64, &'static str)> {
        plant(Some(bug));
        let mut first: Option<(u64, &'static str)> = None;
        let run = |seed| plan(level, seed).run();
        sweep(0..self.seeds, jobs(None), run, |report| {
            let found = report.violations.first().map(|it| (report.seed, it.rule.says()));
            first = first.into_iter().chain(found).min();
            found.is_none()
        });
        plant(None);
        first
    }
}
