//! A cgroup subtree for tasks that is outside the launcher's own cgroup, so that a service manager can restart the launcher alone.
//!
//! A second service owns the subtree. Its main process ([`hold`]) keeps the subtree in existence and writes its location to a file, in the
//! format of `/proc/self/cgroup`. The launcher reads that file (`--task-cgroup`).

use crate::DaemonError;
use crate::child_daemon::detached_proxy;
use crate::error::HostOperationErrorContext;
use crate::own_cgroups::{OWN_CGROUPS, find_cgroups};
use crate::rootless::IdMapMode;
use crate::sandbox::cgroup::prepare_leaves;
use crate::tasks::read_record;
use crate::{clock, safe_fs, systemd};
use nix::sys::signal::{SigSet, Signal};
use std::fs;
use std::io;
use std::path::Path;

/// Implements `--hold-cgroup`. Writes this process's cgroup to `cgroup_file`, so that a launcher can run
/// tasks in it, and waits for SIGTERM or SIGINT. Then stops the tasks of the data directory and waits for
/// them to exit.
pub fn hold(data: &Path, cgroup_file: &Path) -> Result<(), DaemonError> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block().context("could not block signals")?;
    let membership = fs::read(OWN_CGROUPS).context("could not read the cgroups of this process")?;
    let hierarchies = find_cgroups(Path::new(OWN_CGROUPS), IdMapMode::Root)?;
    prepare_leaves(&hierarchies).context("could not move this process into a leaf cgroup")?;
    safe_fs::write_atomic(cgroup_file, &membership)
        .with_context(|| format!("could not write {}", cgroup_file.display()))?;
    systemd::notify_ready();

    signals.wait().context("could not wait for a signal")?;
    let state = data.join("launcher");
    stop_tasks(&state).context("could not stop the tasks")?;
    // The proxy stops last, because tasks use it until they exit.
    detached_proxy::kill(&state).context("could not stop the proxy")?;
    fs::remove_file(cgroup_file).with_context(|| format!("could not remove {}", cgroup_file.display()))?;
    Ok(())
}

/// Stops all tasks concurrently. Each supervisor enforces the grace period of its task.
fn stop_tasks(state: &Path) -> io::Result<()> {
    // A launcher may still run and own the state directory, so this function only reads it.
    let directories = safe_fs::ignore_not_found(fs::read_dir(state.join("tasks")))?;
    let records = directories
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| read_record(&entry.path()));
    // A node can have more tasks than this process can have open files, so no handle is kept.
    let stopping: Vec<_> = records
        .filter(|record| record.terminate_supervisor().is_some())
        .collect();
    tracing::info!(tasks = stopping.len(), "stopping all tasks");
    for supervisor in stopping.iter().filter_map(|record| record.supervisor?.open()) {
        clock::wait_readable(&supervisor.pidfd, None)?;
    }
    Ok(())
}
