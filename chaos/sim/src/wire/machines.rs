//! The simulated machines: how each runs its daemon, and what survives a restart.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bulkhead_launcher_client::LauncherConnection;
use bulkhead_manager::daemon::{self as manager, ManagerConfig, ReplicaObserver, UnattendedJoinOptions};
use bulkhead_platform::error::error_chain;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{JoinRequest, Role};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::file_system::{FileSystem as _, SimFileSystem};
use bulkhead_raft::runtime::{AsyncTaskPauseSwitch, BlockingExecutor};
use bulkhead_worker::daemon as worker;
use bulkhead_worker::daemon::config::WorkerConfig;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::PORT;
use super::sandbox::SimTaskLauncher;
use crate::sim::SimulationPlan;
use crate::sim::host::SimHost;
use crate::sim::record::{LastObservedReplicaState, SimEventKind, SimRecorder};
use crate::sim::rng::SimRng;
use crate::sim::world::SimClock;

/// The name of the join token file in a machine's directory.
const JOIN_TOKEN: &str = "token";

/// The state of a machine's daemon.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ProcessState {
    #[default]
    Running,
    /// A fault stopped the daemon. It stays down until the simulation restarts it.
    Killed,
    /// The daemon exited on its own, and will be restarted at this simulated time.
    RestartAt(Duration),
}

/// A machine that runs a manager or a worker.
#[derive(Default)]
pub(super) struct SimDaemonMachine {
    pub(super) role: Role,
    /// The machine's number within its role, starting at 1.
    pub(super) id: u64,
    pub(super) name: String,
    directory: PathBuf,
    /// The machine's clock error and its daemon's warnings.
    pub(super) host: Rc<SimHost>,
    /// The disk for a manager's Raft store. Everything else is in real files.
    pub(super) disk: SimFileSystem,
    /// The simulated task launcher, which is used if this machine is a worker.
    pub(super) sandbox: SimTaskLauncher,
    incarnations: Cell<u64>,
    /// The clock of each incarnation of a manager. Nearly all of its components refer to it.
    clocks: RefCell<Vec<Weak<SimClock>>>,
    pub(super) state: Cell<ProcessState>,
    /// Whether the disk has failed since the daemon started.
    pub(super) failing: Cell<bool>,
    /// The running daemon's Raft replica. The replica holds the store open, so it is dropped when the daemon stops.
    pub(super) replica: watch::Sender<Option<RaftReplica>>,
    pub(super) seen: RefCell<LastObservedReplicaState>,
    /// The reason why the daemon exited on its own. It is cleared once the simulation has handled the exit.
    pub(super) exit_reason: Cell<Option<String>>,
}

impl SimDaemonMachine {
    pub(super) fn new(role: Role, id: u64, parent_dir: &Path) -> std::io::Result<Self> {
        let name = format!("{}{id}", if role == Role::Manager { 'm' } else { 'w' });
        let machine = Self {
            role,
            id,
            directory: parent_dir.join(&name),
            name,
            ..Self::default()
        };
        machine.create_directory()?;
        Ok(machine)
    }

