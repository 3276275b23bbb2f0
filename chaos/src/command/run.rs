//! `bulkhead chaos run`: selects the scenario, and runs it against a stack or against the cluster itself.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};

use super::cluster::ClusterArgs;
use super::stack::{StackArgs, scenario_value};
use super::{minutes, runtime};
use crate::live::stack::{Probe, StackExploration, is_stack_scenario, load_scenario};
use crate::live::{
    ChaosScenario, ClusterSize, FaultInjectionCampaign, RandomFaultPlan, ScenarioDuration, Workload,
    default_journal_dir, load_cluster_scenario,
};
use crate::report::ChaosRunVerdict;

/// The scenario for a stack if none is named.
const DEFAULT_STACK_SCENARIO: &str = "failover";

pub(super) const HELP: &str = "\
Scenarios that test your stack:
  failover        Kill the leader and then a worker; repeated for each worker
  lose-leader     Kill the leader for 10 s
  lose-worker     Kill each worker in turn for 25 s
  partition       Isolate the leader and then a worker; repeated for each worker (needs root and Docker)
  slow-network    Add a 300 ms round trip and 1% packet loss between nodes (needs root and Docker)
  rotate-root     Rotate the root CA
  rolling-reboot  Shut down each node in turn for 10 s

Scenarios that test Bulkhead itself; most need root:
  rotation-under-partition      Rotate the root CA while the network is partitioned
  rotation-with-manager-faults  Rotate the root CA while managers fail
  leader-crash                  Kill the leader
  worker-disconnect             Disconnect a worker
  service-to-service            Move tasks while other services call them
  distant-regions               Add latency and packet loss between all nodes
  stalled-leader                Pause the leader briefly, and saturate the CPUs
  short-outages                 Cause outages that are shorter than the timeouts

Exit codes:
  0  The test passed
  1  A threshold was exceeded, the stack did not recover, the check failed, or an invariant was violated
  2  Too few faults or operations occurred for a verdict
  Any other code means that the test did not run to its end";

#[derive(Debug, clap::Args)]
pub(super) struct RunArgs {
    /// Name of a built-in scenario, or path of a scenario file [default for a stack: failover]
    scenario: Option<String>,
    /// Instead of running a scenario, search this long for faults that break the stack, and write the smallest
    /// scenario that reproduces the failure. The stack is deployed and removed for each trial
    #[arg(long, value_name = "DURATION", value_parser = scenario_value::<ScenarioDuration>)]
    #[arg(conflicts_with_all = ["scenario", "plan", "minutes"])]
    explore: Option<ScenarioDuration>,
    /// File for the report of a stack [default: chaos-report.html], or directory for any other [default: chaos-report]
    #[arg(long, value_name = "PATH")]
    report: Option<PathBuf>,
    /// Directory for the undo log, with which 'cleanup' reverts the faults of a killed run
    #[arg(long, value_name = "DIR", default_value_os_t = default_journal_dir())]
    state: PathBuf,
    #[command(flatten, next_help_heading = "Stack")]
    stack: Option<StackArgs>,
    #[command(flatten, next_help_heading = "Cluster")]
    cluster: ClusterArgs,
    #[command(flatten, next_help_heading = "Random faults, instead of a scenario")]
    random: Option<RandomScenarioArgs>,
}

#[derive(Debug, clap::Args)]
struct RandomScenarioArgs {
    /// Kinds of faults to inject
    #[arg(long, value_enum, default_value_t = RandomFaultPlan::Mixed)]
    plan: RandomFaultPlan,
    /// Duration of the run, in minutes
    #[arg(long, value_name = "N", default_value_t = 5.0, value_parser = minutes)]
    minutes: f64,
    /// Seed for the fault schedule, also with --explore [default: a new seed for each run]
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
}

impl RunArgs {
    /// Returns the scenario that the arguments select, and what it tests. Adds a new seed to `replay`.
    fn scenario(&self, replay: &mut Vec<String>) -> anyhow::Result<(ChaosScenario, Workload)> {
        if self.explore.is_some() {
            // Each trial has its own scenario, whose faults every cluster can inject.
            return Ok((ChaosScenario::default(), Workload::Stack));
        }
        let has_stack = self.stack.is_some();
        match (&self.random, self.scenario.as_deref()) {
            (Some(random), None) if !has_stack => {
                let seed = random.seed.unwrap_or_else(|| std::process::id().into());
                if random.seed.is_none() {
                    replay.push(format!("--seed={seed}"));
                }
                let length = Duration::from_secs_f64(random.minutes * 60.0);
                let mut scenario = ChaosScenario::generate(random.plan, seed, length);
                scenario.cluster = ClusterSize {
                    managers: 3,
                    workers: 3,
                };
                Ok((scenario, Workload::Services))
            }
            (Some(_), _) => {
                bail!(
                    "--plan, --minutes and --seed cannot be combined with a scenario or a stack; for a stack, use --explore"
                )
            }
            (None, None) if has_stack => Ok((load_scenario(DEFAULT_STACK_SCENARIO)?, Workload::Stack)),
            (None, None) => bail!(
                "nothing to test: name a stack file with -c, or a scenario; `bulkhead chaos run --help` lists them"
            ),
            (None, Some(name)) if has_stack || is_stack_scenario(name) => {
                Ok((load_scenario(name)?, Workload::Stack))
            }
            (None, Some(name)) => Ok((load_cluster_scenario(name)?, Workload::Services)),
        }
    }

