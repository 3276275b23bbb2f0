//! `bulkhead-chaos live`, `compose` and `run`: campaigns against clusters of real programs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_lab::namespace::Switch;
use clap::ValueEnum as _;

use super::{Folders, minutes, nodes};
use crate::live::{self, Campaign, Expect, Ground, Plan, Scenario, Service, must_be_there};
use crate::report::Verdict;

/// Bytes of a manager's disk that can be filled.
const DISK_BYTES: u64 = 256 << 20;

/// What is done, for how long.
#[derive(Debug, clap::Args)]
struct Drawn {
    /// What the campaign is about.
    #[arg(long, value_enum, default_value_t = Plan::Mixed)]
    plan: Plan,
    /// For so long.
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
    /// A project that runs, made with --lab; one is made, and removed, unless given.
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
    /// With --compose: a project that runs.
    #[arg(long, value_name = "NAME", requires = "compose")]
    project: Option<String>,
    #[command(flatten)]
    places: Places,
}

impl Live {
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let programs = self.places.folders.programs()?;
        let (managers, workers) = self.nodes;
        let (ground, which) = match self.target {
            Some(name) => (context(&name, &programs)?, format!("--target {name}")),
            None => {
                let ground = Ground::Namespaces {
                    programs,
                    managers,
                    workers,
                    disk: (self.drawn.plan == Plan::Disk).then_some(DISK_BYTES),
                };
                (ground, format!("--nodes {managers}+{workers}"))
            }
        };
        self.drawn.run(ground, &format!("live {which}"), self.places)
    }
}

impl Compose {
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let which = self.project.as_ref();
        let which = which.map_or(String::new(), |name| format!(" --project {name}"));
        let line = format!("compose --file {}{which}", self.file.display());
        let ground = Ground::Compose {
            file: self.file,
            project: self.project,
        };
        self.drawn.run(ground, &line, self.places)
    }
}

impl Drawn {
    /// Does what the plan draws from the seed.
    fn run(self, ground: Ground, line: &str, places: Places) -> anyhow::Result<Verdict> {
        let seed = self.seed.unwrap_or_else(|| std::process::id().into()); // another one for each run; the report names it
        let plan = self.plan.to_possible_value().context("a plan has a name")?;
        let name = plan.get_name().to_owned();
        let length = Duration::from_secs_f64(self.minutes * 60.0);
        let mut strikes = self.plan.strikes(seed, length);
        strikes.retain(|strike| ground.can(strike.fault));
        let mut vault = Service::probe("vault");
        (vault.replicas, vault.publish, vault.pinned) = (1, None, true);
        run(Campaign {
            replay: format!(
                "bulkhead-chaos {line} --plan {name} --minutes {} --seed {seed}",
                self.minutes
            ),
            name,
            seed,
            ground,
            strikes,
            length,
            services: vec![Service::probe("web"), vault],
            expect: Expect::default(),
            report: places.report,
            state: places.state,
            below: places.folders.below(),
        })
    }
}

impl Run {
    /// Does what the scenario says.
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let path = self.scenario.display().to_string();
        let mut replay = format!("bulkhead-chaos run {path}");
        let programs = self.places.folders.programs()?;
        let scenario = Scenario::read(&self.scenario)?;
        let ground = match (self.target, self.compose) {
            (Some(name), _) => {
                replay.push_str(&format!(" --target {name}"));
                context(&name, &programs)?
            }
            (None, Some(file)) => {
                replay.push_str(&format!(" --compose {}", file.display()));
                Ground::Compose {
                    file,
                    project: self.project,
                }
            }
            (None, None) => {
                let (managers, workers) = scenario.nodes;
                let managing = (1..=managers).map(|number| format!("manager-{number}"));
                let working = (1..=workers).map(|number| format!("worker-{number}"));
                let nodes: Vec<String> = managing.chain(working).collect();
                must_be_there(&scenario.strikes, &nodes).with_context(|| path.clone())?;
                let fills = scenario.strikes.iter().any(|it| it.fault.fills_disk());
                Ground::Namespaces {
                    programs,
                    managers,
                    workers,
                    disk: fills.then_some(DISK_BYTES),
                }
            }
        };
        if let Some(strike) = scenario.strikes.iter().find(|it| !ground.can(it.fault)) {
            anyhow::bail!("{path}: {} cannot be done to this cluster", strike.fault);
        }
        run(Campaign {
            name: scenario.name,
            seed: scenario.seed,
            ground,
            strikes: scenario.strikes,
            length: scenario.length,
            services: scenario.services,
            expect: scenario.expect,
            report: self.places.report,
            state: self.places.state,
            below: self.places.folders.below(),
            replay,
        })
    }
}

/// Runs a campaign, and prints what it does.
fn run(campaign: Campaign) -> anyhow::Result<Verdict> {
    // Before there are threads: they would stay in the network that is left.
    let switch = match campaign.ground {
        Ground::Namespaces { .. } => Some(Switch::make()?),
        Ground::Compose { .. } | Ground::Context { .. } => None,
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("no threads")?;
    let new = !campaign.report.exists();
    let mut say = |line: String| println!("{line}");
    let ran = runtime.block_on(live::run(&campaign, switch, &mut say));
    match ran {
        Ok(_) => println!("report: {}", campaign.report.join("report.md").display()),
        // A folder without a report would be taken for one; whatever is in it stays.
        Err(_) if new => drop(std::fs::remove_dir(&campaign.report)),
        Err(_) => {}
    }
    ran
}

/// The context of this name, where the command line keeps them.
fn context(name: &str, programs: &Path) -> anyhow::Result<Ground> {
    anyhow::ensure!(!name.contains(['/', '.']), "'{name}' is no context's name");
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
