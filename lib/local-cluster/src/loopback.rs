//! The loopback driver. Each node has its own loopback address, user and cgroup, so killing the cgroup simulates the
//! loss of a machine. In rootless mode, the daemons run as the current user, and workers run in a user namespace.

pub mod group;
pub mod started;
pub mod unit;

use std::path::Path;

use bulkhead_client::environment::child_command;
use bulkhead_client::{ClientError, Code};

use crate::layout::{ClusterDir, DevCluster, DevNodeKind, io_error, path_error};

/// Kills all nodes, and releases what they hold outside the cluster's directory.
pub async fn remove(directory: &ClusterDir, cluster: &DevCluster) -> Result<(), ClientError> {
    let all = directory.group(cluster);
    all.kill().await.map_err(|e| io_error(directory.path(), &e))?;
    for node in cluster.of(DevNodeKind::Worker) {
        let data = directory.data(node);
        // A launcher that never ran has no state outside its directory.
        if data.join("launcher").is_dir() {
            delete(&data)?;
        }
    }
    if let Some(network) = &cluster.network {
        network.remove(&cluster.nodes)?;
    }
    all.remove().map_err(|e| io_error(directory.path(), &e))
}

/// Runs a worker's launcher (its privileged helper process) to delete the worker's data directory, cgroups
/// and allocated IDs. The CLI cannot delete the files itself, because they belong to other user IDs.
fn delete(data: &Path) -> Result<(), ClientError> {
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
