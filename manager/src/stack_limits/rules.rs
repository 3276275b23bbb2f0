//! The stack limits that are checked for each service separately.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use bulkhead_proto::egress::{EgressDestination, EgressHost};
use bulkhead_proto::limits::MAX_SPEC_LIST_ENTRIES;
use bulkhead_proto::wire::{HostPatterns, PortRange, PortRanges, Sandbox, ServiceSpec, StackLimits};
use bulkhead_proto::{constraint, dns};

use super::usage::LimitedResource;
use super::{StackLimitRule, StackLimitViolation};
use crate::ownership::hosts::added_routes;

/// Maximum number of public IP addresses that a service's egress rules may cover if its stack's limits
/// restrict egress: one /16 network.
const MAX_PUBLIC_ADDRESSES: u64 = 1 << 16;

/// Returns the stack limits that the service `spec` violates on its own, regardless of the stack's other
/// services.
pub(super) fn violations(limits: &StackLimits, spec: &ServiceSpec) -> Vec<StackLimitViolation> {
    let mut violations = Vec::new();
    let mut add = |rule, detail: String| {
        let service = spec.name.clone();
        violations.push(StackLimitViolation {
            service,
            rule,
            detail,
            sufficient_value: None,
        });
    };
    for resource in LimitedResource::ALL {
        if resource.limit(limits).is_some() && resource.per_task(spec).is_none() {
            let key = resource.rule().name();
            add(
                resource.rule(),
                format!("the service has no limit of its own; set deploy.resources.limits.{key}"),
            );
        }
    }
    if spec.host_network
        && limits
            .ports
            .as_ref()
            .is_some_and(|allowed| *allowed != PortRanges::all())
    {
        add(
            StackLimitRule::Ports,
            "the host network lets the service listen on any port".to_owned(),
        );
    }
    if limits.deny_unrestricted_egress {
        for reason in unrestricted_egress(spec) {
            add(StackLimitRule::Egress, reason);
        }
    }
    if limits.sandbox() == Sandbox::Restricted && spec.sandbox() != Sandbox::Restricted {
        let detail = "the service must use the restricted sandbox, which has no capabilities";
        add(StackLimitRule::Sandbox, detail.to_owned());
    }
    if let Some(highest) = limits.max_priority.filter(|highest| spec.priority > *highest) {
        let detail = format!(
            "the service has priority {}, and the highest allowed is {highest}",
            spec.priority
        );
        add(StackLimitRule::MaxPriority, detail);
    }
    for missing in limits
        .constraints
        .iter()
        .filter(|required| !spec.constraints.contains(required))
    {
        add(
            StackLimitRule::Constraint,
            format!(
                "the service does not have the constraint {}",
                constraint::text(missing)
            ),
        );
    }
    if let Some(allowed) = &limits.ports {
        violations.extend(port_violations(allowed, spec));
    }
    violations.extend(
        limits
            .hosts
            .as_ref()
            .and_then(|allowed| host_violation(allowed, spec, None)),
    );
    violations
}

/// Returns a violation if `spec` adds a route to `old` whose host name is not `allowed`.
pub(super) fn host_violation(
    allowed: &HostPatterns,
    spec: &ServiceSpec,
    old: Option<&ServiceSpec>,
) -> Option<StackLimitViolation> {
    let hosts = added_routes(spec, old)
        .into_iter()
        .map(|route| route.host.as_str());
    let denied: BTreeSet<&str> = hosts.filter(|host| !allowed.allows(host)).collect();
    let detail = format!("the stack may not use the host name {}", denied.first()?);
    // `--hosts` replaces the limit, so its value repeats the allowed names.
    let all = Vec::from_iter(allowed.patterns.iter().map(String::as_str).chain(denied));
    Some(StackLimitViolation {
        service: spec.name.clone(),
        rule: StackLimitRule::Hosts,
        sufficient_value: (all.len() <= MAX_SPEC_LIST_ENTRIES).then(|| format!("'{}'", all.join(","))),
        detail,
    })
}

/// Returns a violation for each port that `spec` publishes outside of the `allowed` ranges.
pub(super) fn port_violations(allowed: &PortRanges, spec: &ServiceSpec) -> Vec<StackLimitViolation> {
    let denied = spec.ports.iter().filter(|port| !allowed.contains(port.host));
    // `--ports` replaces the limit, so its value repeats the allowed ranges.
    let added = BTreeSet::from_iter(denied.clone().map(|port| port.host));
    let sufficient_value = (allowed.ranges.len() + added.len() <= MAX_SPEC_LIST_ENTRIES).then(|| {
        let kept = allowed.ranges.iter().map(PortRange::to_string);
        Vec::from_iter(kept.chain(added.iter().map(ToString::to_string))).join(",")
    });
    let violations = denied.map(|port| StackLimitViolation {
        service: spec.name.clone(),
        rule: StackLimitRule::Ports,
        sufficient_value: sufficient_value.clone(),
        detail: format!(
            "the service publishes port {}, and may publish {}",
            port.host,
            format_ranges(&allowed.ranges)
        ),
    });
    violations.collect()
}

/// Returns the settings in a service spec that would let the service bypass its stack's restriction on
/// egress.
fn unrestricted_egress(spec: &ServiceSpec) -> Vec<String> {
    let mut reasons = Vec::new();
    let mut public_networks = BTreeSet::new();
    for rule in spec.egress.iter().flat_map(EgressDestination::try_from) {
        match rule.host {
            // Public DNS services map the subdomains of one domain to every address, so no wildcard is specific.
            EgressHost::Any | EgressHost::Subdomains(_) => {
                reasons.push(format!("the egress rule {rule} does not name specific hosts"));
            }
            EgressHost::Network(address, prefix) if !is_private(address, prefix) => {
                public_networks.insert((address, prefix));
            }
            EgressHost::Network(..) | EgressHost::Name(_) => {}
        }
    }
    let addresses: u64 = public_networks
        .iter()
        .map(|(_, prefix)| 1_u64 << (32 - prefix))
        .sum();
    if addresses > MAX_PUBLIC_ADDRESSES {
        reasons.push(format!(
            "the egress rules cover {addresses} public addresses, but may cover at most {MAX_PUBLIC_ADDRESSES}"
        ));
    }
    if let Some(server) = dns::external_servers(spec)
        .next()
        .filter(|_| !spec.egress.is_empty())
    {
        reasons.push(format!(
            "the DNS server {server} could resolve an allowed name to any address"
        ));
    }
    if spec.host_network {
        reasons.push("egress rules do not apply to the host network".to_owned());
    }
    reasons
}

/// Returns whether a network lies within one of the private ranges of RFC 1918.
fn is_private(address: Ipv4Addr, prefix: u8) -> bool {
    let shortest_prefix = match address.octets() {
        [10, ..] => 8,
        [172, ..] => 12,
        _ => 16,
    };
    address.is_private() && prefix >= shortest_prefix
}

fn format_ranges(ranges: &[PortRange]) -> String {
    let shown = ranges.iter().take(MAX_SPEC_LIST_ENTRIES);
    let shown: Vec<String> = shown.map(PortRange::to_string).collect();
    match ranges.len() {
        0 => "no port".to_owned(),
        count if count > shown.len() => format!("{} and others", shown.join(", ")),
        _ => shown.join(", "),
    }
}
