//! Computes the upstreams and allowed clients of a node's tasks, and the identities of those tasks.
//!
//! The upstream service decides which clients may connect to it. A node learns a service's endpoints only if
//! one of its tasks declares that upstream and is allowed by it, so the nodes to notify of a change can be
//! derived from the upstream alone. Services that share a network may connect to each other without declaring
//! anything, and so may the replicas of a service that is in a network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use bulkhead_identity::x509::workload::SpiffeIdPath;
use bulkhead_proto::policy::{InboundPolicy, PortAccess};
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::spec::InboundSpec;
use bulkhead_proto::wire::{
    AddressLease, Kind, Network, Node, Service, ServiceAliases, ServiceEndpoints, ServiceSpec, Task,
    TaskEndpoint, TaskKey, UpstreamCheck, UpstreamServices,
};
use bulkhead_proto::{NodeId, TaskId, limits, policy};
use bulkhead_raft::state::{ChangedObject, ObjectKey, State, StateObject as _, current_spec};

use super::lost_access::has_consent;
use super::node_tasks::NodeTasks;
use super::stack_shares::{routed_members, stacks_with_cut_policies};
use super::{declared_ports, dns_names, host_ports, ownership};
use crate::queries;

/// Maximum number of tasks to scan for a service's endpoints. Larger than the endpoint limit, because most
/// tasks are not ready while a service starts.
const MAX_SCANNED_TASKS: usize = 16 * limits::MAX_UPSTREAM_ENDPOINTS;
/// Maximum length of `Node.stacks_over_share`.
const MAX_REPORTED_STACKS: usize = 64;

/// Returns the routing and access data that a node needs: for the services of its own tasks, and for the services that
/// those tasks connect to (their upstreams). Also returns the value of `Node.stacks_over_share`.
pub(crate) fn routes_for_node(node_tasks: &NodeTasks<'_>) -> (UpstreamServices, Vec<String>) {
    let NodeTasks { state, node, .. } = *node_tasks;
    let groups = || node_tasks.groups.iter().filter(|group| group.routed_count() > 0);
    let host_ports = host_ports::for_node(state, node, groups().map(|group| group.spec));
    let mut services: BTreeMap<&str, ServiceEndpoints> = BTreeMap::new();
    let clients = Vec::from_iter(groups().map(|group| (group.newest_spec, group.routed_count())));
    let routed = routed_members(&clients, |client| network_members(state, client).collect());
    let mut hostnames = dns_names::HostnameCache::new();
    let mut claimed_hostnames = dns_names::ClaimedHostnames::new();
    let mut task_upstreams: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for group in groups() {
        let names = group
            .spec
            .upstreams
            .iter()
            .map(|upstream| upstream.service.as_str());
        task_upstreams
            .entry(&group.newest_spec.name)
            .or_default()
            .extend(names);
    }
    let mut contested = BTreeSet::new();
    let (mut seen_clients, mut seen_upstreams) = (BTreeSet::new(), BTreeSet::new());
    for (group, mut members) in groups().zip(routed.members) {
        let (spec, local) = (group.spec, group.newest_spec);
        // The groups of a service are adjacent, and differ only in the upstreams that they declare.
        let is_first_group = seen_clients.insert(local.name.as_str());
        if is_first_group {
            let upstreams = &task_upstreams[local.name.as_str()];
            contested =
                dns_names::contested_names(state, node, local, upstreams, &members, &mut claimed_hostnames);
        } else {
            members.clear();
        }
        if is_first_group && has_inbound_rules(local) {
            let entry = services.entry(&local.name).or_insert_with(|| empty_entry(local));
            let names = members.iter().map(|(_, spec)| &*spec.name);
            entry.allow_from = policy::allowed_clients(local, names);
            entry.declared_ports = declared_ports::of_clients(state, local);
            entry.policy.clone_from(&local.policy);
        }
        let declared = spec
            .upstreams
            .iter()
            .filter(|&upstream| seen_upstreams.insert((local.name.as_str(), upstream.service.as_str())))
            .filter_map(|upstream| service_by_name(state, &upstream.service));
        let declared = declared.filter(|(_, upstream_spec)| may_connect(local, upstream_spec));
        let declared = declared.map(|(upstream, upstream_spec)| (upstream, upstream_spec, Vec::new()));
        let aliases = dns_names::aliases(state, local, &members, &contested, &mut hostnames)
            .into_iter()
            .zip(members);
        let members = aliases.map(|(aliases, (member, member_spec))| (member, member_spec, aliases));
        for (upstream, upstream_spec, aliases) in declared.chain(members) {
            let entry = services
                .entry(&upstream_spec.name)
                .or_insert_with(|| empty_entry(upstream_spec));
            if !aliases.is_empty() {
                entry.aliases.push(ServiceAliases {
                    service: local.name.clone(),
                    names: aliases,
                });
            }
            if entry.local_sources.is_empty() {
                let lease = state.named::<AddressLease>(&upstream_spec.name);
                let key_of = |slot| Some(ReplicaSlotKey::leased(lease?, slot)?.0);
                entry.key = key_of(0);
                entry.only_slot_key =
                    key_of(1).filter(|_| !upstream_spec.global && upstream_spec.replicas <= 1);
                let tasks = reachable_tasks(state, upstream, &node);
                entry.slots = dns_names::slots(state, upstream, upstream_spec, &tasks);
                entry.tasks = tasks
                    .iter()
                    .filter_map(|task| task_endpoint(state, task))
                    .collect();
                entry.tasks.sort_unstable_by(|a, b| a.task_id.cmp(&b.task_id));
            }
            if entry.local_sources.last() != Some(&local.name) {
                entry.local_sources.push(local.name.clone());
                entry.hides_slot_names |= dns_names::hides_slot_names(state, local, upstream_spec);
                let names =
                    dns_names::hidden_hostnames(state, local, upstream_spec, &entry.slots, &contested);
                if !names.is_empty() {
                    let service = local.name.clone();
                    entry.hidden_hostnames.push(ServiceAliases { service, names });
                }
            }
        }
    }
    let services = Vec::from_iter(services.into_values());
    let mut over_share = BTreeSet::from_iter(stacks_with_cut_policies(&services));
    over_share.extend(routed.cut_stacks);
    let over_share = over_share.into_iter().take(MAX_REPORTED_STACKS);
    let over_share: Vec<String> = over_share.map(str::to_owned).collect();
    (UpstreamServices { services, host_ports }, over_share)
}

