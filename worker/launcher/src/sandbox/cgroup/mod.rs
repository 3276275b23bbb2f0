//! Control groups, version 1 and 2. They limit a task's resources, and are the last resort for killing its
//! processes.
//!
//! A task's groups are below the launcher's own, so that whoever confines the launcher confines
//! its tasks, and carry the data folder's name, so that launchers side by side do not meet.
//! What is written where is decided by pure functions; the rest works on any tree of folders.

mod discover;
mod settings;

pub(crate) use discover::{Hierarchy, WANTED, discover};

use super::Step;
use super::process::Process;
use crate::message::{Limits, Refusal};
use crate::place::if_there;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use settings::settings;

/// Where programs look for their limits, from the root.
const SHOWN_AT: &str = "sys/fs/cgroup";

/// The child of a delegated v2 cgroup that contains the processes that belong to no task.
const LEAF: &str = "launcher";

/// Which interface a hierarchy speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Version {
    /// One hierarchy per controller.
    V1,
    /// The unified hierarchy.
    V2,
}

/// A group in one hierarchy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Group {
    version: Version,
    controllers: Vec<String>,
    folder: PathBuf,
}

/// The same group in every hierarchy: a task's, or the one that a launcher keeps those of its tasks in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Groups(Vec<Group>);

impl Groups {
    /// Makes this launcher's part, `name`, below its own groups.
    pub(crate) fn prepare(hierarchies: &[Hierarchy], name: &str) -> io::Result<Groups> {
        let mut groups = Vec::new();
        for one in hierarchies {
            let limits = |controller: &String| WANTED.contains(&controller.as_str());
            let only_shown = !one.controllers.is_empty() && !one.controllers.iter().any(limits);
            match place(one, name) {
                Ok(folder) => groups.push(Group {
                    version: one.version,
                    controllers: one.controllers.clone(),
                    folder,
                }),
                Err(error) if only_shown => {
                    let controllers = one.controllers.join(", ");
                    tracing::warn!(controllers, %error, "Java programs in tasks will not see their limits");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Groups(groups))
    }

    /// The controllers that limits are enforced with.
    pub(crate) fn controllers(&self) -> Vec<String> {
        let all = self.0.iter().flat_map(|group| &group.controllers);
        all.filter(|name| WANTED.contains(&name.as_str()))
            .cloned()
            .collect()
    }

    /// `v1`, `v2`, or `hybrid` when the unified hierarchy only kills.
    pub(crate) fn kind(&self) -> &'static str {
        let of = |version| self.0.iter().find(|group| group.version == version);
        match (of(Version::V1), of(Version::V2)) {
            (Some(_), Some(_)) => "hybrid",
            (Some(_), None) => "v1",
            (None, Some(unified)) if !unified.controllers.is_empty() => "v2",
            _ => "none",
        }
    }

    /// Those of a task, not made yet.
    pub(crate) fn of_task(&self, task: &str) -> Groups {
        let mut groups = self.clone();
        for group in &mut groups.0 {
            group.folder.push(task);
        }
        groups
    }

    /// Their folders.
    pub(crate) fn folders(&self) -> impl Iterator<Item = &Path> {
        self.0.iter().map(|group| group.folder.as_path())
    }

    /// Names of the groups in them, whether or not anyone remembers their task.
    pub(crate) fn existing(&self) -> io::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for folder in self.folders() {
            for group in inner(folder)? {
                names.extend(group.file_name().map(|it| it.to_string_lossy().into_owned()));
            }
        }
        Ok(names)
    }

    /// Makes the groups and sets the limits. A limit that cannot be set is an error, swap excepted where
    /// the kernel does not account for it.
    pub(crate) fn create(&self, limits: &Limits) -> io::Result<()> {
        for group in &self.0 {
            make_group(&group.folder, &group.controllers)?;
            for setting in settings(group.version, &group.controllers, limits) {
                match fs::write(group.folder.join(setting.file), &setting.value) {
                    Err(error) if setting.optional && error.kind() == io::ErrorKind::NotFound => {}
                    result => result?,
                }
            }
        }
        Ok(())
    }

    /// Opens the groups, and gives a function that moves a waiting child into them. That works after the host's tree was left, too.
    pub(crate) fn entrance(&self) -> Result<impl Fn(&Process) -> Result<(), Refusal>, Refusal> {
        let open = |folder: &Path| File::options().write(true).open(folder.join("cgroup.procs"));
        let lists: io::Result<Vec<File>> = self.folders().map(open).collect();
        let lists = lists.step("open its control groups")?;
        Ok(move |process: &Process| {
            let enter = |mut list: &File| list.write_all(process.pid.to_string().as_bytes());
            let moved = lists.iter().try_for_each(enter);
            moved.step("move it into its control groups")
        })
    }

