//! `bulkhead-sim run`: runs many seeds of a simulation, or replays one.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::{jobs, nodes};
use crate::counts::{ChaosEventCounts, ChaosEventKind};
use crate::report::{
    ChaosRunVerdict, MultiSeedSimulationSummary, RequiredEventCount, SimulationReport, SimulationRunDetails,
};
use crate::rules::InvariantViolation;
use crate::sim::record::SimRunResult;
use crate::sim::shrink::shrink;
use crate::sim::sweep::sweep;
use crate::sim::{SimulationPlan, SimulationScope};

/// The number of failing seeds after which the simulation of a seed range stops. More failures would add no
/// information.
const MAX_FAILED_SEEDS: usize = 10;

#[derive(Debug, clap::Args)]
pub(super) struct SimArgs {
    /// The scope of the simulation: only Raft (core), complete daemons (wire), or ten years of them (life). The
    /// default is core, or wire if --nodes includes workers.
    #[arg(long, value_enum)]
    level: Option<SimulationScope>,
    /// Number of seeds to run.
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    seeds: u64,
    /// The first seed.
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    from: u64,
    /// Number of seeds to run concurrently (default: the number of CPUs).
    #[arg(long, value_name = "N")]
    jobs: Option<usize>,
    /// Run only this seed and print its trace.
    #[arg(long, value_name = "SEED", conflicts_with_all = ["seeds", "from", "jobs"])]
    replay: Option<u64>,
    /// With --replay: skip the faults with these numbers.
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', requires = "replay")]
    without: Vec<u32>,
    /// Number of clients (default: derived from the seed).
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=100))]
    clients: Option<u64>,
    /// With --replay: how long faults are injected, in simulated milliseconds.
    #[arg(long, value_name = "MS", requires = "replay", value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    fault_phase_ms: Option<u64>,
    /// With --replay: also print each message between replicas.
    #[arg(long, requires = "replay")]
    messages: bool,
    /// Number of managers and workers, e.g. 5+20 (default: derived from the seed). Level core has no workers.
    #[arg(long, value_name = "M+W", value_parser = nodes)]
    nodes: Option<(u8, u8)>,
    /// With --replay: also print the daemons' logs, with a filter such as `info,bulkhead_manager=debug`.
    #[arg(long, value_name = "FILTER", requires = "replay")]
    log: Option<String>,
    /// Directory for the report.
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    report: PathBuf,
}

#[expect(
    clippy::disallowed_methods,
    reason = "measures wall-clock time for the report"
)]
fn now() -> Instant {
    Instant::now()
}

