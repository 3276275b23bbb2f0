//! Computes which services the tasks of one node may call or be called by, and issues certificates for those tasks.
//!
//! The called service has the say: it names those that may call it. So a node hears of a service's tasks only if one of its own tasks asks
//! for that service and is named there, and who has to hear of a change follows from the called service alone. Services that have a network in
//! common let each other call, and ask for nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use bulkhead_identity::csr::PublicKey;
use bulkhead_identity::workload::{Party, Workload};
use bulkhead_proto::egress::Host;
use bulkhead_proto::wire::{
    CallVerdict, CalledService, CalledServices, CalledTask, CertifyTasksRequest, CertifyTasksResponse, Kind,
    KnownAs, NetworkMember, Node, Service, ServiceSpec, Task, TaskKey, TaskState,
};
use bulkhead_proto::{ClusterId, Code, NodeId, TaskId, limits, policy};
use bulkhead_raft::state::{Difference, Key, State, Stored as _, newest};
use tonic::Status;

use super::own;
use crate::authz::stale;
use crate::context::Context;
use crate::view;

/// Of a service that has far more tasks than are told, so many are looked at: while they begin, most are not ready.
const LOOKED_AT: usize = 16 * limits::CALLED_TASKS;

/// What the node hears of services that its tasks call, or that its tasks are of.
pub(super) fn told(state: &State, node: NodeId) -> CalledServices {
    // Those that are to stop, too: their calls go on to their end. One that counts as lost may run there still, and is not to be left without its
    // service's word. Most tasks of a node have their spec in common with others.
    let mut specs = BTreeMap::new();
    for task in view::tasks_of(state, node).filter(|task| task.is_live() || task.state() == TaskState::Lost) {
        let key = (&task.service_id, task.spec_version);
        specs.entry(key).or_insert(task);
    }
    let mut told: BTreeMap<&str, CalledService> = BTreeMap::new();
    for task in specs.into_values() {
        let (Some(spec), Some(own)) = (view::spec_of(state, task), view::newest_of(state, task)) else {
            continue;
        };
        if has_say(own) {
            let entry = told.entry(&own.name).or_insert_with(|| about(own));
            let members = members(state, own).map(|(_, spec)| &spec.name);
            let members = members.filter(|name| !own.callers.contains(name));
            entry.callers = own.callers.iter().chain(members).cloned().collect();
            entry.policy.clone_from(&own.policy);
        }
        let asked = spec.calls.iter().filter_map(|call| named(state, &call.service));
        let asked = asked.filter(|(_, its)| may_call(own, its));
        let asked = asked.map(|(called, its)| (called, its, Vec::new()));
        for (called, its, known) in asked.chain(known_members(state, own)) {
            let entry = told.entry(&its.name).or_insert_with(|| about(its));
            if !known.is_empty() && entry.known.iter().all(|it| it.service != own.name) {
                entry.known.push(KnownAs {
                    service: own.name.clone(),
                    names: known,
                });
            }
            if !entry.here.contains(&own.name) {
                entry.here.push(own.name.clone());
            }
            if entry.tasks.is_empty() {
                let mut tasks: Vec<_> = ready(state, called, node.as_bytes())
                    .filter_map(|task| called_task(state, task))
                    .take(limits::CALLED_TASKS)
                    .collect();
                tasks.sort_unstable_by(|a, b| a.task_id.cmp(&b.task_id));
                entry.tasks = tasks;
            }
        }
    }
    CalledServices {
        services: told.into_values().collect(),
    }
}

/// Whether it says anything of who may call it.
fn has_say(spec: &ServiceSpec) -> bool {
    !spec.callers.is_empty() || spec.policy.is_some() || !spec.networks.is_empty()
}

fn may_call(caller: &ServiceSpec, called: &ServiceSpec) -> bool {
    policy::callers(called).any(|it| it == caller.name) || are_together(caller, called)
}

/// The other services of its networks, each once.
fn members<'a>(
    state: &'a State,
    spec: &'a ServiceSpec,
) -> impl Iterator<Item = (&'a Service, &'a ServiceSpec)> {
    let networks = spec.networks.iter();
    let keys = networks.filter_map(|it| Key::parse(Kind::Network, &it.network_id));
    let services = keys.flat_map(|key| state.users::<Service>(key));
    let others = services.filter_map(|it| Some((it, newest(it)?)));
    let others: BTreeMap<&str, _> = others.map(|it| (&*it.1.name, it)).collect();
    others.into_values().filter(|(_, its)| its.name != spec.name)
}

