//! Divides what a worker receives between the stacks.
//!
//! A worker rejects assignments above a fixed size as a whole, and a manager builds them in memory for each session. A
//! deployer chooses the sizes of its specs and values, and how many tasks and network members multiply them. The tasks and
//! the routes of a node therefore each have a total. Nothing is left out below it. Above it, the largest stacks are cut to
//! an equal share. Running services outside a stack have no limit.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_platform::fair_share::{fair_limit, interleave};
use bulkhead_proto::policy::InboundPolicy;
use bulkhead_proto::wire::{Kind, Secret, Service, ServiceEndpoints, ServiceSpec, Task, TaskState};
use bulkhead_proto::{limits, policy, stack_name};
use bulkhead_raft::state::{ObjectKey, State};
use prost::Message as _;

use super::assignments::{kept_routes, may_still_run};
use super::node_tasks::TaskGroup;

/// An upper bound on the size of an assigned task without its spec, and on that of one of its volumes with its key.
const TASK_OVERHEAD_BYTES: usize = 256;
/// The usual size of a certificate chain from an ACME authority, with its key.
const MANAGED_SITE_KEY_BYTES: usize = 4 << 10;
/// The size of the protobuf framing of one route.
const ROUTE_OVERHEAD_BYTES: usize = 32;
/// Maximum size of a node's routes in its proxy, which keeps those of each task separately.
const MAX_ROUTE_BYTES: usize = 64 << 20;
/// A route counts at least this often, so the assignments, which have it once, hold at most 16 MiB of routes.
const MIN_ROUTE_COPIES: usize = 4;
/// The size of the protobuf framing of the ports that one client has declared, beyond that of its name in a spec.
const CLIENT_OVERHEAD_BYTES: usize = 4;
/// An upper bound on the size of the host names of one replica that a client must not resolve.
const HIDDEN_HOSTNAME_BYTES: usize = 200;

/// The order in which a node's total is given to its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TaskClass {
    LiveOutsideStack,
    Live,
    Terminated,
}

/// Removes from `groups` the tasks that do not fit in `total_bytes`, and returns them. Within a stack, the tasks that have
/// started are served first, and then the oldest.
///
/// Of the terminated tasks that do not fit, it returns no more than a node keeps. The worker removes the others.
pub(super) fn withhold_tasks<'a>(
    state: &State,
    groups: &mut Vec<TaskGroup<'a>>,
    total_bytes: usize,
) -> Vec<&'a Task> {
    let mut classes: BTreeMap<TaskClass, Vec<_>> = BTreeMap::new();
    for group in groups.iter() {
        let spec_bytes = spec_bytes(state, group);
        for &task in &group.tasks {
            let class = match (task.is_live(), group.spec.stack.is_empty()) {
                (true, true) => TaskClass::LiveOutsideStack,
                (true, false) => TaskClass::Live,
                (false, _) => TaskClass::Terminated,
            };
            classes.entry(class).or_default().push((task, group, spec_bytes));
        }
    }
    let mut withheld: Vec<(&'a str, &'a Task)> = Vec::new();
    let mut free = total_bytes;
    for (class, mut queue) in classes {
        queue.sort_by_key(|(task, ..)| (task.state() < TaskState::Starting, task.fence));
        let mut shares: BTreeMap<&str, TaskShare> = BTreeMap::new();
        let mut running_totals = Vec::new();
        for (task, group, spec_bytes) in queue {
            let share = shares.entry(&group.spec.stack).or_default();
            share.add_task(state, task, group, spec_bytes);
            let spec: &'a ServiceSpec = group.spec;
            running_totals.push(((spec.stack.as_str(), task), share.bytes));
        }
        let limit = match class {
            TaskClass::LiveOutsideStack => usize::MAX,
            TaskClass::Live | TaskClass::Terminated => {
                fair_limit(free, shares.values().map(|share| share.bytes))
            }
        };
        free = free.saturating_sub(shares.values().map(|share| share.bytes.min(limit)).sum());
        let beyond = running_totals.into_iter().filter(|&(_, bytes)| bytes > limit);
        withheld.extend(beyond.map(|(entry, _)| entry));
    }
    if !withheld.is_empty() {
        let ids: BTreeSet<&[u8]> = withheld.iter().map(|(_, task)| &task.id[..]).collect();
        for group in groups.iter_mut() {
            group.tasks.retain(|task| !ids.contains(&task.id[..]));
        }
        groups.retain(|group| !group.tasks.is_empty());
    }
    let (live, mut terminated): (Vec<_>, Vec<_>) = withheld.into_iter().partition(|(_, task)| task.is_live());
    terminated.reverse(); // the newest first
    let kept = interleave(terminated, |&(stack, _)| stack)
        .into_iter()
        .take(limits::MAX_NODE_TASKS);
    live.into_iter().chain(kept).map(|(_, task)| task).collect()
}

