//! cgroups v1 and v2. They limit a task's resources, and are the last resort for killing its processes.
//!
//! A task's cgroups are below the launcher's own, so limits on the launcher also apply to its tasks. Their
//! parent is named after the data directory, so that several launchers on one host do not conflict. Pure
//! functions decide which files get which values; the rest works on any directory tree.

mod counters;
mod discover;
mod entry;
mod freezer;
mod proxy;
mod settings;
mod shared;

pub(crate) use discover::{CgroupHierarchy, LIMIT_CONTROLLERS, discover};
pub(crate) use entry::CgroupEntry;
pub(crate) use freezer::{CgroupFreezer, CgroupThawHandle};
pub(crate) use shared::SharedCgroupResource;

use super::process::PidfdProcess;
use crate::error::LauncherErrorContext;
use crate::safe_fs::ignore_not_found;
use bulkhead_launcher_protocol::message::{LauncherError, TaskResourceLimits};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use settings::settings;

/// The path, relative to the task's root, at which applications look for their cgroup limits.
const CGROUP_MOUNT_PATH: &str = "sys/fs/cgroup";

/// The name of the leaf cgroup for processes that belong to no task. In cgroup v2, a cgroup that enables controllers
/// for its children cannot hold processes itself.
const LEAF: &str = "launcher";

/// The cgroup version of a hierarchy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CgroupVersion {
    /// One hierarchy per controller.
    V1,
    /// The unified hierarchy.
    V2,
}

/// A cgroup in one hierarchy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Cgroup {
    version: CgroupVersion,
    controllers: Vec<String>,
    directory: PathBuf,
}

/// A set of corresponding cgroups, one per mounted hierarchy. It holds either the cgroups of one task, or the
/// parent cgroups of all tasks of a launcher.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CgroupSet(Vec<Cgroup>);

impl CgroupSet {
    /// Creates the cgroup `name`, which is the parent of all task cgroups, below the launcher's own cgroup in
    /// each hierarchy.
    pub(crate) fn prepare(hierarchies: &[CgroupHierarchy], name: &str) -> io::Result<CgroupSet> {
        let mut groups = Vec::new();
        for hierarchy in hierarchies {
            let limits = |controller: &String| LIMIT_CONTROLLERS.contains(&controller.as_str());
            let is_auxiliary = !hierarchy.controllers.is_empty() && !hierarchy.controllers.iter().any(limits);
            match create_parent_cgroup(hierarchy, name) {
                Ok(directory) => groups.push(Cgroup {
                    version: hierarchy.version,
                    controllers: hierarchy.controllers.clone(),
                    directory,
                }),
                Err(error) if is_auxiliary => {
                    let controllers = hierarchy.controllers.join(", ");
                    tracing::warn!(controllers, %error, "could not use an optional cgroup hierarchy, so Java applications in tasks may not \
                         detect their resource limits, or tasks cannot be paused");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(CgroupSet(groups))
    }

    /// Returns the controllers that enforce limits.
    pub(crate) fn controllers(&self) -> Vec<String> {
        let all = self.0.iter().flat_map(|group| &group.controllers);
        all.filter(|name| LIMIT_CONTROLLERS.contains(&name.as_str()))
            .cloned()
            .collect()
    }

    /// Returns the host's cgroup layout: `v1`, `v2`, `hybrid` or `none`. `hybrid` means that cgroup v1
    /// enforces the limits and cgroup v2 is used only to kill processes.
    pub(crate) fn kind(&self) -> &'static str {
        let of = |version| self.0.iter().find(|group| group.version == version);
        match (of(CgroupVersion::V1), of(CgroupVersion::V2)) {
            (Some(_), Some(_)) => "hybrid",
            (Some(_), None) => "v1",
            (None, Some(unified)) if !unified.controllers.is_empty() => "v2",
            _ => "none",
        }
    }

    /// Returns the cgroups of a task, without creating them.
    pub(crate) fn for_task(&self, task: &str) -> CgroupSet {
        let mut groups = self.clone();
        for group in &mut groups.0 {
            group.directory.push(task);
        }
        groups
    }

    /// Returns the directories of the cgroups.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(|group| group.directory.as_path())
    }

    /// Returns the names of the child cgroups, including those without a task record.
    pub(crate) fn child_names(&self) -> io::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for directory in self.directories() {
            for group in child_cgroups(directory)? {
                names.extend(group.file_name().map(|name| name.to_string_lossy().into_owned()));
            }
        }
        Ok(names)
    }

