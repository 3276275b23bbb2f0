//! Egress connections from a task to external hosts, by name or by address. The node resolves the name again
//! for each connection.
//!
//! Each name gets a virtual address in the task's network, so the destination address identifies the name.
//! The egress rule applies to the name, whatever it resolves to, except that `cluster_host` decides about
//! the addresses of the cluster's own hosts.

use super::address_book::{AddressBook, AddressFile, Section};
use super::cluster_host::{ClusterHostEgressRules, EgressRoute, source_address, unspecified_address};
use crate::address;
use crate::budget;
use crate::forward_proxy::ForwardProxy;
use crate::icmp::EchoRequest;
use crate::routing_table::TaskRoutes;
use crate::stats::ConnectError;
use bulkhead_platform::environment::{SystemEntropy, random};
use bulkhead_platform::sync::lock;
use bulkhead_proto::egress::{self, EgressDestination, EgressHost};
use bulkhead_proto::port::HostPort;
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Connect timeout per address. A name may resolve to several addresses. The kernel needs just over three seconds to
/// report a host on the local network as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3_500);

/// The external host names that one task has resolved, in addition to those in its service's spec. The address of
/// an evicted name reaches nothing until the allocation has gone through the whole range.
#[derive(Debug, Default)]
pub(super) struct EgressResolver(Mutex<ResolvedEgressNames>);

/// Resolved names by virtual address.
#[derive(Debug)]
struct ResolvedEgressNames {
    names: AddressBook<String>,
    /// The position of the next address. The addresses are consecutive, so a name cannot select one.
    next: u32,
}

impl Default for ResolvedEgressNames {
    /// Starts at a random position, because the task may have cached addresses that an earlier proxy has not recorded.
    fn default() -> Self {
        Self {
            names: AddressBook::default(),
            next: u32::from_be_bytes(random(&SystemEntropy).unwrap_or_default()),
        }
    }
}

impl EgressResolver {
    /// Loads the names that earlier proxies have recorded in `file`, and records further ones there.
    pub(super) fn restore(&self, file: &AddressFile) {
        lock(&self.0).names = AddressBook::load(file, Section::ExternalHosts);
    }

    /// Returns the virtual IP address for a lowercase DNS name. Returns `None` unless the name is a service
    /// or an external host that the task may connect to.
    pub(super) fn address(&self, routes: &TaskRoutes, name: &str) -> Option<Ipv4Addr> {
        if let Some(known) = routes.names.get(name) {
            return Some(*known);
        }
        let is_allowed = routes.egress.iter().any(|rule| rule.host.matches_name(name));
        if !is_allowed || !matches!(name.parse(), Ok(EgressHost::Name(_))) {
            return None;
        }
        let mut guard = lock(&self.0);
        let learned = &mut *guard;
        let known = learned
            .names
            .addresses_of(name)
            .find(|at| !routes.has_local_address(*at));
        let is_taken = |at: Ipv4Addr| learned.names.get(at).is_some() || routes.has_local_address(at);
        let at = known.unwrap_or_else(|| address::next_local(&mut learned.next, is_taken));
        learned.names.insert(at, name.to_owned());
        Some(at)
    }

    /// Returns whether the task has resolved an external name to `at`. If a name in one of the task's networks gets the same
    /// hashed address later, the address stands for neither of them.
    pub(super) fn has_allocated(&self, at: Ipv4Addr) -> bool {
        lock(&self.0).names.get(at).is_some()
    }

    /// Returns the DNS name that resolves to the virtual IP address `at` for the task.
    pub(super) fn name(&self, routes: &TaskRoutes, at: Ipv4Addr) -> Option<String> {
        let learned = lock(&self.0).names.get(at).cloned();
        match learned {
            Some(name) => (!routes.has_local_address(at)).then_some(name),
            None => routes.name_at(at).cloned(),
        }
    }

    /// Returns the external host name or IP address that a task wants to reach when it connects to `to`.
    /// Returns `None` if no egress rule allows that destination.
    pub(super) fn allowed_host(&self, routes: &TaskRoutes, to: SocketAddrV4) -> Option<String> {
        let name = self.name(routes, *to.ip());
        let on_port = |rule: &&EgressDestination| rule.port == 0 || rule.port == to.port();
        let mut rules = routes.egress.iter().filter(on_port);
        match name {
            // An upstream service is never an egress destination, even if an external host has the same name.
            Some(name) if routes.upstream_named(&name).is_some() => None,
            Some(name) => rules.any(|rule| rule.host.matches_name(&name)).then_some(name),
            None if egress::SERVICE_NETWORK.matches_address(*to.ip()) => None,
            None => rules
                .any(|rule| rule.host.matches_address(*to.ip()))
                .then(|| to.ip().to_string()),
        }
    }
}

