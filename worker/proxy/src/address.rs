//! Virtual addresses, all in 10.64.0.0/12. They are only meaningful inside a task's network namespace.
//!
//! The managers lease the lower half to services and their slots. The upper half has the local addresses, which each task's
//! proxy gives to the other names of that task.

use bulkhead_launcher_protocol::ipv6;
use bulkhead_proto::TaskId;
use bulkhead_proto::egress::SERVICE_NETWORK as TASKS_AND_SERVICES;
use bulkhead_proto::slot::{ADDRESS_COUNT, ReplicaSlotKey};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

/// Address of the DNS server. It is the address of Docker's embedded DNS server, which configuration files often name.
pub const DNS_SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The first address of the services and slots, and the first local address. Both ranges have [`ADDRESS_COUNT`] addresses.
const FIRST_SLOT_ADDRESS: u32 = u32::from_be_bytes([10, 64, 0, 2]);
const FIRST_LOCAL_ADDRESS: u32 = u32::from_be_bytes([10, 72, 0, 1]);

/// Returns a task's virtual IP address, which stays the same for all tasks of one replica. The services that
/// the task connects to see it as the source address.
pub fn of_task(task: TaskId) -> Ipv4Addr {
    of_slot(ReplicaSlotKey::of_task(task))
}

/// Returns the virtual IP address of a slot (replica position), or of a service.
pub(crate) fn of_slot(key: ReplicaSlotKey) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST_SLOT_ADDRESS + key.offset())
}

/// Returns the first free local address from the position `*next` on, and advances the position past it.
pub(crate) fn next_local(next: &mut u32, is_taken: impl Fn(Ipv4Addr) -> bool) -> Ipv4Addr {
    let at = |offset: u32| Ipv4Addr::from_bits(FIRST_LOCAL_ADDRESS + offset);
    let first = *next % ADDRESS_COUNT;
    let mut offsets = (first..ADDRESS_COUNT).chain(0..first);
    let offset = offsets
        .find(|offset| !is_taken(at(*offset)))
        .expect("a task has far fewer names than there are addresses");
    *next = offset + 1;
    at(offset)
}

/// Returns a free local address for a DNS name. The search starts at the name's hash, so that a new proxy, also one of
/// release 0.1, finds the same address.
pub(crate) fn of_name(name: &str, is_taken: impl Fn(Ipv4Addr) -> bool) -> Ipv4Addr {
    next_local(&mut hash(name.as_bytes()), is_taken)
}

/// Assigns different local addresses to a set of DNS names. The result depends only on the set.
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

/// Returns the source address that a task sees for an external client, or `None` if it must be hidden. Task,
/// service and localhost addresses are hidden because applications trust them: a database may not require a
/// password from them.
pub(crate) fn of_client(client: IpAddr) -> Option<IpAddr> {
    let client = client.to_canonical();
    let is_shown = match client {
        IpAddr::V4(client) => {
            ![Ipv4Addr::LOCALHOST, DNS_SERVER].contains(&client)
                && !TASKS_AND_SERVICES.matches_address(client)
                && !client.is_broadcast()
        }
        // A link-local address is meaningless on another link.
        IpAddr::V6(address) => {
            !address.is_loopback() && !address.is_unicast_link_local() && ipv6::to_ipv4(client).is_none()
        }
    };
    // A socket bound to the unspecified, the broadcast or a multicast address would connect from localhost.
    (is_shown && !client.is_unspecified() && !client.is_multicast()).then_some(client)
}

/// Returns the IPv4 destination of a task's connection. An IPv6 address is mapped to its IPv4 counterpart.
pub(crate) fn ipv4_destination(destination: SocketAddr) -> Option<SocketAddrV4> {
    Some(SocketAddrV4::new(
        ipv6::to_ipv4(destination.ip())?,
        destination.port(),
    ))
}

fn hash(key: &[u8]) -> u32 {
    let digest = Sha256::digest(key);
    u32::from_be_bytes(
        *digest
            .first_chunk()
            .expect("a SHA-256 digest has at least 4 bytes"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_of_names_are_unique_and_stable() {
        let names: Vec<String> = (0..5_000).map(|n| format!("s{n}")).collect();
        let all = of_names(names.iter().map(String::as_str));
        let different: BTreeSet<_> = all.values().collect();
        assert_eq!(different.len(), names.len());
        assert_eq!(of_names(["s1"].into_iter())["s1"], all["s1"]);
        let source_for =
            |text: &str| of_client(text.parse().expect("an address")).map(|address| address.to_string());
        assert_eq!(source_for("::ffff:203.0.113.5").as_deref(), Some("203.0.113.5"));
        assert_eq!(source_for("2001:db8::1").as_deref(), Some("2001:db8::1"));
        for hidden in [
            "10.79.1.1",
            "::1",
            "::",
            "fe80::1",
            "fd62:756c:6b68::a48:9",
            "127.0.0.1",
            "::ffff:127.0.0.1",
            "0.0.0.0",
            "224.0.0.1",
            "::ffff:239.1.2.3",
            "255.255.255.255",
        ] {
            assert_eq!(source_for(hidden), None, "{hidden}");
        }
        let task_octets = of_task(TaskId::from_bytes([1; 16])).octets();
        assert!(
            (task_octets[0], task_octets[1] & 0xf8) == (10, 64)
                && all.values().all(|address| address.octets()[1] & 0xf8 == 72)
        );
    }
}
