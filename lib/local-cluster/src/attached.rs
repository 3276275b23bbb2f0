//! A test cluster whose daemons are children of this process. They can be started, joined, killed and restarted, and are
//! always cleaned up.
//!
//! Managers run as separate unprivileged users and workers under a root launcher, each on its own address, as
//! in production. All state is in one directory. A test that forms its own cluster uses [`BareHost`].

mod groups;
mod host;
mod machine;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_proto::timeouts::{HeartbeatTimeouts, as_millis};
use bulkhead_proto::wire::{
    ClusterStatus, GetClusterStatusRequest, Kind, ListRequest, Node, NodeStatus, Role,
};
use futures::future::try_join_all;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use tokio::time::Instant;

pub use groups::{claims_of, launcher_cgroups, remove_cgroups, remove_claims};
pub use host::BareHost;
pub use machine::TestMachine;

use crate::client::{self, Control, UserCredentials, poll_until};
use crate::netns::NetworkBridge;
use crate::system::{send_signal, supervisors};
use crate::tool;

/// Timeout for every wait on a test cluster. It is far longer than any wait should take.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that daemons get to exit after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(8);
/// The TCP port on which every manager of a test cluster listens.
pub const PORT: u16 = 7443;

/// The configuration of a test cluster: where its binaries and files are, and how its nodes are set up.
#[derive(Debug, Clone)]
pub struct TestClusterConfig {
    /// The directory with the binaries.
    pub bin_dir: PathBuf,
    /// The directory in which the cluster's own directory is created.
    pub parent_dir: PathBuf,
    /// The prefix for the name of the test cluster's directory.
    pub prefix: &'static str,
    /// The network between the nodes.
    pub network: TestNetworkKind,
    /// The size of a tmpfs for each manager's data, or `None` for plain directories on disk.
    pub disk: Option<u64>,
    /// The cluster's election and node timeouts.
    pub timeouts: HeartbeatTimeouts,
}

/// The kind of network between the nodes.
#[derive(Debug, Clone)]
pub enum TestNetworkKind {
    /// Each node has a loopback address that starts with these three octets.
    Loopback(String),
    /// Each node has its own network namespace.
    Namespaces(NetworkBridge),
}

impl TestClusterConfig {
    /// Returns the path of a binary of this build.
    pub fn binary(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.bin_dir.join(name);
        anyhow::ensure!(
            path.is_file(),
            "{} not found: run `make`, or specify the directory of the binaries with --bin",
            path.display()
        );
        Ok(path)
    }
}

/// A test cluster. Dropping it stops its processes and removes their resources.
#[derive(Debug)]
pub struct TestCluster {
    config: TestClusterConfig,
    directory: tempfile::TempDir,
    pub managers: Vec<TestMachine>,
    pub workers: Vec<TestMachine>,
    admin: Option<UserCredentials>,
}

impl TestCluster {
    /// Starts the daemons, forms the cluster, and waits until it is ready. Also returns the time that this
    /// took, from the start of the first daemon.
    pub async fn up(
        config: &TestClusterConfig,
        managers: u8,
        workers: u8,
    ) -> anyhow::Result<(Self, Duration)> {
        Self::up_from_host(config, managers, workers, 1).await
    }

