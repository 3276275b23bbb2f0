//! The ports on which a node serves sites.

use bulkhead_proto::ingress::{HTTP_PORT, HTTPS_PORT};
use bulkhead_proto::limits::{ROOTLESS_HTTP_PORT, ROOTLESS_HTTPS_PORT};
use bulkhead_proto::port::HostPort;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};

/// The protocol of a port that serves sites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scheme {
    Http,
    Https,
}

impl Scheme {
    pub(crate) const ALL: [Self; 2] = [Self::Https, Self::Http];
}

/// The two TCP ports of the sites on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SitePorts {
    pub(crate) http: u16,
    pub(crate) https: u16,
}

impl Default for SitePorts {
    fn default() -> Self {
        Self {
            http: HTTP_PORT,
            https: HTTPS_PORT,
        }
    }
}

impl SitePorts {
    /// Returns the ports of a node that listens on `address`. They differ from the standard only in a single-machine
    /// cluster that may not bind those.
    pub(crate) fn at(address: IpAddr) -> Self {
        let at = SocketAddr::new(address, HTTP_PORT);
        let bind = || Socket::new(Domain::for_address(at), Type::STREAM, None)?.bind(&at.into());
        if address.is_loopback() && bind().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
        {
            return Self {
                http: ROOTLESS_HTTP_PORT,
                https: ROOTLESS_HTTPS_PORT,
            };
        }
        Self::default()
    }

    pub(crate) fn port(self, scheme: Scheme) -> HostPort {
        match scheme {
            Scheme::Http => HostPort::new(self.http, false),
            Scheme::Https => HostPort::new(self.https, false),
        }
    }
}
