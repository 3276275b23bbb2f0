//! Checks egress rules against the cluster's state, and explains how to allow traffic that was denied.

use std::collections::BTreeSet;

use bulkhead_proto::Code;
use bulkhead_proto::egress::{EgressDestination, EgressError, EgressHost, OWN_HOST};
use bulkhead_proto::grant::{covers_egress, host_port_command};
use bulkhead_proto::policy::share_network;
use bulkhead_proto::wire::{DenialReason, Grant, Node, PublishedPort, Service, ServiceSpec, TrafficStats};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::object::current_spec;
use crate::workers::endpoints::check_upstream;
use crate::workers::published::host_address;

const BLOCKED_HINT: &str = "no rule can allow loopback, link-local, multicast or cloud metadata addresses";

/// Returns the numbers of the ports that these services publish to other hosts.
pub(crate) fn published_ports<'a>(specs: impl IntoIterator<Item = &'a ServiceSpec>) -> BTreeSet<u32> {
    let is_public = |port: &&PublishedPort| {
        port.host != 0 && port.listen_address().is_none_or(|address| !address.is_loopback())
    };
    let ports = specs.into_iter().flat_map(|spec| &spec.ports);
    ports.filter(is_public).map(|port| port.host).collect()
}

/// Rejects a new egress rule for a port on a cluster host that is neither published by a service nor opened
/// by an administrator's grant, because every connection would be denied. `stack_ports` are the ports that
/// the same request publishes.
pub(crate) fn check(
    state: &State,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
    stack_ports: &BTreeSet<u32>,
) -> Result<(), Status> {
    let Some((rule, command)) = missing_grants(state, spec, current, stack_ports)
        .into_iter()
        .next()
    else {
        return Ok(());
    };
    Err(Code::Denied.to_status(
        format!(
            "service {} has an egress rule for {rule}, a port on a cluster host that no administrator has granted",
            spec.name
        ),
        format!("remove the rule, or grant the port: `{command}`"),
    ))
}

/// Returns each egress rule that targets a cluster host's port without a grant, with the CLI command that
/// creates the grant.
pub(crate) fn missing_grants(
    state: &State,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
    stack_ports: &BTreeSet<u32>,
) -> Vec<(EgressDestination, String)> {
    let mut missing = Vec::new();
    let new_rules = spec
        .egress
        .iter()
        .filter(|rule| current.is_none_or(|old| !old.egress.contains(rule)));
    for rule in new_rules.filter_map(|rule| EgressDestination::try_from(rule).ok()) {
        // A worker or standby chooses its own name, so it could take that of an external host to block deployments.
        let is_verified =
            |node: &&Node| node.role().is_raft_member() || !matches!(rule.host, EgressHost::Name(_));
        let node = node_at(state, &rule.host).filter(is_verified);
        if node.is_none() && rule.host != EgressHost::Name(OWN_HOST.into()) {
            continue;
        }
        let port = u32::from(rule.port);
        let specs = state
            .unrestricted()
            .services()
            .filter_map(current_spec)
            .chain([spec]);
        if stack_ports.contains(&port)
            || published_ports(specs).contains(&port)
            || is_granted(state, spec, port, node)
        {
            continue;
        }
        missing.push((rule, host_port_command(spec, port, node.map(|node| &*node.name))));
    }
    missing
}

/// Returns the node that `host` names, by its address or by its name.
fn node_at<'a>(state: &'a State, host: &EgressHost) -> Option<&'a Node> {
    state.nodes().find(|node| match host {
        EgressHost::Network(address, 32) => host_address(node) == Some((*address).into()),
        EgressHost::Name(name) => node.name.eq_ignore_ascii_case(name),
        EgressHost::Any | EgressHost::Subdomains(_) | EgressHost::Network(..) => false,
    })
}

