//! The target cluster of a campaign. Hides the differences between network namespaces, containers and an
//! existing context from the driver.

use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_harness::client::{Control, ManagerClients, UserCredentials};
use bulkhead_harness::namespace::{NetworkNamespace, OWN_ADDRESS};
use bulkhead_harness::{PORT, TestCluster, TestClusterConfig, launcher_cgroups, send_signal, system, tool};
use bulkhead_proto::wire::Role;
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use serde::Serialize;

use super::campaign::{StopFlag, test_cluster_timeouts};
use super::compose::{self, ComposeProject};
use super::dev::{self, ClusterAccess, ExistingCluster};
use super::fault::FaultAction;
use super::hosting::NodeDeploymentKind;
use super::journal::{FaultUndoJournal, UndoAction};
use super::scenario::ClusterSize;
use super::services::ServiceFaultUndo;
use super::temporary::TemporaryCluster;

/// A node of the target cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct TargetClusterNode {
    /// The node name.
    pub(super) name: String,
    /// True for a manager, false for a worker.
    pub(super) manager: bool,
    /// The node's address on the cluster network.
    pub(super) address: Ipv4Addr,
}

/// The kind of target cluster, with the settings to create it if necessary.
#[derive(Debug)]
pub(crate) enum ClusterKind {
    /// Local processes, with separate namespaces for each node.
    Namespaces {
        config: TestClusterConfig,
        nodes: ClusterSize,
    },
    /// A new cluster of `bulkhead dev up`.
    Temporary(TemporaryCluster),
    /// An existing cluster that the user selected by its CLI context. It must have been created with
    /// `--allow-fault-injection`.
    Context {
        /// The context's directory.
        directory: PathBuf,
        /// The path of the `bulkhead` binary.
        cli_binary: PathBuf,
    },
}

impl ClusterKind {
    /// Returns how the nodes run. Fails if an existing cluster does not respond or does not allow fault injection.
    pub(crate) async fn hosting(&self) -> anyhow::Result<NodeDeploymentKind> {
        match self {
            Self::Namespaces { .. } => Ok(NodeDeploymentKind::Namespaces),
            Self::Temporary(cluster) => Ok(NodeDeploymentKind::of(cluster.driver, geteuid().is_root())),
            Self::Context {
                directory,
                cli_binary,
            } => {
                let cluster = LiveCluster::connect(ClusterAccess::of_context(directory, cli_binary)).await?;
                test_cluster_timeouts(&mut cluster.client()?).await?;
                Ok(cluster.hosting())
            }
        }
    }

    /// Returns whether the cluster is created for this run and removed afterward.
    pub(super) fn is_temporary(&self) -> bool {
        matches!(self, Self::Namespaces { .. } | Self::Temporary(_))
    }
}

/// The name of the file that the disk-full fault creates to use up a manager's tmpfs.
const FILLER: &str = "filler";

/// A running cluster into which faults are injected. Its methods identify a node by its index in `nodes`.
#[derive(Debug)]
pub(super) struct LiveCluster {
    /// All nodes, with the managers first.
    pub(super) nodes: Vec<TargetClusterNode>,
    pub(super) admin: UserCredentials,
    /// The command line that runs `bulkhead` as the administrator.
    pub(super) cli_command: Vec<String>,
    /// The variables with which the CLI reaches the cluster in a user's command.
    pub(super) environment: Vec<(&'static str, String)>,
    /// The path of the `bulkhead-probe` binary.
    pub(super) probe: String,
    pub(super) backend: ClusterBackend,
    /// The directory of the user's context, if the cluster outlives the run.
    pub(super) context_dir: Option<PathBuf>,
}

/// The system that runs the nodes' daemons.
#[derive(Debug)]
pub(super) enum ClusterBackend {
    /// The daemons are child processes of the test tool, and exit when it exits.
    Namespaces(Box<TestCluster>),
    Compose(ComposeProject),
    Dev(ExistingCluster),
}

impl LiveCluster {
    /// Creates the cluster in the directory `run_dir`, or connects to an existing one.
    pub(super) async fn open(
        kind: &ClusterKind,
        run_dir: &Path,
        journal: &mut FaultUndoJournal,
        stop: &StopFlag,
    ) -> anyhow::Result<Self> {
        match kind {
            ClusterKind::Namespaces { config, nodes } => {
                Self::in_namespaces(config.clone(), *nodes, run_dir).await
            }
            ClusterKind::Temporary(cluster) => {
                // A signal waits for the start, because Docker would create containers while they are removed.
                stop.is_graceful.set(true);
                let access = cluster.start(journal).await;
                stop.is_graceful.set(false);
                stop.check()?;
                Self::connect(access?).await
            }
            ClusterKind::Context {
                directory,
                cli_binary,
            } => {
                let mut cluster = Self::connect(ClusterAccess::of_context(directory, cli_binary)).await?;
                cluster.context_dir = Some(std::path::absolute(directory)?);
                Ok(cluster)
            }
        }
    }

