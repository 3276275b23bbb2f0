//! Simulated workers: one process acts as many workers that run no tasks, to test a cluster that is larger
//! than this machine could hold.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::wire::Role;
use bulkhead_simulated_worker::{SimulatedWorker, join_all};
use clap::Args;
use futures::future::try_join_all;
use serde_json::json;

use super::layout::{Cluster, ClusterDir, Kind, Node, io_error, set_owner};
use super::nodes::{POLL_INTERVAL, wait_for_node};
use super::unit;
use crate::client::connection::Connection;
use crate::commands::cluster::join_token;
use crate::error::{CliError, Code, Exit};
use crate::output::{Progress, Row};

/// Maximum number of workers in one process. Each has its own connection and session with a manager.
pub(super) const MAX_WORKERS: i64 = 5_000;
/// Maximum time for all workers to connect. A thousand join within 30 seconds, but a loaded machine takes
/// longer.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of workers that join before their keys are saved. A failure wastes the token uses of the batch.
const JOIN_BATCH_SIZE: usize = 100;
const SPARE_TOKEN_USES: u32 = 200;
/// The file with the join tokens, one per line. It is removed after they are used.
const TOKENS_FILE: &str = "tokens";
/// The marker file that exists once every worker has had a session.
const READY_FILE: &str = "stand";

/// Arguments of the process that `dev up` starts for simulated workers.
#[derive(Debug, Args)]
pub(super) struct Simulate {
    /// Number of workers
    count: u16,
    /// Addresses of the managers
    #[arg(required = true, value_name = "HOST:PORT")]
    managers: Vec<String>,
    /// Directory for the workers' keys
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
}

/// Removes the ready marker before the simulated workers are restarted.
pub(super) fn clear_ready(directory: &ClusterDir, node: &Node) {
    if node.kind == Kind::Simulated {
        let _ = std::fs::remove_file(directory.data(node).join(READY_FILE)); // absent if they were never ready
    }
}

/// Returns whether every simulated worker has had a session since the process started.
pub(super) fn is_ready(directory: &ClusterDir, node: &Node) -> bool {
    node.kind == Kind::Simulated && directory.data(node).join(READY_FILE).exists()
}

/// Returns the single `dev status` row for all simulated workers.
pub(super) fn row(directory: &ClusterDir, cluster: &Cluster, node: &Node, is_running: bool) -> Row {
    let state = match (is_running, is_ready(directory, node)) {
        (false, _) => "killed",
        (true, false) => "starting",
        (true, true) => "ready",
    };
    let (id, count) = (node.name.clone(), cluster.simulated);
    Row {
        cells: vec![
            id.clone(),
            "worker".into(),
            "-".into(),
            format!("{state}: {count} workers that run no tasks"),
            String::new(),
        ],
        json: json!({ "id": id, "name": id, "role": "worker", "state": state, "simulated": count }),
        id,
    }
}

/// Creates join tokens, starts the simulated workers, and waits until each has a session.
pub(super) async fn start_workers(
    directory: &ClusterDir,
    cluster: &Cluster,
    manager: &mut Connection,
    progress: &RefCell<Progress<'_>>,
) -> Result<(), CliError> {
    let Some(node) = cluster.of(Kind::Simulated).next() else {
        return Ok(());
    };
    let data = directory.data(node);
    let mut join_tokens = zeroize::Zeroizing::new(String::new());
    let mut left = u32::from(cluster.simulated) + SPARE_TOKEN_USES;
    while left > 0 {
        let uses = left.min(limits::JOIN_TOKEN_USES_MAX);
        join_tokens.push_str(&join_token::issue_for(manager, Role::Worker, uses).await?);
        join_tokens.push('\n');
        left -= uses;
    }
    write_for(&data.join(TOKENS_FILE), join_tokens.as_bytes(), node.uid).map_err(|e| io_error(&data, &e))?;
    drop(join_tokens);
    unit::spawn(directory, node)?;
    let ready = async {
        while !is_ready(directory, node) {
            let entries = std::fs::read_dir(&data).map_or(0, Iterator::count);
            let joined = entries.saturating_sub(1);
            let line = format!("{joined} of {} joined", cluster.simulated);
            progress.borrow_mut().set(&node.name, &line);
            tokio::time::sleep(POLL_INTERVAL * 25).await;
        }
    };
    wait_for_node(
        READY_TIMEOUT,
        node,
        "not all simulated workers have connected to a manager",
        ready,
    )
    .await
}

fn write_for(path: &Path, bytes: &[u8], uid: u32) -> std::io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    set_owner(&file, uid)
}

/// Runs all simulated workers until the process is killed. Workers with saved keys reuse them, and the others
/// join.
pub(super) async fn run(options: Simulate) -> Result<Exit, CliError> {
    let data = &options.data;
    let managers = &options.managers;
    let failed = |e: anyhow::Error| {
        let help = "remove the cluster with 'bulkhead dev down'; see the managers' logs for details";
        CliError::new(Code::DevFailed, "simulated workers", format!("{e:#}"), help)
    };
    let remove = |name: &str| match std::fs::remove_file(data.join(name)) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => Err(io_error(data, &e)),
        _ => Ok(()),
    };
    remove(READY_FILE)?;
    let file = |name: &str| data.join(format!("{name}.keys"));
    let names = (1..=options.count).map(|number| format!("simulated-{number}"));
    let (known_names, new): (Vec<String>, Vec<String>) = names.partition(|name| file(name).exists());
    let known = known_names.iter().map(|name| SimulatedWorker::load(&file(name)));
    let mut workers: Vec<SimulatedWorker> = known.collect::<Result<_, _>>().map_err(failed)?;
    if !new.is_empty() {
        let join_tokens = std::fs::read_to_string(data.join(TOKENS_FILE)).map_err(|e| io_error(data, &e))?;
        let join_tokens = zeroize::Zeroizing::new(join_tokens);
        // Rotate the list, so that workers start at different managers and fail over to the next.
        let rotated = |at| [&managers[at..], &managers[..at]].concat();
        let lists: Vec<Vec<String>> = (0..managers.len()).map(rotated).collect();
        let mut join_tokens = join_tokens.lines();
        let mut join_token = join_tokens.next().unwrap_or_default();
        for names in new.chunks(JOIN_BATCH_SIZE) {
            let joined = loop {
                let error = match join_all(join_token, &lists, names.iter().cloned()).await {
                    Ok(joined) => break joined,
                    Err(error) => error,
                };
                // The previous token is probably used up.
                join_token = join_tokens.next().ok_or(error).map_err(failed)?;
            };
            for (name, worker) in names.iter().zip(&joined) {
                worker.save(&file(name)).map_err(failed)?;
            }
            workers.extend(joined);
        }
    }
    remove(TOKENS_FILE)?;
    let sessions = workers
        .iter_mut()
        .map(|worker| worker.wait_for_connection_state(true));
    try_join_all(sessions).await.map_err(failed)?;
    std::fs::write(data.join(READY_FILE), "").map_err(|e| io_error(data, &e))?;
    let files: Vec<PathBuf> = known_names.iter().chain(&new).map(|name| file(name)).collect();
    let kept = workers
        .iter()
        .zip(&files)
        .map(|(worker, file)| worker.keep_saved(file));
    try_join_all(kept).await.map_err(failed)?;
    Ok(Exit::Done)
}
