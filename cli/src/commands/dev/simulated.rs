//! Simulated workers: one `bulkhead-simulated-worker` process acts as many workers that run no tasks, to test
//! a cluster that is larger than this machine could hold.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_local_cluster::layout::{
    ClusterDir, DevCluster, DevNode, DevNodeKind, READY_FILE, TOKENS_FILE, io_error, set_owner,
};
use bulkhead_local_cluster::loopback::unit;
use bulkhead_proto::limits;
use bulkhead_proto::wire::Role;
use serde::Serialize;

use super::nodes::{POLL_INTERVAL, wait_for_node};
use crate::commands::cluster::join_token;
use crate::error::CliError;
use crate::output::{OutputTableRow, ProgressDisplay, to_value};

/// Maximum number of simulated workers in one process. Each simulated worker has its own connection and
/// session with a manager.
pub(super) const MAX_WORKERS: i64 = 5_000;
/// Maximum time for all simulated workers to connect to a manager. A thousand workers normally join within 30
/// seconds, but take longer on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Number of extra uses allowed for a join token, because a failed batch of joins still consumes uses.
const SPARE_TOKEN_USES: u32 = 200;

/// Removes the file that marks the simulated workers as ready. Called before those workers are restarted.
pub(super) fn clear_ready(directory: &ClusterDir, node: &DevNode) {
    if node.kind == DevNodeKind::Simulated {
        let _ = std::fs::remove_file(directory.data(node).join(READY_FILE)); // absent if they were never ready
    }
}

/// Returns whether every simulated worker has connected to a manager since the simulator process started.
pub(super) fn is_ready(directory: &ClusterDir, node: &DevNode) -> bool {
    node.kind == DevNodeKind::Simulated && directory.data(node).join(READY_FILE).exists()
}

/// The simulated workers in `dev status`.
#[derive(Serialize)]
struct SimulatedWorkersJson<'a> {
    id: &'a str,
    name: &'a str,
    role: &'static str,
    state: &'static str,
    /// The number of workers.
    simulated: u16,
}

/// Returns the single `dev status` row for all simulated workers.
pub(super) fn row(
    directory: &ClusterDir,
    cluster: &DevCluster,
    node: &DevNode,
    is_running: bool,
) -> OutputTableRow {
    let state = match (is_running, is_ready(directory, node)) {
        (false, _) => "killed",
        (true, false) => "starting",
        (true, true) => "ready",
    };
    let (id, count) = (node.name.clone(), cluster.simulated);
    OutputTableRow {
        cells: vec![
            id.clone(),
            "worker".into(),
            "-".into(),
            format!("{state}: {count} workers that run no tasks"),
            String::new(),
        ],
        json: to_value(SimulatedWorkersJson {
            id: &id,
            name: &id,
            role: "worker",
            state,
            simulated: count,
        }),
        id,
    }
}

/// Creates join tokens, starts the simulated workers, and waits until each worker has connected to a manager.
pub(super) async fn start_workers(
    directory: &ClusterDir,
    cluster: &DevCluster,
    manager: &mut ApiConnection,
    progress: &RefCell<ProgressDisplay<'_>>,
) -> Result<(), CliError> {
    let Some(node) = cluster.of(DevNodeKind::Simulated).next() else {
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
    write_owned_by(&data.join(TOKENS_FILE), join_tokens.as_bytes(), node.uid)
        .map_err(|e| io_error(&data, &e))?;
    drop(join_tokens);
    unit::spawn(directory, cluster, node)?;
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

fn write_owned_by(path: &Path, bytes: &[u8], uid: u32) -> std::io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    set_owner(&file, uid)
}
