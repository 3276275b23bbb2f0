//! The filters that tie each guest to its addresses, and keep it from the host's ports. The caller holds the scope's lock.
//!
//! They consist of nftables rules and the filter of each gate. They do not override the host's firewall.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use ipnet::Ipv4Net;

use super::domain::Guest;
use super::gate::{self, FILTERED_MARK, HostAccess, MULTICAST_AND_BROADCAST};
use super::link;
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
    let host = HostAccess {
        addresses: host_addresses()?,
        servers: servers(config),
        ports: config.host_ports.iter().map(|port| port.get()).collect(),
    };
    // A guest has no link until its first start after the host's boot.
    let linked = Vec::from_iter(
        guests
            .iter()
            .filter(|guest| link::device_exists(&guest.domain.gate())),
    );
    let rules = ruleset(&scope.resource_name(), config, guests, &linked);
    run_with_input("nft", &["-f", "-"], &rules)?;
    for guest in linked {
        link::set_filter(
            &guest.domain,
            &gate::compile_filter(guest.mac_octets(), guest.address, &host),
        )?;
    }
    Ok(())
}

pub(super) fn remove(scope: &ProviderScope) -> Result<(), ProviderError> {
    run_program("nft", &[&delete_tables(&scope.resource_name())]).map(drop)
}

/// Returns commands that succeed whether or not the tables exist.
fn delete_tables(name: &str) -> String {
    ["netdev", "ip"]
        .map(|family| format!("add table {family} {name}; delete table {family} {name}"))
        .join("; ")
}

/// Returns the destinations that the host delivers to itself, including its broadcast addresses.
fn host_addresses() -> Result<Vec<Ipv4Net>, ProviderError> {
    let routes = run_program("ip", &["-4", "route", "show", "table", "local"])?;
    let destinations = routes.lines().filter_map(|route| {
        let destination = route.split_whitespace().nth(1)?;
        let address = destination.parse::<Ipv4Addr>().map(Ipv4Net::from);
        address.or_else(|_| destination.parse::<Ipv4Net>()).ok()
    });
    Ok(destinations.collect())
}

fn servers(config: &LibvirtConfig) -> Vec<SocketAddrV4> {
    let dns = config.dns_servers().into_iter().map(|server| (server, DNS_PORT));
    dns.chain(config.ntp.iter().map(|&server| (server, NTP_PORT)))
        .filter_map(|(server, port)| match server {
            IpAddr::V4(server) => Some(SocketAddrV4::new(server, port)),
            IpAddr::V6(_) => None,
        })
        .collect()
}

fn ruleset(name: &str, config: &LibvirtConfig, guests: &[Guest], linked: &[&Guest]) -> String {
    let marks = linked.iter().map(|guest| {
        let (gate, port) = (guest.domain.gate(), guest.domain.port());
        format!(
            r#"chain {gate} {{ type filter hook egress device "{gate}" priority 0; meta mark set {FILTERED_MARK}; }}
    chain {port} {{ type filter hook ingress device "{port}" priority 0; meta mark set 0; }}"#
        )
    });
    let marks = Vec::from_iter(marks).join("\n    ");
    let addresses = Vec::from_iter(guests.iter().map(|guest| guest.address.to_string())).join(", ");
    // libvirt does not restore its own rule after a flush.
    let subnet = config.subnet;
    let nat = match config.bridge {
        Some(_) => String::new(),
        None => format!(
            "chain outbound {{
        type nat hook postrouting priority 110
        ip saddr {{ {addresses} }} ip daddr != {subnet} ip daddr != {MULTICAST_AND_BROADCAST} masquerade
    }}"
        ),
    };
    let allowed = servers(config)
        .into_iter()
        .map(|server| format!("ip daddr {} th dport {}", server.ip(), server.port()))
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
    {marks}
}}
table ip {name} {{
    chain host {{
        # After connection tracking, and before the DNAT of Docker's published ports.
        type filter hook prerouting priority -150
        ip saddr != {{ {addresses} }} accept
        ct direction reply accept
        {allowed}
        fib daddr type local tcp flags & ack == ack accept comment "connections are not tracked after a flush"
        fib daddr type {{ local, broadcast, multicast }} drop
        ip daddr 169.254.0.0/16 drop comment "the metadata service of the host's cloud"
    }}
    {nat}
}}
"#
    )
}