    fn create_directory(&self) -> std::io::Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        self.disk.create_directory(&self.directory)
    }

    /// Empties the data directory of a machine that is off.
    pub(super) fn erase(&self) -> std::io::Result<()> {
        // The threads of a worker's database may still write to the old files, so a removal could fail.
        let aside = self.directory.with_extension(self.incarnations.get().to_string());
        std::fs::rename(&self.directory, aside)?;
        self.disk.remove_directory(&self.directory)?;
        self.create_directory()
    }

    pub(super) fn is_manager(&self) -> bool {
        self.role == Role::Manager
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.directory.join(if self.is_manager() {
            "manager.sock"
        } else {
            "worker.sock"
        })
    }

    pub(super) fn key_file(&self) -> PathBuf {
        self.directory
            .join(if self.is_manager() { "keys" } else { "node.key" })
    }

    pub(super) fn replica(&self) -> Option<RaftReplica> {
        self.replica.borrow().clone()
    }

    /// Returns whether the clock of any manager that has run on this machine is still in use.
    pub(super) fn holds_manager(&self) -> bool {
        self.clocks.borrow().iter().any(|clock| clock.strong_count() > 0)
    }

    pub(super) fn give_join_token(&self, join_token: &str) -> std::io::Result<()> {
        std::fs::write(self.directory.join(JOIN_TOKEN), join_token)
    }

    /// Runs the daemon until it exits or is killed. `managers` are the managers' addresses. If there are none, the
    /// daemon joins only through its local socket.
    pub(super) async fn run(self: Rc<Self>, record: SimRecorder, managers: Rc<[String]>) -> turmoil::Result {
        self.host.attach();
        self.incarnations.set(self.incarnations.get() + 1);
        let seed = record.plan.incarnation_seed(self.id, self.incarnations.get());
        record.note(format_args!("{} started", self.name));
        let ended = match self.role {
            Role::Manager => {
                record.event(SimEventKind::Started { member: self.id });
                Box::pin(self.run_manager(&record.plan, seed, &managers)).await
            }
            _ => Box::pin(self.run_worker(seed, &managers)).await,
        };
        self.exit_reason
            .set(Some(ended.err().unwrap_or("shutdown was requested".to_owned())));
        Ok(())
    }

    async fn run_manager(&self, plan: &SimulationPlan, seed: u64, managers: &[String]) -> Result<(), String> {
        let own_address = usize::try_from(self.id - 1).ok().and_then(|at| managers.get(at));
        let config = ManagerConfig {
            metrics_address: None,
            init: None,
            data: self.directory.clone(),
            socket: self.socket(),
            join: own_address
                .filter(|_| self.id > 1)
                .map(|own_address| UnattendedJoinOptions {
                    token_file: self.directory.join(JOIN_TOKEN),
                    request: JoinRequest {
                        addresses: managers[..1].to_vec(),
                        listen: format!("0.0.0.0:{PORT}"),
                        advertise: own_address.clone(),
                        name: self.name.clone(),
                        ..Default::default()
                    },
                }),
            addresses: bulkhead_proto::wire::SetAddressesRequest::default(),
            worker_token_file: None,
            unlock_key_file: None,
            host_key_file: None,
            audit_sink: None,
            role: bulkhead_proto::Role::Manager,
        };
        let slot = self.replica.clone();
        let clock = Arc::new(SimClock::Turmoil);
        self.clocks.borrow_mut().push(Arc::downgrade(&clock));
        let machine = manager::ManagerEnvironment {
            data: self.directory.clone(),
            clock,
            entropy: Arc::new(SimRng::new(seed, 3)),
            fs: Arc::new(self.disk.mounted()),
            blocking: BlockingExecutor::Inline,
            log: plan.log_options(seed, AsyncTaskPauseSwitch::default()),
            timing: plan.timing(),
            consensus: manager::ConsensusRuntime::default(),
            init: None,
            host_keys: manager::HostKeys::default(),
            observer: Some(ReplicaObserver(Arc::new(move |replica| {
                drop(slot.send_replace(Some(replica)))
            }))),
        };
        let result = manager::run_on(machine, config, CancellationToken::new()).await;
        result.map_err(|error| error_chain(&error))
    }

    async fn run_worker(&self, seed: u64, managers: &[String]) -> Result<(), String> {
        let sandbox = self.sandbox.clone();
        let machine = worker::WorkerEnvironment {
            clock: Arc::new(SimClock::Turmoil),
            entropy: Arc::new(SimRng::new(seed, 7)),
            launcher: LauncherConnection::in_process(move |calls, events| sandbox.serve(calls, events)),
            init: None,
        };
        let config = WorkerConfig {
            data: self.directory.clone(),
            socket: None,
            publish_address: std::net::Ipv4Addr::UNSPECIFIED.into(),
            advertise: None,
            mesh_port: limits::MESH_PORT,
            join: managers.to_vec(),
            manager: None,
            token_file: (!managers.is_empty()).then(|| self.directory.join(JOIN_TOKEN)),
            rejoin_token_file: None,
            require_successor: false,
            name: Some(self.name.clone()),
            host_key_file: None,
            send_logs: None,
            send_logs_ca: None,
            health_address: None,
            metrics_address: None,
        };
        let result = worker::run(machine, config, std::future::pending()).await;
        result.map_err(|error| bulkhead_platform::error::error_chain(&error))
    }
}