/// Whether two services have a network in common.
fn are_together(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let mut own = one.networks.iter();
    own.any(|it| other.networks.iter().any(|its| its.network_id == it.network_id))
}

/// The other services of its networks, with the names that it has for each besides the whole one.
///
/// A name is one service's: nobody takes another one's by an alias, the caller's own neither, nor that of a place outside or of a service that
/// the caller names itself.
fn known_members<'a>(
    state: &'a State,
    own: &'a ServiceSpec,
) -> impl Iterator<Item = (&'a Service, &'a ServiceSpec, Vec<String>)> {
    let members: Vec<_> = members(state, own).collect();
    let hosts = own.egress.iter().filter_map(|it| it.host.parse().ok());
    let hosts: Vec<Host> = hosts.filter(|it| *it != Host::Any).collect();
    let mut names = names_of(own, own);
    names.retain(|(rank, _)| *rank != Rank::Alias);
    let is_meant = |name: &str| {
        let mut calls = own.calls.iter();
        let is_outside = hosts.iter().any(|it| it.has_name(name));
        is_outside
            || names.iter().any(|(_, own)| own == name)
            || calls.any(|it| it.service == name || it.alias == name)
    };
    let mut owners: BTreeMap<String, (Rank, usize)> = BTreeMap::new();
    for (number, (_, its)) in members.iter().enumerate() {
        for (rank, name) in names_of(own, its) {
            let owner = owners.entry(name).or_insert((rank, number));
            *owner = (rank, number).min(*owner);
        }
    }
    let mut known = vec![Vec::new(); members.len()];
    for (name, (rank, number)) in owners {
        if rank != Rank::Whole && !is_meant(&name) {
            known[number].push(name);
        }
    }
    let both = members.into_iter().zip(known);
    both.map(|((service, spec), names)| match names.is_empty() {
        true => (service, spec, vec![spec.name.clone()]),
        false => (service, spec, names),
    })
}

/// Whose a name is that several services claim: that of the first kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Whole,
    /// Its name in the caller's own application.
    Short,
    /// That with the application's: `db.shop`.
    WithStack,
    Alias,
}

/// What a caller may call a service of one of its networks.
fn names_of(caller: &ServiceSpec, called: &ServiceSpec) -> Vec<(Rank, String)> {
    let is_common = |it: &&NetworkMember| caller.networks.iter().any(|own| own.network_id == it.network_id);
    let common = called.networks.iter().filter(is_common);
    let aliases = common.flat_map(|it| it.aliases.iter().cloned());
    let stack = &called.stack;
    let own = called.name.strip_prefix(&**stack);
    let own = own.and_then(|it| it.strip_prefix('_'));
    let short = own.filter(|_| caller.stack == *stack).map(str::to_owned);
    let with_stack = own.map(|own| format!("{own}.{stack}"));
    let names = [
        (Rank::Whole, Some(called.name.clone())),
        (Rank::Short, short),
        (Rank::WithStack, with_stack),
    ];
    let names = names.into_iter().filter_map(|(rank, name)| Some((rank, name?)));
    names.chain(aliases.map(|it| (Rank::Alias, it))).collect()
}

fn about(spec: &ServiceSpec) -> CalledService {
    CalledService {
        name: spec.name.clone(),
        ..Default::default()
    }
}

fn named<'a>(state: &'a State, name: &str) -> Option<(&'a Service, &'a ServiceSpec)> {
    let service = state.named(name)?;
    Some((service, newest(service)?))
}

/// The tasks of a service that take calls, from this id on and then those before it. Ids are random: of many tasks, nodes that each begin at
/// their own id hear of others.
pub(super) fn ready<'a>(
    state: &'a State,
    service: &'a Service,
    from: &'a [u8],
) -> impl Iterator<Item = &'a Task> {
    let all = service.key().into_iter().flat_map(move |key| {
        let after = state.users_from::<Task>(key, from);
        let before = state.users::<Task>(key);
        after.chain(before.take_while(move |task| task.id[..] < *from))
    });
    all.take(LOOKED_AT).filter(|task| task.is_serving())
}

/// The task with where its node takes calls; nothing while that is not known.
pub(super) fn called_task(state: &State, task: &Task) -> Option<CalledTask> {
    let node = state.by_id(&task.node_id)?;
    Some(CalledTask {
        task_id: task.id.clone(),
        address: address(node)?.to_string(),
    })
}

