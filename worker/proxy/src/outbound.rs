//! The outbound traffic of one task on this node: TCP connections, UDP datagrams, DNS queries and pings. The
//! destination address determines whether traffic goes to the discovery API, a service or an egress
//! destination.

mod address_book;
mod cluster_host;
mod discovery_api;
mod egress;
mod name_server;
mod ping;
pub(crate) mod route;
mod single_replica;
#[cfg(feature = "testing")]
pub(crate) mod testing;
mod workload_api;

use crate::address::{self, DNS_SERVER};
use crate::balancer::LoadBalancer;
use crate::budget;
use crate::handshake::{self, WaitingClientConnection};
use crate::inbound::authorize::wait_for_table;
use crate::inbound::connect::{self, ExternalClient};
use crate::mesh::ServiceMesh;
use crate::raw_socket::RawSockets;
use crate::routing_table::RoutingTable;
use crate::site::ports::Scheme;
use crate::site::{self, Payer};
use crate::stats::{ConnectError, ServiceGraphEdge};
use crate::tunnel::ConnectionOrigin;
use crate::udp::{self, FlowTable, SharedUdpSocketClient};
use bulkhead_launcher_client::register;
use bulkhead_platform::net::limiter::{ConnectionPermit, WatchedStream};
use bulkhead_platform::sync::lock;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::{TaskId, stack_name};
use cluster_host::{ClusterHostEgressRules, EgressRoute, dns_servers};
use egress::{EgressResolver, EgressTarget};
use name_server::DnsLimits;
use rustix::net::AddressFamily;
use rustix::net::sockopt::socket_domain;
use single_replica::LearnedReplicas;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Socket address of the DNS server.
const DNS: SocketAddrV4 = SocketAddrV4::new(DNS_SERVER, bulkhead_proto::dns::PORT);

/// The way in which the proxy carries a connection or a UDP flow.
enum OutboundRoute {
    /// The traffic goes to a replica of a service, through the service's virtual address or a published port.
    Replicas(ConnectionOrigin, Arc<Mutex<LoadBalancer>>),
    /// The connection goes to the sites of the cluster.
    Sites(Scheme, ExternalClient),
    /// The traffic goes to an external destination, with this node's own address as its source.
    Egress(EgressTarget),
}

/// A task on this node whose outbound traffic the proxy handles.
pub(crate) struct LocalTask {
    pub(crate) id: TaskId,
    pub(crate) mesh: Arc<ServiceMesh>,
    egress: EgressResolver,
    learned_replicas: Mutex<LearnedReplicas>,
    dns_limits: DnsLimits,
    /// Limits the task's concurrent connections to the discovery API.
    discovery_permits: Arc<Semaphore>,
    workload_certificate: workload_api::WorkloadCertificateCache,
}

impl LocalTask {
    pub(crate) fn new(id: TaskId, mesh: Arc<ServiceMesh>) -> Arc<Self> {
        Arc::new(Self {
            id,
            mesh,
            egress: EgressResolver::default(),
            learned_replicas: Mutex::default(),
            dns_limits: DnsLimits::default(),
            discovery_permits: Arc::new(Semaphore::new(discovery_api::MAX_CONNECTIONS)),
            workload_certificate: Arc::default(),
        })
    }

    /// Serves a task's outbound connections and DNS queries on the sockets that the launcher returned for
    /// `Request::MeshSockets`. Returns when one of the sockets fails, and the caller then requests new
    /// sockets.
    pub(crate) async fn serve(self: &Arc<Self>, mut sockets: Vec<OwnedFd>) -> io::Result<()> {
        let api = sockets.pop_if(|socket| socket_domain(&*socket) == Ok(AddressFamily::UNIX));
        if let Some(file) = sockets.pop_if(|file| socket_domain(&*file).is_err()) {
            let file = address_book::AddressFile {
                file: Arc::new(File::from(file)),
                budget: self.mesh.resolved_addresses.clone(),
                owner: stack_name::owner(self.mesh.table().service_of(self.id)).into(),
            };
            self.egress.restore(&file);
            *lock(&self.learned_replicas) = LearnedReplicas::load(&file);
        }
        let mut sockets = sockets.into_iter();
        let (Some(listener), Some(datagrams)) = (sockets.next(), sockets.next()) else {
            return Err(io::Error::other(
                bulkhead_launcher_client::RuntimeError::UnexpectedResponse,
            ));
        };
        let raw = Arc::new(RawSockets::new(sockets)?);
        let listener = TcpListener::from_std(listener.into())?;
        budget::limit_local_buffers(&listener)?;
        let connect = |client, to| self.clone().admit(client, to);
        tokio::select! {
            result = self.serve_datagrams(datagrams, raw.clone()) => result,
            result = self.serve_pings(raw.clone()) => result,
            result = workload_api::serve(api, self.clone()) => result,
            result = handshake::serve(&self.mesh.listeners, listener, raw.clone(), connect) => result,
        }
    }