    /// Connects to a running cluster, and finds its nodes if they are on this machine.
    async fn connect(access: ClusterAccess) -> anyhow::Result<Self> {
        let mut cluster = dev::open(access).await?;
        if cluster.hosting() == NodeDeploymentKind::Remote
            && let Some(project) = compose::find(&cluster.nodes).await?
        {
            cluster.backend = ClusterBackend::Compose(project);
        }
        Ok(cluster)
    }

    async fn in_namespaces(
        mut config: TestClusterConfig,
        nodes: ClusterSize,
        run_dir: &Path,
    ) -> anyhow::Result<Self> {
        config.parent_dir = run_dir.to_owned();
        let (test_cluster, _) = TestCluster::up(&config, nodes.managers, nodes.workers).await?;
        let nodes = test_cluster.machines().map(|machine| TargetClusterNode {
            name: machine.name.clone(),
            manager: machine.role == Role::Manager,
            address: machine.ip,
        });
        Ok(Self {
            nodes: nodes.collect(),
            admin: test_cluster.admin()?.clone(),
            cli_command: test_cluster.cli_command()?,
            environment: Vec::new(),
            probe: config.binary("bulkhead-probe")?.display().to_string(),
            backend: ClusterBackend::Namespaces(Box::new(test_cluster)),
            context_dir: None,
        })
    }

    /// Returns how the nodes run (as processes, containers or remote machines), which determines the faults
    /// that can be injected.
    pub(super) fn hosting(&self) -> NodeDeploymentKind {
        match &self.backend {
            ClusterBackend::Namespaces(_) => NodeDeploymentKind::Namespaces,
            ClusterBackend::Compose(_) if geteuid().is_root() => NodeDeploymentKind::Containers,
            ClusterBackend::Compose(_) => NodeDeploymentKind::ContainersWithoutRoot,
            ClusterBackend::Dev(dev) if dev.network.is_some() => NodeDeploymentKind::LocalNamespaces,
            ClusterBackend::Dev(dev) if dev.directory().is_ok() => NodeDeploymentKind::LocalProcesses,
            ClusterBackend::Dev(_) => NodeDeploymentKind::Remote,
        }
    }

    /// Returns the number of managers.
    pub(super) fn managers(&self) -> usize {
        self.nodes.iter().filter(|node| node.manager).count()
    }

    /// Returns the names of the given nodes.
    pub(super) fn names(&self, nodes: impl IntoIterator<Item = usize>) -> Vec<String> {
        nodes.into_iter().map(|at| self.nodes[at].name.clone()).collect()
    }

    /// Returns whether the nodes are containers. A container has a network namespace only while it runs, and
    /// gets a new one at each start.
    pub(super) fn is_containerized(&self) -> bool {
        matches!(self.backend, ClusterBackend::Compose(_))
    }

    /// Returns the IP address of this test process on the nodes' network, if it has one. If the nodes are
    /// containers, this is the address of their gateway.
    pub(super) fn own_address(&self) -> Option<Ipv4Addr> {
        match &self.backend {
            ClusterBackend::Namespaces(_) => Some(OWN_ADDRESS),
            ClusterBackend::Compose(compose) => compose.gateway,
            ClusterBackend::Dev(dev) => dev.network.as_ref().map(|network| network.host_address),
        }
    }

