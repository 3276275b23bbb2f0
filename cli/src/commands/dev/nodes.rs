//! `dev status`, `start`, `kill` and `down`: lists, starts and kills the nodes of a local cluster, and removes it.

use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_local_cluster::compose::{ComposeCluster, DaemonHealth};
use bulkhead_local_cluster::layout::{ClusterDir, DevCluster, DevNode, DevNodeKind, io_error};
use bulkhead_local_cluster::loopback::group::DevNodeProcess;
use bulkhead_local_cluster::loopback::{self, unit};
use bulkhead_proto::wire::LocalStatus;
use serde::Serialize;

use super::simulated;
use crate::app::{CliInvocation, ObjectName};
use crate::client::daemon;
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// The node name that selects the current leader.
const LEADER: &str = "leader";
/// Poll interval while waiting for a node to change state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time until a started daemon responds.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Prints the status of each node of the local development cluster.
pub(super) async fn status(
    directory: &ClusterDir,
    filters: &FilterArgs,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let cluster = directory.cluster()?;
    let mut rows = Vec::new();
    for node in &cluster.nodes {
        let is_running = is_running(directory, &cluster, node).await?;
        let status = if is_running {
            health(directory, &cluster, node).await
        } else {
            None
        };
        let processes = directory.group_of(&cluster, node).processes(); // a container has none in the group
        rows.push(match node.kind {
            DevNodeKind::Simulated => simulated::row(directory, &cluster, node, is_running),
            _ => row(node, is_running, status.as_ref(), &processes),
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
    status: Option<&DaemonHealth>,
    processes: &[DevNodeProcess],
) -> OutputTableRow {
    let state = match (is_running, status) {
        (false, _) => "killed",
        (true, None) => "starting",
        (true, Some(status)) if status.ready => "ready",
        (true, Some(status)) if status.phase == "locked" => "locked",
        (true, Some(_)) => "not ready",
    };
    let leader = status.is_some_and(|status| status.leader);
    // A standby may have been promoted, or a manager demoted.
    let role = status.map_or(node.kind.as_str(), |status| status.role.as_str());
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
        if is_running(directory, &cluster, node).await? {
            let help = "'bulkhead dev status' shows the nodes";
            return Err(CliError::new(
                Code::DevRunning,
                name,
                "this node is already running",
                help,
            ));
        }
        if let Some(containers) = ComposeCluster::of(directory, &cluster) {
            containers.start(node).await?;
            let responding = async {
                while containers.health(node).await.is_none() {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            wait_for_node(START_TIMEOUT, node, "the daemon does not respond", responding).await?;
        } else {
            simulated::clear_ready(directory, node);
            start_unit(directory, &cluster, node).await?;
        }
        app.show_item_name(&ObjectName::local(name))?;
    }
    Ok(Exit::Done)
}

/// Starts a node's unit, and waits until its daemon responds. Fails if the daemon stops or keeps exiting.
pub(super) async fn start_unit(
    directory: &ClusterDir,
    cluster: &DevCluster,
    node: &DevNode,
) -> Result<(), CliError> {
    let mut started = unit::spawn(directory, cluster, node)?;
    let responding = async {
        while local_status(directory, node).await.is_none() && !simulated::is_ready(directory, node) {
            if let Some(reason) = started.startup_failure() {
                return Err(reason);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let timeout_reason = |_| Err("the daemon does not respond".to_owned());
    let result = tokio::time::timeout(START_TIMEOUT, responding)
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
    let containers = ComposeCluster::of(directory, &cluster);
    if agent_only && containers.is_some() {
        let reason = "the daemons of this cluster run in containers";
        let help = "kill the whole node, or inject the fault kill-agent with 'bulkhead chaos run'";
        return Err(CliError::new(Code::BadField, "--agent-only", reason, help));
    }
    for name in names {
        let node = match name.as_str() {
            LEADER => leader(directory, &cluster).await?,
            name => cluster.node(name)?,
        };
        let group = directory.group_of(&cluster, node);
        let failed = |e: std::io::Error| io_error(directory.path(), &e);
        let killed = if let Some(containers) = &containers {
            containers.kill(node).await?
        } else if agent_only && node.kind != DevNodeKind::Simulated {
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
        if health(directory, cluster, node)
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

/// Returns whether a node has a process or a running container.
async fn is_running(directory: &ClusterDir, cluster: &DevCluster, node: &DevNode) -> Result<bool, CliError> {
    if let Some(containers) = ComposeCluster::of(directory, cluster) {
        return containers.is_running(node).await;
    }
    let populated = directory.group_of(cluster, node).populated();
    populated.map_err(|e| io_error(directory.path(), &e))
}

/// Returns the health of a node's daemon on any driver, or `None` if it does not respond.
async fn health(directory: &ClusterDir, cluster: &DevCluster, node: &DevNode) -> Option<DaemonHealth> {
    if let Some(containers) = ComposeCluster::of(directory, cluster) {
        return containers.health(node).await;
    }
    let status = local_status(directory, node).await?;
    Some(DaemonHealth {
        role: text::role(status.role()).to_owned(),
        phase: daemon::phase_name(&status).to_owned(),
        ready: status.ready,
        leader: status.leader,
        detail: status.detail,
    })
}

/// Returns the status of a daemon that is not in a container, or `None` if it does not respond.
pub(super) async fn local_status(directory: &ClusterDir, node: &DevNode) -> Option<LocalStatus> {
    let daemon = ApiConnection::to_socket(&directory.socket(node));
    daemon::local_status(&daemon).await.ok()
}

/// Kills all nodes and removes the cluster.
pub(super) async fn down(directory: &ClusterDir, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let cluster = directory.cluster()?;
    match ComposeCluster::of(directory, &cluster) {
        Some(containers) => containers.remove().await?,
        None => loopback::remove(directory, &cluster).await?,
    }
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
