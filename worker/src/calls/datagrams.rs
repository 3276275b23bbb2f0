//! UDP from and to tasks. Datagrams have no connection, so the first one between two addresses begins an *exchange*, which ends when both
//! sides have been silent for a while. All datagrams of one exchange go to the same replica.

use super::Calls;
use super::between::Stream;
use super::inside::Visitor;
use super::spread::Origin;
use crate::proxy::balancer::Balancer;
use bytes::Bytes;
use futures::{FutureExt as _, SinkExt, StreamExt};
use nix::libc;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, SockaddrStorage, recvmsg};
use rustix::net::{SendFlags, sendto};
use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, SocketAddrV4, SocketAddrV6};
use std::ops::Bound;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

/// An exchange in which nobody says anything for so long is over (RFC 4787, REQ-5: not before two minutes), and one of a single question and its
/// answer sooner: resolvers ask each from a port of its own.
const SILENCE: Duration = Duration::from_secs(120);
const ANSWERED: Duration = Duration::from_secs(5);
/// Exchanges of one task, or through one published port, at once. Another one ends one of these.
const EXCHANGES: usize = 1_024;
/// Datagrams of one exchange that wait to be sent on, and bytes of all exchanges together. What finds no room is lost, as datagrams may be.
const QUEUE: usize = 64;
const ROOM: usize = 8 << 20;
/// Bytes of the largest one, which is of IPv6.
const LARGEST: usize = 65_527;
/// The protocol's number in a header.
const UDP: u8 = 17;

/// One end of an exchange.
pub(crate) trait End: Send {
    /// What it says next. It may be dropped and asked again.
    fn next(&mut self) -> impl Future<Output = io::Result<Bytes>> + Send;
    /// Tells it something.
    fn tell(&mut self, datagram: Bytes) -> impl Future<Output = io::Result<()>> + Send;
}

impl End for UdpSocket {
    async fn next(&mut self) -> io::Result<Bytes> {
        loop {
            self.readable().await?;
            match received(|buffer| Ok((self.try_recv(buffer)?, ()))) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => return received.map(|(datagram, ())| datagram),
            }
        }
    }

    async fn tell(&mut self, datagram: Bytes) -> io::Result<()> {
        self.send(&datagram).await.map(drop)
    }
}

/// Reads one datagram, and what there is to know of it. Its room is on the stack, and only what came is kept.
fn received<T>(read: impl FnOnce(&mut [u8]) -> io::Result<(usize, T)>) -> io::Result<(Bytes, T)> {
    let mut buffer = [0; LARGEST];
    let (length, about) = read(&mut buffer)?;
    Ok((Bytes::copy_from_slice(&buffer[..length]), about))
}

/// The other node, to which each datagram goes with its length before it.
pub(crate) type Far = Framed<Stream, LengthDelimitedCodec>;

/// Datagrams in a stream to another node.
pub(super) fn far(stream: Stream) -> Far {
    let mut codec = LengthDelimitedCodec::builder();
    codec.length_field_type::<u16>().new_framed(stream)
}

impl End for Far {
    async fn next(&mut self) -> io::Result<Bytes> {
        let next = StreamExt::next(self).await;
        next.ok_or(io::ErrorKind::UnexpectedEof)?.map(Into::into)
    }

    async fn tell(&mut self, datagram: Bytes) -> io::Result<()> {
        SinkExt::send(self, datagram).await
    }
}

/// A datagram that waits, with the room that it takes.
type Waiting = (Bytes, OwnedSemaphorePermit);

/// A client that shares its socket with others: what it says is brought here.
pub(super) struct Client<A> {
    pub(super) said: mpsc::Receiver<Waiting>,
    pub(super) answer: A,
}

impl<A: Fn(&[u8]) + Send> End for Client<A> {
    async fn next(&mut self) -> io::Result<Bytes> {
        let (datagram, _room) = self.said.recv().await.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(datagram)
    }

    async fn tell(&mut self, datagram: Bytes) -> io::Result<()> {
        (self.answer)(&datagram);
        Ok(())
    }
}

