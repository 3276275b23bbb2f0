//! The last hop of a connection: connects to the application in the destination task, and copies bytes in
//! both directions.

use crate::address;
use crate::budget::{self, BLOCKED_WRITE_BYTES, MAX_FRAME_SIZE};
use bulkhead_launcher_protocol::ipv6;
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::limiter::{ConnectionPermit, MemoryReservation, WatchedStream};
use bulkhead_proto::TaskId;
use bytes::{Buf as _, Bytes, BytesMut};
use rustix::net::{AddressFamily, sockopt};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{DuplexStream, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio_rustls::server::TlsStream;
use tokio_util::io::poll_read_buf;
use zeroize::Zeroize as _;

const MIN_READ_BYTES: usize = 4 << 10;
/// Maximum size of a read. It fills whole frames of a tunnel. Larger reads do not improve throughput.
const MAX_READ_BYTES: usize = 2 * MAX_FRAME_SIZE as usize;
/// Maximum number of chunks in one write. A tunnel's peer may replace them only when all are written.
const MAX_CHUNKS_PER_WRITE: usize = 4;

/// Source address for a client whose address must be hidden. It is never assigned to a task. The task's own
/// address is unsuitable, because applications may trust it.
pub(crate) const ANONYMOUS_SOURCE: Ipv4Addr = Ipv4Addr::new(10, 71, 255, 254);
/// The source address for a client whose address must be hidden, used instead of [`ANONYMOUS_SOURCE`] if the task is
/// outside the mesh.
const ANONYMOUS_LOOPBACK_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// The origin of a connection into a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientKind {
    /// The connection is a health check from this node. To the application, it appears to come from inside
    /// the task.
    HealthCheck,
    /// An external client on a published port of any node.
    External {
        /// The source address that the application sees, or `None` if it must be hidden.
        source_address: Option<IpAddr>,
        /// The published port.
        port: u16,
    },
    /// An external client of a site, with the source address that the application sees. Its TLS has already ended.
    Site(Option<IpAddr>),
    /// Another task, with its virtual address.
    Task(Ipv4Addr),
}

/// An external client and the published port that it connected to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExternalClient {
    /// The client's address.
    pub address: IpAddr,
    /// The published port.
    pub port: u16,
}

impl ExternalClient {
    /// Describes an external client that connected from the address `from` to a published port bound to `at`.
    /// A loopback source address is hidden from the application, because any local process could choose it.
    /// The exception is a cluster whose nodes use loopback addresses, such as one on a single machine.
    pub(crate) fn new(from: IpAddr, at: SocketAddr) -> Self {
        let is_loopback_cluster = at.ip().is_loopback() && at.ip() != Ipv4Addr::LOCALHOST;
        let hidden = from.to_canonical().is_loopback() && !is_loopback_cluster;
        Self {
            address: if hidden { Ipv4Addr::LOCALHOST.into() } else { from },
            port: at.port(),
        }
    }
}

impl From<ExternalClient> for ClientKind {
    fn from(ExternalClient { address, port }: ExternalClient) -> Self {
        let visible_address = address::of_client(address);
        ClientKind::External {
            source_address: visible_address,
            port,
        }
    }
}

/// The source address to bind, if any, and the destination address of a connection into a task.
type AddressPair = (Option<IpAddr>, IpAddr);

/// Returns the (source, destination) address pairs to try, in order, when connecting to an application in a
/// task. The application may listen on the task's address or on localhost, over IPv4 or IPv6.
fn candidate_addresses(task_address: Ipv4Addr, client: ClientKind) -> Vec<AddressPair> {
    let (task_address, task_address_v6) = (IpAddr::V4(task_address), IpAddr::V6(ipv6::to_ipv6(task_address)));
    let [localhost, localhost_v6] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    match client {
        ClientKind::HealthCheck => [task_address, localhost, task_address_v6, localhost_v6]
            .map(|to| (None, to))
            .into(),
        ClientKind::Task(from) => {
            let [from, from_v6] = [from.into(), ipv6::to_ipv6(from).into()];
            vec![
                (Some(from), task_address),
                (Some(from_v6), task_address_v6),
                (Some(from), localhost),
            ]
        }
        ClientKind::External {
            source_address: visible_address,
            ..
        }
        | ClientKind::Site(visible_address) => {
            let v4 = visible_address
                .filter(IpAddr::is_ipv4)
                .unwrap_or(ANONYMOUS_SOURCE.into());
            let v6 = visible_address.filter(IpAddr::is_ipv6);
            let others = [(v4, task_address), (v4, localhost)].map(|(from, to)| (Some(from), to));
            let source_v6 = v6.unwrap_or(ipv6::to_ipv6(ANONYMOUS_SOURCE).into());
            let others_v6 = [task_address_v6, localhost_v6].map(|to| (Some(source_v6), to));
            // An IPv6 client's address is visible only if the application listens on IPv6.
            let first = v6.map(|from| (Some(from), task_address_v6));
            first.into_iter().chain(others).chain(others_v6).collect()
        }
    }
}

