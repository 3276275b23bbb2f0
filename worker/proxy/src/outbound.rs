//! The outbound traffic of one task on this node: TCP connections, UDP datagrams and DNS queries. The
//! destination address determines whether traffic goes to the discovery API, a service or an egress
//! destination.

mod discovery_api;
mod egress;
pub(crate) mod route;
mod workload_api;

use crate::address::{self, DNS_SERVER};
use crate::dns;
use crate::inbound::authorize::wait_for_table;
use crate::inbound::connect::{self, StreamEndpoint as _};
use crate::mesh::{Mesh, accept_loop};
use crate::stats::ServiceGraphEdge;
use crate::tunnel::ConnectionOrigin;
use crate::udp::{self, FlowTable, ReplySockets, SharedSocketClient};
use bulkhead_launcher_client::register;
use bulkhead_proto::TaskId;
use egress::EgressResolver;
use rustix::net::AddressFamily;
use rustix::net::sockopt::socket_domain;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

/// Maximum number of concurrent connections per task. Further ones wait in the listen backlog and use no
/// proxy memory.
const MAX_CONNECTIONS: usize = 10_000;
/// Socket address of the DNS server.
const DNS: SocketAddrV4 = SocketAddrV4::new(DNS_SERVER, 53);

/// A task on this node whose outbound traffic the proxy handles.
pub(crate) struct LocalTask {
    pub(crate) id: TaskId,
    pub(crate) mesh: Arc<Mesh>,
    egress: EgressResolver,
    /// Limits the task's concurrent connections to the discovery API.
    discovery_permits: Arc<Semaphore>,
}

impl LocalTask {
    pub(crate) fn new(id: TaskId, mesh: Arc<Mesh>) -> Arc<Self> {
        Arc::new(Self {
            id,
            mesh,
            egress: EgressResolver::default(),
            discovery_permits: Arc::new(Semaphore::new(discovery_api::MAX_CONNECTIONS)),
        })
    }

    /// Serves a task's outbound connections and DNS queries on the sockets that the launcher returned for
    /// `Request::MeshSockets`. Returns when one of the sockets fails, and the caller then requests new
    /// sockets.
    pub(crate) async fn serve(self: &Arc<Self>, mut sockets: Vec<OwnedFd>) -> io::Result<()> {
        let api = sockets.pop_if(|socket| socket_domain(&*socket) == Ok(AddressFamily::UNIX));
        let mut sockets = sockets.into_iter();
        let (Some(listener), Some(datagrams), Some(v4)) = (sockets.next(), sockets.next(), sockets.next())
        else {
            return Err(io::Error::other(
                bulkhead_launcher_client::RuntimeError::UnexpectedResponse,
            ));
        };
        let v6 = sockets.next();
        let listener = TcpListener::from_std(listener.into())?;
        let connect = |client, _, permit| self.clone().connect(client, permit);
        let mut connections = JoinSet::new();
        tokio::select! {
            result = self.serve_datagrams(datagrams, Arc::new(ReplySockets { v4, v6 })) => result,
            result = workload_api::serve(api, self.clone()) => result,
            () = accept_loop(&self.mesh.listeners, listener, "a connection from a task", MAX_CONNECTIONS, &mut connections, connect) => Ok(()),
        }
    }

