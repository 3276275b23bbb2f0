//! Cleans up what a launcher keeps outside of its data folder: control groups, and claims of id ranges.
//!
//! A launcher that ends without tasks removes both itself. After a crash, or before a machine leaves for good, [`forget`] removes them, and
//! kills the folder's tasks that still run.

use crate::clock;
use crate::detached_proxy;
use crate::id_range::release_claims;
use crate::launcher::{CLAIMS, open_data};
use crate::place;
use crate::rootless;
use crate::sandbox::cgroup::{Groups, remove_with_members};
use crate::tasks::{TaskFolders, TaskRecord};
use anyhow::{Context, bail};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long killed processes may take to go.
const GONE: Duration = Duration::from_secs(20);

/// Writes down where the tasks' groups are, beside where they were: a launcher may be started elsewhere.
pub(crate) fn remember_groups(state: &Path, cgroups: &Groups) -> io::Result<()> {
    let now = cgroups.folders().map(Path::to_owned);
    let before = remembered(state)?.into_iter().filter(|folder| folder.exists());
    let all: BTreeSet<PathBuf> = now.chain(before).collect();
    place::write(&state.join("groups"), &serde_json::to_vec(&all)?)
}

fn remembered(state: &Path) -> io::Result<BTreeSet<PathBuf>> {
    match place::if_there(fs::read(state.join("groups")))? {
        Some(text) => Ok(serde_json::from_slice(&text)?),
        None => Ok(BTreeSet::new()),
    }
}

/// At the end of a launcher without tasks.
pub(crate) fn leave_nothing(data: &Path, cgroups: &Groups) {
    // What stays is an empty group or a claim that the next launcher of this folder has again.
    if let Err(error) = cgroups
        .remove()
        .and_then(|_| release_claims(Path::new(CLAIMS), data))
    {
        tracing::warn!(%error, "could not remove the empty control groups and id claims");
    }
}

/// Ends what runs of this folder's tasks, and removes them, their groups and their claims of ids. Layers, volumes and the worker's key
/// stay, unless `delete` says otherwise.
pub fn forget(data: &Path, worker_uid: u32, delete: bool) -> anyhow::Result<()> {
    // Before anything is touched: opening a folder closes it to others, which a mistyped one must not suffer.
    if !data.join("launcher").is_dir() {
        bail!(
            "{} is no launcher's data folder: name the --data of the one that ended",
            data.display()
        );
    }
    rootless::enter(data, worker_uid)?;
    let (data, _lock) = open_data(data)?;
    let state = data.join("launcher");
    detached_proxy::kill(&state).context("could not stop the proxy")?;
    let tasks = state.join("tasks");
    let records = TaskFolders::open(tasks.clone()).and_then(|folders| folders.load());
    let records = records.context("could not read the tasks' records")?;
    let groups = remembered(&state).context("could not read where the control groups are")?;
    for group in &groups {
        let removed = || remove_with_members(group);
        wait_for(removed).with_context(|| format!("could not remove {}", group.display()))?;
    }
    let kill = |gone, record: &TaskRecord| Ok(record.kill()? && gone);
    wait_for(|| records.iter().try_fold(true, kill)).context("a task did not exit")?;
    // They end with their tasks, and write down how into the folders that go next.
    let ended = || Ok(records.iter().all(|record| record.live_supervisor().is_none()));
    wait_for(ended).context("a supervisor does not end")?;
    fs::remove_dir_all(&tasks).with_context(|| format!("could not remove {}", tasks.display()))?;
    release_claims(Path::new(CLAIMS), &data).context("could not give up the claimed ids")?;
    if delete {
        for folder in [data.join("worker"), state] {
            place::remove_all(&folder).with_context(|| format!("could not delete {}", folder.display()))?;
        }
        fs::remove_dir(&data).with_context(|| format!("could not delete {}", data.display()))?;
    }
    Ok(())
}

/// Tries until it is done. Killed processes are gone soon, unless one hangs in the kernel.
fn wait_for(is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    clock::retry(GONE, "killed processes have not exited", is_done)
}