/// Where a node takes calls of others.
pub(super) fn address(node: &Node) -> Option<SocketAddr> {
    let port = node.description.as_ref()?.calls_port;
    Some((host(node)?, u16::try_from(port).ok()?).into())
}

pub(super) fn host(node: &Node) -> Option<IpAddr> {
    match node.address.parse::<SocketAddr>() {
        Ok(address) => Some(address.ip()),
        Err(_) => node.address.parse().ok(),
    }
}

/// What becomes of each call that a service declares, and what would let it.
pub fn verdicts(state: &State, spec: &ServiceSpec) -> Vec<CallVerdict> {
    let verdict = |name: &str, port| {
        let mut verdict = CallVerdict {
            service: name.to_owned(),
            port,
            ..Default::default()
        };
        let Some((service, called)) = named(state, name) else {
            verdict.refusal = "there is no such service".into();
            return verdict;
        };
        let enforced = called.policy.iter().filter(|it| !it.audit);
        let permissions = enforced.flat_map(|it| &it.permissions);
        let own = permissions.filter(|it| it.allow.contains(&spec.name));
        verdict.permissions = own.cloned().collect();
        if !may_call(spec, called) {
            verdict.refusal = "it does not let this service call it".into();
            verdict.fix = format!("bulkhead service update {name} --allow-from-add {}", spec.name);
            return verdict;
        }
        let serving = state.users_of::<Task>(service).filter(|it| it.is_serving());
        verdict.answering = u32::try_from(serving.count()).unwrap_or(u32::MAX);
        if verdict.answering == 0 {
            verdict.refusal = "none of its replicas runs".into();
        }
        verdict
    };
    let declared = spec.calls.iter().map(|it| verdict(&it.service, it.port));
    let members = members(state, spec).map(|(_, its)| &its.name);
    let members = members.filter(|name| spec.calls.iter().all(|call| call.service != **name));
    declared.chain(members.map(|name| verdict(name, 0))).collect()
}

/// The newest spec of the service of a task that began or ceased to take calls, if that is the change.
pub(super) fn serving_changed<'a>(state: &'a State, difference: &Difference<'_>) -> Option<&'a ServiceSpec> {
    let (old, new) = difference.of::<Task>()?;
    let changed = old.is_some_and(Task::is_serving) != new.is_some_and(Task::is_serving);
    view::newest_of(state, old.or(new).filter(|_| changed)?)
}

/// The services whose nodes have to hear of a change, by name: who calls a service hears of its tasks and of its word.
pub(super) fn concerned<'a>(state: &'a State, difference: &Difference<'a>) -> Vec<&'a str> {
    let mut called = Vec::from_iter(serving_changed(state, difference));
    if let Some((old, new)) = difference.of::<Node>() {
        if old.is_some() && old.and_then(address) != new.and_then(address) {
            let tasks = new.into_iter().flat_map(|node| state.users_of(node));
            let services = tasks.filter_map(|task| view::newest_of(state, task));
            let services: BTreeMap<&str, _> = services.map(|it| (&*it.name, it)).collect();
            called.extend(services.into_values());
        }
    } else if let Some((old, new)) = difference.of::<Service>() {
        let [old, new] = [old, new].map(|service| service.and_then(newest));
        let say = |it: &'a ServiceSpec| (&it.callers, &it.policy, &it.networks);
        if old.map(say) != new.map(say) {
            called.extend(old.into_iter().chain(new));
        }
    }
    let heard = called.into_iter().filter(|spec| has_say(spec));
    let who = |spec: &'a ServiceSpec| {
        let members = members(state, spec).map(|(_, its)| &*its.name);
        policy::callers(spec).chain([&*spec.name]).chain(members)
    };
    heard.flat_map(who).collect()
}

/// The nodes on which tasks of these services are.
pub(super) fn nodes_of(state: &State, services: &BTreeSet<&str>) -> BTreeSet<NodeId> {
    let services = services.iter().filter_map(|name| state.named::<Service>(name));
    let tasks = services.flat_map(|service| state.users_of::<Task>(service));
    tasks.filter_map(|it| it.node_id[..].try_into().ok()).collect()
}

