//! `bulkhead-simulated-worker` runs many simulated workers until it is killed. `bulkhead dev up
//! --simulated-workers` starts it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use bulkhead_simulated_worker::{SimulatedWorker, join_all};
use clap::Parser;
use futures::future::try_join_all;
use zeroize::Zeroizing;

/// Number of simulated workers that join in one batch. Keys are saved after each batch, so a failure wastes
/// the join token uses of that batch.
const JOIN_BATCH_SIZE: usize = 100;

/// Simulate many workers that run no tasks; started by 'bulkhead dev up --simulated-workers'
#[derive(Debug, Parser)]
#[command(name = "bulkhead-simulated-worker", version)]
struct SimulatedWorkerArgs {
    /// Number of workers
    count: u16,
    /// Addresses of the managers
    #[arg(required = true, value_name = "HOST:PORT")]
    managers: Vec<String>,
    /// Directory for the workers' keys
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// File with join tokens, one per line; it is removed once all workers have joined
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// File to create once every worker has had a session
    #[arg(long, value_name = "FILE")]
    ready_file: PathBuf,
}

impl SimulatedWorkerArgs {
    fn key_file(&self, worker_name: &str) -> PathBuf {
        self.data.join(format!("{worker_name}.keys"))
    }
}

fn main() -> ExitCode {
    let arguments = SimulatedWorkerArgs::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime
        .context("cannot start the runtime")
        .and_then(|runtime| runtime.block_on(run(&arguments)));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bulkhead-simulated-worker: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the simulated workers. A worker with a saved key reuses it. The other workers join the cluster first.
async fn run(arguments: &SimulatedWorkerArgs) -> anyhow::Result<()> {
    remove_if_exists(&arguments.ready_file)?;
    let names = (1..=arguments.count).map(|number| format!("simulated-{number}"));
    let (known, new): (Vec<String>, Vec<String>) = names.partition(|name| arguments.key_file(name).exists());
    let loaded = known
        .iter()
        .map(|name| SimulatedWorker::load(&arguments.key_file(name)));
    let mut workers: Vec<SimulatedWorker> = loaded.collect::<Result<_, _>>()?;
    if !new.is_empty() {
        workers.extend(join(arguments, &new).await?);
    }
    remove_if_exists(&arguments.token_file)?;

    try_join_all(
        workers
            .iter_mut()
            .map(|worker| worker.wait_for_connection_state(true)),
    )
    .await?;
    let ready_file = &arguments.ready_file;
    std::fs::write(ready_file, "").with_context(|| format!("cannot write {}", ready_file.display()))?;

    let key_files: Vec<PathBuf> = known
        .iter()
        .chain(&new)
        .map(|name| arguments.key_file(name))
        .collect();
    try_join_all(
        workers
            .iter()
            .zip(&key_files)
            .map(|(worker, file)| worker.keep_saved(file)),
    )
    .await?;
    Ok(())
}

/// Joins one worker for each name, in batches, and saves their keys.
async fn join(arguments: &SimulatedWorkerArgs, names: &[String]) -> anyhow::Result<Vec<SimulatedWorker>> {
    let SimulatedWorkerArgs {
        managers, token_file, ..
    } = arguments;
    let tokens = std::fs::read_to_string(token_file).map(Zeroizing::new);
    let tokens = tokens.with_context(|| format!("cannot read {}", token_file.display()))?;
    let mut tokens = tokens.lines();
    let mut token = tokens.next().unwrap_or_default();
    // Rotate the list, so that workers start at different managers and fail over to the next.
    let rotated = |first| [&managers[first..], &managers[..first]].concat();
    let manager_lists: Vec<Vec<String>> = (0..managers.len()).map(rotated).collect();

    let mut workers = Vec::new();
    for batch in names.chunks(JOIN_BATCH_SIZE) {
        let joined = loop {
            match join_all(token, &manager_lists, batch.iter().cloned()).await {
                Ok(joined) => break joined,
                // The token is probably used up.
                Err(error) => token = tokens.next().ok_or(error)?,
            }
        };
        for (name, worker) in batch.iter().zip(&joined) {
            worker.save(&arguments.key_file(name))?;
        }
        workers.extend(joined);
    }
    Ok(workers)
}

fn remove_if_exists(path: &Path) -> anyhow::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}
