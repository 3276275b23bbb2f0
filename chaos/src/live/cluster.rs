//! The cluster that is broken: what of it can be reached, and with what hands.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, bail};
use bulkhead_lab::client::{Managers, Operator};
use bulkhead_lab::namespace::{Namespace, OWN_ADDRESS, Switch};
use bulkhead_lab::{Lab, Machine, Network, PORT, Place, groups_of, system};
use bulkhead_proto::wire::Role;
use nix::sys::signal::Signal;
use serde::Serialize;
use tokio::process::Command;

use super::compose::{self, Compose};
use super::dev::{self, Dev};
use super::fault::{Does, Fault};
use super::journal::{Journal, Undo};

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
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ground {
    /// Programs of this machine, each node in namespaces of its own.
    Namespaces {
        /// The folder of the programs.
        programs: PathBuf,
        managers: u8,
        workers: u8,
        /// Bytes of each manager's disk, in memory.
        disk: Option<u64>,
    },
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
            Self::Context { .. } => {
                let unplugs = matches!(fault.0.does, Does::Stops | Does::Unplugs);
                !unplugs && !fault.fills_disk() && !fault.is_of_network()
            }
        }
    }
}

/// A file on a manager's disk in memory, that leaves no room for others.
const FILLER: &str = "filler";

/// Whoever can be broken.
#[derive(Debug)]
pub(super) struct Cluster {
    /// Managers first.
    pub(super) nodes: Vec<Node>,
    pub(super) operator: Operator,
    /// Where the managers' control services are, from here, if not at the nodes' own addresses.
    pub(super) endpoints: Vec<String>,
    /// The words of a command line that is the operator's `bulkhead`.
    pub(super) words: Vec<String>,
    /// The probe, where that command line finds it.
    pub(super) probe: String,
    pub(super) hands: Hands,
}

/// With what a cluster is broken.
#[derive(Debug)]
pub(super) enum Hands {
    /// It is of this program's own making, and ends with it.
    Lab(Box<Lab>),
    Compose(Compose),
    Dev(Dev),
}

impl Cluster {
    /// Makes the cluster, or finds it. `below` is where a new one lies.
    pub(super) async fn at(
        ground: &Ground,
        switch: Option<Switch>,
        below: &Path,
        journal: &mut Journal,
    ) -> anyhow::Result<Self> {
        let (programs, managers, workers, disk) = match ground {
            Ground::Compose { file, project } => {
                return compose::at(file, project.as_deref(), below, journal).await;
            }
            Ground::Context { folder, program } => return dev::at(folder, program).await,
            Ground::Namespaces {
                programs,
                managers,
                workers,
                disk,
            } => (programs, managers, workers, disk),
        };
        let switch = switch.context("a cluster in namespaces has a network of its own")?;
        let place = Place {
            programs: programs.clone(),
            below: below.to_owned(),
            prefix: "cluster.",
            network: Network::Namespaces(switch),
            disk: *disk,
        };
        journal.before(Undo::Remove {
            folder: below.to_owned(),
        })?;
        let (lab, _) = Lab::up(&place, *managers, *workers).await?;
        let nodes = lab.managers.iter().chain(&lab.workers).map(node);
        Ok(Self {
            nodes: nodes.collect::<anyhow::Result<_>>()?,
            operator: lab.operator()?.clone(),
            endpoints: Vec::new(),
            words: lab.words()?,
            probe: place.program("bulkhead-probe")?.display().to_string(),
            hands: Hands::Lab(Box::new(lab)),
        })
    }

    /// How many nodes are managers.
    pub(super) fn managers(&self) -> usize {
        self.nodes.iter().filter(|node| node.manager).count()
    }

    /// This program's address in the nodes' network, where it has one: of containers it is their gateway, which is this machine.
    pub(super) fn own_address(&self) -> Option<Ipv4Addr> {
        match &self.hands {
            Hands::Lab(lab) => match &lab.place().network {
                Network::Namespaces(_) => Some(OWN_ADDRESS),
                Network::Loopback(_) => None,
            },
            Hands::Compose(compose) => compose.gateway,
            Hands::Dev(_) => None,
        }
    }

    /// Connections of a client of its own to each manager.
    pub(super) fn client(&self) -> anyhow::Result<Managers> {
        let managers = self.nodes.iter().filter(|node| node.manager);
        let endpoints = match self.endpoints.is_empty() {
            true => managers.map(|it| format!("{}:{PORT}", it.address)).collect(),
            false => self.endpoints.clone(),
        };
        Managers::new(self.operator.clone(), endpoints)
    }

    /// Runs `bulkhead` as its operator.
    pub(super) async fn bulkhead(&self, words: &[&str]) -> anyhow::Result<String> {
        output(Command::new(&self.words[0]).args(&self.words[1..]).args(words)).await
    }

    /// Stores the probe as an image.
    pub(super) async fn pack_probe(&self, tag: &str) -> anyhow::Result<()> {
        let entry = ["--entrypoint", "/bin/bulkhead-probe", "--entrypoint", "serve"];
        let line = ["image", "pack", &self.probe, "-t", tag];
        self.bulkhead(&[&line[..], &entry].concat()).await.map(drop)
    }

