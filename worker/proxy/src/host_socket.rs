//! Opens the proxy's listening sockets on the host.
//!
//! Each address family gets its own socket. A dual-stack socket would not exist on a host without IPv6, and would
//! conflict with an IPv4 socket that the proxy inherits from its predecessor.

use nix::libc;
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use tokio::net::UdpSocket;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 1_024;

/// Returns the addresses to bind in order to listen on `address`. The address `::` stands for all IPv4 addresses
/// and, if the kernel supports IPv6, all IPv6 addresses.
pub(crate) fn bind_addresses(address: SocketAddr) -> Vec<SocketAddr> {
    let probe = open(AddressFamily::INET6, SocketType::DGRAM);
    expand_wildcard(address, probe.err() != Some(Errno::AFNOSUPPORT))
}

fn expand_wildcard(address: SocketAddr, has_ipv6: bool) -> Vec<SocketAddr> {
    if address.ip() != Ipv6Addr::UNSPECIFIED {
        return vec![address];
    }
    let ipv4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
    [ipv4].into_iter().chain(has_ipv6.then_some(address)).collect()
}

/// Opens a non-blocking TCP listener or UDP socket. An IPv6 socket receives no IPv4 traffic.
pub(crate) fn bind_socket(address: SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let socket = match address {
        SocketAddr::V4(_) => open(AddressFamily::INET, kind)?,
        SocketAddr::V6(_) => {
            let socket = open(AddressFamily::INET6, kind)?;
            sockopt::set_ipv6_v6only(&socket, true)?;
            socket
        }
    };
    let is_tcp = kind == SocketType::STREAM;
    // Connections in TIME_WAIT must not block a TCP port. For UDP, the option would let other processes share the port.
    sockopt::set_socket_reuseaddr(&socket, is_tcp)?;
    bind(&socket, &address)?;
    if is_tcp {
        listen(&socket, BACKLOG)?;
    }
    Ok(socket)
}

fn open(family: AddressFamily, kind: SocketType) -> Result<OwnedFd, Errno> {
    socket_with(family, kind, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC, None)
}

/// A client of a published UDP port. It accepts responses only from the address that it has used, which need not be the
/// one that the host's routes prefer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UdpClient {
    pub(crate) address: SocketAddr,
    host_address: Option<IpAddr>,
}

impl UdpClient {
    /// Makes a socket report the address at which each datagram arrives.
    pub(crate) fn prepare(socket: &UdpSocket) -> io::Result<()> {
        match socket.local_addr()? {
            SocketAddr::V4(_) => Ok(setsockopt(socket, Ipv4PacketInfo, &true)?),
            SocketAddr::V6(_) => Ok(setsockopt(socket, Ipv6RecvPacketInfo, &true)?),
        }
    }

    /// Receives a datagram without waiting, and returns its length and its sender.
    pub(crate) fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Self)> {
        let mut space = nix::cmsg_space!(libc::in6_pktinfo);
        let mut parts = [IoSliceMut::new(buffer)];
        let received = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut parts,
            Some(&mut space),
            MsgFlags::MSG_DONTWAIT,
        )?;
        let address = received.address.and_then(|from| {
            let v4 = from.as_sockaddr_in().map(|from| SocketAddr::V4((*from).into()));
            v4.or_else(|| from.as_sockaddr_in6().map(|from| SocketAddr::V6((*from).into())))
        });
        let host_address = received.cmsgs()?.find_map(|message| match message {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes()))
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(IpAddr::from(info.ipi6_addr.s6_addr)),
            _ => None,
        });
        let client = Self {
            address: address.ok_or(io::ErrorKind::InvalidData)?,
            host_address: host_address.filter(|address| !address.is_multicast()),
        };
        Ok((received.bytes, client))
    }

    /// Sends a response without waiting.
    pub(crate) fn send(self, socket: &UdpSocket, datagram: &[u8]) -> io::Result<usize> {
        let (parts, to) = ([IoSlice::new(datagram)], SockaddrStorage::from(self.address));
        let send = |source: &[ControlMessage<'_>]| {
            sendmsg(
                socket.as_raw_fd(),
                &parts,
                source,
                MsgFlags::MSG_DONTWAIT,
                Some(&to),
            )
        };
        Ok(match self.host_address {
            Some(IpAddr::V4(source)) => send(&[ControlMessage::Ipv4PacketInfo(&libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: libc::in_addr {
                    s_addr: u32::from_ne_bytes(source.octets()),
                },
                ipi_addr: libc::in_addr { s_addr: 0 },
            })])?,
            Some(IpAddr::V6(source)) => send(&[ControlMessage::Ipv6PacketInfo(&libc::in6_pktinfo {
                ipi6_ifindex: 0,
                ipi6_addr: libc::in6_addr {
                    s6_addr: source.octets(),
                },
            })])?,
            None => send(&[])?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn udp_response_comes_from_the_address_that_the_client_used() {
        let port = UdpSocket::bind("0.0.0.0:0").await.expect("a port");
        UdpClient::prepare(&port).expect("the option is set");
        let used = SocketAddr::from(([127, 0, 0, 9], port.local_addr().expect("an address").port()));
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        socket.send_to(b"?", used).await.expect("the request is sent");
        let received = port.async_io(tokio::io::Interest::READABLE, || {
            UdpClient::receive(&port, &mut [0; 1])
        });
        let (_, client) = received.await.expect("a request");
        client.send(&port, b"!").expect("the response is sent");
        assert_eq!(
            socket.recv_from(&mut [0; 1]).await.expect("a response"),
            (1, used)
        );
    }

    #[test]
    fn publishing_on_the_ipv6_wildcard_address_listens_on_ipv4_and_ipv6() {
        for (address, has_ipv6, expected) in [
            ("[::]:80", true, "[0.0.0.0:80, [::]:80]"),
            ("[::]:80", false, "[0.0.0.0:80]"),
            ("0.0.0.0:80", true, "[0.0.0.0:80]"),
            ("192.0.2.1:80", true, "[192.0.2.1:80]"),
            ("[2001:db8::1]:80", false, "[[2001:db8::1]:80]"),
        ] {
            let addresses = expand_wildcard(address.parse().expect("a socket address"), has_ipv6);
            assert_eq!(format!("{addresses:?}"), expected);
        }
    }
}
