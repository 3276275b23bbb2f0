//! Finds the cgroups of a process by parsing files from `/proc`. It does no I/O.

use super::CgroupVersion;
use super::freezer::FREEZER_CONTROLLER;
use std::path::{Path, PathBuf};

/// The controllers that enforce limits.
pub(crate) const LIMIT_CONTROLLERS: [&str; 3] = ["memory", "pids", "cpu"];
/// The cgroup v1 controllers that every task is placed in although the launcher sets no limits with them. The
/// JVM ignores all cgroup limits if one of these controllers is missing.
const AUXILIARY_CONTROLLERS: [&str; 2] = ["cpuset", "cpuacct"];

/// A mounted cgroup hierarchy, and the launcher's cgroup in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CgroupHierarchy {
    /// The cgroup version.
    pub version: CgroupVersion,
    /// The relevant controllers of this hierarchy.
    pub controllers: Vec<String>,
    /// The mount point.
    pub mount: PathBuf,
    /// The directory of the launcher's own cgroup.
    pub own_cgroup: PathBuf,
}

/// Finds the cgroup hierarchies that enforce resource limits, and the cgroup v2 hierarchy that is used to
/// kill tasks. The inputs are the contents of `/proc/self/cgroup` and `/proc/self/mountinfo`.
/// `controllers_of` reads the controllers of a v2 cgroup.
pub(crate) fn discover(
    cgroup: &str,
    mountinfo: &str,
    controllers_of: impl Fn(&Path) -> String,
) -> Vec<CgroupHierarchy> {
    // Tasks are frozen with cgroup v2 wherever it is mounted.
    let needs_v1_freezer = find_mount(mountinfo, CgroupVersion::V2, "").is_none();
    let mut found = Vec::new();
    for line in cgroup.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(names), Some(path)) = (fields.next(), fields.next()) else {
            continue;
        };
        let version = match names {
            "" => CgroupVersion::V2,
            _ => CgroupVersion::V1,
        };
        let Some((root, mount)) = find_mount(mountinfo, version, names) else {
            continue;
        };
        // In a container, the mount exposes only a subtree of the hierarchy.
        let below = path.strip_prefix(root).unwrap_or(path).trim_start_matches('/');
        let own_cgroup: PathBuf = mount.join(below).components().collect();
        let listed = match version {
            CgroupVersion::V1 => names.replace(',', " "),
            CgroupVersion::V2 => controllers_of(&own_cgroup),
        };
        let is_used = |name: &&str| {
            LIMIT_CONTROLLERS.contains(name)
                || version == CgroupVersion::V1 && AUXILIARY_CONTROLLERS.contains(name)
                || needs_v1_freezer && *name == FREEZER_CONTROLLER
        };
        let used = listed.split_whitespace().filter(is_used);
        let controllers: Vec<String> = used.map(str::to_owned).collect();
        if version == CgroupVersion::V1 && controllers.is_empty() {
            continue;
        }
        found.push(CgroupHierarchy {
            version,
            controllers,
            mount,
            own_cgroup,
        });
    }
    found
}

/// Finds the mount of a cgroup hierarchy in `mountinfo`, and returns its root and its mount point. For cgroup
/// v1, the first controller in `names` selects the hierarchy.
fn find_mount<'a>(mountinfo: &'a str, version: CgroupVersion, names: &str) -> Option<(&'a str, PathBuf)> {
    let first = names.split(',').next()?;
    mountinfo.lines().find_map(|line| {
        let (left, right) = line.split_once(" - ")?;
        let mut left = left.split(' ').skip(3);
        let (root, point) = (left.next()?, left.next()?);
        let mut right = right.split(' ');
        let (kind, options) = (right.next()?, right.nth(1)?);
        let fits = match version {
            CgroupVersion::V1 => kind == "cgroup" && options.split(',').any(|option| option == first),
            CgroupVersion::V2 => kind == "cgroup2",
        };
        fits.then(|| (root.trim_end_matches('/'), PathBuf::from(point)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "9:name=systemd:/\n8:pids:/\n4:memory:/agents/one\n2:cpuacct:/\n1:cpu:/\n0::/\n";

    const HYBRID_MOUNTS: &str = "\
30 20 0:26 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu
31 20 0:27 / /sys/fs/cgroup/cpuacct rw - cgroup cgroup rw,cpuacct
32 20 0:28 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
33 20 0:29 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids
34 20 0:30 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw
";

    fn summarize(hierarchies: &[CgroupHierarchy]) -> Vec<(&str, String)> {
        let shown = |one: &CgroupHierarchy| one.controllers.join("+");
        hierarchies
            .iter()
            .map(|one| (one.own_cgroup.to_str().expect("text"), shown(one)))
            .collect()
    }

    #[test]
    fn host_with_both_cgroup_versions_uses_v1_for_limits_and_v2_for_killing_tasks() {
        let found = discover(HYBRID, HYBRID_MOUNTS, |_| "hugetlb".into());
        assert_eq!(
            summarize(&found),
            [
                ("/sys/fs/cgroup/pids", "pids".into()),
                ("/sys/fs/cgroup/memory/agents/one", "memory".into()),
                ("/sys/fs/cgroup/cpuacct", "cpuacct".into()),
                ("/sys/fs/cgroup/cpu", "cpu".into()),
                ("/sys/fs/cgroup/unified", String::new()),
            ]
        );
    }

    #[test]
    fn launcher_inside_a_container_treats_the_cgroup_mount_point_as_its_own_cgroup() {
        let cgroup = "4:cpu,cpuacct:/docker/abc\n0::/docker/abc\n";
        let mounts = "\
50 40 0:26 /docker/abc /sys/fs/cgroup/cpu,cpuacct ro - cgroup cgroup rw,cpu,cpuacct
51 40 0:30 /docker/abc /sys/fs/cgroup/unified ro - cgroup2 cgroup rw
";
        let found = discover(cgroup, mounts, |_| String::new());
        assert_eq!(
            summarize(&found),
            [
                ("/sys/fs/cgroup/cpu,cpuacct", "cpu+cpuacct".into()),
                ("/sys/fs/cgroup/unified", String::new())
            ]
        );
    }

    #[test]
    fn cgroup_v1_freezer_is_used_only_on_a_host_without_cgroup_v2() {
        let cgroup = "6:freezer:/\n0::/\n";
        let v1 = "30 20 0:26 / /sys/fs/cgroup/freezer rw - cgroup cgroup rw,freezer\n";
        let found = discover(cgroup, v1, |_| String::new());
        assert_eq!(summarize(&found), [("/sys/fs/cgroup/freezer", "freezer".into())]);
        let found = discover(cgroup, &format!("{v1}{HYBRID_MOUNTS}"), |_| String::new());
        assert_eq!(summarize(&found), [("/sys/fs/cgroup/unified", String::new())]);
    }

    #[test]
    fn host_with_unified_hierarchy_uses_only_cgroup_v2() {
        let mounts = "30 20 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw,nsdelegate\n";
        let found = discover("0::/system.slice/bulkhead.service\n", mounts, |_| {
            "cpuset cpu io memory pids\n".into()
        });
        assert_eq!(
            summarize(&found),
            [(
                "/sys/fs/cgroup/system.slice/bulkhead.service",
                "cpu+memory+pids".into()
            )]
        );
    }
}
