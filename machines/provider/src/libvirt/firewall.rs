//! The nftables rules that tie each guest to its addresses, and keep it from the host's ports. The caller holds the scope's lock.
//!
//! Without these rules, a guest's link drops all its frames. The rules do not override the host's firewall.

use super::domain::Guest;
use super::link::{self, FILTERED_MARK};
use super::virsh::{run_program, run_with_input};
use crate::scope::ProviderScope;
use crate::{LibvirtConfig, ProviderError};

const DNS_PORT: u16 = 53;
const NTP_PORT: u16 = 123;

pub(super) fn check_installed() -> Result<(), ProviderError> {
    run_program("nft", &["list", "tables"]).map(drop)
}

/// Replaces the rules atomically.
pub(super) fn apply(
    scope: &ProviderScope,
    config: &LibvirtConfig,
    guests: &[Guest],
) -> Result<(), ProviderError> {
    // A chain needs its device, which a guest lacks until its first start after the host's boot.
    let gates = guests.iter().map(|guest| guest.domain.gate());
    let gates = Vec::from_iter(gates.filter(|gate| link::device_exists(gate)));
    let rules = ruleset(&scope.resource_name(), config, guests, &gates);
    run_with_input("nft", &["-f", "-"], &rules).map(drop)
}

pub(super) fn remove(scope: &ProviderScope) -> Result<(), ProviderError> {
    run_program("nft", &[&delete_tables(&scope.resource_name())]).map(drop)
}

/// Returns commands that succeed whether or not the tables exist.
fn delete_tables(name: &str) -> String {
    ["netdev", "bridge", "ip"]
        .map(|family| format!("add table {family} {name}; delete table {family} {name}"))
        .join("; ")
}

fn ruleset(name: &str, config: &LibvirtConfig, guests: &[Guest], gates: &[String]) -> String {
    let gates = gates.iter().map(|gate| {
        format!(
            r#"chain {gate} {{
        type filter hook egress device "{gate}" priority 0
        ether daddr 01:80:c2:00:00:00/44 drop comment "a bridge passes these to the host without its prerouting hook"
        meta mark set {FILTERED_MARK}
    }}"#
        )
    });
    let gates = Vec::from_iter(gates).join("\n    ");
    let set = |element: fn(&Guest) -> String| {
        let mut elements = Vec::from_iter(guests.iter().map(element));
        elements.sort();
        format!("{{ {} }}", elements.join(", "))
    };
    let ports = set(|guest| guest.domain.port());
    let addresses = set(|guest| guest.address.to_string());
    let identities = set(|guest| format!("{} . {} . {}", guest.domain.port(), guest.mac(), guest.address));

    let dns = config.dns_servers().into_iter().map(|server| (server, DNS_PORT));
    let servers = dns.chain(config.ntp.iter().map(|&server| (server, NTP_PORT)));
    let servers = servers.filter(|(server, _)| server.is_ipv4());
    let allowed = servers
        .map(|(server, port)| format!("ip daddr {server} th dport {port}"))
        .chain(
            config
                .host_ports
                .iter()
                .map(|port| format!("fib daddr type local th dport {port}")),
        )
        .map(|destination| format!("meta l4proto {{ tcp, udp }} {destination} accept"));
    let allowed = Vec::from_iter(allowed).join("\n        ");
    let delete_tables = delete_tables(name);
    format!(
        r#"{delete_tables}
table netdev {name} {{
    {gates}
}}
table bridge {name} {{
    chain sources {{
        type filter hook prerouting priority -400
        iifname != {ports} accept
        meta mark set 0
        ether type != {{ ip, arp }} drop
        udp sport 67 udp dport 68 drop comment "a rogue DHCP server"
        iifname . ether saddr . ip saddr {identities} accept
        iifname . ether saddr . arp saddr ip {identities} iifname . arp saddr ether . arp saddr ip {identities} accept
        drop
    }}
}}
table ip {name} {{
    chain host {{
        # After connection tracking, and before the DNAT of Docker's published ports.
        type filter hook prerouting priority -150
        ip saddr != {addresses} accept
        ct direction reply accept
        {allowed}
        fib daddr type {{ local, broadcast, multicast }} drop
        ip daddr 169.254.0.0/16 drop comment "the metadata service of the host's cloud"
    }}
}}
"#
    )
}
