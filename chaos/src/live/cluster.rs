//! The cluster that a campaign breaks. What differs between programs in namespaces, containers and a context is here, so that the
//! driver treats all of them alike.

use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use bulkhead_lab::client::{Control, Managers, Operator};
use bulkhead_lab::namespace::{Namespace, OWN_ADDRESS};
use bulkhead_lab::{Lab, PORT, Place, groups_of, send, system, tool};
use bulkhead_proto::wire::Role;
use nix::sys::signal::Signal;
use serde::Serialize;

use super::compose::{self, Compose};
use super::dev::{self, Dev};
use super::fault::{Does, Fault};
use super::journal::{Journal, Undo};
use super::scenario::Nodes;

/// A node, as the driver knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Node {
    /// Its name in the cluster.
    pub(super) name: String,
    /// Whether it is a manager; else it is a worker.
    pub(super) manager: bool,
    /// Its address in the cluster's network.
    pub(super) address: Ipv4Addr,
}

/// Where a cluster is, and how it is made if it is not there.
#[derive(Debug)]
pub(crate) enum Ground {
    /// Programs of this machine, each node in namespaces of its own.
    Namespaces { place: Place, nodes: Nodes },
    /// Containers of docker-compose.
    Compose {
        /// The compose file.
        file: PathBuf,
        /// A project that runs; nothing: one is made, and removed.
        project: Option<String>,
    },
    /// A cluster that is there, made with `--lab`, by the name of a context.
    Context {
        /// The context's folder.
        folder: PathBuf,
        /// The command line's program.
        program: PathBuf,
    },
}

impl Ground {
    /// Whether a fault can be done to such a cluster at all.
    pub(crate) fn can(&self, fault: Fault) -> bool {
        match self {
            Self::Namespaces { .. } => true,
            Self::Compose { .. } => !fault.fills_disk(),
            // All its nodes are on one network of this machine, or on others' machines; a service manager is there.
            Self::Context { .. } => match fault.does {
                Does::Stops | Does::Unplugs | Does::FillsDisk | Does::Cuts(_) | Does::Harms(_) => false,
                Does::Kills | Does::LosesStore | Does::KillsAgent | Does::Pauses | Does::Starves => true,
                Does::SetsClock(_) | Does::TakesDescriptors | Does::RotatesRoot | Does::Drains => true,
            },
        }
    }

    /// Whether the cluster is made for this run, and removed after it.
    pub(super) fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Namespaces { .. } | Self::Compose { project: None, .. }
        )
    }
}

/// A file on a manager's disk in memory, that leaves no room for others.
const FILLER: &str = "filler";

/// A running cluster. Its nodes are named by their positions.
#[derive(Debug)]
pub(super) struct Cluster {
    /// Managers first.
    pub(super) nodes: Vec<Node>,
    pub(super) operator: Operator,
    /// The words of a command line that is the operator's `bulkhead`.
    pub(super) words: Vec<String>,
    /// The probe, where that command line finds it.
    pub(super) probe: String,
    pub(super) backend: Backend,
}

/// What runs the nodes' programs.
#[derive(Debug)]
pub(super) enum Backend {
    /// This program does, and the cluster ends with it.
    Lab(Box<Lab>),
    Compose(Compose),
    Dev(Dev),
}

impl Cluster {
    /// Makes the cluster, or finds it. `below` is where a new one lies.
    pub(super) async fn at(ground: &Ground, below: &Path, journal: &mut Journal) -> anyhow::Result<Self> {
        match ground {
            Ground::Namespaces { place, nodes } => Self::in_namespaces(place.clone(), *nodes, below).await,
            Ground::Compose { file, project } => compose::at(file, project.as_deref(), below, journal).await,
            Ground::Context { folder, program } => dev::at(folder, program).await,
        }
    }

    async fn in_namespaces(mut place: Place, nodes: Nodes, below: &Path) -> anyhow::Result<Self> {
        place.below = below.to_owned();
        let (lab, _) = Lab::up(&place, nodes.managers, nodes.workers).await?;
        let nodes = lab.machines().map(|machine| Node {
            name: machine.name.clone(),
            manager: machine.role == Role::Manager,
            address: machine.ip,
        });
        Ok(Self {
            nodes: nodes.collect(),
            operator: lab.operator()?.clone(),
            words: lab.words()?,
            probe: place.program("bulkhead-probe")?.display().to_string(),
            backend: Backend::Lab(Box::new(lab)),
        })
    }

    /// How many nodes are managers.
    pub(super) fn managers(&self) -> usize {
        self.nodes.iter().filter(|node| node.manager).count()
    }

    /// The names of these nodes.
    pub(super) fn names(&self, nodes: impl IntoIterator<Item = usize>) -> Vec<String> {
        nodes.into_iter().map(|at| self.nodes[at].name.clone()).collect()
    }

