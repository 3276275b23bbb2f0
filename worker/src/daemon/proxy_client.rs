//! The worker's client for the proxy. It sends the proxy its configuration and forwards the proxy's requests
//! to a manager.
//!
//! The proxy is started for the first task that it serves, the first published port, or the node's health check.
//! While no worker is running, the proxy keeps its last configuration.

use crate::daemon::config::WorkerConfig;
use crate::daemon::member::JoinedWorker;
use crate::daemon::proxy_watchdog::PING_INTERVAL;
use crate::daemon::reserved_addresses;
use crate::session::{ManagerConnection, StatsReply};
use bulkhead_launcher_protocol::message::Request;
use bulkhead_proto::limits;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::revocation::ValidIdentities;
use bulkhead_proto::wire::discovery_client::DiscoveryClient;
use bulkhead_proto::wire::discovery_response::Payload;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::from_proxy::Message as From;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::to_proxy::Message as To;
use bulkhead_proto::wire::{
    DiscoveryResponse, FromProxy, Kind, Membership, NodeQuery, ProxyConfig, ProxyPing, StatsRequest, ToProxy,
};
use bulkhead_proxy::{IpcChannel, PortErrors};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

/// Delay before reconnecting after the proxy could not be reached.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum time to wait for a manager's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of requests from the proxy that the worker forwards to a manager concurrently. The proxy
/// enforces its own timeouts on these requests.
const MAX_PENDING_REQUESTS: usize = 64;
/// Maximum time to wait for the proxy's response to a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A query to the proxy, and the channel for its report.
pub(crate) type ProxyQuery = (Query, oneshot::Sender<Report>);

/// Returns the proxy's report, or `None` if the proxy is not connected or does not respond in time.
pub(super) async fn query(member: &JoinedWorker, query: Query) -> Option<Report> {
    let queries = member.proxy_queries.borrow().clone()?;
    let (reply, report) = oneshot::channel();
    let response = async {
        queries.send((query, reply)).await.ok()?;
        report.await.ok()
    };
    timeout(QUERY_TIMEOUT, response).await.ok()?
}

/// Sends each proxy configuration that the worker's agent publishes to the proxy, until the agent exits.
/// Ports that the proxy fails to bind are reported through `port_errors`, so that they appear in task
/// statuses. Requests for traffic statistics arrive through `stats_requests`.
pub(crate) async fn run(
    member: Arc<JoinedWorker>,
    mut configs: watch::Receiver<Option<Arc<ProxyConfig>>>,
    port_errors: watch::Sender<PortErrors>,
    mut stats_requests: mpsc::Receiver<StatsReply>,
) {
    let is_needed = |config: &ProxyConfig| needs_proxy(&member.node.config, config);
    // A proxy may still run with the configuration of an earlier worker. If nothing needs it now, its ports must close.
    let is_unneeded = configs
        .wait_for(Option::is_some)
        .await
        .is_ok_and(|config| !config.as_deref().is_some_and(is_needed));
    if is_unneeded && let Err(error) = member.node.runtime.execute(Request::EndProxy).await {
        tracing::debug!(%error, "could not stop the proxy");
    }
    while configs.has_changed().is_ok() {
        if !configs.borrow_and_update().as_deref().is_some_and(is_needed) {
            tokio::select! {
                biased;
                _ = configs.changed() => {} // an error ends the loop
                // No proxy runs, so no traffic was counted.
                Some(reply) = stats_requests.recv() => drop(reply.send(Vec::new())),
            }
            continue;
        }
        // A new proxy would get no certificates without a manager, so an outdated one is better.
        let has_session = member.connected.borrow().is_some();
        if !has_session
            && member
                .node
                .runtime
                .probe()
                .await
                .is_ok_and(|host| host.has_outdated_proxy)
        {
            sleep(RETRY_DELAY).await;
            continue;
        }
        let connection = async {
            match member.node.runtime.connect_peer().await {
                Ok(socket) => (
                    serve_proxy(&member, socket, &mut configs, &port_errors, &mut stats_requests).await,
                    RETRY_DELAY / 10,
                ),
                Err(error) => (Err(io::Error::other(error)), RETRY_DELAY),
            }
        };
        let (result, pause) = tokio::select! {
            biased;
            ended = connection => ended,
            never = member.proxy_watchdog.watch(&member.node.runtime) => match never {},
        };
        member.unreachable_addresses.send_replace(Vec::new());
        member.closed_ports.send_replace(Vec::new());
        if let Err(error) = result {
            tracing::warn!(%error, "lost the connection to the proxy; reconnecting");
        }
        sleep(pause).await;
    }
}