    /// Whether it is of this program's own making.
    pub(super) fn is_own(&self) -> bool {
        matches!(self.hands, Hands::Lab(_))
    }

    fn machine(&mut self, at: usize) -> Option<(&mut Machine, Place)> {
        let Hands::Lab(lab) = &mut self.hands else {
            return None;
        };
        let place = lab.place().clone();
        let machine = lab.managers.iter_mut().chain(&mut lab.workers).nth(at)?;
        Some((machine, place))
    }

    /// Kills all of a node; what starts it again is in the journal where it is not for [`Cluster::start`].
    pub(super) async fn kill(&mut self, at: usize, journal: &mut Journal) -> anyhow::Result<Option<usize>> {
        if let Some((machine, _)) = self.machine(at) {
            return machine.kill().map(|()| None);
        }
        let name = &self.nodes[at].name;
        match &self.hands {
            Hands::Compose(compose) => compose.end(at, &["kill", "-s", "KILL"], journal).await.map(Some),
            Hands::Dev(dev) => {
                let undo = journal.before(dev.start(name)?)?;
                self.bulkhead(&["dev", "kill", name]).await?;
                Ok(Some(undo))
            }
            Hands::Lab(_) => bail!("there is no node {at}"),
        }
    }

    /// Asks a node's program to end; it need not have when this returns.
    pub(super) async fn stop(&mut self, at: usize, journal: &mut Journal) -> anyhow::Result<Option<usize>> {
        if let Some((machine, _)) = self.machine(at) {
            bulkhead_lab::send(machine.pid()?, Signal::SIGTERM);
            return Ok(None);
        }
        match &self.hands {
            Hands::Compose(compose) => compose.end(at, &["stop", "-t", "8"], journal).await.map(Some),
            _ => bail!("a node of a local cluster starts again by itself when it is asked to stop"),
        }
    }

    /// Starts a node that was killed or stopped, where the journal did not.
    pub(super) async fn start(&mut self, at: usize) -> anyhow::Result<()> {
        if let Some((machine, _)) = self.machine(at) {
            if machine.is_up() {
                machine.stop().await?;
            }
            return machine.start();
        }
        self.look_again(at).await
    }

    /// Unplugs a node's network.
    pub(super) async fn unplug(&mut self, at: usize, journal: &mut Journal) -> anyhow::Result<Option<usize>> {
        match &self.hands {
            Hands::Compose(compose) => {
                let alias = &self.nodes[at].name;
                compose.disconnect(at, alias, journal).await.map(Some)
            }
            _ => self.tool(at, "ip link set eth0 down", "").map(|()| None),
        }
    }

    /// Plugs it in again, where the journal did not.
    pub(super) async fn plug(&mut self, at: usize) -> anyhow::Result<()> {
        match self.hands {
            Hands::Compose(_) => self.look_again(at).await,
            _ => self.tool(at, "ip link set eth0 up", ""),
        }
    }

    /// A container may have another address once it started or was connected again.
    async fn look_again(&mut self, at: usize) -> anyhow::Result<()> {
        if let Hands::Compose(compose) = &self.hands {
            self.nodes[at].address = compose.look_again(at).await?;
        }
        Ok(())
    }