/// Returns whether a grant lets the service reach `port` on the host of `node`. If the node is unknown, a grant for
/// any node counts.
fn is_granted(state: &State, spec: &ServiceSpec, port: u32, node: Option<&Node>) -> bool {
    state.unrestricted().all::<Grant>().any(|grant| {
        let is_for = |node: &Node| {
            let granted = state.by_id::<Node>(&grant.node_id);
            grant.node_id.is_empty()
                || granted.is_some_and(|granted| host_address(granted) == host_address(node))
        };
        grant.host_port == port && covers_egress(grant, spec) && node.is_none_or(is_for)
    })
}

/// Returns a hint that tells the administrator how to allow a service's denied connections or DNS queries. Returns
/// `None` if the service's spec already allows them, and for requests that an HTTP policy denied.
pub(crate) fn denial_hint(state: &State, stats: &TrafficStats) -> Option<String> {
    let is_http_request = stats.request.contains(' ');
    // Under a rule such as `any`, the name of a service on another network is looked up outside, and is not found.
    let is_failed_lookup = stats.port == 0 && stats.failed > 0;
    if (stats.denied == 0 && !is_failed_lookup) || is_http_request {
        return None;
    }
    let spec = current_spec(state.named::<Service>(&stats.source)?)?;
    if let Some(upstream) = service_named(state, spec, &stats.destination) {
        return upstream_hint(state, spec, upstream, stats.port);
    }
    if spec
        .upstreams
        .iter()
        .any(|upstream| upstream.service == stats.destination)
    {
        return Some("there is no such service".into());
    }
    if stats.denied == 0 {
        return None;
    }
    // A task chooses the name, so only a valid host may become part of a command.
    let host = match stats.destination.parse::<EgressHost>() {
        Ok(host) => host,
        Err(EgressError::Blocked(_)) => return Some(BLOCKED_HINT.into()),
        Err(EgressError::Host(_) | EgressError::Port(_)) => return None,
    };
    let node = node_at(state, &host);
    match stats.denial_reason() {
        DenialReason::Unspecified => egress_hint(spec, &host, stats.port),
        DenialReason::BlockedAddress => Some(BLOCKED_HINT.into()),
        DenialReason::ClusterHost if is_granted(state, spec, stats.port, node) => None,
        DenialReason::ClusterHost => Some(format!(
            "it is a cluster host, and no replica publishes the port on every worker; to allow it: {}",
            host_port_command(spec, stats.port, node.map(|node| &*node.name))
        )),
    }
}

/// Returns the service that `client` probably means by a DNS name: `db`, `shop_db`, `db.shop` or `tasks.db`.
fn service_named<'a>(state: &'a State, client: &ServiceSpec, name: &str) -> Option<&'a ServiceSpec> {
    let name = name.strip_prefix("tasks.").unwrap_or(name);
    let (short_name, stack) = name.split_once('.').unwrap_or((name, &client.stack));
    let service = state
        .named::<Service>(name)
        .or_else(|| state.named(&format!("{stack}_{short_name}")));
    current_spec(service?)
}

fn upstream_hint(state: &State, client: &ServiceSpec, upstream: &ServiceSpec, port: u32) -> Option<String> {
    let is_same_port = |declared| declared == 0 || port == 0 || declared == port;
    let to_upstream = client
        .upstreams
        .iter()
        .filter(|declared| declared.service == upstream.name);
    let mut ports = Vec::from_iter(to_upstream.map(|declared| declared.port));
    if ports.is_empty() && client.name != upstream.name && share_network(client, upstream) {
        ports.push(0);
    }
    let declared = ports.into_iter().find(|&declared| is_same_port(declared));
    let declared = declared.map(|port| check_upstream(state, client, &upstream.name, port));
    let (client_name, upstream_name) = (&client.name, &upstream.name);
    match declared {
        Some(check) if check.fix.is_empty() => None,
        Some(check) => Some(format!("{}; to allow it: {}", check.denial_reason, check.fix)),
        None if client.stack.is_empty() => Some(format!(
            "it is not an upstream; to allow it: bulkhead service update {client_name} --upstream-add {upstream_name}"
        )),
        None => Some(format!(
            "the services share no network; to allow it, list one network under `networks:` of both {client_name} and {upstream_name}"
        )),
    }
}

