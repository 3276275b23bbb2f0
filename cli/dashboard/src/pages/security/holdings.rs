//! Computes what a worker holds, and what it can reach, from the tasks that are assigned to it.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::object::current_spec;
use bulkhead_proto::policy::{self, InboundPolicy};
use bulkhead_proto::wire::{Node, Secret, Service, ServiceSpec, Task, TaskState, Volume};

use crate::model::Snapshot;

/// The reason why a worker has received a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SecretUse<'a> {
    pub(super) service: &'a str,
    pub(super) purpose: Purpose<'a>,
}

/// What a task needs a secret for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose<'a> {
    File,
    /// The certificate and key of this published port.
    Tls(u32),
    /// The certificate and key of the site with this host name.
    Site(&'a str),
    /// The encryption key of the volume with this name.
    VolumeKey(&'a str),
}

/// Secrets by name and ID, with their uses. Two secrets have the same name during a rotation.
pub(super) type HeldSecrets<'a> = BTreeMap<(&'a str, &'a [u8]), BTreeSet<SecretUse<'a>>>;

/// A service to which the tasks of one service can connect.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Reach<'a> {
    pub(super) destination: &'a str,
    pub(super) client: &'a str,
    /// Empty if the client may use all ports.
    pub(super) ports: BTreeSet<u32>,
    /// Whether the destination's policy limits the client's requests.
    pub(super) is_filtered: bool,
}

/// Returns the tasks whose data a worker may still have. A silent worker does not know that its tasks were given up.
pub(super) fn held_tasks<'a>(cluster: &'a Snapshot, node: &Node) -> impl Iterator<Item = &'a Task> + use<'a> {
    let is_silent = node.is_silent();
    let tasks = cluster.tasks_of(node);
    tasks.filter(move |task| task.is_live() || (is_silent && task.state() == TaskState::Lost))
}

/// Returns the secrets that a worker receives with `tasks`.
pub(super) fn held_secrets<'a>(
    cluster: &'a Snapshot,
    tasks: impl Iterator<Item = &'a Task>,
) -> HeldSecrets<'a> {
    let mut held = HeldSecrets::new();
    for (task, spec) in tasks.filter_map(|task| Some((task, cluster.spec_of(task)?))) {
        let referenced = spec.secrets.iter().map(|reference| match reference.tls_port {
            0 => (&reference.secret_id, &*reference.name, Purpose::File),
            port => (&reference.secret_id, &*reference.name, Purpose::Tls(port)),
        });
        let volumes = task.volumes.iter().filter_map(|id| cluster.by_id::<Volume>(id));
        let keys = volumes.map(|volume| (&volume.secret_id, &*volume.name, Purpose::VolumeKey(&volume.name)));
        // A key that the managers have created is no secret object, and is listed under its host name.
        let routes = spec.ingress.iter().filter(|_| !task.is_one_off());
        let sites = routes.map(|route| (&route.certificate_id, &*route.host, Purpose::Site(&route.host)));
        for (id, fallback_name, purpose) in referenced
            .chain(keys)
            .filter(|(id, ..)| !id.is_empty())
            .chain(sites)
        {
            let name = cluster
                .by_id::<Secret>(id)
                .map_or(fallback_name, |secret| &secret.name);
            let service = &spec.name;
            held.entry((name, id))
                .or_default()
                .insert(SecretUse { service, purpose });
        }
    }
    held
}

/// Returns the services to which a worker can connect with the identities of `tasks`. The worker's own proxy does not
/// constrain root, so only the checks at the destination count.
pub(super) fn reachable<'a>(
    cluster: &'a Snapshot,
    tasks: impl Iterator<Item = &'a Task>,
) -> BTreeSet<Reach<'a>> {
    let versions = BTreeSet::from_iter(tasks.map(|task| (&task.service_id, task.spec_version)));
    let mut reached = BTreeSet::new();
    for (id, version) in versions {
        let service = cluster.by_id::<Service>(id);
        // A task keeps the upstreams of its own spec, but follows the networks of the current one.
        let Some((spec, current)) =
            service.and_then(|service| service.spec(version).zip(current_spec(service)))
        else {
            continue;
        };
        let destinations = cluster.all::<Service>().filter_map(current_spec);
        reached.extend(destinations.filter_map(|destination| reach(spec, current, destination)));
    }
    reached
}

