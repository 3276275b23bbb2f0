//! `bulkhead-chaos sim`: runs many seeds of a simulation, or replays one.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::{jobs, nodes};
use crate::counts::{Counts, Tried};
use crate::report::{Covered, Document, Seeds, Shown, Verdict};
use crate::rules::Violation;
use crate::sim::record::Report;
use crate::sim::shrink::shrink;
use crate::sim::sweep::sweep;
use crate::sim::{Level, Plan};

/// Failing seeds after which a sweep ends: more of them say nothing new.
const ENOUGH: usize = 10;

#[derive(Debug, clap::Args)]
pub(super) struct Sim {
    /// What is simulated. The default is core, or wire if --nodes asks for workers.
    #[arg(long, value_enum)]
    level: Option<Level>,
    /// How many seeds are run.
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    seeds: u64,
    /// The first seed.
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    from: u64,
    /// How many seeds run at once. The default is the number of processors.
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
    /// Runs this seed alone and prints what happens.
    #[arg(long, value_name = "SEED", conflicts_with_all = ["seeds", "from", "jobs"])]
    replay: Option<u64>,
    /// With --replay: leaves out the faults with these numbers.
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', requires = "replay")]
    without: Vec<u32>,
    /// The number of clients, instead of the number that the seed gives.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100))]
    clients: Option<u64>,
    /// With --replay: how long faults are injected, in simulated milliseconds.
    #[arg(long, value_name = "MS", requires = "replay", value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    trouble: Option<u64>,
    /// With --replay: also prints each message between replicas.
    #[arg(long, requires = "replay")]
    messages: bool,
    /// The numbers of managers and workers, as in 5+20, instead of those that the seed gives. Level core has no workers.
    #[arg(long, value_name = "M+W", value_parser = nodes)]
    nodes: Option<(u8, u8)>,
    /// With --replay: also prints the logs of the programs, with a filter such as `info,bulkhead_manager=debug`.
    #[arg(long, value_name = "FILTER", requires = "replay")]
    log: Option<String>,
    /// The folder that the report is written to.
    #[arg(long, value_name = "FOLDER", default_value = "chaos-report")]
    report: PathBuf,
}

#[expect(clippy::disallowed_methods, reason = "how long it really takes, for people")]
fn now() -> Instant {
    Instant::now()
}

impl Sim {
    /// Runs it, says how it goes, and leaves the report.
    pub(super) fn run(&self, out: &mut impl Write) -> anyhow::Result<Verdict> {
        if let Some(filter) = &self.log {
            tracing_subscriber::fmt()
                .with_env_filter(tracing_subscriber::EnvFilter::try_new(filter)?)
                .with_writer(std::io::stderr)
                .with_ansi(false)
                .init();
        }
        let works = self.nodes.is_some_and(|(_, workers)| workers > 0);
        let level = match (self.level, works) {
            (Some(Level::Core), true) => anyhow::bail!("workers are for --level wire"),
            (None, false) => Level::Core,
            (level, _) => level.unwrap_or(Level::Wire),
        };
        let is_core = level == Level::Core;
        anyhow::ensure!(is_core || !self.messages, "--messages is for --level core");
        let document = match self.replay {
            Some(seed) => self.replay(level, seed, out)?,
            None => self.sweep(level, out)?,
        };
        document
            .write(&self.report)
            .with_context(|| format!("cannot write the report to {}", self.report.display()))?;
        writeln!(out, "report: {}", self.report.join("report.md").display())?;
        Ok(document.verdict())
    }

    fn plan(&self, level: Level, seed: u64) -> Plan {
        let mut plan = Plan::of(level, seed);
        if let Some((managers, workers)) = self.nodes {
            (plan.members, plan.workers) = (managers.into(), workers.into());
        }
        plan.clients = self.clients.unwrap_or(plan.clients);
        plan
    }

    fn replay(&self, level: Level, seed: u64, out: &mut impl Write) -> anyhow::Result<Document> {
        let mut plan = self.plan(level, seed);
        plan.without = self.without.iter().copied().collect();
        plan.trouble = self.trouble.map_or(plan.trouble, Duration::from_millis);
        plan.every_message = self.messages;
        let start = now();
        let report = plan.clone().run();
        for line in &report.lines {
            writeln!(out, "{line}")?;
        }
        writeln!(out, "digest {}", report.digest)?;
        let broken = broken(&report);
        say(&broken, out)?;
        let seeds = Seeds::new((seed, 1), &broken, report.elapsed_us, start.elapsed());
        // One run is asked for to be looked at, not to prove anything.
        let (counts, covered) = (report.counts.clone(), Vec::new());
        let shown = Shown::new(plan.clone(), report, command(&plan));
        Ok(Document::new(seeds, counts, covered, &broken, shown)?)
    }