    /// Asks the connection limiter to admit an outbound connection of the task, and then serves or refuses
    /// the connection.
    async fn admit(self: Arc<Self>, client: WaitingClientConnection, to: SocketAddrV4) {
        // Each kind has its own share, so that a task with many connections can still resolve names.
        let traffic = if to == DNS { "DNS" } else { "connections" };
        let account = budget::task_client(&self.mesh.table(), self.id, traffic);
        let Some(permit) = self.mesh.limiter.admit(account, budget::CONNECTION) else {
            return client.refuse();
        };
        let serving = permit.clone().run_until_closed(self.connect(client, to, &permit));
        serving.await;
    }

    /// Routes one connection that the task opens.
    async fn connect(
        self: Arc<Self>,
        client: WaitingClientConnection,
        to: SocketAddrV4,
        permit: &Arc<ConnectionPermit>,
    ) {
        let mesh = &self.mesh;
        // An open connection must not keep its version of the table in memory, because a deployer can cause any number of them.
        let table = mesh.table();
        if !table.local_tasks.contains_key(&self.id) {
            return client.refuse();
        }
        // The boxes keep the memory of an idle connection to a service small.
        if to == DNS {
            drop(table);
            return Box::pin(self.serve_dns_stream(client, permit)).await;
        }
        if table.is_discovery_api(self.id, to) {
            drop(table);
            permit.change_cost(|cost| cost.bytes += budget::DISCOVERY_API_BYTES);
            return Box::pin(self.serve_discovery_api(client, to, permit)).await;
        }
        let Ok((edge, route)) = self.route(table, to, false).await else {
            return client.refuse();
        };
        let result = match route {
            Ok(OutboundRoute::Replicas(from, replicas)) => {
                let proxied = mesh.proxy_tcp(client, from, &replicas, permit).await;
                proxied.map_err(ConnectError::of_replica)
            }
            Ok(OutboundRoute::Sites(scheme, from)) => {
                if let Some(client) = client.accept(permit).await {
                    Box::pin(site::serve(
                        client,
                        scheme,
                        from,
                        Payer::Task,
                        self.mesh.clone(),
                        permit.clone(),
                    ))
                    .await;
                }
                Ok(())
            }
            Ok(OutboundRoute::Egress(target)) => {
                Box::pin(self.proxy_egress(client, target, &edge, permit)).await
            }
            Err(error) => {
                client.refuse();
                Err(error)
            }
        };
        if let Err(error) = result {
            mesh.stats.record_error(&edge, &error);
        }
    }

    async fn serve_discovery_api(
        self: &Arc<Self>,
        client: WaitingClientConnection,
        to: SocketAddrV4,
        permit: &Arc<ConnectionPermit>,
    ) {
        let task = self.id;
        let Ok(slot) = self.discovery_permits.clone().try_acquire_owned() else {
            tracing::info!(task.id = %task, "task has too many connections to the discovery API");
            return client.refuse();
        };
        let Some(client) = client.accept(permit).await else {
            return;
        };
        tokio::select! {
            () = discovery_api::serve(client, self, Arc::new(slot)) => {}
            () = wait_for_table(self.mesh.table.subscribe(), |table| !table.is_discovery_api(task, to)) => {}
        }
    }

    async fn proxy_egress(
        &self,
        client: WaitingClientConnection,
        target: EgressTarget,
        edge: &ServiceGraphEdge,
        permit: &Arc<ConnectionPermit>,
    ) -> Result<(), ConnectError> {
        let revoked = self.grant_revoked(target.route.clone());
        let mut server = match target.connect(&self.mesh.forward_proxy).await {
            Ok(server) => WatchedStream::new(server, permit),
            Err(error) => {
                tracing::info!(task.id = %self.id, host = edge.destination, port = edge.port, %error, "egress connection failed");
                client.fail(error.kind());
                return Err(error.into());
            }
        };
        if let Some(mut client) = client.accept(permit).await {
            let _counted = self.mesh.stats.metrics.pair(edge).open_connection();
            let _open = self.mesh.stats.record_allowed(edge.clone(), true);
            connect::relay(&mut client, &mut server, permit, revoked).await;
        }
        Ok(())
    }

