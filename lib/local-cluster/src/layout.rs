//! The layout of a local cluster: its nodes' names, addresses and users, and their data directories.

use std::fs::{DirBuilder, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bulkhead_client::{ClientError, Code};
use bulkhead_identity::key_file::ensure_private_dir;
use bulkhead_proto::limits;
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};

use crate::Driver;
use crate::loopback::group::ProcessGroup;
use crate::loopback::started::DevClusterProcesses;
use crate::netns::DevNetwork;

/// The default directory of a development cluster that the root user starts. Every user can traverse the parent
/// directory, because each manager runs as its own user.
const DEFAULT_ROOT_DIR: &str = "/var/lib/bulkhead-dev";
/// First UID for nodes: above regular accounts and below the UIDs of tasks.
const FIRST_UID: u32 = 0x6fff_f000;
/// The port of each worker's health check.
pub const HEALTH_PORT: u16 = 7445;
/// The number of low addresses that stay free for Docker, which gives them to the gateway and to other containers.
const DOCKER_ADDRESSES: u32 = 100;
/// The file that describes the cluster.
const CLUSTER_FILE: &str = "cluster.json";
/// The file with the simulated workers' join tokens, one per line. It is removed after they are used.
pub const TOKENS_FILE: &str = "tokens";
/// The marker file that is created once every simulated worker has connected to a manager.
pub const READY_FILE: &str = "ready";

/// The kind of a node in the local development cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DevNodeKind {
    Manager,
    Worker,
    Standby,
    /// One process that simulates many workers, which run no tasks.
    Simulated,
}

impl DevNodeKind {
    pub fn as_str(self) -> &'static str {
        match self {
            DevNodeKind::Manager => "manager",
            DevNodeKind::Worker => "worker",
            DevNodeKind::Standby => "standby",
            DevNodeKind::Simulated => "simulated",
        }
    }

    /// Returns the binary that the node's supervisor process starts.
    pub fn binary(self) -> &'static str {
        self.binaries()[0]
    }

    /// Returns the name of the binary that connects to the managers for this kind of development node.
    pub fn agent(self) -> &'static str {
        self.binaries()[usize::from(self == DevNodeKind::Worker)]
    }

    /// Returns the names of all binaries that a development node runs. The first one is the binary that
    /// spawns the others.
    pub fn binaries(self) -> &'static [&'static str] {
        match self {
            DevNodeKind::Manager | DevNodeKind::Standby => &["bulkhead-manager"],
            DevNodeKind::Worker => &["bulkhead-launcher", "bulkhead-worker", "bulkhead-proxy"],
            DevNodeKind::Simulated => &["bulkhead-simulated-worker"],
        }
    }
}

/// One node of the local development cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevNode {
    pub name: String,
    pub kind: DevNodeKind,
    pub address: Ipv4Addr,
    /// The UID of the manager or worker daemon.
    pub uid: u32,
}

impl DevNode {
    /// Returns the listen address of a manager.
    pub fn listen(&self) -> String {
        format!("{}:{}", self.address, limits::MANAGER_PORT)
    }
}

/// The description of a development cluster whose nodes all run on this machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevCluster {
    /// The name of the CLI context that `dev up` created.
    pub context: String,
    /// The parent cgroup of all nodes. `None` in rootless mode, and if the nodes are containers.
    pub group: Option<PathBuf>,
    /// The name of the Compose project, if the nodes are containers.
    pub compose_project: Option<String>,
    /// The network, if each node is in its own network namespace.
    pub network: Option<DevNetwork>,
    pub nodes: Vec<DevNode>,
    /// The number of simulated workers, all in one process.
    pub simulated: u16,
    /// The workers' `--send-logs` destination, if any.
    pub send_logs: Option<String>,
    /// The managers' `--send-audit` destination, if any.
    pub send_audit: Option<String>,
}

