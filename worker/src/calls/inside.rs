//! The last step of a call: connects to the program inside the called task, and copies bytes both ways until the call ends.

use super::address;
use crate::Duplex;
use bulkhead_launcher::twin;
use bulkhead_proto::TaskId;
use bytes::{Buf as _, Bytes, BytesMut};
use rustix::net::{AddressFamily, sockopt};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio_rustls::server::TlsStream;
use tokio_util::io::poll_read_buf;

/// Bytes that are read at once. Larger parts bring no more throughput.
const PARTS: std::ops::RangeInclusive<usize> = 4 << 10..=128 << 10;

/// Whom a program sees in place of a client whose address cannot be shown: nobody has it. Its own address would not do, since programs may
/// trust that one.
const SOMEBODY: Ipv4Addr = Ipv4Addr::new(10, 71, 255, 254);
/// The same in a network that has nothing but a loopback.
const STRANGER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Who is behind a connection into a task.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Client {
    /// This node itself, which asks whether the program does its work: as from inside of the task.
    Check,
    /// Somebody outside of the cluster, on a port of some node's that the service published.
    Outside {
        /// The address that the program sees, if there is one that may be shown.
        shown: Option<IpAddr>,
        /// The node's port.
        port: u16,
    },
    /// A task.
    Task(Ipv4Addr),
}

/// A client outside of the cluster, and the port of a node that it called.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Visitor {
    /// Where it comes from.
    pub address: IpAddr,
    /// What it called.
    pub port: u16,
}

impl Visitor {
    /// Who comes `from` there to a port that answers at this address. Loopback addresses tell clients apart only where nodes have such
    /// themselves, as in a cluster on one machine; anywhere else each program of the node may take any of them.
    pub(crate) fn new(from: IpAddr, at: SocketAddr) -> Self {
        let tells = at.ip().is_loopback() && at.ip() != Ipv4Addr::LOCALHOST;
        let hidden = from.to_canonical().is_loopback() && !tells;
        Self {
            address: if hidden { Ipv4Addr::LOCALHOST.into() } else { from },
            port: at.port(),
        }
    }
}

impl From<Visitor> for Client {
    fn from(Visitor { address, port }: Visitor) -> Self {
        let shown = address::of_client(address);
        Client::Outside { shown, port }
    }
}

/// From where a connection into a task comes, if that is to be seen, and where it goes.
type Way = (Option<IpAddr>, IpAddr);

/// The ways into a task in the order in which they are tried: a program may listen on its own address or on localhost, with IPv4 or IPv6.
fn ways(own: Ipv4Addr, client: Client) -> Vec<Way> {
    let (own, twin) = (IpAddr::V4(own), IpAddr::V6(twin::of(own)));
    let [localhost, localhost_v6] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    match client {
        Client::Check => [own, localhost, twin, localhost_v6].map(|to| (None, to)).into(),
        Client::Task(from) => {
            let [from, from_v6] = [from.into(), twin::of(from).into()];
            vec![(Some(from), own), (Some(from_v6), twin), (Some(from), localhost)]
        }
        Client::Outside { shown, .. } => {
            let v4 = shown.filter(IpAddr::is_ipv4).unwrap_or(SOMEBODY.into());
            let v6 = shown.filter(IpAddr::is_ipv6);
            let others = [(v4, own), (v4, localhost)].map(|(from, to)| (Some(from), to));
            let somebody = v6.unwrap_or(twin::of(SOMEBODY).into());
            let others_v6 = [twin, localhost_v6].map(|to| (Some(somebody), to));
            // Its address is shown if the program listens with IPv6.
            let first = v6.map(|from| (Some(from), twin));
            first.into_iter().chain(others).chain(others_v6).collect()
        }
    }
}

/// A socket inside of a task, and whether it is one of IPv6, which reaches both.
struct Inside<'a> {
    socket: BorrowedFd<'a>,
    has_v6: bool,
}

impl<'a> Inside<'a> {
    fn new(socket: &'a impl AsFd) -> io::Result<Self> {
        let has_v6 = sockopt::socket_domain(socket)? == AddressFamily::INET6;
        if has_v6 {
            sockopt::set_ipv6_v6only(socket, false)?; // the task may have another default
        }
        let socket = socket.as_fd();
        Ok(Self { socket, has_v6 })
    }

    /// An address as the socket has it.
    fn address(&self, address: IpAddr, port: u16) -> io::Result<SocketAddr> {
        match address {
            IpAddr::V4(address) if self.has_v6 => Ok((address.to_ipv6_mapped(), port).into()),
            IpAddr::V6(_) if !self.has_v6 => Err(io::ErrorKind::Unsupported.into()),
            address => Ok((address, port).into()),
        }
    }

