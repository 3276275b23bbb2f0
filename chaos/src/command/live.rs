//! `bulkhead-chaos live`, `compose` and `run`: campaigns against clusters of real programs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_lab::Network;
use bulkhead_lab::namespace::Switch;

use super::{Folders, minutes, nodes, runtime};
use crate::live::{self, Campaign, Ground, Nodes, Plan, Scenario, must_be_there};
use crate::report::Verdict;

/// Bytes of a manager's disk that can be filled.
const DISK_BYTES: u64 = 256 << 20;

/// What is done, for how long.
#[derive(Debug, clap::Args)]
struct Drawn {
    /// Which kinds of faults are injected.
    #[arg(long, value_enum, default_value_t = Plan::Mixed)]
    plan: Plan,
    /// How long the campaign lasts.
    #[arg(long, value_name = "N", default_value_t = 5.0, value_parser = minutes)]
    minutes: f64,
    /// The faults are drawn from this seed; a new one for each run unless given.
    #[arg(long, value_name = "SEED")]
    seed: Option<u64>,
}

/// Where everything goes.
#[derive(Debug, clap::Args)]
struct Places {
    /// The folder of the report.
    #[arg(long, value_name = "FOLDER", default_value = "chaos-report")]
    report: PathBuf,
    /// The folder of the journal, from which `cleanup` takes back what a killed run left.
    #[arg(long, value_name = "FOLDER", default_value = live::FOLDER)]
    state: PathBuf,
    #[command(flatten)]
    folders: Folders,
}

#[derive(Debug, clap::Args)]
pub(super) struct Live {
    /// Managers and workers, as 3+3.
    #[arg(long, value_name = "M+W", default_value = "3+3", value_parser = nodes)]
    nodes: (u8, u8),
    /// Breaks the cluster of this context in place of a new one; it must have been made with --lab.
    #[arg(long, value_name = "CONTEXT", conflicts_with = "nodes")]
    target: Option<String>,
    #[command(flatten)]
    drawn: Drawn,
    #[command(flatten)]
    places: Places,
}

#[derive(Debug, clap::Args)]
pub(super) struct Compose {
    /// The compose file.
    #[arg(long, value_name = "FILE", default_value = "chaos/compose/docker-compose.yml")]
    file: PathBuf,
    /// A running project that was made with --lab. Without this, a new project is made and removed afterwards.
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    #[command(flatten)]
    drawn: Drawn,
    #[command(flatten)]
    places: Places,
}

#[derive(Debug, clap::Args)]
pub(super) struct Run {
    /// The scenario, YAML.
    scenario: PathBuf,
    /// Breaks the cluster of this context in place of a new one; it must have been made with --lab.
    #[arg(long, value_name = "CONTEXT", conflicts_with = "compose")]
    target: Option<String>,
    /// Breaks a cluster of this compose file in place of one in namespaces.
    #[arg(long, value_name = "FILE")]
    compose: Option<PathBuf>,
    /// With --compose: a running project to break in place of a new one.
    #[arg(long, value_name = "NAME", requires = "compose")]
    project: Option<String>,
    #[command(flatten)]
    places: Places,
}

impl Live {
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let (folders, (managers, workers)) = (&self.places.folders, self.nodes);
        let (ground, which) = match self.target {
            Some(name) => (context(&name, &folders.programs()?)?, format!("--target {name}")),
            None => (
                namespaces(
                    folders,
                    Nodes { managers, workers },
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
            .run(Ground::Compose { file, project }, &line, self.places)
    }
}

impl Drawn {
    /// Does what the plan draws from the seed.
    fn run(self, ground: Ground, line: &str, places: Places) -> anyhow::Result<Verdict> {
        let Self { plan, minutes, seed } = self;
        let seed = seed.unwrap_or_else(|| std::process::id().into()); // another one for each run; the report names it
        let mut scenario = Scenario::drawn(plan, seed, Duration::from_secs_f64(minutes * 60.0));
        scenario.strikes.retain(|strike| ground.can(strike.fault));
        let replay = format!("bulkhead-chaos {line} --plan {plan} --minutes {minutes} --seed {seed}");
        places.run(scenario, ground, replay)
    }
}

impl Run {
    /// Does what the scenario says.
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let path = self.scenario.display().to_string();
        let folders = &self.places.folders;
        let mut replay = format!("bulkhead-chaos run {path}");
        let scenario = Scenario::read(&self.scenario)?;
        let ground = match (self.target, self.compose, self.project) {
            (Some(name), ..) => {
                replay.push_str(&format!(" --target {name}"));
                context(&name, &folders.programs()?)?
            }
            (None, Some(file), project) => {
                replay.push_str(&format!(" --compose {}", file.display()));
                Ground::Compose { file, project }
            }
            (None, None, _) => {
                let managers = (1..=scenario.cluster.managers).map(|number| format!("manager-{number}"));
                let workers = (1..=scenario.cluster.workers).map(|number| format!("worker-{number}"));
                let nodes: Vec<String> = managers.chain(workers).collect();
                must_be_there(&scenario.strikes, &nodes).with_context(|| path.clone())?;
                let fills = scenario.strikes.iter().any(|it| it.fault.fills_disk());
                namespaces(folders, scenario.cluster, fills)?
            }
        };
        if let Some(strike) = scenario.strikes.iter().find(|it| !ground.can(it.fault)) {
            anyhow::bail!("{path}: {} cannot be done to this cluster", strike.fault);
        }
        self.places.run(scenario, ground, replay)
    }
}

impl Places {
    /// Runs a campaign in these folders, and prints what it does.
    fn run(self, scenario: Scenario, ground: Ground, replay: String) -> anyhow::Result<Verdict> {
        let campaign = Campaign {
            scenario,
            ground,
            report: self.report,
            state: self.state,
            below: self.folders.below(),
            replay,
        };
        let new = !campaign.report.exists();
        let ran = runtime()?.block_on(campaign.run());
        match ran {
            Ok(_) => println!("report: {}", campaign.report.join("report.md").display()),
            // A folder without a report would be taken for one; whatever is in it stays.
            Err(_) if new => drop(std::fs::remove_dir(&campaign.report)),
            Err(_) => {}
        }
        ran
    }
}

/// A new cluster in namespaces. This moves the program into a network of its own, so it has to come before there are threads:
/// they would stay in the network that is left.
fn namespaces(folders: &Folders, nodes: Nodes, fills_disks: bool) -> anyhow::Result<Ground> {
    let mut place = folders.place("cluster.", Network::Namespaces(Switch::make()?))?;
    place.disk = fills_disks.then_some(DISK_BYTES);
    Ok(Ground::Namespaces { place, nodes })
}

/// The context of this name, where the command line keeps them.
fn context(name: &str, programs: &Path) -> anyhow::Result<Ground> {
    anyhow::ensure!(
        !name.contains(['/', '.']),
        "'{name}' is not a valid name of a context"
    );
    let config = std::env::var_os("XDG_CONFIG_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".config"));
    let config = config
        .or_else(home)
        .context("neither XDG_CONFIG_HOME nor HOME says where contexts are")?;
    Ok(Ground::Context {
        folder: config.join("bulkhead/contexts").join(name),
        program: programs.join("bulkhead"),
    })
}