/// Returns an upper bound on what the tasks of `groups` need, including the unread ones. [`withhold_tasks`] withholds
/// nothing from a total of this size.
pub(super) fn max_task_bytes(state: &State, groups: &[TaskGroup<'_>]) -> usize {
    let mut total = 0;
    for group in groups {
        let spec_bytes = spec_bytes(state, group);
        for (is_live, unread) in [(true, group.unread.live), (false, group.unread.terminated)] {
            let (mut share, mut largest) = (TaskShare::default(), 0);
            for task in group.tasks.iter().filter(|task| task.is_live() == is_live) {
                share.add_task(state, task, group, spec_bytes);
                largest = largest.max(spec_bytes + task_bytes(state, task, group.spec));
            }
            total += share.bytes + unread * largest;
        }
    }
    total
}

/// Returns the size of the specs that are sent with each task of `group`.
fn spec_bytes(state: &State, group: &TaskGroup<'_>) -> usize {
    let kept = group.tasks.first().and_then(|task| kept_routes(state, task));
    group.spec.encoded_len() + kept.map_or(0, |kept| kept.encoded_len())
}

/// Returns what a task needs apart from its specs and the objects that it shares with other tasks.
fn task_bytes(state: &State, task: &Task, spec: &ServiceSpec) -> usize {
    // The proxy's configuration has a copy of these for each task.
    let sites = spec
        .secrets
        .iter()
        .filter(|secret| secret.tls_port != 0 && may_still_run(task));
    let sites = sites.filter_map(|secret| state.by_id::<Secret>(&secret.secret_id));
    TASK_OVERHEAD_BYTES * (1 + task.volumes.len()) + sites.map(|secret| secret.encoded_len()).sum::<usize>()
}

/// What the tasks of one stack need on a node.
#[derive(Debug, Default)]
struct TaskShare {
    bytes: usize,
    /// The objects that are included in `bytes`. A node receives each of them once.
    objects: BTreeSet<ObjectKey>,
}

impl TaskShare {
    /// Adds a task of `group` and the objects that it needs.
    fn add_task(&mut self, state: &State, task: &Task, group: &TaskGroup<'_>, spec_bytes: usize) {
        let mut bytes = spec_bytes + task_bytes(state, task, group.spec);
        let mut objects = BTreeSet::from_iter(ObjectKey::parse(Kind::Service, &task.service_id));
        if may_still_run(task) {
            objects.extend(sent_objects(group.spec));
        }
        objects.retain(|key| !self.objects.contains(key));
        for key in &objects {
            bytes += if key.kind() == Kind::Service {
                // The node receives the inbound rules of the newest spec, and the name of each client in them once more.
                2 * group.newest_spec.encoded_len()
                    + CLIENT_OVERHEAD_BYTES * policy::callers(group.newest_spec).count()
                    + site_key_bytes(state, group.newest_spec)
            } else {
                state.get(*key).map_or(0, |object| object.encoded_len())
            };
        }
        self.bytes += bytes;
        self.objects.extend(objects);
    }
}

/// Estimates the size of the keys of a service's sites. A node receives one copy for each host name.
fn site_key_bytes(state: &State, spec: &ServiceSpec) -> usize {
    let secrets = spec
        .ingress
        .iter()
        .map(|route| state.by_id::<Secret>(&route.certificate_id));
    secrets
        .map(|secret| secret.map_or(MANAGED_SITE_KEY_BYTES, |secret| secret.size as usize))
        .sum()
}

/// Returns the images, secrets and configs of a spec.
fn sent_objects(spec: &ServiceSpec) -> impl Iterator<Item = ObjectKey> {
    let images = [&spec.image_id, &spec.files_id].map(|id| (Kind::Image, id));
    let secrets = spec
        .secrets
        .iter()
        .map(|secret| (Kind::Secret, &secret.secret_id));
    let configs = spec
        .configs
        .iter()
        .map(|config| (Kind::Config, &config.config_id));
    let all = images.into_iter().chain(secrets).chain(configs);
    all.filter_map(|(kind, id)| ObjectKey::parse(kind, id))
}

/// A service in a network, with its newest spec.
pub(super) type Member<'a> = (&'a Service, &'a ServiceSpec);

/// The routes that fit on a node.
pub(super) struct RoutedMembers<'a> {
    /// The members to which each client gets routes.
    pub(super) members: Vec<Vec<Member<'a>>>,
    /// The stacks at either end of a route that was left out. Connections fail in both directions.
    pub(super) cut_stacks: BTreeSet<&'a str>,
}