/// Carries an exchange until both ends are silent, or it is `forbidden`.
pub(super) async fn carry(
    one: &mut impl End,
    other: &mut impl End,
    forbidden: impl Future<Output = ()>,
) -> io::Result<()> {
    tokio::pin!(forbidden);
    let mut said_by_one = 0_u32;
    loop {
        // Who never stops holds up nobody else's exchange.
        consume_budget().await;
        let silence = if said_by_one > 1 { SILENCE } else { ANSWERED };
        // By turns, so that an end that never stops does not keep the other from answering.
        tokio::select! {
            () = &mut forbidden => return Err(io::ErrorKind::PermissionDenied.into()),
            said = one.next() => {
                said_by_one = said_by_one.saturating_add(1);
                other.tell(said?).await?;
            }
            said = other.next() => one.tell(said?).await?,
            () = sleep(silence) => return Ok(()),
        }
    }
}

/// The exchanges through one socket, by who takes part.
pub(super) struct Exchanges<K> {
    open: BTreeMap<K, mpsc::Sender<Waiting>>,
    running: JoinSet<K>,
    room: Arc<Semaphore>,
}

impl<K: Ord + Copy + Send + 'static> Exchanges<K> {
    pub(super) fn new() -> Self {
        Self {
            open: BTreeMap::new(),
            running: JoinSet::new(),
            room: Arc::new(Semaphore::new(ROOM)),
        }
    }

    /// Brings a datagram into its exchange, which is begun if there is none.
    pub(super) fn bring<F>(
        &mut self,
        who: K,
        datagram: Bytes,
        begin: impl FnOnce(mpsc::Receiver<Waiting>) -> F,
    ) where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        while let Some(Ok(ended)) = self.running.try_join_next() {
            // Another one may have begun in its place.
            if self.open.get(&ended).is_some_and(mpsc::Sender::is_closed) {
                self.open.remove(&ended);
            }
        }
        let bytes = u32::try_from(datagram.len().max(1)).expect("a datagram is short");
        let Ok(permit) = self.room.clone().try_acquire_many_owned(bytes) else {
            return;
        };
        let waiting = match self.open.get(&who).map(|it| it.try_reserve()) {
            Some(Ok(place)) => return place.send((datagram, permit)),
            Some(Err(mpsc::error::TrySendError::Full(()))) => return,
            Some(Err(mpsc::error::TrySendError::Closed(()))) | None => (datagram, permit),
        };
        if self.open.len() >= EXCHANGES && !self.open.contains_key(&who) {
            // Its neighbour's, which is anybody's: whoever begins many must not keep others away.
            let after = (Bound::Excluded(who), Bound::Unbounded);
            let other = self.open.range(after).next().or_else(|| self.open.iter().next());
            let other = other.map(|(who, _)| *who);
            other.and_then(|other| self.open.remove(&other));
        }
        let (to, said) = mpsc::channel(QUEUE);
        let _ = to.try_send(waiting); // it is empty
        self.open.insert(who, to);
        let exchange = begin(said).boxed();
        self.running.spawn(async move {
            if let Err(error) = exchange.await {
                tracing::debug!(%error, "an exchange of datagrams ended");
            }
            who
        });
    }
}

/// Serves a published port of UDP, which answers `at` this address, for as long as it is open.
pub(crate) async fn publish(
    socket: UdpSocket,
    at: SocketAddr,
    balancer: Arc<Mutex<Balancer>>,
    calls: Arc<Calls>,
) {
    let (socket, mut exchanges) = (Arc::new(socket), Exchanges::new());
    loop {
        consume_budget().await;
        if socket.readable().await.is_err() {
            return;
        }
        // An error is about an answer that found nobody.
        let Ok((datagram, from)) = received(|buffer| socket.try_recv_from(buffer)) else {
            continue;
        };
        exchanges.bring(from, datagram, |said| {
            let (socket, balancer, calls) = (socket.clone(), balancer.clone(), calls.clone());
            async move {
                let answer = move |datagram: &[u8]| {
                    let _ = socket.try_send_to(datagram, from); // without room it is lost
                };
                let origin = Origin::Outside(Visitor::new(from.ip(), at));
                calls.exchange(Client { said, answer }, origin, &balancer).await
            }
        });
    }
}

/// Send packets as they are.
pub(super) struct Answers {
    pub(super) v4: OwnedFd,
    pub(super) v6: Option<OwnedFd>,
}