/// Whom a node may speak for: a live task of its own, and without one whoever calls its published ports.
fn party(state: &State, node: NodeId, asked: &TaskKey) -> Option<Party> {
    if asked.task_id.is_empty() {
        return Some(Party::Ingress(node));
    }
    let id = TaskId::try_from(&asked.task_id[..]).ok()?;
    let task = own::task(state, node, id).ok()??;
    let spec = view::spec_of(state, task).filter(|_| task.is_live())?;
    let service = view::newest_of(state, task)?.name.clone();
    match asked.program {
        true => spec.workload_api.then_some(Party::Program { service }),
        false => Some(Party::Task { service, task: id }),
    }
}

/// Vouches for the keys of a node's own tasks.
pub(super) fn certify(
    context: &Context,
    node: NodeId,
    request: &CertifyTasksRequest,
) -> Result<CertifyTasksResponse, Status> {
    let keys = request.tasks.len();
    let most = limits::TASK_KEYS;
    if keys > most {
        let why = format!("{keys} keys; at most {most} are certified at once");
        return Err(Code::Invalid.refuse(why, "ask again for the others"));
    }
    let state = context.replica.state();
    let cluster = state.cluster().ok_or_else(stale)?;
    let issuers = context.key_ring.issuers(cluster).map_err(|error| {
        tracing::error!(%error, "no task can be certified");
        stale()
    })?;
    let issuer = issuers.last().ok_or_else(stale)?;
    let now = context.now_ms();
    let certificate = |asked: &TaskKey| {
        let workload = Workload {
            cluster: ClusterId::try_from(&cluster.id[..]).ok()?,
            party: party(&state, node, asked)?,
        };
        let key = PublicKey::from_spki(&asked.public_key).ok()?;
        issuer.issue(&workload, &key, now).ok()
    };
    let certificates = request.tasks.iter().map(certificate);
    Ok(CertifyTasksResponse {
        certificates: certificates.map(Option::unwrap_or_default).collect(),
        issuers: issuers.iter().map(|it| it.der().to_vec()).collect(),
    })
}
#[cfg(test)]
pub(super) mod testing {
    use bulkhead_proto::wire::{Call, DesiredState, NodeDescription, Role, ServiceVersion, TaskStatus};

    use super::*;
    pub(in crate::dispatcher) use crate::testing::commit;

