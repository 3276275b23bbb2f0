//! A host on which the package is installed, and which is not part of a cluster yet. The caller runs `init` and `join`.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use bulkhead_proto::wire::Role;

use super::machine::{TestMachine, block_until};
use crate::netns::{NetworkBridge, NetworkNamespace};
use crate::tool;

/// The manager's user, who also owns its files in `tests/golden`.
const MANAGER_UID: u32 = 65_534;

/// A network namespace and a directory, with the daemons of the packaged systemd units. They run only after they are
/// started, and are never restarted. Dropping the host stops them, and releases what its tasks hold.
#[derive(Debug)]
pub struct BareHost {
    /// The directory that contains the data directories `manager` and `worker`.
    pub directory: PathBuf,
    pub namespace: NetworkNamespace,
    /// The equivalent of `bulkhead-manager.service`.
    pub manager: TestMachine,
    /// The equivalent of `bulkhead-worker.service`.
    pub worker: TestMachine,
    /// The equivalent of `bulkhead-tasks.service`.
    pub tasks: TestMachine,
}

impl BareHost {
    /// Creates the host `name` in `parent_dir`, with the binaries in `bin_dir`. `octet` is the last octet of its address.
    /// The bridge is its default gateway.
    pub fn new(
        parent_dir: &Path,
        name: &str,
        bridge: &NetworkBridge,
        octet: u8,
        bin_dir: &Path,
    ) -> anyhow::Result<Self> {
        let (ip, namespace) = bridge.connect(octet)?;
        namespace.tool(&format!("ip route add default via {}", bridge.address), "")?;
        let directory = parent_dir.join(name);
        fs::DirBuilder::new().mode(0o711).create(&directory)?;
        let daemon = |role: Role, kind: &str| -> anyhow::Result<TestMachine> {
            let namespace = Some(namespace.try_clone()?);
            Ok(TestMachine::stopped(
                format!("{kind}-{name}"),
                role,
                ip,
                namespace,
                directory.join(kind),
                bin_dir,
            ))
        };
        let mut manager = daemon(Role::Manager, "manager")?;
        manager.uid = Some(MANAGER_UID);
        fs::DirBuilder::new().mode(0o700).create(&manager.directory)?;
        chown(&manager.directory, manager.uid, manager.uid)?;
        let worker = daemon(Role::Worker, "worker")?;
        let mut tasks = daemon(Role::Worker, "worker")?;
        tasks.launcher_arguments = vec!["--hold-cgroup".into(), directory.join("cgroup").into()];
        Ok(Self {
            directory,
            namespace,
            manager,
            worker,
            tasks,
        })
    }

    /// Replaces the binaries, as installing another package does. A running daemon keeps its own.
    pub fn install(&mut self, bin_dir: &Path) {
        for daemon in [&mut self.manager, &mut self.worker, &mut self.tasks] {
            daemon.bin_dir = bin_dir.to_owned();
        }
    }

    /// Starts the manager, and waits until it has created its local socket.
    pub fn start_manager(&mut self) -> anyhow::Result<()> {
        let socket = self.manager.socket();
        start_and_wait_for(&mut self.manager, &socket)
    }

    /// Starts the worker with these flags, and waits until it has created its local socket. Starts the holder of the
    /// tasks' cgroup first, unless it runs.
    pub fn start_worker(&mut self, flags: &[&str]) -> anyhow::Result<()> {
        let (cgroup_file, socket) = (self.directory.join("cgroup"), self.worker.socket());
        if !self.tasks.is_up() {
            start_and_wait_for(&mut self.tasks, &cgroup_file)?;
        }
        self.worker.launcher_arguments = vec!["--task-cgroup".into(), cgroup_file.into()];
        self.worker.worker_arguments = flags.iter().map(|flag| (*flag).to_owned()).collect();
        start_and_wait_for(&mut self.worker, &socket)
    }

    /// Stops the worker and its tasks, and releases their cgroups and user IDs. Attempts every step, even if one fails.
    pub fn remove_worker(&mut self) -> anyhow::Result<()> {
        let mut result = self.worker.terminate();
        if self.worker.directory.join("launcher").is_dir() {
            let mut forget = Command::new(self.worker.binary());
            forget.arg("--data").arg(&self.worker.directory).arg("--forget");
            result = result.and(tool::run(forget, "").map(drop));
        }
        result.and(self.tasks.terminate())
    }
}

impl Drop for BareHost {
    fn drop(&mut self) {
        // A destructor cannot report errors. A test's leak check finds what they leave behind.
        let _ = self.remove_worker();
        let _ = self.manager.terminate();
    }
}

/// Starts a daemon, and waits until it has created `file`.
fn start_and_wait_for(daemon: &mut TestMachine, file: &Path) -> anyhow::Result<()> {
    if file.exists() {
        fs::remove_file(file)?;
    }
    daemon.start()?;
    let what = format!("{} creates {}", daemon.name, file.display());
    block_until(&what, || Ok(file.exists().then_some(())))
}
