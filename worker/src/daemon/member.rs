//! The worker as a cluster member. Runs the agent, the session, the proxy client and certificate renewal,
//! until one of them exits or the node leaves the cluster.

use crate::agent::records::TaskRecords;
use crate::agent::run::stored::{AssignmentStore, delete_stored_assignments};
use crate::agent::trust::WorkerTrustStore;
use crate::agent::{AgentError, AgentMessage, MeshSupport, UsedVolumes, WorkerAgent};
use crate::daemon::advertise;
use crate::daemon::cert_renewal;
use crate::daemon::clones;
use crate::daemon::faults::ActiveTrafficFaults;
use crate::daemon::key_store::KeyStore;
use crate::daemon::local_api::{ClusterMembershipState, LocalApiCommand, ProgressSender};
use crate::daemon::manager_addresses;
use crate::daemon::node_queries::{self, NodeReporter};
use crate::daemon::proxy_client::{self, ProxyQuery};
use crate::daemon::proxy_watchdog::ProxyWatchdog;
use crate::daemon::{NodeContext, WorkerError, reject_commands, rejoin, remove_all_tasks, stop_serving};
use crate::images::BlobStore;
use crate::logs::forward;
use crate::replication::Replicator;
use crate::session::{
    ManagerBlobFetcher, ManagerConnection, ManagerSession, SessionVerdict, grow_volumes, list_stored_volumes,
};
use crate::usage::UsageMonitor;
use bulkhead_identity::enrollment::join::JoinAttemptStore;
use bulkhead_identity::peers::manager_directory::KnownManagersCache;
use bulkhead_identity::peers::manager_search::{load_candidates, store_candidates};
use bulkhead_launcher_protocol::message::LauncherEvent;
use bulkhead_platform::environment::random;
use bulkhead_platform::log_sink;
use bulkhead_proto::revocation::ValidIdentities;
use bulkhead_proto::status_error::error_status;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::{Code, wire};
use futures::FutureExt as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

/// Capacity of the node's blob store, in bytes.
const BLOB_STORE_CAPACITY: u64 = 64 << 30;
/// Maximum time that a join waits for the worker's first connection to a manager. The worker keeps trying
/// afterward.
const FIRST_SESSION_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to wait for a manager to acknowledge that this node is leaving.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time an exiting worker waits for a manager to commit the notice that the worker is restarting. The
/// wait must be short, because the launcher kills the worker after 10 s.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without a connection to a manager after which the worker restarts terminated tasks itself. A failover
/// to another manager takes less time.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);
/// Maximum time that a failing worker waits for its components, which a hung disk can block.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Capacity of the channels between the session and the agent.
const CHANNEL_CAPACITY: usize = 16;

/// State shared by all components of a worker that is in a cluster.
#[derive(Debug)]
pub(crate) struct JoinedWorker {
    pub(crate) node: NodeContext,
    /// The node's key file.
    pub(crate) key_store: KeyStore,
    /// The current session, if any.
    pub(crate) connected: watch::Sender<Option<ManagerConnection>>,
    /// Whether the managers accept this machine as its node.
    verdict: watch::Sender<SessionVerdict>,
    /// Whether a manager has rejected this node since its last session.
    pub(crate) rejected: watch::Sender<bool>,
    /// The latest information from the managers: their addresses, the trusted root CAs and the generation
    /// number of the cluster's keys.
    pub(crate) managers: watch::Sender<wire::Managers>,
    /// Decides which managers to trust, for the session and for re-enrollment.
    pub(crate) directory: Arc<KnownManagersCache>,
    /// The tasks and workers whose certificates are not revoked, or `None` until a manager has sent the list.
    pub(crate) identities: watch::Sender<Option<ValidIdentities>>,
    /// Additional addresses at which to look for the managers, from `--join` or from the host's
    /// administrator.
    pub(crate) candidate_addresses: watch::Sender<BTreeSet<String>>,
    /// The queue of queries on the latest connection to the proxy. It closes with that connection.
    pub(crate) proxy_queries: watch::Sender<Option<mpsc::Sender<ProxyQuery>>>,
    pub(crate) proxy_watchdog: ProxyWatchdog,
    pub(crate) traffic_faults: ActiveTrafficFaults,
    /// The mesh listeners of other nodes that the connected proxy cannot reach.
    pub(crate) unreachable_addresses: watch::Sender<Vec<String>>,
    /// Whether the proxy cannot listen on `--health-address`.
    pub(crate) is_health_port_closed: watch::Sender<bool>,
    /// The host ports that the proxy cannot open, as in a heartbeat.
    pub(crate) closed_ports: watch::Sender<Vec<u32>>,
}

