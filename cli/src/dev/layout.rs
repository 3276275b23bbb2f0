//! The layout of a local cluster: its nodes' names, addresses and users, and the folders that hold their data.

use std::fs::{DirBuilder, File};
use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bulkhead_identity::store::own_folder;
use bulkhead_proto::limits;
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};

use super::group::Group;
use super::started::Started;
use crate::refusal::{Code, Refusal};

/// Root's, below a folder that every user may pass: managers are users of their own.
const FOLDER: &str = "/var/lib/bulkhead-dev";
/// Users of nodes: above accounts, below the users of tasks.
const FIRST_UID: u32 = 0x6fff_f000;
/// The file that says what the cluster is made of.
const CLUSTER: &str = "cluster.json";

/// What a node is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Manager,
    Worker,
    Standby,
    /// One program that is many workers, on which nothing runs.
    Simulated,
}

impl Kind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Kind::Manager => "manager",
            Kind::Worker => "worker",
            Kind::Standby => "standby",
            Kind::Simulated => "simulated",
        }
    }

    /// The program that the unit starts.
    pub(super) fn program(self) -> &'static str {
        self.programs()[0]
    }

    /// The program that speaks with the cluster.
    pub(super) fn agent(self) -> &'static str {
        self.programs()[usize::from(self == Kind::Worker)]
    }

    /// All that a node runs, the one that starts the others first.
    pub(super) fn programs(self) -> &'static [&'static str] {
        match self {
            Kind::Manager | Kind::Standby => &["bulkhead-manager"],
            Kind::Worker => &["bulkhead-launcher", "bulkhead-worker", "bulkhead-proxy"],
            Kind::Simulated => &["bulkhead"],
        }
    }
}

/// One node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) address: Ipv4Addr,
    /// The user of the manager or worker program.
    pub(super) uid: u32,
}

impl Node {
    /// Where a manager listens.
    pub(super) fn listen(&self) -> String {
        format!("{}:{}", self.address, limits::MANAGER_PORT)
    }
}

/// What the cluster is made of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cluster {
    /// The context that `up` made.
    pub(super) context: String,
    /// The control group of all nodes; a plain user has none.
    pub(super) group: Option<PathBuf>,
    pub(super) nodes: Vec<Node>,
    /// Workers on which nothing runs, all of one program.
    pub(super) simulated: u16,
    /// Where the workers send logs; nothing: nowhere.
    pub(super) send_logs: Option<String>,
}

impl Cluster {
    /// Names, addresses and users for so many nodes of each kind, one address after the other.
    pub(super) fn plan(
        counts: [(Kind, u8); 3],
        simulated: u16,
        subnet: [u8; 3],
        context: String,
        group: Option<PathBuf>,
    ) -> Cluster {
        let kinds = counts
            .into_iter()
            .flat_map(|(kind, count)| (1..=count).map(move |n| (kind, n)));
        let kinds = kinds.chain((simulated > 0).then_some((Kind::Simulated, 1)));
        let own = nix::unistd::geteuid();
        let node = |(place, (kind, n)): (u8, (Kind, u8))| Node {
            name: match kind {
                Kind::Simulated => kind.as_str().to_owned(),
                _ => format!("{}-{n}", kind.as_str()),
            },
            kind,
            address: Ipv4Addr::new(subnet[0], subnet[1], subnet[2], place),
            // A plain user's managers are that user; its workers are users of their launcher's namespace.
            uid: match kind {
                Kind::Manager | Kind::Standby | Kind::Simulated if !own.is_root() => own.as_raw(),
                _ => FIRST_UID + u32::from(place),
            },
        };
        Cluster {
            context,
            group,
            nodes: (1..).zip(kinds).map(node).collect(),
            simulated,
            send_logs: None,
        }
    }

    pub(super) fn of(&self, kind: Kind) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(move |node| node.kind == kind)
    }

    /// Everybody who joins by itself, and answers on a socket of its own.
    pub(super) fn single(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.kind != Kind::Simulated)
    }

    /// Whether a context with these managers is this cluster's: its name may be another cluster's by now, and its key
    /// the only one.
    pub(super) fn is_of(&self, managers: &[String]) -> bool {
        let mut own = self.of(Kind::Manager);
        own.any(|manager| managers.contains(&manager.listen()))
    }

    /// The node of this name.
    pub(super) fn node(&self, name: &str) -> Result<&Node, Refusal> {
        self.nodes.iter().find(|node| node.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
            let why = format!("there is no node '{name}'");
            let help = format!("there are: {}", names.join(", "));
            Refusal::new(Code::NotFound, "local cluster", why, help)
        })
    }

    /// The cluster in a few words.
    pub(super) fn summary(&self) -> String {
        let count = |count: usize, what: &str| match count {
            1 => format!("1 {what}"),
            more => format!("{more} {what}s"),
        };
        let of = |kind: Kind| count(self.of(kind).count(), kind.as_str());
        let mut summary = format!("{} and {}", of(Kind::Manager), of(Kind::Worker));
        if self.of(Kind::Standby).next().is_some() {
            summary += &format!(", {}", of(Kind::Standby));
        }
        if self.simulated > 0 {
            summary += &format!(", {}", count(self.simulated.into(), "simulated worker"));
        }
        let ends = [self.nodes.first(), self.nodes.last()].into_iter().flatten();
        let ends: Vec<String> = ends.map(|node| node.address.to_string()).collect();
        format!("{summary} at {}", ends.join(" to "))
    }
}