#[cfg(test)]
pub(crate) fn services_for_node(node_tasks: &NodeTasks<'_>) -> UpstreamServices {
    routes_for_node(node_tasks).0
}

/// Returns whether the service has any inbound rules: allowed clients, a policy or a network.
fn has_inbound_rules(spec: &ServiceSpec) -> bool {
    let InboundSpec {
        allow_from,
        policy,
        networks,
        // These only affect DNS.
        dns_round_robin: _,
        replicas: _,
        hostname: _,
        domainname: _,
    } = InboundSpec::of(spec);
    !allow_from.is_empty() || policy.is_some() || !networks.is_empty()
}

/// Returns whether `upstream` accepts connections from `client`.
pub(crate) fn may_connect(client: &ServiceSpec, upstream: &ServiceSpec) -> bool {
    policy::callers(upstream).any(|name| name == client.name) || policy::share_network(client, upstream)
}

/// Returns the services on the networks of `spec`, without duplicates. They include the service itself. A network that
/// was withdrawn from a stack connects none of that stack's services, although their specs still name it.
fn network_members<'a>(
    state: &'a State,
    spec: &'a ServiceSpec,
) -> impl Iterator<Item = (&'a Service, &'a ServiceSpec)> {
    let networks = spec.networks.iter();
    let keys = networks.filter_map(|network| ObjectKey::parse(Kind::Network, &network.network_id));
    let keys = keys.filter(|key| has_consent(state, *key, &spec.stack));
    let members = keys.flat_map(|key| {
        let services = state.users::<Service>(key);
        let members = services.filter_map(|service| Some((service, current_spec(service)?)));
        members.filter(move |(_, member)| has_consent(state, key, &member.stack))
    });
    let members: BTreeMap<&str, _> = members.map(|member| (&*member.1.name, member)).collect();
    members.into_values()
}