/// Runs until the node has left the cluster or a component fails. If the node has just joined, `joined`
/// receives the progress of its first session.
pub(crate) async fn run(
    node: NodeContext,
    key_store: KeyStore,
    events: mpsc::Receiver<LauncherEvent>,
    phase: &watch::Sender<ClusterMembershipState>,
    commands: &mut mpsc::Receiver<LocalApiCommand>,
    joined: Option<ProgressSender>,
) -> Result<(), WorkerError> {
    let member = Arc::new(JoinedWorker {
        managers: watch::Sender::new(wire::Managers {
            managers: key_store.managers(),
            ..Default::default()
        }),
        directory: Arc::default(),
        connected: watch::Sender::default(),
        verdict: watch::Sender::default(),
        rejected: watch::Sender::default(),
        identities: watch::Sender::default(),
        candidate_addresses: watch::Sender::new(load_candidates(&node.config.data, &node.config.join)),
        proxy_queries: watch::Sender::default(),
        proxy_watchdog: ProxyWatchdog::default(),
        traffic_faults: ActiveTrafficFaults::default(),
        unreachable_addresses: watch::Sender::default(),
        is_health_port_closed: watch::Sender::default(),
        closed_ports: watch::Sender::default(),
        node,
        key_store,
    });
    phase.send_replace(ClusterMembershipState::Member(member.clone()));
    let mut components = spawn_components(&member, events).await?;
    let _joining =
        joined.map(|steps| AbortOnDropHandle::new(tokio::spawn(report_first_session(member.clone(), steps))));
    let attempts = JoinAttemptStore::default();
    loop {
        let command = tokio::select! {
            biased;
            Some(ended) = components.join_next() => {
                ended.map_err(|panic| WorkerError::ComponentExited(Some(panic)))??;
                return Err(stop_and_find_cause(components).await);
            }
            () = clones::wait_for_rejection(member.verdict.subscribe()) => {
                let node = &member.node;
                let recorded = clones::record_rejection(&node.config.data, member.key_store.identity.subject().node);
                // The agent stops first, so that it starts no task after the others have been killed.
                components.shutdown().await;
                delete_stored_assignments(&node.config.records());
                stop_serving(&node.runtime).await.map_err(WorkerError::StopClone)?;
                // The launcher starts the worker again, which then waits for a join.
                return recorded.map_err(WorkerError::CloneFile);
            }
            command = commands.recv() => command.ok_or(WorkerError::ComponentExited(None))?,
        };
        let name = member.key_store.name.clone();
        let (force, reply) = match command {
            LocalApiCommand::Leave { force, reply } => (force, reply),
            LocalApiCommand::SetManagers {
                addresses,
                known_only,
                reply,
            } => {
                let result = manager_addresses::set(&member, addresses, known_only).await;
                drop(reply.send(result));
                continue;
            }
            LocalApiCommand::SetAdvertise { address, reply } => {
                let result = store_advertise_address(&member.node, &address);
                let must_restart = result.is_ok() && address != member.node.description.advertise;
                if must_restart {
                    phase.send_replace(ClusterMembershipState::Joining(
                        "restarting with a new advertise address".into(),
                    ));
                }
                drop(reply.send(result));
                if !must_restart {
                    continue;
                }
                // The launcher starts the worker again. Tasks keep running.
                announce_restart(&member).await;
                return Ok(());
            }
            LocalApiCommand::Join { request, steps } => {
                let enrolled = tokio::select! {
                    biased;
                    enrolled = Box::pin(rejoin::enroll(&member, request, &attempts, &steps, phase)) => enrolled,
                    () = reject_commands(commands) => return Err(WorkerError::ComponentExited(None)),
                };
                match enrolled {
                    Ok(new) => {
                        phase
                            .send_replace(ClusterMembershipState::Joining("restarting as a new node".into()));
                        components.shutdown().await;
                        // The launcher starts the worker again.
                        return Box::pin(rejoin::replace_membership(&member, new, steps)).await;
                    }
                    Err(status) => {
                        phase.send_replace(ClusterMembershipState::Member(member.clone()));
                        drop(steps.send(Err(status)).await); // the client may have disconnected
                        continue;
                    }
                }
            }
        };
        let leave = async {
            if !force {
                ensure_no_running_tasks(&member).await?;
            }
            deregister(&member).await
        };
        let deregistered = match leave.await {
            Err(status) if !force => {
                drop(reply.send(Err(status)));
                continue;
            }
            deregistered => deregistered.is_ok(),
        };
        // Remove the key first. Without a key, the next start clears the remaining membership state.
        std::fs::remove_file(member.node.config.key_file()).map_err(WorkerError::RemoveKeyFile)?;
        drop(store_candidates(&member.node.config.data, &[])); // they match no manager of another cluster
        tracing::info!(target: "audit", deregistered, "this node has left its cluster");
        // The agent stops first, so that it starts no task after the others have been killed.
        components.shutdown().await;
        let response = remove_all_tasks(&member.node.runtime).await.map_err(|error| {
            let message = format!("node '{name}' has left, but its tasks could not be killed: {error}");
            let hint = "the worker keeps trying; see its log";
            error_status(Code::Internal, tonic::Code::Internal, message, hint)
        });
        drop(reply.send(response.map(|()| wire::LeaveResponse { deregistered, name })));
        return Ok(());
    }
}

