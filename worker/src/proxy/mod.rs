//! The published-port proxy: listens on the host, and gives each connection to a replica, which runs here or on another node.
//!
//! A host port belongs to one service on this node. The socket that connects to a replica comes from inside that task's network namespace, so
//! this program never enters one.

pub(crate) mod balancer;
pub mod program;

use crate::calls::handover::Registration;
use crate::calls::inside::Visitor;
use crate::calls::spread::Origin;
use crate::calls::{Calls, accept, datagrams, table};
use crate::carrier::Unopened;
use crate::lock;
use balancer::{Backend, Balancer};
use bulkhead_proto::TaskId;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{Carried, PublishedPort};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Connections through one port. Further ones wait in the listener's backlog, where they cost no memory here.
const CONNECTIONS: usize = 1024;

/// Where a published port answers on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    /// The port.
    pub port: HostPort,
    /// The address, where the service chose one.
    pub at: Option<IpAddr>,
}

/// Why a port could not be opened, for people.
fn reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another program on this node uses it; stop that, or publish another port".into()
        }
        io::ErrorKind::PermissionDenied => "ports below 1024 need the capability NET_BIND_SERVICE".into(),
        io::ErrorKind::AddrNotAvailable => "this node has no such address".into(),
        _ => error.to_string(),
    }
}

/// The open ports of this node.
pub(crate) struct Proxy {
    address: IpAddr,
    calls: Arc<Calls>,
    ports: BTreeMap<Place, Port>,
}

#[derive(Debug)]
struct Port {
    balancer: Arc<Mutex<Balancer>>,
    /// Closes the port when it is dropped. Its connections go on: the last replica may be finishing what it was asked.
    _open: DropGuard,
    _registration: Registration,
}

impl Proxy {
    /// A proxy that listens on `address`.
    pub(crate) fn new(address: IpAddr, calls: Arc<Calls>) -> Self {
        Proxy {
            address,
            calls,
            ports: BTreeMap::new(),
        }
    }

    /// Opens, changes and closes ports so that these are published. What fails is told, for the status of the tasks that publish it, and is tried
    /// again at the next call.
    pub(crate) async fn publish(&mut self, wanted: &BTreeMap<Place, Vec<Backend>>) -> Unopened {
        self.ports.retain(|place, _| wanted.contains_key(place));
        let mut failed = Unopened::new();
        for (&place, backends) in wanted {
            let open = match self.ports.remove(&place) {
                Some(open) => {
                    lock(&open.balancer).set(backends);
                    Ok(open)
                }
                None => self.open(place, backends).await,
            };
            match open {
                Ok(open) => drop(self.ports.insert(place, open)),
                Err(error) => {
                    let (port, reason) = (place.port, reason(&error));
                    failed.insert(port, format!("host port {port} cannot be opened: {reason}"));
                }
            }
        }
        failed
    }

    async fn open(&self, Place { port, at }: Place, backends: &[Backend]) -> io::Result<Port> {
        let address = match at {
            // Nodes of one machine have a loopback address each, which is theirs alone.
            Some(at) if at.is_loopback() && self.address.is_loopback() => self.address,
            Some(at) => at,
            None => self.address,
        };
        let (balancer, open) = (Arc::<Mutex<Balancer>>::default(), CancellationToken::new());
        // An inherited socket has connections in its backlog, so the backends must be known before the first accept.
        lock(&balancer).set(backends);
        let (served, calls, closed) = (balancer.clone(), self.calls.clone(), open.clone());
        let at = SocketAddr::new(address, port.port());
        let registration = if port.is_udp() {
            let (socket, registration) = self.calls.listeners.bind_udp(at).await?;
            let serving = datagrams::publish(socket, at, served, calls);
            tokio::spawn(async move { closed.run_until_cancelled(serving).await });
            registration
        } else {
            let (listener, registration) = self.calls.listeners.bind_tcp(at).await?;
            tokio::spawn(serve(listener, at, served, calls, closed));
            registration
        };
        Ok(Port {
            balancer,
            _open: open.drop_guard(),
            _registration: registration,
        })
    }
}

/// Who answers at each port of this host: tasks that run here, and those of other nodes whose services are published on every one. One that
/// was asked to stop gets no new connection while another one is there.
fn published(carried: &Carried) -> BTreeMap<Place, Vec<Backend>> {
    /// Its service, and who answers, each with whether it was asked to stop.
    type Port<'a> = (&'a str, Vec<(bool, Backend)>);
    let mut ports: BTreeMap<Place, Port<'_>> = BTreeMap::new();
    for resident in carried.tasks.iter().filter(|it| it.ready) {
        let Ok(task) = TaskId::try_from(&resident.task_id[..]) else {
            continue;
        };
        for (host, port) in resident.spec.iter().flat_map(|spec| pairs(&spec.ports)) {
            let (_, backends) = ports.entry(host).or_insert((&resident.service, Vec::new()));
            backends.push((resident.stops, Backend { task, port, at: None }));
        }
    }
    let is_here = |task: &TaskId| carried.tasks.iter().any(|it| it.task_id == task.as_bytes());
    for service in carried.published.iter().flat_map(|it| &it.services) {
        let elsewhere = table::tasks(&service.tasks).filter(|(task, _)| !is_here(task));
        let elsewhere: Vec<_> = elsewhere.map(|(task, at)| (task, Some(at))).collect();
        for (host, port) in pairs(&service.ports) {
            let (holder, backends) = ports.entry(host).or_insert((&service.name, Vec::new()));
            // Managers give a port to one service. Where two got it at once, a node is on the side of its own tasks.
            if *holder == service.name {
                backends.extend(
                    elsewhere
                        .iter()
                        .map(|&(task, at)| (false, Backend { task, port, at })),
                );
            }
        }
    }
    let chosen = |all: Vec<(bool, Backend)>| {
        let all_stop = all.iter().all(|(stops, _)| *stops);
        let chosen = all.into_iter().filter(|(stops, _)| all_stop || !stops);
        chosen.map(|(_, backend)| backend).collect::<Vec<_>>()
    };
    let ports = ports.into_iter().map(|(port, (_, all))| (port, chosen(all)));
    ports.filter(|(_, backends)| !backends.is_empty()).collect()
}

/// Ports of the host with those of the task; what is no port is left out.
fn pairs(ports: &[PublishedPort]) -> impl Iterator<Item = (Place, u16)> {
    let pair = |port: &PublishedPort| {
        let place = Place {
            port: HostPort::new(port.host.try_into().ok()?, port.udp),
            at: port.at(),
        };
        Some((place, port.target.try_into().ok()?))
    };
    ports.iter().filter_map(pair)
}

async fn serve(
    listener: TcpListener,
    at: SocketAddr,
    balancer: Arc<Mutex<Balancer>>,
    calls: Arc<Calls>,
    closed: CancellationToken,
) {
    let mut connections = JoinSet::new();
    let serve = |client, from: SocketAddr, permit| {
        let (balancer, calls) = (balancer.clone(), calls.clone());
        async move {
            let from = Origin::Outside(Visitor::new(from.ip(), at));
            let _ = calls.connect(client, from, &balancer).await; // its client was told
            drop(permit);
        }
    };
    // Dropping the listener closes the port.
    let what = "a call of a published port";
    let accepting = accept(
        &calls.listeners,
        listener,
        what,
        CONNECTIONS,
        &mut connections,
        serve,
    );
    closed.run_until_cancelled(accepting).await;
    while connections.join_next().await.is_some() {}
}

#[cfg(test)]
mod tests;