fn empty_entry(spec: &ServiceSpec) -> ServiceEndpoints {
    ServiceEndpoints {
        name: spec.name.clone(),
        allow_from: Vec::new(),
        policy: None,
        tasks: Vec::new(),
        local_sources: Vec::new(),
        aliases: Vec::new(),
        stack: spec.stack.clone(),
        slots: Vec::new(),
        declared_ports: Vec::new(),
        key: None,
        hidden_hostnames: Vec::new(),
        hides_slot_names: false,
        dns_round_robin: spec.dns_round_robin,
        only_slot_key: None,
    }
}

pub(super) fn service_by_name<'a>(state: &'a State, name: &str) -> Option<(&'a Service, &'a ServiceSpec)> {
    let service = state.named(name)?;
    Some((service, current_spec(service)?))
}

/// Returns the tasks of a service to which a node's tasks may connect: the serving ones, followed by the starting
/// ones. The members of a quorum must reach each other before any of them is healthy.
pub(super) fn reachable_tasks<'a>(state: &'a State, service: &'a Service, node: &'a NodeId) -> Vec<&'a Task> {
    let scan = || scan_tasks(state, service, node.as_bytes());
    let serving = scan().filter(|task| task.is_serving());
    let starting = scan().filter(|task| task.is_starting());
    serving
        .chain(starting)
        .take(limits::MAX_UPSTREAM_ENDPOINTS)
        .collect()
}

/// Returns the serving tasks of a service in id order.
pub(crate) fn serving_tasks<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    scan_tasks(state, service, &[]).filter(|task| task.is_serving())
}

/// Returns the tasks of a service in id order, starting at the id `from` and wrapping around. The list for one node
/// starts at that node's id. Ids are random, so different nodes get different subsets of a large service.
fn scan_tasks<'a>(state: &'a State, service: &'a Service, from: &'a [u8]) -> impl Iterator<Item = &'a Task> {
    let all = service.key().into_iter().flat_map(move |key| {
        let after = state.users_from::<Task>(key, from);
        let before = state.users::<Task>(key);
        after.chain(before.take_while(move |task| task.id[..] < *from))
    });
    all.take(MAX_SCANNED_TASKS)
}

/// Returns the task's endpoint, or `None` if its node's mesh address is not known yet.
pub(crate) fn task_endpoint(state: &State, task: &Task) -> Option<TaskEndpoint> {
    let node = state.by_id(&task.node_id)?;
    Some(TaskEndpoint {
        task_id: task.id.clone(),
        address: mesh_address(node)?.to_string(),
        suspect: node.is_silent(),
        starting: task.is_starting(),
    })
}

/// Returns the address on which a node accepts mesh connections.
pub(crate) fn mesh_address(node: &Node) -> Option<SocketAddr> {
    let port = node.description.as_ref()?.mesh_port;
    Some((node_ip(node)?, u16::try_from(port).ok()?).into())
}

/// Returns the IP address at which a node is listed, in canonical form.
pub(crate) fn node_ip(node: &Node) -> Option<IpAddr> {
    let with_port = node.address.parse::<SocketAddr>().map(|address| address.ip());
    Some(with_port.or_else(|_| node.address.parse()).ok()?.to_canonical())
}

/// Checks whether a service can connect to each service that it lists as an upstream. For each connection
/// that would fail, reports the reason and how to allow it.
pub fn check_upstreams(state: &State, spec: &ServiceSpec) -> Vec<UpstreamCheck> {
    let verdict = |name: &str, port| check_upstream(state, spec, name, port);
    let declared = spec
        .upstreams
        .iter()
        .map(|upstream| verdict(&upstream.service, upstream.port));
    let members = network_members(state, spec).map(|(_, peer)| &peer.name);
    let members = members.filter(|name| **name != spec.name);
    let members = members.filter(|name| spec.upstreams.iter().all(|upstream| upstream.service != **name));
    declared.chain(members.map(|name| verdict(name, 0))).collect()
}

