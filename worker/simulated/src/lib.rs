//! Simulates many workers in one process, without running their tasks, to test and measure very large
//! clusters.
//!
//! To the managers each is a worker: it joins with a ticket, has a key, a certificate and a session of its own over its own mutual TLS,
//! follows roots and renewals, and reports of its tasks. Only the tasks are pretended: they run from the moment they are assigned until
//! they are no longer wanted. So each says of itself that it is simulated, and only a lab takes it in.

mod session;
mod tasks;

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_identity::Identity;
use bulkhead_identity::join::{self, Attempts, Enrolment};
use bulkhead_identity::seam::SystemClock;
use bulkhead_identity::store::KeyFile;
use bulkhead_identity::tls::{self, Expect};
use bulkhead_proto::wire::{ManagerAddress, NodeDescription};
use bulkhead_proto::{Code, Role};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

pub use session::renew;

/// Joins under way at once.
const JOINS: usize = 16;
/// Between two tries of a join or a session, as a worker waits.
const AGAIN: Duration = Duration::from_millis(200);
/// A worker that cannot join, or renew, for so long gives up.
const PATIENCE: Duration = Duration::from_secs(30);
/// What each says that it has: processor time in thousandths of a core, and bytes of memory.
const SIZE: (u64, u64) = (64_000, 256 << 30);
/// Why nothing more is heard of a worker: its program ends, or its session did.
const GONE: &str = "the simulated worker is gone";

/// One simulated worker. Dropping it is its death.
#[derive(Debug)]
pub struct Simulated {
    /// Its name in the cluster.
    pub name: String,
    /// Its key and certificate.
    pub identity: Identity,
    managers: Vec<String>,
    work: AbortOnDropHandle<()>,
    sessions: watch::Receiver<Sessions>,
}

/// The sessions of one worker, one after the other.
#[derive(Debug, Clone, Copy, Default)]
struct Sessions {
    begun: usize,
    /// Whether the last one stands.
    stands: bool,
}

/// Joins workers of these names with a ticket for as many, each at the first manager of one of the lists in turn. Where a session
/// fails, a worker tries the next manager of its list.
///
/// # Errors
/// Why the first one did not join; those that had joined are dropped.
pub async fn join_all(
    ticket: &str,
    lists: &[Vec<String>],
    names: impl IntoIterator<Item = String, IntoIter: Send>,
) -> anyhow::Result<Vec<Simulated>> {
    let has_managers = !lists.is_empty() && lists.iter().all(|list| !list.is_empty());
    ensure!(
        has_managers,
        "no manager was named for a simulated worker to join at"
    );
    let joins = names.into_iter().zip(lists.iter().cycle());
    let joins = joins.map(|(name, managers)| Simulated::join(ticket, managers.clone(), name));
    stream::iter(joins).buffered(JOINS).try_collect().await
}

impl Simulated {
    async fn join(ticket: &str, managers: Vec<String>, name: String) -> anyhow::Result<Self> {
        let (attempts, clock) = (Attempts::default(), SystemClock::start());
        let end = Instant::now() + PATIENCE;
        let joined = loop {
            let enrolment = Enrolment {
                require_name: false,
                ticket: ticket.parse()?,
                addresses: managers[..1].to_vec(),
                role: Role::Worker,
                description: description(&name),
                advertise: String::new(),
                listen: String::new(),
                name: name.clone(),
            };
            let (steps, _) = mpsc::channel(1); // nobody watches
            match Box::pin(join::enrol(enrolment, &attempts, &clock, steps)).await {
                // As a program does that joins by itself.
                Err(error) if Instant::now() < end && error.code() != Code::TicketUsed => sleep(AGAIN).await,
                joined => break joined.context("a simulated worker did not join")?,
            }
        };
        let identity = Identity::new(Arc::new(joined.credentials))?;
        Ok(Self::begin(joined.name, identity, managers))
    }

    /// The worker of a key file, which goes on where it was.
    ///
    /// # Errors
    /// Where the file is of no use.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let file = KeyFile::load(path)?;
        let managers = file.managers.into_iter().map(|it| it.address).collect();
        Ok(Self::begin(file.name, Identity::new(file.credentials)?, managers))
    }

    /// Writes the key file from which it can go on later.
    ///
    /// # Errors
    /// Where it cannot be written.
    pub fn save(&self, path: &Path) -> anyhow::Result<()> {
        let managers = self.managers.iter().map(|address| ManagerAddress {
            address: address.clone(),
            ..Default::default()
        });
        let file = KeyFile {
            credentials: self.identity.current(),
            name: self.name.clone(),
            managers: managers.collect(),
            manager: None,
            lock: None,
            standby: None,
        };
        Ok(file.save(path)?)
    }

    fn begin(name: String, identity: Identity, managers: Vec<String>) -> Self {
        let (sessions, seen) = watch::channel(Sessions::default());
        let attending = session::attend(identity.clone(), name.clone(), managers.clone(), sessions);
        Self {
            name,
            identity,
            managers,
            work: AbortOnDropHandle::new(tokio::spawn(attending)),
            sessions: seen,
        }
    }

    /// Keeps its key file as it is from now on, for ever.
    ///
    /// # Errors
    /// Where it cannot be written.
    pub async fn keep(&self, path: &Path) -> anyhow::Result<Infallible> {
        let mut changed = self.identity.changed();
        loop {
            self.save(path)?;
            changed.changed().await.context(GONE)?;
        }
    }

    /// Waits until its session stands, or stands no more.
    ///
    /// # Errors
    /// Where it died.
    pub async fn until(&mut self, stands: bool) -> anyhow::Result<()> {
        let reached = self.sessions.wait_for(|now| now.stands == stands).await;
        reached.map(drop).context(GONE)
    }

    /// How many sessions it has begun.
    pub fn begun(&self) -> usize {
        self.sessions.borrow().begun
    }

    /// Waits until a session stands that began after the first so many.
    ///
    /// # Errors
    /// Where it died.
    pub async fn until_after(&mut self, begun: usize) -> anyhow::Result<()> {
        let reached = self.sessions.wait_for(|now| now.stands && now.begun > begun);
        reached.await.map(drop).context(GONE)
    }

    /// It falls silent, as a machine that lost its power.
    pub fn die(&mut self) {
        self.work.abort();
    }

    /// A connection on which to ask a manager something as this worker.
    ///
    /// # Errors
    /// Where the address is none.
    pub fn channel(&self, manager: &str) -> anyhow::Result<Channel> {
        Ok(tls::channel(&self.identity, manager, Expect::AnyManager)?)
    }

    /// Which manager it joined at.
    pub fn manager(&self) -> &str {
        self.managers.first().map_or("", String::as_str)
    }
}

/// What it says of itself.
fn description(name: &str) -> NodeDescription {
    NodeDescription {
        hostname: name.to_owned(),
        cpu_millis: SIZE.0,
        memory_bytes: SIZE.1,
        program_version: env!("CARGO_PKG_VERSION").into(),
        simulated: true,
        ..Default::default()
    }
}