/// The folder of the local cluster that is meant where none is named.
pub(super) fn usual_folder() -> PathBuf {
    match nix::unistd::geteuid().is_root() {
        true => FOLDER.into(),
        false => crate::environment::data_folder().join("bulkhead-dev"),
    }
}

/// The folder of one local cluster.
#[derive(Debug, Clone)]
pub(super) struct Folder {
    root: PathBuf,
}

impl Folder {
    /// The folder at this path, which need not exist.
    pub(super) fn at(path: &Path) -> Result<Self, Refusal> {
        // A unit and its programs run in another working folder, and socket names are short.
        let root = std::path::absolute(path).map_err(|e| unusable(path, &e))?;
        // A socket's whole path has 107 characters; the longest name below the folder is a worker's.
        let longest = root.join("manager-250/data/worker/worker.sock");
        if longest.as_os_str().len() > 107 {
            let why = "this path is too long for the sockets below it";
            return Err(about(
                &root,
                Code::BadField,
                why,
                "name a shorter folder with --dir",
            ));
        }
        Ok(Self { root })
    }

    pub(super) fn path(&self) -> &Path {
        &self.root
    }

    /// What runs of a cluster that is kept here.
    pub(super) fn group(&self, cluster: &Cluster) -> Group {
        match &cluster.group {
            Some(path) => Group::Control(path.clone()),
            None => Group::Started(Started {
                folder: self.root.clone(),
                node: None,
            }),
        }
    }

    /// What runs of one of its nodes.
    pub(super) fn group_of(&self, cluster: &Cluster, node: &Node) -> Group {
        match self.group(cluster) {
            Group::Control(path) => Group::Control(path.join(&node.name)),
            Group::Started(all) => Group::Started(Started {
                node: Some(node.name.clone()),
                ..all
            }),
        }
    }

    /// The cluster that is kept here, if there is one.
    pub(super) fn load(&self) -> Result<Option<Cluster>, Refusal> {
        let path = self.root.join(CLUSTER);
        let read = std::fs::metadata(&path).and_then(|file| Ok((file.uid(), std::fs::read(&path)?)));
        let (owner, text) = match read {
            Ok(read) => read,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(unusable(&path, &e)),
        };
        // It names a control group that 'kill' and 'down' kill: only its maker's word counts.
        if owner != nix::unistd::geteuid().as_raw() {
            let reason = format!("the local cluster here is user {owner}'s");
            let help = "run this as that user, or name another folder with --dir";
            return Err(about(&path, Code::DevPrivilege, reason, help));
        }
        let help = "it was not written by this program; move it away";
        let parsed = serde_json::from_slice(&text).map_err(|e| about(&path, Code::Unreadable, e, help));
        parsed.map(Some)
    }

    /// The cluster that is kept here.
    pub(super) fn cluster(&self) -> Result<Cluster, Refusal> {
        let help = "'bulkhead dev up' makes one; --dir names another folder";
        let absent = || about(&self.root, Code::DevAbsent, "there is no local cluster", help);
        self.load()?.ok_or_else(absent)
    }

    /// Makes the folder, which must be empty or absent, and its nodes' folders.
    pub(super) fn create(&self, cluster: &Cluster) -> Result<(), Refusal> {
        make(&self.root)?;
        own_folder(&self.root).map_err(|e| unusable(&self.root, &e))?;
        let mut entries = std::fs::read_dir(&self.root).map_err(|e| unusable(&self.root, &e))?;
        if entries.next().is_some() {
            let why = "it is not empty, and holds no local cluster";
            let help = "name an empty folder, or one that is not there, with --dir";
            return Err(about(&self.root, Code::Unwritable, why, help));
        }
        // First, so that 'down' finds whatever was begun.
        let text = serde_json::to_vec_pretty(cluster).map_err(|e| unusable(&self.root, &e.into()))?;
        let path = self.root.join(CLUSTER);
        std::fs::write(&path, text).map_err(|e| unusable(&path, &e))?;
        for node in &cluster.nodes {
            make(&self.node(node))?;
            let data = self.data(node);
            match node.kind {
                Kind::Worker => make(&data)?, // the launcher's, which makes the worker's own
                Kind::Manager | Kind::Standby | Kind::Simulated => {
                    make_for(&data, node.uid).map_err(|e| unusable(&data, &e))?;
                }
            }
        }
        Ok(())
    }