    /// Gives it the address that a program is to see.
    fn show(&self, from: IpAddr) -> io::Result<()> {
        let bind = |from| io::Result::Ok(rustix::net::bind(self.socket, &self.address(from, 0)?)?);
        if from.is_ipv4() {
            // The first fails where the task has a loopback only. Databases ask 127.0.0.1 for no password: nobody else may come from there.
            return bind(from).or_else(|_| bind(STRANGER.into()));
        }
        // In IPv6 the kernel wants to be asked for an address that no interface has.
        sockopt::set_ipv6_freebind(self.socket, true)?;
        bind(from)
    }
}

async fn enter(socket: OwnedFd, (from, to): Way, port: u16) -> io::Result<TcpStream> {
    let inside = Inside::new(&socket)?;
    from.map_or(Ok(()), |from| inside.show(from))?;
    let to = inside.address(to, port)?;
    let socket = std::net::TcpStream::from(socket);
    socket.set_nonblocking(true)?;
    let connected = TcpSocket::from_std_stream(socket).connect(to).await?;
    connected.set_nodelay(true)?;
    Ok(connected)
}

/// Connects to a port of a task of this node. Its program sees the client's address. `socket` gives a new socket of the task's network.
pub(crate) async fn connect<F: Future<Output = io::Result<OwnedFd>>>(
    socket: impl Fn() -> F,
    task: TaskId,
    port: u16,
    client: Client,
) -> io::Result<TcpStream> {
    // Whether the task has addresses of its own, and nobody listens there.
    let mut at_own = false;
    let mut why = None;
    for way in ways(address::of_task(task), client) {
        let is_open = match client {
            Client::Check => true,
            // What listens on localhost only is not meant for other tasks.
            Client::Task(_) => !way.1.is_loopback() || !at_own,
            // Without addresses of its own an answer would not find its way back.
            Client::Outside { .. } => way.1 != IpAddr::V6(Ipv6Addr::LOCALHOST) || at_own,
        };
        if !is_open {
            continue;
        }
        match enter(socket().await?, way, port).await {
            Ok(connected) => return Ok(connected),
            Err(error) => {
                let refused = error.kind() == io::ErrorKind::ConnectionRefused;
                at_own |= refused && !way.1.is_loopback();
                if refused || why.is_none() {
                    why = Some(error);
                }
            }
        }
    }
    Err(why.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()))
}

/// Leads a socket for datagrams, which is of a task's network, to a port of that task. Its program sees the client's address.
pub(super) fn exchange(socket: OwnedFd, task: TaskId, port: u16, client: Client) -> io::Result<UdpSocket> {
    let own = IpAddr::V4(address::of_task(task));
    // Nothing says whether a program listens with IPv6, so all go the way that nearly all programs take.
    let shown = match client {
        Client::Check => own,
        Client::Outside { shown, .. } => shown.filter(IpAddr::is_ipv4).unwrap_or(SOMEBODY.into()),
        Client::Task(address) => address.into(),
    };
    let inside = Inside::new(&socket)?;
    inside.show(shown)?;
    let to = |address| io::Result::Ok(rustix::net::connect(&socket, &inside.address(address, port)?)?);
    to(own).or_else(|_| to(Ipv4Addr::LOCALHOST.into()))?;
    UdpSocket::from_std(std::net::UdpSocket::from(socket))
}

/// An end of a call: a program's connection, or a stream to another node.
pub(crate) trait End: Duplex {
    /// Tells the program there that the call broke off: it did not close, so what came is not all.
    fn break_off(&mut self);

    /// Waits until there is something to read, where that can be told without room for it.
    fn poll_ready(&self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// The next bytes, about as many as `size`; none at the end.
    fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
        room: &mut BytesMut,
        size: usize,
    ) -> Poll<io::Result<Bytes>> {
        ready!(self.poll_ready(cx))?;
        room.reserve(size);
        ready!(poll_read_buf(Pin::new(self), cx, room))?;
        Poll::Ready(Ok(room.split().freeze()))
    }