/// Returns, for each of the `clients`, those of its network `members` to which it gets routes. A client is the newest spec
/// of a group of local tasks, and their number.
///
/// Each pair of a client's stack and a member's stack is one owner, so a stack that shares a network cannot displace the
/// routes between other stacks.
pub(super) fn routed_members<'a>(
    clients: &[(&'a ServiceSpec, usize)],
    members: impl Fn(&'a ServiceSpec) -> Vec<Member<'a>>,
) -> RoutedMembers<'a> {
    let mut demands: BTreeMap<(&'a str, &'a str), usize> = BTreeMap::new();
    // Each route, with the demand of its pair up to that route.
    let mut routes: Vec<Vec<(Member<'a>, usize)>> = Vec::new();
    for &(client, task_count) in clients {
        let mut of_client = Vec::new();
        // This bounds the time that a stack with thousands of large services takes.
        let own = demands.get(&(client.stack.as_str(), client.stack.as_str()));
        if own.is_none_or(|bytes| *bytes <= MAX_ROUTE_BYTES) {
            for (service, member) in members(client) {
                let aliases: usize = member.networks.iter().map(|network| network.encoded_len()).sum();
                let route = ROUTE_OVERHEAD_BYTES + 2 * client.name.len() + 3 * member.name.len() + aliases;
                let pair = (client.stack.as_str(), member.stack.as_str());
                let bytes = demands.entry(pair).or_default();
                if pair != ("", "") {
                    *bytes = bytes.saturating_add(route.saturating_mul(task_count.max(MIN_ROUTE_COPIES)));
                    *bytes = bytes.saturating_add(MIN_ROUTE_COPIES * hidden_bytes(client, (service, member)));
                }
                if *bytes <= MAX_ROUTE_BYTES {
                    of_client.push(((service, member), *bytes));
                }
            }
        }
        routes.push(of_client);
    }
    let limit = fair_limit(MAX_ROUTE_BYTES, demands.values().copied());
    let mut cut_stacks = BTreeSet::new();
    for (pair, _) in demands.iter().filter(|(_, bytes)| **bytes > limit) {
        cut_stacks.extend([pair.0, pair.1].into_iter().filter(|stack| !stack.is_empty()));
        tracing::warn!(
            stack = pair.0,
            destination.stack = pair.1,
            "a node gets only some of the routes between these stacks; use smaller networks or fewer aliases"
        );
    }
    let within_limit = |of_client: Vec<(Member<'a>, usize)>| {
        let kept = of_client.into_iter().filter(|&(_, bytes)| bytes <= limit);
        Vec::from_iter(kept.map(|(member, _)| member))
    };
    let members = routes.into_iter().map(within_limit).collect();
    RoutedMembers { members, cut_stacks }
}

/// Returns the stacks for which a proxy with these `services` does not keep all compiled expressions.
pub(super) fn stacks_with_cut_policies(services: &[ServiceEndpoints]) -> Vec<&str> {
    let mut demands: BTreeMap<&str, usize> = BTreeMap::new();
    for service in services.iter().filter(|service| service.policy.is_some()) {
        let bytes = InboundPolicy::new(&[], service.policy.as_ref()).compiled_bytes();
        *demands.entry(stack_name::owner(&service.name)).or_default() += bytes;
    }
    let limit = fair_limit(limits::MAX_NODE_POLICY_BYTES, demands.values().copied());
    demands.retain(|_, bytes| *bytes > limit);
    demands.into_keys().filter_map(stack_name::prefix).collect()
}

/// Returns an upper bound on the size of the host names of a member's replicas that `client` must not resolve. Only a
/// template gives each replica a name of its own.
fn hidden_bytes(client: &ServiceSpec, (service, member): Member<'_>) -> usize {
    let mut specs = service
        .versions
        .iter()
        .filter_map(|version| version.spec.as_ref());
    if member.stack.is_empty()
        || member.stack == client.stack
        || !specs.any(|spec| spec.hostname.contains("{{"))
    {
        return 0;
    }
    let replicas = usize::try_from(member.replicas).unwrap_or(usize::MAX);
    HIDDEN_HOSTNAME_BYTES * replicas.min(limits::MAX_UPSTREAM_ENDPOINTS)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{AccessPolicy, Permission, ServiceVersion, TaskStatus};

    use super::*;

    fn spec(stack: &str) -> ServiceSpec {
        ServiceSpec {
            name: format!("{stack}_web"),
            stack: stack.into(),
            ..Default::default()
        }
    }

    #[test]
    fn worker_is_told_of_no_more_withheld_terminated_tasks_than_it_keeps() {
        let task = |number: usize| Task {
            id: number.to_be_bytes().to_vec(),
            status: Some(TaskStatus {
                state: TaskState::Complete.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let tasks = Vec::from_iter((0..2 * limits::MAX_NODE_TASKS).map(task));
        let specs = ["shop", "blog"].map(spec);
        let stacks = specs.iter().zip([&tasks[..1], &tasks[1..]]);
        let mut groups = Vec::from_iter(stacks.map(|(spec, tasks)| TaskGroup {
            spec,
            newest_spec: spec,
            tasks: tasks.iter().collect(),
            unread: Default::default(),
        }));
        let withheld = withhold_tasks(&State::default(), &mut groups, 0);
        assert!(groups.is_empty());
        assert_eq!(withheld.len(), limits::MAX_NODE_TASKS);
        assert!(withheld.contains(&&tasks[0]));
    }

    #[test]
    fn host_names_of_the_replicas_in_another_stack_count_toward_the_routes() {
        let client = spec("blog");
        let clients = vec![(&client, 1); 1_000];
        for (hostname, is_complete) in [("web", true), ("web-{{.Task.Slot}}", false)] {
            let member = ServiceSpec {
                hostname: hostname.into(),
                replicas: 256,
                ..spec("shop")
            };
            let service = Service {
                versions: vec![ServiceVersion {
                    spec: Some(member.clone()),
                    ..Default::default()
                }],
                ..Default::default()
            };
            let routed = routed_members(&clients, |_| vec![(&service, &member)]);
            assert_eq!(
                routed.members.iter().all(|members| members.len() == 1),
                is_complete
            );
            let expected: &[&str] = if is_complete { &[] } else { &["blog", "shop"] };
            assert_eq!(Vec::from_iter(routed.cut_stacks), expected);
        }
    }

    #[test]
    fn only_the_stack_that_exceeds_its_share_of_compiled_policies_is_reported() {
        let permission = Permission {
            method: "GET".into(),
            resource: "/[a-z]{8}".into(),
            ..Default::default()
        };
        let service = |name: String| ServiceEndpoints {
            name,
            policy: Some(AccessPolicy {
                permissions: vec![permission.clone(); 64],
                audit: false,
            }),
            ..Default::default()
        };
        let mut services = vec![service("shop_api".into())];
        assert!(stacks_with_cut_policies(&services).is_empty());
        services.extend((0..50).map(|number| service(format!("flood_{number}"))));
        assert_eq!(stacks_with_cut_policies(&services), ["flood"]);
    }
}