impl Answers {
    /// Tells a program something that comes from where it asked. What finds no room is lost, as datagrams may be.
    pub(super) fn send(&self, from: SocketAddr, to: SocketAddr, datagram: &[u8]) {
        let (socket, packet) = match (from, to, &self.v6) {
            (SocketAddr::V4(from), SocketAddr::V4(to), _) => (&self.v4, packet(from, to, datagram)),
            (SocketAddr::V6(from), SocketAddr::V6(to), Some(v6)) => (v6, packet_v6(from, to, datagram)),
            _ => return,
        };
        let target = SocketAddr::new(to.ip(), 0); // the header has the port
        if let Err(error) = sendto(socket, &packet, SendFlags::empty(), &target) {
            tracing::trace!(%error, "an answer was lost");
        }
    }
}

type Places = Option<(SocketAddr, SocketAddr)>;

/// The next datagram of a task, where it came from, and where it was sent to.
pub(super) fn receive(socket: &AsyncFd<OwnedFd>) -> io::Result<(Bytes, Places)> {
    received(|buffer| receive_into(socket.as_raw_fd(), buffer))
}

fn receive_into(socket: i32, buffer: &mut [u8]) -> io::Result<(usize, Places)> {
    let mut space = nix::cmsg_space!(libc::sockaddr_in6);
    let mut parts = [IoSliceMut::new(buffer)];
    let received = recvmsg::<SockaddrStorage>(socket, &mut parts, Some(&mut space), MsgFlags::MSG_DONTWAIT)?;
    let v4 = |it: SockaddrIn| SocketAddr::from((it.ip(), it.port()));
    let v6 = |it: SockaddrIn6| SocketAddr::from((it.ip().to_canonical(), it.port()));
    let from = received.address.and_then(|from| {
        let from_v4 = from.as_sockaddr_in().copied().map(v4);
        from_v4.or_else(|| from.as_sockaddr_in6().copied().map(v6))
    });
    let to = received.cmsgs()?.find_map(|it| match it {
        ControlMessageOwned::Ipv4OrigDstAddr(address) => Some(v4(address.into())),
        ControlMessageOwned::Ipv6OrigDstAddr(address) => Some(v6(address.into())),
        _ => None,
    });
    Ok((received.bytes, from.zip(to)))
}

/// A datagram with its headers (RFC 791, RFC 768). The kernel fills in the first one's checksum; the second one needs none.
fn packet(from: SocketAddrV4, to: SocketAddrV4, content: &[u8]) -> Vec<u8> {
    let mut packet = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, UDP, 0, 0];
    packet.extend(from.ip().octets());
    packet.extend(to.ip().octets());
    packet.extend(with_ports(from.port(), to.port(), content).1);
    packet
}

/// The same over IPv6 (RFC 8200), which has no checksum of its own: UDP's covers both, and has to be there.
fn packet_v6(from: SocketAddrV6, to: SocketAddrV6, content: &[u8]) -> Vec<u8> {
    const HEADER: usize = 40;
    let (length, datagram) = with_ports(from.port(), to.port(), content);
    let [high, low] = length.to_be_bytes();
    let mut packet = vec![0x60, 0, 0, 0, high, low, UDP, 64];
    packet.extend(from.ip().octets());
    packet.extend(to.ip().octets());
    packet.extend(datagram);
    // RFC 8200, section 8.1: the sum of both addresses, the length, the protocol, and all of UDP.
    let (words, rest) = packet[8..].as_chunks::<2>();
    let last = rest.first().map_or(0, |byte| u32::from(*byte) << 8);
    let sum = words.iter().map(|word| u32::from(u16::from_be_bytes(*word)));
    let mut sum = sum.sum::<u32>() + last + u32::from(length) + u32::from(UDP);
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    // Zero would mean that there is none (RFC 768).
    let checksum = match !u16::try_from(sum).expect("it was folded") {
        0 => u16::MAX,
        checksum => checksum,
    };
    packet[HEADER + 6..HEADER + 8].copy_from_slice(&checksum.to_be_bytes());
    packet
}

/// What is said with UDP's header, and the length of both; without a checksum.
fn with_ports(from: u16, to: u16, content: &[u8]) -> (u16, Vec<u8>) {
    let length = u16::try_from(8 + content.len()).unwrap_or(u16::MAX);
    let header = [from, to, length, 0].map(u16::to_be_bytes).concat();
    (length, [&header[..], content].concat())
}