    /// Sends all of it.
    fn poll_put(&mut self, cx: &mut Context<'_>, part: &mut Bytes) -> Poll<io::Result<()>> {
        while !part.is_empty() {
            match ready!(Pin::new(&mut *self).poll_write(cx, part))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => part.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl End for TcpStream {
    fn break_off(&mut self) {
        // With no time to linger the kernel sends a reset; without it the program would read a complete answer.
        let _ = sockopt::set_socket_linger(&*self, Some(Duration::ZERO));
    }

    fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_read_ready(cx)
    }
}

/// A client's connection in which TLS ends here.
impl<C: End> End for TlsStream<C> {
    fn break_off(&mut self) {
        self.get_mut().0.break_off();
    }
}

/// One direction of a call.
#[derive(Default)]
struct Direction {
    /// What came, and was not sent on yet.
    part: Bytes,
    /// Room that the parts before had. None is held while nothing comes.
    room: BytesMut,
    /// Bytes of the last part: the next one is as large, or larger where that filled its room.
    size: usize,
    is_over: bool,
    is_told: bool,
}

impl Direction {
    fn poll(&mut self, cx: &mut Context<'_>, from: &mut impl End, to: &mut impl End) -> Poll<io::Result<()>> {
        while !self.is_told {
            ready!(to.poll_put(cx, &mut self.part))?;
            self.part = Bytes::new(); // even an empty one would keep its room from being used again
            if self.is_over {
                ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                self.is_told = true;
                break;
            }
            let size = self.size.clamp(*PARTS.start(), *PARTS.end());
            let Poll::Ready(part) = from.poll_next(cx, &mut self.room, size)? else {
                self.room = BytesMut::new();
                ready!(Pin::new(&mut *to).poll_flush(cx))?;
                return Poll::Pending;
            };
            self.size = if part.len() >= size { size * 4 } else { part.len() };
            self.is_over = part.is_empty();
            self.part = part;
        }
        Poll::Ready(Ok(()))
    }
}

/// Carries a call to its end, or until it is `forbidden`. An end that has finished sending may still receive; what breaks off at one end
/// does at the other.
pub(super) async fn carry(one: &mut impl End, other: &mut impl End, forbidden: impl Future<Output = ()>) {
    let (mut there, mut back) = (Direction::default(), Direction::default());
    let both = poll_fn(|cx| {
        let there = there.poll(cx, one, other)?;
        let back = back.poll(cx, other, one)?;
        ready!(there);
        back.map(io::Result::Ok)
    });
    let carried = tokio::select! {
        biased;
        () = forbidden => Err(io::ErrorKind::PermissionDenied.into()),
        carried = both => carried,
    };
    if carried.is_err() {
        one.break_off();
        other.break_off();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    #[test]
    fn on_a_real_node_no_loopback_address_is_a_customer_s() {
        let seen = |from: &str, at: &str| {
            let from = from.parse().expect("an address");
            address::of_client(Visitor::new(from, at.parse().expect("a place")).address).is_some()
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

    /// Whoever comes from a loopback address may be trusted by the program, so nobody but its own health check does.
    #[test]
    fn nobody_comes_from_localhost() {
        let own = Ipv4Addr::new(10, 64, 0, 3);
        let ways = |client| ways(own, client);
        let port = 80;
        for shown in ["203.0.113.5", "2001:db8::1"] {
            let shown = Some(shown.parse().expect("an address"));
            let ways = ways(Client::Outside { shown, port });
            assert_eq!(ways[0].0, shown, "the program sees who comes");
            let trusted = |it: IpAddr| it.is_loopback() || twin::meant(it) == Some(own);
            assert!(ways.iter().all(|(from, _)| from.is_some_and(|it| !trusted(it))));
        }
        let others = ways(Client::Task(Ipv4Addr::new(10, 64, 0, 9)));
        assert!(
            others
                .iter()
                .all(|(from, _)| from.is_some_and(|it| !it.is_loopback()))
        );
    }

    /// A turn of the runtime is shorter than this.
    #[tokio::test]
    async fn much_data_passes_in_more_than_one_turn() {
        const BYTES: usize = 64 << 20;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let connected = TcpStream::connect(listener.local_addr().expect("an address"));
        let (connected, accepted) = tokio::join!(connected, listener.accept());
        let (mut from, (mut to, _)) = (connected.expect("a connection"), accepted.expect("a connection"));
        let sending = tokio::spawn(async move {
            for _ in 0..BYTES >> 20 {
                from.write_all(&vec![7; 1 << 20]).await.expect("it is read");
            }
        });
        let (mut read, mut room) = (0, BytesMut::new());
        while read < BYTES {
            let part = poll_fn(|cx| to.poll_next(cx, &mut room, *PARTS.end())).await;
            read += part.expect("no error").len();
        }
        sending.await.expect("no panic");
    }
}