/// Replaces the advertise address that was given when the worker joined.
fn store_advertise_address(node: &NodeContext, address: &str) -> Result<(), Status> {
    let parsed = advertise::parse_requested(&node.config, address).map_err(|reason| {
        let hint = "pass one IP address, and remove --advertise from the worker's options";
        error_status(Code::BadField, tonic::Code::InvalidArgument, reason, hint)
    })?;
    advertise::save(&node.config, parsed).map_err(|error| {
        let message = format!("could not store the advertise address: {error}");
        error_status(
            Code::Internal,
            tonic::Code::Internal,
            message,
            "check the worker's data directory",
        )
    })?;
    tracing::info!(target: "audit", address, "the host's administrator changed this worker's advertise address");
    Ok(())
}

/// Starts all components. If any of them exits, the worker exits.
async fn spawn_components(
    member: &Arc<JoinedWorker>,
    events: mpsc::Receiver<LauncherEvent>,
) -> Result<JoinSet<Result<(), AgentError>>, WorkerError> {
    let node = &member.node;
    let metrics_listener = node_queries::bind(node).await?;
    let clock = member.node.clock.clone();
    let records = TaskRecords::open(&node.config.records()).map_err(AgentError::Disk)?;
    let blobs =
        BlobStore::open(&node.config.data.join("images"), BLOB_STORE_CAPACITY).map_err(AgentError::Disk)?;
    let fetch = ManagerBlobFetcher::new(member.connected.subscribe());
    let (port_errors, ports) = watch::channel(bulkhead_proxy::PortErrors::new());
    let now_ms = move || clock.now_ms();
    let trust = WorkerTrustStore::open(&node.config.records(), node.trust_file.as_deref());
    trust.expect_cluster(member.key_store.identity.subject().cluster);
    trust.expect_node(member.key_store.identity.subject().node);
    let mut agent = WorkerAgent::new(
        node.runtime.clone(),
        blobs,
        records,
        trust.clone(),
        fetch,
        ports,
        now_ms,
    )
    .map_err(AgentError::Disk)?;
    agent.launcher_lowers_ulimits = !super::node_description::has_max_ulimits(&node.description);
    if node.description.no_mesh {
        agent.mesh = MeshSupport::Unavailable;
    }
    let (count, counts) = mpsc::channel(CHANNEL_CAPACITY);
    let (queries, pending_queries) = mpsc::channel(CHANNEL_CAPACITY);
    let (inputs, from_session) = mpsc::channel(CHANNEL_CAPACITY);
    let (to_session, outputs) = mpsc::channel(CHANNEL_CAPACITY);
    let generation = clones::load_generation(&node.config.data).map_err(WorkerError::CloneFile)?;
    let (generation, disk_generation) = watch::channel(generation);
    let (listings, stored_volumes) = watch::channel(bulkhead_proto::wire::StoredVolumes::default());
    let (growth_orders, ordered_growths) = watch::channel(Vec::new());
    let (finished_growths, growth_reports) = watch::channel(Vec::new());
    let (copy_orders, ordered_copies) = watch::channel(Vec::new());
    let (reports, copy_reports) = mpsc::channel(bulkhead_proto::limits::MAX_COPIES_PER_NODE);
    let replicator = Replicator {
        node_id: member.key_store.identity.subject().node.to_wire(),
        listen_address: node.config.publish_address,
        runtime: node.runtime.clone(),
        trust: trust.clone(),
        used_volumes: UsedVolumes::new(&node.config.records()),
        clock: node.clock.clone(),
        reports,
        mountable: watch::Sender::default(),
    };
    agent.replicated = replicator.mountable.subscribe();
    let session = ManagerSession {
        identity: member.key_store.identity.clone(),
        description: node.description.clone(),
        managers: member.managers.clone(),
        connected: member.connected.clone(),
        identities: member.identities.clone(),
        availability: watch::Sender::default(),
        verdict: member.verdict.clone(),
        directory: member.directory.clone(),
        disk_generation,
        rejected: member.rejected.clone(),
        runtime: node.runtime.clone(),
        trust: trust.clone(),
        used_volumes: UsedVolumes::new(&node.config.records()),
        stored_volumes,
        growth_orders,
        growth_reports,
        copy_orders,
        copy_reports,
        init: node.init.clone(),
        stats_requests: count,
        unreachable_addresses: member.unreachable_addresses.subscribe(),
        is_health_port_closed: member.is_health_port_closed.subscribe(),
        closed_ports: member.closed_ports.subscribe(),
        queries,
        agent_summary: agent.summary.subscribe(),
        inputs: inputs.clone(),
        outputs,
        clock: node.clock.clone(),
    };
    agent.store = Some(AssignmentStore::new(
        &node.config.records(),
        member.key_store.identity.clone(),
        node.entropy.clone(),
        session.availability.subscribe(),
        member.rejected.subscribe(),
    ));
    // Without entropy, the only consequence is that workers start with the same manager.
    let seed = random(&*node.entropy).map_or(0, u64::from_le_bytes);

    let mut components = JoinSet::new();
    // Forward logs if the host's administrator has configured a sink.
    if let Some(sink) = node.config.send_logs.clone() {
        let anchor = log_sink::load_trust_anchors(node.config.send_logs_ca.as_deref())?;
        let sender = log_sink::LogSinkClient::new(sink, anchor);
        let forwarding = forward::run(
            node.runtime.clone(),
            member.key_store.name.clone(),
            node.config.data.join("sent-logs"),
            sender,
            agent.log_sources.subscribe(),
        );
        components.spawn(forwarding.map(Ok));
    }
    components.spawn(
        proxy_client::run(
            member.clone(),
            agent.proxy_config.subscribe(),
            port_errors,
            counts,
        )
        .map(Ok),
    );
    let (monitor, usage) =
        UsageMonitor::new(node.runtime.clone(), node.clock.clone(), node.config.data.clone());
    components.spawn(monitor.run(agent.inventory.subscribe()).map(Ok));
    let reporter = Arc::new(NodeReporter {
        member: member.clone(),
        trust,
        usage,
        inventory: agent.inventory.subscribe(),
        proxy_config: agent.proxy_config.subscribe(),
    });
    if let Some(listener) = metrics_listener {
        components.spawn(reporter.clone().serve_metrics(listener).map(Ok));
    }
    components.spawn(reporter.serve_queries(pending_queries).map(Ok));
    components.spawn(list_stored_volumes(node.runtime.clone(), listings).map(Ok));
    components.spawn(grow_volumes(node.runtime.clone(), ordered_growths, finished_growths).map(Ok));
    components.spawn(replicator.run(ordered_copies).map(Ok));
    components.spawn(session.run(seed).map(Ok));
    let raising = clones::raise_generation(node.config.data.clone(), generation, member.verdict.subscribe());
    components.spawn(raising.map(Ok));
    components.spawn(report_outages(member.clone(), inputs).map(Ok));
    components.spawn(manager_addresses::search_while_disconnected(member.clone()).map(Ok));
    if let Some(name) = node.config.manager.clone() {
        components.spawn(manager_addresses::follow_name(member.clone(), name).map(Ok));
    }
    components.spawn(rejoin::advise_while_disconnected(member.clone()).map(Ok));
    components.spawn(cert_renewal::run(member.clone()).map(Ok));
    components.spawn(agent.run(from_session, to_session, events));
    Ok(components)
}