/// Returns whether the node has a health check, a local task, a published port or a site.
pub(super) fn needs_proxy(worker: &WorkerConfig, config: &ProxyConfig) -> bool {
    let published = config.published.as_ref();
    worker.health_address.is_some()
        || !config.tasks.is_empty()
        || published.is_some_and(|published| !published.services.is_empty() || published.sites.is_some())
}

/// Serves one proxy connection until it closes.
async fn serve_proxy(
    member: &JoinedWorker,
    socket: std::os::fd::OwnedFd,
    carried: &mut watch::Receiver<Option<Arc<ProxyConfig>>>,
    port_errors: &watch::Sender<PortErrors>,
    counts: &mut mpsc::Receiver<StatsReply>,
) -> io::Result<()> {
    let mut link: IpcChannel<ToProxy, FromProxy> = IpcChannel::new(socket)?;
    // Tasks need new certificates when the key ring changes.
    let mut managers = member.managers.subscribe();
    managers.mark_changed();
    let mut identities = member.identities.subscribe();
    identities.mark_changed();
    carried.mark_changed();
    port_errors.send_replace(PortErrors::new()); // a new proxy may be able to bind them
    let (mut pending, mut counting) = (JoinSet::new(), VecDeque::new());
    let (sender, mut queries) = mpsc::channel(1);
    member.proxy_queries.send_replace(Some(sender));
    let (mut last_query, mut replies) = (0, BTreeMap::<u64, oneshot::Sender<Report>>::new());
    let mut faults = member.traffic_faults.remaining(Instant::now());
    let mut ping_at = Instant::now() + PING_INTERVAL;
    loop {
        let (number, message) = tokio::select! {
            biased;
            Ok(()) = managers.changed() => (0, To::Member(membership(member))),
            () = sleep_until(ping_at) => {
                ping_at = Instant::now() + PING_INTERVAL;
                (0, To::Ping(ProxyPing {}))
            }
            Ok(()) = identities.changed() => {
                let list = identities.borrow_and_update().as_ref().map(ValidIdentities::to_wire);
                // Until a manager sends the list, the proxy keeps the one from the previous worker process.
                let Some(list) = list else { continue };
                (0, To::Identities(list))
            }
            Some(fault) = async { faults.pop() } => (0, To::Query(NodeQuery { query: Some(fault) })),
            changed = carried.changed() => {
                changed.map_err(io::Error::other)?;
                let carried = carried.borrow_and_update().clone();
                (0, To::Config(carried.as_deref().cloned().unwrap_or_default()))
            }
            Some(response) = pending.join_next() => response.map_err(io::Error::other)?,
            Some(counts) = counts.recv() => {
                counting.push_back(counts);
                (0, To::GetStats(StatsRequest {}))
            }
            Some((query, reply)) = queries.recv() => {
                last_query += 1;
                replies.retain(|_, reply| !reply.is_closed()); // drop the queries that timed out
                replies.insert(last_query, reply);
                (last_query, To::Query(NodeQuery { query: Some(query) }))
            }
            received = link.recv() => {
                let FromProxy { number, message } = received?;
                match message.ok_or(io::ErrorKind::InvalidData)? {
                    From::Pong(_) => member.proxy_watchdog.record_response(),
                    From::FailedPorts(received) => {
                        member.is_health_port_closed.send_replace(received.is_health_port_closed);
                        let closed = received.ports.iter().take(limits::MAX_CLOSED_PORTS);
                        member.closed_ports.send_replace(closed.map(|error| error.port).collect());
                        let ports = received.ports.into_iter();
                        let ports = ports.map(|error| (HostPort::from_number(error.port), error.reason));
                        port_errors.send_replace(ports.collect());
                    }
                    From::Unreachable(mut received) => {
                        received.addresses.truncate(limits::MAX_UNREACHABLE_PEERS);
                        member.unreachable_addresses.send_replace(received.addresses);
                    }
                    // The proxy responds to statistics requests in order.
                    From::Stats(counted) => {
                        let counts: StatsReply = counting.pop_front().ok_or(io::ErrorKind::InvalidData)?;
                        let _ = counts.send(counted.stats); // the requester may be gone
                    }
                    From::Report(response) => {
                        if let (Some(reply), Some(report)) = (replies.remove(&number), response.report) {
                            drop(reply.send(report)); // the query may have timed out
                        }
                    }
                    request @ (From::Certify(_) | From::Discovery(_)) => {
                        let connected = member.connected.borrow().clone();
                        let is_full = pending.len() >= MAX_PENDING_REQUESTS;
                        pending.spawn(async move {
                            let response = if is_full {
                                To::Failure("too many concurrent requests to the managers; try again later".into())
                            } else {
                                forward_to_manager(connected, request).await
                            };
                            (number, response)
                        });
                    }
                }
                continue;
            }
        };
        let message = Some(message);
        link.send(&ToProxy { number, message }).await?;
    }
}

