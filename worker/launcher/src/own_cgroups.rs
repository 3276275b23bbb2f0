//! Finds the cgroups below which the launcher creates those of its tasks.

use crate::DaemonError;
use crate::error::Context;
use crate::rootless::IdMapMode;
use crate::sandbox::cgroup::{CgroupHierarchy, discover};
use crate::sandbox::mounts::unshare_mounts;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};
use std::fs;
use std::io;
use std::path::Path;

/// The file that lists the cgroups of this process.
pub(crate) const OWN_CGROUPS: &str = "/proc/self/cgroup";

/// Finds the cgroups that `cgroup_file` lists. In rootless mode, cgroups that were not delegated to the user
/// are omitted. If the launcher runs in a container, the cgroup file systems are read-only. This function
/// then remounts them as writable in a private mount namespace, which shows only the container's own subtree.
pub(crate) fn find_cgroups(
    cgroup_file: &Path,
    id_map_mode: IdMapMode,
) -> Result<Vec<CgroupHierarchy>, DaemonError> {
    let controllers =
        |own_cgroup: &Path| fs::read_to_string(own_cgroup.join("cgroup.controllers")).unwrap_or_default();
    let mountinfo = fs::read_to_string("/proc/self/mountinfo")?;
    let membership = fs::read_to_string(cgroup_file)
        .with_context(|| format!("could not read {}", cgroup_file.display()))?;
    let mut found = discover(&membership, &mountinfo, controllers);
    if id_map_mode == IdMapMode::Rootless {
        let writable = |path: &Path| access(path, Access::WRITE_OK).is_ok();
        found.retain(|hierarchy| {
            writable(&hierarchy.own_cgroup) && writable(&hierarchy.own_cgroup.join("cgroup.procs"))
        });
        return Ok(found);
    }
    if found.is_empty() {
        return Err(DaemonError::NoCgroups);
    }
    let read_only =
        |hierarchy: &&CgroupHierarchy| access(&hierarchy.own_cgroup, Access::WRITE_OK) == Err(Errno::ROFS);
    if found.iter().any(|hierarchy| read_only(&hierarchy)) {
        unshare_mounts()
            .map_err(io::Error::other)
            .context("could not create a mount namespace (requires CAP_SYS_ADMIN)")?;
    }
    for hierarchy in found.iter().filter(read_only) {
        let flags = MountFlags::BIND | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mount_remount(&hierarchy.mount, flags, "").context("could not remount the cgroups as writable")?;
    }
    Ok(found)
}

/// Returns the memory limit of the launcher's own cgroup, if it has one.
pub(crate) fn own_memory_limit(hierarchies: &[CgroupHierarchy]) -> Option<u64> {
    let memory_hierarchy = hierarchies
        .iter()
        .find(|hierarchy| hierarchy.controllers.iter().any(|c| c == "memory"))?;
    let read = |file: &str| {
        fs::read_to_string(memory_hierarchy.own_cgroup.join(file))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    read("memory.max").or_else(|| read("memory.limit_in_bytes"))
}
