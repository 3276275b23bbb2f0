//! Validates a service's ports, networks, upstreams, policy and egress.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{FieldValidator, MAX_LIST_ENTRIES, quoted, with_field_paths};
use crate::egress::EgressDestination;
use crate::text::printable;
use crate::wire::{self, ServiceSpec};
use crate::{limits, policy};

impl FieldValidator {
    pub(super) fn check_host_network(&mut self, spec: &ServiceSpec) {
        let uses_cluster_network = !spec.ports.is_empty()
            || !spec.ingress.is_empty()
            || !spec.upstreams.is_empty()
            || !spec.allow_from.is_empty()
            || !spec.networks.is_empty()
            || !spec.egress.is_empty()
            || spec.policy.is_some()
            || spec.workload_api
            || spec.cluster_api;
        if spec.host_network && uses_cluster_network {
            let problem = "a service on the host network cannot use the cluster network";
            let hint = "remove ports, routes, networks, upstreams, egress and certificates: its tasks listen and connect \
             like host processes";
            self.add("host_network", problem, hint);
        }
    }

    pub(super) fn check_ports(&mut self, ports: &[wire::PublishedPort]) {
        for (number, (field, port)) in self.checked_entries("ports", ports, MAX_LIST_ENTRIES).enumerate() {
            for (side, value, lowest) in [("host", port.host, 0), ("target", port.target, 1)] {
                if !(lowest..=u16::MAX.into()).contains(&value) {
                    let problem = format!("{value} is not a port");
                    self.add(&format!("{field}.{side}"), problem, "use 1 to 65535");
                }
            }
            if port
                .host_range
                .is_some_and(|range| !range.is_valid() || !port.is_assigned())
            {
                let hint = "specify either a host port, or a range within 1 to 65535";
                self.add(&format!("{field}.host_range"), "not a range to choose from", hint);
            }
            self.check_enum::<wire::PublishMode>(&format!("{field}.mode"), port.mode);
            let is_canonical = |at: IpAddr| port.clone().with_listen_address(at) == *port;
            if !port.listen_address().is_none_or(is_canonical) || !matches!(port.address_v6.len(), 0 | 16) {
                let hint = "specify one IPv4 or IPv6 address";
                self.add(&format!("{field}.address"), "not a single IP address", hint);
            }
            if ports[..number].iter().any(|earlier| earlier.overlaps(port)) {
                let problem = match port.host {
                    0 => format!(
                        "target port {} is published twice without a host port",
                        port.target
                    ),
                    _ => format!("host port {} is published twice", port.on_host()),
                };
                self.add(&format!("{field}.host"), problem, "publish each host port once");
            }
        }
    }

    /// Checks the service's upstreams and allowed clients. Those services need not exist yet.
    pub(super) fn check_upstreams(&mut self, spec: &ServiceSpec) {
        let called: Vec<_> = spec.upstreams.iter().map(|upstream| &*upstream.service).collect();
        for (field, entry) in with_field_paths("allow_from", &spec.allow_from, MAX_LIST_ENTRIES) {
            if let Err(error) = policy::parse_client(entry) {
                self.add(
                    &field,
                    error.to_string(),
                    "write SERVICE or SERVICE:PORT, like web:5432",
                );
            }
        }
        for (field, names) in [
            ("upstreams", called),
            (
                "allow_from",
                spec.allow_from
                    .iter()
                    .map(|entry| policy::client_name(entry))
                    .collect(),
            ),
        ] {
            for (field, name) in self.checked_entries(field, &names, MAX_LIST_ENTRIES) {
                self.check_name(&field, name);
            }
        }
        let mut known = BTreeSet::new();
        for (field, call) in with_field_paths("upstreams", &spec.upstreams, MAX_LIST_ENTRIES) {
            self.at_most(&field, call.port, u16::MAX.into());
            self.check_unique(
                known.insert((&call.service, call.port, &call.alias)),
                &field,
                &call.service,
            );
            if !call.alias.is_empty() {
                self.check_alias(&field, &call.alias);
            }
            let conflicts = |other: &wire::Upstream| {
                other.service == call.alias || (other.alias == call.alias && other.service != call.service)
            };
            if !call.alias.is_empty() && spec.upstreams.iter().any(conflicts) {
                let problem = format!("{} would refer to two services", quoted(&call.alias));
                self.add(&field, problem, "choose another alias");
            }
        }
    }

    /// Checks the service's stack, networks and dependencies.
    pub(super) fn check_networks(&mut self, spec: &ServiceSpec) {
        if !spec.stack.is_empty() && !spec.name.starts_with(&format!("{}_", spec.stack)) {
            let problem = format!("the service name does not start with {}_", printable(&spec.stack));
            self.add("stack", problem, "change the service through its stack file");
        }
        let mut known = BTreeSet::new();
        for (field, network) in with_field_paths("networks", &spec.networks, MAX_LIST_ENTRIES) {
            if let Err(error) = crate::selector::validate_network_name(&network.name) {
                self.add(&field, error.to_string(), error.hint());
            }
            self.check_unique(known.insert(&network.name), &field, &network.name);
            for alias in &network.aliases {
                self.check_alias(&field, alias);
            }
        }
        for (field, dependency) in with_field_paths("depends_on", &spec.depends_on, MAX_LIST_ENTRIES) {
            self.check_name(&field, &dependency.service);
        }
        self.check_len("networks", &spec.networks, MAX_LIST_ENTRIES);
        let aliases = spec.networks.iter().map(|network| network.aliases.len());
        self.at_most("networks: aliases", aliases.sum(), MAX_LIST_ENTRIES);
        self.check_len("depends_on", &spec.depends_on, MAX_LIST_ENTRIES);
    }

    pub(super) fn check_policy(&mut self, spec: &ServiceSpec) {
        let permissions = spec.policy.as_ref().map_or(&[][..], |rules| &rules.permissions);
        for (field, permission) in
            self.checked_entries("policy.permissions", permissions, limits::MAX_PERMISSIONS)
        {
            let checked =
                policy::check_in_policy(&permission.method, &permission.resource, permissions.len());
            if let Err(error) = checked.and(policy::check_port(&permission.method, permission.port)) {
                self.add(&field, error.to_string(), error.hint());
            }
            let allow = format!("{field}.allow");
            self.check_len(&allow, &permission.allow, MAX_LIST_ENTRIES);
            for name in permission
                .allow
                .iter()
                .filter(|client| *client != policy::EXTERNAL_CLIENT)
            {
                self.check_name(&allow, name);
            }
        }
    }

    pub(super) fn check_egress(&mut self, spec: &ServiceSpec) {
        for (number, (field, destination)) in self
            .checked_entries("egress", &spec.egress, MAX_LIST_ENTRIES)
            .enumerate()
        {
            let has_same_name = |upstream: &wire::Upstream| {
                upstream.service == destination.host || upstream.alias == destination.host
            };
            if let Err(error) = EgressDestination::try_from(destination) {
                self.add(&field, error.to_string(), error.hint());
            } else if spec.egress[..number].contains(destination) || spec.upstreams.iter().any(has_same_name)
            {
                let hint =
                    "remove the duplicate; an upstream service and an egress host cannot have the same name";
                self.add(
                    &field,
                    format!("{} is listed twice", quoted(&destination.host)),
                    hint,
                );
            }
        }
    }
}
