//! `dev status`, `start`, `kill` and `down`: lists, starts and kills the nodes of a local cluster, and removes it.

use std::path::Path;
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::environment::child_command;
use bulkhead_proto::wire::{LocalStatus, Phase};
use serde::Serialize;

use super::group::DevNodeProcess;
use super::layout::{ClusterDir, DevCluster, DevNode, DevNodeKind, io_error, path_error};
use super::{simulated, unit};
use crate::app::{CliInvocation, ObjectName};
use crate::client::daemon;
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// The node name that selects the current leader.
const LEADER: &str = "leader";
/// Poll interval while waiting for a node to change state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of exits during startup after which a daemon counts as having failed to start.
const MAX_STARTUP_EXITS: usize = 3;

/// Prints the status of each node of the local development cluster.
pub(super) async fn status(
    directory: &ClusterDir,
    filters: &FilterArgs,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let cluster = directory.cluster()?;
    let mut rows = Vec::new();
    for node in &cluster.nodes {
        let group = directory.group_of(&cluster, node);
        let is_running = group.populated().map_err(|e| io_error(directory.path(), &e))?;
        let status = if is_running {
            local_status(directory, node).await
        } else {
            None
        };
        rows.push(match node.kind {
            DevNodeKind::Simulated => simulated::row(directory, &cluster, node, is_running),
            _ => row(node, is_running, status.as_ref(), &group.processes()),
        });
    }
    let listing = OutputTable {
        headers: &["NODE", "ROLE", "ADDRESS", "STATE", "PROCESSES"],
        keys: &["id", "name", "role", "address", "state", "leader"],
        rows,
    };
    app.list(listing, filters)?;
    Ok(Exit::Done)
}

/// A node in `dev status`.
#[derive(Serialize)]
struct DevNodeJson<'a> {
    id: &'a str,
    name: &'a str,
    role: &'a str,
    address: String,
    state: &'a str,
    leader: bool,
    detail: &'a str,
    processes: Vec<DevProcessJson<'a>>,
}

#[derive(Serialize)]
struct DevProcessJson<'a> {
    name: &'a str,
    pid: i32,
}

fn row(
    node: &DevNode,
    is_running: bool,
    status: Option<&LocalStatus>,
    processes: &[DevNodeProcess],
) -> OutputTableRow {
    let state = match (is_running, status) {
        (false, _) => "killed",
        (true, None) => "starting",
        (true, Some(status)) if status.ready => "ready",
        (true, Some(status)) if status.phase() == Phase::Locked => "locked",
        (true, Some(_)) => "not ready",
    };
    let leader = status.is_some_and(|status| status.leader);
    // A standby may have been promoted, or a manager demoted.
    let role = status.map_or(node.kind.as_str(), |status| text::role(status.role()));
    let is_ours = |process: &&DevNodeProcess| node.kind.binaries().contains(&process.binary.as_str());
    let ours = processes.iter().filter(is_ours);
    let shown: Vec<String> = ours
        .clone()
        .map(|p| format!("{} ({})", p.binary, p.pid))
        .collect();
    let detail = status.map(|status| status.detail.as_str()).unwrap_or_default();
    let mut cell = state.to_owned();
    if leader {
        cell.push_str(", leader");
    }
    if !detail.is_empty() {
        cell = format!("{cell}: {detail}");
    }
    OutputTableRow {
        id: node.name.clone(),
        cells: vec![
            node.name.clone(),
            role.into(),
            node.address.to_string(),
            cell,
            shown.join(", "),
        ],
        json: to_value(DevNodeJson {
            id: &node.name,
            name: &node.name,
            role,
            address: node.address.to_string(),
            state,
            leader,
            detail,
            processes: ours
                .map(|process| DevProcessJson {
                    name: &process.binary,
                    pid: process.pid,
                })
                .collect(),
        }),
    }
}

/// Starts nodes that were killed.
pub(super) async fn start(
    directory: &ClusterDir,
    names: &[String],
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let cluster = directory.cluster()?;
    for name in names {
        let node = cluster.node(name)?;
        let is_running = directory.group_of(&cluster, node).populated();
        if is_running.map_err(|e| io_error(directory.path(), &e))? {
            let help = "'bulkhead dev status' shows the nodes";
            return Err(CliError::new(
                Code::DevRunning,
                name,
                "this node is already running",
                help,
            ));
        }
        simulated::clear_ready(directory, node);
        unit::spawn(directory, node)?;
        wait_until_started(directory, node).await?;
        app.show_item_name(&ObjectName::local(name))?;
    }
    Ok(Exit::Done)
}

