//! Calls from a task to hosts outside of the cluster, by name or by address. The node resolves a name anew for each connection.
//!
//! Each name gets an address in the task's own network, so the address that a program connects to tells which name it meant. The egress rule
//! applies to the name, whatever it resolves to; a name that resolves to a node of the cluster is refused.

use super::address;
use super::table::Party;
use super::way_out::WayOut;
use crate::lock;
use bulkhead_proto::egress::{self, Egress, Host};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Names that one task has asked for, besides those that its service names. Of more the oldest are forgotten; a program connects soon after
/// it asked.
const LEARNED: usize = 4_096;
/// One address. A name may have several.
const CONNECT: Duration = Duration::from_secs(3);

/// What one task has asked for, besides what its service names.
#[derive(Debug, Default)]
pub(super) struct Outside(Mutex<Learned>);

/// Names by the addresses that the task knows them by.
#[derive(Debug, Default)]
struct Learned {
    names: BTreeMap<Ipv4Addr, String>,
    oldest_first: VecDeque<Ipv4Addr>,
}

impl Outside {
    /// The address of a name in small letters: of a service that the task calls, or of a place outside that it may call.
    pub(super) fn address(&self, party: &Party, name: &str) -> Option<Ipv4Addr> {
        if let Some(known) = party.names.get(name) {
            return Some(*known);
        }
        let may = party.egress.iter().any(|it| it.host.has_name(name));
        if !may || !matches!(name.parse(), Ok(Host::Name(_))) {
            return None;
        }
        let mut learned = lock(&self.0);
        let of_another = |at: Ipv4Addr| {
            let known = learned.names.get(&at).is_some_and(|it| it != name);
            known || party.name_at(at).is_some()
        };
        let at = address::of_name(name, of_another);
        if learned.names.insert(at, name.to_owned()).is_none() {
            learned.oldest_first.push_back(at);
        }
        if learned.names.len() > LEARNED
            && let Some(oldest) = learned.oldest_first.pop_front()
        {
            learned.names.remove(&oldest);
        }
        Some(at)
    }

    /// The name that was given this address in the task.
    pub(super) fn name(&self, party: &Party, at: Ipv4Addr) -> Option<String> {
        let known = party.name_at(at).cloned();
        known.or_else(|| lock(&self.0).names.get(&at).cloned())
    }

    /// The name or address outside that the task means, where it may call that.
    pub(super) fn host(&self, party: &Party, to: SocketAddrV4) -> Option<String> {
        let name = self.name(party, *to.ip());
        let on_port = |it: &&Egress| it.port == 0 || it.port == to.port();
        let mut places = party.egress.iter().filter(on_port);
        match name {
            // A service is none outside, whatever else has its name there.
            Some(name) if party.call_of(&name).is_some() => None,
            Some(name) => places.any(|it| it.host.has_name(&name)).then_some(name),
            None if egress::TASKS.has_address(*to.ip()) => None,
            None => places
                .any(|it| it.host.has_address(*to.ip()))
                .then(|| to.ip().to_string()),
        }
    }
}

/// Connects to a name or address outside of the cluster, and to none of its `nodes`.
pub(super) async fn connect(
    host: &str,
    port: u16,
    nodes: &BTreeSet<IpAddr>,
    way: &WayOut,
) -> io::Result<TcpStream> {
    let found = addresses(host, port, nodes).await;
    // A name that only the company's proxy knows is for that to look up; one that leads inwards is refused here.
    let is_inward = |error: &io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    if !found.as_ref().is_err_and(is_inward)
        && let Some(stream) = way.connect(host, port).await?
    {
        return Ok(lively(stream));
    }
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    for address in found? {
        match timeout(CONNECT, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(lively(stream)),
            Ok(Err(error)) => last = error,
            Err(_elapsed) => last = io::ErrorKind::TimedOut.into(),
        }
    }
    Err(last)
}

/// A connection without delays, whose dead end is found.
fn lively(stream: TcpStream) -> TcpStream {
    let _ = stream.set_nodelay(true); // a failure costs speed only
    let _ = rustix::net::sockopt::set_socket_keepalive(&stream, true); // a dead end is found later
    stream
}

/// A socket for datagrams to such a place. Of several addresses it is the first: nothing says whether one answers.
pub(super) async fn exchange(
    host: &str,
    port: u16,
    nodes: &BTreeSet<IpAddr>,
) -> io::Result<tokio::net::UdpSocket> {
    let address = addresses(host, port, nodes).await?[0];
    let socket = tokio::net::UdpSocket::bind((any(address), 0)).await?;
    socket.connect(address).await?;
    Ok(socket)
}