    /// What a task sees of its groups, and where programs look for it: the unified group itself, or a folder for each controller.
    pub(crate) fn shown(&self) -> Vec<(String, &Path)> {
        let several = self.0.iter().any(|group| group.version == Version::V1);
        let mut shown = Vec::new();
        for group in self.0.iter().filter(|group| !group.controllers.is_empty()) {
            let places = match group.version {
                Version::V2 if several => vec![format!("{SHOWN_AT}/unified")],
                Version::V2 => vec![SHOWN_AT.to_owned()],
                Version::V1 => {
                    let each = group.controllers.iter();
                    each.map(|name| format!("{SHOWN_AT}/{name}")).collect()
                }
            };
            shown.extend(places.into_iter().map(|place| (place, group.folder.as_path())));
        }
        shown
    }

    /// The file that counts kills for want of memory.
    pub(crate) fn memory_events(&self) -> Option<PathBuf> {
        let group = self.with("memory")?;
        Some(group.folder.join(match group.version {
            Version::V1 => "memory.oom_control",
            Version::V2 => "memory.events",
        }))
    }

    /// The file that counts refused processes.
    pub(crate) fn pids_events(&self) -> Option<PathBuf> {
        Some(self.with("pids")?.folder.join("pids.events"))
    }

    fn with(&self, controller: &str) -> Option<&Group> {
        let mut groups = self.0.iter();
        groups.find(|group| group.controllers.iter().any(|it| it == controller))
    }

    /// File and value of each limit, as the kernel has them.
    pub(crate) fn limits(&self) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for group in &self.0 {
            for setting in settings(group.version, &group.controllers, &Limits::default()) {
                if let Ok(value) = fs::read_to_string(group.folder.join(setting.file)) {
                    found.push((setting.file.to_owned(), value.trim().to_owned()));
                }
            }
        }
        found
    }

    /// Kills every process in the groups. Returns whether there was none.
    pub(crate) fn kill(&self) -> io::Result<bool> {
        self.folders()
            .try_fold(true, |empty, folder| Ok(kill_members(folder)? && empty))
    }

    /// Removes the groups. `false` while a process is still in one.
    pub(crate) fn remove(&self) -> io::Result<bool> {
        self.folders()
            .try_fold(true, |gone, folder| Ok(remove_empty(folder)? && gone))
    }
}

/// The groups in a folder.
fn inner(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut groups = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            groups.push(entry.path());
        }
    }
    Ok(groups)
}

/// Kills every process of one group. Returns whether there was none.
fn kill_members(folder: &Path) -> io::Result<bool> {
    let members = if_there(fs::read_to_string(folder.join("cgroup.procs")))?.unwrap_or_default();
    if members.trim().is_empty() {
        return Ok(true);
    }
    // Version 1 has no such file.
    let kill_file = folder.join("cgroup.kill");
    if kill_file.exists() && fs::write(kill_file, "1").is_ok() {
        return Ok(false);
    }
    let members = members.lines().filter_map(|line| line.parse().ok());
    // One that is gone meanwhile is as it should be.
    for process in members.filter_map(|pid| Process::open(pid).ok()) {
        process.signal(Signal::KILL);
    }
    Ok(false)
}

/// Kills whatever is in the groups below a launcher's folder, and removes them with it. `false` while a process is
/// still in one.
pub(crate) fn remove_with_members(parent: &Path) -> io::Result<bool> {
    if !parent.exists() {
        return Ok(true);
    }
    let mut gone = true;
    for group in inner(parent)? {
        kill_members(&group)?;
        gone &= remove_empty(&group)?;
    }
    Ok(gone && remove_empty(parent)?)
}

/// Removes a group. `false` while something is in it.
pub(crate) fn remove_empty(folder: &Path) -> io::Result<bool> {
    match if_there(fs::remove_dir(folder)) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(false),
        removed => removed.map(|_| true),
    }
}

/// The value of a counter in a file of `name value` lines.
pub(crate) fn counter(text: &str, name: &str) -> u64 {
    let value = |line: &str| line.strip_prefix(name)?.trim().parse().ok();
    text.lines().find_map(value).unwrap_or(0)
}

/// Returns, for each hierarchy, the cgroup for processes that belong to no task.
///
/// In cgroup v2, a cgroup that enables controllers for its children cannot contain processes, so they move to a leaf.
pub(crate) fn prepare_leaves(hierarchies: &[Hierarchy]) -> io::Result<Vec<PathBuf>> {
    let prepare_leaf = |hierarchy: &Hierarchy| {
        if hierarchy.version == Version::V1 || hierarchy.controllers.is_empty() {
            return Ok(hierarchy.own.clone());
        }
        let leaf = delegate(hierarchy)?.join(LEAF);
        make(&leaf)?;
        Ok(leaf)
    };
    hierarchies.iter().map(prepare_leaf).collect()
}

/// Moves a process into each of the cgroups.
pub(crate) fn move_process(pid: u32, cgroups: &[PathBuf]) -> io::Result<()> {
    let move_into = |cgroup: &PathBuf| fs::write(cgroup.join("cgroup.procs"), pid.to_string());
    cgroups.iter().try_for_each(move_into)
}

