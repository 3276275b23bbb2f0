//! Opens connections to tasks on this node, and enforces the inbound policy of the task's service.

use crate::budget;
use crate::http_proxy::early_response::EarlyResponseStream;
use crate::inbound::application::ApplicationConnection;
use crate::inbound::connect::{self, ClientKind, ProxiedStreamEndpoint};
use crate::inbound::datagrams::ApplicationDatagrams;
use crate::inbound::http;
use crate::mesh::ServiceMesh;
use crate::metrics::PairMetrics;
use crate::routing_table::RoutingTable;
use crate::stats::{ServiceGraphEdge, TrafficCounters};
use crate::udp;
use bulkhead_identity::tls::ingress_cert::IngressCertificate;
use bulkhead_platform::environment::blocking;
use bulkhead_platform::net::limiter::{ConnectionPermit, WatchedStream};
use bulkhead_platform::sync::lock;
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use bulkhead_proto::policy::{self, PortAccess};
use bulkhead_proto::{TaskId, stack_name};
use futures::FutureExt as _;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_rustls::LazyConfigAcceptor;

/// Maximum work for matching a request on a thread that forwards the traffic of other stacks. It takes about a millisecond.
const MAX_INLINE_MATCHING_STEPS: usize = 128 << 10;
/// Time in which a slow client can read the response that an exited task has left in the buffers of its socket.
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Authorizes traffic from one source to one port of a local task, against the service's current policy.
#[derive(Debug, Clone)]
pub(crate) struct InboundAuthorizer {
    pub(crate) table: watch::Receiver<Arc<RoutingTable>>,
    pub(crate) stats: TrafficCounters,
    /// The source service, or [`bulkhead_proto::policy::EXTERNAL_CLIENT`].
    pub(crate) source: String,
    pub(crate) destination: TaskId,
    /// The port in the format of access policies, for example `tcp/80`.
    pub(crate) port_resource: String,
    /// The source and destination under which this traffic is counted in the statistics.
    pub(crate) edge: ServiceGraphEdge,
    /// Whether the connection carries the requests of a site.
    pub(crate) is_routed: bool,
}

impl InboundAuthorizer {
    /// Returns the access that the destination's current inbound policy grants to the source.
    pub(crate) fn access(&self) -> PortAccess {
        self.access_in(&self.table.borrow())
    }

    /// Returns the metrics of the traffic from the source to the destination's service.
    pub(crate) fn metrics(&self) -> Arc<PairMetrics> {
        self.stats.metrics.pair(&self.edge)
    }

    fn access_in(&self, table: &RoutingTable) -> PortAccess {
        table.access(&self.source, self.destination, &self.port_resource)
    }

    /// Returns whether the destination's inbound policy allows the HTTP request, ignoring audit mode (which
    /// allows everything).
    fn would_allow_in(&self, table: &RoutingTable, method: &str, resource: &[u8]) -> bool {
        match table.inbound_policy(self.destination) {
            Some(rules) => rules.would_allow(&self.source, &self.port_resource, method, resource),
            None => self.access_in(table) == PortAccess::Any,
        }
    }

    /// Like [`Self::would_allow_in`], but on another thread if that may be slow. A deployer can choose both the
    /// expressions and the path, and so make one request take a minute.
    async fn would_allow_request(&self, table: Arc<RoutingTable>, method: &str, resource: &[u8]) -> bool {
        let steps = table.inbound_policy(self.destination).map_or(0, |rules| {
            rules.matching_steps(&self.source, &self.port_resource, method, resource)
        });
        if steps <= MAX_INLINE_MATCHING_STEPS {
            return self.would_allow_in(&table, method, resource);
        }
        drop(table); // a long queue would keep many versions of the table in memory
        let Ok(turn) = slow_matching_turns(&self.edge.destination).acquire_owned().await else {
            return false;
        };
        let table = Arc::clone(&self.table.borrow());
        let (authorizer, method, resource) = (self.clone(), method.to_owned(), resource.to_vec());
        let matching = blocking(move || {
            let _turn = turn; // the thread continues if the client cancels its request
            authorizer.would_allow_in(&table, &method, &resource)
        });
        matching.await.unwrap_or(false)
    }

    /// Returns whether the destination's inbound policy allows all traffic on the port, ignoring audit mode
    /// (which allows everything).
    pub(crate) fn would_allow_all(&self) -> bool {
        self.would_allow_in(
            &self.table.borrow(),
            policy::CONNECT,
            self.port_resource.as_bytes(),
        )
    }

