//! Cleans up the state that a launcher keeps outside its data directory: cgroups and id range claims.
//!
//! A launcher that exits without tasks removes both itself. After a crash, or when a host is decommissioned,
//! [`clean_up`] removes them and kills the directory's remaining tasks.

use crate::DaemonError;
use crate::child_daemon::{ChildDaemon, detached_proxy};
use crate::clock;
use crate::data_directory::open_data;
use crate::error::HostOperationErrorContext;
use crate::id_range::{CLAIMS_DIR, release_claims};
use crate::replicas::Replicas;
use crate::rootless;
use crate::safe_fs;
use crate::sandbox::cgroup::{CgroupSet, remove_with_members};
use crate::storage::volumes::VolumeStore;
use crate::tasks::{TaskRecord, TaskStore};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum time killed processes may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Saves the paths of the cgroups of the tasks and the proxy in the state directory. Paths that were saved earlier are kept,
/// because a launcher may be restarted in a different cgroup.
pub(crate) fn record_cgroups(state: &Path, cgroups: &[&CgroupSet]) -> io::Result<()> {
    let now = cgroups
        .iter()
        .flat_map(|set| set.directories())
        .map(Path::to_owned);
    let before = recorded_cgroups(state)?
        .into_iter()
        .filter(|directory| directory.exists());
    let all: BTreeSet<PathBuf> = now.chain(before).collect();
    safe_fs::write_atomic(&state.join("groups"), &serde_json::to_vec(&all)?)
}

fn recorded_cgroups(state: &Path) -> io::Result<BTreeSet<PathBuf>> {
    match safe_fs::ignore_not_found(fs::read(state.join("groups")))? {
        Some(text) => Ok(serde_json::from_slice(&text)?),
        None => Ok(BTreeSet::new()),
    }
}

/// Removes the launcher's cgroups and frees its reserved host uid ranges when it exits without tasks.
pub(crate) fn release_host_state(data: &Path, cgroups: &CgroupSet) {
    // A failure leaves only an empty cgroup or a claim, which the next launcher of this directory reuses.
    if let Err(error) = cgroups
        .remove()
        .and_then(|_| release_claims(Path::new(CLAIMS_DIR), data))
    {
        tracing::warn!(%error, "could not remove the empty task cgroups or release the reserved uid ranges");
    }
}

/// Removes the proxy's cgroup when the launcher exits, unless a detached proxy keeps running in it.
pub(crate) fn remove_proxy_cgroups(proxy: &ChildDaemon) {
    let is_done = || Ok(proxy.cgroups.remove()? || proxy.detached.is_some());
    if let Err(error) = wait_for(is_done) {
        tracing::warn!(%error, "could not remove the proxy's cgroup");
    }
}

/// Kills the tasks of a data directory, removes their records and cgroups, and releases their reserved uid
/// ranges. Layers, volumes and the worker's key are kept unless `delete` is set.
pub fn clean_up(data: &Path, worker_uid: u32, delete: bool) -> Result<(), DaemonError> {
    // Check first: opening a directory restricts its permissions, which must not happen to a mistyped path.
    if !data.join("launcher").is_dir() {
        return Err(DaemonError::NotDataDirectory(data.to_owned()));
    }
    rootless::enter(data, worker_uid)?;
    let (data, _lock) = open_data(data)?;
    let state = data.join("launcher");
    detached_proxy::kill(&state).context("could not stop the proxy")?;
    let replicas = unfreeze_replicas(&data, false).context("could not disconnect the replicated volumes")?;
    remove_tasks(&data)?;
    let release = |store: VolumeStore| {
        store
            .existing()?
            .iter()
            .try_for_each(|name| store.release_device(name))
    };
    VolumeStore::open(state.join("volumes"))
        .and_then(release)
        .context("could not release the devices of the volumes")?;
    replicas
        .remove_all()
        .context("could not detach the replicated volumes")?;
    crate::tunnel::remove(&data).context("could not stop the replication tunnel")?;
    if delete {
        for directory in [data.join("worker"), state] {
            safe_fs::remove_all(&directory)
                .with_context(|| format!("could not delete {}", directory.display()))?;
        }
        fs::remove_dir(&data).with_context(|| format!("could not delete {}", data.display()))?;
    }
    Ok(())
}

/// Disconnects all copies of a data directory that the caller has locked, or only the frozen ones. It kills their tasks first, so
/// that they acknowledge no frozen write.
pub(crate) fn unfreeze_replicas(data: &Path, only_frozen: bool) -> io::Result<Replicas> {
    let mut replicas = Replicas::open(data)?;
    for volume in replicas.attached(only_frozen) {
        for record in TaskStore::open(data.join("launcher/tasks"))?.load()? {
            record.kill_if_using(&volume)?;
        }
        replicas.unfreeze(&volume)?;
    }
    Ok(replicas)
}

/// Kills the tasks of a data directory that the caller has locked, removes their records and cgroups, and releases their
/// reserved uid ranges.
pub(crate) fn remove_tasks(data: &Path) -> Result<(), DaemonError> {
    let state = data.join("launcher");
    let tasks = state.join("tasks");
    let records = TaskStore::open(tasks.clone()).and_then(|directories| directories.load());
    let records = records.context("could not read the tasks' records")?;
    let groups = recorded_cgroups(&state).context("could not read the recorded cgroup paths")?;
    for group in &groups {
        let removed = || remove_with_members(group);
        wait_for(removed).with_context(|| format!("could not remove {}", group.display()))?;
    }
    let kill = |gone, record: &TaskRecord| Ok(record.kill()? && gone);
    wait_for(|| records.iter().try_fold(true, kill)).context("a task did not exit after it was killed")?;
    // Supervisors exit with their tasks, and write exit records to the directories that are removed next.
    let supervisors_exited = || Ok(records.iter().all(|record| record.live_supervisor().is_none()));
    wait_for(supervisors_exited).context("a task's supervisor process did not exit in time")?;
    fs::remove_dir_all(&tasks).with_context(|| format!("could not remove {}", tasks.display()))?;
    release_claims(Path::new(CLAIMS_DIR), data)
        .context("could not release the host uid ranges reserved for tasks")?;
    Ok(())
}

/// Polls until `is_done` returns `true`. Killed processes exit quickly unless they are stuck in the kernel.
fn wait_for(is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    clock::poll_until(EXIT_TIMEOUT, "killed processes have not exited", is_done)
}
