//! A cgroup subtree for tasks that is outside the launcher's own cgroup, so that a service manager can restart the launcher alone.
//!
//! A second service owns the subtree. Its main process ([`hold`]) keeps the subtree in existence and writes its location to a file, in the
//! format of `/proc/self/cgroup`. The launcher reads that file (`--task-cgroup`).

use crate::launcher::find_cgroups;
use crate::rootless::Power;
use crate::sandbox::cgroup::prepare_leaves;
use crate::{place, systemd};
use anyhow::Context;
use nix::sys::signal::{SigSet, Signal};
use std::fs;
use std::path::Path;

/// Lists the cgroups of this process.
pub(crate) const OWN_CGROUPS: &str = "/proc/self/cgroup";

/// Offers this process's cgroup to a launcher through `cgroup_file`, until SIGTERM or SIGINT arrives.
pub fn hold(cgroup_file: &Path) -> anyhow::Result<()> {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block().context("could not block signals")?;
    let membership = fs::read(OWN_CGROUPS).context("could not read the cgroups of this process")?;
    let hierarchies = find_cgroups(Path::new(OWN_CGROUPS), Power::Machine)?;
    prepare_leaves(&hierarchies).context("could not move this process into a leaf cgroup")?;
    place::write(cgroup_file, &membership)
        .with_context(|| format!("could not write {}", cgroup_file.display()))?;
    systemd::notify_ready();

    signals.wait().context("could not wait for a signal")?;
    fs::remove_file(cgroup_file).with_context(|| format!("could not remove {}", cgroup_file.display()))
}
