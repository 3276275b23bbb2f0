//! Opens the proxy's listening sockets on the host.
//!
//! Each address family gets its own socket. A dual-stack socket would not exist on a host without IPv6, and would
//! conflict with an IPv4 socket that the proxy inherits from its predecessor.

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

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

#[cfg(test)]
mod tests {
    use super::*;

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
