//! `bulkhead-chaos live`, `compose` and `run`: fault injection campaigns against real clusters.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::Network;
use bulkhead_harness::namespace::Switch;

use super::{Directories, minutes, nodes, runtime};
use crate::live::{self, Campaign, ClusterKind, ClusterSize, Plan, Scenario, validate_targets};
use crate::report::Verdict;

/// The size of a manager's disk in disk-full faults.
const DISK_BYTES: u64 = 256 << 20;

/// Options for a randomly generated scenario.
#[derive(Debug, clap::Args)]
struct RandomScenarioArgs {
    /// Kinds of faults to inject.
    #[arg(long, value_enum, default_value_t = Plan::Mixed)]
    plan: Plan,
    /// Duration of the campaign, in minutes.
    #[arg(long, value_name = "N", default_value_t = 5.0, value_parser = minutes)]
    minutes: f64,
    /// Seed for the fault schedule (default: a new seed for each run).
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
}

/// The directories of a run.
#[derive(Debug, clap::Args)]
struct PathArgs {
    /// Directory for the report.
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    report: PathBuf,
    /// Directory for the journal, which `cleanup` uses to revert the faults of a killed run.
    #[arg(long, value_name = "DIR", default_value = live::DIRECTORY)]
    state: PathBuf,
    #[command(flatten)]
    directories: Directories,
}

#[derive(Debug, clap::Args)]
pub(super) struct Live {
    /// Number of managers and workers, e.g. 3+3.
    #[arg(long, value_name = "M+W", default_value = "3+3", value_parser = nodes)]
    nodes: (u8, u8),
    /// Use this context's cluster instead of a new one. It must have been created with
    /// --allow-fault-injection.
    #[arg(long, value_name = "CONTEXT", conflicts_with = "nodes")]
    target: Option<String>,
    #[command(flatten)]
    drawn: RandomScenarioArgs,
    #[command(flatten)]
    places: PathArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Compose {
    /// The compose file.
    #[arg(long, value_name = "FILE", default_value = "chaos/compose/docker-compose.yml")]
    file: PathBuf,
    /// A running Compose project, created with --allow-fault-injection (default: a temporary project).
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    #[command(flatten)]
    drawn: RandomScenarioArgs,
    #[command(flatten)]
    places: PathArgs,
}

#[derive(Debug, clap::Args)]
pub(super) struct Run {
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
    places: PathArgs,
}

impl Live {
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let (directories, (managers, workers)) = (&self.places.directories, self.nodes);
        let (ground, which) = match self.target {
            Some(name) => (
                context(&name, &directories.bin_dir()?)?,
                format!("--target {name}"),
            ),
            None => (
                namespaces(
                    directories,
                    ClusterSize { managers, workers },
                    self.drawn.plan == Plan::Disk,
                )?,
                format!("--nodes {managers}+{workers}"),
            ),
        };
        self.drawn.run(ground, &format!("live {which}"), self.places)
    }
}

impl Compose {
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let file = self.file;
        let project = self.project;
        let mut line = format!("compose --file {}", file.display());
        line.extend(project.iter().map(|name| format!(" --project {name}")));
        self.drawn
            .run(ClusterKind::Compose { file, project }, &line, self.places)
    }
}

impl RandomScenarioArgs {
    /// Generates a scenario from the plan and the seed, and runs it.
    fn run(self, ground: ClusterKind, line: &str, places: PathArgs) -> anyhow::Result<Verdict> {
        let Self { plan, minutes, seed } = self;
        let seed = seed.unwrap_or_else(|| std::process::id().into()); // differs for each run; the report includes it
        let mut scenario = Scenario::generate(plan, seed, Duration::from_secs_f64(minutes * 60.0));
        scenario.strikes.retain(|strike| ground.supports(strike.fault));
        let replay = format!("bulkhead-chaos {line} --plan {plan} --minutes {minutes} --seed {seed}");
        places.run(scenario, ground, replay)
    }
}

impl Run {
    /// Runs the scenario file.
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let path = self.scenario.display().to_string();
        let directories = &self.places.directories;
        let mut replay = format!("bulkhead-chaos run {path}");
        let scenario = Scenario::read(&self.scenario)?;
        let ground = match (self.target, self.compose, self.project) {
            (Some(name), ..) => {
                replay.push_str(&format!(" --target {name}"));
                context(&name, &directories.bin_dir()?)?
            }
            (None, Some(file), project) => {
                replay.push_str(&format!(" --compose {}", file.display()));
                ClusterKind::Compose { file, project }
            }
            (None, None, _) => {
                let managers = (1..=scenario.cluster.managers).map(|number| format!("manager-{number}"));
                let workers = (1..=scenario.cluster.workers).map(|number| format!("worker-{number}"));
                let nodes: Vec<String> = managers.chain(workers).collect();
                validate_targets(&scenario.strikes, &nodes).with_context(|| path.clone())?;
                let fills = scenario.strikes.iter().any(|strike| strike.fault.fills_disk());
                namespaces(directories, scenario.cluster, fills)?
            }
        };
        if let Some(strike) = scenario
            .strikes
            .iter()
            .find(|strike| !ground.supports(strike.fault))
        {
            anyhow::bail!("{path}: this cluster does not support the fault {}", strike.fault);
        }
        self.places.run(scenario, ground, replay)
    }
}

impl PathArgs {
    /// Runs a campaign in these directories and prints its progress.
    fn run(self, scenario: Scenario, ground: ClusterKind, replay: String) -> anyhow::Result<Verdict> {
        let campaign = Campaign {
            scenario,
            target: ground,
            report: self.report,
            state: self.state,
            parent_dir: self.directories.parent_dir(),
            replay,
        };
        let new = !campaign.report.exists();
        let ran = runtime()?.block_on(campaign.run());
        match ran {
            Ok(_) => println!("report: {}", campaign.report.join("report.md").display()),
            // An empty directory would be mistaken for a report. A non-empty one is kept.
            Err(_) if new => drop(std::fs::remove_dir(&campaign.report)),
            Err(_) => {}
        }
        ran
    }
}

/// Prepares a new cluster in network namespaces. This moves the process into its own network namespace, so it
/// must be called before any threads start: they would stay in the old namespace.
fn namespaces(
    directories: &Directories,
    nodes: ClusterSize,
    fills_disks: bool,
) -> anyhow::Result<ClusterKind> {
    let mut place = directories.place("cluster.", Network::Namespaces(Switch::create()?))?;
    place.disk = fills_disks.then_some(DISK_BYTES);
    Ok(ClusterKind::Namespaces { place, nodes })
}

/// Locates the named context in the CLI's configuration directory.
fn context(name: &str, programs: &Path) -> anyhow::Result<ClusterKind> {
    anyhow::ensure!(!name.contains(['/', '.']), "'{name}' is not a valid context name");
    let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".config"));
    let config = config
        .or_else(home)
        .context("cannot locate contexts: neither XDG_CONFIG_HOME nor HOME is set")?;
    Ok(ClusterKind::Context {
        directory: config.join("bulkhead/contexts").join(name),
        program: programs.join("bulkhead"),
    })
}