/// A socket in a task's network namespace. An IPv6 socket is dual-stack.
struct TaskNamespaceSocket<'a> {
    socket: BorrowedFd<'a>,
    has_v6: bool,
}

impl<'a> TaskNamespaceSocket<'a> {
    fn new(socket: &'a impl AsFd) -> io::Result<Self> {
        let has_v6 = sockopt::socket_domain(socket)? == AddressFamily::INET6;
        if has_v6 {
            sockopt::set_ipv6_v6only(socket, false)?; // the task may have a different default
        }
        let socket = socket.as_fd();
        Ok(Self { socket, has_v6 })
    }

    /// Converts an address to the socket's address family.
    fn address(&self, address: IpAddr, port: u16) -> io::Result<SocketAddr> {
        match address {
            IpAddr::V4(address) if self.has_v6 => Ok((address.to_ipv6_mapped(), port).into()),
            IpAddr::V6(_) if !self.has_v6 => Err(io::ErrorKind::Unsupported.into()),
            address => Ok((address, port).into()),
        }
    }

    /// Binds the socket to the source address that the application should see.
    fn bind_source(&self, from: IpAddr) -> io::Result<()> {
        let bind = |from| io::Result::Ok(rustix::net::bind(self.socket, &self.address(from, 0)?)?);
        if from.is_ipv4() {
            // The first bind fails if the task is outside the mesh. Never use 127.0.0.1: databases
            // often require no password from it.
            return bind(from).or_else(|_| bind(ANONYMOUS_LOOPBACK_SOURCE.into()));
        }
        // IPv6 requires `IPV6_FREEBIND` to bind an address that no interface has.
        sockopt::set_ipv6_freebind(self.socket, true)?;
        bind(from)
    }
}

async fn connect_socket(socket: OwnedFd, (from, to): AddressPair, port: u16) -> io::Result<TcpStream> {
    let namespace_socket = TaskNamespaceSocket::new(&socket)?;
    from.map_or(Ok(()), |from| namespace_socket.bind_source(from))?;
    let to = namespace_socket.address(to, port)?;
    let socket = std::net::TcpStream::from(socket);
    socket.set_nonblocking(true)?;
    budget::limit_local_buffers(&socket)?;
    let connected = TcpSocket::from_std_stream(socket).connect(to).await?;
    connected.set_nodelay(true)?;
    Ok(connected)
}

/// Connects to a port of a local task, so that the application sees the client's address. `socket` creates a
/// socket in the task's network namespace.
pub async fn connect<F: Future<Output = io::Result<OwnedFd>>>(
    socket: impl Fn() -> F,
    task: TaskId,
    port: u16,
    client: ClientKind,
) -> io::Result<TcpStream> {
    // Set if the task has its own addresses and refused a connection on them.
    let mut task_address_refused = false;
    let mut has_ipv6_routes = false;
    let mut failure = None;
    for pair in candidate_addresses(address::of_task(task), client) {
        let is_open = match client {
            ClientKind::HealthCheck => true,
            // A port that listens only on localhost is not meant for other tasks.
            ClientKind::Task(_) => !pair.1.is_loopback() || !task_address_refused,
            // Outside the mesh, a reply would have no route back.
            ClientKind::External { .. } | ClientKind::Site(_) => {
                pair.1 != IpAddr::V6(Ipv6Addr::LOCALHOST) || has_ipv6_routes
            }
        };
        if !is_open {
            continue;
        }
        match connect_socket(socket().await?, pair, port).await {
            Ok(connected) => return Ok(connected),
            Err(error) => {
                let refused = error.kind() == io::ErrorKind::ConnectionRefused;
                task_address_refused |= refused && !pair.1.is_loopback();
                has_ipv6_routes |= refused && pair.1.is_ipv6();
                if refused || failure.is_none() {
                    failure = Some(error);
                }
            }
        }
    }
    Err(failure.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()))
}

