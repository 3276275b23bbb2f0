//! The worker's session with a manager: one stream, on which it sends heartbeats and reports, and receives
//! assignments and requests.
//!
//! The session decides only which manager to connect to and when to give up on it; the agent interprets the
//! assignments. Any unexpected message closes the session, and each new session starts with the complete
//! state, so a lost message costs only a reconnect.

mod budget;
mod exec_streams;
mod fetch;
mod key_residue;
mod log_streams;
mod retry;
mod stored_volumes;
mod volume_copies;
mod volume_growth;

pub use fetch::ManagerBlobFetcher;
pub(crate) use stored_volumes::list_stored_volumes;
pub(crate) use volume_growth::grow_volumes;

use crate::agent::trust::WorkerTrustStore;
use crate::agent::{
    AgentMessage, AgentOutput, AgentStateSummary, AssignmentError, EpochAndCommitIndex, UsedVolumes,
};
use budget::LogRateLimiter;
use bulkhead_identity::peers::manager_directory::{KnownManagersCache, TrustedManagers};
use bulkhead_identity::peers::manager_discovery::DiscoveryError;
use bulkhead_identity::x509::bundle::MAX_ROOTS;
use bulkhead_identity::x509::certificate::MAX_CERTIFICATE_BYTES;
use bulkhead_identity::{Identity, tls};
use bulkhead_launcher_client::LauncherClient;
use bulkhead_platform::environment::Clock;
use bulkhead_platform::error::error_chain;
use bulkhead_platform::init_client::InitClient;
use bulkhead_platform::net::dial::DialError;
use bulkhead_platform::sync::send_if_changed;
use bulkhead_proto::limits;
use bulkhead_proto::revocation::ValidIdentities;
use bulkhead_proto::timeouts::{self, HeartbeatTimeouts, NODE_TIMEOUTS};
use bulkhead_proto::wire;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::session_down::Message as Down;
use bulkhead_proto::wire::session_up::Message as Up;
use bulkhead_proto::{Code, status_error};
use exec_streams::RunningExecs;
use futures::TryFutureExt as _;
use log_streams::LogStreams;
use retry::ReconnectPolicy;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// Range of heartbeat intervals that a manager may request.
const HEARTBEAT_INTERVALS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(50)..=limits::WORKER_HEARTBEAT_INTERVAL;
/// Capacity of the queue of messages to the manager. A full queue delays task status reports. It does not
/// delay heartbeats, as long as the manager keeps reading the stream.
const SEND_QUEUE_CAPACITY: usize = 16;
/// Maximum number of managers in a cluster.
const MAX_MANAGERS: usize = 64;
/// Maximum length of a manager's address.
const MAX_ADDRESS_LEN: usize = 300;

/// The manager that this node has a session with.
#[derive(Debug, Clone)]
pub struct ManagerConnection {
    /// The manager's address, as it was dialed.
    pub manager: String,
    /// The channel, for RPCs other than the session stream.
    pub channel: Channel,
    /// The time in the manager's last heartbeat, in milliseconds since 1970, or 0 before the first one.
    pub(crate) manager_now_ms: Arc<AtomicI64>,
    /// Whether this session has told the managers that the host is shutting down.
    pub(crate) announced_shutdown: bool,
}

impl ManagerConnection {
    /// Waits until the worker has a session with a manager, and returns its connection.
    pub(crate) async fn wait(mut watched: watch::Receiver<Option<ManagerConnection>>) -> ManagerConnection {
        let session = watched.wait_for(Option::is_some).await.ok();
        match session.and_then(|current| current.clone()) {
            Some(session) => session,
            None => std::future::pending().await, // the worker is shutting down
        }
    }
}