/// Checks whether the service `spec` can connect to the service `name`. The `port` 0 stands for any port.
pub(crate) fn check_upstream(state: &State, spec: &ServiceSpec, name: &str, port: u32) -> UpstreamCheck {
    let mut verdict = UpstreamCheck {
        service: name.to_owned(),
        port,
        ..Default::default()
    };
    let Some((service, upstream)) = service_by_name(state, name) else {
        verdict.denial_reason = "there is no such service".into();
        return verdict;
    };
    let enforced = upstream.policy.iter().filter(|policy| !policy.audit);
    let permissions = enforced.flat_map(|policy| &policy.permissions);
    let granted = permissions.filter(|permission| permission.allow.contains(&spec.name));
    let on_port = granted.filter(|permission| port == 0 || [0, port].contains(&permission.port));
    verdict.permissions = on_port.cloned().collect();
    let inbound = InboundPolicy::between(spec, upstream);
    verdict.ports = inbound
        .listed_ports(&spec.name)
        .into_iter()
        .map(u32::from)
        .collect();
    let is_denied = |number: u16| {
        let access = |udp| inbound.access(&spec.name, &policy::port_resource(number, udp));
        [false, true].map(access) == [PortAccess::Denied; 2]
    };
    if port != 0 && u16::try_from(port).is_ok_and(is_denied) {
        verdict.denial_reason = "it does not allow connections from this service to this port".into();
        verdict.fix = format!(
            "bulkhead service update {name} --allow-from-add {}:{port}",
            spec.name
        );
        return verdict;
    }
    if !may_connect(spec, upstream) {
        verdict.denial_reason = "it does not allow connections from this service".into();
        verdict.fix = format!("bulkhead service update {name} --allow-from-add {}", spec.name);
        return verdict;
    }
    let serving = state.users_of::<Task>(service).filter(|task| task.is_serving());
    verdict.ready_tasks = u32::try_from(serving.count()).unwrap_or(u32::MAX);
    if verdict.ready_tasks == 0 {
        verdict.denial_reason = "none of its replicas is running".into();
    }
    verdict
}

/// If a state change alters whether a task satisfies `predicate`, returns the latest spec of the task's
/// service.
pub(crate) fn task_changed<'a>(
    state: &'a State,
    difference: &ChangedObject<'_>,
    predicate: fn(&Task) -> bool,
) -> Option<&'a ServiceSpec> {
    let (old, new) = difference.of::<Task>()?;
    let changed = old.is_some_and(predicate) != new.is_some_and(predicate);
    queries::newest_spec_of(state, old.or(new).filter(|_| changed)?)
}

/// Returns the names of the services whose workers need new routing data, a new restart policy or a shorter grace period
/// after a state change. If a service's endpoints or inbound rules change, the services that connect to it are included.
pub(crate) fn affected_services<'a>(state: &'a State, difference: &ChangedObject<'a>) -> Vec<&'a str> {
    if let Some((Some(old), Some(new))) = difference.of::<Network>()
        && old.shared_with != new.shared_with
    {
        let members = state.users_of::<Service>(new).filter_map(current_spec);
        return members.map(|spec| &*spec.name).collect();
    }
    let mut upstreams = Vec::from_iter(
        task_changed(state, difference, Task::is_serving)
            .or_else(|| task_changed(state, difference, Task::is_starting)),
    );
    let mut with_new_assignments = None;
    if let Some((old, new)) = difference.of::<Node>() {
        let route = |node: &Node| (mesh_address(node), node.is_silent());
        if old.is_some() && old.map(route) != new.map(route) {
            let tasks = new.into_iter().flat_map(|node| state.users_of(node));
            let services = tasks.filter_map(|task| queries::newest_spec_of(state, task));
            let services: BTreeMap<&str, _> = services.map(|spec| (&*spec.name, spec)).collect();
            upstreams.extend(services.into_values());
        }
    } else if let Some((old, new)) = difference.of::<Service>() {
        let is_forced = new.is_some_and(|service| service.removal_forced);
        let has_routes = old.into_iter().chain(new).any(crate::sites::has_routes);
        let [old, new] = [old, new].map(|service| service.and_then(current_spec));
        with_new_assignments =
            new.filter(|new| is_forced || has_routes || old.is_some_and(|old| old.restart != new.restart));
        if old.map(InboundSpec::of) != new.map(InboundSpec::of) {
            upstreams.extend(old.into_iter().chain(new));
        }
    } else if let Some((_, Some(lease))) = difference.of::<AddressLease>() {
        upstreams.extend(service_by_name(state, &lease.service).map(|(_, spec)| spec));
    }
    let reachable = upstreams.into_iter().filter(|spec| has_inbound_rules(spec));
    let affected = |spec: &'a ServiceSpec| {
        let members = network_members(state, spec).map(|(_, peer)| &*peer.name);
        policy::callers(spec).chain([&*spec.name]).chain(members)
    };
    let reassigned = with_new_assignments.map(|spec| &*spec.name);
    reachable.flat_map(affected).chain(reassigned).collect()
}