    /// Removes everything.
    pub(super) fn remove(&self) -> Result<(), Refusal> {
        std::fs::remove_dir_all(&self.root).map_err(|e| unusable(&self.root, &e))
    }

    fn node(&self, node: &Node) -> PathBuf {
        self.root.join(&node.name)
    }

    /// The data folder of a node's program.
    pub(super) fn data(&self, node: &Node) -> PathBuf {
        self.node(node).join("data")
    }

    /// What workers offer of this machine, if that was said.
    pub(super) fn offers(&self) -> PathBuf {
        self.root.join("offers")
    }

    /// What a node's programs log.
    pub(super) fn log(&self, node: &Node) -> PathBuf {
        self.node(node).join("log")
    }

    /// The local socket of a node's manager or worker program.
    pub(super) fn socket(&self, node: &Node) -> PathBuf {
        match node.kind {
            Kind::Manager | Kind::Standby => self.data(node).join("manager.sock"),
            Kind::Worker => self.data(node).join("worker/worker.sock"),
            Kind::Simulated => self.data(node).join("none"),
        }
    }
}

/// Folders that others may pass and nobody else may list.
fn make(path: &Path) -> Result<(), Refusal> {
    let made = DirBuilder::new().recursive(true).mode(0o711).create(path);
    made.map_err(|e| unusable(path, &e))
}

/// A folder of one user alone: closed from the first instant, and given away by its descriptor.
fn make_for(path: &Path, uid: u32) -> std::io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)?;
    let itself = (OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW).bits();
    give(&File::options().read(true).custom_flags(itself).open(path)?, uid)
}

/// Makes an open file or folder this user's.
pub(super) fn give(file: &File, uid: u32) -> std::io::Result<()> {
    match uid == nix::unistd::geteuid().as_raw() {
        true => Ok(()),
        false => std::os::unix::fs::fchown(file, Some(uid), Some(uid)),
    }
}

/// A refusal that concerns a file or folder.
pub(super) fn about(path: &Path, code: Code, why: impl ToString, help: &str) -> Refusal {
    Refusal::new(code, path.display().to_string(), why.to_string(), help)
}

pub(super) fn unusable(path: &Path, e: &std::io::Error) -> Refusal {
    let help = "check the folder's owner, mode and free space; --dir names another one";
    about(path, Code::DevFailed, e, help)
}

/// Three numbers of a loopback network, like 127.77.0.
pub(super) fn subnet(text: &str) -> Result<[u8; 3], String> {
    let parts: Result<Vec<u8>, _> = text.split('.').map(str::parse).collect();
    match parts.as_deref() {
        Ok(&[127, b, c]) if (b, c) != (0, 0) => Ok([127, b, c]),
        _ => Err("write three numbers of the loopback network, like 127.77.0".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(managers: u8, workers: u8) -> Cluster {
        let counts = [
            (Kind::Manager, managers),
            (Kind::Worker, workers),
            (Kind::Standby, 0),
        ];
        Cluster::plan(counts, 0, [127, 77, 0], "dev".into(), Some("/g".into()))
    }

    #[test]
    fn nodes_are_numbered_and_differ_in_address_and_user() {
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
        assert!(cluster.is_of(&["127.77.0.2:7443".into()]));
        for other in [
            vec![],
            vec!["127.77.0.4:7443".into()],
            vec!["10.0.0.1:7443".into()],
        ] {
            assert!(!cluster.is_of(&other), "{other:?}");
        }
        assert_eq!(
            cluster.node("worker-9").map_err(|e| e.code()),
            Err(Code::NotFound)
        );
    }

    #[test]
    fn only_loopback_networks_are_taken() {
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
    fn a_folder_is_made_whole_found_again_and_never_taken_from_others() {
        let place = tempfile::tempdir().expect("a folder");
        let folder = Folder::at(&place.path().join("dev")).expect("short enough");
        assert_eq!(folder.cluster().map_err(|e| e.code()), Err(Code::DevAbsent));
        let uid = nix::unistd::geteuid().as_raw();
        let mut cluster = plan(1, 1);
        cluster.nodes.iter_mut().for_each(|node| node.uid = uid);
        folder.create(&cluster).expect("made");
        assert_eq!(folder.load(), Ok(Some(cluster.clone())));
        if uid == 0 {
            let file = folder.path().join(CLUSTER);
            std::os::unix::fs::chown(&file, Some(65_534), None).expect("root may");
            assert_eq!(folder.load().map_err(|e| e.code()), Err(Code::DevPrivilege));
        }
        folder.remove().expect("ours");

        std::fs::create_dir(folder.path()).expect("a folder");
        std::fs::write(folder.path().join("thesis"), "x").expect("written");
        assert_eq!(
            folder.create(&cluster).map_err(|e| e.code()),
            Err(Code::Unwritable)
        );
        let long = place.path().join("x".repeat(90));
        assert_eq!(
            Folder::at(&long).map(|_| ()).map_err(|e| e.code()),
            Err(Code::BadField)
        );
    }
}