    pub(super) fn run(self) -> anyhow::Result<ChaosRunVerdict> {
        let arguments = std::env::args_os().skip(2);
        let words = arguments.map(|word| word.to_string_lossy().into_owned());
        let mut replay = Vec::from_iter(words.map(|word| Probe::redact_argument(&word).unwrap_or(word)));
        if self.explore.is_some() {
            replay = without_exploration_flags(replay);
        }
        let (mut scenario, workload) = self.scenario(&mut replay)?;
        // This may enter a network namespace, so it must precede the runtime's threads.
        let target = self.cluster.select(&scenario, workload, &mut replay)?;
        let runtime = runtime()?;
        let hosting = runtime.block_on(Box::pin(target.hosting()))?;
        if self.random.is_some() {
            scenario
                .schedule
                .retain(|scheduled| hosting.unsupported_reason(scheduled.fault).is_none());
        }
        hosting.check(&scenario.schedule)?;
        let replay = shlex::try_join(replay.iter().map(String::as_str)).context("an argument is invalid")?;
        let replay = format!("bulkhead chaos run {replay}");

        match workload {
            Workload::Stack => {
                let report = self.report.unwrap_or_else(|| "chaos-report.html".into());
                let stack = self.stack.unwrap_or_default();
                let test = stack.into_test(target, scenario, report, self.state, replay);
                let Some(time_limit) = self.explore else {
                    return runtime.block_on(Box::pin(test.run()));
                };
                let seed = self.random.and_then(|random| random.seed);
                let exploration = StackExploration {
                    test,
                    time_limit,
                    seed: seed.unwrap_or_else(|| std::process::id().into()),
                };
                runtime.block_on(Box::pin(exploration.run()))
            }
            Workload::Services => {
                let campaign = FaultInjectionCampaign {
                    scenario,
                    target,
                    report: self.report.unwrap_or_else(|| "chaos-report".into()),
                    state: self.state,
                    parent_dir: self.cluster.directories.parent_dir(),
                    replay,
                };
                let new = !campaign.report.exists();
                let result = runtime.block_on(campaign.run());
                match result {
                    Ok(_) => println!("report: {}", campaign.report.join("report.md").display()),
                    // An empty directory would be mistaken for a report. A non-empty one is kept.
                    Err(_) if new => drop(std::fs::remove_dir(&campaign.report)),
                    Err(_) => {}
                }
                result
            }
        }
    }
}

/// Returns the arguments without `--explore` and `--seed`, so that a scenario file can follow them.
fn without_exploration_flags(arguments: Vec<String>) -> Vec<String> {
    const FLAGS: [&str; 2] = ["--explore", "--seed"];
    let (mut kept, mut words) = (Vec::new(), arguments.into_iter());
    while let Some(word) = words.next() {
        if FLAGS.contains(&word.as_str()) {
            words.next();
        } else if !word
            .split_once('=')
            .is_some_and(|(flag, _)| FLAGS.contains(&flag))
        {
            kept.push(word);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::command::{ChaosArgs, ChaosCommand};

    fn parse(line: &str) -> RunArgs {
        let line = format!("bulkhead-chaos run {line}");
        match ChaosArgs::try_parse_from(line.split_whitespace()).map(|parsed| parsed.command) {
            Ok(ChaosCommand::Run(run)) => *run,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn arguments_decide_whether_a_stack_or_the_cluster_is_tested() {
        for (line, expected) in [
            ("-c docker-compose.yml", Some("Stack")),
            ("lose-leader", Some("Stack")),
            ("--explore 10m", Some("Stack")),
            ("-c docker-compose.yml --explore 10m --seed 1", Some("Stack")),
            ("--check true rotate-root", Some("Stack")),
            ("--driver compose rotation-under-partition", Some("Services")),
            ("--minutes 1", Some("Services")),
            ("", None),
            ("--plan mixed failover", None),
            ("--seed 1 -c docker-compose.yml", None),
            ("-c docker-compose.yml leader-crash", None),
        ] {
            let selected = parse(line).scenario(&mut Vec::new());
            let workload = selected.ok().map(|(_, workload)| format!("{workload:?}"));
            assert_eq!(workload.as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn exploration_takes_neither_a_scenario_nor_a_plan() {
        for other in ["failover", "--plan=mixed", "--minutes=1"] {
            ChaosArgs::try_parse_from(["bulkhead-chaos", "run", "--explore=1m", other]).expect_err(other);
        }
    }

    #[test]
    fn command_that_reproduces_a_failure_does_not_explore() {
        for line in [
            "--explore 1m -c a --seed=7 --check=b",
            "-c a --seed 7 --check=b --explore=1m",
        ] {
            let words = line.split(' ').map(str::to_owned).collect();
            assert_eq!(without_exploration_flags(words).join(" "), "-c a --check=b");
        }
    }

    #[test]
    fn every_scenario_in_the_help_is_built_in() {
        let (scenarios, _) = HELP.split_once("Exit codes").expect("the help has both parts");
        for line in scenarios.lines().filter(|line| line.starts_with("  ")) {
            let name = line.split_whitespace().next().expect("a name");
            parse(name).scenario(&mut Vec::new()).expect(name);
        }
    }

    #[test]
    fn every_flag_of_release_0_1_0_is_still_accepted() {
        parse(
            "-c a --compose-file b --env-file c --profile d --allow-path e --stack f --probe http://localhost/ \
             --probe-timeout 1s --check true --max-downtime 1s --max-latency 1s --min-success-rate 9% --report g \
             --context h failover",
        );
    }
}