impl DevCluster {
    /// Assigns names, consecutive addresses and UIDs to the given number of nodes of each kind. `current_uid` is the
    /// user who starts the cluster.
    pub fn plan(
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
            compose_project: None,
            network: None,
            nodes: (1..).zip(kinds).map(node).collect(),
            simulated,
            send_logs: None,
            send_audit: None,
        }
    }

    /// Turns the planned nodes into containers of the Compose project with this name.
    pub fn place_in_containers(&mut self, project: String) {
        self.compose_project = Some(project);
        for node in &mut self.nodes {
            node.address = Ipv4Addr::from_bits(node.address.to_bits() + DOCKER_ADDRESSES);
        }
    }

    /// Returns the nodes of one kind.
    pub fn of(&self, kind: DevNodeKind) -> impl Iterator<Item = &DevNode> {
        self.nodes.iter().filter(move |node| node.kind == kind)
    }

    /// Returns the nodes that are not simulated. Each joins individually and has its own socket.
    pub fn real_nodes(&self) -> impl Iterator<Item = &DevNode> {
        self.nodes
            .iter()
            .filter(|node| node.kind != DevNodeKind::Simulated)
    }

    /// Returns whether a CLI context with these manager addresses belongs to this development cluster. The
    /// context's name alone is not enough. It may have been reused for another cluster, whose only administrator's
    /// key the context then holds.
    pub fn owns_context(&self, managers: &[String]) -> bool {
        self.of(DevNodeKind::Manager)
            .any(|manager| managers.contains(&manager.listen()))
    }

    /// Returns the node with this name.
    pub fn node(&self, name: &str) -> Result<&DevNode, ClientError> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            let reason = format!("node '{name}' does not exist");
            let help = format!("available nodes: {}", names.join(", "));
            ClientError::new(Code::NotFound, "local cluster", reason, help)
        })
    }

    /// Returns a one-line summary of the cluster.
    pub fn summary(&self) -> String {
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
pub fn default_dir() -> PathBuf {
    if nix::unistd::geteuid().is_root() {
        DEFAULT_ROOT_DIR.into()
    } else {
        bulkhead_client::environment::data_directory().join("bulkhead-dev")
    }
}

/// The directory of one local cluster.
#[derive(Debug, Clone)]
pub struct ClusterDir {
    root: PathBuf,
}

impl ClusterDir {
    /// Returns the cluster directory at this path, which need not exist.
    pub fn at(path: &Path) -> Result<Self, ClientError> {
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

    pub fn path(&self) -> &Path {
        &self.root
    }

    /// Returns a name for the cluster's cgroup or Compose project that is unique to this directory.
    pub fn unique_name(&self) -> String {
        format!("bulkhead-dev-{:016x}", self.path_hash())
    }

    pub(crate) fn path_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.root.hash(&mut hasher);
        hasher.finish()
    }

    /// Returns the process group of the whole cluster.
    pub fn group(&self, cluster: &DevCluster) -> ProcessGroup {
        match &cluster.group {
            Some(path) => ProcessGroup::Cgroup(path.clone()),
            None => ProcessGroup::Started(DevClusterProcesses {
                directory: self.root.clone(),
                node: None,
            }),
        }
    }

    /// Returns the process group of one node.
    pub fn group_of(&self, cluster: &DevCluster, node: &DevNode) -> ProcessGroup {
        match self.group(cluster) {
            ProcessGroup::Cgroup(path) => ProcessGroup::Cgroup(path.join(&node.name)),
            ProcessGroup::Started(all) => ProcessGroup::Started(DevClusterProcesses {
                node: Some(node.name.clone()),
                ..all
            }),
        }
    }

    /// Loads the cluster in this directory, if there is one.
    pub fn load(&self) -> Result<Option<DevCluster>, ClientError> {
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
    pub fn cluster(&self) -> Result<DevCluster, ClientError> {
        let help = "create one with 'bulkhead dev up', or choose another directory with --dir";
        let absent = || path_error(&self.root, Code::DevAbsent, "there is no local cluster", help);
        self.load()?.ok_or_else(absent)
    }

    /// Creates the cluster directory, which must be empty or absent, and the nodes' directories.
    pub fn create(&self, cluster: &DevCluster) -> Result<(), ClientError> {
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
        if cluster.compose_project.is_some() {
            return Ok(()); // the nodes' data is on Docker volumes
        }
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
    pub fn remove(&self) -> Result<(), ClientError> {
        std::fs::remove_dir_all(&self.root).map_err(|e| io_error(&self.root, &e))
    }

    fn node(&self, node: &DevNode) -> PathBuf {
        self.root.join(&node.name)
    }

    /// Returns the data directory of a node's daemon.
    pub fn data(&self, node: &DevNode) -> PathBuf {
        self.node(node).join("data")
    }

    /// Returns the path of the optional allowlist file, which lists the host resources that the workers'
    /// tasks may use.
    pub fn allowlist(&self) -> PathBuf {
        self.root.join("allowlist")
    }

    /// Returns the path of a node's log file.
    pub fn log(&self, node: &DevNode) -> PathBuf {
        self.node(node).join("log")
    }

    /// Returns the local socket of a node's manager or worker.
    pub fn socket(&self, node: &DevNode) -> PathBuf {
        match node.kind {
            DevNodeKind::Manager | DevNodeKind::Standby => self.data(node).join("manager.sock"),
            DevNodeKind::Worker => self.data(node).join("worker/worker.sock"),
            DevNodeKind::Simulated => self.data(node).join("none"),
        }
    }
}

/// Creates directories that other users can traverse but not list.
fn create_traversable_dir(path: &Path) -> Result<(), ClientError> {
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
pub fn set_owner(file: &File, uid: u32) -> std::io::Result<()> {
    if uid == nix::unistd::geteuid().as_raw() {
        Ok(())
    } else {
        std::os::unix::fs::fchown(file, Some(uid), Some(uid))
    }
}

/// Returns an error about a file or directory.
pub fn path_error(path: &Path, code: Code, reason: impl ToString, help: &str) -> ClientError {
    ClientError::new(code, path.display().to_string(), reason.to_string(), help)
}

pub fn io_error(path: &Path, e: &std::io::Error) -> ClientError {
    let help = "check the directory's owner, mode and free space, or choose another one with --dir";
    path_error(path, Code::DevFailed, e, help)
}

/// Parses the first three octets of a loopback or private network, such as 127.77.0.
pub fn subnet(text: &str) -> Result<[u8; 3], String> {
    let parts: Result<Vec<u8>, _> = text.split('.').map(str::parse).collect();
    match parts.as_deref() {
        Ok(&[127, b, c]) if (b, c) != (0, 0) => Ok([127, b, c]),
        Ok(&[a, b, c]) if Ipv4Addr::new(a, b, c, 0).is_private() => Ok([a, b, c]),
        _ => Err(
            "expected the first three octets of a loopback or private network, for example 127.77.0"
                .to_owned(),
        ),
    }
}

/// Returns the `requested` network if it suits `driver`, or the driver's default.
pub fn subnet_for(driver: Driver, requested: Option<[u8; 3]>) -> Result<[u8; 3], ClientError> {
    let (default, kind) = match driver {
        Driver::Loopback => ([127, 77, 0], "loopback"),
        Driver::Netns => ([10, 87, 0], "private"),
        Driver::Compose => ([10, 86, 0], "private"),
    };
    let chosen = requested.unwrap_or(default);
    if (chosen[0] == 127) == (default[0] == 127) {
        return Ok(chosen);
    }
    let [a, b, c] = default;
    let reason = format!("this driver needs a {kind} network");
    let help = format!("set --subnet or BULKHEAD_DEV_SUBNET to a network like {a}.{b}.{c}");
    Err(ClientError::new(Code::BadField, "--subnet", reason, help))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::egress::SERVICE_NETWORK;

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
    fn default_subnets_are_outside_the_network_that_tasks_reserve() {
        for driver in [Driver::Netns, Driver::Compose] {
            let [a, b, c] = subnet_for(driver, None).expect("the default suits the driver");
            let node = Ipv4Addr::new(a, b, c, 1);
            assert!(!SERVICE_NETWORK.matches_address(node), "{driver:?}");
        }
    }

    #[test]
    fn dev_cluster_accepts_only_local_subnets_that_suit_its_driver() {
        for (driver, text, expected) in [
            (Driver::Loopback, "127.9.1", Ok([127, 9, 1])),
            (Driver::Loopback, "10.0.0", Err(Code::BadField)),
            (Driver::Compose, "10.0.0", Ok([10, 0, 0])),
            (Driver::Compose, "127.77.0", Err(Code::BadField)),
        ] {
            let chosen = subnet_for(driver, Some(subnet(text).expect(text)));
            assert_eq!(chosen.map_err(|e| e.code()), expected, "{driver:?} {text}");
        }
        for bad in [
            "127.0.0",
            "192.0.2",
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
