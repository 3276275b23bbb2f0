//! The keys of a service that add DNS names.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bulkhead_proto::dns;
use bulkhead_proto::egress::{EgressDestination, EgressHost, OWN_HOST};
use bulkhead_proto::wire::{Dependency, DependencyState, ExtraHost, ServiceSpec, Upstream};
use serde_json::json;

use crate::finding::StackFileFindingKind;
use crate::schema::builder::ServiceBuilder;
use crate::schema::reader::StackFileReader;
use crate::syntax::yaml::{YamlNode, YamlValue};
use crate::value::service::extra_host;

/// Reads a service's `links`: a list of `SERVICE` or `SERVICE:ALIAS`. A link with an alias lets the service
/// connect to the linked service under that name. As in Compose, the service also starts after the services
/// that it links to.
pub(super) fn links(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let mut shown = Vec::new();
    for (location, link) in reader.texts(node) {
        let (service, alias) = link.split_once(':').unwrap_or((&link, &link));
        reader.refer(StackFileFindingKind::UndefinedService, service, &location);
        let upstream = Upstream {
            service: service.to_owned(),
            alias: alias.to_lowercase(),
            port: 0,
        };
        if upstream.alias != service && !to.spec.upstreams.contains(&upstream) {
            to.spec.upstreams.push(upstream);
        }
        if to
            .spec
            .depends_on
            .iter()
            .all(|dependency| dependency.service != service)
        {
            to.depends_on.push((service.to_owned(), location));
            to.spec.depends_on.push(Dependency {
                service: service.to_owned(),
                state: DependencyState::Started.into(),
            });
        }
        shown.push(link);
    }
    reader.show("links", shown);
}

/// Reads a service's `x-allow-from`: a list of `SERVICE` or `SERVICE:PORT`.
pub(super) fn allow_from(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let mut shown = Vec::new();
    for (location, entry) in reader.texts(node) {
        match bulkhead_proto::policy::parse_client(&entry) {
            Ok((service, _)) => {
                reader.refer(StackFileFindingKind::UndefinedService, service, &location);
                to.spec.allow_from.push(entry.clone());
            }
            Err(why) => {
                reader.deploy_error(format!("x-allow-from: {why}; write SERVICE:PORT, like web:5432"))
            }
        }
        shown.push(entry);
    }
    reader.show("allow_from", shown);
}

/// Reads a service's `extra_hosts`: a list of `NAME:ADDRESS` or `NAME=ADDRESS`, or a map from names to one or
/// more addresses.
pub(super) fn extra_hosts(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let mut entries = Vec::new();
    if let YamlValue::Map(_) = node.value {
        for (name, addresses) in node.entries() {
            let addresses = reader.texts(addresses).into_iter();
            entries.extend(addresses.map(|(location, address)| (location, format!("{name}={address}"))));
        }
    } else {
        entries = reader.texts(node);
    }
    let mut shown = BTreeMap::<String, Vec<String>>::new();
    for (location, text) in entries {
        match extra_host(&text) {
            Ok(host) if to.spec.extra_hosts.contains(&host) => {}
            Ok(host) => {
                shown
                    .entry(host.name.clone())
                    .or_default()
                    .push(host.address.clone());
                to.spec.extra_hosts.push(host);
            }
            Err(error) => reader.bad_value(
                &location,
                format!("'{text}' is not a valid host entry"),
                error.to_string(),
            ),
        }
    }
    let shown: BTreeMap<_, _> = shown
        .into_iter()
        .map(|(name, all)| (name, all.join(" ")))
        .collect();
    reader.show("extra_hosts", json!(shown));
}

/// Completes a service's DNS settings: adds `container_name` as a DNS alias, and tells the user about DNS
/// settings that have no effect without an egress rule.
pub(super) fn finish(
    reader: &mut StackFileReader<'_>,
    spec: &mut ServiceSpec,
    name: &str,
    container_name: &str,
) {
    let alias = container_name.to_lowercase();
    for network in &mut spec.networks {
        if !alias.is_empty() && alias != name && !network.aliases.contains(&alias) {
            network.aliases.push(alias.clone());
        }
    }
    if spec.host_network {
        return;
    }
    let servers: Vec<IpAddr> = dns::external_servers(spec).collect();
    if let Some(server) = servers.first().filter(|_| spec.egress.is_empty()) {
        reader.note(format!(
            "'dns' has no effect, because external names are blocked; to use it, add {server}:53 and the names to x-egress"
        ));
    }
    if spec
        .dns
        .iter()
        .any(|server| server.starts_with("127.") && server != "127.0.0.11")
    {
        reader
            .note("a loopback address in 'dns' is not used: the cluster's DNS server answers at 127.0.0.11");
    }
    for note in spec
        .extra_hosts
        .iter()
        .filter_map(|host| unreachable_host_note(spec, host))
    {
        reader.note(note);
    }
}

