//! The command line of `bulkhead-chaos`, with one module per command.

mod cluster;
mod run;
mod stack;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use bulkhead_harness::{TestClusterConfig, TestNetworkKind};
use bulkhead_proto::Exit;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Parser, Subcommand};

use crate::live::{FaultInjectionDeniedError, clean_up, default_journal_dir, guard_journal, load_balancer};
use crate::report::ChaosRunVerdict;

/// The exit code that means that the test tool itself failed, and not the cluster under test.
const EXIT_HARNESS_ERROR: u8 = 3;

/// Inject faults into clusters and check their invariants.
///
/// Exit codes: 0 all invariants held; 1 an invariant was violated; 2 insufficient coverage; 3 the harness
/// failed.
#[derive(Debug, Parser)]
#[command(
    name = "bulkhead-chaos",
    bin_name = "bulkhead chaos",
    version,
    arg_required_else_help = true
)]
struct ChaosArgs {
    #[command(subcommand)]
    command: ChaosCommand,
}

#[derive(Debug, Subcommand)]
enum ChaosCommand {
    /// Inject faults into a test cluster, with or without your stack, and write a report.
    #[command(after_help = run::HELP)]
    Run(Box<run::RunArgs>),
    /// Forward the published ports of a test cluster from 127.0.0.1 to its healthy workers. The Compose cluster
    /// runs this command.
    #[command(hide = true)]
    LoadBalancer {
        /// Local socket of a manager, from which the ports and the workers are read.
        #[arg(long, value_name = "PATH")]
        socket: PathBuf,
    },
    /// Revert the faults in an undo log as soon as stdin closes. Each run starts this command.
    #[command(hide = true)]
    Guard {
        /// Path of the undo log.
        journal: PathBuf,
    },
    /// Revert the faults that a killed run left behind, and remove its temporary cluster.
    Cleanup {
        /// Directory of the undo logs that record the injected faults.
        #[arg(long, value_name = "DIR", default_value_os_t = default_journal_dir())]
        state: PathBuf,
    },
}

/// Parses the command line and runs the command.
pub fn main() -> ExitCode {
    run_command(|arguments: ChaosArgs| match arguments.command {
        ChaosCommand::Run(run) => run.run(),
        ChaosCommand::LoadBalancer { socket } => runtime()
            .and_then(|runtime| runtime.block_on(load_balancer::serve(&socket)))
            .map(|()| ChaosRunVerdict::Pass),
        ChaosCommand::Guard { journal } => guard_journal(&journal).map(|()| ChaosRunVerdict::Pass),
        ChaosCommand::Cleanup { state } => {
            clean_up(&state, &mut std::io::stdout()).map(|()| ChaosRunVerdict::Pass)
        }
    })
}

/// Parses the command line, passes it to `run`, and returns the exit code of the verdict or of the error.
pub fn run_command<A: Parser>(run: impl FnOnce(A) -> anyhow::Result<ChaosRunVerdict>) -> ExitCode {
    let arguments = match A::try_parse() {
        Ok(arguments) => arguments,
        Err(error) => {
            let failed = error.use_stderr();
            let _printed = without_probe_value(error).print(); // there is nowhere else to report a failure to print
            return ExitCode::from(if failed { EXIT_HARNESS_ERROR } else { 0 });
        }
    };
    match run(arguments) {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(error) => {
            eprintln!("{}: {error:#}", A::command().get_name());
            if error.is::<FaultInjectionDeniedError>() {
                return ExitCode::from(Exit::Denied as u8);
            }
            ExitCode::from(EXIT_HARNESS_ERROR)
        }
    }
}

/// Removes the value of a rejected `--probe` from a usage error, because it may hold a credential.
fn without_probe_value(mut error: clap::Error) -> clap::Error {
    let is_probe = matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(flag)) if flag.starts_with("--probe "));
    if is_probe && error.kind() == ErrorKind::ValueValidation {
        error.insert(ContextKind::InvalidValue, ContextValue::String("...".to_owned()));
    }
    error
}

/// The locations of a cluster's binaries and data.
#[derive(Debug, clap::Args)]
pub struct ClusterDirectoryArgs {
    /// Directory of the cluster's binaries (default: the directory of this binary).
    #[arg(long, value_name = "DIR")]
    bin: Option<PathBuf>,
    /// Parent directory for the cluster's data (default: the temporary directory).
    #[arg(long = "dir", value_name = "DIR")]
    directory: Option<PathBuf>,
}

impl ClusterDirectoryArgs {
    pub fn bin_dir(&self) -> anyhow::Result<PathBuf> {
        match &self.bin {
            // Some attacks run the CLI in another directory.
            Some(directory) => Ok(std::path::absolute(directory)?),
            None => executable_dir(),
        }
    }

    pub fn parent_dir(&self) -> PathBuf {
        self.directory.clone().unwrap_or_else(std::env::temp_dir)
    }

    /// Returns the configuration of a new cluster whose directory name starts with `prefix`.
    pub fn cluster_config(
        &self,
        prefix: &'static str,
        network: TestNetworkKind,
    ) -> anyhow::Result<TestClusterConfig> {
        Ok(TestClusterConfig {
            bin_dir: self.bin_dir()?,
            parent_dir: self.parent_dir(),
            prefix,
            network,
            disk: None,
            timeouts: HeartbeatTimeouts::SHORTEST,
        })
    }
}

/// Returns the directory of this binary.
fn executable_dir() -> anyhow::Result<PathBuf> {
    let executable = std::env::current_exe().context("could not find the path of this executable")?;
    Ok(executable.parent().map(PathBuf::from).unwrap_or_default())
}

/// Builds the runtime for commands that drive real processes.
pub fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder
        .worker_threads(2)
        .enable_all()
        .build()
        .context("could not start the async runtime")
}

/// Parses a duration in minutes, up to one day.
pub fn minutes(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if (0.3..=1_440.0).contains(&number) {
        return Ok(number);
    }
    Err("must be between 0.3 and 1440".to_owned())
}

/// Parses `M+W`: 1 to 9 managers and at most 32 workers.
pub fn nodes(text: &str) -> Result<(u8, u8), String> {
    const MAX_WORKERS: u8 = 32;
    let parsed = text.split_once('+').and_then(|(managers, workers)| {
        let (managers, workers) = (managers.parse().ok()?, workers.parse().ok()?);
        ((1..=9).contains(&managers) && workers <= MAX_WORKERS).then_some((managers, workers))
    });
    parsed.ok_or_else(|| {
        format!("expected MANAGERS+WORKERS, e.g. 3+3, with 1 to 9 managers and at most {MAX_WORKERS} workers")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_probe_is_not_echoed() {
        for probe in ["http://u:hunter2@host/", "{body: hunter2, mehtod: POST}"] {
            let error = ChaosArgs::try_parse_from(["chaos", "run", "--probe", probe]).expect_err(probe);
            let text = without_probe_value(error).to_string();
            assert!(text.contains("--probe") && !text.contains("hunter2"), "{text}");
        }
    }
}
