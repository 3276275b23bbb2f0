//! Simulates many workers in one process, without running their tasks, to test and measure very large
//! clusters.
//!
//! To the managers each one is an ordinary worker: it joins with a join token, has its own key, certificate
//! and mTLS session, handles root rotation and certificate renewal, and reports task status. Only the tasks
//! are simulated: they run from the moment they are assigned until they are no longer desired. Each worker
//! therefore reports that it is simulated, and only a test cluster admits it.

mod reports;
mod session;
mod tasks;

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_identity::Identity;
use bulkhead_identity::enrollment::join::{self, JoinAttemptStore, JoinOptions};
use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_platform::environment::SystemClock;
use bulkhead_proto::wire::{ManagerAddress, NodeDescription};
use bulkhead_proto::{Code, Role};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

pub use session::renew;

/// Maximum number of concurrent joins.
const MAX_CONCURRENT_JOINS: usize = 16;
/// The delay between attempts to join or to open a session, as in a real worker.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum time a worker retries a join or a renewal before it gives up.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The resources that each simulated worker reports: CPU in millicores, and memory in bytes.
const RESOURCES: (u64, u64) = (64_000, 256 << 30);
/// The error message for a worker whose process is exiting or whose session has closed.
const STOPPED_MESSAGE: &str = "the simulated worker has stopped";

/// One simulated worker. Dropping it stops the worker abruptly.
#[derive(Debug)]
pub struct SimulatedWorker {
    /// The node name.
    pub name: String,
    /// The worker's key and certificate.
    pub identity: Identity,
    managers: Vec<String>,
    session_task: AbortOnDropHandle<()>,
    sessions: watch::Receiver<WorkerSessionState>,
}

/// The session state of one worker.
#[derive(Debug, Clone, Copy, Default)]
struct WorkerSessionState {
    count: usize,
    /// Whether the latest session is connected.
    is_connected: bool,
}

/// Joins one simulated worker to the cluster for each name. The join token must allow that many joins.
/// `lists` holds lists of manager addresses, which are assigned to the workers round-robin. A worker joins
/// through the first manager in its list, and tries the next one if its session fails.
///
/// # Errors
/// Returns the first join error. Workers that had already joined are dropped.
pub async fn join_all(
    join_token: &str,
    lists: &[Vec<String>],
    names: impl IntoIterator<Item = String, IntoIter: Send>,
) -> anyhow::Result<Vec<SimulatedWorker>> {
    let has_managers = !lists.is_empty() && lists.iter().all(|list| !list.is_empty());
    ensure!(
        has_managers,
        "no manager address was given for the simulated workers to join"
    );
    let joins = names.into_iter().zip(lists.iter().cycle());
    let joins = joins.map(|(name, managers)| SimulatedWorker::join(join_token, managers.clone(), name));
    stream::iter(joins)
        .buffered(MAX_CONCURRENT_JOINS)
        .try_collect()
        .await
}

impl SimulatedWorker {
    async fn join(join_token: &str, managers: Vec<String>, name: String) -> anyhow::Result<Self> {
        let (attempts, clock) = (JoinAttemptStore::default(), SystemClock::start());
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let joined = loop {
            let enrollment = JoinOptions {
                require_name: false,
                accepts_restores: false,
                join_token: join_token.parse()?,
                addresses: managers[..1].to_vec(),
                role: Role::Worker,
                description: description(&name),
                advertise: String::new(),
                listen: String::new(),
                name: name.clone(),
            };
            let (steps, _) = mpsc::channel(1); // progress is discarded
            match Box::pin(join::enroll(enrollment, &attempts, &clock, steps)).await {
                // Retry, as a daemon does when it joins automatically.
                Err(error) if Instant::now() < deadline && error.code() != Code::JoinTokenUsed => {
                    sleep(RETRY_DELAY).await
                }
                joined => break joined.context("a simulated worker failed to join")?,
            }
        };
        let identity = Identity::new(Arc::new(joined.credentials))?;
        Ok(Self::spawn(joined.name, identity, managers))
    }

    /// Resumes a worker from its key file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is invalid.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let file = KeyFile::load(path)?;
        let managers = file.managers.into_iter().map(|manager| manager.address).collect();
        Ok(Self::spawn(file.name, Identity::new(file.credentials)?, managers))
    }

    /// Writes the key file from which the worker can be resumed.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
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

    fn spawn(name: String, identity: Identity, managers: Vec<String>) -> Self {
        let (sessions, receiver) = watch::channel(WorkerSessionState::default());
        let session_loop =
            session::maintain_session(identity.clone(), name.clone(), managers.clone(), sessions);
        Self {
            name,
            identity,
            managers,
            session_task: AbortOnDropHandle::new(tokio::spawn(session_loop)),
            sessions: receiver,
        }
    }

    /// Rewrites the key file whenever the worker's credentials change. Returns only on error.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn keep_saved(&self, path: &Path) -> anyhow::Result<Infallible> {
        let mut changed = self.identity.changed();
        loop {
            self.save(path)?;
            changed.changed().await.context(STOPPED_MESSAGE)?;
        }
    }

    /// Waits until the session is connected, or disconnected if `connected` is false.
    ///
    /// # Errors
    /// Fails if the worker has stopped.
    pub async fn wait_for_connection_state(&mut self, connected: bool) -> anyhow::Result<()> {
        let reached = self.sessions.wait_for(|now| now.is_connected == connected).await;
        reached.map(drop).context(STOPPED_MESSAGE)
    }

    /// Returns the number of sessions that the worker has opened.
    pub fn session_count(&self) -> usize {
        self.sessions.borrow().count
    }

    /// Waits until the worker has opened more than `previous_count` sessions and is connected.
    ///
    /// # Errors
    /// Fails if the worker has stopped.
    pub async fn wait_for_new_session(&mut self, previous_count: usize) -> anyhow::Result<()> {
        let reached = self
            .sessions
            .wait_for(|now| now.is_connected && now.count > previous_count);
        reached.await.map(drop).context(STOPPED_MESSAGE)
    }

    /// Stops the worker without notice, like a machine that loses power.
    pub fn crash(&mut self) {
        self.session_task.abort();
    }

    /// Returns a channel to `manager` that authenticates as this worker.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn channel(&self, manager: &str) -> anyhow::Result<Channel> {
        Ok(tls::channel(
            &self.identity,
            manager,
            ExpectedServerIdentity::AnyManager,
        )?)
    }

    /// Returns the address of the manager at which the worker joined.
    pub fn manager(&self) -> &str {
        self.managers.first().map_or("", String::as_str)
    }
}

/// Returns the node description that a simulated worker reports.
fn description(name: &str) -> NodeDescription {
    NodeDescription {
        hostname: name.to_owned(),
        architecture: std::env::consts::ARCH.to_owned(),
        cpu_millis: RESOURCES.0,
        memory_bytes: RESOURCES.1,
        simulated: true,
        ..NodeDescription::of_this_release()
    }
}