    /// Creates the cgroups and sets the limits. Fails if a limit cannot be set, except for the swap limit on
    /// a kernel without swap accounting.
    pub(crate) fn create(&self, limits: &TaskResourceLimits) -> io::Result<()> {
        for group in &self.0 {
            create_cgroup(&group.directory, &group.controllers)?;
            for setting in settings(group.version, &group.controllers, limits) {
                let file = group.directory.join(setting.file);
                match fs::write(&file, &setting.value) {
                    // The attempt to create a missing file fails with EACCES.
                    Err(_) if setting.optional && !file.try_exists()? => {}
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Changes the CPU weight, unless the cgroups no longer exist.
    pub(crate) fn set_cpu_weight(&self, cpu_weight: u32) -> io::Result<()> {
        let limits = TaskResourceLimits {
            cpu_weight,
            ..TaskResourceLimits::default()
        };
        for group in &self.0 {
            for setting in settings(group.version, &group.controllers, &limits) {
                if matches!(setting.file, "cpu.shares" | "cpu.weight") {
                    ignore_not_found(fs::write(group.directory.join(setting.file), &setting.value))?;
                }
            }
        }
        Ok(())
    }

    /// Opens the cgroups and returns a function that moves a waiting child into them. The function still
    /// works after the caller has left the host's mount namespace. It is slower than a [`CgroupEntry`], but
    /// succeeds even if the cgroups have reached their pids limit.
    pub(crate) fn open_for_attach(
        &self,
    ) -> Result<impl Fn(&PidfdProcess) -> Result<(), LauncherError>, LauncherError> {
        let open = |directory: &Path| File::options().write(true).open(directory.join("cgroup.procs"));
        let lists: io::Result<Vec<File>> = self.directories().map(open).collect();
        let lists = lists.step("open the task's cgroups")?;
        Ok(move |process: &PidfdProcess| {
            let enter = |mut list: &File| list.write_all(process.pid.to_string().as_bytes());
            let moved = lists.iter().try_for_each(enter);
            moved.step("move the process into its cgroups")
        })
    }

    /// Returns the mount points and sources of the cgroup directories that a task sees: the unified cgroup
    /// itself, or one directory per controller.
    pub(crate) fn task_mounts(&self) -> Vec<(String, &Path)> {
        let several = self.0.iter().any(|group| group.version == CgroupVersion::V1);
        let mut mounts = Vec::new();
        for group in self.0.iter().filter(|group| !group.controllers.is_empty()) {
            let mount_points = match group.version {
                CgroupVersion::V2 if several => vec![format!("{CGROUP_MOUNT_PATH}/unified")],
                CgroupVersion::V2 => vec![CGROUP_MOUNT_PATH.to_owned()],
                CgroupVersion::V1 => {
                    let each = group.controllers.iter();
                    each.map(|name| format!("{CGROUP_MOUNT_PATH}/{name}")).collect()
                }
            };
            mounts.extend(
                mount_points
                    .into_iter()
                    .map(|mount_point| (mount_point, group.directory.as_path())),
            );
        }
        mounts
    }

    /// Returns the path of the file that counts OOM kills.
    pub(crate) fn memory_events(&self) -> Option<PathBuf> {
        let group = self.find_by_controller("memory")?;
        Some(group.directory.join(match group.version {
            CgroupVersion::V1 => "memory.oom_control",
            CgroupVersion::V2 => "memory.events",
        }))
    }

    /// Returns the path of the file that counts forks denied by the pids limit.
    pub(crate) fn pids_events(&self) -> Option<PathBuf> {
        Some(self.find_by_controller("pids")?.directory.join("pids.events"))
    }

    fn find_by_controller(&self, controller: &str) -> Option<&Cgroup> {
        let mut groups = self.0.iter();
        groups.find(|group| group.controllers.iter().any(|name| name == controller))
    }

    /// Reads the file name and current value of each limit.
    pub(crate) fn limits(&self) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for group in &self.0 {
            for setting in settings(group.version, &group.controllers, &TaskResourceLimits::default()) {
                if let Ok(value) = fs::read_to_string(group.directory.join(setting.file)) {
                    found.push((setting.file.to_owned(), value.trim().to_owned()));
                }
            }
        }
        found
    }

    /// Kills every process in the cgroups. Returns whether they were already empty.
    pub(crate) fn kill(&self) -> io::Result<bool> {
        self.directories()
            .try_fold(true, |empty, directory| Ok(kill_members(directory)? && empty))
    }

    /// Removes the cgroups. Returns `false` if one still contains a process.
    pub(crate) fn remove(&self) -> io::Result<bool> {
        self.directories()
            .try_fold(true, |gone, directory| Ok(remove_empty(directory)? && gone))
    }
}

/// Returns the child cgroups of a cgroup.
fn child_cgroups(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut groups = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            groups.push(entry.path());
        }
    }
    Ok(groups)
}

/// Kills every process in one cgroup. Returns whether it was already empty.
fn kill_members(directory: &Path) -> io::Result<bool> {
    let members = ignore_not_found(fs::read_to_string(directory.join("cgroup.procs")))?.unwrap_or_default();
    if members.trim().is_empty() {
        return Ok(true);
    }
    // cgroup v1 has no `cgroup.kill` file.
    let kill_file = directory.join("cgroup.kill");
    if kill_file.exists() && fs::write(kill_file, "1").is_ok() {
        return Ok(false);
    }
    let members = members.lines().filter_map(|line| line.parse().ok());
    // Skip processes that have already exited.
    for process in members.filter_map(|pid| PidfdProcess::open(pid).ok()) {
        process.signal(Signal::KILL);
    }
    // In cgroup v1, a frozen process does not die until it is thawed.
    if let Some(freezer) = CgroupFreezer::find(directory) {
        ignore_not_found(freezer.thaw())?;
    }
    Ok(false)
}

/// Kills all processes in the child cgroups of `parent`, then removes those cgroups and `parent`. Returns
/// `false` if a cgroup still contains a process.
pub(crate) fn remove_with_members(parent: &Path) -> io::Result<bool> {
    if !parent.exists() {
        return Ok(true);
    }
    let mut gone = true;
    for group in child_cgroups(parent)? {
        kill_members(&group)?;
        gone &= remove_empty(&group)?;
    }
    Ok(gone && remove_empty(parent)?)
}

/// Removes a cgroup. Returns `false` if it is not empty.
pub(crate) fn remove_empty(directory: &Path) -> io::Result<bool> {
    match ignore_not_found(fs::remove_dir(directory)) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(false),
        removed => removed.map(|_| true),
    }
}