    /// Whether its nodes are containers: each has a network only while it runs, and a new one with each start.
    pub(super) fn is_of_containers(&self) -> bool {
        matches!(self.backend, Backend::Compose(_))
    }

    /// This program's address in the nodes' network, where it has one: of containers it is their gateway, which is this machine.
    pub(super) fn own_address(&self) -> Option<Ipv4Addr> {
        match &self.backend {
            Backend::Lab(_) => Some(OWN_ADDRESS),
            Backend::Compose(compose) => compose.gateway,
            Backend::Dev(_) => None,
        }
    }

    /// Connections of a client of its own to each manager.
    pub(super) fn client(&self) -> anyhow::Result<Managers> {
        let managers = self.nodes.iter().filter(|node| node.manager);
        let endpoints = match &self.backend {
            Backend::Dev(dev) => dev.endpoints.clone(),
            _ => managers.map(|it| format!("{}:{PORT}", it.address)).collect(),
        };
        Managers::new(self.operator.clone(), endpoints)
    }

    /// A new connection to the first manager.
    pub(super) fn control(&self) -> anyhow::Result<Control> {
        self.client()?.control(0)
    }

    /// Runs `bulkhead` as its operator.
    pub(super) async fn bulkhead(&self, words: &[&str]) -> anyhow::Result<String> {
        tool::output(&self.words, words).await
    }

    /// What has to be in the journal before this is done to a node, beside what concerns single processes. A lab needs nothing
    /// there, since it ends with this program.
    pub(super) fn undo(&self, does: Does, at: usize) -> anyhow::Result<Option<Undo>> {
        let name = &self.nodes[at].name;
        Ok(match (&self.backend, does) {
            (Backend::Lab(_), _) => None,
            (Backend::Compose(compose), Does::Kills | Does::Stops | Does::LosesStore) => {
                Some(compose.start(at))
            }
            (Backend::Compose(compose), Does::Unplugs) => Some(compose.connect(at)),
            (Backend::Dev(dev), Does::Kills | Does::LosesStore) => Some(dev.start(&self.words[0], name)?),
            (_, Does::Drains) => {
                let mut words: Vec<&str> = self.words.iter().map(String::as_str).collect();
                words.extend(["node", "update", "--availability", "active", name]);
                Some(Undo::run(format!("the drain of {name}"), &words, None))
            }
            _ => None,
        })
    }

