//! The command line of `bulkhead-chaos`: a file for each command, with its arguments and what it does.

mod attack;
mod flood;
mod live;
mod partitions;
#[cfg(feature = "planted")]
mod planted;
mod sim;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use bulkhead_lab::{Network, Place};
use clap::{Parser, Subcommand};

use crate::live::{FOLDER, clean_up};
use crate::report::Verdict;

/// What this program could not do is none of the cluster's faults.
const HARNESS: u8 = 3;

/// Breaks clusters on purpose, and says whether they held.
///
/// Exit codes: 0 every rule held; 1 a rule was broken; 2 too little was tried for a pass; 3 this program itself failed.
#[derive(Debug, Parser)]
#[command(name = "bulkhead-chaos", version, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Simulated clusters on one seed each, in one process: real replicas over their real log store, or whole programs.
    Sim(sim::Sim),
    /// Simulated clusters of five whose network is in parts: how long until they serve writes again, and how often they
    /// change their leader. Exit code 1 if that took more than 2 s, or more than 2 changes, in any of the shapes.
    Partitions(partitions::Partitions),
    /// Three managers in this process, on real time, that are written to as fast as the processors let them: consensus,
    /// snapshots and purges compete for minutes. Exit code 1 if the leader changed or a rule broke, 2
    /// if no write was acknowledged.
    Flood(flood::Flood),
    /// Breaks a new cluster of real programs on this machine, with each node in its own network namespace. With --target it
    /// breaks an existing cluster that was made with --lab. Needs root, `ip` and `nft`.
    Live(live::Live),
    /// Breaks a docker-compose cluster, either a new one or a running project. Needs root, docker, docker-compose and `nft`.
    Compose(live::Compose),
    /// Runs a scenario from a file; see docs/operations/chaos.md.
    Run(live::Run),
    /// Attacks a new cluster of real programs with keys taken from their folders. It replays each attack that once got through,
    /// and says what refused it. Exit code 1 if an attack got through, or was refused by another check than the intended one. Needs root.
    Attack(attack::Attack),
    /// Takes back whatever a run that was killed left behind.
    Cleanup {
        /// The folder of the journals.
        #[arg(long, value_name = "FOLDER", default_value = FOLDER)]
        state: PathBuf,
    },
    /// Switches bugs on, one after the other, and counts the seeds of the simulation that find each.
    #[cfg(feature = "planted")]
    Planted(planted::Planted),
}

/// Runs the command of this program's arguments.
pub fn main() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            let failed = error.use_stderr();
            let _printed = error.print(); // to nobody, if not to the terminal
            return ExitCode::from(if failed { HARNESS } else { 0 });
        }
    };
    let out = &mut std::io::stdout();
    let ended = match arguments.command {
        Command::Sim(sim) => sim.run(out),
        Command::Partitions(partitions) => partitions.run(out),
        Command::Flood(flood) => flood.run(out),
        Command::Live(live) => live.run(),
        Command::Compose(compose) => compose.run(),
        Command::Run(run) => run.run(),
        Command::Attack(attack) => attack.run(),
        Command::Cleanup { state } => clean_up(&state, out).map(|()| Verdict::Pass),
        #[cfg(feature = "planted")]
        Command::Planted(planted) => planted.run(out),
    };
    match ended {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(error) => {
            eprintln!("bulkhead-chaos: {error:#}");
            ExitCode::from(HARNESS)
        }
    }
}

/// Where the programs of a cluster are, and where it lies.
#[derive(Debug, clap::Args)]
struct Folders {
    /// The folder of the cluster's programs; that of this program unless given.
    #[arg(long, value_name = "FOLDER")]
    bin: Option<PathBuf>,
    /// Where the cluster's own folder is made; the folder for temporary files unless given.
    #[arg(long, value_name = "FOLDER")]
    folder: Option<PathBuf>,
}

impl Folders {
    fn programs(&self) -> anyhow::Result<PathBuf> {
        if let Some(folder) = &self.bin {
            return Ok(folder.clone());
        }
        let own = std::env::current_exe().context("could not find this program's own path")?;
        Ok(own.parent().map(PathBuf::from).unwrap_or_default())
    }

    fn below(&self) -> PathBuf {
        self.folder.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// The place of a new cluster, whose folder's name begins with `prefix`.
    fn place(&self, prefix: &'static str, network: Network) -> anyhow::Result<Place> {
        Ok(Place {
            programs: self.programs()?,
            below: self.below(),
            prefix,
            network,
            disk: None,
        })
    }
}

/// The runtime of a command that drives real programs.
fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .worker_threads(2)
        .enable_all()
        .build()
        .context("could not start threads")
}

/// At most a day.
fn minutes(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if (0.3..=1_440.0).contains(&number) {
        return Ok(number);
    }
    Err("from 0.3 to 1440".to_owned())
}

/// Managers and workers: 1 to 9 and at most 32.
fn nodes(text: &str) -> Result<(u8, u8), String> {
    const MOST: u8 = 32;
    let parsed = text.split_once('+').and_then(|(managers, workers)| {
        let (managers, workers) = (managers.parse().ok()?, workers.parse().ok()?);
        ((1..=9).contains(&managers) && workers <= MOST).then_some((managers, workers))
    });
    parsed.ok_or_else(|| format!("managers and workers, as 3+3: 1 to 9 and at most {MOST}"))
}

/// How many runs go on at once.
fn jobs(asked: Option<usize>) -> usize {
    asked.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
}
