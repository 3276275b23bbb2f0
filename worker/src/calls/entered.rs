//! Opens a connection into a task of this node, and applies the policy of the task's service to what the caller sends.

use super::inside::{self, Client, End};
use super::seen::{Edge, Seen};
use super::table::Table;
use super::{Calls, datagrams, http};
use bulkhead_identity::site::Site;
use bulkhead_proto::TaskId;
use bulkhead_proto::limits::HANDSHAKE;
use bulkhead_proto::policy::{self, Access};
use futures::FutureExt as _;
use std::io;
use std::sync::Arc;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;

/// Who calls which task of this node on which port, judged by what its service says at that moment.
#[derive(Debug, Clone)]
pub(crate) struct Judge {
    pub(super) table: watch::Receiver<Arc<Table>>,
    pub(super) seen: Seen,
    /// A service, or [`bulkhead_proto::policy::OUTSIDE`].
    pub(super) caller: String,
    pub(super) called: TaskId,
    /// The port, as permissions name it.
    pub(super) place: String,
    /// As it is counted.
    pub(super) edge: Edge,
}

impl Judge {
    /// What may be said.
    pub(super) fn access(&self) -> Access {
        self.access_by(&self.table.borrow())
    }

    fn access_by(&self, table: &Table) -> Access {
        table.access(&self.caller, self.called, &self.place)
    }

    /// Whether the request is let, or would be if the policy were not in audit.
    pub(super) fn would_let(&self, method: &str, resource: &[u8]) -> bool {
        self.would_let_by(&self.table.borrow(), method, resource)
    }

    fn would_let_by(&self, table: &Table, method: &str, resource: &[u8]) -> bool {
        let say = table.say(self.called);
        say.is_some_and(|it| it.would_let(&self.caller, &self.place, method, resource))
    }

    /// The same for all that is said on the port.
    pub(super) fn would_let_all(&self) -> bool {
        self.would_let(policy::CONNECT, self.place.as_bytes())
    }

    /// Waits until not everything may be said any more.
    pub(super) async fn shut(&self) {
        let is_shut = |table: &Table| matches!(self.access_by(table), Access::Refused | Access::Requests);
        until(self.table.clone(), is_shut).await;
    }

    /// Waits until such a request is no longer let.
    pub(super) async fn forbidden(&self, method: &str, resource: &[u8]) {
        let is_forbidden = |table: &Table| match self.access_by(table) {
            Access::Refused => true,
            Access::Any | Access::Watched => false,
            Access::Requests => !self.would_let_by(table, method, resource),
        };
        until(self.table.clone(), is_forbidden).await;
    }
}

/// Waits until the table is like this; for ever, where nothing more is heard of it.
pub(super) async fn until(mut table: watch::Receiver<Arc<Table>>, is_so: impl Fn(&Table) -> bool) {
    if table.wait_for(|table| is_so(table)).await.is_err() {
        std::future::pending().await
    }
}

/// A socket inside of a task: a connection, or one for datagrams.
pub(super) trait Socket: Sized {
    /// Whether it is for datagrams.
    const UDP: bool;

    /// One that leads to a port of a task of this node, whose program sees the client's address.
    async fn open(calls: &Calls, task: TaskId, port: u16, client: Client) -> io::Result<Self>;
}

impl Socket for TcpStream {
    const UDP: bool = false;

    async fn open(calls: &Calls, task: TaskId, port: u16, client: Client) -> io::Result<Self> {
        inside::connect(|| calls.sockets.take(&calls.runtime, task), task, port, client).await
    }
}

impl Socket for UdpSocket {
    const UDP: bool = true;

    async fn open(calls: &Calls, task: TaskId, port: u16, client: Client) -> io::Result<Self> {
        inside::exchange(calls.runtime.socket(task, true).await?, task, port, client)
    }
}

impl Calls {
    /// A way into a task of this node, as far as its service lets the caller: a service, or nobody of the cluster.
    pub(super) async fn enter<S: Socket>(
        &self,
        caller: Option<&str>,
        client: Client,
        called: TaskId,
        port: u16,
    ) -> io::Result<Entered<S>> {
        let table = self.table();
        let edge = Edge::new(caller.unwrap_or_default(), &table.party(called)?.service, port);
        let judge = Judge {
            place: policy::place(port, S::UDP),
            caller: caller.unwrap_or(policy::OUTSIDE).to_owned(),
            seen: self.seen.clone(),
            table: self.table.subscribe(),
            called,
            edge: if S::UDP { edge.of("UDP".into()) } else { edge },
        };
        match judge.access() {
            Access::Any | Access::Watched => {}
            Access::Requests if !S::UDP => {}
            Access::Requests | Access::Refused => {
                // A task that calls is counted where it does, once for all replicas that it tries.
                if caller.is_none() {
                    self.seen.refused(&judge.edge, 1, "");
                }
                return Err(io::ErrorKind::PermissionDenied.into());
            }
        }
        let site = match client {
            Client::Outside { port, .. } if !S::UDP => table.site(called, port)?,
            Client::Outside { .. } | Client::Check | Client::Task(_) => None,
        };
        let server = S::open(self, called, port, client).await?;
        Ok(Entered { server, judge, site })
    }
}

/// A connection to the program of a task, or a socket for an exchange of datagrams with it.
#[derive(Debug)]
pub(crate) struct Entered<S> {
    pub(super) server: S,
    pub(super) judge: Judge,
    /// With what the client's TLS ends here.
    pub(super) site: Option<Site>,
}

impl Entered<UdpSocket> {
    /// Carries datagrams, which nobody looks into.
    pub(super) async fn exchange(mut self, client: &mut impl datagrams::End) -> io::Result<()> {
        let listed = self.judge.would_let_all();
        let _open = self.judge.seen.begin(self.judge.edge.clone(), listed);
        datagrams::carry(client, &mut self.server, self.judge.shut()).await
    }
}

impl Entered<TcpStream> {
    /// Carries what client and program say, as far as the service lets it.
    pub(super) async fn carry<C: End>(self, client: C) {
        let Some(site) = &self.site else {
            return self.carry_plain(client).await;
        };
        let accepting = async {
            let begun = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), client).await?;
            let config = site.config(begun.client_hello().alpn().into_iter().flatten());
            begun.into_stream(config).await
        };
        match timeout(HANDSHAKE, accepting).await {
            Ok(Ok(client)) => self.carry_plain(client).boxed().await,
            Ok(Err(error)) => tracing::debug!(%error, "a client's TLS did not begin"),
            Err(_elapsed) => tracing::debug!("a client's TLS did not begin in time"),
        }
    }

    async fn carry_plain<C: End>(self, mut client: C) {
        let mut server = self.server;
        let judge = self.judge;
        match judge.access() {
            Access::Refused => client.break_off(),
            Access::Any => {
                let _open = judge.seen.begin(judge.edge.clone(), true);
                inside::carry(&mut client, &mut server, judge.shut()).await;
            }
            Access::Watched => http::watch(client, server, judge).boxed().await,
            Access::Requests => http::carry(client, server, judge).boxed().await,
        }
    }
}