/// Stops the other components after one has returned without an error, and returns the cause. An agent that fails closes
/// its channels before it ends, so a component that uses them can end first.
async fn stop_and_find_cause(mut components: JoinSet<Result<(), AgentError>>) -> WorkerError {
    // An async task that is already returning keeps its result.
    components.abort_all();
    let find = async {
        loop {
            if let Ok(Err(error)) = components.join_next().await? {
                return Some(error);
            }
        }
    };
    let cause = timeout(STOP_TIMEOUT, find).await.ok().flatten();
    cause.map_or(WorkerError::ComponentExited(None), WorkerError::Agent)
}

/// Tells the agent each time that the worker has had no session for [`UNREACHABLE_AFTER`].
async fn report_outages(member: Arc<JoinedWorker>, agent: mpsc::Sender<AgentMessage>) {
    let mut connected = member.connected.subscribe();
    // `member` keeps the sender alive.
    while connected.wait_for(Option::is_none).await.is_ok() {
        if timeout(UNREACHABLE_AFTER, connected.wait_for(Option::is_some))
            .await
            .is_err()
        {
            drop(agent.send(AgentMessage::ManagersUnreachable).await); // fails only if the worker is shutting down
            ManagerConnection::wait(connected.clone()).await;
        }
    }
}

/// Reports the last step of a join, in which the worker connects to a manager for the first time.
async fn report_first_session(member: Arc<JoinedWorker>, steps: ProgressSender) {
    let report = async |state: wire::StepState, detail: String, hint: &str| {
        let step = wire::JoinProgress {
            step: "stream".into(),
            state: state.into(),
            detail,
            hint: hint.into(),
            node_id: member.key_store.identity.subject().node.to_wire(),
            ..Default::default()
        };
        drop(steps.send(Ok(step)).await); // the client may have disconnected
    };
    let waiting = "waiting for a session with a manager".to_owned();
    report(wire::StepState::Started, waiting, "").await;
    match timeout(
        FIRST_SESSION_TIMEOUT,
        ManagerConnection::wait(member.connected.subscribe()),
    )
    .await
    {
        Ok(ManagerConnection { manager, .. }) => {
            let detail = format!("connected to the manager at {manager}");
            report(wire::StepState::Done, detail, "").await;
        }
        Err(_elapsed) => {
            let detail = format!(
                "the worker did not connect to a manager within {} s",
                FIRST_SESSION_TIMEOUT.as_secs()
            );
            let hint = "the node is enrolled and keeps trying; see its log for the cause";
            report(wire::StepState::Failed, detail, hint).await;
        }
    }
}

