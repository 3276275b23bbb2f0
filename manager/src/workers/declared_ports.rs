//! Tells the nodes of a service which of its ports each client has declared as an upstream.
//!
//! The client's own node enforces the same ports, but it may be compromised.

use std::collections::BTreeSet;

use bulkhead_proto::policy;
use bulkhead_proto::wire::{DeclaredPorts, Service, ServiceSpec};
use bulkhead_raft::state::{ChangedObject, State, current_spec};

/// Returns the (name, port) of each upstream service that a service declares. Older spec versions count too,
/// because their tasks may still run.
fn upstreams(service: Option<&Service>) -> BTreeSet<(&str, u32)> {
    let versions = service.into_iter().flat_map(|service| &service.versions);
    let specs = versions.filter_map(|version| version.spec.as_ref());
    let upstreams = specs.flat_map(|spec| &spec.upstreams);
    upstreams
        .map(|upstream| (&*upstream.service, upstream.port))
        .collect()
}

/// Returns, for each client service that `upstream` allows, the ports of `upstream` that the client's own
/// spec declares. Omits a client that declares all ports or shares a network with `upstream`.
pub(super) fn of_clients(state: &State, upstream: &ServiceSpec) -> Vec<DeclaredPorts> {
    let of_client = |name: &str| {
        let client = state.named::<Service>(name);
        let declared = upstreams(client).into_iter();
        let declared = declared.filter(|(service, _)| *service == upstream.name);
        let ports: Vec<u32> = declared.map(|(_, port)| port).collect();
        let spec = client.and_then(current_spec);
        let is_member = spec.is_some_and(|spec| policy::share_network(spec, upstream));
        (!is_member && !ports.contains(&0)).then(|| DeclaredPorts {
            client: name.to_owned(),
            ports,
        })
    };
    let clients: BTreeSet<&str> = policy::callers(upstream).collect();
    clients.into_iter().filter_map(of_client).collect()
}

/// Returns the names of the services for which a state change altered the ports that one of their clients
/// declares.
pub(super) fn affected_services<'a>(difference: &ChangedObject<'a>) -> Vec<&'a str> {
    let (old, new) = difference.of::<Service>().unwrap_or_default();
    let (old, new) = (upstreams(old), upstreams(new));
    old.symmetric_difference(&new).map(|(name, _)| *name).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_raft::state::{create, replace};

    use super::*;
    use crate::workers::endpoints::testing::{commit, service};

    #[test]
    fn worker_receives_the_upstream_ports_that_clients_of_its_services_declare() {
        let mut web = service(11, "web", &["db"], &[]);
        web.versions[0].spec.as_mut().expect("a spec").upstreams[0].port = 5432;
        let db = service(12, "db", &[], &["web", "backup", "idle"]);
        let spec = current_spec(&db).expect("a spec").clone();
        let before = crate::testing::state([web, db, service(13, "backup", &["db"], &[])].map(create));
        let declared = of_clients(&before, &spec).into_iter();
        let declared: Vec<_> = declared.map(|entry| (entry.client, entry.ports)).collect();
        assert_eq!(
            declared,
            [("idle".to_owned(), vec![]), ("web".to_owned(), vec![5432])]
        );

        let mut after = before.clone();
        commit(&mut after, vec![replace(service(11, "web", &[], &[]))]);
        let affected = after
            .since(&before)
            .flat_map(|difference| affected_services(&difference));
        assert_eq!(affected.collect::<Vec<_>>(), ["db"]);
    }
}
