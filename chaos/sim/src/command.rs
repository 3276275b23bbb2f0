//! The command line of `bulkhead-sim`, with one module per command.

mod attack;
mod flood;
#[cfg(feature = "mutants")]
mod mutants;
mod partitions;
mod sim;

use std::process::ExitCode;

use bulkhead_chaos::command::{ClusterDirectoryArgs, minutes, nodes, run_command, runtime};
use clap::{Parser, Subcommand};

/// Simulate and attack clusters, and check their invariants.
///
/// Exit codes: 0 all invariants held; 1 an invariant was violated; 2 insufficient coverage; 3 the harness
/// failed.
#[derive(Debug, Parser)]
#[command(name = "bulkhead-sim", version, arg_required_else_help = true)]
struct SimulatorArgs {
    #[command(subcommand)]
    command: SimulatorCommand,
}

#[derive(Debug, Subcommand)]
enum SimulatorCommand {
    /// Simulate one cluster per seed in this process, with real Raft replicas and log stores or with complete
    /// daemons.
    Run(sim::SimArgs),
    /// Measure write recovery time and leader changes in partitioned, simulated five-member clusters. Exits
    /// with 1 if any topology needs more than 2 s or more than 2 leader changes.
    Partitions(partitions::PartitionTestArgs),
    /// Flood three in-process managers with writes in real time, so that consensus, snapshots and log purges
    /// compete for minutes. Exits with 1 if the leader changed or an invariant was violated, and with 2 if no
    /// write was acknowledged.
    Flood(flood::WriteFloodTestArgs),
    /// Replay every attack that once succeeded against a new cluster, using keys from its data directories,
    /// and report how each was blocked. Exits with 1 if an attack succeeded or was blocked by an unexpected
    /// check. Requires root.
    Attack(attack::AttackArgs),
    /// Enable each mutant (injected bug) in turn, and count the simulation seeds needed to detect it.
    #[cfg(feature = "mutants")]
    Mutants(mutants::MutantsArgs),
}

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    run_command(|arguments: SimulatorArgs| {
        let out = &mut std::io::stdout();
        match arguments.command {
            SimulatorCommand::Run(sim) => sim.run(out),
            SimulatorCommand::Partitions(partitions) => partitions.run(out),
            SimulatorCommand::Flood(flood) => flood.run(out),
            SimulatorCommand::Attack(attack) => attack.run(),
            #[cfg(feature = "mutants")]
            SimulatorCommand::Mutants(mutants) => mutants.run(out),
        }
    })
}

/// Returns the number of concurrent runs, by default the number of CPUs.
fn jobs(requested: Option<usize>) -> usize {
    requested.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
}