    /// Routes one connection that the task opened.
    async fn connect(self: Arc<Self>, mut client: TcpStream, _permit: OwnedSemaphorePermit) {
        let task = self.id;
        let mesh = &self.mesh;
        let table = self.mesh.table();
        let to = client.local_addr().ok().and_then(address::ipv4_destination);
        let (Some(to), Some(routes)) = (to, table.local_tasks.get(&task)) else {
            return client.reset();
        };
        if table.is_discovery_api(task, to) {
            let Ok(permit) = self.discovery_permits.clone().try_acquire_owned() else {
                tracing::info!(task.id = %task, "task has too many connections to the discovery API");
                return client.reset();
            };
            return tokio::select! {
                () = discovery_api::serve(client, &self, Arc::new(permit)) => {}
                () = wait_for_table(mesh.table.subscribe(), |table| !table.is_discovery_api(task, to)) => {}
            };
        }
        let edge = |destination: &str| ServiceGraphEdge::new(&routes.service, destination, to.port());
        if let Some(target) = table.resolve_target(task, to) {
            let from = ConnectionOrigin::Task { task, to };
            let replicas = mesh.balancer(&target);
            if mesh.proxy_tcp(client, from, &replicas).await == Err(io::ErrorKind::PermissionDenied) {
                mesh.stats.record_denied(&edge(target.service), 1, "");
            }
            return;
        }
        let host = self.egress.allowed_host(routes, to);
        let port = to.port();
        let connected = match &host {
            Some(host) => egress::connect(host, port, &table.nodes, &mesh.forward_proxy).await,
            None => Err(io::ErrorKind::PermissionDenied.into()),
        };
        let host = host.or_else(|| self.egress.name(routes, *to.ip()));
        let host = host.unwrap_or_else(|| to.ip().to_string());
        match connected {
            Ok(mut server) => {
                let _open = mesh.stats.record_allowed(edge(&host), true);
                connect::relay(&mut client, &mut server, std::future::pending()).await;
            }
            Err(error) => {
                mesh.stats.record_denied(&edge(&host), 1, "");
                tracing::info!(task.id = %task, host, port, %error, "egress connection failed");
                client.reset();
            }
        }
    }

    /// Handles every datagram that the task sends. `socket` reports the original destination of each.
    async fn serve_datagrams(
        self: &Arc<Self>,
        socket: OwnedFd,
        reply_sockets: Arc<ReplySockets>,
    ) -> io::Result<()> {
        let socket = register(socket)?;
        let mut flows = FlowTable::new();
        loop {
            let draining = &self.mesh.listeners.draining;
            let Some(ready) = draining.run_until_cancelled(socket.readable()).await else {
                // The successor reads the socket now. The open exchanges still deliver their responses.
                return std::future::pending().await;
            };
            let received = ready?.try_io(udp::receive);
            // Yield, so that a task that floods the socket does not starve the others.
            tokio::task::yield_now().await;
            let Ok(received) = received else { continue };
            let (datagram, Some((from, to))) = received? else {
                continue;
            };
            let has_v6 = reply_sockets.v6.is_some();
            let reply_sockets = reply_sockets.clone();
            let send_reply = move |datagram: &[u8]| reply_sockets.send(to, from, datagram);
            match address::ipv4_destination(to) {
                Some(DNS) => {
                    if let Some(response) = dns::handle_query(&datagram, has_v6, |name| self.resolve(name)) {
                        send_reply(&response);
                    }
                }
                Some(target) => flows.dispatch((from, to), datagram, |received_datagrams| {
                    self.clone().route_flow(
                        SharedSocketClient {
                            incoming: received_datagrams,
                            reply: send_reply,
                        },
                        target,
                    )
                }),
                None => {}
            }
        }
    }

    /// Resolves a name for this task.
    fn resolve(&self, name: &str) -> Vec<Ipv4Addr> {
        let table = self.mesh.table();
        let service = name.strip_prefix("tasks.");
        let tasks = service
            .map(|name| table.tasks_of(self.id, name))
            .unwrap_or_default();
        let task_routes = table.local_tasks.get(&self.id).filter(|_| tasks.is_empty());
        let address = task_routes.and_then(|task_routes| self.egress.address(task_routes, name));
        tasks.into_iter().chain(address).collect()
    }

    /// Routes one UDP flow that the task started.
    async fn route_flow(
        self: Arc<Self>,
        mut client: impl udp::DatagramEndpoint,
        to: SocketAddrV4,
    ) -> io::Result<()> {
        let task = self.id;
        let mesh = &self.mesh;
        let table = self.mesh.table();
        if let Some(target) = table.resolve_target(task, to) {
            let replicas = mesh.balancer(&target);
            return mesh
                .proxy_udp(client, ConnectionOrigin::Task { task, to }, &replicas)
                .await;
        }
        let task_routes = table.task_routes(task)?;
        let host = self
            .egress
            .allowed_host(task_routes, to)
            .ok_or(io::ErrorKind::PermissionDenied)?;
        let edge = ServiceGraphEdge::new(&task_routes.service, &host, to.port()).with_request("UDP".into());
        let mut server = egress::connect_udp(&host, to.port(), &table.nodes).await?;
        let _open = mesh.stats.record_allowed(edge, true);
        udp::relay(&mut client, &mut server, std::future::pending()).await
    }
}
