//! `bulkhead-chaos live`, `compose` and `run`: fault injection campaigns against real clusters.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::TestNetworkKind;
use bulkhead_harness::namespace::NetworkBridge;
use bulkhead_proto::timeouts::HeartbeatTimeouts;

use super::{ClusterDirectoryArgs, minutes, nodes, runtime};
use crate::live::{
    self, ChaosScenario, ClusterKind, ClusterSize, FaultInjectionCampaign, RandomFaultPlan, Workload,
    validate_targets,
};
use crate::report::ChaosRunVerdict;

/// The size of a manager's disk in disk-full faults.
const DISK_BYTES: u64 = 256 << 20;

/// Options for a randomly generated scenario.
#[derive(Debug, clap::Args)]
struct RandomScenarioArgs {
    /// Kinds of faults to inject.
    #[arg(long, value_enum, default_value_t = RandomFaultPlan::Mixed)]
    plan: RandomFaultPlan,
    /// Duration of the run, in minutes.
    #[arg(long, value_name = "N", default_value_t = 5.0, value_parser = minutes)]
    minutes: f64,
    /// Seed for the fault schedule (default: a new seed for each run).
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
}

/// The directories for the report and the undo log of a fault injection run.
#[derive(Debug, clap::Args)]
struct ChaosRunDirectoryArgs {
    /// Directory for the report.
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    report: PathBuf,
    /// Directory for the undo log, which `cleanup` uses to revert the faults of a killed run.
    #[arg(long, value_name = "DIR", default_value_os_t = live::default_journal_dir())]
    state: PathBuf,
    #[command(flatten)]
    directories: ClusterDirectoryArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct ChaosRunArgs {
    /// Number of managers and workers, e.g. 3+3.
    #[arg(long, value_name = "M+W", default_value = "3+3", value_parser = nodes)]
    nodes: (u8, u8),
    /// Use this context's cluster instead of a new one. It must have been created with
    /// --allow-fault-injection.
    #[arg(long, value_name = "CONTEXT", conflicts_with = "nodes")]
    target: Option<String>,
    #[command(flatten)]
    random_scenario: RandomScenarioArgs,
    #[command(flatten)]
    paths: ChaosRunDirectoryArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct ComposeArgs {
    /// The compose file.
    #[arg(long, value_name = "FILE", default_value = "chaos/compose/docker-compose.yml")]
    file: PathBuf,
    /// A running Compose project, created with --allow-fault-injection (default: a temporary project).
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    #[command(flatten)]
    random_scenario: RandomScenarioArgs,
    #[command(flatten)]
    paths: ChaosRunDirectoryArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct RunScenarioArgs {
    /// The scenario file (YAML).
    scenario: PathBuf,
    /// Use this context's cluster instead of a new one. It must have been created with
    /// --allow-fault-injection.
    #[arg(long, value_name = "CONTEXT", conflicts_with = "compose")]
    target: Option<String>,
    /// Start the cluster from this Compose file instead of in network namespaces.
    #[arg(long, value_name = "FILE")]
    compose: Option<PathBuf>,
    /// With --compose: use this running project instead of a new one.
    #[arg(long, value_name = "NAME", requires = "compose")]
    project: Option<String>,
    #[command(flatten)]
    paths: ChaosRunDirectoryArgs,
}

impl ChaosRunArgs {
    pub(super) fn run(self) -> anyhow::Result<ChaosRunVerdict> {
        let (directories, (managers, workers)) = (&self.paths.directories, self.nodes);
        let (cluster_kind, cluster_flags) = match self.target {
            Some(name) => (
                context(&name, &directories.bin_dir()?)?,
                format!("--target {name}"),
            ),
            None => (
                namespaces(
                    directories,
                    ClusterSize { managers, workers },
                    self.random_scenario.plan == RandomFaultPlan::Disk,
                    self.random_scenario.plan.timeouts().values(),
                )?,
                format!("--nodes {managers}+{workers}"),
            ),
        };
        self.random_scenario
            .run(cluster_kind, &format!("live {cluster_flags}"), self.paths)
    }
}

impl ComposeArgs {
    pub(super) fn run(self) -> anyhow::Result<ChaosRunVerdict> {
        let file = self.file;
        let project = self.project;
        let line = format!("compose --file {}", compose_arguments(&file, project.as_deref()));
        self.random_scenario
            .run(ClusterKind::Compose { file, project }, &line, self.paths)
    }
}

impl RandomScenarioArgs {
    /// Generates a random fault scenario from the selected plan and seed, and runs it.
    fn run(
        self,
        cluster_kind: ClusterKind,
        line: &str,
        paths: ChaosRunDirectoryArgs,
    ) -> anyhow::Result<ChaosRunVerdict> {
        let Self { plan, minutes, seed } = self;
        let seed = seed.unwrap_or_else(|| std::process::id().into()); // differs for each run; the report includes it
        let mut scenario = ChaosScenario::generate(plan, seed, Duration::from_secs_f64(minutes * 60.0));
        scenario
            .schedule
            .retain(|scheduled| cluster_kind.supports(scheduled.fault));
        let replay = format!("bulkhead-chaos {line} --plan {plan} --minutes {minutes} --seed {seed}");
        paths.run(scenario, cluster_kind, replay)
    }
}

impl RunScenarioArgs {
    /// Runs the scenario file.
    pub(super) fn run(self) -> anyhow::Result<ChaosRunVerdict> {
        let path = self.scenario.display().to_string();
        let directories = &self.paths.directories;
        let mut replay = format!("bulkhead-chaos run {path}");
        let scenario = ChaosScenario::read(&self.scenario, Workload::Services)?;
        let cluster_kind = match (self.target, self.compose, self.project) {
            (Some(name), ..) => {
                replay.push_str(&format!(" --target {name}"));
                context(&name, &directories.bin_dir()?)?
            }
            (None, Some(file), project) => {
                replay.push_str(&format!(
                    " --compose {}",
                    compose_arguments(&file, project.as_deref())
                ));
                ClusterKind::Compose { file, project }
            }
            (None, None, _) => {
                let managers = (1..=scenario.cluster.managers).map(|number| format!("manager-{number}"));
                let workers = (1..=scenario.cluster.workers).map(|number| format!("worker-{number}"));
                let nodes: Vec<String> = managers.chain(workers).collect();
                validate_targets(&scenario.schedule, &nodes).with_context(|| path.clone())?;
                let fills = scenario
                    .schedule
                    .iter()
                    .any(|scheduled| scheduled.fault.fills_disk());
                namespaces(directories, scenario.cluster, fills, scenario.timeouts.values())?
            }
        };
        if let Some(scheduled) = scenario
            .schedule
            .iter()
            .find(|scheduled| !cluster_kind.supports(scheduled.fault))
        {
            anyhow::bail!(
                "{path}: this cluster does not support the fault {}",
                scheduled.fault
            );
        }
        self.paths.run(scenario, cluster_kind, replay)
    }
}

impl ChaosRunDirectoryArgs {
    /// Runs a fault injection scenario in the directories that these options name, and prints its progress.
    fn run(
        self,
        scenario: ChaosScenario,
        cluster_kind: ClusterKind,
        replay: String,
    ) -> anyhow::Result<ChaosRunVerdict> {
        let campaign = FaultInjectionCampaign {
            scenario,
            target: cluster_kind,
            report: self.report,
            state: self.state,
            parent_dir: self.directories.parent_dir(),
            replay,
        };
        let new = !campaign.report.exists();
        let result = runtime()?.block_on(campaign.run());
        match result {
            Ok(_) => println!("report: {}", campaign.report.join("report.md").display()),
            // An empty directory would be mistaken for a report. A non-empty one is kept.
            Err(_) if new => drop(std::fs::remove_dir(&campaign.report)),
            Err(_) => {}
        }
        result
    }
}

/// Prepares a new cluster in network namespaces. This moves the process into its own network namespace, so it
/// must be called before any threads start: they would stay in the old namespace.
fn namespaces(
    directories: &ClusterDirectoryArgs,
    nodes: ClusterSize,
    fills_disks: bool,
    timeouts: HeartbeatTimeouts,
) -> anyhow::Result<ClusterKind> {
    let mut config =
        directories.cluster_config("cluster.", TestNetworkKind::Namespaces(NetworkBridge::create()?))?;
    config.disk = fills_disks.then_some(DISK_BYTES);
    config.timeouts = timeouts;
    Ok(ClusterKind::Namespaces { config, nodes })
}

/// Returns the command-line arguments that select a Compose cluster, for the command that repeats a run.
fn compose_arguments(file: &Path, project: Option<&str>) -> String {
    match project {
        Some(name) => format!("{} --project {name}", file.display()),
        None => file.display().to_string(),
    }
}

/// Locates the named context in the CLI's configuration directory.
pub(super) fn context(name: &str, bin_dir: &Path) -> anyhow::Result<ClusterKind> {
    let is_valid = !name.contains('/') && !name.starts_with('.');
    anyhow::ensure!(is_valid, "'{name}' is not a valid context name");
    let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".config"));
    let config = config
        .filter(|directory| directory.is_absolute())
        .or_else(home)
        .context("cannot locate contexts: neither XDG_CONFIG_HOME nor HOME is set")?;
    Ok(ClusterKind::Context {
        directory: config.join("bulkhead/contexts").join(name),
        cli_binary: bin_dir.join("bulkhead"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_printed_to_repeat_a_chaos_run_includes_the_compose_project_name() {
        let file = Path::new("cluster.yml");
        assert_eq!(compose_arguments(file, Some("ci")), "cluster.yml --project ci");
        assert_eq!(compose_arguments(file, None), "cluster.yml");
    }
}