/// What a name leads to outside of the cluster: one address at least. One that leads inwards as well is refused whole.
async fn addresses(host: &str, port: u16, nodes: &BTreeSet<IpAddr>) -> io::Result<Vec<SocketAddr>> {
    let found = bulkhead_identity::resolve(&format!("{host}:{port}")).await;
    let found = found.map_err(io::Error::other)?;
    let is_inward = |address: &SocketAddr| {
        let ip = address.ip().to_canonical();
        egress::is_inward(ip) || nodes.contains(&ip) || is_own(*address)
    };
    let is_outside = !found.is_empty() && !found.iter().any(is_inward);
    let why = "the name does not resolve to an address outside of the cluster";
    let refused = || io::Error::new(io::ErrorKind::PermissionDenied, why);
    is_outside.then_some(found).ok_or_else(refused)
}

fn any(like: SocketAddr) -> IpAddr {
    match like {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    }
}

/// Whether this machine has the address itself: then it would send from there. Nothing is sent to find out.
fn is_own(address: SocketAddr) -> bool {
    let from = UdpSocket::bind((any(address), 0)).and_then(|socket| {
        socket.connect(address)?;
        socket.local_addr()
    });
    from.map_or(true, |from| from.ip() == address.ip()) // where that cannot be told, it may be
}

#[cfg(test)]
mod tests {
    use super::super::table::Services;
    use super::*;
    use bulkhead_proto::wire::{Call, ServiceSpec};

    fn party(places: &[&str]) -> Party {
        let place = |text: &&str| text.parse::<Egress>().expect("a place").into();
        let spec = ServiceSpec {
            calls: vec![Call {
                service: "api".into(),
                port: 0,
                alias: String::new(),
            }],
            egress: places.iter().map(place).collect(),
            ..Default::default()
        };
        Party::new("web", &spec, &Services::new())
    }

    #[test]
    fn a_name_is_called_by_the_address_that_was_given_for_it() {
        let (known, web) = (
            Outside::default(),
            party(&["a.org:443", "*.b.org:80", "10.1.2.0/24:5432"]),
        );
        let called = |name: &str, port| known.host(&web, SocketAddrV4::new(known.address(&web, name)?, port));
        assert_eq!(called("a.org", 443).as_deref(), Some("a.org"));
        assert_eq!(called("x.b.org", 80).as_deref(), Some("x.b.org"));
        for (name, port) in [
            ("a.org", 80),
            ("x.b.org", 443),
            ("b.org", 80),
            ("c.org", 443),
            ("api", 443),
        ] {
            assert_eq!(called(name, port), None, "{name}:{port}");
        }
        let literal = |text: &str| known.host(&web, text.parse().expect("an address"));
        assert_eq!(literal("10.1.2.7:5432").as_deref(), Some("10.1.2.7"));
        assert_eq!((literal("10.1.2.7:80"), literal("10.1.3.7:5432")), (None, None));
    }

    #[test]
    fn everything_outside_is_no_service_and_nobody_inside() {
        let (known, web) = (Outside::default(), party(&["any"]));
        let api = known.address(&web, "api").expect("a service");
        assert_eq!(known.host(&web, SocketAddrV4::new(api, 80)), None);
        assert_eq!(
            (known.address(&web, "localhost"), known.address(&web, "10.1.2.3")),
            (None, None)
        );
        let unknown = Ipv4Addr::new(10, 72, 200, 1);
        assert_eq!(known.host(&web, SocketAddrV4::new(unknown, 80)), None);
        let dns = Ipv4Addr::new(9, 9, 9, 9);
        assert_eq!(
            known.host(&web, SocketAddrV4::new(dns, 853)).as_deref(),
            Some("9.9.9.9")
        );
    }

    #[test]
    fn of_many_names_the_oldest_are_forgotten() {
        let (known, web) = (Outside::default(), party(&["*.a.org:80"]));
        let first = known.address(&web, "n0.a.org").expect("known");
        for n in 1..=LEARNED {
            assert_eq!(known.address(&web, "n1.a.org"), known.address(&web, "n1.a.org"));
            known.address(&web, &format!("n{n}.a.org")).expect("known");
        }
        assert_eq!(known.host(&web, SocketAddrV4::new(first, 80)), None);
        let learned = lock(&known.0);
        assert_eq!(
            (learned.names.len(), learned.oldest_first.len()),
            (LEARNED, LEARNED)
        );
    }

    #[tokio::test]
    async fn what_leads_to_a_node_is_not_called() {
        let own = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = own.local_addr().expect("an address").port();
        let way = WayOut::new(Some(&format!("127.0.0.1:{port}")), None);
        let refused = connect("localhost", port, &BTreeSet::new(), &way)
            .await
            .expect_err("inward");
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
        let node: IpAddr = [192, 0, 2, 1].into();
        let refused = connect("192.0.2.1", 80, &[node].into(), &way)
            .await
            .expect_err("a node");
        assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
        assert!(is_own("127.0.0.1:80".parse().expect("an address")));
    }
}