/// An egress destination that the task may connect to.
#[derive(Debug)]
pub(super) struct EgressTarget {
    host: String,
    port: u16,
    /// The destination's IP addresses that this node has a route to. The connection may still succeed after
    /// an error, because a forward proxy may be able to resolve the host.
    addresses: io::Result<Vec<IpAddr>>,
    pub(super) route: EgressRoute,
}

impl EgressTarget {
    /// Resolves `host` with `dns_servers`, or with the node's servers if there are none. Returns `None` for the node's own host.
    pub(super) async fn look_up(host: &str, dns_servers: &[IpAddr]) -> Option<io::Result<Vec<IpAddr>>> {
        if host == egress::OWN_HOST {
            return None;
        }
        // The port does not matter.
        let found = bulkhead_platform::net::dial::resolve_with(&format!("{host}:1"), dns_servers).await;
        let found = found.map_err(io::Error::other);
        Some(found.map(|found| found.iter().map(|address| address.ip().to_canonical()).collect()))
    }

    /// Routes to the addresses that [`Self::look_up`] has found. Fails if any of them is denied.
    pub(super) fn new(
        host: &str,
        port: HostPort,
        cluster: &ClusterHostEgressRules<'_>,
        found: Option<io::Result<Vec<IpAddr>>>,
    ) -> Result<Self, ConnectError> {
        let resolved = match found {
            Some(found) => found,
            None => Ok(vec![cluster.own_address()?]),
        };
        let mut route = EgressRoute::External;
        let mut routable = Vec::new();
        for &address in resolved.iter().flatten() {
            let source = source_address(address).ok();
            match cluster.route(address, port, source == Some(address)) {
                Ok(EgressRoute::External) => {}
                // One published address is enough, because the proxy then connects to none of them.
                Ok(_) if matches!(route, EgressRoute::Published(_)) => {}
                Ok(internal) => route = internal,
                Err(reason) => return Err(ConnectError::Denied(reason)),
            }
            // If the kernel did not answer, the address could belong to this host.
            routable.extend(source.map(|_| address));
        }
        Ok(Self {
            host: host.to_owned(),
            port: port.port(),
            addresses: resolved.map(|_| routable),
            route,
        })
    }

    /// Opens a TCP connection. A connection to an external host uses the forward proxy, if one applies.
    pub(super) async fn connect(self, forward_proxy: &ForwardProxy) -> io::Result<TcpStream> {
        if self.route == EgressRoute::External
            && let Some(stream) = forward_proxy.connect(&self.host, self.port).await?
        {
            return Ok(configure_stream(stream));
        }
        let mut last = io::Error::from(io::ErrorKind::NetworkUnreachable);
        for address in self.addresses? {
            match timeout(CONNECT_TIMEOUT, TcpStream::connect((address, self.port))).await {
                Ok(Ok(stream)) => return Ok(configure_stream(stream)),
                Ok(Err(error)) => last = error,
                Err(_elapsed) => last = io::ErrorKind::TimedOut.into(),
            }
        }
        Err(last)
    }

    /// Sends an echo request to the first address, and waits for the reply. Fails with `PermissionDenied` unless the
    /// host's `net.ipv4.ping_group_range` includes the proxy's group.
    pub(super) async fn ping(self) -> io::Result<()> {
        let address = *self.addresses?.first().ok_or(io::ErrorKind::NetworkUnreachable)?;
        let (domain, protocol) = match address {
            IpAddr::V4(_) => (Domain::IPV4, Protocol::ICMPV4),
            IpAddr::V6(_) => (Domain::IPV6, Protocol::ICMPV6),
        };
        let socket = Socket::new(domain, Type::DGRAM.nonblocking(), Some(protocol))?;
        let socket = tokio::net::UdpSocket::from_std(socket.into())?;
        socket.connect((address, 0)).await?;
        let mut message = EchoRequest::empty_message(address);
        socket.send(&message).await?;
        socket.recv(&mut message).await.map(drop)
    }

    /// Connects a UDP socket. Uses the first address, because UDP does not reveal whether an address is reachable.
    pub(super) async fn connect_udp(self) -> io::Result<tokio::net::UdpSocket> {
        let address = *self.addresses?.first().ok_or(io::ErrorKind::NetworkUnreachable)?;
        let socket = tokio::net::UdpSocket::bind((unspecified_address(address), 0)).await?;
        socket.connect((address, self.port)).await?;
        Ok(socket)
    }
}