/// Returns the workload identity for which a worker may get a certificate. If the request names a task, this
/// is the task's identity, and the task must be live and assigned to the worker. Otherwise it is the identity
/// with which the worker forwards traffic from published ports.
pub(crate) fn authorized_identity(state: &State, node: NodeId, task_key: &TaskKey) -> Option<SpiffeIdPath> {
    if task_key.task_id.is_empty() {
        return Some(SpiffeIdPath::Ingress(node));
    }
    let id = TaskId::try_from(&task_key.task_id[..]).ok()?;
    let task = ownership::assigned_task(state, node, id).ok()??;
    let spec = queries::spec_of(state, task).filter(|_| task.is_live())?;
    let service = queries::newest_spec_of(state, task)?.name.clone();
    if task_key.for_application {
        spec.workload_api.then_some(SpiffeIdPath::Application { service })
    } else {
        Some(SpiffeIdPath::Task { service, task: id })
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use bulkhead_proto::wire::{
        DesiredState, NodeDescription, Role, ServiceVersion, TaskState, TaskStatus, Upstream,
    };

    use super::*;
    pub(crate) use crate::testing::commit;

    pub(crate) fn node(n: u8) -> Node {
        Node {
            id: vec![n; 16],
            name: format!("n{n}"),
            role: Role::Worker.into(),
            address: format!("10.0.0.{n}"),
            description: Some(NodeDescription {
                mesh_port: 7_444,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    pub(crate) fn service(n: u8, name: &str, upstreams: &[&str], callers: &[&str]) -> Service {
        let upstreams = upstreams.iter().map(|name| Upstream {
            service: (*name).into(),
            port: 0,
            alias: String::new(),
        });
        let spec = ServiceSpec {
            name: name.into(),
            upstreams: upstreams.collect(),
            allow_from: callers.iter().map(|client| (*client).into()).collect(),
            ..Default::default()
        };
        Service {
            id: vec![n; 16],
            versions: vec![ServiceVersion {
                number: 1,
                spec: Some(spec),
                created_at: 0,
            }],
            ..Default::default()
        }
    }

    pub(crate) fn task(n: u8, service: u8, node: u8, run: TaskState) -> Task {
        Task {
            id: vec![n; 16],
            service_id: vec![service; 16],
            node_id: vec![node; 16],
            spec_version: 1,
            desired: DesiredState::Running.into(),
            status: Some(TaskStatus {
                state: run.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Change, DesiredState, NetworkMember, TaskState};
    use bulkhead_raft::state::{create, replace};

    use super::testing::{commit, node, service, task};
    use super::*;
    use crate::workers::service_nodes::ServiceNodeIndex;

    /// `web` on node 1 has the upstreams `api` (node 2) and `db` (node 3). Only `api` allows it.
    fn fixture() -> State {
        let mut state = State::default();
        let mut changes: Vec<_> = (1..=3).map(|n| create(node(n))).collect();
        changes.extend([
            create(service(11, "web", &["api", "db", "nosuch"], &[])),
            create(service(12, "api", &[], &["web", "admin"])),
            create(service(13, "db", &[], &["api"])),
            create(task(21, 11, 1, TaskState::Starting)),
            create(task(22, 12, 2, TaskState::Running)),
            create(task(24, 12, 3, TaskState::Starting)),
            create(task(23, 13, 3, TaskState::Running)),
        ]);
        commit(&mut state, changes);
        state
    }

    fn describe_services(state: &State, node: u8) -> Vec<String> {
        let sent = services_for_node(&NodeTasks::read(state, NodeId::from_bytes([node; 16])));
        let one = |service: &ServiceEndpoints| {
            let tasks: Vec<_> = service.tasks.iter().map(|task| &*task.address).collect();
            let (callers, here) = (service.allow_from.join(","), service.local_sources.join(","));
            format!(
                "{} from {callers} here {here} at {}",
                service.name,
                tasks.join(",")
            )
        };
        sent.services.iter().map(one).collect()
    }

    #[test]
    fn worker_receives_the_allowed_upstream_services_and_allowed_clients_of_its_tasks() {
        let state = fixture();
        assert_eq!(
            describe_services(&state, 1),
            ["api from  here web at 10.0.0.2:7444,10.0.0.3:7444"]
        );
        let api = "api from web,admin here  at ";
        assert_eq!(describe_services(&state, 2), [api]);
        assert_eq!(describe_services(&state, 3), [api, "db from api here  at "]);
    }

    #[test]
    fn services_on_a_shared_network_resolve_by_short_dns_name() {
        let mut state = State::default();
        let network = |n: u8| bulkhead_proto::wire::Network {
            id: vec![n; 16],
            name: format!("n{n}"),
            ..Default::default()
        };
        let member = |n: u8, stack: &str, name: &str, networks: &[u8]| {
            let mut service = service(n, &format!("{stack}_{name}"), &[], &[]);
            let spec = service.versions[0].spec.as_mut().expect("one");
            spec.stack = stack.into();
            spec.egress = vec![bulkhead_proto::wire::Egress {
                host: "api.example.com".into(),
                port: 443,
            }];
            spec.networks = networks
                .iter()
                .map(|network| NetworkMember {
                    network_id: vec![*network; 16],
                    // These aliases must not shadow another service or an egress destination.
                    aliases: match name {
                        "db" => vec!["tables".into()],
                        "proxy" => vec![
                            "web".into(),
                            "db".into(),
                            "shop_db".into(),
                            "api.example.com".into(),
                        ],
                        _ => Vec::new(),
                    },
                    ..Default::default()
                })
                .collect();
            service
        };
        let changes = vec![
            create(network(31)),
            create(network(32)),
            create(node(1)),
            create(node(2)),
            create(member(11, "shop", "web", &[31, 32])),
            create(member(12, "shop", "db", &[31])),
            create(member(13, "edge", "proxy", &[32])),
            create(task(21, 11, 1, TaskState::Running)),
            create(task(22, 12, 2, TaskState::Running)),
            create(task(23, 13, 2, TaskState::Running)),
        ];
        commit(&mut state, changes);
        let known = |node: u8| {
            let sent = services_for_node(&NodeTasks::read(&state, NodeId::from_bytes([node; 16])));
            let all = sent.services.iter().flat_map(|upstream| {
                upstream.aliases.iter().map(|aliases| {
                    let (names, tasks) = (aliases.names.join(","), upstream.tasks.len());
                    format!(
                        "{} knows {} as {names} at {tasks}",
                        aliases.service, upstream.name
                    )
                })
            });
            all.collect::<Vec<_>>()
        };
        let expected = [
            "shop_web knows edge_proxy as proxy.edge at 1",
            "shop_web knows shop_db as db,db.shop,tables at 1",
            "shop_web knows shop_web as web,web.shop at 1",
        ];
        assert_eq!(known(1), expected);
        let expected = [
            "edge_proxy knows edge_proxy as db,proxy,proxy.edge,shop_db,web at 1",
            "shop_db knows shop_db as db,db.shop,tables at 1",
            "shop_db knows shop_web as web,web.shop at 1",
            "edge_proxy knows shop_web as web.shop at 1",
        ];
        assert_eq!(
            known(2),
            expected,
            "the proxy and the database have no network in common"
        );
        let (_, db) = service_by_name(&state, "shop_db").expect("the service exists");
        let checks: Vec<_> = check_upstreams(&state, db)
            .into_iter()
            .map(|check| (check.service, check.ready_tasks))
            .collect();
        assert_eq!(checks, [("shop_web".to_owned(), 1)]);
    }

    #[test]
    fn replicas_can_connect_to_each_other_only_if_their_service_is_in_a_network() {
        let mut member = service(11, "etcd", &[], &[]);
        member.versions[0].spec.as_mut().expect("one").networks = vec![NetworkMember {
            network_id: vec![31; 16],
            ..Default::default()
        }];
        let network = bulkhead_proto::wire::Network {
            id: vec![31; 16],
            name: "peers".into(),
            ..Default::default()
        };
        let mut state = State::default();
        let changes = vec![
            create(network),
            create(node(1)),
            create(node(2)),
            create(member),
            create(service(12, "isolated", &[], &[])),
            create(task(21, 11, 1, TaskState::Starting)),
            create(task(22, 11, 2, TaskState::Running)),
            create(task(23, 12, 1, TaskState::Running)),
        ];
        commit(&mut state, changes);
        assert_eq!(
            describe_services(&state, 1),
            ["etcd from etcd here etcd at 10.0.0.1:7444,10.0.0.2:7444"]
        );
        let sent = services_for_node(&NodeTasks::read(&state, NodeId::from_bytes([1; 16])));
        assert!(
            sent.services[0]
                .tasks
                .iter()
                .map(|task| task.starting)
                .eq([true, false])
        );
    }

    #[test]
    fn connectivity_check_explains_why_an_upstream_service_is_denied_and_how_to_allow_it() {
        let state = fixture();
        let (_, web) = service_by_name(&state, "web").expect("the service exists");
        let checks: Vec<_> = check_upstreams(&state, web)
            .into_iter()
            .map(|check| {
                format!(
                    "{} {} {}{}",
                    check.service, check.ready_tasks, check.denial_reason, check.fix
                )
            })
            .collect();
        let fix = "bulkhead service update db --allow-from-add web";
        let expected = [
            "api 1 ".to_owned(),
            format!("db 0 it does not allow connections from this service{fix}"),
            "nosuch 0 there is no such service".to_owned(),
        ];
        assert_eq!(checks, expected);
    }

    #[test]
    fn client_services_are_notified_of_upstream_endpoint_and_policy_changes() {
        let before = fixture();
        let notified = |changes: Vec<Change>| {
            let mut after = before.clone();
            commit(&mut after, changes);
            let mut index = ServiceNodeIndex::default();
            for difference in after.since(&State::default()) {
                index.observe(&difference);
            }
            let differences: Vec<_> = after.since(&before).collect();
            differences
                .iter()
                .flat_map(|difference| affected_services(&after, difference))
                .flat_map(|name| index.nodes_of(&after, name))
                .map(|node| node.as_bytes()[0])
                .collect::<BTreeSet<u8>>()
        };
        let nodes = |nodes: &[u8]| nodes.iter().copied().collect::<BTreeSet<u8>>();
        let stopping = Task {
            desired: DesiredState::Shutdown.into(),
            ..task(22, 12, 2, TaskState::Running)
        };
        let mut ending = before.clone();
        commit(&mut ending, vec![replace(stopping.clone())]);
        assert_eq!(
            describe_services(&ending, 2),
            describe_services(&before, 2),
            "open connections are allowed to finish"
        );
        assert_eq!(notified(vec![replace(stopping)]), nodes(&[1, 2, 3]));
        let assigned = task(25, 12, 2, TaskState::Assigned);
        assert_eq!(notified(vec![create(assigned)]), nodes(&[1, 2, 3]));
        let lease = AddressLease {
            id: vec![12; 16],
            service: "api".into(),
            offsets: vec![5],
            ..Default::default()
        };
        assert_eq!(notified(vec![create(lease)]), nodes(&[1, 2, 3]));
        assert_eq!(
            notified(vec![replace(service(12, "api", &[], &["admin"]))]),
            nodes(&[1, 2, 3])
        );
        assert_eq!(
            notified(vec![replace(service(12, "api", &["db"], &["web", "admin"]))]),
            nodes(&[])
        );
        assert_eq!(
            notified(vec![replace(service(11, "web", &["api"], &[]))]),
            nodes(&[])
        );
    }

    #[test]
    fn node_gets_workload_certificates_only_for_its_own_tasks_and_its_own_ingress_proxy() {
        let (state, node) = (fixture(), NodeId::from_bytes([2; 16]));
        let identity = |task_id: &[u8], for_application| {
            let task_key = TaskKey {
                task_id: task_id.into(),
                for_application,
                ..Default::default()
            };
            authorized_identity(&state, node, &task_key)
        };
        assert!(
            matches!(identity(&[22; 16], false), Some(SpiffeIdPath::Task { service, .. }) if service == "api")
        );
        assert_eq!(
            identity(&[22; 16], true),
            None,
            "the service has not enabled the Workload API"
        );
        assert_eq!(identity(&[21; 16], false), None, "a task of another node");
        assert_eq!(identity(&[], false), Some(SpiffeIdPath::Ingress(node)));
    }
}