    /// Returns the route for the task's traffic to the address `to`, and the key under which the statistics
    /// count that traffic.
    async fn route(
        &self,
        table: Arc<RoutingTable>,
        to: SocketAddrV4,
        is_udp: bool,
    ) -> io::Result<(ServiceGraphEdge, Result<OutboundRoute, ConnectError>)> {
        let task = self.id;
        let routes = table.task_routes(task)?;
        let to = lock(&self.learned_replicas).record_connection(&table, task, to);
        let edge = |destination: &str| ServiceGraphEdge::new(&routes.service, destination, to.port());
        if !self.egress.has_allocated(*to.ip())
            && let Some(target) = table.resolve_target(task, to)
        {
            let route =
                OutboundRoute::Replicas(ConnectionOrigin::Task { task, to }, self.mesh.balancer(&target));
            return Ok((edge(target.service), Ok(route)));
        }
        let Some(host) = self.egress.allowed_host(routes, to) else {
            let name = self.egress.name(routes, *to.ip());
            return Ok((
                edge(&name.unwrap_or_else(|| to.ip().to_string())),
                Err(ConnectError::NOT_ALLOWED),
            ));
        };
        let edge = edge(&host);
        let servers = match dns_servers(&table, routes) {
            Ok(servers) => servers.to_vec(),
            Err(error) => return Ok((edge, Err(error.into()))),
        };
        drop(table); // the task's own DNS server decides how long the lookup takes
        let route = self.route_egress(&host, HostPort::new(to.port(), is_udp), &servers);
        let route = Box::pin(route).await;
        Ok((edge, route))
    }

    /// Decides how the task reaches a host that one of its egress rules allows.
    async fn route_egress(
        &self,
        host: &str,
        port: HostPort,
        servers: &[std::net::IpAddr],
    ) -> Result<OutboundRoute, ConnectError> {
        let found = EgressTarget::look_up(host, servers).await;
        let table = self.mesh.table();
        let cluster = ClusterHostEgressRules {
            table: &table,
            service: &table.task_routes(self.id)?.service,
            open_ports: lock(&self.mesh.published)
                .keys()
                .copied()
                .filter(|bind| bind.port == port)
                .collect(),
        };
        let target = EgressTarget::new(host, port, &cluster, found)?;
        let EgressRoute::Published(bind) = target.route else {
            return Ok(OutboundRoute::Egress(target));
        };
        if let Some(scheme) = self.mesh.sites.borrow().scheme_of(bind.port) {
            // The address appears in forwarding headers, where an application might trust localhost.
            let client = ExternalClient {
                address: connect::ANONYMOUS_SOURCE.into(),
                port: port.port(),
            };
            return Ok(OutboundRoute::Sites(scheme, client));
        }
        let replicas = lock(&self.mesh.published).get(&bind).cloned();
        let replicas = replicas.ok_or(io::Error::from(io::ErrorKind::ConnectionRefused))?;
        // The task is an external client to that service. Like every client on this host, it has no visible address.
        let client = ExternalClient {
            address: Ipv4Addr::LOCALHOST.into(),
            port: port.port(),
        };
        Ok(OutboundRoute::Replicas(
            ConnectionOrigin::External(client),
            replicas,
        ))
    }

    /// Waits until the permission to connect to a port on a cluster host, which a route depends on, is
    /// revoked or expires.
    async fn grant_revoked(&self, route: EgressRoute) {
        match route {
            EgressRoute::Granted(grant) => {
                let removed = wait_for_table(self.mesh.table.subscribe(), |table| {
                    !table.host_port_grants.contains(&grant)
                });
                let _ = tokio::time::timeout(cluster_host::remaining_time(&grant), removed).await;
            }
            EgressRoute::External | EgressRoute::Published(_) => std::future::pending().await,
        }
    }

    /// Handles every datagram that the task sends. `socket` reports the original destination of each.
    async fn serve_datagrams(self: &Arc<Self>, socket: OwnedFd, raw: Arc<RawSockets>) -> io::Result<()> {
        let socket = register(socket)?;
        let mut flows = FlowTable::new(self.mesh.limiter.clone());
        let client = || budget::task_client(&self.mesh.table(), self.id, "UDP").replaceable();
        let mut dns_queries = JoinSet::new();
        let delays_exit = self.mesh.listeners.connections.token();
        loop {
            let draining = &self.mesh.listeners.draining;
            let Some(ready) = draining.run_until_cancelled(socket.readable()).await else {
                // The successor reads the socket now. The open exchanges still deliver their responses.
                flows.drain().await;
                while dns_queries.join_next().await.is_some() {}
                drop(delays_exit);
                return std::future::pending().await;
            };
            let received = ready?.try_io(udp::receive);
            // Yield, so that a task that floods the socket does not starve the others.
            tokio::task::yield_now().await;
            let Ok(received) = received else { continue };
            let (datagram, Some((from, to))) = received? else {
                continue;
            };
            let has_v6 = raw.has_v6();
            let raw = raw.clone();
            let send_reply = move |datagram: &[u8]| raw.send_udp(to, from, datagram);
            match address::ipv4_destination(to) {
                Some(DNS) => self.serve_dns_datagram(&datagram, has_v6, &mut dns_queries, send_reply),
                Some(target) => flows.dispatch((from, to), datagram, client, |received_datagrams| {
                    let permit = received_datagrams.permit();
                    self.clone().route_flow(
                        SharedUdpSocketClient {
                            incoming: received_datagrams,
                            reply: send_reply,
                        },
                        target,
                        permit,
                    )
                }),
                None => {}
            }
        }
    }