    fn sweep(&self, level: Level, out: &mut impl Write) -> anyhow::Result<Document> {
        let progress = match level {
            Level::Core => 100,
            Level::Wire => 20,
        };
        let end = self.from.saturating_add(self.seeds);
        let start = now();
        let (mut counts, mut done, mut elapsed_us) = (Counts::default(), 0_u64, 0_u64);
        let mut all_broken = Vec::new();
        let mut failed = 0;
        let run = |seed| self.plan(level, seed).run();
        sweep(self.from..end, jobs(self.jobs), run, |report| {
            counts.add(&report.counts);
            done += 1;
            failed += usize::from(!report.violations.is_empty());
            elapsed_us += report.elapsed_us;
            all_broken.extend(broken(&report));
            if done.is_multiple_of(progress) {
                eprintln!("{done} of {} seeds, {failed} failed", self.seeds);
            }
            failed < ENOUGH
        });
        all_broken.sort_by_key(|(seed, violation)| (*seed, violation.at_us));
        say(&all_broken, out)?;
        let seeds = Seeds::new((self.from, done), &all_broken, elapsed_us, start.elapsed());
        let (plan, report) = match seeds.failed.first() {
            Some(seed) => shortest(self.plan(level, *seed), out)?,
            None => (self.plan(level, end - 1), self.plan(level, end - 1).run()),
        };
        writeln!(
            out,
            "{done} seeds, {} failed; {:.0} s of simulated time in {:.1} s; {} writes acknowledged, {} kills, {} power losses, {} of all machines at once, {} partitions",
            seeds.failed.len(),
            seeds.simulated_s,
            seeds.took_s,
            counts[Tried::Accepted],
            counts[Tried::Kills],
            counts[Tried::PowerLosses],
            counts[Tried::PowerLossesOfAll],
            counts[Tried::Partitions]
        )?;
        let covered = counts.coverage(level, done);
        for Covered { what, count, least } in covered.iter().filter(|it| it.count < it.least) {
            writeln!(out, "too few {what}: {count}, wanted {least}")?;
        }
        let shown = Shown::new(plan.clone(), report, command(&plan));
        Ok(Document::new(seeds, counts, covered, &all_broken, shown)?)
    }
}

/// The shortest run of a failing seed that breaks one of the same rules.
pub(super) fn shortest(plan: Plan, out: &mut impl Write) -> anyhow::Result<(Plan, Report)> {
    let limit = match plan.level {
        Level::Core => 400,
        // One that waits in vain for what should come takes seconds.
        Level::Wire => 100,
    };
    let first = plan.clone().run();
    let rules: BTreeSet<_> = first.violations.iter().map(|it| it.rule).collect();
    let (plan, runs) = shrink(plan, first.strikes, limit, |plan| {
        let report = plan.clone().run();
        report.violations.iter().any(|it| rules.contains(&it.rule))
    });
    let report = plan.clone().run();
    writeln!(
        out,
        "seed {}: {} of {} strikes suffice (found in {runs} runs):",
        report.seed,
        first.strikes as usize - plan.without.len(),
        first.strikes
    )?;
    for violation in &report.violations {
        writeln!(out, "VIOLATION {violation}")?;
    }
    writeln!(out, "to run it again: {}", command(&plan))?;
    Ok((plan, report))
}

/// What a run broke, with its seed.
fn broken(report: &Report) -> Vec<(u64, Violation)> {
    let violations = report.violations.iter();
    violations.map(|it| (report.seed, it.clone())).collect()
}

fn say(broken: &[(u64, Violation)], out: &mut impl Write) -> anyhow::Result<()> {
    for (seed, violation) in broken {
        writeln!(out, "seed {seed}: VIOLATION {violation}")?;
    }
    Ok(())
}

/// What runs exactly this again.
fn command(plan: &Plan) -> String {
    let usual = Plan::of(plan.level, plan.seed);
    let level = match plan.level {
        Level::Core => "",
        Level::Wire => " --level wire",
    };
    let mut command = format!("bulkhead-chaos sim{level} --replay {}", plan.seed);
    if !plan.without.is_empty() {
        let numbers: Vec<String> = plan.without.iter().map(ToString::to_string).collect();
        command += &format!(" --without {}", numbers.join(","));
    }
    if (plan.members, plan.workers) != (usual.members, usual.workers) {
        command += &format!(" --nodes {}+{}", plan.members, plan.workers);
    }
    if plan.clients != usual.clients {
        command += &format!(" --clients {}", plan.clients);
    }
    if plan.trouble != usual.trouble {
        command += &format!(" --trouble {}", plan.trouble.as_millis());
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_says_all_that_differs_from_the_seed_alone() {
        let plan = Plan::of_replicas(7);
        assert_eq!(command(&plan), "bulkhead-chaos sim --replay 7");
        let plan = Plan {
            without: [1, 4].into(),
            clients: 1,
            trouble: Duration::from_millis(900),
            members: 5,
            workers: 20,
            ..Plan::of(Level::Wire, 7)
        };
        assert_eq!(
            command(&plan),
            "bulkhead-chaos sim --level wire --replay 7 --without 1,4 --nodes 5+20 --clients 1 --trouble 900"
        );
    }

    #[test]
    fn a_replay_is_the_same_run_and_says_its_digest() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut asked = Sim {
            level: None,
            seeds: 1,
            from: 0,
            jobs: None,
            replay: Some(2),
            without: Vec::new(),
            clients: None,
            trouble: None,
            messages: false,
            nodes: None,
            log: None,
            report: folder.path().join("report"),
        };
        let mut out = Vec::new();
        assert_eq!(asked.run(&mut out).expect("written"), Verdict::Pass);
        let printed = String::from_utf8(out).expect("text");
        let digest = Plan::of_replicas(2).run().digest;
        assert!(printed.contains(&format!("digest {digest}")), "{printed}");
        assert!(folder.path().join("report/report.json").exists());
        asked.without = (1..1_000).collect();
        let mut out = Vec::new();
        asked.run(&mut out).expect("written");
        assert!(
            !String::from_utf8(out).expect("text").contains("Kill"),
            "no strike is left"
        );
    }
}
