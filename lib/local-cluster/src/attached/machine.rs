//! One node of a test cluster: its directory, its address, and its daemon, which can be started, stopped and
//! killed.

use std::ffi::OsString;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::wire::Role;
use nix::mount::{MsFlags, mount};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use tokio::time::Instant;

use super::{PORT, TestClusterConfig, TestNetworkKind, WAIT_TIMEOUT};
use crate::client::poll_until;
use crate::netns::NetworkNamespace;
use crate::system::{self, send_signal};

/// The base of the Unix user IDs for test managers. Manager number N runs as `FIRST_UID + N`, which belongs
/// to no account.
const FIRST_UID: u32 = 77_001;
/// The time limit of [`block_until`], which only ends a test that hangs.
const BLOCKING_TIMEOUT: Duration = Duration::from_secs(120);

/// One node of a test cluster, with its daemon process, data directory and address.
#[derive(Debug)]
pub struct TestMachine {
    /// The node's name in the cluster.
    pub name: String,
    pub ip: Ipv4Addr,
    /// The node's address, as `IP:port`.
    pub address: String,
    /// The node's role.
    pub role: Role,
    /// The data directory.
    pub directory: PathBuf,
    /// The node's network namespace, or `None` if the node uses the host's network.
    pub namespace: Option<NetworkNamespace>,
    /// Extra command-line arguments for a worker's launcher process. They take effect at its next start.
    pub launcher_arguments: Vec<OsString>,
    /// The arguments that a launcher passes to its worker.
    pub(super) worker_arguments: Vec<String>,
    pub(super) bin_dir: PathBuf,
    pub(super) uid: Option<u32>,
    child: Option<Child>,
}

impl TestMachine {
    /// Prepares a node of a test cluster. `number` identifies the node among the nodes with the same role.
    /// `host` is the last octet of its IP address.
    pub(crate) fn new(config: &TestClusterConfig, role: Role, number: u8, host: u8) -> anyhow::Result<Self> {
        let name = match role {
            Role::Manager => format!("manager-{number}"),
            _ => format!("worker-{number}"),
        };
        let directory = config.parent_dir.join(&name);
        config.binary(binary_name(role))?;
        let (ip, namespace): (Ipv4Addr, _) = match &config.network {
            TestNetworkKind::Loopback(subnet) => (format!("{subnet}.{host}").parse()?, None),
            TestNetworkKind::Namespaces(switch) => switch
                .connect(host)
                .map(|(ip, namespace)| (ip, Some(namespace)))?,
        };
        let uid = (role == Role::Manager && geteuid().is_root()).then(|| FIRST_UID + u32::from(number));
        if role == Role::Manager {
            fs::DirBuilder::new().mode(0o700).create(&directory)?;
        }
        if uid.is_some() {
            if let Some(bytes) = config.disk {
                let options = format!("size={bytes},mode=0700");
                let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
                mount(Some("tmpfs"), &directory, Some("tmpfs"), flags, Some(&*options))
                    .with_context(|| format!("failed to mount a tmpfs for {name}"))?;
            }
            chown(&directory, uid, uid)?;
        }
        let mut machine = Self::stopped(name, role, ip, namespace, directory, &config.bin_dir);
        machine.uid = uid;
        if role != Role::Manager {
            let ip = ip.to_string();
            let arguments = ["--publish-address", ip.as_str(), "--name", machine.name.as_str()];
            machine.worker_arguments = arguments.map(String::from).to_vec();
        }
        Ok(machine)
    }

    /// Returns a node whose daemon would run as the current user, with no flag but `--data`.
    pub(super) fn stopped(
        name: String,
        role: Role,
        ip: Ipv4Addr,
        namespace: Option<NetworkNamespace>,
        directory: PathBuf,
        bin_dir: &Path,
    ) -> Self {
        Self {
            name,
            ip,
            address: format!("{ip}:{PORT}"),
            role,
            directory,
            namespace,
            launcher_arguments: Vec::new(),
            worker_arguments: Vec::new(),
            bin_dir: bin_dir.to_owned(),
            uid: None,
            child: None,
        }
    }

    /// Returns the path of the daemon's binary.
    pub(super) fn binary(&self) -> PathBuf {
        self.bin_dir.join(binary_name(self.role))
    }

