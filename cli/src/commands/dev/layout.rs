//! The layout of a local cluster: its nodes' names, addresses and users, and their data directories.

use std::fs::{DirBuilder, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bulkhead_identity::key_file::ensure_private_dir;
use bulkhead_proto::limits;
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};

use super::group::ProcessGroup;
use super::started::DevClusterProcesses;
use crate::error::{CliError, Code};

/// The default directory of a development cluster that the root user starts. Every user can traverse the parent
/// directory, because each manager runs as its own user.
const DEFAULT_ROOT_DIR: &str = "/var/lib/bulkhead-dev";
/// First UID for nodes: above regular accounts and below the UIDs of tasks.
const FIRST_UID: u32 = 0x6fff_f000;
/// The file that describes the cluster.
const CLUSTER_FILE: &str = "cluster.json";
/// The file with the simulated workers' join tokens, one per line. It is removed after they are used.
pub(super) const TOKENS_FILE: &str = "tokens";
/// The marker file that is created once every simulated worker has connected to a manager.
pub(super) const READY_FILE: &str = "ready";

/// The kind of a node in the local development cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum DevNodeKind {
    Manager,
    Worker,
    Standby,
    /// One process that simulates many workers, which run no tasks.
    Simulated,
}

impl DevNodeKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            DevNodeKind::Manager => "manager",
            DevNodeKind::Worker => "worker",
            DevNodeKind::Standby => "standby",
            DevNodeKind::Simulated => "simulated",
        }
    }

    /// Returns the binary that the node's supervisor process starts.
    pub(super) fn binary(self) -> &'static str {
        self.binaries()[0]
    }

    /// Returns the name of the binary that connects to the managers for this kind of development node.
    pub(super) fn agent(self) -> &'static str {
        self.binaries()[usize::from(self == DevNodeKind::Worker)]
    }

    /// Returns the names of all binaries that a development node runs. The first one is the binary that
    /// spawns the others.
    pub(super) fn binaries(self) -> &'static [&'static str] {
        match self {
            DevNodeKind::Manager | DevNodeKind::Standby => &["bulkhead-manager"],
            DevNodeKind::Worker => &["bulkhead-launcher", "bulkhead-worker", "bulkhead-proxy"],
            DevNodeKind::Simulated => &["bulkhead-simulated-worker"],
        }
    }
}

/// One node of the local development cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DevNode {
    pub(super) name: String,
    pub(super) kind: DevNodeKind,
    pub(super) address: Ipv4Addr,
    /// The UID of the manager or worker daemon.
    pub(super) uid: u32,
}

impl DevNode {
    /// Returns the listen address of a manager.
    pub(super) fn listen(&self) -> String {
        format!("{}:{}", self.address, limits::MANAGER_PORT)
    }
}

/// The description of a development cluster whose nodes all run on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DevCluster {
    /// The name of the CLI context that `dev up` created.
    pub(super) context: String,
    /// The parent cgroup of all nodes. `None` in rootless mode.
    pub(super) group: Option<PathBuf>,
    pub(super) nodes: Vec<DevNode>,
    /// The number of simulated workers, all in one process.
    pub(super) simulated: u16,
    /// The workers' `--send-logs` destination, if any.
    pub(super) send_logs: Option<String>,
    /// The managers' `--send-audit` destination, if any.
    pub(super) send_audit: Option<String>,
}

impl DevCluster {
    /// Assigns names, consecutive addresses and UIDs to the given number of nodes of each kind. `current_uid` is the
    /// user who starts the cluster.
    pub(super) fn plan(
        counts: [(DevNodeKind, u8); 3],
        simulated: u16,
        subnet: [u8; 3],
        context: String,
        group: Option<PathBuf>,
        current_uid: nix::unistd::Uid,
    ) -> DevCluster {
        let kinds = counts
            .into_iter()
            .flat_map(|(kind, count)| (1..=count).map(move |n| (kind, n)));
        let kinds = kinds.chain((simulated > 0).then_some((DevNodeKind::Simulated, 1)));
        let node = |(index, (kind, n)): (u8, (DevNodeKind, u8))| DevNode {
            name: match kind {
                DevNodeKind::Simulated => kind.as_str().to_owned(),
                _ => format!("{}-{n}", kind.as_str()),
            },
            kind,
            address: Ipv4Addr::new(subnet[0], subnet[1], subnet[2], index),
            // In rootless mode, managers run as the current user, and workers as users in their launcher's
            // namespace.
            uid: match kind {
                DevNodeKind::Manager | DevNodeKind::Standby | DevNodeKind::Simulated
                    if !current_uid.is_root() =>
                {
                    current_uid.as_raw()
                }
                _ => FIRST_UID + u32::from(index),
            },
        };
        DevCluster {
            context,
            group,
            nodes: (1..).zip(kinds).map(node).collect(),
            simulated,
            send_logs: None,
            send_audit: None,
        }
    }