    /// Waits until the destination's inbound policy no longer allows this connection, whose traffic the proxy
    /// does not inspect.
    pub(crate) async fn connection_revoked(&self) {
        let is_revoked =
            |table: &RoutingTable| matches!(self.access_in(table), PortAccess::Denied | PortAccess::Requests);
        wait_for_table(self.table.clone(), is_revoked).await;
        self.wait_for_last_response().await;
    }

    /// Delays the end of a site's connection to a task that has exited.
    async fn wait_for_last_response(&self) {
        let has_exited = !self.table.borrow().local_tasks.contains_key(&self.destination);
        if self.is_routed && has_exited {
            sleep(LAST_RESPONSE_TIMEOUT).await;
        }
    }

    /// Evaluates the destination's current inbound policy for an HTTP request.
    pub(crate) async fn check_request(&self, method: &str, resource: &[u8]) -> RequestCheck {
        let mut updates = self.table.clone();
        let table = Arc::clone(&updates.borrow_and_update());
        let access = self.access_in(&table);
        let is_listed = self.would_allow_request(table, method, resource).await;
        RequestCheck {
            access,
            is_listed,
            updates,
        }
    }

    /// Waits until a change of the destination's inbound policy denies an HTTP request that `check` allowed.
    pub(crate) async fn request_revoked(&self, mut check: RequestCheck, method: &str, resource: &[u8]) {
        while check.updates.changed().await.is_ok() {
            let table = Arc::clone(&check.updates.borrow_and_update());
            let access = self.access_in(&table);
            let is_allowed = match access {
                PortAccess::Any | PortAccess::Audited => true,
                PortAccess::Requests => self.would_allow_request(table, method, resource).await,
                PortAccess::Denied => false,
            };
            if !is_allowed {
                return self.wait_for_last_response().await;
            }
        }
        std::future::pending().await
    }
}

/// Returns the semaphore that gives the stack of `service` one thread of this process for slow matching.
pub(super) fn slow_matching_turns(service: &str) -> Arc<Semaphore> {
    static TURNS: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());
    let owner = stack_name::owner(service);
    let mut by_owner = lock(&TURNS);
    if let Some(turns) = by_owner.get(owner).and_then(Weak::upgrade) {
        return turns;
    }
    by_owner.retain(|_, turns| turns.strong_count() > 0);
    let turns = Arc::new(Semaphore::new(1));
    by_owner.insert(owner.to_owned(), Arc::downgrade(&turns));
    turns
}

/// The result of checking an HTTP request against one version of the routing table.
#[derive(Debug)]
pub(crate) struct RequestCheck {
    pub(crate) access: PortAccess,
    /// Whether the policy allows the request, ignoring audit mode.
    pub(crate) is_listed: bool,
    /// Reports every version of the table after the one that was evaluated.
    updates: watch::Receiver<Arc<RoutingTable>>,
}

/// Waits until the routing table satisfies `predicate`. Never returns if the sender is dropped first.
pub(crate) async fn wait_for_table(
    mut table: watch::Receiver<Arc<RoutingTable>>,
    predicate: impl Fn(&RoutingTable) -> bool,
) {
    if table.wait_for(|table| predicate(table)).await.is_err() {
        std::future::pending().await
    }
}

/// A TCP or UDP socket in a task's network namespace.
pub(crate) trait TaskSocket: Sized {
    /// Whether this is a UDP socket.
    const UDP: bool;

    /// Connects to a port of a local task, so that the application sees the client's address. `access` is what
    /// the task's policy allows the client to send.
    async fn open(
        mesh: &ServiceMesh,
        task: TaskId,
        port: u16,
        client: ClientKind,
        access: PortAccess,
    ) -> io::Result<Self>;
}

impl ServiceMesh {
    /// Opens a socket to a local task if its service's policy allows `caller`, which is a service name or
    /// `None` for an external client.
    pub(crate) async fn open_inbound<S: TaskSocket>(
        &self,
        caller: Option<&str>,
        client: ClientKind,
        destination_task: TaskId,
        port: u16,
    ) -> io::Result<InboundConnection<S>> {
        let table = self.table();
        let edge = ServiceGraphEdge::new(
            caller.unwrap_or_default(),
            &table.task_routes(destination_task)?.service,
            port,
        );
        let authorizer = InboundAuthorizer {
            port_resource: policy::port_resource(port, S::UDP),
            source: caller.unwrap_or(policy::EXTERNAL_CLIENT).to_owned(),
            stats: self.stats.clone(),
            table: self.table.subscribe(),
            destination: destination_task,
            is_routed: matches!(client, ClientKind::Site(_)),
            edge: if S::UDP {
                edge.with_request("UDP".into())
            } else {
                edge
            },
        };
        let access = authorizer.access();
        match access {
            PortAccess::Any | PortAccess::Audited => {}
            PortAccess::Requests if !S::UDP => {}
            PortAccess::Requests | PortAccess::Denied => {
                // Denials for tasks are counted on the source node, once for all replicas that were tried.
                if caller.is_none() {
                    self.stats.record_denied(&authorizer.edge, 1, "");
                }
                return Err(io::ErrorKind::PermissionDenied.into());
            }
        }
        let site = match client {
            ClientKind::External { port, .. } if !S::UDP => table.ingress_cert(destination_task, port)?,
            ClientKind::External { .. }
            | ClientKind::Site(_)
            | ClientKind::HealthCheck
            | ClientKind::Task(_) => None,
        };
        drop(table); // the application decides how long it takes to accept the connection
        let server = S::open(self, destination_task, port, client, access).await;
        if server.is_err() && caller.is_none() {
            self.stats.record_failed(&authorizer.edge, 1);
        }
        Ok(InboundConnection {
            server: server?,
            authorizer,
            tls: site,
        })
    }
}