    pub(in crate::dispatcher) fn node(n: u8) -> Node {
        Node {
            id: vec![n; 16],
            name: format!("n{n}"),
            role: Role::Worker.into(),
            address: format!("10.0.0.{n}"),
            description: Some(NodeDescription {
                calls_port: 7_444,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    pub(in crate::dispatcher) fn service(n: u8, name: &str, calls: &[&str], callers: &[&str]) -> Service {
        let calls = calls.iter().map(|name| Call {
            service: (*name).into(),
            port: 0,
            alias: String::new(),
        });
        let spec = ServiceSpec {
            name: name.into(),
            calls: calls.collect(),
            callers: callers.iter().map(|it| (*it).into()).collect(),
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

    pub(in crate::dispatcher) fn task(n: u8, service: u8, node: u8, run: TaskState) -> Task {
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
    use bulkhead_proto::wire::{Change, DesiredState};
    use bulkhead_raft::state::{create, replace};

    use super::testing::{commit, node, service, task};
    use super::*;

    /// web on node 1 calls api on node 2 and db on node 3; api lets it, db does not.
    fn world() -> State {
        let mut state = State::default();
        let mut changes: Vec<_> = (1..=3).map(|n| create(node(n))).collect();
        changes.extend([
            create(service(11, "web", &["api", "db", "nobody"], &[])),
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

    fn shown(state: &State, node: u8) -> Vec<String> {
        let told = told(state, NodeId::from_bytes([node; 16]));
        let one = |it: &CalledService| {
            let tasks: Vec<_> = it.tasks.iter().map(|task| &*task.address).collect();
            let (callers, here) = (it.callers.join(","), it.here.join(","));
            format!("{} from {callers} here {here} at {}", it.name, tasks.join(","))
        };
        told.services.iter().map(one).collect()
    }

    #[test]
    fn a_node_hears_of_what_its_tasks_may_call_and_of_who_may_call_them() {
        let state = world();
        assert_eq!(shown(&state, 1), ["api from  here web at 10.0.0.2:7444"]);
        let own = "api from web,admin here  at ";
        assert_eq!(shown(&state, 2), [own]);
        assert_eq!(shown(&state, 3), [own, "db from api here  at "]);
    }

    #[test]
    fn services_of_one_network_call_each_other_by_their_short_names() {
        let mut state = State::default();
        let network = |n: u8| bulkhead_proto::wire::Network {
            id: vec![n; 16],
            name: format!("n{n}"),
            ..Default::default()
        };
        let member = |n: u8, stack: &str, own: &str, networks: &[u8]| {
            let mut service = service(n, &format!("{stack}_{own}"), &[], &[]);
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
                    // Nobody takes another one's name, or that of a place outside.
                    aliases: match own {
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
            let told = told(&state, NodeId::from_bytes([node; 16]));
            let all = told.services.iter().flat_map(|called| {
                called.known.iter().map(|it| {
                    let (names, tasks) = (it.names.join(","), called.tasks.len());
                    format!("{} knows {} as {names} at {tasks}", it.service, called.name)
                })
            });
            all.collect::<Vec<_>>()
        };
        let expected = [
            "shop_web knows edge_proxy as proxy.edge at 1",
            "shop_web knows shop_db as db,db.shop,tables at 1",
        ];
        assert_eq!(known(1), expected);
        let expected = [
            "shop_db knows shop_web as web,web.shop at 1",
            "edge_proxy knows shop_web as web.shop at 1",
        ];
        assert_eq!(
            known(2),
            expected,
            "the proxy and the database have no network in common"
        );
        let (_, db) = named(&state, "shop_db").expect("it is there");
        let said: Vec<_> = verdicts(&state, db)
            .into_iter()
            .map(|it| (it.service, it.answering))
            .collect();
        assert_eq!(said, [("shop_web".to_owned(), 1)]);
    }

    #[test]
    fn what_stands_against_a_call_is_said_with_the_command_that_lets_it() {
        let state = world();
        let (_, web) = named(&state, "web").expect("it is there");
        let said: Vec<_> = verdicts(&state, web)
            .into_iter()
            .map(|it| format!("{} {} {}{}", it.service, it.answering, it.refusal, it.fix))
            .collect();
        let lets = "bulkhead service update db --allow-from-add web";
        let expected = [
            "api 1 ".to_owned(),
            format!("db 0 it does not let this service call it{lets}"),
            "nobody 0 there is no such service".to_owned(),
        ];
        assert_eq!(said, expected);
    }

    #[test]
    fn who_calls_a_service_hears_of_its_tasks_and_of_its_word() {
        let before = world();
        let heard = |changes: Vec<Change>| {
            let mut after = before.clone();
            commit(&mut after, changes);
            let differences: Vec<_> = after.since(&before).collect();
            let services = differences.iter().flat_map(|it| concerned(&after, it)).collect();
            nodes_of(&after, &services)
                .into_iter()
                .map(|node| node.as_bytes()[0])
                .collect::<BTreeSet<u8>>()
        };
        let nodes = |nodes: &[u8]| nodes.iter().copied().collect::<BTreeSet<u8>>();
        let ends = Task {
            desired: DesiredState::Shutdown.into(),
            ..task(22, 12, 2, TaskState::Running)
        };
        let mut ending = before.clone();
        commit(&mut ending, vec![replace(ends.clone())]);
        assert_eq!(
            shown(&ending, 2),
            shown(&before, 2),
            "calls under way go on to their end"
        );
        assert_eq!(heard(vec![replace(ends)]), nodes(&[1, 2, 3]));
        assert_eq!(
            heard(vec![replace(service(12, "api", &[], &["admin"]))]),
            nodes(&[1, 2, 3])
        );
        assert_eq!(
            heard(vec![replace(service(12, "api", &["db"], &["web", "admin"]))]),
            nodes(&[])
        );
        assert_eq!(
            heard(vec![replace(service(11, "web", &["api"], &[]))]),
            nodes(&[])
        );
    }

    #[test]
    fn a_node_speaks_for_its_own_tasks_and_for_whoever_calls_its_ports() {
        let (state, node) = (world(), NodeId::from_bytes([2; 16]));
        let asked = |task_id: &[u8], program| {
            let asked = TaskKey {
                task_id: task_id.into(),
                program,
                ..Default::default()
            };
            party(&state, node, &asked)
        };
        assert!(matches!(asked(&[22; 16], false), Some(Party::Task { service, .. }) if service == "api"));
        assert_eq!(asked(&[22; 16], true), None, "its service did not ask for keys");
        assert_eq!(asked(&[21; 16], false), None, "a task of another node");
        assert_eq!(asked(&[], false), Some(Party::Ingress(node)));
    }
}
