//! The host name of a task, and the other names that it resolves to its own address.

use super::assignment::TaskAssignment;
use super::start::expand_template;
use bulkhead_launcher_protocol::message::DnsResolverSettings;
use bulkhead_proto::{dns, wire};
use bulkhead_proxy::{ServiceRoutes, Services};

/// Returns a task's host name.
pub(super) fn hostname(assignment: &TaskAssignment) -> String {
    match &*assignment.spec.hostname {
        "" => dns::slot_name(&assignment.service_name, assignment.slot),
        template => expand_template(template, assignment),
    }
}

/// Returns the lowercase names that a task resolves to its own address, the canonical one first.
///
/// If the task can reach no other replica, the list includes its service's names. As under Docker Compose, a single
/// replica can therefore listen on the address to which its service name resolves.
pub(super) fn own_names(assignment: &TaskAssignment, services: &Services) -> Vec<String> {
    let (service, spec) = (&assignment.service_name, &assignment.spec);
    let hostname = hostname(assignment);
    let mut names = Vec::from_iter(dns::qualified_name(&hostname, &spec.domainname));
    names.extend([hostname, dns::slot_name(service, assignment.slot)]);
    let routes = services.get(service);
    let has_peers =
        |routes: &ServiceRoutes| routes.reachable_replicas(service) > usize::from(!assignment.is_one_off);
    if !routes.is_some_and(has_peers) {
        names.push(service.clone());
        // In a network, the managers decide which aliases the service has.
        match routes.and_then(|routes| routes.aliases_for(service)) {
            Some(aliases) => names.extend_from_slice(aliases),
            None => names.extend(dns::short_name(spec).map(str::to_owned)),
        }
        // A link or an upstream can give one of these names to another service.
        let others = spec
            .upstreams
            .iter()
            .filter(|upstream| upstream.service != *service);
        let taken: Vec<&String> = others
            .flat_map(|upstream| [&upstream.service, &upstream.alias])
            .collect();
        names.retain(|name| !taken.contains(&name));
    }
    let mut unique = Vec::new();
    for name in names.iter().map(|name| name.to_ascii_lowercase()) {
        if !unique.contains(&name) {
            unique.push(name);
        }
    }
    unique
}

/// Returns the additions to a task's `/etc/hosts` and `/etc/resolv.conf`.
pub(super) fn resolver_settings(assignment: &TaskAssignment, services: &Services) -> DnsResolverSettings {
    let spec = &assignment.spec;
    let qualified_name = dns::qualified_name(&hostname(assignment), &spec.domainname);
    let host_entry = |host: &wire::ExtraHost| {
        let address = match &*host.address {
            dns::HOST_GATEWAY if spec.host_network => "127.0.0.1",
            // In the mesh, `host-gateway` gets no entry. An egress rule gives the host its address.
            address => address,
        };
        Some((host.name.clone(), address.parse().ok()?))
    };
    let mut own_names = own_names(assignment, services);
    own_names.retain(|name| Some(name) != qualified_name.as_ref());
    DnsResolverSettings {
        qualified_name,
        own_names,
        extra_hosts: spec.extra_hosts.iter().filter_map(host_entry).collect(),
        servers: spec.dns.iter().filter_map(|server| server.parse().ok()).collect(),
        search: spec.dns_search.clone(),
        options: spec.dns_options.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::assignments::tests::wire_task;
    use bulkhead_proxy::parse_services;

    fn names_of(hostname: &str, domainname: &str, replicas_in_network: u32) -> String {
        names_of_task(hostname, domainname, replicas_in_network, false)
    }

    fn names_of_task(hostname: &str, domainname: &str, replicas_in_network: u32, is_one_off: bool) -> String {
        let mut assignment =
            TaskAssignment::try_from(wire_task(1, wire::DesiredState::Running)).expect("an assignment");
        assignment.service_name = "shop_db".into();
        assignment.is_one_off = is_one_off;
        assignment.spec = wire::ServiceSpec {
            name: "shop_db".into(),
            stack: "shop".into(),
            hostname: hostname.into(),
            domainname: domainname.into(),
            ..Default::default()
        };
        let own_service = wire::ServiceEndpoints {
            name: "shop_db".into(),
            local_sources: vec!["shop_db".into()],
            aliases: vec![wire::ServiceAliases {
                service: "shop_db".into(),
                names: vec!["db".into(), "ledger".into()],
            }],
            slots: (0..replicas_in_network)
                .map(|key| wire::SlotNames {
                    key,
                    ..Default::default()
                })
                .collect(),
            ..Default::default()
        };
        let services = Vec::from_iter((replicas_in_network > 0).then_some(own_service));
        own_names(
            &assignment,
            &parse_services(&wire::UpstreamServices {
                services,
                ..Default::default()
            }),
        )
        .join(" ")
    }

    #[test]
    fn service_name_resolves_to_localhost_in_a_task_that_cannot_reach_other_replicas() {
        assert_eq!(names_of("", "", 0), "shop-db-1 shop_db db");
        assert_eq!(names_of("", "", 1), "shop-db-1 shop_db db ledger");
        assert_eq!(names_of("", "", 3), "shop-db-1");
    }

    #[test]
    fn one_off_task_leaves_the_service_name_to_the_only_replica() {
        assert_eq!(names_of_task("", "", 1, true), "shop-db-1");
    }

    #[test]
    fn task_with_a_custom_hostname_also_keeps_its_replica_dns_name() {
        assert_eq!(names_of("PG{{.Task.Slot}}", "lan", 3), "pg1.lan pg1 shop-db-1");
    }
}
