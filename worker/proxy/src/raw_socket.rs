//! The raw sockets in a task's network namespace. They receive the task's TCP SYNs and ICMP messages, and send
//! packets from any source address.

use crate::udp;
use bulkhead_launcher_client::register;
use rustix::net::{AddressFamily, SendFlags, ipproto, sendto, sockopt};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The time to live of the packets, which never leave the loopback interface.
const TTL: u8 = 64;

/// A transport protocol, with its IP protocol number.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TransportProtocol {
    Icmp = 1,
    Tcp = 6,
    Udp = 17,
    IcmpV6 = 58,
}

impl TransportProtocol {
    /// Returns the offset of the checksum in the protocol's header.
    fn checksum_offset(self) -> usize {
        match self {
            Self::Tcp => 16,
            Self::Udp => 6,
            Self::Icmp | Self::IcmpV6 => 2,
        }
    }
}

/// The source, the destination and the payload of an IP packet.
type ReceivedPacket = (IpAddr, IpAddr, Vec<u8>);

/// The raw sockets of one protocol.
#[derive(Debug, Default)]
struct SocketsByFamily {
    v4: Option<AsyncFd<OwnedFd>>,
    v6: Option<AsyncFd<OwnedFd>>,
}

impl SocketsByFamily {
    async fn receive(&self) -> io::Result<ReceivedPacket> {
        tokio::select! {
            received = receive(self.v4.as_ref()) => {
                // Only an IPv4 socket returns the IP header. The header's length is given in 32-bit words.
                let (from, to, packet) = received?;
                let header_bytes = packet.first().map_or(0, |first| usize::from(first & 0x0f) * 4);
                Ok((from, to, packet.get(header_bytes..).unwrap_or_default().to_vec()))
            }
            received = receive(self.v6.as_ref()) => received,
        }
    }
}

/// A task's raw sockets. A task that release 0.1 has started has none for ICMP.
#[derive(Debug, Default)]
pub(crate) struct RawSockets {
    /// These sockets also send the packets of all protocols.
    tcp: SocketsByFamily,
    icmp: SocketsByFamily,
}

impl RawSockets {
    pub(crate) fn new(sockets: impl Iterator<Item = OwnedFd>) -> io::Result<Self> {
        let mut all = Self::default();
        for socket in sockets {
            let place = match (
                sockopt::socket_domain(&socket)?,
                sockopt::socket_protocol(&socket)?,
            ) {
                (AddressFamily::INET, Some(ipproto::TCP)) => &mut all.tcp.v4,
                (AddressFamily::INET6, Some(ipproto::TCP)) => &mut all.tcp.v6,
                (AddressFamily::INET, Some(ipproto::ICMP)) => &mut all.icmp.v4,
                (AddressFamily::INET6, Some(ipproto::ICMPV6)) => &mut all.icmp.v6,
                _ => continue, // from the supervisor of a later release
            };
            *place = Some(register(socket)?);
        }
        Ok(all)
    }

    /// Returns whether the task has IPv6.
    pub(crate) fn has_v6(&self) -> bool {
        self.tcp.v6.is_some()
    }

    /// Receives the next SYN of the task. Cancel-safe.
    pub(crate) async fn receive_syn(&self) -> io::Result<ReceivedPacket> {
        self.tcp.receive().await
    }

    /// Receives the next ICMP message in the task's network. Cancel-safe.
    pub(crate) async fn receive_icmp(&self) -> io::Result<ReceivedPacket> {
        self.icmp.receive().await
    }

    /// Sends a UDP reply to an application, with the application's original destination as the source address.
    pub(crate) fn send_udp(&self, from: SocketAddr, to: SocketAddr, payload: &[u8]) {
        let Ok(length) = u16::try_from(8 + payload.len()) else {
            return;
        };
        let header = [from.port(), to.port(), length, 0].map(u16::to_be_bytes).concat();
        self.send(
            TransportProtocol::Udp,
            from.ip(),
            to.ip(),
            &[&header[..], payload].concat(),
        );
    }

