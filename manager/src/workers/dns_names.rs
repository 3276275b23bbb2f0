//! Decides by which DNS names a client finds the services on its networks, and their slots.
//!
//! Services of different stacks can share a network. An alias from another stack never takes over a name that the client
//! would otherwise resolve to a service, a slot or a declared egress destination. Neither an alias nor a host name takes
//! over the name of a service that the client cannot reach, or that was removed and still has its lease. An alias or a
//! host name that two stacks claim resolves to neither for the clients in other stacks.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::egress::EgressHost;
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::template::{TemplateValues, docker_slot};
use bulkhead_proto::wire::{AddressLease, NetworkMember, Node, Service, ServiceSpec, SlotNames, Task};
use bulkhead_proto::{NodeId, TaskId, dns, limits, stack_name};
use bulkhead_raft::state::{State, current_spec};

use super::endpoints::{may_connect, reachable_tasks, service_by_name};
use crate::queries;

/// Precedence of a DNS name. If several services claim a name, the earliest variant wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DnsNamePrecedence {
    Full,
    /// The service's name without the stack prefix, for a client in the same stack.
    Short,
    /// The name qualified with the stack, such as `db.shop`.
    WithStack,
    /// An alias of the client itself, or of a service in its stack.
    Alias,
    /// The qualified name of a service in another stack. It has a low precedence, because that stack can
    /// choose both parts of the name freely.
    ForeignWithStack,
    ForeignAlias,
}

impl DnsNamePrecedence {
    fn is_alias(self) -> bool {
        match self {
            Self::Alias | Self::ForeignAlias => true,
            Self::Full | Self::Short | Self::WithStack | Self::ForeignWithStack => false,
        }
    }
}

/// The host names of the numbered replicas of each service, so that they are expanded once for all clients of a node.
pub(super) type HostnameCache<'a> = BTreeMap<&'a str, Vec<String>>;

/// All host names that each service claims, so that they are expanded once for all clients of a node.
pub(super) type ClaimedHostnames<'a> = BTreeMap<&'a str, BTreeSet<String>>;

/// Returns the DNS names and host names that several stacks claim, among the network `members` and the upstreams of
/// `client` on `node`. `task_upstreams` are the upstreams of its tasks there, which can have older versions.
pub(super) fn contested_names<'a>(
    state: &'a State,
    node: NodeId,
    client: &ServiceSpec,
    task_upstreams: &[&str],
    members: &[(&'a Service, &'a ServiceSpec)],
    cache: &mut ClaimedHostnames<'a>,
) -> BTreeSet<String> {
    let newest = client.upstreams.iter().map(|upstream| upstream.service.as_str());
    let declared: BTreeSet<&str> = newest.chain(task_upstreams.iter().copied()).collect();
    let declared = declared
        .into_iter()
        .filter_map(|name| service_by_name(state, name));
    let mut peers = members.to_vec();
    peers.extend(declared.filter(|(_, spec)| may_connect(client, spec)));
    let mut contested = BTreeSet::new();
    if peers.iter().all(|(_, spec)| spec.stack == client.stack) {
        return contested;
    }
    let mut first_claimants: BTreeMap<String, &str> = BTreeMap::new();
    for (service, spec) in peers {
        let hostnames = cache
            .entry(spec.name.as_str())
            .or_insert_with(|| claimed_hostnames(state, node, service, spec));
        let names = claimed_names(client, spec).into_iter().map(|(_, name)| name);
        for name in names.chain(hostnames.iter().cloned()) {
            if *first_claimants.entry(name.clone()).or_insert(spec.stack.as_str()) != spec.stack.as_str() {
                contested.insert(name);
            }
        }
    }
    contested
}