    /// Starts a second test cluster in a subnet that already has one. `first_host` is the last octet of its
    /// first node's address.
    pub async fn up_from_host(
        config: &TestClusterConfig,
        managers: u8,
        workers: u8,
        first_host: u8,
    ) -> anyhow::Result<(Self, Duration)> {
        if workers > 0 && !geteuid().is_root() {
            bail!("workers set up namespaces and cgroups, which requires root");
        }
        let directory = tempfile::Builder::new()
            .prefix(config.prefix)
            .tempdir_in(&config.parent_dir)
            .with_context(|| format!("could not create a directory in {}", config.parent_dir.display()))?;
        // Each node's user must be able to reach its own subdirectory.
        fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o711))?;
        let config = TestClusterConfig {
            parent_dir: directory.path().to_owned(),
            ..config.clone()
        };
        let mut cluster = Self {
            managers: Vec::new(),
            workers: Vec::new(),
            admin: None,
            config,
            directory,
        };
        for number in 1..=managers {
            let manager = TestMachine::new(&cluster.config, Role::Manager, number, first_host + number - 1)?;
            cluster.managers.push(manager);
        }
        for number in 1..=workers {
            let worker = TestMachine::new(
                &cluster.config,
                Role::Worker,
                number,
                first_host + managers + number - 1,
            )?;
            cluster.workers.push(worker);
        }
        let start = Instant::now();
        cluster.machines_mut().try_for_each(TestMachine::start)?;
        cluster.form().await?;
        cluster.ready().await?;
        Ok((cluster, start.elapsed()))
    }

    /// Returns all nodes, managers first.
    pub fn machines(&self) -> impl Iterator<Item = &TestMachine> {
        self.managers.iter().chain(&self.workers)
    }

    /// Returns the node at this index in [`Self::machines`], which must exist.
    pub fn machine(&self, at: usize) -> &TestMachine {
        self.machines().nth(at).expect("node index is in range")
    }

    /// Returns a mutable reference to the node at this index in [`Self::machines`], which must exist.
    pub fn machine_mut(&mut self, at: usize) -> &mut TestMachine {
        self.machines_mut().nth(at).expect("node index is in range")
    }

    fn machines_mut(&mut self) -> impl Iterator<Item = &mut TestMachine> {
        self.managers.iter_mut().chain(&mut self.workers)
    }

    /// Returns the directory that holds all of the cluster's state.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Runs `init` on the first manager, creates join tokens, and joins all other nodes concurrently.
    async fn form(&mut self) -> anyhow::Result<()> {
        let (first, others) = self
            .managers
            .split_first()
            .context("the test cluster has no managers")?;
        let election = format!(
            "--election-timeout={}ms",
            as_millis(self.config.timeouts.election)
        );
        let node = format!("--node-timeout={}ms", as_millis(self.config.timeouts.node));
        self.run_on_node(first, &["init", "--allow-fault-injection", &election, &node])
            .await?;
        let context = self.path().join("config/bulkhead/contexts/default");
        self.admin = Some(UserCredentials::load(&context)?);

        let mut joins = Vec::new();
        for (role, machines) in [("manager", others), ("worker", &self.workers)] {
            if machines.is_empty() {
                continue;
            }
            let file = format!("{}/{role}.token", self.path().display());
            fs::write(&file, self.join_token(role, machines.len()).await?)?;
            joins.extend(machines.iter().map(|machine| (machine, file.clone())));
        }
        let join = async |(machine, join_token): (&TestMachine, String)| {
            self.run_on_node(machine, &["join", "--token-file", &join_token, &first.address])
                .await
        };
        try_join_all(joins.into_iter().map(join)).await.map(drop)
    }

    /// Runs `init` or `join` on a node, as soon as the node's daemon has created its local
    /// socket.
    async fn run_on_node(&self, machine: &TestMachine, subcommand: &[&str]) -> anyhow::Result<()> {
        let (socket, what) = (
            machine.socket(),
            format!("{} listens on its socket", machine.name),
        );
        poll_until(&what, WAIT_TIMEOUT, async || socket.exists()).await?;
        let socket = socket.to_string_lossy();
        // Release 0.1, which the benchmarks use as a baseline, knows only this spelling.
        let mut line = [&["cluster"], subcommand, &["--socket", &socket]].concat();
        if machine.role == Role::Manager {
            line.extend(["--listen", &machine.address, "--advertise", &machine.address]);
            line.extend(["--name", &machine.name]);
        }
        self.bulkhead(&line).await.map(drop)
    }

    /// Returns the configuration that the cluster was created with.
    pub fn config(&self) -> &TestClusterConfig {
        &self.config
    }

    /// Returns the command line that runs `bulkhead` as this cluster's admin.
    ///
    /// # Errors
    /// Fails if the binary is missing.
    pub fn cli_command(&self) -> anyhow::Result<Vec<String>> {
        let config = format!("XDG_CONFIG_HOME={}", self.path().join("config").display());
        let binary = self.config.binary("bulkhead")?.display().to_string();
        let mut arguments = Vec::from_iter(
            "env -u BULKHEAD_CONTEXT -u BULKHEAD_CREDENTIAL -u BULKHEAD_SOCKET"
                .split(' ')
                .map(String::from),
        );
        arguments.extend([config, binary]);
        Ok(arguments)
    }

    /// Runs `bulkhead` with these arguments and returns its output.
    ///
    /// # Errors
    /// Fails with the command's stderr if the command fails.
    pub async fn bulkhead(&self, line: &[&str]) -> anyhow::Result<String> {
        Ok(tool::output(&self.cli_command()?, line).await?.trim().to_owned())
    }

    /// Creates a join token that `uses` nodes can use to join the cluster.
    pub async fn join_token(&self, role: &str, uses: usize) -> anyhow::Result<String> {
        let uses = uses.to_string();
        let line = [
            "cluster",
            "join-token",
            "create",
            "--role",
            role,
            "--uses",
            &uses,
            "-q",
        ];
        self.bulkhead(&line).await
    }

    /// Builds an image of `bulkhead-probe`, the test web server, and stores it as `tag`.
    pub async fn pack_probe(&self, tag: &str) -> anyhow::Result<()> {
        let probe = self.config.binary("bulkhead-probe")?;
        pack_probe(&self.cli_command()?, &probe.to_string_lossy(), tag).await
    }

    /// Returns the path of one of the binaries that the cluster was started from.
    pub fn binary(&self, name: &str) -> anyhow::Result<PathBuf> {
        self.config.binary(name)
    }

    pub fn admin(&self) -> anyhow::Result<&UserCredentials> {
        self.admin.as_ref().context("the cluster is not initialized yet")
    }

    /// Waits until every manager is an up-to-date Raft voter, and every worker is ready.
    pub async fn ready(&self) -> anyhow::Result<()> {
        let admin = self.admin()?;
        let count = self.managers.len();
        for manager in &self.managers {
            let mut control = admin.control(&manager.address)?;
            poll_until(&format!("{} is ready", manager.name), WAIT_TIMEOUT, async || {
                let Ok(status) = status(&mut control).await else {
                    return false;
                };
                let voters = status.members.iter().filter(|member| member.voter).count();
                !status.stale && voters == count && status.leader_member != 0
            })
            .await?;
        }
        let up = self.workers.iter().filter(|worker| worker.is_up()).count();
        let mut control = admin.control(&self.managers[0].address)?;
        poll_until("the workers are ready", WAIT_TIMEOUT, async || {
            nodes(&mut control).await.is_ok_and(|nodes| {
                let ready = nodes
                    .iter()
                    .filter(|node| node.role() == Role::Worker && node.status() == NodeStatus::Ready);
                ready.count() == up
            })
        })
        .await
    }

    /// Returns the index of the leader.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        let admin = self.admin()?;
        let end = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < end {
            for manager in self.managers.iter().filter(|manager| manager.is_up()) {
                let Ok(status) = status(&mut admin.control(&manager.address)?).await else {
                    continue;
                };
                let leader = status.members.iter().find(|member| member.leader);
                let at = self.managers.iter().position(|candidate| {
                    leader.is_some_and(|leader| leader.address == candidate.address) && candidate.is_up()
                });
                if let Some(at) = at.filter(|_| !status.stale) {
                    return Ok(at);
                }
            }
        }
        bail!("no manager is the leader")
    }
}