    pub(super) fn of(&self, kind: DevNodeKind) -> impl Iterator<Item = &DevNode> {
        self.nodes.iter().filter(move |node| node.kind == kind)
    }

    /// Returns the nodes that are not simulated. Each joins individually and has its own socket.
    pub(super) fn real_nodes(&self) -> impl Iterator<Item = &DevNode> {
        self.nodes
            .iter()
            .filter(|node| node.kind != DevNodeKind::Simulated)
    }

    /// Returns whether a CLI context with these manager addresses belongs to this development cluster. The
    /// context's name alone is not enough. It may have been reused for another cluster, whose only administrator's
    /// key the context then holds.
    pub(super) fn owns_context(&self, managers: &[String]) -> bool {
        self.of(DevNodeKind::Manager)
            .any(|manager| managers.contains(&manager.listen()))
    }

    /// Returns the node with this name.
    pub(super) fn node(&self, name: &str) -> Result<&DevNode, CliError> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            let reason = format!("node '{name}' does not exist");
            let help = format!("available nodes: {}", names.join(", "));
            CliError::new(Code::NotFound, "local cluster", reason, help)
        })
    }

    /// Returns a one-line summary of the cluster.
    pub(super) fn summary(&self) -> String {
        let count = |count: usize, what: &str| match count {
            1 => format!("1 {what}"),
            more => format!("{more} {what}s"),
        };
        let of = |kind: DevNodeKind| count(self.of(kind).count(), kind.as_str());
        let mut summary = format!("{} and {}", of(DevNodeKind::Manager), of(DevNodeKind::Worker));
        if self.of(DevNodeKind::Standby).next().is_some() {
            summary += &format!(", {}", of(DevNodeKind::Standby));
        }
        if self.simulated > 0 {
            summary += &format!(", {}", count(self.simulated.into(), "simulated worker"));
        }
        let ends = [self.nodes.first(), self.nodes.last()].into_iter().flatten();
        let ends: Vec<String> = ends.map(|node| node.address.to_string()).collect();
        format!("{summary} at {}", ends.join(" to "))
    }
}

/// Returns the default directory of the local cluster.
pub(super) fn default_dir() -> PathBuf {
    if nix::unistd::geteuid().is_root() {
        DEFAULT_ROOT_DIR.into()
    } else {
        bulkhead_client::environment::data_directory().join("bulkhead-dev")
    }
}

/// The directory of one local cluster.
#[derive(Debug, Clone)]
pub(super) struct ClusterDir {
    root: PathBuf,
}

impl ClusterDir {
    /// Returns the cluster directory at this path, which need not exist.
    pub(super) fn at(path: &Path) -> Result<Self, CliError> {
        // Make the path absolute, because the units and daemons run in another working directory.
        let root = std::path::absolute(path).map_err(|e| io_error(path, &e))?;
        // A socket path is limited to 107 characters. A worker's socket has the longest path.
        let longest = root.join("manager-250/data/worker/worker.sock");
        if longest.as_os_str().len() > 107 {
            let reason = "the path is too long for the Unix sockets in this directory";
            return Err(path_error(
                &root,
                Code::BadField,
                reason,
                "choose a shorter path with --dir",
            ));
        }
        Ok(Self { root })
    }

    pub(super) fn path(&self) -> &Path {
        &self.root
    }

    /// Returns the process group of the whole cluster.
    pub(super) fn group(&self, cluster: &DevCluster) -> ProcessGroup {
        match &cluster.group {
            Some(path) => ProcessGroup::Cgroup(path.clone()),
            None => ProcessGroup::Started(DevClusterProcesses {
                directory: self.root.clone(),
                node: None,
            }),
        }
    }

    /// Returns the process group of one node.
    pub(super) fn group_of(&self, cluster: &DevCluster, node: &DevNode) -> ProcessGroup {
        match self.group(cluster) {
            ProcessGroup::Cgroup(path) => ProcessGroup::Cgroup(path.join(&node.name)),
            ProcessGroup::Started(all) => ProcessGroup::Started(DevClusterProcesses {
                node: Some(node.name.clone()),
                ..all
            }),
        }
    }

