//! Finds the cgroups below which the launcher creates those of its tasks.

use crate::DaemonError;
use crate::error::HostOperationErrorContext;
use crate::rootless::IdMapMode;
use crate::sandbox::cgroup::{CgroupHierarchy, SharedCgroupResource, discover};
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

/// Returns the lowest limit that the launcher's cgroup and its visible ancestors set on a resource.
pub(crate) fn inherited_limit(
    hierarchies: &[CgroupHierarchy],
    resource: SharedCgroupResource,
) -> Option<u64> {
    let has_controller = |hierarchy: &&CgroupHierarchy| {
        hierarchy
            .controllers
            .iter()
            .any(|name| name == resource.controller())
    };
    let hierarchy = hierarchies.iter().find(has_controller)?;
    let read_limit = |cgroup: &Path| {
        let file = cgroup.join(resource.limit_file(hierarchy.version));
        fs::read_to_string(file).ok()?.trim().parse::<u64>().ok()
    };
    let cgroups = hierarchy.own_cgroup.ancestors();
    cgroups
        .take_while(|cgroup| cgroup.starts_with(&hierarchy.mount))
        .filter_map(read_limit)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sandbox::cgroup::CgroupVersion;

    #[test]
    fn limit_of_an_ancestor_cgroup_applies_to_the_launcher() {
        let tree = tempfile::tempdir().expect("directory");
        let own_cgroup = tree.path().join("slice/unit/launcher");
        fs::create_dir_all(&own_cgroup).expect("create the cgroups");
        for (cgroup, limit) in [
            ("slice", "100\n"),
            ("slice/unit", "200\n"),
            ("slice/unit/launcher", "max\n"),
        ] {
            fs::write(tree.path().join(cgroup).join("pids.max"), limit).expect("write the limit");
        }
        let hierarchies = [CgroupHierarchy {
            version: CgroupVersion::V2,
            controllers: vec!["memory".into(), "pids".into()],
            mount: tree.path().to_owned(),
            own_cgroup,
        }];
        assert_eq!(
            inherited_limit(&hierarchies, SharedCgroupResource::Pids),
            Some(100)
        );
        assert_eq!(inherited_limit(&hierarchies, SharedCgroupResource::Memory), None);
    }
}
