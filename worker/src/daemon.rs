//! The worker daemon. It waits to join a cluster and then runs as a member, until the launcher or a signal
//! stops it.

mod advertise;
mod boot_token;
pub(crate) mod cert_renewal;
mod clones;
pub mod config;
mod error;
mod faults;
pub(crate) mod key_store;
pub(crate) mod local_api;
mod manager_addresses;
pub(crate) mod member;
pub(crate) mod node_description;
mod node_queries;
mod proxy_client;
mod proxy_watchdog;
mod rejoin;
mod reserved_addresses;

pub use error::{CleanupError, WorkerError};

use crate::agent::run::stored::delete_stored_assignments;
use crate::agent::trust::WorkerTrustStore;
use crate::daemon::config::WorkerConfig;
use crate::daemon::key_store::{KeyStore, KeyStoreError, StoredMembership, remember_roots};
use crate::daemon::node_description::describe_node;
use bulkhead_identity::UnlockKey;
use bulkhead_identity::diagnostics::renew_grants;
use bulkhead_identity::enrollment::join::{self, JoinAttemptStore, JoinOptions, JoinOutcome};
use bulkhead_identity::enrollment::join_token::{JoinToken, JoinTokenFile};
use bulkhead_identity::keys::host_key;
use bulkhead_launcher_client::{LauncherClient, LauncherConnection};
use bulkhead_launcher_protocol::message::{LauncherEvent, Request, TaskSignal};
use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::{Clock, Entropy};
use bulkhead_platform::error::error_chain;
use bulkhead_platform::init_client::InitClient;
use bulkhead_proto::status_error::error_status;
use bulkhead_proto::{Code, Role, wire};
use local_api::{ClusterMembershipState, LocalApiCommand, ProgressSender, UnusableKey};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use tonic::Status;

/// The format version of the worker's data directory. Raise it for any change that the previous release cannot read.
const DATA_FORMAT_VERSION: u32 = 1;
/// Poll interval for the join token file.
const TOKEN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Backoff after a failed attempt to join the cluster automatically.
const JOIN_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: TOKEN_POLL_INTERVAL,
    max: Duration::from_secs(15),
};
/// Maximum time to finish in-flight responses on the worker's local socket at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time to remove the tasks that remain from a cluster that this node no longer belongs to.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Capacity of the command queue.
const COMMAND_QUEUE_CAPACITY: usize = 4;
/// Capacity of the queue of join progress updates.
const PROGRESS_QUEUE_CAPACITY: usize = 16;

/// State shared by all components of the worker, whether or not it is in a cluster.
#[derive(Debug)]
pub(crate) struct NodeContext {
    /// The configuration from the worker's command line.
    pub(crate) config: WorkerConfig,
    /// The node's description, as reported to the managers.
    pub(crate) description: wire::NodeDescription,
    /// The content of the file that pins a TUF root on this host, if there is such a file.
    pub(crate) trust_file: Option<String>,
    /// The launcher client.
    pub(crate) runtime: LauncherClient,
    /// The source of the current time.
    pub(crate) clock: Arc<dyn Clock>,
    /// The entropy source.
    pub(crate) entropy: Arc<dyn Entropy>,
    /// The client of `bulkhead-init`, if the worker runs under it.
    pub(crate) init: Option<InitClient>,
}

/// The dependencies of a worker that a simulation replaces, such as its clock and random number source.
#[derive(Debug)]
pub struct WorkerEnvironment {
    /// The source of the current time.
    pub clock: Arc<dyn Clock>,
    /// The entropy source.
    pub entropy: Arc<dyn Entropy>,
    /// The connection to the launcher.
    pub launcher: LauncherConnection,
    /// The client of `bulkhead-init`, if the worker runs under it.
    pub init: Option<InitClient>,
}

