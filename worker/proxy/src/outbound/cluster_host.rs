//! Decides how a task reaches an address that one of its egress rules allows. On the cluster's own hosts, a task
//! reaches only published ports and the ports that an administrator has granted.

use crate::ingress::BindAddress;
use crate::routing_table::{RoutingTable, TaskRoutes};
use bulkhead_platform::environment::{Clock as _, SystemClock};
use bulkhead_proto::dns;
use bulkhead_proto::egress::is_blocked_address;
use bulkhead_proto::port::{HostPort, listens_on};
use bulkhead_proto::wire::{DenialReason, HostPortGrant};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

/// An address that no host has (RFC 5737), and for which the kernel therefore chooses the default route.
const UNASSIGNED_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 0));

/// The way in which a task reaches an egress destination.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum EgressRoute {
    /// The destination is not a host of the cluster.
    External,
    /// The destination is a port on a host of the cluster, and an administrator has allowed the task to
    /// connect to it with this grant.
    Granted(HostPortGrant),
    /// The destination is a published port. The proxy connects to a replica itself, so that the task cannot reach
    /// another process that has the port on that host.
    Published(BindAddress),
}

/// The data that decides which ports on the cluster's hosts one service may connect to.
pub(super) struct ClusterHostEgressRules<'a> {
    pub(super) table: &'a RoutingTable,
    pub(super) service: &'a str,
    /// The published ports that are open on this node.
    pub(super) open_ports: Vec<BindAddress>,
}

impl ClusterHostEgressRules<'_> {
    /// Returns how the service reaches a port at `address`, or why it may not. `is_own_host` says whether the
    /// address belongs to this host.
    pub(super) fn route(
        &self,
        address: IpAddr,
        port: HostPort,
        is_own_host: bool,
    ) -> Result<EgressRoute, DenialReason> {
        if is_blocked_address(address) {
            return Err(DenialReason::BlockedAddress);
        }
        if !is_own_host && !self.table.nodes.contains(&address) {
            return Ok(EgressRoute::External);
        }
        // A grant is for a process on the host, so it comes before a service that publishes the same port.
        let allows = |grant: &&HostPortGrant| {
            let is_granted_host = grant.address.is_empty()
                || grant.address.parse() == Ok(address)
                || (is_own_host && grant.is_own_host);
            grant.service == self.service && grant.port == u32::from(port.port()) && is_granted_host
        };
        let grants = self.table.host_port_grants.iter().filter(allows);
        let grant = grants.max_by_key(|grant| remaining_time(grant));
        if let Some(grant) = grant.filter(|grant| !remaining_time(grant).is_zero()) {
            return Ok(EgressRoute::Granted(grant.clone()));
        }
        // A port in host mode leads to other replicas on each host, and this node knows only its own.
        let is_same_service = is_own_host || self.table.ingress_ports.contains(&port);
        let listens = |bind: &&BindAddress| bind.port == port && listens_on(bind.ip, address);
        match self.open_ports.iter().find(listens) {
            Some(bind) if is_same_service => Ok(EgressRoute::Published(*bind)),
            Some(_) | None => Err(DenialReason::ClusterHost),
        }
    }

    /// Returns the address at which the other nodes reach this host.
    pub(super) fn own_address(&self) -> io::Result<IpAddr> {
        let mut nodes = self.table.nodes.iter().copied();
        let peer = nodes.find(|node| !is_blocked_address(*node));
        source_address(peer.unwrap_or(UNASSIGNED_ADDRESS))
    }
}

/// Returns the time until an administrator's permission to connect to a host port expires. The proxy enforces
/// the expiry itself, because the managers may be unreachable at that time.
pub(super) fn remaining_time(grant: &HostPortGrant) -> Duration {
    if grant.expires_at == 0 {
        return Duration::MAX;
    }
    let remaining_ms = grant.expires_at.saturating_sub(SystemClock::start().now_ms());
    Duration::from_millis(remaining_ms.try_into().unwrap_or(0))
}

/// Returns the DNS servers in the spec of a task's service. Fails if one of them is a host of the cluster to
/// which no administrator has granted the service access.
pub(super) fn dns_servers<'a>(table: &RoutingTable, routes: &'a TaskRoutes) -> io::Result<&'a [IpAddr]> {
    let cluster = ClusterHostEgressRules {
        table,
        service: &routes.service,
        open_ports: Vec::new(),
    };
    for server in routes.dns_servers.iter().map(IpAddr::to_canonical) {
        let is_own_host = source_address(server).is_ok_and(|source| source == server);
        if cluster
            .route(server, HostPort::new(dns::PORT, true), is_own_host)
            .is_err()
        {
            let reason =
                format!("the DNS server {server} is a cluster host, and no grant allows its port 53");
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
    }
    Ok(&routes.dns_servers)
}