    /// Creates a new set of connections, one to each manager.
    pub(super) fn client(&self) -> anyhow::Result<ManagerClients> {
        ManagerClients::new(self.admin.clone(), self.endpoints())
    }

    /// Returns the addresses of the managers' control API.
    fn endpoints(&self) -> Vec<String> {
        let managers = self.nodes.iter().filter(|node| node.manager);
        match &self.backend {
            ClusterBackend::Dev(dev) => dev.endpoints.clone(),
            _ => managers.map(|node| format!("{}:{PORT}", node.address)).collect(),
        }
    }

    /// Records a fault of a service that ends within `lasts`, and returns the entry's number. A temporary cluster needs no
    /// entry, because its removal ends the fault.
    pub(super) fn journal_service_fault(
        &self,
        journal: &mut FaultUndoJournal,
        lasts: Duration,
    ) -> anyhow::Result<Option<usize>> {
        let Some(directory) = &self.context_dir else {
            return Ok(None);
        };
        let fault = ServiceFaultUndo::new(directory.clone(), self.endpoints(), lasts)?;
        journal.record(UndoAction::Service { fault }).map(Some)
    }

    /// Opens a new connection to the first manager.
    pub(super) fn control(&self) -> anyhow::Result<Control> {
        self.client()?.control(0)
    }

    /// Runs `bulkhead` as the administrator.
    pub(super) async fn bulkhead(&self, arguments: &[&str]) -> anyhow::Result<String> {
        tool::output(&self.cli_command, arguments).await
    }

    /// Returns the undo log entry that reverts the fault `action` on a node. The caller must record the entry
    /// before it injects the fault. Changes to individual processes are recorded separately. Daemons that are
    /// child processes of this tool need no entry, because they exit with the tool.
    pub(super) fn undo(&self, action: FaultAction, at: usize) -> anyhow::Result<Option<UndoAction>> {
        let name = &self.nodes[at].name;
        Ok(match (&self.backend, action) {
            (ClusterBackend::Namespaces(_), _) => None,
            (
                ClusterBackend::Compose(compose),
                FaultAction::Kill | FaultAction::Stop | FaultAction::LoseStore,
            ) => Some(compose.start(at)),
            (ClusterBackend::Compose(compose), FaultAction::Disconnect) => Some(compose.connect(at)),
            (ClusterBackend::Dev(dev), FaultAction::Kill | FaultAction::Stop | FaultAction::LoseStore) => {
                Some(dev.start(name)?)
            }
            (ClusterBackend::Dev(dev), FaultAction::Disconnect) => dev.connect(name),
            (_, FaultAction::Drain) => {
                let mut arguments: Vec<&str> = self.cli_command.iter().map(String::as_str).collect();
                arguments.extend(["node", "update", "--availability", "active", name]);
                Some(UndoAction::run(format!("the drain of {name}"), &arguments, None))
            }
            _ => None,
        })
    }

    /// Returns the undo log entries that remove this tool's nftables rules from the network namespaces that outlive it.
    pub(super) fn undo_rules(&self) -> Vec<UndoAction> {
        match &self.backend {
            ClusterBackend::Namespaces(_) => Vec::new(),
            ClusterBackend::Compose(compose) => compose.rules().collect(),
            ClusterBackend::Dev(dev) => self
                .nodes
                .iter()
                .filter_map(|node| dev.rules(&node.name))
                .collect(),
        }
    }

    /// Kills all processes of a node.
    pub(super) async fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        match &mut self.backend {
            ClusterBackend::Namespaces(test_cluster) => test_cluster.machine_mut(at).kill(),
            ClusterBackend::Compose(compose) => compose.docker(&["kill", "-s", "KILL"], at).await,
            ClusterBackend::Dev(_) => self
                .bulkhead(&["dev", "kill", &self.nodes[at].name])
                .await
                .map(drop),
        }
    }