    /// Loads the cluster in this directory, if there is one.
    pub(super) fn load(&self) -> Result<Option<DevCluster>, CliError> {
        let path = self.root.join(CLUSTER_FILE);
        let read = std::fs::metadata(&path).and_then(|file| Ok((file.uid(), std::fs::read(&path)?)));
        let (owner, text) = match read {
            Ok(read) => read,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io_error(&path, &e)),
        };
        // The file names a cgroup that 'kill' and 'down' kill, so trust it only if the current user owns it.
        if owner != nix::unistd::geteuid().as_raw() {
            let reason = format!("this local cluster belongs to user {owner}");
            let help = "run the command as that user, or choose another directory with --dir";
            return Err(path_error(&path, Code::DevPrivilege, reason, help));
        }
        let help = "the file was not written by bulkhead; move it elsewhere";
        let parsed = serde_json::from_slice(&text).map_err(|e| path_error(&path, Code::Unreadable, e, help));
        parsed.map(Some)
    }

    /// Loads the cluster in this directory, and fails if there is none.
    pub(super) fn cluster(&self) -> Result<DevCluster, CliError> {
        let help = "create one with 'bulkhead dev up', or choose another directory with --dir";
        let absent = || path_error(&self.root, Code::DevAbsent, "there is no local cluster", help);
        self.load()?.ok_or_else(absent)
    }

    /// Creates the cluster directory, which must be empty or absent, and the nodes' directories.
    pub(super) fn create(&self, cluster: &DevCluster) -> Result<(), CliError> {
        create_traversable_dir(&self.root)?;
        ensure_private_dir(&self.root).map_err(|e| io_error(&self.root, &e))?;
        let mut entries = std::fs::read_dir(&self.root).map_err(|e| io_error(&self.root, &e))?;
        if entries.next().is_some() {
            let reason = "the directory is not empty and does not contain a local cluster";
            let help = "choose an empty or nonexistent directory with --dir";
            return Err(path_error(&self.root, Code::Unwritable, reason, help));
        }
        // Write the description first, so that 'down' can clean up a partially created cluster.
        let text = serde_json::to_vec_pretty(cluster).map_err(|e| io_error(&self.root, &e.into()))?;
        let path = self.root.join(CLUSTER_FILE);
        std::fs::write(&path, text).map_err(|e| io_error(&path, &e))?;
        for node in &cluster.nodes {
            create_traversable_dir(&self.node(node))?;
            let data = self.data(node);
            match node.kind {
                DevNodeKind::Worker => create_traversable_dir(&data)?, // owned by the launcher, which creates the worker's directory
                DevNodeKind::Manager | DevNodeKind::Standby | DevNodeKind::Simulated => {
                    create_private_dir(&data, node.uid).map_err(|e| io_error(&data, &e))?;
                }
            }
        }
        Ok(())
    }

    /// Removes the directory and all its contents.
    pub(super) fn remove(&self) -> Result<(), CliError> {
        std::fs::remove_dir_all(&self.root).map_err(|e| io_error(&self.root, &e))
    }

    fn node(&self, node: &DevNode) -> PathBuf {
        self.root.join(&node.name)
    }

    /// Returns the data directory of a node's daemon.
    pub(super) fn data(&self, node: &DevNode) -> PathBuf {
        self.node(node).join("data")
    }

    /// Returns the path of the optional allowlist file, which lists the host resources that the workers'
    /// tasks may use.
    pub(super) fn allowlist(&self) -> PathBuf {
        self.root.join("allowlist")
    }

    /// Returns the path of a node's log file.
    pub(super) fn log(&self, node: &DevNode) -> PathBuf {
        self.node(node).join("log")
    }

    /// Returns the local socket of a node's manager or worker.
    pub(super) fn socket(&self, node: &DevNode) -> PathBuf {
        match node.kind {
            DevNodeKind::Manager | DevNodeKind::Standby => self.data(node).join("manager.sock"),
            DevNodeKind::Worker => self.data(node).join("worker/worker.sock"),
            DevNodeKind::Simulated => self.data(node).join("none"),
        }
    }
}

/// Creates directories that other users can traverse but not list.
fn create_traversable_dir(path: &Path) -> Result<(), CliError> {
    let created = DirBuilder::new().recursive(true).mode(0o711).create(path);
    created.map_err(|e| io_error(path, &e))
}

/// Creates a directory that only the user `uid` can access. The directory is created with a private mode, and
/// its owner is then changed through a file descriptor.
fn create_private_dir(path: &Path, uid: u32) -> std::io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)?;
    let itself = (OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW).bits();
    set_owner(&File::options().read(true).custom_flags(itself).open(path)?, uid)
}