/// Tells the managers that this worker exits and leaves its tasks running, so that the managers wait longer for the
/// node to reconnect.
pub(super) async fn announce_restart(member: &JoinedWorker) {
    let connection = member.connected.borrow().clone();
    // A host that shuts down leaves no task running, and the wait would delay the failover of its volumes.
    let Some(connection) = connection.filter(|connection| !connection.announced_shutdown) else {
        return;
    };
    let mut client = DispatcherClient::new(connection.channel);
    let request = client.announce_restart(wire::AnnounceRestartRequest {});
    let response = timeout(ANNOUNCE_TIMEOUT, request).await;
    if let Err(error) = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response"))) {
        tracing::warn!(%error, "could not tell the managers that this worker is restarting; they will mark it as down unless \
             it reconnects within the node timeout");
    }
}

/// Asks a manager to remove this node.
async fn deregister(member: &JoinedWorker) -> Result<(), Status> {
    let unreachable_error = || {
        error_status(
            Code::NoQuorum,
            tonic::Code::Unavailable,
            "could not notify a manager that this node is leaving",
            "try again when a manager is reachable, or leave with --force and remove the node with \
             `bulkhead node rm`",
        )
    };
    let channel = member
        .connected
        .borrow()
        .as_ref()
        .map(|session| session.channel.clone());
    let mut client = DispatcherClient::new(channel.ok_or_else(unreachable_error)?);
    let request = client.deregister(wire::DeregisterRequest {});
    let response = timeout(LEAVE_TIMEOUT, request)
        .await
        .map_err(|_| unreachable_error())?;
    response.map(drop).map_err(|error| {
        tracing::warn!(%error, "could not notify the cluster that this node is leaving");
        unreachable_error()
    })
}