impl SimArgs {
    /// Runs the simulation, prints its progress and writes the report.
    pub(super) fn run(&self, out: &mut impl Write) -> anyhow::Result<ChaosRunVerdict> {
        if let Some(filter) = &self.log {
            tracing_subscriber::fmt()
                .with_env_filter(tracing_subscriber::EnvFilter::try_new(filter)?)
                .with_writer(std::io::stderr)
                .with_ansi(false)
                .init();
        }
        let has_workers = self.nodes.is_some_and(|(_, workers)| workers > 0);
        let level = match (self.level, has_workers) {
            (Some(SimulationScope::Core), true) => anyhow::bail!("simulating workers requires --level wire"),
            (None, false) => SimulationScope::Core,
            (level, _) => level.unwrap_or(SimulationScope::Wire),
        };
        let is_core = level == SimulationScope::Core;
        anyhow::ensure!(is_core || !self.messages, "--messages requires --level core");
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

    fn plan(&self, level: SimulationScope, seed: u64) -> SimulationPlan {
        let mut plan = SimulationPlan::for_level(level, seed);
        if let Some((managers, workers)) = self.nodes {
            (plan.members, plan.workers) = (managers.into(), workers.into());
        }
        plan.clients = self.clients.unwrap_or(plan.clients);
        plan
    }

    fn replay(
        &self,
        level: SimulationScope,
        seed: u64,
        out: &mut impl Write,
    ) -> anyhow::Result<SimulationReport> {
        let mut plan = self.plan(level, seed);
        plan.without = self.without.iter().copied().collect();
        plan.fault_phase = self
            .fault_phase_ms
            .map_or(plan.fault_phase, Duration::from_millis);
        plan.every_message = self.messages;
        plan.prints_logs = self.log.is_some();
        let start = now();
        let report = plan.clone().run();
        for line in &report.lines {
            writeln!(out, "{line}")?;
        }
        writeln!(out, "digest {}", report.digest)?;
        let broken = violations_with_seed(&report);
        print_violations(&broken, out)?;
        let seeds = MultiSeedSimulationSummary::new((seed, 1), &broken, report.elapsed_us, start.elapsed());
        // A replay is for debugging, so it has no coverage requirements.
        let (counts, covered) = (report.counts.clone(), Vec::new());
        let details = SimulationRunDetails::new(plan.clone(), report, replay_command(&plan));
        Ok(SimulationReport::new(seeds, counts, covered, &broken, details)?)
    }

    fn sweep(&self, level: SimulationScope, out: &mut impl Write) -> anyhow::Result<SimulationReport> {
        let progress = match level {
            SimulationScope::Core => 100,
            SimulationScope::Wire | SimulationScope::Life => 20,
        };
        let end = self.from.saturating_add(self.seeds);
        let start = now();
        let (mut counts, mut done, mut elapsed_us) = (ChaosEventCounts::default(), 0_u64, 0_u64);
        let mut all_violations = Vec::new();
        let mut histories = BTreeMap::new();
        let mut failed = 0;
        let run = |seed| self.plan(level, seed).run();
        sweep(self.from..end, jobs(self.jobs), run, |report| {
            counts.add(&report.counts);
            done += 1;
            failed += usize::from(!report.violations.is_empty());
            elapsed_us += report.elapsed_us;
            all_violations.extend(violations_with_seed(&report));
            // The traces of the other levels have thousands of lines.
            if level == SimulationScope::Life && !report.violations.is_empty() {
                histories.insert(report.seed, report.lines.join("\n"));
            }
            if done.is_multiple_of(progress) {
                eprintln!("{done} of {} seeds, {failed} failed", self.seeds);
            }
            failed < MAX_FAILED_SEEDS
        });
        for (seed, history) in histories {
            let command = replay_command(&self.plan(level, seed));
            writeln!(out, "seed {seed}:\n{history}\nto replay: {command}\n")?;
        }
        all_violations.sort_by_key(|(seed, violation)| (*seed, violation.at_us));
        print_violations(&all_violations, out)?;
        let seeds =
            MultiSeedSimulationSummary::new((self.from, done), &all_violations, elapsed_us, start.elapsed());
        let (plan, report) = match seeds.failed.first() {
            Some(seed) => shrink_failure(self.plan(level, *seed), out)?,
            None => (self.plan(level, end - 1), self.plan(level, end - 1).run()),
        };
        writeln!(
            out,
            "{done} seeds, {} failed; {:.0} s of simulated time in {:.1} s; {} writes acknowledged, {} \
             kills, {} power losses, {} cluster-wide power losses, {} partitions",
            seeds.failed.len(),
            seeds.simulated_s,
            seeds.wall_clock_s,
            counts[ChaosEventKind::AcknowledgedWrites],
            counts[ChaosEventKind::Kills],
            counts[ChaosEventKind::PowerLosses],
            counts[ChaosEventKind::ClusterPowerLosses],
            counts[ChaosEventKind::Partitions]
        )?;
        let covered = counts.coverage(level, done);
        for RequiredEventCount {
            label,
            count,
            required,
        } in covered.iter().filter(|covered| covered.count < covered.required)
        {
            writeln!(out, "too few {label}: {count}, expected at least {required}")?;
        }
        let details = SimulationRunDetails::new(plan.clone(), report, replay_command(&plan));
        Ok(SimulationReport::new(
            seeds,
            counts,
            covered,
            &all_violations,
            details,
        )?)
    }
}

/// Reduces a failing simulation to the shortest run that still violates one of the same invariants.
pub(super) fn shrink_failure(
    plan: SimulationPlan,
    out: &mut impl Write,
) -> anyhow::Result<(SimulationPlan, SimRunResult)> {
    let limit = match plan.level {
        SimulationScope::Core => 400,
        // A run that waits for a timeout takes seconds.
        SimulationScope::Wire => 100,
        SimulationScope::Life => 12,
    };
    let first = plan.clone().run();
    let rules: BTreeSet<_> = first.violations.iter().map(|violation| violation.rule).collect();
    let (plan, runs) = shrink(plan, first.faults_drawn, limit, |plan| {
        let report = plan.clone().run();
        report
            .violations
            .iter()
            .any(|violation| rules.contains(&violation.rule))
    });
    let report = plan.clone().run();
    writeln!(
        out,
        "seed {}: {} of {} faults suffice (found in {runs} runs):",
        report.seed,
        first.faults_drawn as usize - plan.without.len(),
        first.faults_drawn
    )?;
    for violation in &report.violations {
        writeln!(out, "VIOLATION {violation}")?;
    }
    writeln!(out, "to reproduce: {}", replay_command(&plan))?;
    Ok((plan, report))
}

/// Returns the violations of a run, each with its seed.
fn violations_with_seed(report: &SimRunResult) -> Vec<(u64, InvariantViolation)> {
    let violations = report.violations.iter();
    violations
        .map(|violation| (report.seed, violation.clone()))
        .collect()
}

fn print_violations(broken: &[(u64, InvariantViolation)], out: &mut impl Write) -> anyhow::Result<()> {
    for (seed, violation) in broken {
        writeln!(out, "seed {seed}: VIOLATION {violation}")?;
    }
    Ok(())
}

/// Returns the command line that reproduces `plan`.
fn replay_command(plan: &SimulationPlan) -> String {
    let usual = SimulationPlan::for_level(plan.level, plan.seed);
    let level = match plan.level {
        SimulationScope::Core => "",
        SimulationScope::Wire => " --level wire",
        SimulationScope::Life => " --level life",
    };
    let mut command = format!("bulkhead-sim run{level} --replay {}", plan.seed);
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
    if plan.fault_phase != usual.fault_phase {
        command += &format!(" --fault-phase-ms {}", plan.fault_phase.as_millis());
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_command_to_replay_a_simulation_includes_all_overridden_settings() {
        let plan = SimulationPlan::for_core(7);
        assert_eq!(replay_command(&plan), "bulkhead-sim run --replay 7");
        let plan = SimulationPlan {
            without: [1, 4].into(),
            clients: 1,
            fault_phase: Duration::from_millis(900),
            members: 5,
            workers: 20,
            ..SimulationPlan::for_level(SimulationScope::Wire, 7)
        };
        assert_eq!(
            replay_command(&plan),
            "bulkhead-sim run --level wire --replay 7 --without 1,4 --nodes 5+20 --clients 1 --fault-phase-ms 900"
        );
    }

    #[test]
    fn simulation_replay_is_deterministic_and_prints_digest() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let mut sim = SimArgs {
            level: None,
            seeds: 1,
            from: 0,
            jobs: None,
            replay: Some(2),
            without: Vec::new(),
            clients: None,
            fault_phase_ms: None,
            messages: false,
            nodes: None,
            log: None,
            report: directory.path().join("report"),
        };
        let mut out = Vec::new();
        assert_eq!(sim.run(&mut out).expect("written"), ChaosRunVerdict::Pass);
        let printed = String::from_utf8(out).expect("text");
        let digest = SimulationPlan::for_core(2).run().digest;
        assert!(printed.contains(&format!("digest {digest}")), "{printed}");
        assert!(directory.path().join("report/report.json").exists());
        sim.without = (1..1_000).collect();
        let mut out = Vec::new();
        sim.run(&mut out).expect("written");
        assert!(
            !String::from_utf8(out).expect("text").contains("Kill"),
            "all faults are skipped"
        );
    }
}
