//! The machines of a run: how each runs its program, and what it keeps when that program ends and starts again.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_manager::program::{self as manager, Config as ManagerConfig, Join, Started};
use bulkhead_manager::refusal::chain;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{JoinRequest, Role};
use bulkhead_raft::Replica;
use bulkhead_raft::file_system::{FileSystem as _, SimFileSystem};
use bulkhead_raft::runtime::{Blocking, Gate};
use bulkhead_worker::config::Config as WorkerConfig;
use bulkhead_worker::program as worker;
use bulkhead_worker::runtime::Launcher;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::PORT;
use super::sandbox::Sandbox;
use crate::sim::Plan;
use crate::sim::dice::Dice;
use crate::sim::record::{Record, Seen, What};
use crate::sim::world::SimClock;

/// Where a ticket is, in a machine's folder.
const TICKET: &str = "ticket";

/// Whether a machine's program runs.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Running {
    #[default]
    Yes,
    /// A fault ended it, and another one has to start it.
    Killed,
    /// It ended by itself, and is started again at this time.
    AgainAt(Duration),
}

/// One machine, with the program of a manager or of a worker.
#[derive(Default)]
pub(super) struct Machine {
    pub(super) role: Role,
    /// Among those of its role, from 1.
    pub(super) id: u64,
    pub(super) name: String,
    folder: PathBuf,
    /// Of a manager: where its replicated store is. Everything else is on real files.
    pub(super) disk: SimFileSystem,
    /// Of a worker.
    pub(super) sandbox: Sandbox,
    lives: Cell<u64>,
    pub(super) running: Cell<Running>,
    /// Whether its disk failed since the program started.
    pub(super) failing: Cell<bool>,
    /// The replica of the program that runs now. It holds the store, so it is taken away when the program ends.
    pub(super) replica: watch::Sender<Option<Replica>>,
    pub(super) seen: RefCell<Seen>,
    /// Why the program ended by itself, until the run has taken note.
    pub(super) ended: Cell<Option<String>>,
}

impl Machine {
    pub(super) fn new(role: Role, id: u64, below: &Path) -> std::io::Result<Self> {
        let name = format!("{}{id}", if role == Role::Manager { 'm' } else { 'w' });
        let machine = Self {
            role,
            id,
            folder: below.join(&name),
            name,
            ..Self::default()
        };
        std::fs::create_dir_all(&machine.folder)?;
        machine.disk.create_directory(&machine.folder)?;
        Ok(machine)
    }

    pub(super) fn manages(&self) -> bool {
        self.role == Role::Manager
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.folder.join("manager.sock")
    }

    pub(super) fn replica(&self) -> Option<Replica> {
        self.replica.borrow().clone()
    }

    pub(super) fn give_ticket(&self, ticket: &str) -> std::io::Result<()> {
        std::fs::write(self.folder.join(TICKET), ticket)
    }

    /// Runs the program until it ends or is killed. Managers are at these addresses.
    pub(super) async fn run(self: Rc<Self>, record: Record, managers: Rc<[String]>) -> turmoil::Result {
        self.lives.set(self.lives.get() + 1);
        let seed = record.plan.seed_of(self.id, self.lives.get());
        record.note(format_args!("{} runs", self.name));
        let ended = match self.role {
            Role::Manager => {
                record.event(What::Runs { member: self.id });
                Box::pin(self.manage(&record.plan, seed, &managers)).await
            }
            _ => Box::pin(self.work(seed, &managers)).await,
        };
        self.ended
            .set(Some(ended.err().unwrap_or("it was asked to".to_owned())));
        Ok(())
    }

    async fn manage(&self, plan: &Plan, seed: u64, managers: &[String]) -> Result<(), String> {
        let own = usize::try_from(self.id - 1).map_or("", |at| &managers[at]);
        let config = ManagerConfig {
            data: self.folder.clone(),
            socket: self.socket(),
            join: (self.id > 1).then(|| Join {
                ticket_file: self.folder.join(TICKET),
                request: JoinRequest {
                    addresses: managers[..1].to_vec(),
                    listen: format!("0.0.0.0:{PORT}"),
                    advertise: own.to_owned(),
                    name: self.name.clone(),
                    ..Default::default()
                },
            }),
            unlock_key_file: None,
            role: bulkhead_proto::Role::Manager,
        };
        let slot = self.replica.clone();
        let machine = manager::Machine {
            data: self.folder.clone(),
            clock: Arc::new(SimClock::Turmoil),
            entropy: Arc::new(Dice::new(seed, 3)),
            fs: Arc::new(self.disk.mounted()),
            blocking: Blocking::Inline,
            log: plan.log(seed, Gate::default()),
            timing: plan.timing(),
            started: Some(Started(Arc::new(move |it| drop(slot.send_replace(Some(it)))))),
        };
        let ran = manager::run_on(machine, config, CancellationToken::new()).await;
        ran.map_err(|error| chain(&error))
    }

    async fn work(&self, seed: u64, managers: &[String]) -> Result<(), String> {
        let sandbox = self.sandbox.clone();
        let machine = worker::Machine {
            clock: Arc::new(SimClock::Turmoil),
            entropy: Arc::new(Dice::new(seed, 7)),
            launcher: Launcher::within(move |calls, events| sandbox.serve(calls, events)),
        };
        let config = WorkerConfig {
            data: self.folder.clone(),
            socket: None,
            publish_address: std::net::Ipv4Addr::UNSPECIFIED.into(),
            calls_port: limits::CALLS_PORT,
            join: managers.to_vec(),
            ticket_file: Some(self.folder.join(TICKET)),
            name: Some(self.name.clone()),
            send_logs: None,
            send_logs_ca: None,
        };
        let ran = worker::run(machine, config, std::future::pending()).await;
        ran.map_err(|error| format!("{error:#}"))
    }
}