/// Fails if any task is running on this node.
async fn ensure_no_running_tasks(member: &JoinedWorker) -> Result<(), Status> {
    let name = &member.key_store.name;
    let hint = "see this worker's log";
    let tasks = member.node.runtime.tasks().await;
    let tasks = tasks
        .map_err(|error| error_status(Code::Internal, tonic::Code::Internal, error.to_string(), hint))?;
    match tasks.iter().filter(|task| task.is_alive()).count() {
        0 => Ok(()),
        count => Err(error_status(
            Code::InUse,
            tonic::Code::FailedPrecondition,
            format!("{count} tasks are running on node '{name}'"),
            format!(
                "move them with `bulkhead node drain {name}`, or stop them with `bulkhead cluster leave --force`"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn agents_error_is_reported_although_it_ends_last() {
        let (to_session, mut outputs) = mpsc::channel::<()>(1);
        let (running, stopped) = std::sync::mpsc::channel::<()>();
        let mut components = JoinSet::new();
        components.spawn(async move {
            let _running = running;
            std::future::pending().await
        });
        components.spawn(async move {
            drop(to_session);
            stopped.recv().expect_err("the other component is stopped");
            Err(AgentError::Disk(std::io::ErrorKind::ReadOnlyFilesystem.into()))
        });
        outputs.recv().await;
        let cause = stop_and_find_cause(components).await;
        assert!(
            matches!(cause, WorkerError::Agent(AgentError::Disk(_))),
            "{cause}"
        );
    }
}