    /// Kills all of a node.
    pub(super) async fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        match &mut self.backend {
            Backend::Lab(lab) => lab.machine_mut(at).kill(),
            Backend::Compose(compose) => compose.docker(&["kill", "-s", "KILL"], at).await,
            Backend::Dev(_) => self
                .bulkhead(&["dev", "kill", &self.nodes[at].name])
                .await
                .map(drop),
        }
    }

    /// Asks a node's program to end; it need not have when this returns.
    pub(super) async fn stop(&self, at: usize) -> anyhow::Result<()> {
        match &self.backend {
            Backend::Lab(lab) => lab.machine(at).pid().map(|pid| send(pid, Signal::SIGTERM)),
            Backend::Compose(compose) => compose.docker(&["stop", "-t", "8"], at).await,
            Backend::Dev(_) => {
                bail!("a node of a local cluster starts again by itself when it is asked to stop")
            }
        }
    }

    /// Starts a node that was killed or stopped, where the journal did not. A container may have another address then.
    pub(super) async fn start(&mut self, at: usize) -> anyhow::Result<()> {
        match &mut self.backend {
            Backend::Lab(lab) => {
                let machine = lab.machine_mut(at);
                if machine.is_up() {
                    machine.stop().await?;
                }
                machine.start()?;
            }
            Backend::Compose(compose) => self.nodes[at].address = compose.look_again(at).await?,
            Backend::Dev(_) => {}
        }
        Ok(())
    }

    /// Unplugs a node's network.
    pub(super) async fn unplug(&self, at: usize) -> anyhow::Result<()> {
        match &self.backend {
            Backend::Compose(compose) => {
                compose
                    .docker(&["network", "disconnect", &compose.network], at)
                    .await
            }
            _ => self.in_network(at, "ip link set eth0 down", ""),
        }
    }

    /// Plugs it in again, where the journal did not. A container may have another address then.
    pub(super) async fn plug(&mut self, at: usize) -> anyhow::Result<()> {
        match &mut self.backend {
            Backend::Compose(compose) => self.nodes[at].address = compose.look_again(at).await?,
            _ => self.in_network(at, "ip link set eth0 up", "")?,
        }
        Ok(())
    }

    /// Fills a manager's disk, or makes room again.
    pub(super) fn fill(&self, at: usize, full: bool) -> anyhow::Result<()> {
        let Backend::Lab(lab) = &self.backend else {
            bail!("only managers of a cluster in namespaces have a disk that can be filled");
        };
        anyhow::ensure!(
            lab.place().disk.is_some(),
            "the managers use this machine's disk; --plan disk gives them their own"
        );
        let filler = lab.machine(at).folder.join(FILLER);
        if !full {
            return fs::remove_file(&filler).context("the disk cannot be emptied");
        }
        let mut file = fs::File::create(&filler).context("the disk cannot be filled")?;
        // To the last byte: what a fallocate would leave is room.
        let block = vec![0_u8; 1 << 16];
        for size in [block.len(), 512, 1] {
            while file.write_all(&block[..size]).is_ok() {}
        }
        Ok(())
    }

    /// The folders of a manager's replicated store: one for each time that a cluster was begun anew.
    pub(super) fn stores(&self, at: usize) -> anyhow::Result<Vec<PathBuf>> {
        let data = match &self.backend {
            Backend::Lab(lab) => lab
                .managers
                .get(at)
                .context("only managers have a store")?
                .folder
                .clone(),
            Backend::Compose(compose) => compose.data(at)?,
            Backend::Dev(dev) => dev.folder()?.join(&self.nodes[at].name).join("data"),
        };
        let unreadable = || format!("could not read {}", data.display());
        let mut stores = Vec::new();
        for entry in fs::read_dir(&data).with_context(unreadable)? {
            let entry = entry.with_context(unreadable)?;
            if is_store(&entry.file_name().to_string_lossy()) {
                stores.push(entry.path());
            }
        }
        anyhow::ensure!(!stores.is_empty(), "there is no store in {}", data.display());
        Ok(stores)
    }

    /// The processes of a node: none while it is down, or where they are on another machine.
    pub(super) fn processes(&self, at: usize) -> Vec<u32> {
        let found = match &self.backend {
            Backend::Lab(lab) => lab.machine(at).processes(),
            Backend::Compose(compose) => compose.pid(at).map(system::tree),
            Backend::Dev(dev) => dev.processes(&self.nodes[at].name),
        };
        found.unwrap_or_default()
    }

    /// Runs a command line in the network namespace of a node.
    pub(super) fn in_network(&self, at: usize, line: &str, input: &str) -> anyhow::Result<()> {
        match &self.backend {
            Backend::Lab(lab) => {
                let namespace = lab.machine(at).namespace.as_ref();
                namespace
                    .context("it has no network of its own")?
                    .tool(line, input)
            }
            Backend::Compose(compose) => Namespace::of(compose.pid(at)?)?.tool(line, input),
            Backend::Dev(_) => bail!(
                "the nodes of a local cluster have one network; use `live` without --target for partitions"
            ),
        }
    }

    /// How a node's program ended, if it did so by itself since this was asked last. It is started again a moment later, as a
    /// service manager would.
    pub(super) fn ended(&mut self, at: usize) -> anyhow::Result<Option<String>> {
        match &mut self.backend {
            Backend::Lab(lab) => Ok(lab.machine_mut(at).ended()?.map(|status| status.to_string())),
            _ => Ok(None), // docker and `bulkhead dev` start theirs again
        }
    }

    /// What a node's programs logged.
    pub(super) async fn log(&self, at: usize) -> anyhow::Result<Vec<u8>> {
        match &self.backend {
            Backend::Lab(lab) => Ok(fs::read(lab.machine(at).log())?),
            Backend::Compose(compose) => compose.log(at).await,
            Backend::Dev(dev) => {
                dev.folder()?;
                Ok(self
                    .bulkhead(&["dev", "logs", &self.nodes[at].name])
                    .await?
                    .into())
            }
        }
    }

    /// The folders in which all that nodes keep lies, as far as they are on this machine.
    pub(super) async fn disks(&self) -> anyhow::Result<Vec<PathBuf>> {
        match &self.backend {
            Backend::Lab(lab) => Ok(vec![lab.path().to_owned()]),
            Backend::Compose(compose) => compose::volumes(&compose.project, &[]).await,
            Backend::Dev(dev) => Ok(dev.folder().into_iter().map(Path::to_owned).collect()),
        }
    }

    /// The control groups that its launchers made; those of docker, or of a cluster that stays, are not this program's.
    pub(super) fn groups(&self) -> Vec<PathBuf> {
        match &self.backend {
            Backend::Lab(lab) => lab.workers.iter().flat_map(|it| groups_of(&it.folder)).collect(),
            _ => Vec::new(),
        }
    }
}

/// Not what a manager put aside of one that was damaged.
fn is_store(name: &str) -> bool {
    let epoch = name.strip_prefix("raft-");
    name == "raft" || epoch.is_some_and(|it| it.parse::<u64>().is_ok())
}