/// Waits until a node's daemon responds. Fails if it keeps exiting.
pub(super) async fn wait_until_started(directory: &ClusterDir, node: &DevNode) -> Result<(), CliError> {
    let before = unit::exit_history(&directory.log(node)).0;
    let responding = async {
        while local_status(directory, node).await.is_none() && !simulated::is_ready(directory, node) {
            let (exits, last_error) = unit::exit_history(&directory.log(node));
            if exits >= before + MAX_STARTUP_EXITS {
                return Err(last_error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let limit = Duration::from_secs(120);
    let timeout_reason = |_| Err("the daemon does not respond".to_owned());
    let result = tokio::time::timeout(limit, responding)
        .await
        .unwrap_or_else(timeout_reason);
    result.map_err(|reason| {
        let help = format!("run 'bulkhead dev logs {}' for the full log", node.name);
        CliError::new(Code::DevFailed, &node.name, reason, help)
    })
}

/// Waits until a condition holds for a development node. If the condition does not hold within `limit`, fails
/// with `timeout_reason` as the error message.
pub(super) async fn wait_for_node(
    limit: Duration,
    node: &DevNode,
    timeout_reason: &str,
    wait: impl Future<Output = ()>,
) -> Result<(), CliError> {
    tokio::time::timeout(limit, wait).await.map_err(|_| {
        let reason = format!("{timeout_reason} after {} s", limit.as_secs());
        let help = format!("run 'bulkhead dev logs {}' to see the cause", node.name);
        CliError::new(Code::DevFailed, &node.name, reason, help)
    })
}

/// Kills nodes, or only their daemons.
pub(super) async fn kill(
    directory: &ClusterDir,
    names: &[String],
    agent_only: bool,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let cluster = directory.cluster()?;
    for name in names {
        let node = match name.as_str() {
            LEADER => leader(directory, &cluster).await?,
            name => cluster.node(name)?,
        };
        let group = directory.group_of(&cluster, node);
        let failed = |e: std::io::Error| io_error(directory.path(), &e);
        let killed = if agent_only && node.kind != DevNodeKind::Simulated {
            let mut processes = group.processes().into_iter();
            let agent = processes.find(|process| process.binary == node.kind.agent());
            match agent {
                Some(agent) => group.kill_process(&agent).map_err(failed)?,
                None => false,
            }
        } else {
            let ran = group.populated().map_err(failed)?;
            group.kill().await.map_err(failed)?;
            ran
        };
        if !killed {
            let help = format!("start it with 'bulkhead dev start {}'", node.name);
            return Err(CliError::new(
                Code::DevAbsent,
                &node.name,
                "this node is not running",
                help,
            ));
        }
        app.show_item_name(&ObjectName::local(&node.name))?;
    }
    Ok(Exit::Done)
}

/// Returns the manager that reports being the leader.
async fn leader<'a>(directory: &ClusterDir, cluster: &'a DevCluster) -> Result<&'a DevNode, CliError> {
    for node in cluster.of(DevNodeKind::Manager) {
        if local_status(directory, node)
            .await
            .is_some_and(|status| status.leader)
        {
            return Ok(node);
        }
    }
    let help = "wait for an election, or start managers until a majority is running; 'bulkhead dev status' lists \
         them";
    Err(CliError::new(Code::NoQuorum, LEADER, "there is no leader", help))
}

/// Returns the status of a node's daemon, or `None` if it does not respond.
pub(super) async fn local_status(directory: &ClusterDir, node: &DevNode) -> Option<LocalStatus> {
    let daemon = ApiConnection::to_socket(&directory.socket(node));
    daemon::local_status(&daemon).await.ok()
}

/// Kills all nodes and removes the cluster.
pub(super) async fn down(directory: &ClusterDir, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let cluster = directory.cluster()?;
    let all = directory.group(&cluster);
    all.kill().await.map_err(|e| io_error(directory.path(), &e))?;
    for node in cluster.of(DevNodeKind::Worker) {
        let data = directory.data(node);
        // A launcher that never ran has no state outside its directory.
        if data.join("launcher").is_dir() {
            delete(&data)?;
        }
    }
    all.remove().map_err(|e| io_error(directory.path(), &e))?;
    let contexts = app.contexts();
    if let Ok(context) = contexts.find(Some(&cluster.context))
        && cluster.owns_context(&context.managers().unwrap_or_default())
    {
        contexts.remove(&cluster.context)?;
    }
    // Remove the directory last, so that 'down' can be retried after a failure.
    directory.remove()?;
    app.info(&format!("removed {}", cluster.summary()));
    Ok(Exit::Done)
}

/// Runs a worker's launcher (its privileged helper process) to delete the worker's data directory, cgroups
/// and allocated IDs. The CLI cannot delete the files itself, because they belong to other user IDs.
fn delete(data: &Path) -> Result<(), CliError> {
    let help = "fix the cause, and run 'bulkhead dev down' again";
    let failed = |reason: String| path_error(data, Code::DevFailed, reason, help);
    let output = child_command(unit::binary_path(DevNodeKind::Worker.binary())?)
        .arg("--data")
        .arg(data)
        .arg("--delete")
        .output()
        .map_err(|e| failed(e.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