    /// Sends a segment, a datagram or a message, and fills in its checksum. The packet is dropped if the send buffer is
    /// full.
    pub(crate) fn send(&self, transport: TransportProtocol, from: IpAddr, to: IpAddr, segment: &[u8]) {
        let socket = if to.is_ipv4() {
            self.tcp.v4.as_ref()
        } else {
            self.tcp.v6.as_ref()
        };
        let (Some(socket), Some(packet)) = (socket, build_packet(transport, from, to, segment)) else {
            return;
        };
        let target = SocketAddr::new(to, 0); // the segment has the port
        if let Err(error) = sendto(socket, &packet, SendFlags::empty(), &target) {
            tracing::trace!(%error, "dropped a packet to a task");
        }
    }
}

/// Receives the next packet. Never returns without a socket.
async fn receive(socket: Option<&AsyncFd<OwnedFd>>) -> io::Result<ReceivedPacket> {
    let Some(socket) = socket else {
        return std::future::pending().await;
    };
    loop {
        let received = socket.async_io(Interest::READABLE, |_| udp::receive(socket));
        if let (packet, Some((from, to))) = received.await? {
            return Ok((from.ip(), to.ip(), packet.into()));
        }
    }
}

/// Builds an IPv4 packet (RFC 791) or an IPv6 packet (RFC 8200). Returns `None` if the addresses are of different
/// families, or the segment has an impossible length.
pub(crate) fn build_packet(
    transport: TransportProtocol,
    from: IpAddr,
    to: IpAddr,
    segment: &[u8],
) -> Option<Vec<u8>> {
    let protocol = transport as u8;
    let [high, low] = u16::try_from(segment.len()).ok()?.to_be_bytes();
    let (header, addresses) = match (from, to) {
        // The kernel fills in the length and the checksum of an IPv4 header.
        (IpAddr::V4(from), IpAddr::V4(to)) => (
            vec![0x45, 0, 0, 0, 0, 0, 0, 0, TTL, protocol, 0, 0],
            [from.octets(), to.octets()].concat(),
        ),
        (IpAddr::V6(from), IpAddr::V6(to)) => (
            vec![0x60, 0, 0, 0, high, low, protocol, TTL],
            [from.octets(), to.octets()].concat(),
        ),
        _ => return None,
    };
    let mut segment = segment.to_vec();
    let field = transport.checksum_offset()..transport.checksum_offset() + 2;
    segment.get_mut(field.clone())?.fill(0);
    let checksum = match transport {
        TransportProtocol::Icmp => checksum(&[&segment[..]]),
        TransportProtocol::Tcp | TransportProtocol::Udp | TransportProtocol::IcmpV6 => {
            checksum(&[&addresses[..], &[0, protocol, high, low], &segment])
        }
    };
    segment[field].copy_from_slice(&checksum.to_be_bytes());
    Some([header, addresses, segment].concat())
}

/// Returns the Internet checksum (RFC 1071) of the concatenated parts. Only the last part may have an odd length.
fn checksum(parts: &[&[u8]]) -> u16 {
    let mut sum = 0_u32;
    for part in parts {
        let (words, rest) = part.as_chunks::<2>();
        sum += words
            .iter()
            .map(|word| u32::from(u16::from_be_bytes(*word)))
            .sum::<u32>();
        sum += rest.first().map_or(0, |byte| u32::from(*byte) << 8);
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    // In UDP, zero means "no checksum" (RFC 768). All ones is the same number in ones' complement.
    match !u16::try_from(sum).expect("the sum was folded") {
        0 => u16::MAX,
        checksum => checksum,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_matches_the_example_of_rfc_1071() {
        assert_eq!(
            checksum(&[&[0x00, 0x01, 0xf2, 0x03], &[0xf4, 0xf5, 0xf6, 0xf7]]),
            !0xddf2
        );
        assert_eq!(
            checksum(&[&[0x00, 0x01, 0xf2]]),
            !0xf201,
            "an odd length is padded"
        );
    }

    #[test]
    fn raw_packet_with_a_truncated_header_or_mixed_ip_versions_is_rejected() {
        let (v4, v6) = (IpAddr::from([10, 64, 0, 7]), IpAddr::from([1_u16; 8]));
        assert!(build_packet(TransportProtocol::Tcp, v4, v4, &[0; 20]).is_some());
        assert_eq!(build_packet(TransportProtocol::Tcp, v4, v4, &[0; 17]), None);
        assert_eq!(build_packet(TransportProtocol::Tcp, v4, v6, &[0; 20]), None);
    }
}