/// Returns the source address that the kernel would use to reach `destination`, which is `destination` itself if it
/// belongs to this host. No packet is sent.
pub(super) fn source_address(destination: IpAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((unspecified_address(destination), 0))?;
    socket.connect((destination, 1))?; // the port does not matter
    Ok(socket.local_addr()?.ip())
}

/// Returns the unspecified address of the family of `like`.
pub(super) fn unspecified_address(like: IpAddr) -> IpAddr {
    match like {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_NODE: &str = "192.0.2.1";
    const OWN_SECOND_ADDRESS: &str = "172.17.0.1";
    const OTHER_NODE: &str = "192.0.2.2";

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    /// Returns the kind of route that the service `web` has to a TCP port.
    fn route(address: &str, port: u16) -> &'static str {
        let tcp = |port| HostPort::new(port, false);
        let grant = |service: &str, port, address: &str| HostPortGrant {
            service: service.into(),
            port,
            address: address.into(),
            is_own_host: address == OWN_NODE,
            expires_at: 0,
        };
        let table = RoutingTable {
            nodes: [ip(OWN_NODE), ip(OTHER_NODE)].into(),
            ingress_ports: [tcp(80), tcp(81), tcp(8080)].into(),
            host_port_grants: vec![
                grant("web", 5432, ""),
                grant("web", 6379, OTHER_NODE),
                grant("web", 3306, OWN_NODE),
                grant("web", 8080, OTHER_NODE),
                grant("admin", 22, ""),
                HostPortGrant {
                    expires_at: 1,
                    ..grant("web", 23, "")
                },
            ],
            ..Default::default()
        };
        let open = [
            (80, None),
            (81, Some(ip("127.0.0.1"))),
            (8080, None),
            (9100, None),
        ];
        let hosts = ClusterHostEgressRules {
            table: &table,
            service: "web",
            open_ports: open.map(|(port, ip)| BindAddress { port: tcp(port), ip }).into(),
        };
        let is_own_host = [OWN_NODE, OWN_SECOND_ADDRESS].contains(&address);
        match hosts.route(ip(address), tcp(port), is_own_host) {
            Ok(EgressRoute::External) => "external",
            Ok(EgressRoute::Granted(_)) => "granted",
            Ok(EgressRoute::Published(_)) => "published",
            Err(DenialReason::BlockedAddress) => "blocked",
            Err(DenialReason::ClusterHost | DenialReason::Unspecified) => "denied",
        }
    }

    #[test]
    fn task_needs_an_admins_permission_to_connect_to_a_port_on_a_cluster_host() {
        for (address, port, expected) in [
            ("198.51.100.7", 22, "external"),
            (OWN_NODE, 5432, "granted"),
            (OTHER_NODE, 5432, "granted"),
            (OTHER_NODE, 6379, "granted"),
            (OWN_NODE, 6379, "denied"),
            (OWN_SECOND_ADDRESS, 3306, "granted"),
            (OTHER_NODE, 3306, "denied"),
            (OTHER_NODE, 22, "denied"),
            (OTHER_NODE, 23, "denied"), // the grant has expired
            (OWN_SECOND_ADDRESS, 22, "denied"),
            ("127.0.0.1", 5432, "blocked"),
            ("169.254.169.254", 5432, "blocked"),
        ] {
            assert_eq!(route(address, port), expected, "{address}:{port}");
        }
    }

    #[test]
    fn task_may_connect_to_a_cluster_wide_published_port_without_an_admins_permission() {
        for (address, port, expected) in [
            (OWN_NODE, 80, "published"),
            (OTHER_NODE, 80, "published"),
            ("198.51.100.7", 80, "external"),
            (OWN_NODE, 81, "denied"),
            (OWN_NODE, 9100, "published"),
            (OTHER_NODE, 9100, "denied"),
        ] {
            assert_eq!(route(address, port), expected, "{address}:{port}");
        }
    }

    #[test]
    fn service_that_publishes_a_granted_port_does_not_receive_the_connections_to_the_granted_host() {
        assert_eq!(route(OTHER_NODE, 8080), "granted");
        assert_eq!(route(OWN_NODE, 8080), "published");
    }
}