fn membership(member: &JoinedWorker) -> Membership {
    let subject = member.key_store.identity.subject();
    let config = &member.node.config;
    let reserved = reserved_addresses::find(config);
    let managers = member.managers.borrow();
    Membership {
        cluster_id: subject.cluster.to_wire(),
        node_id: subject.node.to_wire(),
        publish_address: config.publish_address.to_string(),
        mesh_port: config.mesh_port.into(),
        health_address: config
            .health_address
            .map(|address| address.to_string())
            .unwrap_or_default(),
        key_ring: managers.key_ring,
        keeps_task_issuer: managers.keeps_task_issuer,
        reserved_addresses: reserved.iter().map(ToString::to_string).collect(),
    }
}

/// Forwards a certificate or discovery request to the manager of this node's session.
async fn forward_to_manager(connected: Option<ManagerConnection>, message: From) -> To {
    let response = async {
        let none = || Status::unavailable("this node is not connected to a manager");
        let channel = connected.ok_or_else(none)?.channel;
        let request = match message {
            From::Certify(request) => {
                let response = DispatcherClient::new(channel).certify_tasks(request).await?;
                return Ok(To::Certified(response.into_inner()));
            }
            From::Discovery(request) => request,
            From::FailedPorts(_)
            | From::Stats(_)
            | From::Report(_)
            | From::Pong(_)
            | From::Unreachable(_) => {
                return Err(Status::internal(
                    "the proxy's message is not a request for a manager",
                ));
            }
        };
        let mut client = DiscoveryClient::new(channel).max_decoding_message_size(limits::MAX_MESSAGE_BYTES);
        let payload = Some(match request.kind() {
            Kind::Cluster => Payload::Status(client.status(request).await?.into_inner()),
            _ => Payload::List(client.list(request).await?.into_inner()),
        });
        Ok(To::Discovery(DiscoveryResponse { payload }))
    };
    match timeout(RESPONSE_TIMEOUT, response).await {
        Ok(Ok(response)) => response,
        Ok(Err(status)) => To::Failure(status.message().to_owned()),
        Err(_elapsed) => To::Failure("the request to the manager timed out".into()),
    }
}
