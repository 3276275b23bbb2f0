//! The DNS names and settings of a service. Managers, workers and the loader of stack files share these rules, so that
//! the name which other tasks resolve is the host name that the task has.

use std::net::IpAddr;

use crate::egress::{EgressDestination, EgressHost, is_blocked_address};
use crate::limits;
use crate::text::is_alphanumeric_or;
use crate::wire::ServiceSpec;

/// The port of DNS servers.
pub const PORT: u16 = 53;
/// The prefix that turns the name of a service into a name with one address per replica.
pub const TASKS_PREFIX: &str = "tasks.";
/// The address in `extra_hosts` that stands for the host of the task's node, as in Docker.
pub const HOST_GATEWAY: &str = "host-gateway";
/// Maximum length of a DNS name (RFC 1035, section 2.3.4).
const MAX_DNS_NAME_CHARS: usize = 253;

/// Returns whether `text` is a DNS name without a trailing dot. As in Docker, it may contain `_`.
pub fn is_valid_name(text: &str) -> bool {
    let is_label = |label: &str| (1..=limits::MAX_NAME_CHARS).contains(&label.len());
    text.len() <= MAX_DNS_NAME_CHARS && is_alphanumeric_or(text, "._-") && text.split('.').all(is_label)
}

/// Returns the DNS name of one replica, `SERVICE-SLOT`, which is also the default host name of its tasks. The
/// service name is truncated if the result would exceed the 63 characters of a DNS label.
pub fn slot_name(service: &str, slot: u32) -> String {
    let suffix = format!("-{slot}");
    let plain = service.replace('_', "-"); // some applications reject underscores in host names
    let prefix: String = plain
        .chars()
        .take(limits::MAX_NAME_CHARS - suffix.len())
        .collect();
    prefix + &suffix
}

/// Returns the part of the name of `service` that starts each [`slot_name`], however long the slot's number is. Only
/// services with the same prefix can have slots with the same name.
pub fn slot_name_prefix(service: &str) -> String {
    let kept = limits::MAX_NAME_CHARS - "-4294967295".len();
    service.replace('_', "-").chars().take(kept).collect()
}

/// Returns the fully qualified name of a host, or `None` if `domainname` is empty.
pub fn qualified_name(hostname: &str, domainname: &str) -> Option<String> {
    (!domainname.is_empty()).then(|| format!("{hostname}.{domainname}"))
}

/// Returns the name of a service without the prefix of its stack, or `None` if it belongs to no stack.
pub fn short_name(spec: &ServiceSpec) -> Option<&str> {
    spec.name.strip_prefix(&*spec.stack)?.strip_prefix('_')
}

/// Returns the DNS servers that resolve a service's external names instead of the node's servers. Loopback addresses
/// are omitted, because they refer to the task itself.
pub fn external_servers(spec: &ServiceSpec) -> impl Iterator<Item = IpAddr> {
    let servers = spec.dns.iter().filter_map(|text| text.parse::<IpAddr>().ok());
    servers.filter(|server| !server.is_loopback())
}

/// Returns whether a service's egress rules allow it to send queries to a DNS server.
pub fn may_query(spec: &ServiceSpec, server: IpAddr) -> bool {
    let rules = spec
        .egress
        .iter()
        .filter_map(|rule| EgressDestination::try_from(rule).ok());
    let mut on_port = rules.filter(|rule| rule.port == 0 || rule.port == PORT);
    on_port.any(|rule| allows_address(&rule.host, server))
}

/// Returns whether the host of an egress rule covers an external IP address.
pub fn allows_address(host: &EgressHost, address: IpAddr) -> bool {
    let is_covered = match address {
        IpAddr::V4(address) => host.matches_address(address),
        IpAddr::V6(_) => *host == EgressHost::Any,
    };
    is_covered && !is_blocked_address(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_name_is_a_valid_dns_label() {
        assert_eq!(slot_name("shop_db_2", 1), "shop-db-2-1");
        let long = slot_name(&"x".repeat(63), 10_000);
        assert!(is_valid_name(&long) && long.ends_with("x-10000"), "{long}");
    }

    #[test]
    fn name_that_could_add_a_line_to_the_hosts_file_is_invalid() {
        for name in ["db", "My_db-1.example.org"] {
            assert!(is_valid_name(name), "{name}");
        }
        for name in ["", "a b", "a\n10.0.0.1", "a..b", "a.", "#", &"x".repeat(64)] {
            assert!(!is_valid_name(name), "{name}");
        }
    }

    #[test]
    fn dns_server_may_be_queried_only_if_an_egress_rule_allows_its_port_53() {
        for (rule, server, expected) in [
            ("192.0.2.53:53", "192.0.2.53", true),
            ("192.0.2.0/24:53", "192.0.2.53", true),
            ("any", "2001:db8::53", true),
            ("192.0.2.53:443", "192.0.2.53", false),
            ("*.example.com:53", "192.0.2.53", false),
            ("any", "169.254.169.254", false),
        ] {
            let spec = ServiceSpec {
                egress: vec![rule.parse::<EgressDestination>().expect("a valid rule").into()],
                ..Default::default()
            };
            let address = server.parse().expect("an address");
            assert_eq!(may_query(&spec, address), expected, "{rule} {server}");
        }
    }
}
