//! A cluster of `bulkhead dev up` that exists only for one run. It has its own configuration directory, so the
//! user's contexts do not change.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bulkhead_harness::tool;
use bulkhead_local_cluster::Driver;

use super::dev::ClusterAccess;
use super::journal::{FaultUndoJournal, PREFIX, UndoAction};
use super::scenario::{ClusterSize, TimeoutPreset};

const CONTEXT: &str = "chaos";

/// The settings of a temporary cluster.
#[derive(Debug)]
pub(crate) struct TemporaryCluster {
    /// The driver, which `dev up` must support.
    pub(crate) driver: Driver,
    pub(crate) nodes: ClusterSize,
    pub(crate) timeouts: TimeoutPreset,
    /// The path of the `bulkhead` binary.
    pub(crate) cli_binary: PathBuf,
    /// The directory in which the cluster's own directory is created.
    pub(crate) parent_dir: PathBuf,
}

impl TemporaryCluster {
    /// Starts the cluster. The journal removes it, also if it starts only in part.
    pub(super) async fn start(&self, journal: &mut FaultUndoJournal) -> anyhow::Result<ClusterAccess> {
        let parent = std::path::absolute(&self.parent_dir)?;
        let directory = tempfile::Builder::new().prefix(PREFIX).tempdir_in(&parent);
        let directory = directory
            .with_context(|| format!("could not create a directory in {}", parent.display()))?
            .keep();
        journal.record(UndoAction::RemoveDevCluster {
            directory: directory.clone(),
            cli_binary: self.cli_binary.clone(),
        })?;
        // Each node's user must be able to reach its own subdirectory.
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o711))?;

        // The network differs from that of the user's own local cluster, and from those of concurrent runs.
        let network = if self.driver == Driver::Compose {
            "10.85"
        } else {
            "127.80"
        };
        let flags = [
            format!("--driver={}", self.driver.name()),
            format!("--managers={}", self.nodes.managers),
            format!("--workers={}", self.nodes.workers),
            format!("--subnet={network}.{}", std::process::id() % 256),
        ];
        let mut up = vec!["dev", "up"];
        up.extend(flags.iter().map(String::as_str));
        up.extend((self.timeouts == TimeoutPreset::Shortest).then_some("--fast-failover"));
        let access = access(&directory, &self.cli_binary);
        tool::output(&access.cli_command(), &up).await?;
        Ok(access)
    }
}

/// Stops the temporary cluster in `directory`, if there is one, and removes what it holds outside that directory.
pub(super) fn stop(directory: &Path, cli_binary: &Path) -> anyhow::Result<()> {
    let access = access(directory, cli_binary);
    if access.dev_dir.is_dir() {
        let mut down = tool::command(&access.cli_command());
        down.args(["dev", "down"]);
        tool::run(down, "")?;
    }
    Ok(())
}

fn access(directory: &Path, cli_binary: &Path) -> ClusterAccess {
    let (config, dev_dir) = (directory.join("config"), directory.join("dev"));
    ClusterAccess {
        context_dir: config.join("bulkhead/contexts").join(CONTEXT),
        environment: vec![
            ("BULKHEAD_CONTEXT", CONTEXT.to_owned()),
            ("BULKHEAD_DEV_DIR", dev_dir.display().to_string()),
            ("XDG_CONFIG_HOME", config.display().to_string()),
        ],
        dev_dir,
        cli_binary: cli_binary.to_owned(),
    }
}