/// Returns a note for the user if the service cannot connect to the address of an `extra_hosts` entry.
fn unreachable_host_note(spec: &ServiceSpec, ExtraHost { name, address }: &ExtraHost) -> Option<String> {
    let rules = spec
        .egress
        .iter()
        .filter_map(|rule| EgressDestination::try_from(rule).ok());
    let mut allowed = rules.map(|rule| rule.host);
    match address.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() || ip.is_unspecified() => None,
        Ok(IpAddr::V6(_)) => Some(format!("{name} in 'extra_hosts' is unreachable at {address}: tasks reach IPv6 hosts only by their DNS names")),
        Ok(ip) => (!allowed.any(|host| dns::allows_address(&host, ip)))
            .then(|| format!("{name} in 'extra_hosts' is blocked; to reach it, add {address}:PORT to x-egress")),
        Err(_) => (name != OWN_HOST || !allowed.any(|host| host == EgressHost::Name(OWN_HOST.to_owned()))).then(|| {
            format!(
                "{name} in 'extra_hosts' does not resolve; to reach a port of the node's host, connect to {OWN_HOST}, add \
                 {OWN_HOST}:PORT to x-egress, and run 'bulkhead grant create host-port PORT --stack STACK'"
            )
        }),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::DependencyState;

    use crate::loader::read_document;
    use crate::spec::{StackServiceSpecs, build_specs};
    use crate::value::service::extra_host_text;

    fn specs(services: &str) -> StackServiceSpecs {
        let application = read_document(&format!("services:\n{services}"));
        assert_eq!(application.errors, []);
        build_specs("shop", &application)
    }

    #[test]
    fn allow_from_entry_gets_the_stack_prefix_and_keeps_its_port() {
        let stack = specs("  app: {image: 'a:1'}\n  db: {image: 'a:1', x-allow-from: ['app:5432']}");
        assert_eq!(stack.services[1].allow_from, ["shop_app:5432"]);
        let stack = specs("  db: {image: 'a:1', x-allow-from: ['db:sql']}");
        assert_eq!(stack.errors.len(), 1);
    }

    #[test]
    fn container_name_becomes_a_network_alias_and_a_link_becomes_an_upstream() {
        let stack = specs(
            "  app: {image: 'a:1', links: ['db:Ledger', db]}\n  db: {image: 'a:1', container_name: My_DB.1}",
        );
        let [app, db] = &stack.services[..] else {
            panic!("two services")
        };
        assert_eq!(db.networks[0].aliases, ["my_db.1"]);
        let upstreams: Vec<_> = app
            .upstreams
            .iter()
            .map(|link| (&*link.service, &*link.alias))
            .collect();
        assert_eq!(upstreams, [("shop_db", "ledger")]);
        let dependencies: Vec<_> = app
            .depends_on
            .iter()
            .map(|on| (&*on.service, on.state()))
            .collect();
        assert_eq!(dependencies, [("shop_db", DependencyState::Started)]);
    }

    #[test]
    fn default_network_of_a_single_service_stack_is_marked_optional() {
        let stack = specs("  etcd: {image: 'a:1'}");
        let network = &stack.services[0].networks[0];
        assert_eq!((&*network.name, network.optional), ("shop_default", true));
    }

    #[test]
    fn extra_hosts_key_accepts_list_and_map_syntax() {
        for value in [
            "['a:192.0.2.1', 'a=[::1]']",
            "['a=192.0.2.1', 'a:::1']",
            "{a: [192.0.2.1, '::1']}",
        ] {
            let stack = specs(&format!("  app: {{image: 'a:1', extra_hosts: {value}}}"));
            let hosts: Vec<_> = stack.services[0]
                .extra_hosts
                .iter()
                .map(extra_host_text)
                .collect();
            assert_eq!(hosts, ["a=192.0.2.1", "a=::1"], "{value}");
        }
    }

    #[test]
    fn dns_server_blocked_by_egress_rules_produces_a_note_with_the_missing_rule() {
        for (settings, expected) in [
            ("dns: 192.0.2.53", Some("192.0.2.53:53")),
            ("dns: 192.0.2.53, x-egress: any", None),
            (
                "extra_hosts: ['a:192.0.2.1'], x-egress: 'a:443'",
                Some("192.0.2.1:PORT"),
            ),
            ("extra_hosts: ['a:192.0.2.1'], x-egress: '192.0.2.1:443'", None),
            (
                "extra_hosts: ['host.docker.internal:host-gateway']",
                Some("host-port"),
            ),
        ] {
            let notes = specs(&format!("  app: {{image: 'a:1', {settings}}}")).notes;
            let note = notes
                .iter()
                .find(|note| note.contains("'dns'") || note.contains("'extra_hosts'"));
            assert_eq!(note.is_some(), expected.is_some(), "{settings}: {notes:?}");
            assert!(
                note.zip(expected).is_none_or(|(note, rule)| note.contains(rule)),
                "{notes:?}"
            );
        }
    }
}