/// Enables `TCP_NODELAY` and keepalive, and limits the unsent data.
fn configure_stream(stream: TcpStream) -> TcpStream {
    let _ = budget::limit_unsent_data(&stream); // a failure only allows a larger send buffer
    let _ = stream.set_nodelay(true); // a failure only affects latency
    let _ = rustix::net::sockopt::set_socket_keepalive(&stream, true); // a failure only delays the detection of a dead peer
    stream
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbound::address_book::MAX_ENTRIES;
    use crate::routing_table::{RoutingTable, Services};
    use bulkhead_proto::wire::{DenialReason, ServiceSpec, Upstream};

    fn routes_with_egress(rules: &[&str]) -> TaskRoutes {
        let parse_rule = |text: &&str| {
            text.parse::<EgressDestination>()
                .expect("a valid egress rule")
                .into()
        };
        let spec = ServiceSpec {
            upstreams: vec![Upstream {
                service: "api".into(),
                port: 0,
                alias: String::new(),
            }],
            egress: rules.iter().map(parse_rule).collect(),
            ..Default::default()
        };
        TaskRoutes::new("web", &spec, &Services::new())
    }

    #[test]
    fn virtual_ip_of_an_allowed_external_host_resolves_back_to_its_name() {
        let (known, web) = (
            EgressResolver::default(),
            routes_with_egress(&["a.org:443", "*.b.org:80", "10.1.2.0/24:5432"]),
        );
        let host_for =
            |name: &str, port| known.allowed_host(&web, SocketAddrV4::new(known.address(&web, name)?, port));
        assert_eq!(host_for("a.org", 443).as_deref(), Some("a.org"));
        assert_eq!(host_for("x.b.org", 80).as_deref(), Some("x.b.org"));
        for (name, port) in [
            ("a.org", 80),
            ("x.b.org", 443),
            ("b.org", 80),
            ("c.org", 443),
            ("api", 443),
        ] {
            assert_eq!(host_for(name, port), None, "{name}:{port}");
        }
        let literal = |text: &str| known.allowed_host(&web, text.parse().expect("an address"));
        assert_eq!(literal("10.1.2.7:5432").as_deref(), Some("10.1.2.7"));
        assert_eq!((literal("10.1.2.7:80"), literal("10.1.3.7:5432")), (None, None));
    }

    #[test]
    fn wildcard_egress_rule_does_not_allow_cluster_services_or_internal_addresses() {
        let (known, web) = (EgressResolver::default(), routes_with_egress(&["any"]));
        let api = known.address(&web, "api").expect("a service");
        assert_eq!(known.allowed_host(&web, SocketAddrV4::new(api, 80)), None);
        assert_eq!(
            (known.address(&web, "localhost"), known.address(&web, "10.1.2.3")),
            (None, None)
        );
        let unknown = Ipv4Addr::new(10, 72, 200, 1);
        assert_eq!(known.allowed_host(&web, SocketAddrV4::new(unknown, 80)), None);
        let dns = Ipv4Addr::new(9, 9, 9, 9);
        assert_eq!(
            known.allowed_host(&web, SocketAddrV4::new(dns, 853)).as_deref(),
            Some("9.9.9.9")
        );
    }

    #[test]
    fn egress_resolver_evicts_the_oldest_resolved_names() {
        let (known, web) = (EgressResolver::default(), routes_with_egress(&["*.a.org:80"]));
        let first = known.address(&web, "n0.a.org").expect("known");
        for n in 1..=MAX_ENTRIES {
            assert_eq!(known.address(&web, "n1.a.org"), known.address(&web, "n1.a.org"));
            known.address(&web, &format!("n{n}.a.org")).expect("known");
        }
        assert_eq!(known.allowed_host(&web, SocketAddrV4::new(first, 80)), None);
    }

    #[test]
    fn evicted_address_does_not_pass_to_a_name_with_the_same_hash() {
        let (known, web) = (EgressResolver::default(), routes_with_egress(&["any"]));
        let [victim, attacker] = ["db", "a308094"];
        assert_eq!(
            address::of_name(victim, |_| false),
            address::of_name(attacker, |_| false)
        );
        let cached = known.address(&web, victim).expect("allowed");
        for n in 0..MAX_ENTRIES {
            known.address(&web, &format!("n{n}.a.org")).expect("allowed");
        }
        assert_ne!(known.address(&web, attacker), Some(cached));
        assert_eq!(known.allowed_host(&web, SocketAddrV4::new(cached, 443)), None);
    }

    #[tokio::test]
    async fn name_that_resolves_to_a_loopback_address_is_denied() {
        let cluster = ClusterHostEgressRules {
            table: &RoutingTable::default(),
            service: "web",
            open_ports: Vec::new(),
        };
        let port = HostPort::new(80, false);
        let found = EgressTarget::look_up("localhost", &[]).await;
        let resolved = EgressTarget::new("localhost", port, &cluster, found);
        assert!(
            matches!(resolved, Err(ConnectError::Denied(DenialReason::BlockedAddress))),
            "{resolved:?}"
        );
        let localhost = IpAddr::from(Ipv4Addr::LOCALHOST);
        assert_eq!(source_address(localhost).ok(), Some(localhost));
    }
}