/// Returns the host names that a service's spec sets, and all that `node` receives for its tasks. A task can have
/// the host name of an older version.
fn claimed_hostnames(state: &State, node: NodeId, service: &Service, spec: &ServiceSpec) -> BTreeSet<String> {
    let versions = service
        .versions
        .iter()
        .filter_map(|version| version.spec.as_ref());
    if versions
        .chain([spec])
        .all(|spec| spec.hostname.is_empty() && spec.domainname.is_empty())
    {
        return BTreeSet::new();
    }
    let tasks = reachable_tasks(state, service, &node);
    let of_tasks = slots(state, service, spec, &tasks).into_iter();
    of_tasks
        .flat_map(|slot| slot.hostnames)
        .chain(numbered_hostnames(spec))
        .collect()
}

/// Returns the additional DNS names of each service that shares a network with `client`, in the order of `members`. A
/// service without additional names gets its full name.
///
/// A name resolves to one service, except for an alias that services of one stack share. An alias cannot shadow an egress
/// destination or an upstream that the client declares. The time grows with the number of names, and not with its square.
pub(super) fn aliases<'a>(
    state: &State,
    client: &ServiceSpec,
    members: &[(&Service, &'a ServiceSpec)],
    contested: &BTreeSet<String>,
    cache: &mut HostnameCache<'a>,
) -> Vec<Vec<String>> {
    let hosts = client.egress.iter().filter_map(|egress| egress.host.parse().ok());
    let (any, hosts): (Vec<EgressHost>, Vec<EgressHost>) = hosts.partition(|host| *host == EgressHost::Any);
    let claims: Vec<_> = members
        .iter()
        .map(|(_, member)| claimed_names(client, member))
        .collect();
    // A stack's deployer chooses its aliases, so they must not attract traffic for the internet or for a third stack.
    let may_capture = |name: &str, owner: &ServiceSpec| {
        let is_external = !any.is_empty() && name.contains('.');
        !owner.stack.is_empty()
            && (is_external || contested.contains(name) || names_other_stack(state, client, owner, name))
    };
    let is_declared = |name: &str| {
        let mut upstreams = client.upstreams.iter();
        hosts.iter().any(|host| host.matches_name(name))
            || upstreams.any(|upstream| upstream.service == name || upstream.alias == name)
    };
    let replica_names = ReplicaNames::new(client, members, cache);
    let mut claimants: BTreeMap<String, BTreeSet<(DnsNamePrecedence, usize)>> = BTreeMap::new();
    for (index, (_, member)) in members.iter().enumerate() {
        for (rank, name) in claims[index].iter().cloned() {
            if rank == DnsNamePrecedence::ForeignAlias && may_capture(&name, member) {
                continue;
            }
            if rank < DnsNamePrecedence::ForeignWithStack || !replica_names.is_taken(&name, member) {
                claimants.entry(name).or_default().insert((rank, index));
            }
        }
    }
    let mut aliases = vec![Vec::new(); members.len()];
    for (name, claims) in claimants {
        let Some(&(best, owner)) = claims.first() else {
            continue;
        };
        if best == DnsNamePrecedence::Full || is_declared(&name) {
            continue;
        }
        for (rank, index) in claims {
            let is_shared =
                best.is_alias() && rank.is_alias() && members[index].1.stack == members[owner].1.stack;
            if is_shared || (rank, index) == (best, owner) {
                aliases[index].push(name.clone());
            }
        }
    }
    for (names, (_, member)) in aliases.iter_mut().zip(members) {
        if names.is_empty() {
            names.push(member.name.clone());
        }
    }
    aliases
}

/// Returns the host names of the `slots` of `upstream` that `client` must not resolve.
pub(super) fn hidden_hostnames(
    state: &State,
    client: &ServiceSpec,
    upstream: &ServiceSpec,
    slots: &[SlotNames],
    contested: &BTreeSet<String>,
) -> Vec<String> {
    if upstream.stack.is_empty() || is_own(client, upstream) {
        return Vec::new();
    }
    let hostnames: BTreeSet<&String> = slots.iter().flat_map(|slot| &slot.hostnames).collect();
    let hostnames = hostnames.into_iter();
    let is_contested = |name: &str| {
        let service = name.strip_prefix(dns::TASKS_PREFIX);
        contested.contains(name) || service.is_some_and(|service| contested.contains(service))
    };
    hostnames
        .filter(|name| is_contested(name.as_str()) || names_other_stack(state, client, upstream, name))
        .cloned()
        .collect()
}

/// Returns whether `client` would use the DNS name `name` for a service that is not in the stack of `claimant`, or for its
/// replicas. That service need not be reachable, and counts for as long as it has a lease.
fn names_other_stack(state: &State, client: &ServiceSpec, claimant: &ServiceSpec, name: &str) -> bool {
    let name = name.strip_prefix(dns::TASKS_PREFIX).unwrap_or(name);
    if let Some((service, slot)) = name.rsplit_once('-')
        && slot.parse::<u32>().is_ok()
        && state.has_slots_outside(&claimant.stack, service)
    {
        return true;
    }
    let services = [
        Some(stack_name::with_prefix(&client.stack, name)),
        stack_name::prefix(name).map(|_| name.to_owned()),
        name.split_once('.')
            .map(|(short, stack)| format!("{stack}_{short}")),
    ];
    services.iter().flatten().any(|service| {
        let spec = state.named::<Service>(service).and_then(current_spec);
        let lease = state.named::<AddressLease>(service);
        let stack = spec.map(|spec| &spec.stack).or(lease.map(|lease| &lease.stack));
        stack.is_some_and(|stack| *stack != claimant.stack)
    })
}

/// Returns whether `client` must not resolve the names of the slots of `upstream`, because the slots of another stack have
/// them too.
pub(super) fn hides_slot_names(state: &State, client: &ServiceSpec, upstream: &ServiceSpec) -> bool {
    !upstream.stack.is_empty()
        && !is_own(client, upstream)
        && state.has_slots_outside(&upstream.stack, &upstream.name)
}

/// Returns whether the service `upstream` is the service `client` itself, or belongs to the same stack.
fn is_own(client: &ServiceSpec, upstream: &ServiceSpec) -> bool {
    client.name == upstream.name || (!client.stack.is_empty() && client.stack == upstream.stack)
}

/// Returns the DNS names that a service on a shared network requests for itself, as `client` sees them.
/// Another service may win any of these names.
fn claimed_names(client: &ServiceSpec, upstream: &ServiceSpec) -> Vec<(DnsNamePrecedence, String)> {
    let is_common = |network: &&NetworkMember| {
        let mut joined = client.networks.iter();
        joined.any(|member| member.network_id == network.network_id)
    };
    let is_own = is_own(client, upstream);
    let (qualified_rank, alias_rank) = if is_own {
        (DnsNamePrecedence::WithStack, DnsNamePrecedence::Alias)
    } else {
        (
            DnsNamePrecedence::ForeignWithStack,
            DnsNamePrecedence::ForeignAlias,
        )
    };
    let common = upstream.networks.iter().filter(is_common);
    let aliases = common.flat_map(|network| &network.aliases);
    let short = dns::short_name(upstream);
    let names = [
        (DnsNamePrecedence::Full, Some(upstream.name.clone())),
        (
            DnsNamePrecedence::Short,
            short.filter(|_| is_own).map(str::to_owned),
        ),
        (
            qualified_rank,
            short.map(|name| format!("{name}.{}", upstream.stack)),
        ),
    ];
    let names = names.into_iter().filter_map(|(rank, name)| Some((rank, name?)));
    names
        .chain(aliases.map(|alias| (alias_rank, alias.clone())))
        .collect()
}

/// The DNS names of replicas that a service in another stack than the client's cannot claim.
#[derive(Default)]
struct ReplicaNames<'a> {
    /// The name of each service as it appears in the names of its slots, and as it is.
    services: BTreeSet<(String, &'a str)>,
    /// The host names in the client's stack.
    hostnames: BTreeSet<&'a str>,
}

impl<'a> ReplicaNames<'a> {
    fn new<'spec: 'a>(
        client: &'a ServiceSpec,
        members: &[(&Service, &'spec ServiceSpec)],
        cache: &'a mut HostnameCache<'spec>,
    ) -> Self {
        let mut names = Self::default();
        let specs = || members.iter().map(|&(_, spec)| spec);
        if specs().all(|spec| is_own(client, spec)) {
            return names;
        }
        let with_hostname = || specs().filter(|spec| is_own(client, spec) && !spec.hostname.is_empty());
        for spec in with_hostname() {
            cache
                .entry(spec.name.as_str())
                .or_insert_with(|| numbered_hostnames(spec));
        }
        let cache: &'a HostnameCache<'spec> = cache;
        for spec in with_hostname() {
            names
                .hostnames
                .extend(cache[spec.name.as_str()].iter().map(String::as_str));
        }
        for spec in specs() {
            names
                .services
                .insert((spec.name.replace('_', "-"), spec.name.as_str()));
        }
        for upstream in &client.upstreams {
            names
                .services
                .insert((upstream.service.replace('_', "-"), upstream.service.as_str()));
        }
        names
    }

    /// Returns whether `name` refers to the replicas of a service other than `claimant`.
    fn is_taken(&self, name: &str, claimant: &ServiceSpec) -> bool {
        let is_slot_name = |(prefix, slot): (&str, &str)| {
            // A slot's name can have a truncated prefix. If any service matches, the first from that prefix on does.
            let mut from_prefix = self.services.range((prefix.to_owned(), "")..);
            let first = from_prefix.find(|(_, service)| *service != claimant.name.as_str());
            first
                .zip(slot.parse::<u32>().ok())
                .is_some_and(|((_, service), slot)| dns::slot_name(service, slot) == name)
        };
        name.starts_with(dns::TASKS_PREFIX)
            || self.hostnames.contains(name)
            || name.rsplit_once('-').is_some_and(is_slot_name)
    }
}

/// Returns those host names of a service's replicas that do not depend on their tasks.
fn numbered_hostnames(spec: &ServiceSpec) -> Vec<String> {
    let environment = hostname_environment(spec);
    let of_slot = |slot: u32| {
        let values = TemplateValues {
            slot: docker_slot(spec, slot),
            ..service_values(spec, &environment)
        };
        hostnames(spec, &values)
    };
    // A service without numbered slots keeps its host name too.
    let slots = numbered_slots(spec).skip(1).chain([1]);
    slots.flat_map(of_slot).collect()
}

/// Returns the DNS names of a service's slots (replica positions). `tasks` are the tasks that the node can
/// reach, the serving ones first. A slot that waits for an address has no names.
pub(super) fn slots(state: &State, service: &Service, spec: &ServiceSpec, tasks: &[&Task]) -> Vec<SlotNames> {
    let mut slots: BTreeMap<u32, Option<&Task>> = numbered_slots(spec).map(|slot| (slot, None)).collect();
    for &task in tasks {
        slots.entry(task.slot).or_default().get_or_insert(task);
    }
    let mut environments: BTreeMap<Option<u64>, Vec<String>> = BTreeMap::new();
    let names = |(slot, task): (u32, Option<&Task>)| {
        // During an update, a task has the host name of its own version.
        let spec = task
            .and_then(|task| service.spec(task.spec_version))
            .unwrap_or(spec);
        let environment = environments
            .entry(task.map(|task| task.spec_version))
            .or_insert_with(|| hostname_environment(spec));
        let node = task.and_then(|task| state.by_id::<Node>(&task.node_id));
        let values = TemplateValues {
            slot: docker_slot(spec, slot),
            service_id: service.id[..].try_into().ok(),
            task_id: task.and_then(|task| task.id[..].try_into().ok()),
            node_id: node.and_then(|node| node.id[..].try_into().ok()),
            // The managers chose the node's name. With the host name that it reports, a node could claim any DNS name.
            node_hostname: node.map(|node| &*node.name),
            ..service_values(spec, environment)
        };
        // A task from before the lease has another address than its slot, if an older service has kept that address.
        let task_id = task.and_then(|task| TaskId::try_from(&task.id[..]).ok());
        let key = task_id.map(ReplicaSlotKey::of_task);
        let key = key.or_else(|| queries::slot_key(state, &service.id, slot))?;
        Some(SlotNames {
            key: key.0,
            name: dns::slot_name(&spec.name, slot),
            hostnames: hostnames(spec, &values),
        })
    };
    slots.into_iter().filter_map(names).collect()
}

/// Returns the slots (replica positions) whose DNS names resolve even while they have no task. The slots of a
/// global service are not consecutive, and a node cannot reach all slots of a very large service.
fn numbered_slots(spec: &ServiceSpec) -> impl Iterator<Item = u32> {
    let is_small = usize::try_from(spec.replicas).is_ok_and(|count| count <= limits::MAX_UPSTREAM_ENDPOINTS);
    1..=if is_small && !spec.global {
        spec.replicas
    } else {
        0
    }
}

/// Returns the variables that the template of the host name refers to. Otherwise each replica would index the whole
/// environment.
fn hostname_environment(spec: &ServiceSpec) -> Vec<String> {
    let mut quoted: BTreeSet<&str> = spec.hostname.split('"').skip(1).step_by(2).collect();
    let mut used = Vec::new();
    for entry in &spec.environment {
        if quoted.is_empty() {
            break;
        }
        if entry.split_once('=').is_some_and(|(name, _)| quoted.remove(name)) {
            used.push(entry.clone());
        }
    }
    used
}

fn service_values<'a>(spec: &'a ServiceSpec, environment: &'a [String]) -> TemplateValues<'a> {
    TemplateValues {
        service_name: &spec.name,
        environment,
        ..TemplateValues::default()
    }
}

/// Returns the lowercase host names that the spec's `hostname` and `domainname` give one replica, the fully
/// qualified one first. A name is omitted while one of its placeholders has no value.
fn hostnames(spec: &ServiceSpec, values: &TemplateValues<'_>) -> Vec<String> {
    let custom = (!spec.hostname.is_empty()).then(|| values.expand(&spec.hostname));
    let hostname = custom
        .clone()
        .unwrap_or_else(|| dns::slot_name(&spec.name, values.slot));
    let names = dns::qualified_name(&hostname, &spec.domainname)
        .into_iter()
        .chain(custom);
    let valid = names.filter(|name| dns::is_valid_name(name));
    valid.map(|name| name.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Egress, Network, ServiceVersion, TaskState, Upstream};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::workers::endpoints::services_for_node;
    use crate::workers::endpoints::testing::{self, commit, node, task};
    use crate::workers::node_tasks::NodeTasks;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);

    fn aliases<'a>(
        state: &State,
        client: &ServiceSpec,
        members: &[(&Service, &'a ServiceSpec)],
        cache: &mut HostnameCache<'a>,
    ) -> Vec<Vec<String>> {
        let contested = contested_names(state, NODE, client, &[], members, &mut ClaimedHostnames::new());
        super::aliases(state, client, members, &contested, cache)
    }

    fn member(stack: &str, name: &str, hostname: &str, aliases: &[&str]) -> ServiceSpec {
        ServiceSpec {
            name: format!("{stack}_{name}"),
            stack: stack.into(),
            replicas: 2,
            hostname: hostname.into(),
            networks: vec![NetworkMember {
                aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn network_alias_in_another_stack_cannot_shadow_a_service_name_in_the_clients_stack() {
        let client = member("shop", "web", "", &[]);
        let db = member("shop", "db", "pg-{{.Task.Slot}}", &["ledger"]);
        let claims = [
            "db",
            "db.shop",
            "ledger",
            "pg-2",
            "shop-db-1",
            "tasks.db",
            "unclaimed",
        ];
        let intruder = member("aaa", "intruder", "", &claims);
        let service = Service::default();
        let members = [&intruder, &db, &client].map(|spec| (&service, spec));
        let names: Vec<String> = aliases(&State::default(), &client, &members, &mut HostnameCache::new())
            .iter()
            .map(|names| names.join(" "))
            .collect();
        assert_eq!(
            names,
            ["intruder.aaa unclaimed", "db db.shop ledger", "web web.shop"]
        );
    }

    #[test]
    fn only_the_services_of_one_stack_share_an_alias() {
        let specs = [("aaa", "x"), ("shop", "a"), ("shop", "b")]
            .map(|(stack, name)| member(stack, name, "", &["search"]));
        let service = Service::default();
        let members = specs.each_ref().map(|spec| (&service, spec));
        let names = aliases(&State::default(), &specs[1], &members, &mut HostnameCache::new());
        let names = Vec::from_iter(names.iter().map(|names| names.join(" ")));
        assert_eq!(names, ["x.aaa", "a a.shop search", "b b.shop search"]);
    }

    #[test]
    fn qualified_service_name_in_another_stack_cannot_shadow_a_dns_name() {
        let client = member("shop", "web", "", &[]);
        let db = member("shop", "db", "pg.lan", &["ledger.internal"]);
        let service = Service::default();
        for (stack, name) in [("db", "tasks"), ("internal", "ledger"), ("lan", "pg")] {
            let intruder = member(stack, name, "", &[]);
            let members = [&intruder, &db, &client].map(|spec| (&service, spec));
            assert_eq!(
                aliases(&State::default(), &client, &members, &mut HostnameCache::new())[0],
                [format!("{stack}_{name}")]
            );
        }
    }

    #[test]
    fn dns_alias_from_another_stack_cannot_shadow_an_external_name_or_a_third_stacks_alias() {
        let mut client = member("edge", "proxy", "", &[]);
        client.egress = vec![Egress {
            host: "*".into(),
            port: 443,
        }];
        let intruder = member("aaa", "intruder", "", &["pay", "api.example.com", "unclaimed"]);
        let victim = member("billing", "api", "", &["pay"]);
        let service = Service::default();
        let members = [&intruder, &victim, &client].map(|spec| (&service, spec));
        let names = aliases(&State::default(), &client, &members, &mut HostnameCache::new());
        assert_eq!(names[0], ["intruder.aaa", "unclaimed"]);
        assert_eq!(names[1], ["api.billing"]);
    }

    #[test]
    fn alias_or_host_name_in_another_stack_cannot_take_the_name_of_a_removed_service() {
        let lease = |id: u8, stack: &str| AddressLease {
            id: vec![id; 16],
            service: format!("{stack}_db"),
            stack: stack.into(),
            offsets: vec![id.into()],
            ..Default::default()
        };
        let state = crate::testing::state([lease(1, "shop"), lease(2, "wiki"), lease(3, "aaa")].map(create));
        let taken = [
            "db",
            "db.shop",
            "db.wiki",
            "shop-db-1",
            "shop_db",
            "tasks.db",
            "wiki-db-3",
            "wiki_db",
        ];
        let claims = [&taken[..], &["aaa_db", "unclaimed"][..]].concat();
        let (client, intruder) = (
            member("shop", "web", "", &[]),
            member("aaa", "intruder", "", &claims),
        );
        let service = Service::default();
        let members = [&intruder, &client].map(|spec| (&service, spec));
        assert_eq!(
            aliases(&state, &client, &members, &mut HostnameCache::new())[0],
            ["aaa_db", "intruder.aaa", "unclaimed"]
        );
        let slots = [SlotNames {
            hostnames: claims.iter().map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        }];
        assert_eq!(
            hidden_hostnames(&state, &client, &intruder, &slots, &BTreeSet::new()),
            taken
        );
    }

    #[test]
    fn alias_or_host_name_cannot_take_the_alias_or_host_name_of_a_third_stack() {
        let client = member("edge", "proxy", "", &[]);
        let api = member("shop", "a", "pay", &["api"]);
        let auth = ServiceSpec {
            global: true,
            ..member("shop", "b", "auth", &[])
        };
        let (state, service) = (State::default(), Service::default());
        for (hostname, is_hidden) in [
            ("api", true),
            ("tasks.api", true),
            ("auth", true),
            ("free", false),
        ] {
            let intruder = member("aaa", "x", hostname, &["api", "pay", "unclaimed"]);
            let members = [&intruder, &client, &api, &auth].map(|spec| (&service, spec));
            let names = aliases(&state, &client, &members, &mut HostnameCache::new());
            assert_eq!(names[0], ["unclaimed", "x.aaa"]);
            let contested =
                contested_names(&state, NODE, &client, &[], &members, &mut ClaimedHostnames::new());
            let slots = [SlotNames {
                hostnames: vec![hostname.to_owned()],
                ..Default::default()
            }];
            let hidden = hidden_hostnames(&state, &client, &intruder, &slots, &contested);
            assert_eq!(hidden == [hostname], is_hidden, "{hostname}");
        }
    }

    #[test]
    fn host_name_of_a_task_of_an_older_version_is_contested_too() {
        let (client, victim) = (member("edge", "proxy", "", &[]), member("shop", "a", "auth", &[]));
        let newest = member("aaa", "x", "", &[]);
        for task_state in [TaskState::Starting, TaskState::Running] {
            let mut intruder = testing::service(11, "aaa_x", &[], &[]);
            intruder.versions[0].spec.as_mut().expect("one").hostname = "auth".into();
            let mut state = State::default();
            let changes = vec![
                create(node(1)),
                create(intruder.clone()),
                create(task(21, 11, 1, task_state)),
            ];
            commit(&mut state, changes);
            let other = Service::default();
            let members = [(&intruder, &newest), (&other, &client), (&other, &victim)];
            let contested =
                contested_names(&state, NODE, &client, &[], &members, &mut ClaimedHostnames::new());
            assert_eq!(Vec::from_iter(contested), ["auth"], "{task_state:?}");
        }
    }

    #[test]
    fn upstream_that_only_an_older_version_of_the_client_declares_contests_names_too() {
        let in_front = |mut spec: ServiceSpec| {
            spec.networks[0].network_id = vec![31; 16];
            spec
        };
        let stored = |id: u8, specs: Vec<ServiceSpec>| {
            let version = |(number, spec): (u64, ServiceSpec)| ServiceVersion {
                number,
                spec: Some(spec),
                created_at: 0,
            };
            create(Service {
                id: vec![id; 16],
                versions: (1..).zip(specs).map(version).collect(),
                ..Default::default()
            })
        };
        let newest = in_front(member("edge", "proxy", "", &[]));
        let mut older = newest.clone();
        older.upstreams.push(Upstream {
            service: "shop_a".into(),
            ..Default::default()
        });
        let victim = ServiceSpec {
            allow_from: vec!["edge_proxy".into()],
            networks: Vec::new(),
            ..member("shop", "a", "auth", &[])
        };
        let front = Network {
            id: vec![31; 16],
            name: "front".into(),
            ..Default::default()
        };
        let mut state = State::default();
        let changes = vec![
            create(node(1)),
            create(front),
            stored(11, vec![older, newest]),
            stored(12, vec![victim]),
            stored(13, vec![in_front(member("aaa", "x", "", &["auth"]))]),
            create(task(21, 11, 1, TaskState::Running)),
        ];
        commit(&mut state, changes);
        let sent = services_for_node(&NodeTasks::read(&state, NODE));
        assert_eq!(sent.services[0].aliases[0].names, ["x.aaa"]);
    }

    #[test]
    fn alias_in_another_stack_cannot_take_the_name_of_a_slot_of_a_declared_upstream() {
        let mut client = member("edge", "proxy", "", &[]);
        client.upstreams = vec![Upstream {
            service: "shop_db".into(),
            ..Default::default()
        }];
        let intruder = member("aaa", "x", "", &["shop-db-1", "unclaimed"]);
        let service = Service::default();
        let members = [&intruder, &client].map(|spec| (&service, spec));
        let names = aliases(&State::default(), &client, &members, &mut HostnameCache::new());
        assert_eq!(names[0], ["unclaimed", "x.aaa"]);
    }

    #[test]
    fn alias_in_another_stack_cannot_take_the_name_of_a_slot_even_if_that_is_truncated() {
        let client = member("shop", "web", "", &[]);
        let long = member("wiki", &"x".repeat(58), "", &[]);
        let [db, db2] = ["db", "db2"].map(|name| member("wiki", name, "", &[]));
        let truncated = dns::slot_name(&long.name, 12);
        let claims = [
            truncated.as_str(),
            "wiki-db-7",
            "wiki-db2-1",
            "wiki-d-1",
            "wiki-db-07",
            "aaa-own-1",
        ];
        let intruder = member("aaa", "own", "", &claims);
        let service = Service::default();
        let members = [&intruder, &client, &db, &db2, &long].map(|spec| (&service, spec));
        assert_eq!(
            aliases(&State::default(), &client, &members, &mut HostnameCache::new())[0],
            ["aaa-own-1", "own.aaa", "wiki-d-1", "wiki-db-07"]
        );
    }

    #[test]
    fn host_names_are_expanded_once_for_all_clients_and_only_with_their_own_variables() {
        let db = ServiceSpec {
            environment: ["OTHER=1", "ROLE=pg", "ROLE=ignored"].map(str::to_owned).to_vec(),
            ..member("shop", "db", "{{env \"ROLE\"}}-{{.Task.Slot}}", &[])
        };
        assert_eq!(hostname_environment(&db), ["ROLE=pg"]);
        let intruder = member("aaa", "intruder", "", &["pg-1", "pg-3"]);
        let (state, service, mut cache) = (State::default(), Service::default(), HostnameCache::new());
        let members = [&intruder, &db].map(|spec| (&service, spec));
        assert_eq!(
            aliases(&state, &db, &members, &mut cache)[0],
            ["intruder.aaa", "pg-3"]
        );
        cache.insert("shop_db", vec!["pg-3".to_owned()]);
        assert_eq!(
            super::aliases(&state, &db, &members, &BTreeSet::new(), &mut cache)[0],
            ["intruder.aaa", "pg-1"]
        );
    }

    #[test]
    fn slot_that_waits_for_its_lease_claims_no_address() {
        let state = crate::testing::objects::state([crate::testing::objects::service(1, "db", 2, |_| {})]);
        let lease = AddressLease {
            id: vec![1; 16],
            service: "db".into(),
            offsets: vec![4, 5],
            ..Default::default()
        };
        let mut leased = state.clone();
        commit(&mut leased, vec![create(lease)]);
        let offsets = |state: &State| -> Vec<u32> {
            let service = state.named::<Service>("db").expect("the service exists");
            let slots = slots(state, service, current_spec(service).expect("a spec"), &[]);
            slots
                .iter()
                .map(|slot| ReplicaSlotKey(slot.key).offset())
                .collect()
        };
        assert_eq!((offsets(&state), offsets(&leased)), (vec![], vec![5]));
    }

    #[test]
    fn replica_dns_names_exist_even_while_the_replica_has_no_task() {
        let mut state = State::default();
        commit(&mut state, vec![create(node(1))]);
        let first = Task {
            slot: 1,
            ..task(21, 11, 1, TaskState::Starting)
        };
        for (hostname, domainname, expected) in [
            ("", "", ["shop-db-1 ", "shop-db-2 "]),
            ("PG{{.Task.Slot}}", "", ["shop-db-1 pg1", "shop-db-2 pg2"]),
            ("pg", "lan", ["shop-db-1 pg.lan,pg", "shop-db-2 pg.lan,pg"]),
            ("", "lan", ["shop-db-1 shop-db-1.lan", "shop-db-2 shop-db-2.lan"]),
            ("pg-{{.Node.Hostname}}", "", ["shop-db-1 pg-n1", "shop-db-2 "]),
        ] {
            let spec = ServiceSpec {
                domainname: domainname.into(),
                ..member("shop", "db", hostname, &[])
            };
            let slots = slots(&state, &Service::default(), &spec, &[&first]);
            let describe = |slot: &SlotNames| format!("{} {}", slot.name, slot.hostnames.join(","));
            assert_eq!(
                slots.iter().map(describe).collect::<Vec<_>>(),
                expected,
                "{hostname}"
            );
        }
    }
}