/// Runs the worker until `stop` completes, the launcher closes its socket, or the node leaves its cluster.
/// After the node has left, the launcher restarts the worker. Tasks keep running when the worker exits,
/// because separate processes supervise them.
pub async fn run(
    machine: WorkerEnvironment,
    config: WorkerConfig,
    stop: impl Future<Output = ()>,
) -> Result<(), WorkerError> {
    bulkhead_data_format::ensure_format(&config.data, DATA_FORMAT_VERSION)?;
    let driver = tokio::spawn(machine.launcher.driver);
    let (phase, watched) = watch::channel(ClusterMembershipState::Uninitialized);
    let (drain, drained) = oneshot::channel::<()>();
    let drained = async { drop(drained.await) };
    let (sender, commands) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
    let opened = local_api::serve(&config.socket(), watched, sender.clone(), drained);
    let server = opened.map_err(WorkerError::OpenLocalSocket)?;
    let mut server = std::pin::pin!(server);
    let token = config.rejoin_token_file.as_deref();
    let token = token.and_then(|path| boot_token::take(path, &config.data));
    let boot_rejoin = Box::pin(boot_token::rejoin(token, phase.subscribe(), sender));
    let grants = Box::pin(renew_grants(machine.init.clone(), machine.clock.clone(), || {
        let ClusterMembershipState::Member(member) = phase.borrow().clone() else {
            return None;
        };
        let keys = member.managers.borrow().admin_keys.clone()?;
        let is_connected = member.connected.borrow().is_some();
        is_connected.then(|| (Arc::unwrap_or_clone(member.key_store.identity.current()), keys))
    }));
    let node = NodeContext {
        config,
        description: wire::NodeDescription::default(),
        trust_file: None,
        runtime: machine.launcher.runtime,
        clock: machine.clock,
        entropy: machine.entropy,
        init: machine.init,
    };
    let stop = async {
        stop.await;
        let current = phase.borrow().clone();
        if let ClusterMembershipState::Member(member) = current {
            member::announce_restart(&member).await;
        }
    };
    let result = tokio::select! {
        biased;
        () = stop => {
            tracing::info!("shutting down; tasks keep running");
            Ok(())
        }
        driven = driver => match driven {
            Ok(Err(error)) => Err(WorkerError::LauncherConnection(error)),
            Ok(Ok(())) | Err(_) => {
                tracing::info!("the launcher closed its socket; shutting down, tasks keep running");
                Ok(())
            }
        },
        // Return immediately: there is nothing to drain, and a completed future must not be polled again.
        served = &mut server => {
            served.map_err(WorkerError::LocalSocket)?;
            return Err(WorkerError::ComponentExited(None));
        }
        never = grants => match never {},
        never = boot_rejoin => match never {},
        outcome = run_node(node, machine.launcher.events, &phase, commands) => outcome,
    };
    drop(drain);
    // Do not wait for a client that does not read its response.
    let _ = timeout(DRAIN_TIMEOUT, server).await;
    result
}

async fn run_node(
    mut node: NodeContext,
    events: mpsc::Receiver<LauncherEvent>,
    phase: &watch::Sender<ClusterMembershipState>,
    mut commands: mpsc::Receiver<LocalApiCommand>,
) -> Result<(), WorkerError> {
    let config = &node.config;
    let host = node.runtime.probe().await?;
    node.description = describe_node(&host);
    node.description.os = node.init.as_ref().map(InitClient::boot_report);
    node.trust_file = host.trust_file;
    node.description.mesh_port = config.mesh_port.into();
    let host_keys = config.host_key_file.as_deref().map(host_key::read);
    let host_keys = host_keys.unwrap_or_default();
    let membership = match KeyStore::open(&config.key_file(), &host_keys) {
        Ok(Some(key_store)) if clones::is_rejected(&config.data, key_store.identity.subject().node) => {
            let key = clones::explain(&key_store);
            tracing::error!("{}", key.detail);
            delete_stored_assignments(&config.records());
            stop_serving(&node.runtime)
                .await
                .map_err(WorkerError::StopClone)?;
            tokio::select! {
                biased;
                joined = Box::pin(wait_for_join(&node, &host_keys, Some(&key), phase, &mut commands)) => joined?,
                accepted = Box::pin(clones::wait_until_accepted(&node, &key_store)) => {
                    accepted.map_err(WorkerError::CloneFile)?;
                    None
                }
            }
        }
        Ok(Some(key_store)) => {
            // The worker may have exited after writing the key file but before clearing the pending join.
            JoinAttemptStore::persistent(&config.joining_file()).forget();
            Some((key_store, None))
        }
        Ok(None) => {
            let cleared = clear_previous_membership(config, &node.runtime).await;
            cleared.map_err(WorkerError::ClearMembership)?;
            Box::pin(wait_for_join(&node, &host_keys, None, phase, &mut commands)).await?
        }
        // The TPM may return, so the key file and the tasks stay until an administrator joins the node again.
        Err(KeyStoreError::Sealed(file)) => {
            let key = UnusableKey {
                name: file.name.clone(),
                membership: Box::new(StoredMembership::of_sealed(&file)?),
                problem: "cannot open its sealed key",
                detail: KeyStoreError::Sealed(file).to_string(),
            };
            tracing::error!("{}", key.detail);
            Box::pin(wait_for_join(&node, &host_keys, Some(&key), phase, &mut commands)).await?
        }
        Err(error) => return Err(error.into()),
    };
    // The launcher starts the worker again.
    let Some((key_store, joined)) = membership else {
        return Ok(());
    };
    let advertised = advertise::load(config).map_err(WorkerError::AdvertiseFile)?;
    node.description.advertise = advertised.map(|address| address.to_string()).unwrap_or_default();
    member::run(node, key_store, events, phase, &mut commands, joined).await
}

