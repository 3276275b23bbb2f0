//! UDP forwarding from and to tasks. The first datagram between two addresses starts a *flow*, which expires
//! when both sides have been idle for a while. All datagrams of a flow go to the same replica.

use crate::budget;
use bulkhead_platform::net::limiter::{Client, ConnectionLimiter, ConnectionPermit, MemoryReservation};
use bytes::Bytes;
use futures::{FutureExt as _, TryFutureExt as _};
use nix::libc;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, SockaddrStorage, recvmsg};
use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::task::coop::consume_budget;
use tokio::time::{sleep, timeout};

/// Idle timeout of a flow (RFC 4787, REQ-5: at least two minutes). A flow with a single request expires
/// sooner, because DNS resolvers send each query from a new port.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const SINGLE_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of queued datagrams per flow. Excess datagrams are dropped.
const MAX_QUEUED_DATAGRAMS: usize = 64;
/// Maximum UDP payload in bytes (over IPv6).
const MAX_DATAGRAM_SIZE: usize = 65_527;

/// One side of a UDP flow.
pub(crate) trait DatagramEndpoint: Send {
    /// Receives the next datagram. Cancel-safe.
    fn recv_datagram(&mut self) -> impl Future<Output = io::Result<Bytes>> + Send;
    /// Sends a datagram.
    fn send_datagram(&mut self, datagram: Bytes) -> impl Future<Output = io::Result<()>> + Send;
}

impl DatagramEndpoint for UdpSocket {
    async fn recv_datagram(&mut self) -> io::Result<Bytes> {
        loop {
            self.readable().await?;
            match read_datagram(|buffer| Ok((self.try_recv(buffer)?, ()))) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => return received.map(|(datagram, ())| datagram),
            }
        }
    }

    async fn send_datagram(&mut self, datagram: Bytes) -> io::Result<()> {
        self.send(&datagram).await.map(drop)
    }
}

/// Reads one datagram and its metadata into a stack buffer, and copies only the received bytes.
pub(crate) fn read_datagram<T>(
    read: impl FnOnce(&mut [u8]) -> io::Result<(usize, T)>,
) -> io::Result<(Bytes, T)> {
    let mut buffer = [0; MAX_DATAGRAM_SIZE];
    let (length, metadata) = read(&mut buffer)?;
    Ok((Bytes::copy_from_slice(&buffer[..length]), metadata))
}

/// A queued datagram and the reservation for its memory.
type QueuedDatagram = (Bytes, MemoryReservation);

/// The receiving end of a flow's queue.
pub(crate) struct UdpFlowReceiver {
    queue: mpsc::Receiver<QueuedDatagram>,
    permit: Arc<ConnectionPermit>,
}

impl UdpFlowReceiver {
    /// Returns the flow's permit from the connection limiter.
    pub(crate) fn permit(&self) -> Arc<ConnectionPermit> {
        self.permit.clone()
    }
}

/// A UDP client that the proxy serves on a socket shared with other clients. This client's datagrams are
/// passed to it through a channel.
pub(crate) struct SharedUdpSocketClient<A> {
    pub(crate) incoming: UdpFlowReceiver,
    pub(crate) reply: A,
}

impl<A: Fn(&[u8]) + Send> DatagramEndpoint for SharedUdpSocketClient<A> {
    async fn recv_datagram(&mut self) -> io::Result<Bytes> {
        let (datagram, _reservation) = self
            .incoming
            .queue
            .recv()
            .await
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(datagram)
    }

    async fn send_datagram(&mut self, datagram: Bytes) -> io::Result<()> {
        self.incoming.permit.establish();
        (self.reply)(&datagram);
        Ok(())
    }
}

/// Relays datagrams until the flow is idle or `revoked` completes.
pub(crate) async fn relay(
    client: &mut impl DatagramEndpoint,
    server: &mut impl DatagramEndpoint,
    revoked: impl Future<Output = ()>,
) -> io::Result<()> {
    tokio::pin!(revoked);
    let mut client_datagrams = 0_u32;
    loop {
        // Yield regularly, so that a busy flow does not starve the others.
        consume_budget().await;
        let idle_timeout = if client_datagrams > 1 {
            IDLE_TIMEOUT
        } else {
            SINGLE_REQUEST_TIMEOUT
        };
        // Unbiased, so that a side that sends continuously does not starve the other.
        tokio::select! {
            () = &mut revoked => return Err(io::ErrorKind::PermissionDenied.into()),
            datagram = client.recv_datagram() => {
                client_datagrams = client_datagrams.saturating_add(1);
                server.send_datagram(datagram?).await?;
            }
            datagram = server.recv_datagram() => client.send_datagram(datagram?).await?,
            () = sleep(idle_timeout) => return Ok(()),
        }
    }
}

