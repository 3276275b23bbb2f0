//! The sockets of the DHCP client.
//!
//! While the interface has no address, the kernel drops the server's replies before they reach a UDP socket, and sends requests from
//! the address of another interface. The client then uses a packet socket, which it closes once it has an address.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt::BindToDevice};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, eth, recv, socket_with};

use crate::interfaces::{MacAddress, NetworkInterface};

const CLIENT_PORT: u16 = 68;
const SERVER_PORT: u16 = 67;
const MAX_PACKET_BYTES: usize = 1_514;
const ETHERNET_HEADER_BYTES: usize = 14;
const ETHERNET_TYPE_IPV4: u16 = 0x0800;
const IP_HEADER_BYTES: usize = 20;
const UDP_PROTOCOL: u8 = 17;
const UDP_HEADER_BYTES: usize = 8;

pub(super) struct DhcpSocket {
    interface: NetworkInterface,
    udp: UdpSocket,
    packet: Option<OwnedFd>,
}

impl DhcpSocket {
    pub(super) fn open(interface: &NetworkInterface) -> io::Result<Self> {
        let udp = UdpSocket::from(socket_with(
            AddressFamily::INET,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC,
            None,
        )?);
        udp.set_broadcast(true)?;
        // The interface comes first, so that each interface can have the port.
        setsockopt(&udp, BindToDevice, &interface.name.as_str().into())?;
        bind(&udp, &SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, CLIENT_PORT))?;
        Ok(Self {
            interface: interface.clone(),
            udp,
            packet: None,
        })
    }

    pub(super) fn set_has_address(&mut self, has_address: bool) -> io::Result<()> {
        if has_address {
            self.packet = None;
        } else if self.packet.is_none() {
            let packet = socket_with(
                AddressFamily::PACKET,
                SocketType::RAW,
                SocketFlags::CLOEXEC,
                Some(eth::IP),
            )?;
            nix::sys::socket::bind(packet.as_raw_fd(), &self.interface.link_address)?;
            self.packet = Some(packet);
        }
        Ok(())
    }

    pub(super) fn send(&self, message: &[u8], server: Ipv4Addr) -> io::Result<()> {
        match &self.packet {
            Some(packet) => rustix::io::write(packet, &broadcast_frame(self.interface.mac, message)?)?,
            None => self.udp.send_to(message, (server, SERVER_PORT))?,
        };
        Ok(())
    }

    /// Waits for one packet, and returns its payload if it is for the DHCP client.
    pub(super) fn receive(&self, timeout: Duration) -> io::Result<Option<Vec<u8>>> {
        let socket = self.packet.as_ref().map_or(self.udp.as_fd(), AsFd::as_fd);
        let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
        poll(&mut [PollFd::new(&socket, PollFlags::IN)], Some(&timeout))?;
        let mut buffer = [0; MAX_PACKET_BYTES];
        let packet = match recv(socket, &mut buffer[..], RecvFlags::DONTWAIT) {
            Err(Errno::AGAIN) => return Ok(None),
            received => &buffer[..received?.0],
        };
        let payload = if self.packet.is_some() {
            packet.get(ETHERNET_HEADER_BYTES..).and_then(client_payload)
        } else {
            Some(packet)
        };
        Ok(payload.map(<[u8]>::to_vec))
    }
}

/// Returns the payload of an IPv4 packet, if it is a UDP datagram for the client's port.
fn client_payload(packet: &[u8]) -> Option<&[u8]> {
    const FRAGMENT_OFFSET_MASK: u16 = 0x1fff;
    // A later fragment has no ports, so it passes a network's filter for rogue DHCP servers.
    if u16::from_be_bytes([*packet.get(6)?, *packet.get(7)?]) & FRAGMENT_OFFSET_MASK != 0 {
        return None;
    }
    let header_bytes = usize::from(packet.first()? & 0x0f) * 4;
    let datagram = packet.get(header_bytes..)?;
    let is_for_client = *packet.get(9)? == UDP_PROTOCOL && datagram.get(2..4)? == CLIENT_PORT.to_be_bytes();
    datagram.get(UDP_HEADER_BYTES..).filter(|_| is_for_client)
}

/// Returns an Ethernet frame with a UDP datagram from 0.0.0.0 to all DHCP servers (RFC 791 and RFC 768).
fn broadcast_frame(mac: MacAddress, message: &[u8]) -> io::Result<Vec<u8>> {
    const VERSION_AND_HEADER_LENGTH: u16 = 0x4500;
    const TTL_AND_PROTOCOL: u16 = u16::from_be_bytes([64, UDP_PROTOCOL]);
    let length = |header_bytes: usize| u16::try_from(header_bytes + message.len()).map_err(io::Error::other);
    let total = length(IP_HEADER_BYTES + UDP_HEADER_BYTES)?;
    // The other words are all zeros or all ones, which do not change a one's complement sum.
    let checksum = !(VERSION_AND_HEADER_LENGTH + total + TTL_AND_PROTOCOL);
    let ip = [
        VERSION_AND_HEADER_LENGTH,
        total,
        0,
        0,
        TTL_AND_PROTOCOL,
        checksum,
        0,
        0,
        u16::MAX,
        u16::MAX,
    ];
    let udp = [CLIENT_PORT, SERVER_PORT, length(UDP_HEADER_BYTES)?, 0];
    let mut frame = [[u8::MAX; 6], mac].concat();
    frame.extend(
        [ETHERNET_TYPE_IPV4]
            .into_iter()
            .chain(ip)
            .chain(udp)
            .flat_map(u16::to_be_bytes),
    );
    frame.extend(message);
    Ok(frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_fragment_that_imitates_a_udp_header_is_ignored() {
        let mut frame = broadcast_frame([2; 6], b"offer").expect("a short message");
        let packet = &mut frame[ETHERNET_HEADER_BYTES..];
        packet[IP_HEADER_BYTES + 2..][..2].copy_from_slice(&CLIENT_PORT.to_be_bytes());
        assert_eq!(client_payload(packet), Some(&b"offer"[..]));
        packet[7] = 1; // the fragment offset
        assert_eq!(client_payload(packet), None);
    }
}