    /// Asks a node's daemon to shut down. It may still be running when this returns.
    pub(super) async fn stop(&self, at: usize) -> anyhow::Result<()> {
        match &self.backend {
            ClusterBackend::Namespaces(test_cluster) => test_cluster
                .machine(at)
                .pid()
                .map(|pid| send_signal(pid, Signal::SIGTERM)),
            ClusterBackend::Compose(compose) => compose.docker(&["stop", "-t", "8"], at).await,
            ClusterBackend::Dev(dev) => dev.stop(&self.cli_command, &self.nodes[at].name).await,
        }
    }

    /// Starts a node that a fault killed or stopped. Does nothing if running the fault's undo log entry has
    /// already restarted the node. A node in a container may get a new IP address.
    pub(super) async fn start(&mut self, at: usize) -> anyhow::Result<()> {
        match &mut self.backend {
            ClusterBackend::Namespaces(test_cluster) => {
                let machine = test_cluster.machine_mut(at);
                if machine.is_up() {
                    machine.stop().await?;
                }
                machine.start()?;
            }
            ClusterBackend::Compose(compose) => self.nodes[at].address = compose.refresh(at).await?,
            ClusterBackend::Dev(_) => {}
        }
        Ok(())
    }

    /// Disconnects a node from the network.
    pub(super) async fn disconnect(&self, at: usize) -> anyhow::Result<()> {
        match &self.backend {
            ClusterBackend::Compose(compose) => {
                compose
                    .docker(&["network", "disconnect", &compose.network], at)
                    .await
            }
            _ => self.run_in_netns(at, "ip link set eth0 down", ""),
        }
    }

    /// Reconnects a node that a fault disconnected from the network. Does nothing if running the fault's undo
    /// log entry has already reconnected the node. A node in a container may get a new IP address.
    pub(super) async fn reconnect(&mut self, at: usize) -> anyhow::Result<()> {
        match &mut self.backend {
            ClusterBackend::Compose(compose) => self.nodes[at].address = compose.refresh(at).await?,
            _ => self.run_in_netns(at, "ip link set eth0 up", "")?,
        }
        Ok(())
    }

    /// Fills a manager's disk, or frees the space again.
    pub(super) fn fill(&self, at: usize, full: bool) -> anyhow::Result<()> {
        let ClusterBackend::Namespaces(test_cluster) = &self.backend else {
            bail!("disk-full faults require a cluster in namespaces");
        };
        anyhow::ensure!(
            test_cluster.config().disk.is_some(),
            "cannot fill the disk that the managers share with this machine; use --plan disk"
        );
        let filler = test_cluster.machine(at).directory.join(FILLER);
        if !full {
            return fs::remove_file(&filler).context("could not free the disk space");
        }
        let mut file = fs::File::create(&filler).context("could not fill the disk")?;
        // Write up to the last byte, because fallocate would leave some space free.
        let block = vec![0_u8; 1 << 16];
        for size in [block.len(), 512, 1] {
            while file.write_all(&block[..size]).is_ok() {}
        }
        Ok(())
    }

    /// Returns the directories of a manager's Raft store, one per cluster epoch.
    pub(super) fn stores(&self, at: usize) -> anyhow::Result<Vec<PathBuf>> {
        let data = match &self.backend {
            ClusterBackend::Namespaces(test_cluster) => test_cluster
                .managers
                .get(at)
                .context("the target node is a worker, and only managers have a Raft store")?
                .directory
                .clone(),
            ClusterBackend::Compose(compose) => compose.data(at)?,
            ClusterBackend::Dev(dev) => dev.directory()?.join(&self.nodes[at].name).join("data"),
        };
        let unreadable = || format!("could not read {}", data.display());
        let mut stores = Vec::new();
        for entry in fs::read_dir(&data).with_context(unreadable)? {
            let entry = entry.with_context(unreadable)?;
            if is_store(&entry.file_name().to_string_lossy()) {
                stores.push(entry.path());
            }
        }
        anyhow::ensure!(!stores.is_empty(), "there is no Raft store in {}", data.display());
        Ok(stores)
    }