    /// Routes one UDP flow that the task started.
    async fn route_flow(
        self: Arc<Self>,
        mut client: impl udp::DatagramEndpoint,
        to: SocketAddrV4,
        permit: Arc<ConnectionPermit>,
    ) -> io::Result<()> {
        let mesh = &self.mesh;
        let (edge, route) = self.route(mesh.table(), to, true).await?;
        let edge = edge.with_request("UDP".into());
        let error = match route {
            Ok(OutboundRoute::Sites(..)) => ConnectError::NOT_ALLOWED, // sites have only TCP ports
            Ok(OutboundRoute::Replicas(from, replicas)) => {
                match mesh.proxy_udp(client, from, &replicas, &permit).await {
                    Ok(()) => return Ok(()),
                    Err(kind) => ConnectError::of_replica(kind),
                }
            }
            Ok(OutboundRoute::Egress(target)) => {
                let revoked = self.grant_revoked(target.route.clone());
                match target.connect_udp().await {
                    Ok(mut server) => {
                        permit.watch_socket(&server);
                        let _counted = mesh.stats.metrics.pair(&edge).open_connection();
                        let _open = mesh.stats.record_allowed(edge, true);
                        return udp::relay(&mut client, &mut server, revoked).await;
                    }
                    Err(error) => error.into(),
                }
            }
            Err(error) => error,
        };
        mesh.stats.record_error(&edge, &error);
        Err(io::Error::other(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward_proxy::ForwardProxy;
    use crate::ipc::WorkerClient;
    use crate::routing_table::TaskRoutes;
    use crate::threads::ForwardingThreads;
    use bulkhead_launcher_client::LauncherConnection;
    use bulkhead_proto::ClusterId;
    use bulkhead_proto::wire::ServiceSpec;
    use tokio::net::TcpStream;

    /// A future is as large as its largest state, and a connection keeps it until it closes.
    #[test]
    fn connection_has_no_room_for_a_tls_handshake() {
        fn bytes_of<A, B, C, D, F>(_function: fn(A, B, C, D) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = bytes_of(LocalTask::connect);
        assert!(
            bytes <= 5 << 10,
            "{bytes} bytes; box the large future that it awaits"
        );
    }

    #[tokio::test]
    async fn open_connection_does_not_keep_an_old_routing_table_in_memory() {
        let launcher = LauncherConnection::in_process(|_calls, _events| async move { Ok(()) });
        let mesh = ServiceMesh::new(
            launcher.runtime,
            ClusterId::from_bytes([5; 16]),
            WorkerClient::new().0,
            ForwardProxy::default(),
            budget::testing::large_budget().limiter,
            ForwardingThreads::current(),
        );
        let id = TaskId::from_bytes([1; 16]);
        let spec = ServiceSpec {
            workload_api: true,
            ..Default::default()
        };
        let routes = TaskRoutes::new("web", &spec, &Default::default());
        mesh.table.send_replace(Arc::new(RoutingTable {
            local_tasks: [(id, routes)].into(),
            ..Default::default()
        }));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let connected = TcpStream::connect(listener.local_addr().expect("an address"));
        let (_client, accepted) = tokio::join!(connected, listener.accept());
        let client = WaitingClientConnection::Accepted(accepted.expect("a connection").0);
        let task = LocalTask::new(id, mesh.clone());
        let mut serving = Box::pin(task.clone().admit(client, DNS));
        assert!(futures::FutureExt::now_or_never(serving.as_mut()).is_none());
        let mut waiting = Box::pin(workload_api::issue_svid(&task));
        assert!(futures::FutureExt::now_or_never(waiting.as_mut()).is_none());
        let old = mesh.table.send_replace(Arc::default());
        assert_eq!(Arc::strong_count(&old), 1);
    }
}