/// Returns a hint that names the egress rule which would allow a service's denied connection or DNS query.
/// Returns `None` if the spec already has such a rule. For a DNS query, `port` is 0.
fn egress_hint(spec: &ServiceSpec, host: &EgressHost, port: u32) -> Option<String> {
    let mut rules = spec
        .egress
        .iter()
        .filter_map(|rule| EgressDestination::try_from(rule).ok());
    let allows = |rule: EgressDestination| {
        let is_same_host = match host {
            EgressHost::Name(name) => rule.host.matches_name(name),
            EgressHost::Network(address, _) => rule.host.matches_address(*address),
            EgressHost::Any | EgressHost::Subdomains(_) => false,
        };
        is_same_host && (rule.port == 0 || port == 0 || u32::from(rule.port) == port)
    };
    if rules.any(allows) {
        return None;
    }
    let rule = match port {
        0 => format!("{host}:PORT"),
        port => format!("{host}:{port}"),
    };
    let name = &spec.name;
    let fix = if spec.stack.is_empty() {
        format!("run `bulkhead service update {name} --egress-add {rule}` (in a stack file: `x-egress`)")
    } else {
        format!("add `x-egress: [\"{rule}\"]` to the service in the stack file")
    };
    Some(match host {
        // Such a name is more often a service's alias than an external host.
        EgressHost::Name(name) if !name.contains('.') => format!(
            "no service on its `networks:` has this name, and egress is blocked by default; for an external host, {fix}"
        ),
        _ => format!("egress is blocked by default; to allow it, {fix}"),
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Role, Upstream};

    use super::*;
    use crate::api::control::testing::{assert_error, service, state};
    use crate::testing::commit;
    use bulkhead_raft::state::create;

    fn rules(texts: &[&str]) -> Vec<bulkhead_proto::wire::Egress> {
        let parse = |text: &&str| text.parse::<EgressDestination>().expect("a valid rule").into();
        texts.iter().map(parse).collect()
    }

    /// Returns a cluster with the hosts m1 (192.0.2.1) and m2 (192.0.2.2), and a grant of m1:5432 to the stack `shop`.
    fn cluster() -> State {
        let published = |host, address| PublishedPort {
            host,
            target: 80,
            address,
            ..Default::default()
        };
        let mut state = state([
            service(11, "shop_web", 1, |spec| {
                spec.stack = "shop".into();
                spec.egress = rules(&["*.example.org:443", "192.0.2.0/24:5432", "192.0.2.0/24:22"]);
            }),
            service(12, "shop_db", 1, |spec| spec.stack = "shop".into()),
            service(13, "site", 1, |spec| {
                spec.ports = vec![published(80, 0), published(81, 0x7f00_0001)];
                spec.upstreams = vec![Upstream {
                    service: "shop_db".into(),
                    ..Default::default()
                }];
            }),
        ]);
        let manager = |n: u8| Node {
            id: vec![n; 16],
            name: format!("m{n}"),
            role: Role::Manager.into(),
            address: format!("192.0.2.{n}:7443"),
            ..Default::default()
        };
        commit(&mut state, vec![create(manager(1)), create(manager(2))]);
        let grant = Grant {
            id: vec![3; 16],
            stack: "shop".into(),
            host_port: 5432,
            node_id: vec![1; 16],
            ..Default::default()
        };
        commit(&mut state, vec![create(grant)]);
        state
    }

    #[test]
    fn egress_rule_for_a_cluster_node_is_rejected_unless_the_port_is_published_or_granted() {
        let mut state = cluster();
        commit(
            &mut state,
            vec![create(crate::workers::endpoints::testing::node(9))],
        );
        let spec = |rule| ServiceSpec {
            name: "shop_app".into(),
            stack: "shop".into(),
            egress: rules(&[rule]),
            ..Default::default()
        };
        let stack_ports = BTreeSet::from([8080]);
        for rule in [
            "192.0.2.1:5432",
            "host.docker.internal:5432",
            "192.0.2.2:80",
            "m2:8080",
            "n9:22", // a name that a worker has chosen
            "192.0.2.0/24:22",
            "192.0.2.9:22",
        ] {
            assert!(check(&state, &spec(rule), None, &stack_ports).is_ok(), "{rule}");
        }
        for (rule, command) in [
            ("192.0.2.2:5432", "host-port 5432 --stack shop --node m2`"),
            ("m1:22", "host-port 22 --stack shop --node m1`"),
            ("192.0.2.1:81", "host-port 81 --stack shop --node m1`"),
            ("host.docker.internal:22", "host-port 22 --stack shop`"),
        ] {
            let status = check(&state, &spec(rule), None, &stack_ports).expect_err(rule);
            assert_error(&status, Code::Denied, rule, command);
            let unchanged = check(&state, &spec(rule), Some(&spec(rule)), &stack_ports);
            assert!(unchanged.is_ok(), "an existing rule does not block an update");
        }
    }

    #[test]
    fn failed_dns_lookup_gets_a_hint_only_if_the_service_is_on_another_network() {
        let state = cluster();
        for (destination, port, has_hint) in [("db", 0, true), ("db", 80, false), ("example.com", 0, false)] {
            let stats = TrafficStats {
                source: "shop_web".into(),
                destination: destination.into(),
                port,
                failed: 1,
                ..Default::default()
            };
            assert_eq!(
                denial_hint(&state, &stats).is_some(),
                has_hint,
                "{destination}:{port}"
            );
        }
    }

    #[test]
    fn hint_for_a_denied_connection_shows_how_to_allow_it() {
        use DenialReason::{BlockedAddress, ClusterHost, Unspecified};
        let state = cluster();
        for (source, destination, port, reason, expected) in [
            (
                "shop_db",
                "example.com",
                0,
                Unspecified,
                Some(r#"`x-egress: ["example.com:PORT"]`"#),
            ),
            (
                "shop_web",
                "a.example.org",
                80,
                Unspecified,
                Some(r#"`x-egress: ["a.example.org:80"]`"#),
            ),
            ("shop_web", "a.example.org", 443, Unspecified, None),
            (
                "shop_web",
                "db",
                0,
                Unspecified,
                Some("`networks:` of both shop_web and shop_db"),
            ),
            ("shop_web", "tasks.db.shop", 0, Unspecified, Some("`networks:`")),
            (
                "shop_web",
                "192.0.2.2",
                22,
                ClusterHost,
                Some("host-port 22 --stack shop --node m2"),
            ),
            ("shop_web", "192.0.2.1", 5432, ClusterHost, None),
            (
                "shop_web",
                "a.example.org",
                443,
                BlockedAddress,
                Some(BLOCKED_HINT),
            ),
            ("shop_web", "169.254.169.254", 80, Unspecified, Some(BLOCKED_HINT)),
            (
                "shop_web",
                "cache",
                0,
                Unspecified,
                Some("no service on its `networks:`"),
            ),
            ("shop_web", "x; reboot", 0, Unspecified, None),
            (
                "site",
                "192.0.2.9",
                25,
                Unspecified,
                Some("site --egress-add 192.0.2.9:25"),
            ),
            (
                "site",
                "shop_db",
                5432,
                Unspecified,
                Some("shop_db --allow-from-add site"),
            ),
            (
                "site",
                "shop_web",
                0,
                Unspecified,
                Some("site --upstream-add shop_web"),
            ),
        ] {
            let stats = TrafficStats {
                source: source.into(),
                destination: destination.into(),
                port,
                denied: 1,
                denial_reason: reason.into(),
                ..Default::default()
            };
            match (denial_hint(&state, &stats), expected) {
                (Some(hint), Some(expected)) => assert!(hint.contains(expected), "{hint}"),
                (hint, expected) => assert_eq!(hint.as_deref(), expected, "{destination}:{port}"),
            }
        }
    }
}