/// Connects a UDP socket in a task's network namespace to a port of that task. The application sees the address `from`, or
/// an anonymous one.
pub(crate) fn connect_udp(
    socket: OwnedFd,
    task: TaskId,
    port: u16,
    from: Option<IpAddr>,
) -> io::Result<UdpSocket> {
    let visible_address = from.unwrap_or(ANONYMOUS_SOURCE.into());
    let task_address = match visible_address {
        IpAddr::V4(_) => IpAddr::V4(address::of_task(task)),
        IpAddr::V6(_) => IpAddr::V6(ipv6::to_ipv6(address::of_task(task))),
    };
    let namespace_socket = TaskNamespaceSocket::new(&socket)?;
    namespace_socket.bind_source(visible_address)?;
    let to = |address| {
        io::Result::Ok(rustix::net::connect(
            &socket,
            &namespace_socket.address(address, port)?,
        )?)
    };
    match to(task_address) {
        // Outside the mesh, a task of release 0.1 has no address.
        Err(_) if task_address.is_ipv4() => to(Ipv4Addr::LOCALHOST.into())?,
        connected => connected?,
    }
    UdpSocket::from_std(std::net::UdpSocket::from(socket))
}

/// One side of a proxied connection: an application's socket or a tunnel stream.
pub(crate) trait ProxiedStreamEndpoint: DuplexIo {
    /// Resets the connection, so that the peer does not mistake truncated data for a clean close.
    fn reset(&mut self);

    /// Waits until data is readable, if that can be determined without allocating a buffer.
    fn poll_ready(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Waits until no injected fault cuts this side off.
    fn poll_reachable(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Reads the next chunk of about `size` bytes. An empty chunk means end of stream.
    fn poll_read_chunk(
        &mut self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
        size: usize,
    ) -> Poll<io::Result<Bytes>> {
        ready!(self.poll_ready(cx))?;
        if size <= MIN_READ_BYTES {
            // Copying a small message is cheaper than allocating and zeroizing a whole buffer for it.
            let mut storage = [MaybeUninit::uninit(); MIN_READ_BYTES];
            let mut message = ReadBuf::uninit(&mut storage);
            ready!(Pin::new(self).poll_read(cx, &mut message))?;
            let chunk = Bytes::copy_from_slice(message.filled());
            message.filled_mut().zeroize(); // the allocator zeroizes only the heap
            return Poll::Ready(Ok(chunk));
        }
        buffer.reserve(size);
        ready!(poll_read_buf(Pin::new(self), cx, buffer))?;
        Poll::Ready(Ok(buffer.split().freeze()))
    }

    /// Returns the chunk after the one that was just read, if it is in memory already. It is never empty.
    fn take_buffered_chunk(&mut self, _: &mut Context<'_>) -> Option<Bytes> {
        None
    }

    /// Writes and removes all `chunks`, none of which may be empty.
    fn poll_write_chunks(
        &mut self,
        cx: &mut Context<'_>,
        chunks: &mut VecDeque<Bytes>,
    ) -> Poll<io::Result<()>> {
        while !chunks.is_empty() {
            let mut written = ready!(match &*chunks.make_contiguous() {
                [only] => Pin::new(&mut *self).poll_write(cx, only),
                several => {
                    let slices = Vec::from_iter(several.iter().map(|chunk| io::IoSlice::new(chunk)));
                    Pin::new(&mut *self).poll_write_vectored(cx, &slices)
                }
            })?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            chunks.retain_mut(|chunk| {
                let length = written.min(chunk.len());
                chunk.advance(length);
                written -= length;
                !chunk.is_empty()
            });
        }
        Poll::Ready(Ok(()))
    }
}

impl ProxiedStreamEndpoint for TcpStream {
    fn reset(&mut self) {
        // A zero linger time makes the kernel send RST. Otherwise the application would see a complete
        // response.
        let _ = sockopt::set_socket_linger(&*self, Some(Duration::ZERO));
    }

    fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_read_ready(cx)
    }
}

impl ProxiedStreamEndpoint for WatchedStream {
    fn reset(&mut self) {
        self.abort();
    }

    fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_ref().poll_read_ready(cx)
    }
}

/// A pipe within the proxy, which has no way to signal a reset.
impl ProxiedStreamEndpoint for DuplexStream {
    fn reset(&mut self) {}
}

/// A client connection whose TLS is terminated here.
impl<C: ProxiedStreamEndpoint> ProxiedStreamEndpoint for TlsStream<C> {
    fn reset(&mut self) {
        self.get_mut().0.reset();
    }
}

/// One direction of a proxied connection.
#[derive(Default)]
struct RelayDirection {
    /// Data that was read but not yet written.
    pending: VecDeque<Bytes>,
    /// Read buffer, reused between chunks. It is freed while the connection is idle.
    buffer: BytesMut,
    /// The buffer size for the next read. It equals the size of the last chunk read, or is larger if that
    /// chunk filled the buffer.
    size: usize,
    /// The memory that is reserved for this direction of the connection while a write is blocked.
    blocked_write: Option<MemoryReservation>,
    read_closed: bool,
    write_closed: bool,
}

impl RelayDirection {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut impl ProxiedStreamEndpoint,
        to: &mut impl ProxiedStreamEndpoint,
        permit: &Arc<ConnectionPermit>,
    ) -> Poll<io::Result<()>> {
        while !self.write_closed {
            if to.poll_write_chunks(cx, &mut self.pending)?.is_pending() {
                let further_bytes: usize = self.pending.iter().skip(1).map(Bytes::len).sum();
                self.blocked_write
                    .get_or_insert_with(|| permit.reserve_buffer(0))
                    .resize(self.size.min(MAX_READ_BYTES) + further_bytes + BLOCKED_WRITE_BYTES);
                return Poll::Pending;
            }
            self.blocked_write = None;
            if self.read_closed {
                ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                self.write_closed = true;
                break;
            }
            let size = self.size.clamp(MIN_READ_BYTES, MAX_READ_BYTES);
            let Poll::Ready(part) = from.poll_read_chunk(cx, &mut self.buffer, size)? else {
                self.buffer = BytesMut::new();
                ready!(Pin::new(&mut *to).poll_flush(cx))?;
                return Poll::Pending;
            };
            self.size = if part.len() >= size { size * 4 } else { part.len() };
            self.read_closed = part.is_empty();
            if !self.read_closed {
                let further = if part.len() > MIN_READ_BYTES {
                    MAX_CHUNKS_PER_WRITE - 1
                } else {
                    0
                };
                self.pending.push_back(part);
                self.pending
                    .extend(std::iter::from_fn(|| from.take_buffered_chunk(cx)).take(further));
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// The two sides of a proxied connection. When the limiter closes the connection, the relay is dropped, and both sides
/// are then reset.
struct RelayEndpoints<'a, C: ProxiedStreamEndpoint, S: ProxiedStreamEndpoint> {
    client: &'a mut C,
    server: &'a mut S,
    permit: &'a ConnectionPermit,
    has_failed: bool,
}

impl<C: ProxiedStreamEndpoint, S: ProxiedStreamEndpoint> Drop for RelayEndpoints<'_, C, S> {
    fn drop(&mut self) {
        if self.has_failed || self.permit.is_closed() {
            self.client.reset();
            self.server.reset();
        }
    }
}

/// Copies data in both directions until both are closed or `revoked` completes. Half-closed connections are
/// supported, and an error on one side resets both.
pub(crate) async fn relay(
    client: &mut impl ProxiedStreamEndpoint,
    server: &mut impl ProxiedStreamEndpoint,
    permit: &Arc<ConnectionPermit>,
    revoked: impl Future<Output = ()>,
) {
    let mut ends = RelayEndpoints {
        client,
        server,
        permit,
        has_failed: false,
    };
    let (mut there, mut back) = (RelayDirection::default(), RelayDirection::default());
    let both = poll_fn(|cx| {
        let sent = there.poll(cx, &mut *ends.client, &mut *ends.server, permit)?;
        let received = back.poll(cx, &mut *ends.server, &mut *ends.client, permit)?;
        if back.size > 0 {
            permit.establish();
        }
        ready!(sent);
        received.map(io::Result::Ok)
    });
    let result: io::Result<()> = tokio::select! {
        biased;
        () = revoked => Err(io::ErrorKind::PermissionDenied.into()),
        result = both => result,
    };
    ends.has_failed = result.is_err();
    // A reset does not cross a cut, but a revocation never waits.
    if result.is_err_and(|error| error.kind() != io::ErrorKind::PermissionDenied) {
        poll_fn(|cx| ends.client.poll_reachable(cx)).await;
        tokio::task::yield_now().await; // a tunnel sends its queued data, which the reset would discard
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    #[test]
    fn loopback_client_address_is_preserved_only_on_a_node_that_listens_on_loopback() {
        let seen = |from: &str, at: &str| {
            let from = from.parse().expect("an address");
            address::of_client(ExternalClient::new(from, at.parse().expect("a socket address")).address)
                .is_some()
        };
        for (from, at, is_seen) in [
            ("127.9.8.7", "127.77.0.2:80", true),
            ("127.9.8.7", "0.0.0.0:80", false),
            ("127.9.8.7", "127.0.0.1:80", false),
            ("::ffff:127.9.8.7", "[::]:80", false),
            ("203.0.113.5", "0.0.0.0:80", true),
        ] {
            assert_eq!(seen(from, at), is_seen, "{from} at {at}");
        }
    }

    /// Applications may trust loopback addresses, so only the health check may connect from one.
    #[test]
    fn proxied_clients_never_appear_to_the_application_as_localhost() {
        let task_address = Ipv4Addr::new(10, 64, 0, 3);
        let candidates = |client| candidate_addresses(task_address, client);
        let port = 80;
        for visible_address in ["203.0.113.5", "2001:db8::1"] {
            let visible_address = Some(visible_address.parse().expect("an address"));
            let candidates = candidates(ClientKind::External {
                source_address: visible_address,
                port,
            });
            assert_eq!(
                candidates[0].0, visible_address,
                "the application sees the client's address"
            );
            let trusted = |ip: IpAddr| ip.is_loopback() || ipv6::to_ipv4(ip) == Some(task_address);
            assert!(
                candidates
                    .iter()
                    .all(|(from, _)| from.is_some_and(|ip| !trusted(ip)))
            );
        }
        let others = candidates(ClientKind::Task(Ipv4Addr::new(10, 64, 0, 9)));
        assert!(
            others
                .iter()
                .all(|(from, _)| from.is_some_and(|ip| !ip.is_loopback()))
        );
    }

    #[tokio::test]
    async fn connection_to_an_application_that_does_not_read_holds_little_kernel_memory() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
        let socket = OwnedFd::from(socket.expect("a socket"));
        let connected = connect_socket(socket, (None, address.ip()), address.port()).await;
        let stream = connected.expect("a connection");
        stream.writable().await.expect("an open socket");
        let chunk = vec![0_u8; MAX_READ_BYTES];
        let sent_bytes: usize = std::iter::from_fn(|| stream.try_write(&chunk).ok()).sum();

        let budget = budget::testing::large_budget();
        let permit = budget::testing::permit(&budget);
        permit.watch_socket(&stream);
        let socket_bytes = budget.limiter.measure().await.socket_bytes;
        assert!(
            sent_bytes > 0 && socket_bytes <= 2 * BLOCKED_WRITE_BYTES,
            "{socket_bytes}"
        );
    }

    /// Checks that the TCP relay completes a transfer that is too large to finish in one poll of its future.
    #[tokio::test]
    async fn tcp_relay_transfers_a_large_stream_completely() {
        const BYTES: usize = 64 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let connected = TcpStream::connect(listener.local_addr().expect("an address"));
        let (connected, accepted) = tokio::join!(connected, listener.accept());
        let (mut from, (mut to, _)) = (connected.expect("a connection"), accepted.expect("a connection"));
        let sending = tokio::spawn(async move {
            for _ in 0..BYTES >> 20 {
                from.write_all(&vec![7; 1 << 20])
                    .await
                    .expect("the write succeeds");
            }
        });
        let (mut read, mut buffer) = (0, BytesMut::new());
        while read < BYTES {
            let part = poll_fn(|cx| to.poll_read_chunk(cx, &mut buffer, MAX_READ_BYTES)).await;
            read += part.expect("no error").len();
        }
        sending.await.expect("no panic");
    }
}
