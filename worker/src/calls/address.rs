//! The virtual addresses of tasks and services, all in 10.64.0.0/12. They have a meaning only inside a task's
//! own network. Each address is computed from its owner, so nobody has to allocate them.

use bulkhead_launcher::twin;
use bulkhead_proto::TaskId;
use bulkhead_proto::egress::TASKS as TASKS_AND_SERVICES;
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// Where programs ask for names.
pub(crate) const NAMES: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 1);
/// The first address of tasks, and of services.
const TASKS: u32 = u32::from_be_bytes([10, 64, 0, 2]);
const SERVICES: u32 = u32::from_be_bytes([10, 72, 0, 1]);
/// How many there are of each, but for the first and last few.
const PLACES: u32 = (1 << 19) - 8;

/// A task's own address. Others see it as the caller's; two tasks may share one.
pub(crate) fn of_task(task: TaskId) -> Ipv4Addr {
    Ipv4Addr::from_bits(TASKS + place(task.as_bytes()))
}

/// The address of a name that a task calls. Nearly always a name has the same one everywhere; no two have one in one task.
pub(crate) fn of_name(name: &str, is_taken: impl Fn(Ipv4Addr) -> bool) -> Ipv4Addr {
    let first = place(name.as_bytes());
    let mut all = (first..PLACES)
        .chain(0..first)
        .map(|at| Ipv4Addr::from_bits(SERVICES + at));
    all.find(|at| !is_taken(*at))
        .expect("a task knows far fewer names")
}

/// The addresses of the names that one task knows from the beginning.
pub(crate) fn of_names<'a>(names: impl Iterator<Item = &'a str>) -> BTreeMap<String, Ipv4Addr> {
    let mut taken = BTreeSet::new();
    let names: BTreeSet<&str> = names.collect();
    let addresses = names.into_iter().map(|name| {
        let at = of_name(name, |at| taken.contains(&at));
        taken.insert(at);
        (name.to_owned(), at)
    });
    addresses.collect()
}

/// The address of a client outside of the cluster as a task sees it. One that could be a task's or a service's is not shown, nor localhost's,
/// since programs go by them: a database may ask whoever comes from there for no password.
pub(crate) fn of_client(client: IpAddr) -> Option<IpAddr> {
    let client = client.to_canonical();
    let is_shown = match client {
        IpAddr::V4(client) => client != Ipv4Addr::LOCALHOST && !TASKS_AND_SERVICES.has_address(client),
        // An address for one link means nothing on another.
        IpAddr::V6(address) => {
            !address.is_loopback() && !address.is_unicast_link_local() && twin::meant(client).is_none()
        }
    };
    // Whoever binds to no address comes from localhost.
    (is_shown && !client.is_unspecified()).then_some(client)
}

/// What a program called: an address of its network, or the twin of one.
pub(crate) fn called(place: SocketAddr) -> Option<SocketAddrV4> {
    Some(SocketAddrV4::new(twin::meant(place.ip())?, place.port()))
}

fn place(of: &[u8]) -> u32 {
    let digest = Sha256::digest(of);
    u32::from_be_bytes(*digest.first_chunk().expect("32 bytes begin with 4")) % PLACES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_have_their_own_addresses_and_keep_them() {
        let names: Vec<String> = (0..5_000).map(|n| format!("s{n}")).collect();
        let all = of_names(names.iter().map(String::as_str));
        let different: BTreeSet<_> = all.values().collect();
        assert_eq!(different.len(), names.len());
        assert_eq!(of_names(["s1"].into_iter())["s1"], all["s1"]);
        let shown = |text: &str| of_client(text.parse().expect("an address")).map(|it| it.to_string());
        assert_eq!(shown("::ffff:203.0.113.5").as_deref(), Some("203.0.113.5"));
        assert_eq!(shown("2001:db8::1").as_deref(), Some("2001:db8::1"));
        for hidden in [
            "10.79.1.1",
            "::1",
            "::",
            "fe80::1",
            "fd62:756c:6b68::a48:9",
            "127.0.0.1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
        ] {
            assert_eq!(shown(hidden), None, "{hidden}");
        }
        let own = of_task(TaskId::from_bytes([1; 16])).octets();
        assert!((own[0], own[1] & 0xf8) == (10, 64) && all.values().all(|it| it.octets()[1] & 0xf8 == 72));
    }
}
