//! Gives a call to the least busy replica that accepts it, on this node or another, and carries it there.

use super::between::Stream;
use super::entered::{Entered, Socket, until};
use super::inside::{self, Client, End as _, Visitor};
use super::{Calls, address, datagrams};
use crate::lock;
use crate::proxy::balancer::{Backend, Balancer};
use bulkhead_proto::TaskId;
use bulkhead_proto::port::HostPort;
use std::io;
use std::net::SocketAddrV4;
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// Replicas that one call tries: all, but not more than these.
const TRIES: std::ops::RangeInclusive<usize> = 3..=16;
/// One of them. Its node may be cut off, and others wait.
pub(super) const CONNECT: Duration = Duration::from_secs(1);
/// Between two tries, where the replica may answer a moment later.
const PAUSE: Duration = Duration::from_millis(200);

/// How long a connection to a local replica waits for a launcher that is restarting.
const LAUNCHER_RESTART_TIMEOUT: Duration = Duration::from_secs(30);

/// Who calls.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Origin {
    /// A task of this node, and what it called.
    Task { task: TaskId, to: SocketAddrV4 },
    /// Somebody outside of the cluster, by a published port.
    Outside(Visitor),
}

/// A replica's end of a call.
enum Reached<S> {
    /// It runs on this node.
    Here(Entered<S>),
    /// It runs on another one.
    There(Stream),
}

impl Calls {
    /// Connects a client to a replica and carries what they say, to its end or until it is forbidden. Where no replica takes it, the client is
    /// told that the connection broke off, and the error says why the last one did not.
    pub(crate) async fn connect(
        &self,
        mut client: TcpStream,
        from: Origin,
        balancer: &Mutex<Balancer>,
    ) -> Result<(), io::ErrorKind> {
        let _ = client.set_nodelay(true); // a failure costs speed only
        let (_taken, reached) = self
            .find::<TcpStream>(from, balancer)
            .await
            .inspect_err(|_| client.break_off())?;
        match reached {
            Reached::Here(entered) => entered.carry(client).await,
            Reached::There(mut server) => inside::carry(&mut client, &mut server, self.forbidden(from)).await,
        }
        Ok(())
    }

    /// The same for an exchange of datagrams.
    pub(super) async fn exchange(
        &self,
        mut client: impl datagrams::End,
        from: Origin,
        balancer: &Mutex<Balancer>,
    ) -> io::Result<()> {
        let (_taken, reached) = self.find(from, balancer).await?;
        match reached {
            Reached::Here(entered) => entered.exchange(&mut client).await,
            Reached::There(stream) => {
                datagrams::carry(&mut client, &mut datagrams::far(stream), self.forbidden(from)).await
            }
        }
    }

    /// Waits until a task may no longer call where it did. Clients outside are judged by the called task's node alone.
    async fn forbidden(&self, from: Origin) {
        match from {
            Origin::Task { task, to } => {
                until(self.table.subscribe(), |it| it.called(task, to).is_none()).await
            }
            Origin::Outside(_) => std::future::pending().await,
        }
    }

    /// Calls a replica. One on this node is reached without leaving it.
    async fn reach<S: Socket>(&self, from: Origin, called: Backend) -> io::Result<Reached<S>> {
        let port = match from {
            Origin::Task { to, .. } => to.port(),
            Origin::Outside(_) => called.port,
        };
        if let Some(at) = called.at {
            let stream = self.call_node(from, called.task, at, HostPort::new(port, S::UDP));
            return stream.await.map(Reached::There);
        }
        let table = self.table();
        let (service, client) = match from {
            Origin::Outside(visitor) => (None, visitor.into()),
            Origin::Task { task, .. } => (
                Some(&*table.party(task)?.service),
                Client::Task(address::of_task(task)),
            ),
        };
        let entered = self.enter(service, client, called.task, port).await;
        entered.map(Reached::Here)
    }

    /// Finds a replica that takes a call. It counts as busy with that until what is given back first is dropped.
    async fn find<'a, S: Socket>(
        &self,
        from: Origin,
        balancer: &'a Mutex<Balancer>,
    ) -> Result<(Taken<'a>, Reached<S>), io::ErrorKind> {
        let replicas = lock(balancer).len();
        let (mut tried, mut last) = (Vec::new(), io::ErrorKind::NotFound);
        let restart_deadline = Instant::now() + LAUNCHER_RESTART_TIMEOUT;
        let mut attempts_left = replicas.clamp(*TRIES.start(), *TRIES.end());
        while attempts_left > 0 {
            let Some(backend) = lock(balancer).take(&tried) else {
                break;
            };
            let taken = Taken { balancer, backend };
            let error = match timeout(CONNECT, self.reach(from, backend)).await {
                Ok(Ok(reached)) => return Ok((taken, reached)),
                Ok(Err(error)) => error,
                Err(_elapsed) => io::ErrorKind::TimedOut.into(),
            };
            tracing::debug!(task.id = %backend.task, %error, "a replica does not answer");
            // A local replica needs a socket from the launcher. An attempt that waited for a restarting launcher does not count.
            let awaits_launcher =
                backend.at.is_none() && self.runtime.is_disconnected() && Instant::now() < restart_deadline;
            if !(awaits_launcher && error.kind() == io::ErrorKind::TimedOut) {
                attempts_left -= 1;
            }
            lock(balancer).failed(backend);
            tried.push(backend);
            last = error.kind();
            match last {
                io::ErrorKind::ConnectionRefused if replicas == 1 => break, // nobody listens there
                io::ErrorKind::ConnectionRefused => {}
                // Its node may hear a moment later that it may be called, or have no certificate for it yet.
                _ => sleep(PAUSE).await,
            }
        }
        Err(last)
    }
}

/// A replica that has one call more. It is given back however that ends.
struct Taken<'a> {
    balancer: &'a Mutex<Balancer>,
    backend: Backend,
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        lock(self.balancer).give_back(self.backend);
    }
}
