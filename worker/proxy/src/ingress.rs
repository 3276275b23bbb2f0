//! The ingress proxy: listens on the published ports of the host, and forwards each connection to a replica
//! on this or another node.
//!
//! A host port belongs to one service on this node. The socket that connects to a replica is created in that
//! task's network namespace, so the proxy never enters one.
//!
//! Ports 80 and 443 belong to the sites while there are any. That is decided for each connection, so a port passes between a
//! service and the sites without closing.

use crate::balancer::{Backend, LoadBalancer};
use crate::budget;
use crate::handover::ListenerHandle;
use crate::handshake::WaitingClientConnection;
use crate::host_socket::{UdpClient, bind_addresses};
use crate::inbound::connect::ExternalClient;
use crate::ipc::PortErrors;
use crate::mesh::{ServiceMesh, accept_loop};
use crate::routing_table;
use crate::site::{self, Payer};
use crate::threads;
use crate::tunnel::ConnectionOrigin;
use crate::udp::{FlowTable, SharedUdpSocketClient, read_datagram};
use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_platform::sync::lock;
use bulkhead_proto::TaskId;
use bulkhead_proto::ingress::SITE_PORTS;
use bulkhead_proto::port::{HostPort, listens_on};
use bulkhead_proto::wire::{ProxyConfig, PublishMode, PublishedPort, RouteReadiness, SiteQuery, SiteReport};
use rustix::net::sockopt;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use tokio::io::Interest;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio::task::coop::consume_budget;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The address on this host to which a published port is bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BindAddress {
    /// The port and protocol.
    pub port: HostPort,
    /// The IP address, if the service specifies one.
    pub ip: Option<IpAddr>,
}

impl BindAddress {
    /// Returns whether a bind error only means that this node is not the one that listens on the address.
    fn belongs_to_another_node(self, publish_address: IpAddr, error: io::ErrorKind) -> bool {
        self.ip.is_some_and(|ip| match error {
            io::ErrorKind::AddrNotAvailable => true,
            // The nodes of a single-machine cluster share the host's other addresses.
            io::ErrorKind::AddrInUse => {
                publish_address.is_loopback() && !ip.is_loopback() && !ip.is_unspecified()
            }
            _ => false,
        })
    }

    /// Returns the addresses of this port's sockets, on a node whose ports listen on `publish_address` by default.
    pub(crate) fn socket_addresses(self, publish_address: IpAddr) -> Vec<SocketAddr> {
        let at = |ip| SocketAddr::new(ip, self.port.port());
        match self.ip {
            // In a single-machine cluster, each node has its own loopback address.
            Some(ip) if ip.is_loopback() && publish_address.is_loopback() => vec![at(publish_address)],
            Some(ip) if !ip.is_unspecified() => vec![at(ip)],
            wildcard => {
                let mut addresses = bind_addresses(at(publish_address));
                addresses.retain(|address| listens_on(wildcard, address.ip()));
                addresses
            }
        }
    }
}

/// Returns a user-facing explanation of a bind error.
fn describe_bind_error(port: HostPort, error: &io::Error) -> String {
    let reason: String = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process on this node is using the port; stop that process or publish another port".into()
        }
        io::ErrorKind::PermissionDenied => "ports below 1024 need the capability NET_BIND_SERVICE".into(),
        io::ErrorKind::AddrNotAvailable => "the IP address to bind is not assigned to this node".into(),
        _ => error.to_string(),
    };
    format!("host port {port} cannot be opened: {reason}")
}

/// The published ports of this node.
pub(crate) struct IngressProxy {
    /// The address on which ports listen by default.
    pub(crate) address: IpAddr,
    pub(crate) mesh: Arc<ServiceMesh>,
    ports: BTreeMap<BindAddress, PublishedPortListener>,
    /// The ports whose listen address this node lacks. It can get the address at any time.
    pub(crate) foreign: BTreeSet<BindAddress>,
    /// See [`Self::share_localhost`].
    localhost_ports: BTreeMap<HostPort, PublishedPortListener>,
}

#[derive(Debug)]
struct PublishedPortListener {
    balancer: Arc<Mutex<LoadBalancer>>,
    /// A guard that closes the published port's listener when dropped. Open connections are not closed,
    /// because the service's last replica may still be finishing requests.
    _open: DropGuard,
    registrations: Vec<ListenerHandle>,
}

impl IngressProxy {
    /// Creates a proxy that listens on `address`.
    pub(crate) fn new(address: IpAddr, mesh: Arc<ServiceMesh>) -> Self {
        IngressProxy {
            address,
            mesh,
            ports: BTreeMap::new(),
            foreign: BTreeSet::new(),
            localhost_ports: BTreeMap::new(),
        }
    }

