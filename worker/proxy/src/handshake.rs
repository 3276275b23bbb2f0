//! Completes the TCP handshake of a task's connection only after the proxy has reached the destination. If it
//! cannot, the task's `connect` is refused, finds no route or times out, as it does on an ordinary network.
//!
//! The launcher's socket filters keep the task's SYN from the listener, and pass it to the [`RawSockets`]. To accept
//! the connection, the proxy sends the same SYN again, and the listener responds. To refuse it, the proxy sends a reset.

use crate::address;
use crate::handover::HostListeningSockets;
use crate::icmp::Unreachable;
use crate::inbound::connect::ProxiedStreamEndpoint as _;
use crate::mesh::pause_after_accept_error;
use crate::raw_socket::{RawSockets, TransportProtocol};
use bulkhead_platform::net::limiter::{ConnectionPermit, WatchedStream};
use bulkhead_platform::sync::lock;
use futures::FutureExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum time for the TCP handshake on the task's loopback interface. This timeout expires only if the
/// client has given up.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of a TCP header without options.
const MIN_HEADER_BYTES: usize = 20;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// A client that waits while the proxy connects to its destination.
#[derive(Debug)]
pub(crate) enum WaitingClientConnection {
    /// The client waits for the response to its SYN.
    Held(TcpSynSegment, Arc<PendingTcpHandshakes>),
    /// The client's TCP handshake is already complete, as on a published port.
    Accepted(TcpStream),
}

impl WaitingClientConnection {
    /// Completes the client's TCP handshake, and counts its socket against `permit`. Returns `None` if the client has
    /// given up.
    pub(crate) async fn accept(self, permit: &Arc<ConnectionPermit>) -> Option<WatchedStream> {
        let stream = match self {
            Self::Held(syn, handshakes) => handshakes.complete(&syn).await?,
            Self::Accepted(stream) => stream,
        };
        let _ = stream.set_nodelay(true); // a failure only affects latency
        Some(WatchedStream::new(stream, permit))
    }

    /// Makes the client's `connect` fail as the proxy's own attempt has.
    pub(crate) fn fail(self, error: io::ErrorKind) {
        let Self::Held(syn, handshakes) = &self else {
            return self.refuse();
        };
        let reason = match error {
            // The client repeats its SYN until its own timeout, and each one starts another attempt.
            io::ErrorKind::TimedOut => return,
            io::ErrorKind::HostUnreachable => Unreachable::Host,
            io::ErrorKind::NetworkUnreachable => Unreachable::Network,
            _ => return self.refuse(),
        };
        let (from, to) = syn.addresses;
        reason.report(
            &handshakes.raw,
            TransportProtocol::Tcp,
            from.ip(),
            to.ip(),
            &syn.header,
        );
    }

    /// Refuses the connection, or resets it if the handshake is already complete.
    pub(crate) fn refuse(self) {
        match self {
            Self::Held(syn, handshakes) => {
                let (from, to) = syn.addresses;
                handshakes
                    .raw
                    .send(TransportProtocol::Tcp, to.ip(), from.ip(), &syn.reset());
            }
            Self::Accepted(mut stream) => stream.reset(),
        }
    }
}

/// The source and the destination of a connection.
type Addresses = (SocketAddr, SocketAddr);

/// The segment that opens a TCP connection (RFC 9293, section 3.1).
#[derive(Debug)]
pub(crate) struct TcpSynSegment {
    addresses: Addresses,
    sequence_number: u32,
    /// The TCP header with its options. Data of TCP Fast Open is dropped, and the client sends it again.
    header: Vec<u8>,
}

impl TcpSynSegment {
    fn parse(from: IpAddr, to: IpAddr, segment: &[u8]) -> Option<Self> {
        let fixed = segment.first_chunk::<MIN_HEADER_BYTES>()?;
        let port_at = |offset: usize| u16::from_be_bytes([fixed[offset], fixed[offset + 1]]);
        let header_bytes = usize::from(fixed[12] >> 4) * 4;
        Some(Self {
            addresses: ((from, port_at(0)).into(), (to, port_at(2)).into()),
            sequence_number: u32::from_be_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]),
            header: segment.get(..header_bytes.max(MIN_HEADER_BYTES))?.to_vec(),
        })
    }

    /// Returns the segment with which a closed port responds (RFC 9293, section 3.10.7.1).
    fn reset(&self) -> [u8; MIN_HEADER_BYTES] {
        let (client, destination) = self.addresses;
        let mut segment = [0; MIN_HEADER_BYTES];
        segment[0..2].copy_from_slice(&destination.port().to_be_bytes());
        segment[2..4].copy_from_slice(&client.port().to_be_bytes());
        segment[8..12].copy_from_slice(&self.sequence_number.wrapping_add(1).to_be_bytes());
        segment[12] = 5 << 4; // the header's length in 32-bit words
        segment[13] = RST | ACK;
        segment
    }
}

/// The TCP handshakes that the proxy is completing for one task's outbound connections.
#[derive(Debug)]
pub(crate) struct PendingTcpHandshakes {
    raw: Arc<RawSockets>,
    /// The connections whose SYN the proxy has passed to the listener, and that the listener has not accepted
    /// yet.
    expected: Mutex<BTreeMap<Addresses, oneshot::Sender<TcpStream>>>,
}