    /// Returns the pid of the node's daemon. On a worker node, that daemon is the launcher.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn pid(&self) -> anyhow::Result<u32> {
        let child = self.child.as_ref();
        Ok(child
            .with_context(|| format!("{} is not running", self.name))?
            .id())
    }

    /// Returns whether the daemon was started and has not been seen to exit since.
    pub fn is_up(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the path of the local socket.
    pub fn socket(&self) -> PathBuf {
        match self.role {
            Role::Manager => self.directory.join("manager.sock"),
            _ => self.directory.join("worker/worker.sock"),
        }
    }

    /// Returns the path of the log file, which is next to the data directory.
    pub fn log(&self) -> PathBuf {
        self.directory.with_extension("log")
    }

    /// Returns the pid of a process that the launcher started, such as `bulkhead-worker`.
    ///
    /// # Errors
    /// Fails if there is no such process.
    pub fn pid_of(&self, binary: &str) -> anyhow::Result<u32> {
        let found = system::find(binary, system::tree(self.pid()?));
        found.with_context(|| format!("node {} has no running {binary} process", self.name))
    }

    /// Starts the daemon.
    ///
    /// # Errors
    /// Fails if it cannot be spawned.
    pub fn start(&mut self) -> anyhow::Result<()> {
        let log = fs::File::options().create(true).append(true).open(self.log())?;
        let mut command = Command::new(self.binary());
        command.arg("--data").arg(&self.directory);
        if self.role != Role::Manager {
            command.args(&self.launcher_arguments);
            command.arg("--").args(&self.worker_arguments);
        }
        if let Some(uid) = self.uid {
            command.uid(uid).gid(uid);
        }
        // Use a separate process group, so that Ctrl-C reaches only this process, which then stops the
        // daemons in order.
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = match &self.namespace {
            Some(namespace) => namespace.run(|| command.spawn()),
            None => command.spawn(),
        };
        self.child = Some(child.with_context(|| format!("could not start {}", self.name))?);
        Ok(())
    }

    /// Sends SIGTERM and waits for the daemon to exit.
    ///
    /// # Errors
    /// Fails if it is not running or does not exit in time.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        send_signal(self.pid()?, Signal::SIGTERM);
        let what = format!("{} exits", self.name);
        poll_until(&what, WAIT_TIMEOUT, async || {
            matches!(self.try_wait(), Ok(Some(_)))
        })
        .await
    }

    /// Like [`Self::stop`], but blocks the thread, and does nothing if the daemon is not running.
    ///
    /// # Errors
    /// Fails if the daemon does not exit in time, and kills it then.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        let Ok(pid) = self.pid() else { return Ok(()) };
        send_signal(pid, Signal::SIGTERM);
        if let Err(error) = self.wait_for_exit() {
            self.kill()?;
            return Err(error);
        }
        Ok(())
    }

    /// Blocks the thread until the daemon exits.
    ///
    /// # Errors
    /// Fails if it does not exit in time.
    pub fn wait_for_exit(&mut self) -> anyhow::Result<ExitStatus> {
        let what = format!("{} exits", self.name);
        block_until(&what, || self.try_wait())
    }

    /// Returns the daemon's exit status if it has just exited, and marks the node as down.
    ///
    /// # Errors
    /// Fails if the status cannot be read.
    pub fn try_wait(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        let status = self.child.as_mut().map_or(Ok(None), Child::try_wait)?;
        Ok(status.inspect(|_| self.child = None))
    }

    /// Returns all processes of the node: its daemon, the daemon's descendants, and tasks that outlived an
    /// earlier daemon.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn processes(&self) -> anyhow::Result<Vec<u32>> {
        let roots = [self.pid()?]
            .into_iter()
            .chain(system::supervisors(&self.directory));
        Ok(system::trees(roots))
    }

    /// Kills the daemon, its descendants and its tasks immediately, like a power loss.
    ///
    /// # Errors
    /// Fails if the daemon is not running.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        for pid in self.processes()? {
            send_signal(pid, Signal::SIGKILL);
        }
        if let Some(mut child) = self.child.take() {
            child.wait()?;
        }
        Ok(())
    }
}

fn binary_name(role: Role) -> &'static str {
    match role {
        Role::Manager => "bulkhead-manager",
        _ => "bulkhead-launcher",
    }
}

/// Blocks the thread until `check` returns a value.
pub(super) fn block_until<T>(
    what: &str,
    mut check: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let end = Instant::now() + BLOCKING_TIMEOUT;
    loop {
        if let Some(value) = check()? {
            return Ok(value);
        }
        anyhow::ensure!(Instant::now() < end, "timed out waiting until {what}");
        #[expect(clippy::disallowed_methods, reason = "the callers have no runtime")]
        std::thread::sleep(Duration::from_millis(20));
    }
}