/// A TCP connection or UDP socket to a task's application, with its authorizer.
#[derive(Debug)]
pub(crate) struct InboundConnection<S> {
    pub(crate) server: S,
    pub(crate) authorizer: InboundAuthorizer,
    /// The certificate with which the client's TLS is terminated, if any.
    pub(crate) tls: Option<IngressCertificate>,
}

impl InboundConnection<ApplicationDatagrams> {
    /// Relays datagrams without inspecting them.
    pub(crate) async fn relay(
        self,
        client: &mut impl udp::DatagramEndpoint,
        permit: &ConnectionPermit,
    ) -> io::Result<()> {
        let mut server = self.server.watched_by(permit);
        let listed = self.authorizer.would_allow_all();
        let _counted = self.authorizer.metrics().open_connection();
        let _open = self
            .authorizer
            .stats
            .record_allowed(self.authorizer.edge.clone(), listed);
        udp::relay(client, &mut server, self.authorizer.connection_revoked()).await
    }
}

impl InboundConnection<ApplicationConnection> {
    /// Proxies traffic between the client and the application, as far as the policy allows.
    pub(crate) async fn proxy<C: ProxiedStreamEndpoint>(mut self, client: C, permit: &Arc<ConnectionPermit>) {
        if let Some(server) = self.server.stream() {
            permit.watch_socket(server);
        }
        match self.tls.take() {
            None => self.proxy_plaintext(client, permit).await,
            // The box keeps the memory of a connection without TLS small.
            Some(certificate) => self.proxy_tls(client, certificate, permit).boxed().await,
        }
    }

    async fn proxy_tls<C: ProxiedStreamEndpoint>(
        self,
        client: C,
        certificate: IngressCertificate,
        permit: &Arc<ConnectionPermit>,
    ) {
        permit.change_cost(|cost| cost.bytes += budget::TLS_BYTES);
        let accepting = async {
            let handshake = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), client).await?;
            let config = certificate.config(handshake.client_hello().alpn().into_iter().flatten());
            handshake.into_stream(config).await
        };
        match timeout(HANDSHAKE_TIMEOUT, accepting).await {
            Ok(Ok(client)) => self.proxy_plaintext(client, permit).boxed().await,
            Ok(Err(error)) => tracing::debug!(%error, "TLS handshake with a client failed"),
            Err(_elapsed) => tracing::debug!("TLS handshake with a client timed out"),
        }
    }

    async fn proxy_plaintext<C: ProxiedStreamEndpoint>(self, mut client: C, permit: &Arc<ConnectionPermit>) {
        let server = self.server;
        let authorizer = self.authorizer;
        let _counted = authorizer.metrics().open_connection();
        match authorizer.access() {
            PortAccess::Denied => client.reset(),
            PortAccess::Any => {
                let Ok(server) = server.into_stream().await else {
                    return client.reset();
                };
                let mut server = WatchedStream::new(server, permit);
                let _open = authorizer.stats.record_allowed(authorizer.edge.clone(), true);
                let revoked = authorizer.connection_revoked();
                if authorizer.is_routed {
                    connect::relay(&mut client, &mut EarlyResponseStream(server), permit, revoked).await;
                } else {
                    connect::relay(&mut client, &mut server, permit, revoked).await;
                }
            }
            PortAccess::Audited => {
                let Ok(server) = server.into_stream().await else {
                    return client.reset();
                };
                http::proxy_audited(client, server, authorizer, permit.clone())
                    .boxed()
                    .await
            }
            PortAccess::Requests => {
                http::proxy_enforced(client, server, authorizer, permit.clone())
                    .boxed()
                    .await
            }
        }
    }
}