/// Makes a launcher's part of one hierarchy.
fn place(one: &Hierarchy, name: &str) -> io::Result<PathBuf> {
    let enforces = one.version == Version::V2 && !one.controllers.is_empty();
    let parent = match enforces {
        true => delegate(one)?,
        false => one.own.clone(),
    };
    let folder = parent.join(name);
    make_group(&folder, &one.controllers)?;
    if enforces {
        enable(&folder, &one.controllers)?;
    }
    Ok(folder)
}

fn make(folder: &Path) -> io::Result<()> {
    match fs::create_dir(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// Makes a group. One of version 1 has no processors and no memory of its own until somebody says so, and takes no process: it gets
/// those of the group above.
fn make_group(folder: &Path, controllers: &[String]) -> io::Result<()> {
    make(folder)?;
    if controllers.iter().any(|name| name == "cpuset") {
        for file in ["cpuset.mems", "cpuset.cpus"] {
            let above = fs::read_to_string(folder.with_file_name(file))?;
            fs::write(folder.join(file), above)?;
        }
    }
    Ok(())
}

fn enable(folder: &Path, controllers: &[String]) -> io::Result<()> {
    let list: Vec<String> = controllers.iter().map(|c| format!("+{c}")).collect();
    fs::write(folder.join("cgroup.subtree_control"), list.join(" "))
}

/// Makes the launcher's unified group one that may have children with controllers: such a
/// group must not have processes of its own, so they move to a leaf. The root is exempt.
fn delegate(one: &Hierarchy) -> io::Result<PathBuf> {
    // Started again by a launcher that had moved to its leaf: the delegated group is the one above.
    let own = match one.own.file_name() {
        Some(name) if name == LEAF => one.own.parent().unwrap_or(&one.own).to_owned(),
        _ => one.own.clone(),
    };
    if own != one.mount || own.join("cgroup.type").exists() {
        let leaf = own.join(LEAF);
        make(&leaf)?;
        for pid in fs::read_to_string(own.join("cgroup.procs"))?.lines() {
            fs::write(leaf.join("cgroup.procs"), pid)?;
        }
    }
    enable(&own, &one.controllers)?;
    Ok(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A v2 tree made of plain folders, as on a host where this cannot run for real.
    #[test]
    fn a_unified_tree_is_delegated_and_limited() {
        let tree = tempfile::tempdir().expect("folder");
        let own = tree.path().join("bulkhead.service");
        fs::create_dir(&own).expect("own");
        fs::write(own.join("cgroup.procs"), "41\n42\n").expect("procs");
        let one = Hierarchy {
            version: Version::V2,
            controllers: WANTED.map(str::to_owned).to_vec(),
            mount: tree.path().to_owned(),
            own: own.clone(),
        };
        let groups = Groups::prepare(&[one], "bulkhead-0").expect("prepare");
        let read = |path: &str| fs::read_to_string(own.join(path)).expect("written");
        assert_eq!(read("launcher/cgroup.procs"), "42"); // a plain file keeps the last of the moves
        assert_eq!(read("cgroup.subtree_control"), "+memory +pids +cpu");
        assert_eq!(read("bulkhead-0/cgroup.subtree_control"), "+memory +pids +cpu");
        assert_eq!(groups.kind(), "v2");

        let task = groups.of_task("t1");
        task.create(&Limits::default()).expect("create");
        assert_eq!(read("bulkhead-0/t1/memory.max"), "268435456");
        assert_eq!(read("bulkhead-0/t1/cpu.max"), "max 100000");
        assert!(
            task.memory_events()
                .expect("memory")
                .ends_with("t1/memory.events")
        );
        assert_eq!(groups.existing().expect("list"), ["t1".to_owned()].into());

        fs::write(own.join("bulkhead-0/t1/cgroup.procs"), "1999999999\n").expect("member");
        fs::write(own.join("bulkhead-0/t1/cgroup.kill"), "").expect("kill file");
        assert!(!task.kill().expect("kill"));
        assert_eq!(read("bulkhead-0/t1/cgroup.kill"), "1");
    }

    #[test]
    fn supervisors_use_a_leaf_only_where_v2_controllers_are_enabled() {
        let tree = tempfile::tempdir().expect("directory");
        let unit = tree.path().join("bulkhead-tasks.service");
        fs::create_dir(&unit).expect("cgroup");
        fs::write(unit.join("cgroup.procs"), "").expect("procs");
        for (version, controllers, expected) in [
            (Version::V1, vec!["memory".to_owned()], unit.clone()),
            (Version::V2, vec![], unit.clone()),
            (Version::V2, vec!["memory".to_owned()], unit.join(LEAF)),
        ] {
            let hierarchy = Hierarchy {
                version,
                controllers,
                mount: tree.path().to_owned(),
                own: unit.clone(),
            };
            assert_eq!(prepare_leaves(&[hierarchy]).expect("prepare"), [expected]);
        }
    }

    #[test]
    fn counters_are_read_by_their_whole_name() {
        let text = "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n";
        assert_eq!(counter(text, "oom_kill "), 3);
        assert_eq!(counter(text, "oom_group_kill "), 0);
    }
}