/// Changes the owner of an open file or directory to `uid`.
pub(super) fn set_owner(file: &File, uid: u32) -> std::io::Result<()> {
    if uid == nix::unistd::geteuid().as_raw() {
        Ok(())
    } else {
        std::os::unix::fs::fchown(file, Some(uid), Some(uid))
    }
}

/// Returns an error about a file or directory.
pub(super) fn path_error(path: &Path, code: Code, reason: impl ToString, help: &str) -> CliError {
    CliError::new(code, path.display().to_string(), reason.to_string(), help)
}

pub(super) fn io_error(path: &Path, e: &std::io::Error) -> CliError {
    let help = "check the directory's owner, mode and free space, or choose another one with --dir";
    path_error(path, Code::DevFailed, e, help)
}

/// Parses the first three octets of a loopback network, such as 127.77.0.
pub(super) fn subnet(text: &str) -> Result<[u8; 3], String> {
    let parts: Result<Vec<u8>, _> = text.split('.').map(str::parse).collect();
    match parts.as_deref() {
        Ok(&[127, b, c]) if (b, c) != (0, 0) => Ok([127, b, c]),
        _ => Err("expected the first three octets of a loopback network, for example 127.77.0".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(managers: u8, workers: u8) -> DevCluster {
        let counts = [
            (DevNodeKind::Manager, managers),
            (DevNodeKind::Worker, workers),
            (DevNodeKind::Standby, 0),
        ];
        let root = nix::unistd::ROOT;
        DevCluster::plan(counts, 0, [127, 77, 0], "dev".into(), Some("/g".into()), root)
    }

    #[test]
    fn dev_cluster_nodes_get_distinct_names_addresses_and_uids() {
        let cluster = plan(3, 2);
        let shown: Vec<String> = cluster
            .nodes
            .iter()
            .map(|n| format!("{} {}", n.name, n.address))
            .collect();
        assert_eq!(
            shown,
            [
                "manager-1 127.77.0.1",
                "manager-2 127.77.0.2",
                "manager-3 127.77.0.3",
                "worker-1 127.77.0.4",
                "worker-2 127.77.0.5"
            ]
        );
        let mut uids: Vec<u32> = cluster.nodes.iter().map(|n| n.uid).collect();
        uids.dedup();
        assert_eq!(uids.len(), 5);
        assert_eq!(
            cluster.summary(),
            "3 managers and 2 workers at 127.77.0.1 to 127.77.0.5"
        );
        assert!(cluster.owns_context(&["127.77.0.2:7443".into()]));
        for other in [
            vec![],
            vec!["127.77.0.4:7443".into()],
            vec!["10.0.0.1:7443".into()],
        ] {
            assert!(!cluster.owns_context(&other), "{other:?}");
        }
        assert_eq!(
            cluster.node("worker-9").map_err(|e| e.code()),
            Err(Code::NotFound)
        );
    }

    #[test]
    fn dev_cluster_accepts_only_loopback_subnets() {
        assert_eq!(subnet("127.77.0"), Ok([127, 77, 0]));
        for bad in [
            "127.0.0",
            "10.0.0",
            "127.1",
            "127.1.2.3",
            "127.1.x",
            "",
            "127.1.256",
        ] {
            assert!(subnet(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn dev_cluster_can_be_reloaded_from_its_directory_but_not_from_an_unrelated_one() {
        let temp = tempfile::tempdir().expect("a directory");
        let directory = ClusterDir::at(&temp.path().join("dev")).expect("short enough");
        assert_eq!(directory.cluster().map_err(|e| e.code()), Err(Code::DevAbsent));
        let uid = nix::unistd::geteuid().as_raw();
        let mut cluster = plan(1, 1);
        cluster.nodes.iter_mut().for_each(|node| node.uid = uid);
        directory.create(&cluster).expect("the directory is created");
        assert_eq!(directory.load(), Ok(Some(cluster.clone())));
        if uid == 0 {
            let file = directory.path().join(CLUSTER_FILE);
            std::os::unix::fs::chown(&file, Some(65_534), None).expect("root can change the owner");
            assert_eq!(directory.load().map_err(|e| e.code()), Err(Code::DevPrivilege));
        }
        directory.remove().expect("the directory is removable");

        std::fs::create_dir(directory.path()).expect("a directory");
        std::fs::write(directory.path().join("thesis"), "x").expect("the file is writable");
        assert_eq!(
            directory.create(&cluster).map_err(|e| e.code()),
            Err(Code::Unwritable)
        );
        let long = temp.path().join("x".repeat(90));
        assert_eq!(
            ClusterDir::at(&long).map(|_| ()).map_err(|e| e.code()),
            Err(Code::BadField)
        );
    }
}