/// The UDP flows of one socket, keyed by their addresses.
pub(crate) struct FlowTable<K> {
    open: BTreeMap<K, (mpsc::Sender<QueuedDatagram>, Weak<ConnectionPermit>)>,
    running: JoinSet<K>,
    limiter: ConnectionLimiter,
}

impl<K: Ord + Copy + Send + 'static> FlowTable<K> {
    pub(crate) fn new(limiter: ConnectionLimiter) -> Self {
        Self {
            open: BTreeMap::new(),
            running: JoinSet::new(),
            limiter,
        }
    }

    /// Lets the open flows deliver their responses, after a new proxy has taken over the socket.
    pub(crate) async fn drain(&mut self) {
        let finished = async { while self.running.join_next().await.is_some() {} };
        let _ = timeout(SINGLE_REQUEST_TIMEOUT, finished).await; // the new proxy continues the longer flows
    }

    /// Delivers a datagram to its UDP flow. If there is no such flow, starts one, which the connection
    /// limiter accounts to `client`.
    pub(crate) fn dispatch<F>(
        &mut self,
        key: K,
        datagram: Bytes,
        client: impl FnOnce() -> Client,
        begin: impl FnOnce(UdpFlowReceiver) -> F,
    ) where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        while let Some(Ok(ended)) = self.running.try_join_next() {
            // A new flow may already have replaced it.
            if self
                .open
                .get(&ended)
                .is_some_and(|(sender, _)| sender.is_closed())
            {
                self.open.remove(&ended);
            }
        }
        if let Some((sender, permit)) = self.open.get(&key)
            && let Some(permit) = permit.upgrade().filter(|_| !sender.is_closed())
        {
            return enqueue(sender, datagram, &permit);
        }
        let Some(permit) = self.limiter.admit(client(), budget::UDP_FLOW) else {
            return;
        };
        let (sender, queue) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
        enqueue(&sender, datagram, &permit);
        self.open.insert(key, (sender, Arc::downgrade(&permit)));
        let flow = begin(UdpFlowReceiver {
            queue,
            permit: permit.clone(),
        });
        let flow = flow.unwrap_or_else(|error| tracing::debug!(%error, "UDP flow closed"));
        self.running
            .spawn(permit.run_until_closed(flow).map(move |()| key));
    }
}

/// Adds a datagram to a flow's queue, or drops it if the queue is full.
fn enqueue(queue: &mpsc::Sender<QueuedDatagram>, datagram: Bytes, permit: &Arc<ConnectionPermit>) {
    if let Ok(slot) = queue.try_reserve() {
        let reservation = permit.reserve_buffer(datagram.len());
        slot.send((datagram, reservation));
    }
}

type SourceAndDestination = Option<(SocketAddr, SocketAddr)>;

/// Receives a task's next datagram, with its source and original destination.
pub(crate) fn receive(socket: &AsyncFd<OwnedFd>) -> io::Result<(Bytes, SourceAndDestination)> {
    read_datagram(|buffer| receive_into(socket.as_raw_fd(), buffer))
}

fn receive_into(socket: i32, buffer: &mut [u8]) -> io::Result<(usize, SourceAndDestination)> {
    let mut space = nix::cmsg_space!(libc::sockaddr_in6);
    let mut parts = [IoSliceMut::new(buffer)];
    let received = recvmsg::<SockaddrStorage>(socket, &mut parts, Some(&mut space), MsgFlags::MSG_DONTWAIT)?;
    let v4 = |address: SockaddrIn| SocketAddr::from((address.ip(), address.port()));
    let v6 = |address: SockaddrIn6| SocketAddr::from((address.ip().to_canonical(), address.port()));
    let from = received.address.and_then(|from| {
        let from_v4 = from.as_sockaddr_in().copied().map(v4);
        from_v4.or_else(|| from.as_sockaddr_in6().copied().map(v6))
    });
    let to = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv4OrigDstAddr(address) => Some(v4(address.into())),
        ControlMessageOwned::Ipv6OrigDstAddr(address) => Some(v6(address.into())),
        _ => None,
    });
    Ok((received.bytes, from.zip(to)))
}