    /// Opens, updates and closes published ports to match `wanted`. Returns the ports that could not be
    /// opened, so that the error can appear in the status of the tasks that publish them. The next call tries
    /// to open those ports again. A listen address that this node lacks is no error, because another node may have it.
    pub(crate) fn publish(&mut self, wanted: &BTreeMap<BindAddress, Vec<Backend>>) -> PortErrors {
        for (_, closed) in self.ports.extract_if(.., |bind, _| !wanted.contains_key(bind)) {
            lock(&closed.balancer).set(&[]); // ends the connections that wait for a replica
        }
        self.foreign.clear();
        let mut failed = PortErrors::new();
        for (&bind, backends) in wanted {
            let open = match self.ports.remove(&bind) {
                Some(open) => {
                    lock(&open.balancer).set(backends);
                    Ok(open)
                }
                None => self.open(bind, self.address, backends),
            };
            match open {
                Ok(open) => drop(self.ports.insert(bind, open)),
                Err(error) if bind.belongs_to_another_node(self.address, error.kind()) => {
                    self.foreign.insert(bind);
                }
                Err(error) => {
                    failed.insert(bind.port, describe_bind_error(bind.port, &error));
                }
            }
        }
        let balancers = self
            .ports
            .iter()
            .map(|(bind, open)| (*bind, open.balancer.clone()));
        *lock(&self.mesh.published) = balancers.collect();
        failed
    }

    /// Returns an error for each port in host mode whose listen address this node lacks. No other node forwards to its tasks.
    pub(crate) fn foreign_host_ports(&self, config: &ProxyConfig) -> PortErrors {
        let error = io::Error::from(io::ErrorKind::AddrNotAvailable);
        let specs = config.tasks.iter().filter_map(|task| task.spec.as_ref());
        specs
            .flat_map(|spec| &spec.ports)
            .filter(|port| port.mode() == PublishMode::Host)
            .map(|port| BindAddress {
                port: port.on_host(),
                ip: port.listen_address(),
            })
            .filter(|bind| self.foreign.contains(bind))
            .map(|bind| (bind.port, describe_bind_error(bind.port, &error)))
            .collect()
    }

    /// Serves the sites on 127.0.0.1 too, while a single-machine cluster has a `.localhost` site. Clients resolve such a
    /// name to that address, which no node has. The first node gets it, and the others keep trying in case that one stops.
    pub(crate) fn share_localhost(&mut self) {
        let sites = self.mesh.sites.borrow().clone();
        if !self.address.is_loopback() || !sites.has_localhost_site() {
            return self.localhost_ports.clear();
        }
        for (_, port) in sites.open_ports() {
            if !self.localhost_ports.contains_key(&port) {
                let Ok(open) = self.open(BindAddress { port, ip: None }, Ipv4Addr::LOCALHOST.into(), &[])
                else {
                    return;
                };
                self.localhost_ports.insert(port, open);
            }
        }
    }

    /// Reports which of the published ports in `query` are open. `errors` is the result of applying `config`.
    pub(crate) fn confirm(&self, query: &SiteQuery, config: &ProxyConfig, errors: &PortErrors) -> SiteReport {
        let mut report = SiteReport::default();
        let Some(ports) = query.task_ids.first().and_then(|id| ports_of_task(config, id)) else {
            return report;
        };
        report.set_readiness(RouteReadiness::Served);
        for (bind, _) in port_mappings(ports).filter(|(bind, _)| query.ports.contains(&bind.port.number())) {
            if errors.contains_key(&bind.port) {
                report.set_readiness(RouteReadiness::PortClosed);
            } else if self.ports.contains_key(&bind) {
                report.open_ports.push(bind.port.number());
            }
        }
        report
    }

    /// Closes the TCP ports whose sockets no longer listen, so that the next call of [`Self::publish`] opens them again.
    /// Returns whether there were any.
    pub(crate) fn close_broken_ports(&mut self) -> bool {
        let before = self.ports.len();
        let listens = |socket: &ListenerHandle| sockopt::socket_acceptconn(&**socket) != Ok(false);
        self.ports
            .retain(|bind, open| bind.port.is_udp() || open.registrations.iter().all(listens));
        self.ports.len() < before
    }