impl PendingTcpHandshakes {
    async fn complete(&self, syn: &TcpSynSegment) -> Option<TcpStream> {
        let (sender, receiver) = oneshot::channel();
        lock(&self.expected).insert(syn.addresses, sender);
        let (from, to) = syn.addresses;
        self.raw
            .send(TransportProtocol::Tcp, from.ip(), to.ip(), &syn.header);
        let accepted = timeout(ACCEPT_TIMEOUT, receiver).await;
        if accepted.is_err() {
            lock(&self.expected).retain(|_, sender| !sender.is_closed());
        }
        accepted.ok()?.ok()
    }

    /// Passes an accepted connection to the TCP handshake that is waiting for it. If no handshake is waiting,
    /// for example because the previous proxy process began it, returns the connection and its destination.
    fn deliver(&self, stream: TcpStream, from: SocketAddr) -> Option<(TcpStream, SocketAddr)> {
        let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
        let to = canonical(stream.local_addr().ok()?);
        let sender = lock(&self.expected).remove(&(canonical(from), to));
        let unexpected = match sender {
            Some(sender) => sender.send(stream).err()?,
            None => stream,
        };
        Some((unexpected, to))
    }
}

/// Calls `route` for each connection that a task opens, with the connection's destination. Returns only if a raw
/// socket fails. When a new proxy process replaces this one, the open connections continue.
pub(crate) async fn serve<F: Future<Output = ()> + Send + 'static>(
    listeners: &HostListeningSockets,
    listener: TcpListener,
    raw: Arc<RawSockets>,
    route: impl Fn(WaitingClientConnection, SocketAddrV4) -> F,
) -> io::Result<()> {
    let handshakes = Arc::new(PendingTcpHandshakes {
        raw,
        expected: Mutex::default(),
    });
    // Each connection returns its entry in `known_syns`, which identifies retransmissions.
    let mut connections: JoinSet<Option<(Addresses, u32)>> = JoinSet::new();
    let mut known_syns = BTreeSet::new();
    let accepting = async {
        loop {
            let (client, to, syn_id) = tokio::select! {
                biased;
                accepted = listener.accept() => match accepted {
                    Ok((stream, from)) => {
                        let Some((stream, to)) = handshakes.deliver(stream, from) else { continue };
                        (WaitingClientConnection::Accepted(stream), to, None)
                    }
                    Err(error) => {
                        pause_after_accept_error("a connection from a task", &error).await;
                        continue;
                    }
                },
                received = handshakes.raw.receive_syn() => match received {
                    Ok((from, to, segment)) => {
                        let Some(syn) = TcpSynSegment::parse(from, to, &segment) else { continue };
                        let (to, syn_id) = (syn.addresses.1, (syn.addresses, syn.sequence_number));
                        (WaitingClientConnection::Held(syn, handshakes.clone()), to, Some(syn_id))
                    }
                    Err(error) => return error,
                },
            };
            while let Some(closed) = connections.try_join_next() {
                if let Ok(Some(syn_id)) = closed {
                    known_syns.remove(&syn_id);
                }
            }
            // The kernel itself refuses an IPv6 destination outside the mesh.
            let Some(to) = address::ipv4_destination(to) else {
                continue;
            };
            if syn_id.is_none_or(|syn_id| known_syns.insert(syn_id)) {
                let connection = listeners.connections.track_future(route(client, to));
                connections.spawn(connection.map(move |()| syn_id));
            }
        }
    };
    // The loop is tracked too, so that a drain cannot finish between an accept and the spawn.
    let accepting = listeners.draining.run_until_cancelled(accepting);
    let failure = listeners.connections.track_future(accepting).await;
    match failure {
        Some(error) => Err(error),
        None => std::future::pending().await,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const CLIENT: [u8; 4] = [10, 64, 0, 7];
    const SERVICE: [u8; 4] = [10, 72, 0, 1];
    /// A SYN from port 40000 to port 80, with the highest sequence number, one option and two bytes of data.
    const SEGMENT: [u8; 26] = [
        0x9c, 0x40, 0, 80, 255, 255, 255, 255, 0, 0, 0, 0, 0x60, 0x02, 255, 255, 0, 0, 0, 0, 2, 4, 255, 215,
        b'h', b'i',
    ];

    /// Returns a client that never completes its TCP handshake.
    pub(crate) fn abandoned_client() -> WaitingClientConnection {
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let syn = TcpSynSegment::parse(loopback, loopback, &SEGMENT).expect("a SYN");
        // Without a socket, the SYN is dropped.
        let handshakes = PendingTcpHandshakes {
            raw: Arc::default(),
            expected: Mutex::default(),
        };
        WaitingClientConnection::Held(syn, Arc::new(handshakes))
    }

    #[test]
    fn delayed_tcp_syn_keeps_its_options_but_drops_its_payload() {
        let syn = TcpSynSegment::parse(CLIENT.into(), SERVICE.into(), &SEGMENT).expect("a SYN");
        assert_eq!(syn.addresses, ((CLIENT, 40_000).into(), (SERVICE, 80).into()));
        assert_eq!(syn.header, SEGMENT[..24]);
    }

    #[test]
    fn truncated_tcp_syn_is_ignored() {
        for length in 0..24 {
            assert!(TcpSynSegment::parse(CLIENT.into(), SERVICE.into(), &SEGMENT[..length]).is_none());
        }
    }

    #[test]
    fn tcp_reset_acknowledges_the_syn_even_if_the_sequence_number_wraps() {
        let syn = TcpSynSegment::parse(CLIENT.into(), SERVICE.into(), &SEGMENT).expect("a SYN");
        let expected = [
            0, 80, 0x9c, 0x40, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 0x14, 0, 0, 0, 0, 0, 0,
        ];
        assert_eq!(syn.reset(), expected);
    }
}
