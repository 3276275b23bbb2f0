//! Machines: what each keeps while its program ends and starts again, and how it runs that program.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use bulkhead_manager::program::{self as manager, Config as ManagerConfig, Join, Started};
use bulkhead_manager::refusal::chain;
use bulkhead_proto::wire::JoinRequest;
use bulkhead_proto::{Role, limits};
use bulkhead_raft::file_system::{FileSystem as _, SimFileSystem};
use bulkhead_raft::log_store::{Flushing, Options};
use bulkhead_raft::runtime::Blocking;
use bulkhead_raft::{Replica, Timing};
use bulkhead_worker::config::Config as WorkerConfig;
use bulkhead_worker::program as worker;
use bulkhead_worker::runtime::Launcher;
use futures::FutureExt as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::PORT;
use super::sandbox::Sandbox;
use super::world::SimClock;
use crate::sim::Plan;
use crate::sim::dice::Dice;
use crate::sim::record::{Record, What};

/// Where a ticket is, in a machine's folder.
const TICKET: &str = "ticket";

/// The replica of a machine's program that runs now. Dropped with the program: it holds the store.
type Slot = Arc<Mutex<Option<Replica>>>;

/// One machine, with the program of a manager or of a worker.
pub(super) struct Machine {
    pub(super) role: Role,
    /// Among those of its role, from 1.
    pub(super) id: u64,
    pub(super) name: String,
    plan: Plan,
    folder: PathBuf,
    /// Of a manager: where its replicated store is. Everything else is on real files.
    pub(super) disk: SimFileSystem,
    /// Of a worker.
    pub(super) sandbox: Sandbox,
    lives: Cell<u64>,
    slot: Slot,
    /// Why the program of now ended by itself.
    ended: RefCell<Option<String>>,
    record: Record,
}

impl Machine {
    pub(super) fn new(
        role: Role,
        id: u64,
        plan: &Plan,
        below: &Path,
        record: &Record,
    ) -> std::io::Result<Self> {
        let name = format!("{}{id}", if role == Role::Manager { 'm' } else { 'w' });
        let folder = below.join(&name);
        std::fs::create_dir_all(&folder)?;
        let disk = SimFileSystem::new();
        disk.create_directory(&folder)?;
        Ok(Self {
            role,
            id,
            name,
            plan: plan.clone(),
            folder,
            disk,
            sandbox: Sandbox::default(),
            lives: Cell::new(0),
            slot: Slot::default(),
            ended: RefCell::default(),
            record: record.clone(),
        })
    }

    pub(super) fn manages(&self) -> bool {
        self.role == Role::Manager
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.folder.join("manager.sock")
    }

    pub(super) fn replica(&self) -> Option<Replica> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Lets the store go, as the end of a process does.
    pub(super) fn let_go(&self) {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Why the program ended by itself, once.
    pub(super) fn why_ended(&self) -> Option<String> {
        self.ended.borrow_mut().take()
    }

    pub(super) fn give_ticket(&self, ticket: &str) -> std::io::Result<()> {
        std::fs::write(self.folder.join(TICKET), ticket)
    }

    /// Runs the program until it ends or is killed. Managers are at these addresses.
    pub(super) async fn run(self: Rc<Self>, managers: Rc<[String]>) {
        self.lives.set(self.lives.get() + 1);
        // Each life has dice of its own.
        let seed = self.plan.seed ^ (self.id << 32) ^ (self.lives.get() << 48);
        self.record.note(format_args!("{} runs", self.name));
        let ended = match self.role {
            Role::Manager => {
                self.record.event(What::Runs { member: self.id });
                Box::pin(self.manage(seed, &managers)).await
            }
            _ => Box::pin(self.work(seed, &managers)).await,
        };
        self.ended.replace(Some(match ended {
            Ok(()) => "it was asked to".to_owned(),
            Err(why) => why,
        }));
    }

    async fn manage(&self, seed: u64, managers: &[String]) -> Result<(), String> {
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
            role: Role::Manager,
        };
        let (flushes, slowest) = (Dice::new(seed, 4), self.plan.flush_micros);
        let slot = self.slot.clone();
        let machine = manager::Machine {
            data: self.folder.clone(),
            clock: Arc::new(SimClock),
            entropy: Arc::new(Dice::new(seed, 3)),
            fs: Arc::new(self.disk.mounted()),
            blocking: Blocking::Inline,
            log: Options {
                segment_bytes: self.plan.segment_bytes,
                flushing: Flushing::Delayed(Arc::new(move || sleep(flushes.micros(50, slowest)).boxed())),
                ..Options::default()
            },
            timing: Timing {
                snapshot_every: self.plan.snapshot_every,
                keep: self.plan.keep,
                ..Timing::default()
            },
            started: Some(Started(Arc::new(move |replica| {
                slot.lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .replace(replica);
            }))),
        };
        let ran = manager::run_on(machine, config, CancellationToken::new()).await;
        ran.map_err(|error| chain(&error))
    }

    async fn work(&self, seed: u64, managers: &[String]) -> Result<(), String> {
        let sandbox = self.sandbox.clone();
        let machine = worker::Machine {
            clock: Arc::new(SimClock),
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