    /// Kills a worker's agent alone.
    pub(super) fn kill_agent(&self, at: usize) -> anyhow::Result<()> {
        let is_agent = |pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/comm"))
                .is_ok_and(|name| name.trim() == "bulkhead-worker")
        };
        let agent = self.processes(at).into_iter().find(is_agent);
        bulkhead_lab::send(agent.context("the worker has no agent now")?, Signal::SIGKILL);
        Ok(())
    }

    /// Fills a manager's disk, or makes room again.
    pub(super) fn fill(&mut self, at: usize, full: bool) -> anyhow::Result<()> {
        let Some((machine, place)) = self.machine(at) else {
            bail!("only managers of a cluster in namespaces have a disk that can be filled");
        };
        anyhow::ensure!(
            place.disk.is_some(),
            "the managers' disks are this machine's: --plan disk gives them others"
        );
        let filler = machine.folder.join(FILLER);
        if !full {
            return std::fs::remove_file(&filler).context("the disk cannot be emptied");
        }
        let mut file = std::fs::File::create(&filler).context("the disk cannot be filled")?;
        // To the last byte: what a fallocate would leave is room.
        let block = vec![0_u8; 1 << 16];
        for size in [block.len(), 512, 1] {
            while std::io::Write::write_all(&mut file, &block[..size]).is_ok() {}
        }
        Ok(())
    }

    /// The folders of a manager's replicated store: one for each time that a cluster was begun anew.
    pub(super) async fn stores(&self, at: usize) -> anyhow::Result<Vec<PathBuf>> {
        let data = match &self.hands {
            Hands::Lab(lab) => {
                let machine = lab.managers.get(at);
                machine.context("only managers have a store")?.folder.clone()
            }
            Hands::Compose(compose) => compose.data(at).await?,
            Hands::Dev(dev) => dev.folder()?.join(&self.nodes[at].name).join("data"),
        };
        let unreadable = || format!("could not read {}", data.display());
        let mut stores = Vec::new();
        for entry in std::fs::read_dir(&data).with_context(unreadable)? {
            let path = entry.with_context(unreadable)?.path();
            if path
                .file_name()
                .is_some_and(|name| is_store(&name.to_string_lossy()))
            {
                stores.push(path);
            }
        }
        anyhow::ensure!(!stores.is_empty(), "there is no store in {}", data.display());
        Ok(stores)
    }

    /// The processes of a node: none while it is down, or where they are on another machine.
    pub(super) fn processes(&self, at: usize) -> Vec<u32> {
        match &self.hands {
            Hands::Lab(lab) => {
                let machine = lab.managers.iter().chain(&lab.workers).nth(at);
                machine
                    .and_then(|machine| machine.processes().ok())
                    .unwrap_or_default()
            }
            Hands::Compose(compose) => match compose.pid(at) {
                Ok(pid) if pid > 0 => system::tree(pid),
                _ => Vec::new(),
            },
            Hands::Dev(dev) => dev.processes(&self.nodes[at].name),
        }
    }

    /// Runs a command line in the network of a node.
    pub(super) fn tool(&self, at: usize, line: &str, input: &str) -> anyhow::Result<()> {
        match &self.hands {
            Hands::Lab(lab) => {
                let machine = lab.managers.iter().chain(&lab.workers).nth(at);
                let namespace = machine.and_then(|machine| machine.namespace.as_ref());
                namespace
                    .context("it has no network of its own")?
                    .tool(line, input)
            }
            Hands::Compose(compose) => {
                let pid = compose.pid(at)?;
                anyhow::ensure!(pid > 0, "the container does not run");
                Namespace::of(pid)?.tool(line, input)
            }
            Hands::Dev(_) => bail!(
                "the nodes of a local cluster have one network; use `live` without --target for partitions"
            ),
        }
    }

    /// Nodes whose programs ended by themselves since this was asked last, and how. They are started again a moment later,
    /// as a service manager would.
    pub(super) fn ended(&mut self) -> anyhow::Result<Vec<(usize, String)>> {
        let Hands::Lab(lab) = &mut self.hands else {
            return Ok(Vec::new()); // docker and `bulkhead dev` start theirs again
        };
        let mut ended = Vec::new();
        for (at, machine) in lab.managers.iter_mut().chain(&mut lab.workers).enumerate() {
            if let Some(status) = machine.ended()? {
                ended.push((at, status.to_string()));
            }
        }
        Ok(ended)
    }

    /// What a node's programs logged.
    pub(super) async fn log(&self, at: usize) -> anyhow::Result<Vec<u8>> {
        let name = &self.nodes[at].name;
        match &self.hands {
            Hands::Lab(lab) => {
                let path = lab.path().join(format!("{name}.log"));
                std::fs::read(&path).with_context(|| format!("could not read {}", path.display()))
            }
            Hands::Compose(compose) => compose.log(at).await,
            Hands::Dev(dev) => {
                dev.folder()?;
                Ok(self.bulkhead(&["dev", "logs", name]).await?.into_bytes())
            }
        }
    }

    /// The folders in which all that nodes keep lies, as far as they are on this machine.
    pub(super) async fn disks(&self) -> anyhow::Result<Vec<PathBuf>> {
        match &self.hands {
            Hands::Lab(lab) => Ok(vec![lab.path().to_owned()]),
            Hands::Compose(compose) => compose.volumes().await,
            Hands::Dev(dev) => Ok(dev.folder().into_iter().map(Path::to_owned).collect()),
        }
    }

    /// The control groups that its launchers made; those of docker, or of a cluster that stays, are not this program's.
    pub(super) fn groups(&self) -> Vec<PathBuf> {
        match &self.hands {
            Hands::Lab(lab) => lab.workers.iter().flat_map(|it| groups_of(&it.folder)).collect(),
            Hands::Compose(_) | Hands::Dev(_) => Vec::new(),
        }
    }
}

/// Not what a manager put aside of one that was damaged.
fn is_store(name: &str) -> bool {
    let epoch = name.strip_prefix("raft-");
    name == "raft" || epoch.is_some_and(|it| it.parse::<u64>().is_ok())
}

fn node(machine: &Machine) -> anyhow::Result<Node> {
    let host = machine.address.split(':').next().unwrap_or_default();
    Ok(Node {
        name: machine.name.clone(),
        manager: machine.role == Role::Manager,
        address: host
            .parse()
            .with_context(|| format!("{host} is no IPv4 address"))?,
    })
}

/// Runs a command; what it printed.
pub(super) async fn output(command: &mut Command) -> anyhow::Result<String> {
    let name = command.as_std().get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.with_context(|| match name.starts_with("docker") {
        true => format!("{name} could not be run; on Debian: apt-get install -y docker.io docker-compose"),
        false => format!("{name} could not be run"),
    })?;
    let said = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{name} failed: {}", said.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