    fn open(
        &self,
        bind: BindAddress,
        publish_address: IpAddr,
        backends: &[Backend],
    ) -> io::Result<PublishedPortListener> {
        let addresses = bind.socket_addresses(publish_address);
        if addresses.is_empty() {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let (balancer, open) = (Arc::<Mutex<LoadBalancer>>::default(), CancellationToken::new());
        // An inherited socket has connections in its backlog, so the backends must be known before the first accept.
        lock(&balancer).set(backends);
        // If a later socket cannot be bound, the guard closes the earlier ones.
        let guard = open.clone().drop_guard();
        let listen = |at| -> io::Result<ListenerHandle> {
            let (served, mesh, closed) = (balancer.clone(), self.mesh.clone(), open.clone());
            // The socket and its async task belong to the runtime that is entered.
            let _runtime = self.mesh.threads.next_runtime().enter();
            if bind.port.is_udp() {
                let (socket, registration) = self.mesh.listeners.bind_udp(at)?;
                UdpClient::prepare(&socket)?;
                let serving = serve_udp_port(socket, at, served, mesh, closed);
                tokio::spawn(self.mesh.listeners.connections.track_future(serving));
                Ok(registration)
            } else {
                let (listener, registration) = self.mesh.listeners.bind_tcp(at)?;
                budget::limit_unsent_data(&listener)?;
                tokio::spawn(serve(listener, at, served, mesh, closed));
                Ok(registration)
            }
        };
        let registrations = addresses.into_iter().map(listen).collect::<io::Result<_>>()?;
        Ok(PublishedPortListener {
            balancer,
            _open: guard,
            registrations,
        })
    }
}

/// Returns the backends of each port on this host: local tasks, and tasks on other nodes whose service is
/// published on every worker. A task that is stopping, or whose node has missed heartbeats, gets new
/// connections only if there is no other backend.
pub(crate) fn backends_by_port(config: &ProxyConfig) -> BTreeMap<BindAddress, Vec<Backend>> {
    /// The name of the service that publishes a port, and the port's backends as (is avoided, backend)
    /// pairs.
    type Port<'a> = (&'a str, Vec<(bool, Backend)>);
    let mut ports: BTreeMap<BindAddress, Port<'_>> = BTreeMap::new();
    for local_task in config.tasks.iter().filter(|local| local.ready) {
        let Ok(task) = TaskId::try_from(&local_task.task_id[..]) else {
            continue;
        };
        for (host, port) in local_task.spec.iter().flat_map(|spec| port_mappings(&spec.ports)) {
            let (_, backends) = ports.entry(host).or_insert((&local_task.service, Vec::new()));
            backends.push((
                local_task.stopping,
                Backend {
                    task,
                    port,
                    node_address: None,
                },
            ));
        }
    }
    let is_local = |task: &TaskId| config.tasks.iter().any(|local| local.task_id == task.as_bytes());
    for service in config.published.iter().flat_map(|published| &published.services) {
        let remote = routing_table::parse_endpoints(&service.tasks).filter(|(task, ..)| !is_local(task));
        let remote: Vec<_> = remote.collect();
        for (host, port) in port_mappings(&service.ports) {
            let (owner, backends) = ports.entry(host).or_insert((&service.name, Vec::new()));
            // The managers allocate a port to one service. If two services have it at the same time, the
            // local tasks win.
            if *owner == service.name {
                backends.extend(remote.iter().map(|&(task, at, suspect)| {
                    (
                        suspect,
                        Backend {
                            task,
                            port,
                            node_address: Some(at),
                        },
                    )
                }));
            }
        }
    }
    // The sites take over from a task that is stopping, so that no connection meets its exit.
    if config
        .published
        .as_ref()
        .is_some_and(|published| published.sites.is_some())
    {
        ports.retain(|bind, (_, all)| {
            !SITE_PORTS.contains(&bind.port) || all.iter().any(|(is_avoided, _)| !is_avoided)
        });
    }
    let ports = ports
        .into_iter()
        .map(|(port, (_, all))| (port, Backend::preferred(all)));
    ports.filter(|(_, backends)| !backends.is_empty()).collect()
}

/// Returns the ports that this node publishes for a task, or `None` if it does not know yet that the task is ready.
fn ports_of_task<'a>(config: &'a ProxyConfig, id: &[u8]) -> Option<&'a [PublishedPort]> {
    if let Some(local) = config.tasks.iter().find(|local| local.task_id == id) {
        return local.ready.then_some(local.spec.as_ref()?.ports.as_slice());
    }
    let mut services = config.published.as_ref()?.services.iter();
    let service = services.find(|service| service.tasks.iter().any(|task| task.task_id == id))?;
    Some(service.ports.as_slice())
}

