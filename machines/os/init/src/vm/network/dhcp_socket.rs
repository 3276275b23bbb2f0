//! The sockets of the DHCP client.
//!
//! While the interface has no address, the kernel drops the server's replies before they reach a UDP socket. The client then
//! receives with a packet socket, which it closes once it has an address.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt::BindToDevice};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with};

const CLIENT_PORT: u16 = 68;
const SERVER_PORT: u16 = 67;
const MAX_PACKET_BYTES: usize = 1_500;
const UDP_PROTOCOL: u8 = 17;
const UDP_HEADER_BYTES: usize = 8;

pub(super) struct DhcpSocket {
    udp: UdpSocket,
    packet: Option<OwnedFd>,
}

impl DhcpSocket {
    pub(super) fn open(interface: &str) -> io::Result<Self> {
        let udp = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, CLIENT_PORT))?;
        udp.set_broadcast(true)?;
        setsockopt(&udp, BindToDevice, &interface.into())?;
        Ok(Self { udp, packet: None })
    }

    pub(super) fn set_has_address(&mut self, has_address: bool) -> io::Result<()> {
        if has_address {
            self.packet = None;
        } else if self.packet.is_none() {
            self.packet = Some(socket_with(
                AddressFamily::PACKET,
                SocketType::DGRAM,
                SocketFlags::CLOEXEC,
                Some(eth::IP),
            )?);
        }
        Ok(())
    }

    pub(super) fn send(&self, message: &[u8], server: Ipv4Addr) -> io::Result<()> {
        self.udp.send_to(message, (server, SERVER_PORT)).map(drop)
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
            client_payload(packet)
        } else {
            Some(packet)
        };
        Ok(payload.map(<[u8]>::to_vec))
    }
}

/// Returns the payload of an IPv4 packet, if it is a UDP datagram for the client's port.
fn client_payload(packet: &[u8]) -> Option<&[u8]> {
    let header_bytes = usize::from(packet.first()? & 0x0f) * 4;
    let datagram = packet.get(header_bytes..)?;
    let is_for_client = *packet.get(9)? == UDP_PROTOCOL && datagram.get(2..4)? == CLIENT_PORT.to_be_bytes();
    datagram.get(UDP_HEADER_BYTES..).filter(|_| is_for_client)
}