impl Drop for TestCluster {
    /// Sends SIGTERM to all daemons, kills those that do not exit, and removes what they leave behind.
    fn drop(&mut self) {
        for pid in self
            .workers
            .iter()
            .chain(&self.managers)
            .flat_map(TestMachine::pid)
        {
            send_signal(pid, Signal::SIGTERM);
        }
        let end = Instant::now() + GRACE_PERIOD;
        for machine in self.machines_mut() {
            while machine.is_up() && matches!(machine.try_wait(), Ok(None)) && Instant::now() < end {
                #[expect(clippy::disallowed_methods, reason = "a destructor cannot await")]
                std::thread::sleep(Duration::from_millis(5));
            }
            let _ = machine.kill(); // fails if it has already exited
        }
        // Tasks deliberately outlive their launcher. Their supervisors keep this directory open.
        for pid in supervisors(self.path()) {
            send_signal(pid, Signal::SIGKILL);
        }
        for worker in &self.workers {
            remove_cgroups(&worker.directory);
        }
        remove_claims(self.path());
        if self.config.disk.is_some() {
            for manager in &self.managers {
                let _ = umount2(&manager.directory, MntFlags::MNT_DETACH); // it may not have been mounted yet
            }
        }
    }
}

/// Builds an image from the test web server at the path `probe`, and stores it in the cluster as `tag`.
/// `bulkhead` is the command line that runs the CLI.
pub async fn pack_probe(bulkhead: &[String], probe: &str, tag: &str) -> anyhow::Result<()> {
    let pack = ["image", "pack", probe, "-t", tag];
    let entry = ["--entrypoint", "/bin/bulkhead-probe", "--entrypoint", "serve"];
    tool::output(bulkhead, &[&pack[..], &entry].concat())
        .await
        .map(drop)
}

/// Fetches the cluster's status.
pub async fn status(control: &mut Control) -> Result<ClusterStatus, tonic::Status> {
    let mut request = tonic::Request::new(GetClusterStatusRequest {});
    request.set_timeout(Duration::from_secs(1));
    Ok(control.get_cluster_status(request).await?.into_inner())
}

/// Lists the cluster's nodes.
pub async fn nodes(control: &mut Control) -> Result<Vec<Node>, tonic::Status> {
    // On a busy machine a manager can briefly lose contact with the leader.
    let response = client::retry_unavailable(WAIT_TIMEOUT, async || {
        control.list_objects(ListRequest::of(Kind::Node)).await
    });
    let listed = response.await?.into_inner().objects;
    Ok(listed.iter().filter_map(|item| item.of().cloned()).collect())
}
