//! Tells the nodes of a service which of its ports each client has declared as an upstream.
//!
//! The client's own node enforces the same ports, but it may be compromised.

use std::collections::BTreeSet;

use bulkhead_proto::policy;
use bulkhead_proto::wire::{DeclaredPorts, Service, ServiceSpec, Task};
use bulkhead_raft::state::{ChangedObject, State, current_spec};

use crate::queries;

/// Returns the (name, port) of each upstream service that a spec declares.
fn upstreams(spec: Option<&ServiceSpec>) -> BTreeSet<(&str, u32)> {
    let upstreams = spec.into_iter().flat_map(|spec| &spec.upstreams);
    upstreams
        .map(|upstream| (&*upstream.service, upstream.port))
        .collect()
}

/// Returns the ports of the service `upstream` that `client` declares. An older spec version counts only while one of
/// its tasks is live.
fn declared_ports(state: &State, client: &Service, upstream: &str) -> BTreeSet<u32> {
    let ports_of = |spec: Option<&ServiceSpec>| -> BTreeSet<u32> {
        let declared = upstreams(spec).into_iter();
        let declared = declared.filter(|(service, _)| *service == upstream);
        declared.map(|(_, port)| port).collect()
    };
    let mut ports = ports_of(current_spec(client));
    for version in &client.versions {
        let older = ports_of(version.spec.as_ref());
        let uses_version = |task: &Task| task.spec_version == version.number && task.is_live();
        if !older.is_subset(&ports) && state.users_of::<Task>(client).any(uses_version) {
            ports.extend(older);
        }
    }
    ports
}

/// Returns, for each client service that `upstream` allows, the ports of `upstream` that the client's own
/// spec declares. Omits a client that declares all ports or shares a network with `upstream`.
pub(super) fn of_clients(state: &State, upstream: &ServiceSpec) -> Vec<DeclaredPorts> {
    let of_client = |name: &str| {
        let client = state.named::<Service>(name);
        let declared = client.map(|client| declared_ports(state, client, &upstream.name));
        let ports = Vec::from_iter(declared.unwrap_or_default());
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
pub(super) fn affected_services<'a>(state: &'a State, difference: &ChangedObject<'a>) -> Vec<&'a str> {
    let (old, new) = difference.of::<Service>().unwrap_or_default();
    let mut specs = [old, new].map(|service| service.and_then(current_spec));
    if let Some((old, new)) = difference.of::<Task>()
        && old.is_some_and(Task::is_live) != new.is_some_and(Task::is_live)
        && let Some(task) = old.or(new)
    {
        specs = [
            queries::spec_of(state, task),
            queries::newest_spec_of(state, task),
        ];
    }
    let [one, other] = specs.map(upstreams);
    one.symmetric_difference(&other).map(|(name, _)| *name).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{ServiceVersion, TaskState};
    use bulkhead_raft::state::{create, delete, replace};

    use super::*;
    use crate::workers::endpoints::testing::{commit, node, service, task};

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
            .flat_map(|difference| affected_services(&after, &difference));
        assert_eq!(affected.collect::<Vec<_>>(), ["db"]);
    }

    #[test]
    fn port_of_an_older_spec_is_declared_only_while_a_task_of_that_spec_is_live() {
        let mut web = service(11, "web", &["db"], &[]);
        let mut spec = current_spec(&web).expect("a spec").clone();
        web.versions[0].spec.as_mut().expect("a spec").upstreams[0].port = 22;
        spec.upstreams[0].port = 5432;
        web.versions.push(ServiceVersion {
            number: 2,
            spec: Some(spec),
            created_at: 0,
        });
        let db = service(12, "db", &[], &["web"]);
        let db_spec = current_spec(&db).expect("a spec").clone();
        let old_task = task(21, 11, 1, TaskState::Running);
        let before =
            crate::testing::state([create(node(1)), create(web), create(db), create(old_task.clone())]);
        assert_eq!(of_clients(&before, &db_spec)[0].ports, [22, 5432]);

        let mut after = before.clone();
        commit(&mut after, vec![delete(&old_task)]);
        assert_eq!(of_clients(&after, &db_spec)[0].ports, [5432]);
        let affected = after
            .since(&before)
            .flat_map(|difference| affected_services(&after, &difference));
        assert_eq!(BTreeSet::from_iter(affected), BTreeSet::from(["db"]));
    }
}