/// Returns each host bind address with its target port, skipping invalid port numbers.
fn port_mappings(ports: &[PublishedPort]) -> impl Iterator<Item = (BindAddress, u16)> {
    let pair = |port: &PublishedPort| {
        let PublishedPort {
            host,
            target,
            udp,
            // The managers send other nodes only the ports that are published on every worker.
            mode: _,
            // `listen_address` reads these fields.
            address: _,
            address_v6: _,
            // The managers have put their choice into `host`.
            assigned: _,
            host_range: _,
        } = *port;
        let bind = BindAddress {
            port: HostPort::new(host.try_into().ok()?, udp),
            ip: port.listen_address(),
        };
        Some((bind, target.try_into().ok()?))
    };
    ports.iter().filter_map(pair)
}

async fn serve(
    listener: TcpListener,
    at: SocketAddr,
    balancer: Arc<Mutex<LoadBalancer>>,
    mesh: Arc<ServiceMesh>,
    closed: CancellationToken,
) {
    let port = HostPort::new(at.port(), false);
    let mut connections = JoinSet::new();
    let serve = |client, from: SocketAddr, permit: Arc<ConnectionPermit>| {
        let (balancer, mesh) = (balancer.clone(), mesh.clone());
        permit.clone().run_until_closed(async move {
            let Ok(client) = threads::adopt(client) else {
                return;
            };
            permit.watch_socket(&client); // the client can send data while it waits for a replica
            let (client, from) = (
                WaitingClientConnection::Accepted(client),
                ExternalClient::new(from.ip(), at),
            );
            let scheme = mesh.sites.borrow().scheme_of(port);
            if let Some(scheme) = scheme {
                if let Some(client) = client.accept(&permit).await {
                    site::serve(client, scheme, from, Payer::Site, mesh, permit).await;
                }
                return;
            }
            let _ = mesh
                .proxy_tcp(client, ConnectionOrigin::External(from), &balancer, &permit)
                .await; // on failure the client's connection was reset
        })
    };
    let account = |from: &SocketAddr| {
        let scheme = mesh.sites.borrow().scheme_of(port);
        let client = match scheme {
            Some(_) => budget::unrouted_client(port, from.ip()),
            None => budget::external_client(&mesh.table(), port, from.ip()),
        };
        (client, budget::CONNECTION)
    };
    // Dropping the listener closes the port.
    let what = "a connection to a published port";
    let accepting = accept_loop(&mesh, listener, what, account, &mut connections, serve);
    closed.run_until_cancelled(accepting).await;
    while connections.join_next().await.is_some() {}
}

/// Serves a published UDP port that is bound to `at`, until the socket fails, the port is closed or a new proxy takes over.
async fn serve_udp_port(
    socket: UdpSocket,
    at: SocketAddr,
    balancer: Arc<Mutex<LoadBalancer>>,
    mesh: Arc<ServiceMesh>,
    closed: CancellationToken,
) {
    let (socket, mut flows) = (Arc::new(socket), FlowTable::new(mesh.limiter.clone()));
    loop {
        consume_budget().await;
        let is_readable = tokio::select! {
            biased;
            () = mesh.listeners.draining.cancelled() => false,
            () = closed.cancelled() => false,
            ready = socket.readable() => ready.is_ok(),
        };
        if !is_readable {
            if mesh.listeners.draining.is_cancelled() {
                flows.drain().await;
            }
            return;
        }
        // An error here refers to an earlier reply that could not be delivered.
        let receive = || read_datagram(|buffer| UdpClient::receive(&socket, buffer));
        let Ok((datagram, sender)) = socket.try_io(Interest::READABLE, receive) else {
            continue;
        };
        let from = sender.address;
        let client = || budget::external_client(&mesh.table(), HostPort::new(at.port(), true), from.ip());
        flows.dispatch(sender, datagram, client, |received_datagrams| {
            let (socket, balancer, mesh) = (socket.clone(), balancer.clone(), mesh.clone());
            async move {
                let send_reply = move |datagram: &[u8]| {
                    let _ = sender.send(&socket, datagram); // dropped if the send buffer is full
                };
                let origin = ConnectionOrigin::External(ExternalClient::new(from.ip(), at));
                let permit = received_datagrams.permit();
                mesh.proxy_udp(
                    SharedUdpSocketClient {
                        incoming: received_datagrams,
                        reply: send_reply,
                    },
                    origin,
                    &balancer,
                    &permit,
                )
                .await
                .map_err(io::Error::from)
            }
        });
    }
}

#[cfg(test)]
pub(crate) mod tests;