/// The reason why the worker's session with a manager closed.
#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error("could not connect to the manager")]
    Dial(#[from] DialError),
    #[error("the manager returned an error")]
    Rpc(#[from] Box<tonic::Status>),
    #[error("the manager did not respond in time")]
    OpenTimeout,
    #[error("the manager closed the stream")]
    Closed,
    #[error("no message from the manager for {} ms", .0.as_millis())]
    HeartbeatTimeout(Duration),
    #[error("protocol error: the manager sent {0}")]
    UnexpectedMessage(&'static str),
    #[error(transparent)]
    Assignments(#[from] AssignmentError),
    #[error("the session must restart because this node has a new certificate")]
    Rekeyed,
    #[error("the session must restart to report the new root of the trust metadata")]
    NewTrustRoot,
    #[error("the session must restart to erase the key of a site from its buffers")]
    KeyResidue,
    #[error("the worker has found its managers at other addresses")]
    Redirected,
    #[error("the host is shutting down")]
    HostShutdown,
    #[error("the worker's task agent has exited")]
    AgentExited,
}

impl SessionError {
    /// Returns whether the manager has rejected this machine as a clone of its node.
    fn is_clone(&self) -> bool {
        let SessionError::Rpc(status) = self else {
            return false;
        };
        matches!(
            status_error::code(status),
            Some(Code::OutdatedDisk | Code::SupersededKey)
        )
    }
}

/// Whether the managers accept this machine as its node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SessionVerdict {
    /// There is no session, or it is not committed yet.
    #[default]
    Pending,
    /// The session is committed as the node's only session.
    Accepted,
    /// This machine is an outdated copy of the node. The session does not reconnect.
    Cloned,
}

/// The reply channel of a request for this node's traffic statistics.
pub(crate) type StatsReply = tokio::sync::oneshot::Sender<Vec<wire::TrafficStats>>;

/// A manager's query about this node, and the channel for the report or for the reason why there is none.
pub(crate) type PendingQuery = (
    wire::node_query::Query,
    tokio::sync::oneshot::Sender<Result<wire::node_report::Report, String>>,
);

/// The component that keeps a session open between this worker and one of the managers.
#[derive(Debug)]
pub struct ManagerSession {
    /// The node's identity.
    pub identity: Identity,
    /// The node's description, as reported to the managers.
    pub description: wire::NodeDescription,
    /// The managers' addresses, the trusted root CAs and the root CA that signs new certificates. The session keeps
    /// them up to date.
    pub managers: watch::Sender<wire::Managers>,
    /// Decides which managers to trust. The session records each contact in it.
    pub directory: Arc<KnownManagersCache>,
    /// Publishes the current connection to other components.
    pub connected: watch::Sender<Option<ManagerConnection>>,
    /// Publishes the list of tasks and workers whose certificates are not revoked. It is `None` until a
    /// manager has sent it.
    pub identities: watch::Sender<Option<ValidIdentities>>,
    /// Publishes the node's availability, as last reported by a manager.
    pub availability: watch::Sender<wire::Availability>,
    /// Publishes whether the managers accept this machine as its node.
    pub verdict: watch::Sender<SessionVerdict>,
    /// The latest generation that is durable on this machine's disk.
    pub disk_generation: watch::Receiver<u64>,
    /// Publishes whether a manager has rejected this node since its last session.
    pub rejected: watch::Sender<bool>,
    /// The launcher client, for logs and exec.
    pub runtime: LauncherClient,
    /// The verified TUF metadata, which decides whether an `exec` request is allowed.
    pub trust: WorkerTrustStore,
    /// The record of the volumes that have data on this node.
    pub used_volumes: UsedVolumes,
    /// The latest listing of the volumes on this node's disk. Each is sent in one heartbeat.
    pub stored_volumes: watch::Receiver<wire::StoredVolumes>,
    /// Publishes the volumes that this node must grow.
    pub growth_orders: watch::Sender<Vec<wire::VolumeGrowthOrder>>,
    /// The results of those orders, for the heartbeats.
    pub growth_reports: watch::Receiver<Vec<wire::VolumeGrowthReport>>,
    /// Publishes the orders for this node's copies of replicated volumes.
    pub copy_orders: watch::Sender<Vec<wire::CopyOrder>>,
    /// The reports about those copies.
    pub copy_reports: mpsc::Receiver<wire::CopyReport>,
    /// The client of `bulkhead-init`, if the worker runs under it.
    pub init: Option<InitClient>,
    /// Sends requests for this node's traffic statistics.
    pub stats_requests: mpsc::Sender<StatsReply>,
    /// The mesh listeners of other nodes that this node cannot reach, for the heartbeats.
    pub unreachable_addresses: watch::Receiver<Vec<String>>,
    /// Whether the proxy cannot listen on `--health-address`, for the heartbeats.
    pub is_health_port_closed: watch::Receiver<bool>,
    /// The host ports that the proxy cannot open, as in a heartbeat.
    pub closed_ports: watch::Receiver<Vec<u32>>,
    /// Sends queries for this node's usage, metrics and daemon logs.
    pub queries: mpsc::Sender<PendingQuery>,
    /// The agent's state, for the first message of a session.
    pub agent_summary: watch::Receiver<AgentStateSummary>,
    /// Messages to the agent.
    pub inputs: mpsc::Sender<AgentMessage>,
    /// Messages from the agent.
    pub outputs: mpsc::Receiver<AgentOutput>,
    /// The clock for heartbeat timestamps.
    pub clock: Arc<dyn Clock>,
}

impl ManagerSession {
    /// Maintains a session with a manager until the agent exits. `seed` randomizes the choice of manager and
    /// the retry delays.
    pub async fn run(mut self, seed: u64) {
        let mut retry = ReconnectPolicy::new(seed);
        let directory = self.directory.clone();
        // Exec commands survive a reconnect.
        let mut execs = LogAndExecStreams::new();
        let running = RunningExecs::new(self.used_volumes.clone());
        let mut node_timeout = HeartbeatTimeouts::DEFAULT.node;
        loop {
            let Some(TrustedManagers { managers, expect }) = self.trusted_managers(&directory).await else {
                return;
            };
            if *self.verdict.borrow() == SessionVerdict::Cloned {
                // The worker stops its tasks and exits.
                self.while_draining_agent(std::future::pending::<()>()).await;
                return;
            }
            let managers: Vec<String> = managers.into_iter().map(|entry| entry.address).collect();
            let mut was_connected = false;
            if let Some(manager) = retry.next(&managers) {
                let open_timeout = retry.open_timeout(managers.len(), node_timeout);
                let end = match self.open_stream(manager, expect, open_timeout).await {
                    Err(end) => {
                        if end.is_clone() {
                            self.verdict.send_replace(SessionVerdict::Cloned);
                        }
                        end
                    }
                    Ok(stream) => {
                        send_if_changed(&self.rejected, false);
                        let Err(end) = self
                            .serve_stream(manager, stream, &mut execs, &running, &mut node_timeout)
                            .await;
                        send_if_changed(&self.verdict, SessionVerdict::Pending);
                        was_connected = true;
                        directory.record_contact();
                        end
                    }
                };
                self.connected.send_replace(None);
                if matches!(&end, SessionError::Rpc(status) if is_rejection(status)) {
                    send_if_changed(&self.rejected, true);
                }
                match end {
                    SessionError::AgentExited => return,
                    SessionError::Rekeyed
                    | SessionError::NewTrustRoot
                    | SessionError::KeyResidue
                    | SessionError::HostShutdown => {
                        tracing::info!(reason = %end, "starting a new session with a manager");
                        retry.repeat_last();
                        continue;
                    }
                    end => {
                        let error = error_chain(&end);
                        if retry.is_new_error(manager, &error, was_connected) {
                            tracing::warn!(manager, %error, "the session with a manager closed");
                        }
                    }
                }
            }
            let wait = sleep(retry.next_delay(was_connected, managers.len()));
            if retry.has_just_backed_off(managers.len()) {
                tracing::warn!(
                    "no manager accepts a session; the tasks keep running, and the worker keeps trying"
                );
            }
            if self.while_draining_agent(wait).await.is_none() {
                return;
            }
        }
    }

    /// Runs `future`, and meanwhile discards the messages that the worker's agent wants to send to a manager,
    /// so that the agent never blocks. Nothing is lost, because the next session resends all state. Returns
    /// `None` if the agent has exited.
    async fn while_draining_agent<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(future);
        loop {
            tokio::select! {
                biased;
                done = &mut future => return Some(done),
                output = self.outputs.recv() => drop(output?),
            }
        }
    }

    /// Returns the managers to try, or an empty set if none can be verified. Returns `None` if the agent has
    /// exited.
    async fn trusted_managers(&mut self, directory: &KnownManagersCache) -> Option<TrustedManagers> {
        let managers = self.managers.borrow().managers.clone();
        if managers.is_empty() {
            tracing::error!("no manager address is known; join the cluster again");
        }
        let current = self.identity.current();
        let trusted = directory.trusted_managers(&current, &managers);
        let trusted = self.while_draining_agent(trusted).await?;
        // A node that was removed while it was offline gets no further than this.
        if matches!(
            trusted,
            Err(DiscoveryError::Denied(_) | DiscoveryError::Superseded)
        ) {
            send_if_changed(&self.rejected, true);
        }
        Some(trusted.unwrap_or_else(|error| {
            if error == DiscoveryError::Superseded {
                tracing::error!(%error, "the managers reject this machine");
                self.verdict.send_replace(SessionVerdict::Cloned);
            } else {
                // Re-enrollment logs the same error with the command that fixes it.
                tracing::debug!(%error, "cannot confirm the list of managers");
            }
            TrustedManagers::empty()
        }))
    }

    /// Opens the session stream to a manager, and receives the manager's first message.
    async fn open_stream(
        &mut self,
        manager: &str,
        expect: tls::ExpectedServerIdentity,
        open: Duration,
    ) -> Result<SessionStream, SessionError> {
        // Subscribe before opening the stream, so that a certificate that is installed meanwhile triggers a
        // reconnect.
        let rekeyed = self.identity.changed();
        let channel = tls::session_channel(&self.identity, manager, expect)?;
        let (up, messages) = mpsc::channel(SEND_QUEUE_CAPACITY);
        let summary = self.agent_summary.borrow().clone();
        let mut description = self.description.clone();
        description.trust_root_version = summary.trust_root_version;
        if summary.host_shutting_down {
            // The node becomes not-ready, so the scheduler places the replacements of its tasks elsewhere.
            description.sandbox_error = SessionError::HostShutdown.to_string();
        }
        let disk_generation = *self.disk_generation.borrow();
        let hello = Up::Hello(wire::SessionHello {
            description: Some(description),
            seen_epoch: summary.seen.epoch,
            seen_index: summary.seen.index,
            trusts: self.identity.current().bundle.key_ids(),
            task_ids: summary.tasks.iter().map(|task| task.to_wire()).collect(),
            disk_generation,
            is_known_clone: false,
            volumes: self.used_volumes.list(),
        });
        up.try_send(message(hello)).map_err(|_| SessionError::Closed)?;
        let mut client = DispatcherClient::new(channel.clone())
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .max_encoding_message_size(limits::MAX_MESSAGE_BYTES);
        let opened = async move {
            let opened = client.session(ReceiverStream::new(messages)).await;
            let mut down = opened.map_err(Box::new)?.into_inner();
            let first = down
                .message()
                .await
                .map_err(Box::new)?
                .ok_or(SessionError::Closed)?;
            Ok::<_, SessionError>((down, first))
        };
        let opened = self.while_draining_agent(timeout(open, opened)).await;
        let (down, first) = opened
            .ok_or(SessionError::AgentExited)?
            .map_err(|_| SessionError::OpenTimeout)??;
        let Some(Down::Welcome(welcome)) = first.message else {
            return Err(SessionError::UnexpectedMessage(
                "a first message other than the Welcome message",
            ));
        };
        if welcome.node_id != self.identity.subject().node.as_bytes() {
            return Err(SessionError::UnexpectedMessage(
                "a Welcome message that is addressed to another node",
            ));
        }
        let (seen, got) = (self.agent_summary.borrow().seen, seen(&welcome));
        if got < seen {
            return Err(AssignmentError::Stale { seen, got }.into());
        }
        Ok(SessionStream {
            up,
            down,
            channel,
            welcome,
            rekeyed,
            announced_shutdown: summary.host_shutting_down,
            announced_root: summary.trust_root_version,
        })
    }

    /// Exchanges messages with the manager until the session fails. Updates `node_timeout` whenever the
    /// manager sends a new value.
    async fn serve_stream(
        &mut self,
        manager: &str,
        mut stream: SessionStream,
        execs: &mut LogAndExecStreams,
        running: &RunningExecs,
        node_timeout: &mut Duration,
    ) -> Result<Infallible, SessionError> {
        let up = stream.up;
        let channel = stream.channel;
        let welcome = stream.welcome;
        while self.outputs.try_recv().is_ok() {} // discard output from an earlier session
        while self.copy_reports.try_recv().is_ok() {}
        tracing::info!(
            manager,
            node.name = welcome.name,
            "established a session with a manager"
        );
        let mut log_streams = LogAndExecStreams::new();
        let logs = Arc::new(LogStreams {
            runtime: self.runtime.clone(),
            stats_requests: self.stats_requests.clone(),
            queries: self.queries.clone(),
            rate_limiter: LogRateLimiter::new(),
        });
        let period = match welcome.heartbeat_ms {
            0 => limits::WORKER_HEARTBEAT_INTERVAL,
            requested => Duration::from_millis(requested),
        };
        let mut heartbeat =
            tokio::time::interval(period.clamp(*HEARTBEAT_INTERVALS.start(), *HEARTBEAT_INTERVALS.end()));
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_received = Instant::now();
        *node_timeout = timeouts::clamp(welcome.node_timeout_ms, &NODE_TIMEOUTS);
        let mut clock_is_off = false; // warn only once per session
        // The list of managers as this session knows it. Any other change comes from the host's administrator.
        let mut list_updates = self.managers.subscribe();
        let mut listed = list_updates.borrow().managers.clone();
        // An input for which the agent has no capacity yet. The stream is not read meanwhile.
        let mut pending = Some(AgentMessage::Welcome(seen(&welcome)));
        let manager_now_ms = Arc::new(AtomicI64::new(0));
        self.connected.send_replace(Some(ManagerConnection {
            manager_now_ms: manager_now_ms.clone(),
            announced_shutdown: stream.announced_shutdown,
            manager: manager.to_owned(),
            channel: channel.clone(),
        }));
        let mut residue = key_residue::KeyResidue::default();
        let mut exec_channel = key_residue::ExecChannel::Session;
        loop {
            let silence = HeartbeatTimeouts::session(*node_timeout);
            // Each branch is cancel-safe: a message is either consumed completely or stays queued.
            tokio::select! {
                biased;
                _ = heartbeat.tick() => {
                    if ![0, self.agent_summary.borrow().trust_root_version].contains(&stream.announced_root) {
                        return Err(SessionError::NewTrustRoot);
                    }
                    if residue.is_due(Instant::now()) {
                        return Err(SessionError::KeyResidue);
                    }
                    let root = self.agent_summary.borrow().trust_root_digest;
                    let is_listed = self.stored_volumes.has_changed().unwrap_or(false);
                    let stored_volumes = is_listed.then(|| self.stored_volumes.borrow_and_update().clone());
                    let beat = wire::Heartbeat {
                        stored_volumes,
                        volume_growths: self.growth_reports.borrow().clone(),
                        now: self.clock.now_ms(),
                        disk_generation: *self.disk_generation.borrow(),
                        is_disk_low: self.agent_summary.borrow().is_disk_low,
                        is_health_port_closed: *self.is_health_port_closed.borrow(),
                        closed_ports: self.closed_ports.borrow().clone(),
                        unreachable_addresses: self.unreachable_addresses.borrow().clone(),
                        trust_root_digest: root.map_or_else(Vec::new, |digest| digest.as_bytes().to_vec()),
                    };
                    // If the queue is full, the stream has stalled and the heartbeat timeout will close the
                    // session.
                    let _ = up.try_send(message(Up::Heartbeat(beat)));
                }
                _ = stream.rekeyed.changed() => return Err(SessionError::Rekeyed),
                Ok(()) = list_updates.changed() => {
                    if list_updates.borrow().managers != listed {
                        return Err(SessionError::Redirected);
                    }
                }
                true = host_shutdown(&mut self.agent_summary), if !stream.announced_shutdown => return Err(SessionError::HostShutdown),
                permit = self.inputs.reserve(), if pending.is_some() => {
                    let permit = permit.map_err(|_| SessionError::AgentExited)?;
                    if let Some(input) = pending.take() {
                        permit.send(input);
                    }
                    last_received = Instant::now(); // the delay was on this side
                }
                Ok((permit, report)) = next_output(&up, &mut self.copy_reports) => permit.send(message(Up::CopyReport(report))),
                output = next_output(&up, &mut self.outputs) => {
                    let (permit, output) = output?;
                    permit.send(message(output?));
                }
                down = stream.down.message(), if pending.is_none() => {
                    last_received = Instant::now();
                    let down = down.map_err(Box::new)?.ok_or(SessionError::Closed)?;
                    match down.message {
                        Some(Down::Heartbeat(beat)) => {
                            send_if_changed(&self.availability, beat.availability());
                            *node_timeout = timeouts::clamp(beat.node_timeout_ms, &NODE_TIMEOUTS);
                            manager_now_ms.store(beat.now, Ordering::Relaxed);
                            clock_is_off = clock_is_off || self.check_clock_skew(manager, beat.now);
                            let orders = beat.volume_growths.into_iter().take(limits::MAX_GROWING_VOLUMES);
                            send_if_changed(&self.growth_orders, Vec::from_iter(orders));
                        }
                        Some(Down::Assignments(update)) => {
                            // A manager sends assignments only after it has committed the session.
                            send_if_changed(&self.verdict, SessionVerdict::Accepted);
                            residue.observe(update.site_hosts.as_ref(), last_received);
                            pending = Some(AgentMessage::Assignments(Box::new(update)));
                        }
                        Some(Down::StatusAck(ack)) => pending = Some(AgentMessage::Acknowledged(ack.sequence)),
                        Some(Down::Managers(list)) => {
                            if listed != list.managers {
                                exec_channel.forget_manager_keys();
                            }
                            listed.clone_from(&list.managers);
                            self.update_managers(list)?;
                        }
                        Some(Down::Published(list)) => {
                            residue.observe(None, last_received);
                            if list.sites.is_some() {
                                exec_channel.separate();
                            }
                            pending = Some(AgentMessage::Published(list));
                        }
                        Some(Down::CopyOrders(list)) => drop(self.copy_orders.send_replace(list.orders)),
                        Some(Down::Identities(update)) => self.identities.send_modify(|list| list.get_or_insert_default().apply(&update)),
                        Some(Down::Logs(request)) => spawn_stream(&mut log_streams, request.stream, |others| {
                            logs.clone().serve(request, others, channel.clone())
                        }),
                        Some(Down::Exec(wire::ExecRequest { stream, node_operation: Some(operation), .. })) => spawn_stream(execs, stream, |others| {
                            exec_streams::serve_node_operation(stream, operation, others, self.init.clone(), channel.clone())
                        }),
                        Some(Down::Exec(request)) => {
                            let connect = || tls::session_channel(&self.identity, manager, TrustedManagers::of(listed.clone()).expect);
                            let channel = exec_channel.select(&channel, connect)?;
                            spawn_stream(execs, request.stream, |others| {
                                let (trust, clock) = (self.trust.clone(), self.clock.clone());
                                exec_streams::serve(request, others, running.clone(), self.runtime.clone(), trust, clock, channel)
                            });
                        }
                        Some(Down::Welcome(_)) => return Err(SessionError::UnexpectedMessage("a second Welcome message in one session")),
                        None => return Err(SessionError::UnexpectedMessage("a message of an unknown type")),
                    }
                }
                () = sleep_until(last_received + silence), if pending.is_none() => return Err(SessionError::HeartbeatTimeout(silence)),
            }
        }
    }

    fn update_managers(&self, message: wire::Managers) -> Result<(), SessionError> {
        let list = &message.managers;
        let fits = |address: &str| !address.is_empty() && address.len() <= MAX_ADDRESS_LEN;
        if list.is_empty() || list.len() > MAX_MANAGERS || !list.iter().all(|entry| fits(&entry.address)) {
            return Err(SessionError::UnexpectedMessage(
                "an empty or oversized list of managers",
            ));
        }
        let fits = |root: &Vec<u8>| root.len() <= MAX_CERTIFICATE_BYTES;
        if message.roots.len() > MAX_ROOTS || !message.roots.iter().all(fits) {
            return Err(SessionError::UnexpectedMessage("an oversized list of root CAs"));
        }
        send_if_changed(&self.managers, message);
        Ok(())
    }

    /// Returns whether the local clock is skewed from the manager's, and logs a warning if so.
    fn check_clock_skew(&self, manager: &str, manager_now_ms: i64) -> bool {
        let ahead_ms = self.clock.now_ms().saturating_sub(manager_now_ms);
        let is_off = u128::from(ahead_ms.unsigned_abs()) > limits::MAX_CLOCK_SKEW.as_millis();
        if is_off {
            tracing::warn!(
                manager,
                ahead_ms,
                "this node's clock differs too much from the manager's clock; synchronize this node's clock"
            );
        }
        is_off
    }
}

/// Returns whether a manager has denied this node's identity, because the node was removed or quarantined, or is a copy.
/// Dates say nothing about membership.
pub(crate) fn is_rejection(status: &tonic::Status) -> bool {
    let code = status_error::code(status);
    status.code() == tonic::Code::PermissionDenied && code.is_some_and(|code| code != Code::CertificateTime)
}

/// The open gRPC stream of a session with a manager.
struct SessionStream {
    up: mpsc::Sender<wire::SessionUp>,
    down: tonic::Streaming<wire::SessionDown>,
    channel: Channel,
    /// The manager's first message.
    welcome: wire::Welcome,
    /// A counter that changes when the node's certificate is replaced.
    rekeyed: watch::Receiver<u64>,
    /// Whether the worker's first message in this session reported that the host is shutting down.
    announced_shutdown: bool,
    /// The version of the TUF root that the worker reported to the manager when this session started, or 0 if
    /// it had none.
    announced_root: u64,
}

/// The log and exec streams that run in addition to the session stream. Dropping the set closes them.
type LogAndExecStreams = JoinSet<()>;

/// Spawns an async task that serves one log or exec stream for the manager. `stream` is the manager's id for
/// the stream. `serve` is called with the number of other open streams.
fn spawn_stream<F>(streams: &mut LogAndExecStreams, stream: u64, serve: impl FnOnce(usize) -> F)
where
    F: Future<Output = Result<(), tonic::Status>> + Send + 'static,
{
    while streams.try_join_next().is_some() {}
    let ended = move |error| tracing::debug!(stream, %error, "log or exec stream closed with an error");
    streams.spawn(serve(streams.len()).unwrap_or_else(ended));
}

/// Waits until the host starts to shut down. Returns `false` if the agent exits first.
async fn host_shutdown(summary: &mut watch::Receiver<AgentStateSummary>) -> bool {
    summary
        .wait_for(|summary| summary.host_shutting_down)
        .await
        .is_ok()
}

/// Waits for capacity in the send queue, and only then receives the next message to send.
async fn next_output<'a, T>(
    up: &'a mpsc::Sender<wire::SessionUp>,
    outputs: &mut mpsc::Receiver<T>,
) -> Result<(mpsc::Permit<'a, wire::SessionUp>, T), SessionError> {
    let permit = up.reserve().await.map_err(|_| SessionError::Closed)?;
    let output = outputs.recv().await.ok_or(SessionError::AgentExited)?;
    Ok((permit, output))
}

fn message(message: Up) -> wire::SessionUp {
    wire::SessionUp {
        message: Some(message),
    }
}

fn seen(welcome: &wire::Welcome) -> EpochAndCommitIndex {
    EpochAndCommitIndex {
        epoch: welcome.epoch,
        index: welcome.index,
    }
}