/// Parses the value of a counter from `name value` lines.
pub(crate) fn counter(text: &str, name: &str) -> u64 {
    let value = |line: &str| line.strip_prefix(name)?.trim().parse().ok();
    text.lines().find_map(value).unwrap_or(0)
}

/// Returns, for each hierarchy, the cgroup for processes that belong to no task.
///
/// In cgroup v2, a cgroup that enables controllers for its children cannot contain processes, so they move to a leaf.
pub(crate) fn prepare_leaves(hierarchies: &[CgroupHierarchy]) -> io::Result<Vec<PathBuf>> {
    let prepare_leaf = |hierarchy: &CgroupHierarchy| {
        if hierarchy.version == CgroupVersion::V1 || hierarchy.controllers.is_empty() {
            return Ok(hierarchy.own_cgroup.clone());
        }
        let leaf = delegate(hierarchy)?.join(LEAF);
        ensure_dir(&leaf)?;
        Ok(leaf)
    };
    hierarchies.iter().map(prepare_leaf).collect()
}

/// Moves a process into each of the cgroups.
pub(crate) fn move_process(pid: u32, cgroups: &[PathBuf]) -> io::Result<()> {
    let move_into = |cgroup: &PathBuf| fs::write(cgroup.join("cgroup.procs"), pid.to_string());
    cgroups.iter().try_for_each(move_into)
}

/// Creates a launcher's parent cgroup for tasks in one hierarchy.
fn create_parent_cgroup(hierarchy: &CgroupHierarchy, name: &str) -> io::Result<PathBuf> {
    let enforces = hierarchy.version == CgroupVersion::V2 && !hierarchy.controllers.is_empty();
    let parent = if enforces {
        delegate(hierarchy)?
    } else {
        hierarchy.own_cgroup.clone()
    };
    let directory = parent.join(name);
    create_cgroup(&directory, &hierarchy.controllers)?;
    if enforces {
        enable_controllers(&directory, &hierarchy.controllers)?;
    }
    Ok(directory)
}