/// Stops the proxy and removes all tasks and their records. A node outside a cluster must run nothing.
async fn clear_previous_membership(
    config: &WorkerConfig,
    runtime: &LauncherClient,
) -> Result<(), CleanupError> {
    stop_serving(runtime).await?;
    WorkerTrustStore::clear_membership(&config.records()).map_err(CleanupError::Records)
}

/// Stops the proxy and removes all tasks. Named volumes stay.
async fn stop_serving(runtime: &LauncherClient) -> Result<(), CleanupError> {
    if let Err(error) = runtime.execute(Request::EndProxy).await {
        tracing::debug!(%error, "could not stop the proxy; it may not be running"); // as in simulations
    }
    remove_all_tasks(runtime).await
}

/// Kills and removes every task of the launcher.
async fn remove_all_tasks(runtime: &LauncherClient) -> Result<(), CleanupError> {
    let cleared = timeout(CLEANUP_TIMEOUT, async {
        loop {
            let tasks = runtime.tasks().await?;
            if tasks.is_empty() {
                return Ok(());
            }
            for status in tasks {
                let task = status.task.clone();
                tracing::warn!(task.id = %task, "removing a leftover task because this node is not in a cluster");
                if !status.is_alive() {
                    runtime.execute(Request::Remove { task }).await?;
                } else {
                    let signal = TaskSignal::Kill;
                    // The task may still be starting or may have exited. The next iteration checks again.
                    drop(runtime.execute(Request::Signal { task, signal }).await);
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    cleared.await?
}

/// Waits until the node has joined a cluster. If an administrator requested the join, also returns the sender of
/// progress updates, so that the caller can report when the first manager session is established.
///
/// `unusable_key` describes a key file that the worker cannot use. Returns `None` if that node has left instead.
async fn wait_for_join(
    node: &NodeContext,
    host_keys: &[UnlockKey],
    unusable_key: Option<&UnusableKey>,
    phase: &watch::Sender<ClusterMembershipState>,
    commands: &mut mpsc::Receiver<LocalApiCommand>,
) -> Result<Option<(KeyStore, Option<ProgressSender>)>, WorkerError> {
    let config = &node.config;
    tracing::info!(socket = %config.socket().display(), "not in a cluster; waiting for `bulkhead join` on the local socket");
    if config.token_file.is_none() && !config.join.is_empty() {
        tracing::warn!(
            "this worker cannot join automatically, because --join was given without --token-file"
        );
    }
    let joiner = ClusterJoiner {
        node,
        host_keys,
        unusable_key,
        attempts: JoinAttemptStore::persistent(&config.joining_file()),
        phase,
    };
    let mut automatic_join = std::pin::pin!(joiner.join_automatically());
    loop {
        joiner.report_waiting();
        let command = tokio::select! {
            biased;
            command = commands.recv() => command.ok_or(WorkerError::ComponentExited(None))?,
            key_store = &mut automatic_join => return Ok(Some((key_store?, None))),
        };
        let command = match (command, unusable_key) {
            (LocalApiCommand::Leave { force: true, reply }, Some(key)) => {
                std::fs::remove_file(config.key_file()).map_err(WorkerError::RemoveKeyFile)?;
                joiner.attempts.forget();
                tracing::info!(target: "audit", deregistered = false, "this node has left its cluster");
                let cleared = clear_previous_membership(config, &node.runtime).await;
                cleared.map_err(WorkerError::ClearMembership)?;
                let name = key.name.clone();
                drop(reply.send(Ok(wire::LeaveResponse {
                    deregistered: false,
                    name,
                })));
                return Ok(None);
            }
            (command @ LocalApiCommand::Leave { .. }, Some(key)) => {
                let message = format!("this worker {}, so it cannot notify the cluster", key.problem);
                let hint = "repeat with --force; unless another machine runs as this node, then run `bulkhead node rm` on a manager";
                command.reject(Code::NotReady, &message, hint).await;
                continue;
            }
            (command, _) => command,
        };
        let LocalApiCommand::Join { request, steps } = command else {
            let message = "this worker is not in a cluster";
            let hint = "join a cluster first, with `bulkhead join`";
            command.reject(Code::NotMember, message, hint).await;
            continue;
        };
        // The join may wait days for an administrator's approval. Reject other commands meanwhile.
        let joined = tokio::select! {
            biased;
            joined = Box::pin(joiner.enroll(request, Some(steps.clone()))) => joined?,
            () = reject_commands(commands) => return Err(WorkerError::ComponentExited(None)),
        };
        if let Some(key_store) = joined {
            return Ok(Some((key_store, Some(steps))));
        }
    }
}

/// Rejects all commands while a join is in progress.
async fn reject_commands(commands: &mut mpsc::Receiver<LocalApiCommand>) {
    let message = "this worker is already joining a cluster";
    let hint = "wait for the join to finish; if it awaits approval, run `bulkhead node approve` or `node reject` \
         against the cluster";
    while let Some(command) = commands.recv().await {
        command.reject(Code::NotReady, message, hint).await;
    }
}

/// The state needed to join a cluster.
struct ClusterJoiner<'a> {
    node: &'a NodeContext,
    host_keys: &'a [UnlockKey],
    /// The node's key file, if it has one that it cannot use.
    unusable_key: Option<&'a UnusableKey>,
    attempts: JoinAttemptStore,
    phase: &'a watch::Sender<ClusterMembershipState>,
}

impl ClusterJoiner<'_> {
    /// Reports on the local socket that the worker waits for a join.
    fn report_waiting(&self) {
        self.phase.send_replace(match self.unusable_key {
            Some(key) => ClusterMembershipState::LockedOut(key.clone()),
            None => ClusterMembershipState::Uninitialized,
        });
    }

    /// Makes one attempt to join a cluster. On failure, reports the error through `steps` and returns `None`.
    async fn enroll(
        &self,
        request: wire::JoinRequest,
        steps: Option<ProgressSender>,
    ) -> Result<Option<KeyStore>, WorkerError> {
        let config = &self.node.config;
        let advertised = advertise::parse_requested(config, &request.advertise);
        let failed = match (request.join_token.parse::<JoinToken>(), advertised) {
            (_, Err(reason)) => join_error(
                Code::BadField,
                reason,
                "pass one IP address with --advertise, either to the worker or to the join command",
            ),
            (Err(error), _) => {
                let hint = "copy the complete token from `bulkhead cluster join-token create --role worker`";
                if let Some(init) = &self.node.init {
                    Box::pin(init.report_join_failure(&error.to_string(), hint)).await;
                }
                join_error(Code::BadJoinToken, error.to_string(), hint)
            }
            (Ok(join_token), Ok(advertised)) => {
                let phase = ClusterMembershipState::Joining("enrolling".into());
                self.phase.send_replace(phase);
                // If no name is requested, the node is named after the host name in its description.
                let requested = Some(request.name).filter(|name| !name.is_empty());
                let trust_pin = join_token.trust_pin();
                let enrollment = JoinOptions {
                    role: Role::Worker,
                    join_token,
                    addresses: request.addresses,
                    name: requested.or_else(|| config.name.clone()).unwrap_or_default(),
                    require_name: request.require_name,
                    accepts_restores: request.accepts_restores,
                    description: self.node.description.clone(),
                    listen: String::new(),
                    advertise: request.advertise,
                };
                match Box::pin(self.request_membership(enrollment, steps.clone())).await {
                    Ok(enrolled) => {
                        if let Some(key) = self.unusable_key {
                            remember_roots(&config.key_file(), &key.membership.bundle)?;
                            let cleared = clear_previous_membership(config, &self.node.runtime).await;
                            cleared.map_err(WorkerError::ClearMembership)?;
                        }
                        if advertised.is_some() || self.unusable_key.is_none() {
                            advertise::save(config, advertised).map_err(WorkerError::AdvertiseFile)?;
                        }
                        if let Some(pin) = trust_pin {
                            WorkerTrustStore::pin_at_join(&config.records(), pin)
                                .map_err(WorkerError::TrustRecord)?;
                        }
                        if request.accepts_restores {
                            WorkerTrustStore::accept_restores(&config.records(), self.node.clock.now_ms())
                                .map_err(WorkerError::TrustRecord)?;
                        }
                        let key_store = KeyStore::create(&config.key_file(), enrolled, self.host_keys)?;
                        self.attempts.forget();
                        return Ok(Some(key_store));
                    }
                    Err(status) => status,
                }
            }
        };
        self.report_waiting();
        if let Some(steps) = steps {
            drop(steps.send(Err(failed)).await); // the client may have disconnected
        }
        Ok(None)
    }

    /// Enrolls this worker, and stores no key. If the worker has a key file, an old token must not lead it to a removed manager.
    async fn request_membership(
        &self,
        options: JoinOptions,
        steps: Option<ProgressSender>,
    ) -> Result<JoinOutcome, Status> {
        let key_path = self.node.config.key_file();
        if self.node.config.require_successor {
            let bundle = self.unusable_key.map(|key| &key.membership.bundle);
            rejoin::require_successor(bundle, &key_path, &options.join_token, &options.addresses).await?;
        }
        let mut must_confirm = None;
        if let Some(key) = self.unusable_key
            && Box::pin(rejoin::needs_confirmation(&key.membership, &key_path, &options)).await?
        {
            must_confirm = Some(&key.membership.managers);
        }
        let (to, from) = mpsc::channel(PROGRESS_QUEUE_CAPACITY);
        let (enrolled, ()) = tokio::join!(
            Box::pin(join::enroll(
                options,
                &self.attempts,
                self.node.clock.as_ref(),
                to
            )),
            local_api::forward_progress(from, steps, self.phase)
        );
        if let (Err(error), Some(init)) = (&enrolled, &self.node.init) {
            let (reason, hint) = (error_chain(error), error.hint());
            Box::pin(init.report_join_failure(&reason, &hint)).await;
        }
        let mut enrolled =
            enrolled.map_err(|error| join_error(error.code(), error.to_string(), &error.hint()))?;
        if let Some(known) = must_confirm {
            Box::pin(rejoin::confirm_join(&mut enrolled, known)).await?;
        }
        Ok(enrolled)
    }

    /// Joins a cluster without an administrator's request. Resumes a join that was awaiting approval when the
    /// worker last exited. If there is none, joins with the token file from the command line, and retries
    /// with backoff. Never returns if there is no token file either.
    async fn join_automatically(&self) -> Result<KeyStore, WorkerError> {
        let config = &self.node.config;
        let mut backoff = JOIN_BACKOFF.start();
        let mut wait = backoff.next_delay();
        let mut token_file = JoinTokenFile::default();
        // A token that was left on the host would make this a new node, without its volumes.
        let token_path = config.token_file.as_ref().filter(|_| self.unusable_key.is_none());
        loop {
            let request = match (self.attempts.pending(), token_path) {
                (Some(pending), _) => Some(pending),
                (None, None) => return std::future::pending().await,
                (None, Some(file)) => token_file.poll(file).map(|join_token| wire::JoinRequest {
                    join_token: join_token.to_string(),
                    addresses: config.join.clone(),
                    ..Default::default()
                }),
            };
            if let Some(request) = request {
                if let Some(key_store) = Box::pin(self.enroll(request, None)).await? {
                    return Ok(key_store);
                }
                wait = backoff.next_delay();
            }
            tokio::time::sleep(wait).await;
        }
    }
}

fn join_error(code: Code, message: String, hint: &str) -> Status {
    tracing::warn!(message, hint, "could not join the cluster");
    error_status(code, tonic::Code::FailedPrecondition, message, hint)
}