    /// Returns a node's process IDs, or none if the node is down or on another machine.
    pub(super) fn processes(&self, at: usize) -> Vec<u32> {
        let found = match &self.backend {
            ClusterBackend::Namespaces(test_cluster) => test_cluster.machine(at).processes(),
            ClusterBackend::Compose(compose) => compose.pid(at).map(system::tree),
            ClusterBackend::Dev(dev) => dev.processes(&self.nodes[at].name),
        };
        found.unwrap_or_default()
    }

    /// Returns the address and the network namespace of each node that has its own. A stopped container has none.
    pub(super) fn namespaces(&self) -> Vec<(Ipv4Addr, NetworkNamespace)> {
        let nodes = self.nodes.iter().enumerate();
        nodes
            .filter_map(|(at, node)| Some((node.address, self.namespace(at).ok()?)))
            .collect()
    }

    fn namespace(&self, at: usize) -> anyhow::Result<NetworkNamespace> {
        match &self.backend {
            ClusterBackend::Namespaces(test_cluster) => {
                let namespace = test_cluster.machine(at).namespace.as_ref();
                let namespace = namespace.context("the node has no network namespace of its own")?;
                Ok(namespace.try_clone()?)
            }
            ClusterBackend::Compose(compose) => Ok(NetworkNamespace::of(compose.pid(at)?)?),
            ClusterBackend::Dev(dev) => {
                let network = dev.network.as_ref();
                let network = network.context("the nodes of a loopback cluster share one network")?;
                Ok(network.namespace(&self.nodes[at].name)?)
            }
        }
    }

    /// Runs a command line in the network namespace of a node.
    pub(super) fn run_in_netns(&self, at: usize, line: &str, input: &str) -> anyhow::Result<()> {
        self.namespace(at)?.tool(line, input)
    }

    /// Returns the exit status of a node's daemon if it has exited on its own since the last call. The fault
    /// injection run restarts the daemon shortly afterward, as a service manager would.
    pub(super) fn poll_exit(&mut self, at: usize) -> anyhow::Result<Option<String>> {
        match &mut self.backend {
            ClusterBackend::Namespaces(test_cluster) => Ok(test_cluster
                .machine_mut(at)
                .try_wait()?
                .map(|status| status.to_string())),
            _ => Ok(None), // Docker and `bulkhead dev` restart their own nodes
        }
    }

    /// Returns a node's log.
    pub(super) async fn log(&self, at: usize) -> anyhow::Result<Vec<u8>> {
        match &self.backend {
            ClusterBackend::Namespaces(test_cluster) => Ok(fs::read(test_cluster.machine(at).log())?),
            ClusterBackend::Compose(compose) => compose.log(at).await,
            ClusterBackend::Dev(dev) => {
                dev.directory()?;
                Ok(self
                    .bulkhead(&["dev", "logs", &self.nodes[at].name])
                    .await?
                    .into())
            }
        }
    }

    /// Returns the local directories that hold the nodes' persistent data.
    pub(super) async fn disks(&self) -> anyhow::Result<Vec<PathBuf>> {
        match &self.backend {
            ClusterBackend::Namespaces(test_cluster) => Ok(vec![test_cluster.path().to_owned()]),
            ClusterBackend::Compose(compose) => compose::volumes(&compose.project).await,
            ClusterBackend::Dev(dev) => Ok(dev.directory().into_iter().map(Path::to_owned).collect()),
        }
    }

    /// Returns the cgroups that the test cluster's launchers created. Does not include the cgroups of Docker
    /// containers or of an existing cluster, because this tool does not manage them.
    pub(super) fn cgroups(&self) -> Vec<PathBuf> {
        match &self.backend {
            ClusterBackend::Namespaces(test_cluster) => test_cluster
                .workers
                .iter()
                .flat_map(|worker| launcher_cgroups(&worker.directory))
                .collect(),
            _ => Vec::new(),
        }
    }
}

/// Returns whether `name` is a Raft store directory, and not a corrupt store that a manager moved aside.
fn is_store(name: &str) -> bool {
    let epoch = name.strip_prefix("raft-");
    name == "raft" || epoch.is_some_and(|epoch| epoch.parse::<u64>().is_ok())
}
