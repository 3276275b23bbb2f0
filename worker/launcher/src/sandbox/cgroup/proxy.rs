//! The cgroup that limits the proxy's memory.
//!
//! The proxy keeps its connections well below the limit. If it fails to, the kernel kills only the proxy, and the
//! launcher starts a new one.

use super::{
    Cgroup, CgroupHierarchy, CgroupSet, CgroupVersion, SharedCgroupResource, create_cgroup, delegate,
};
use std::{fs, io};

impl CgroupSet {
    /// Creates the proxy's cgroup `name` next to the parent cgroup of the tasks, and sets its memory limit. The
    /// returned set is empty if the launcher has no memory controller.
    pub(crate) fn prepare_for_proxy(
        hierarchies: &[CgroupHierarchy],
        name: &str,
        memory_bytes: u64,
    ) -> io::Result<CgroupSet> {
        let memory = SharedCgroupResource::Memory.controller().to_owned();
        let Some(hierarchy) = hierarchies.iter().find(|one| one.controllers.contains(&memory)) else {
            tracing::warn!(
                "the proxy has no memory limit, because the launcher cannot use the memory cgroup controller"
            );
            return Ok(CgroupSet::default());
        };
        let directory = match hierarchy.version {
            CgroupVersion::V1 => hierarchy.own_cgroup.join(name),
            CgroupVersion::V2 => delegate(hierarchy)?.join(name),
        };
        create_cgroup(&directory, &hierarchy.controllers)?;
        let file = directory.join(SharedCgroupResource::Memory.limit_file(hierarchy.version));
        match fs::write(file, memory_bytes.to_string()) {
            // cgroup v1 rejects a memory limit below the current use.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                tracing::warn!(
                    "the running proxy uses more than its new memory limit, so its cgroup keeps the old limit"
                );
            }
            result => result?,
        }
        Ok(CgroupSet(vec![Cgroup {
            version: hierarchy.version,
            controllers: vec![memory],
            directory,
        }]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_gets_a_cgroup_with_a_memory_limit_in_both_cgroup_versions() {
        for (version, own_cgroup, limit_file) in [
            (CgroupVersion::V1, "unit", "unit/proxy-0/memory.limit_in_bytes"),
            (CgroupVersion::V2, "unit", "unit/proxy-0/memory.max"),
            (CgroupVersion::V2, "unit/launcher", "unit/proxy-0/memory.max"),
        ] {
            let tree = tempfile::tempdir().expect("directory");
            fs::create_dir_all(tree.path().join(own_cgroup)).expect("create the cgroup");
            fs::write(tree.path().join("unit/cgroup.procs"), "").expect("write cgroup.procs");
            let hierarchy = CgroupHierarchy {
                version,
                controllers: vec!["memory".into()],
                mount: tree.path().to_owned(),
                own_cgroup: tree.path().join(own_cgroup),
            };
            CgroupSet::prepare_for_proxy(&[hierarchy], "proxy-0", 4_096).expect("prepare");
            assert_eq!(
                fs::read_to_string(tree.path().join(limit_file)).expect("a limit"),
                "4096"
            );
        }
    }

    #[test]
    fn proxy_has_no_cgroup_without_a_memory_controller() {
        let cgroups = CgroupSet::prepare_for_proxy(&[], "proxy-0", 4_096).expect("prepare");
        assert_eq!(cgroups, CgroupSet::default());
    }
}