fn reach<'a>(spec: &ServiceSpec, client: &'a ServiceSpec, destination: &'a ServiceSpec) -> Option<Reach<'a>> {
    let declared = spec
        .upstreams
        .iter()
        .filter(|upstream| upstream.service == destination.name);
    let mut ports = BTreeSet::from_iter(declared.map(|upstream| upstream.port));
    if policy::share_network(client, destination) {
        ports.insert(0);
    } else if ports.is_empty() || policy::callers(destination).all(|name| name != client.name) {
        return None;
    }
    let inbound = InboundPolicy::between(client, destination);
    let is_enforced = !destination.policy.as_ref().is_some_and(|policy| policy.audit);
    let listed = inbound
        .listed_ports(&client.name)
        .into_iter()
        .filter(|_| is_enforced);
    let listed = BTreeSet::from_iter(listed.map(u32::from));
    if ports.contains(&0) {
        ports = listed;
    } else if !listed.is_empty() {
        ports.retain(|port| listed.contains(port));
        ports.first()?;
    }
    Some(Reach {
        destination: &destination.name,
        client: &client.name,
        ports,
        is_filtered: is_enforced && inbound.has_permissions_for(&client.name),
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::object::Object as Any;
    use bulkhead_proto::wire::{NetworkMember, SecretReference, TaskStatus, Upstream};

    use super::*;
    use crate::model::fixtures::{id, node, service_with, snapshot, task};

    fn spec(name: &str) -> ServiceSpec {
        ServiceSpec {
            name: name.to_owned(),
            ..ServiceSpec::default()
        }
    }

    fn with_secret(name: &str, secret: u8) -> ServiceSpec {
        let reference = SecretReference {
            secret_id: id(secret),
            name: format!("{name}-password"),
            ..SecretReference::default()
        };
        ServiceSpec {
            secrets: vec![reference],
            ..spec(name)
        }
    }

    fn changed(mut object: Any, change: impl FnOnce(&mut Task)) -> Any {
        if let Any::Task(task) = &mut object {
            change(task);
        }
        object
    }

    #[test]
    fn worker_holds_the_secrets_and_volume_keys_of_its_own_live_tasks_only() {
        let stopped = TaskStatus {
            state: TaskState::Shutdown.into(),
            ..TaskStatus::default()
        };
        let volume = Volume {
            id: id(7),
            name: "data".to_owned(),
            secret_id: id(8),
            ..Volume::default()
        };
        let cluster = snapshot([
            node(1, "here"),
            Any::Volume(Box::new(volume)),
            service_with(1, with_secret("db", 1)),
            service_with(2, with_secret("elsewhere", 2)),
            service_with(3, with_secret("stopped", 3)),
            changed(task(1, 1, 1), |task| task.volumes.push(id(7))),
            task(2, 2, 2),
            changed(task(3, 3, 1), |task| task.status = Some(stopped)),
        ]);
        let here = cluster.named::<Node>("here").expect("a node");
        let held = held_secrets(&cluster, held_tasks(&cluster, here));
        let held = Vec::from_iter(
            held.iter()
                .flat_map(|((name, _), uses)| uses.iter().map(|used| (*name, used.purpose))),
        );
        assert_eq!(
            held,
            [
                ("data", Purpose::VolumeKey("data")),
                ("db-password", Purpose::File)
            ]
        );
    }

    #[test]
    fn worker_reaches_declared_upstreams_that_allow_it_and_members_of_its_networks() {
        let upstream = |service: &str, port| Upstream {
            service: service.to_owned(),
            port,
            ..Upstream::default()
        };
        let allowing = |name, entry: &str| ServiceSpec {
            allow_from: vec![entry.to_owned()],
            ..spec(name)
        };
        let member = |name| ServiceSpec {
            networks: vec![NetworkMember {
                network_id: id(1),
                ..NetworkMember::default()
            }],
            ..spec(name)
        };
        let web = ServiceSpec {
            upstreams: vec![
                upstream("db", 5432),
                upstream("api", 0),
                upstream("closed", 80),
                upstream("other-port", 80),
            ],
            ..member("web")
        };
        let specs = [
            web,
            allowing("db", "web"),
            allowing("api", "web:443"),
            spec("closed"),
            allowing("other-port", "web:81"),
            allowing("undeclared", "web"),
            member("cache"),
        ];
        let services = (1..).zip(specs).map(|(number, spec)| service_with(number, spec));
        let cluster = snapshot(services.chain([task(1, 1, 1)]));
        let reached = reachable(&cluster, cluster.all::<Task>()).into_iter();
        let reached = Vec::from_iter(reached.map(|reach| (reach.destination, Vec::from_iter(reach.ports))));
        assert_eq!(
            reached,
            [
                ("api", vec![443]),
                ("cache", vec![]),
                ("db", vec![5432]),
                ("web", vec![])
            ]
        );
    }
}