fn ensure_dir(directory: &Path) -> io::Result<()> {
    match fs::create_dir(directory) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Creates a cgroup. A new v1 cpuset has no CPUs or memory nodes and accepts no process, so the new cgroup gets those
/// of its parent.
fn create_cgroup(directory: &Path, controllers: &[String]) -> io::Result<()> {
    ensure_dir(directory)?;
    if controllers.iter().any(|name| name == "cpuset") {
        for file in ["cpuset.mems", "cpuset.cpus"] {
            let above = fs::read_to_string(directory.with_file_name(file))?;
            fs::write(directory.join(file), above)?;
        }
    }
    Ok(())
}

fn enable_controllers(directory: &Path, controllers: &[String]) -> io::Result<()> {
    let list: Vec<String> = controllers.iter().map(|c| format!("+{c}")).collect();
    fs::write(directory.join("cgroup.subtree_control"), list.join(" "))
}

/// Enables controllers for the children of the launcher's v2 cgroup. A cgroup that does so must not contain
/// processes, unless it is the root cgroup, so its processes are first moved to a leaf cgroup.
fn delegate(hierarchy: &CgroupHierarchy) -> io::Result<PathBuf> {
    // If an earlier launcher has already moved to the leaf, the delegated cgroup is the parent.
    let own_cgroup = match hierarchy.own_cgroup.file_name() {
        Some(name) if name == LEAF => hierarchy
            .own_cgroup
            .parent()
            .unwrap_or(&hierarchy.own_cgroup)
            .to_owned(),
        _ => hierarchy.own_cgroup.clone(),
    };
    if own_cgroup != hierarchy.mount || own_cgroup.join("cgroup.type").exists() {
        let leaf = own_cgroup.join(LEAF);
        ensure_dir(&leaf)?;
        for pid in fs::read_to_string(own_cgroup.join("cgroup.procs"))?.lines() {
            fs::write(leaf.join("cgroup.procs"), pid)?;
        }
    }
    enable_controllers(&own_cgroup, &hierarchy.controllers)?;
    Ok(own_cgroup)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a v2 tree with plain directories, so that the test runs on any host.
    #[test]
    fn cgroup_v2_tree_is_delegated_and_has_resource_limits() {
        let tree = tempfile::tempdir().expect("directory");
        let own_cgroup = tree.path().join("bulkhead.service");
        fs::create_dir(&own_cgroup).expect("create the cgroup");
        fs::write(own_cgroup.join("cgroup.procs"), "41\n42\n").expect("write cgroup.procs");
        let one = CgroupHierarchy {
            version: CgroupVersion::V2,
            controllers: LIMIT_CONTROLLERS.map(str::to_owned).to_vec(),
            mount: tree.path().to_owned(),
            own_cgroup: own_cgroup.clone(),
        };
        let groups = CgroupSet::prepare(&[one], "bulkhead-0").expect("prepare");
        let read = |path: &str| fs::read_to_string(own_cgroup.join(path)).expect("the file was written");
        assert_eq!(read("launcher/cgroup.procs"), "42"); // a regular file keeps only the last write
        assert_eq!(read("cgroup.subtree_control"), "+memory +pids +cpu");
        assert_eq!(read("bulkhead-0/cgroup.subtree_control"), "+memory +pids +cpu");
        assert_eq!(groups.kind(), "v2");

        let task = groups.for_task("t1");
        let limits = TaskResourceLimits {
            memory_bytes: 256 << 20,
            ..TaskResourceLimits::default()
        };
        task.create(&limits).expect("create");
        task.set_cpu_weight(7).expect("writable");
        assert_eq!(read("bulkhead-0/t1/cpu.weight"), "7");
        assert_eq!(read("bulkhead-0/t1/memory.max"), "268435456");
        assert_eq!(read("bulkhead-0/t1/cpu.max"), "max 100000");
        assert!(
            task.memory_events()
                .expect("memory")
                .ends_with("t1/memory.events")
        );
        assert_eq!(groups.child_names().expect("list"), ["t1".to_owned()].into());

        fs::write(own_cgroup.join("bulkhead-0/t1/cgroup.procs"), "1999999999\n").expect("write cgroup.procs");
        fs::write(own_cgroup.join("bulkhead-0/t1/cgroup.kill"), "").expect("create cgroup.kill");
        assert!(!task.kill().expect("kill"));
        assert_eq!(read("bulkhead-0/t1/cgroup.kill"), "1");
    }

    #[test]
    fn supervisors_are_placed_in_a_child_cgroup_only_if_cgroup_v2_controllers_are_enabled() {
        let tree = tempfile::tempdir().expect("directory");
        let unit = tree.path().join("bulkhead-tasks.service");
        fs::create_dir(&unit).expect("cgroup");
        fs::write(unit.join("cgroup.procs"), "").expect("write cgroup.procs");
        for (version, controllers, expected) in [
            (CgroupVersion::V1, vec!["memory".to_owned()], unit.clone()),
            (CgroupVersion::V2, vec![], unit.clone()),
            (CgroupVersion::V2, vec!["memory".to_owned()], unit.join(LEAF)),
        ] {
            let hierarchy = CgroupHierarchy {
                version,
                controllers,
                mount: tree.path().to_owned(),
                own_cgroup: unit.clone(),
            };
            assert_eq!(prepare_leaves(&[hierarchy]).expect("prepare"), [expected]);
        }
    }

    #[test]
    fn cgroup_statistic_is_looked_up_by_its_full_name_and_not_by_a_prefix() {
        let text = "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n";
        assert_eq!(counter(text, "oom_kill "), 3);
        assert_eq!(counter(text, "oom_group_kill "), 0);
    }
}
