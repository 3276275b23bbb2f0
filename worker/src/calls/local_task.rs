//! The calls that one task of this node makes: its connections, its datagrams and its questions for names. Each goes to the cluster's API, to
//! a service, or to a place outside, as the address that was called says.

use super::address::{self, NAMES};
use super::datagrams::{self, Answers, Client, Exchanges};
use super::entered::until;
use super::inside::{self, End as _};
use super::outside::{self, Outside};
use super::seen::Edge;
use super::spread::Origin;
use super::{Calls, accept, lookout, names, workload_api};
use crate::runtime::register;
use bulkhead_proto::TaskId;
use rustix::net::AddressFamily;
use rustix::net::sockopt::socket_domain;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;

/// Calls of one task at once. Further ones wait in the kernel, where they cost no memory here.
const CALLS: usize = 10_000;
/// Where names are asked for.
const DNS: SocketAddrV4 = SocketAddrV4::new(NAMES, 53);

/// A task of this node whose calls are taken.
pub(super) struct LocalTask {
    pub(super) id: TaskId,
    pub(super) calls: Arc<Calls>,
    outside: Outside,
    /// One for each connection on which its programs look at the cluster.
    seats: Arc<Semaphore>,
}

impl LocalTask {
    pub(super) fn new(id: TaskId, calls: Arc<Calls>) -> Arc<Self> {
        Arc::new(Self {
            id,
            calls,
            outside: Outside::default(),
            seats: Arc::new(Semaphore::new(lookout::CONNECTIONS)),
        })
    }

    /// Serves the task's sockets, as the launcher gave them for `Request::Calls`, until one of them fails. Then all begin anew.
    pub(super) async fn serve(self: &Arc<Self>, mut sockets: Vec<OwnedFd>) -> io::Result<()> {
        let api = sockets.pop_if(|it| socket_domain(&*it) == Ok(AddressFamily::UNIX));
        let mut sockets = sockets.into_iter();
        let (Some(listener), Some(datagrams), Some(v4)) = (sockets.next(), sockets.next(), sockets.next())
        else {
            return Err(io::Error::other(crate::runtime::RuntimeError::Unfitting));
        };
        let v6 = sockets.next();
        let listener = TcpListener::from_std(listener.into())?;
        let connect = |client, _, permit| self.clone().connect(client, permit);
        let mut connections = JoinSet::new();
        tokio::select! {
            ended = self.take_datagrams(datagrams, Arc::new(Answers { v4, v6 })) => ended,
            ended = workload_api::serve(api, self.clone()) => ended,
            () = accept(&self.calls.listeners, listener, "a call of a task", CALLS, &mut connections, connect) => Ok(()),
        }
    }

    /// One connection that the task opened.
    async fn connect(self: Arc<Self>, mut client: TcpStream, _permit: OwnedSemaphorePermit) {
        let task = self.id;
        let calls = &self.calls;
        let table = self.calls.table();
        let to = client.local_addr().ok().and_then(address::called);
        let (Some(to), Some(party)) = (to, table.parties.get(&task)) else {
            return client.break_off();
        };
        if table.is_lookout(task, to) {
            let Ok(seat) = self.seats.clone().try_acquire_owned() else {
                tracing::info!(task.id = %task, "a task has too many connections to the cluster's API");
                return client.break_off();
            };
            return tokio::select! {
                () = lookout::serve(client, &self, Arc::new(seat)) => {}
                () = until(calls.table.subscribe(), |table| !table.is_lookout(task, to)) => {}
            };
        }
        let edge = |called: &str| Edge::new(&party.service, called, to.port());
        if let Some(meant) = table.called(task, to) {
            let from = Origin::Task { task, to };
            let replicas = calls.balancer(&meant);
            if calls.connect(client, from, &replicas).await == Err(io::ErrorKind::PermissionDenied) {
                calls.seen.refused(&edge(meant.service), 1, "");
            }
            return;
        }
        let host = self.outside.host(party, to);
        let port = to.port();
        let connected = match &host {
            Some(host) => outside::connect(host, port, &table.nodes, &calls.way_out).await,
            None => Err(io::ErrorKind::PermissionDenied.into()),
        };
        let host = host.or_else(|| self.outside.name(party, *to.ip()));
        let host = host.unwrap_or_else(|| to.ip().to_string());
        match connected {
            Ok(mut server) => {
                let _open = calls.seen.begin(edge(&host), true);
                inside::carry(&mut client, &mut server, std::future::pending()).await;
            }
            Err(error) => {
                calls.seen.refused(&edge(&host), 1, "");
                tracing::info!(task.id = %task, host, port, %error, "a call to a place outside of the cluster failed");
                client.break_off();
            }
        }
    }

    /// Takes every datagram that the task sends. `socket` gives them with where they were sent.
    async fn take_datagrams(self: &Arc<Self>, socket: OwnedFd, answers: Arc<Answers>) -> io::Result<()> {
        let socket = register(socket)?;
        let mut exchanges = Exchanges::new();
        loop {
            let draining = &self.calls.listeners.draining;
            let Some(ready) = draining.run_until_cancelled(socket.readable()).await else {
                // The successor reads the socket now. The open exchanges still deliver their responses.
                return std::future::pending().await;
            };
            let said = ready?.try_io(datagrams::receive);
            // A task that asks without end holds up nobody else.
            tokio::task::yield_now().await;
            let Ok(said) = said else { continue };
            let (datagram, Some((from, to))) = said? else {
                continue;
            };
            let has_v6 = answers.v6.is_some();
            let answers = answers.clone();
            let answer = move |datagram: &[u8]| answers.send(to, from, datagram);
            match address::called(to) {
                Some(DNS) => {
                    if let Some(said) = names::answer(&datagram, has_v6, |name| self.resolve(name)) {
                        answer(&said);
                    }
                }
                Some(meant) => exchanges.bring((from, to), datagram, |said| {
                    self.clone().exchange(Client { said, answer }, meant)
                }),
                None => {}
            }
        }
    }

    /// The addresses that a name has for the task.
    fn resolve(&self, name: &str) -> Vec<Ipv4Addr> {
        let table = self.calls.table();
        let service = name.strip_prefix("tasks.");
        let tasks = service.map(|it| table.tasks_of(self.id, it)).unwrap_or_default();
        let party = table.parties.get(&self.id).filter(|_| tasks.is_empty());
        let address = party.and_then(|party| self.outside.address(party, name));
        tasks.into_iter().chain(address).collect()
    }

    /// One exchange of datagrams that the task began.
    async fn exchange(self: Arc<Self>, mut client: impl datagrams::End, to: SocketAddrV4) -> io::Result<()> {
        let task = self.id;
        let calls = &self.calls;
        let table = self.calls.table();
        if let Some(meant) = table.called(task, to) {
            let replicas = calls.balancer(&meant);
            return calls.exchange(client, Origin::Task { task, to }, &replicas).await;
        }
        let party = table.party(task)?;
        let host = self
            .outside
            .host(party, to)
            .ok_or(io::ErrorKind::PermissionDenied)?;
        let edge = Edge::new(&party.service, &host, to.port()).of("UDP".into());
        let mut server = outside::exchange(&host, to.port(), &table.nodes).await?;
        let _open = calls.seen.begin(edge, true);
        datagrams::carry(&mut client, &mut server, std::future::pending()).await
    }
}
