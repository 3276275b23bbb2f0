//! Resolves the names of services and slots for a local task.
//!
//! A task sees only the services that it may connect to. If several of them claim a name, this order decides:
//!
//! 1. the task's own names;
//! 2. the names and aliases of services, and the hosts that egress rules name in full;
//! 3. `tasks.NAME`;
//! 4. the names of slots, `SERVICE-SLOT`, and then the host names that specs set, in the task's own stack;
//! 5. the same names in other stacks.
//!
//! An alias or a host name from another stack never hides a name that the task looks up to find its own stack or an
//! external host.

use super::{DISCOVERY_API, RoutingTable, ServiceRoutes, TaskRoutes, is_foreign, names_of};
use crate::address;
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::wire::SlotNames;
use bulkhead_proto::{TaskId, dns};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

impl ServiceRoutes {
    /// Returns the number of replicas to which a task of this service, whose name is `own_name`, may connect.
    pub fn reachable_replicas(&self, own_name: &str) -> usize {
        if self.allowed_sources.contains(own_name) {
            self.slots.len()
        } else {
            0
        }
    }

    /// Returns the DNS aliases of this service for a client that shares a network with it.
    pub fn aliases_for(&self, client: &str) -> Option<&[String]> {
        self.aliases.get(client).map(Vec::as_slice)
    }
}

impl RoutingTable {
    /// Returns the addresses of a lowercase name in the cluster, or `None` if the task must treat the name as external.
    /// The list is empty for `tasks.NAME` if the service has no task, and for a new service until it has its address.
    pub(crate) fn resolve_name(&self, source: TaskId, name: &str) -> Option<Vec<Ipv4Addr>> {
        let routes = self.local_tasks.get(&source)?;
        let named = self.services_named(routes, name);
        let is_own = routes.own_names.iter().any(|own| own == name);
        if is_own && !named.contains_key(routes.service.as_str()) {
            return Some(vec![address::of_task(source)]);
        }
        let known = routes.names.get(name).copied();
        if !named.is_empty() {
            let is_shared = named.len() > 1;
            let has_any_task = named.values().any(|peer| !peer.tasks.is_empty());
            let mut addresses = BTreeSet::new();
            for (service, peer) in named {
                let is_member = service == routes.service;
                if is_member && is_own {
                    addresses.insert(address::of_task(source));
                } else if peer.dns_round_robin || (is_shared && peer.address.is_none()) {
                    addresses.extend(task_addresses(peer, is_member));
                } else if !has_any_task || !peer.tasks.is_empty() {
                    // A one-off task has the address of slot 1 itself. For a task from feature version 1, no proxy
                    // could record what the address stands for.
                    let may_use_replica = !is_member && ReplicaSlotKey::of_task(source).is_leased();
                    let replica = peer.only_replica.filter(|_| may_use_replica);
                    addresses.extend(replica.or(peer.address).or(known));
                }
            }
            return Some(addresses.into_iter().collect());
        }
        if routes.upstream_named(name).is_some() {
            return Some(Vec::from_iter(known));
        }
        if let Some(known) = known {
            return (name == DISCOVERY_API.0).then(|| vec![known]);
        }
        let service = name.strip_prefix(dns::TASKS_PREFIX);
        if let Some(service) = service.filter(|service| routes.upstream_named(service).is_some()) {
            let named = self.services_named(routes, service).into_iter();
            let addresses = named.flat_map(|(service, peer)| task_addresses(peer, service == routes.service));
            return Some(BTreeSet::from_iter(addresses).into_iter().collect());
        }
        self.resolve_replica_name(routes, name)
    }

    /// Returns the services that have a name, and that the task may connect to. A name belongs to the first upstream
    /// that has it. Only the services of one stack can share it, as a network alias.
    fn services_named<'a>(
        &'a self,
        routes: &'a TaskRoutes,
        name: &str,
    ) -> BTreeMap<&'a str, &'a ServiceRoutes> {
        let count = if routes.network_aliases.contains(name) {
            usize::MAX
        } else {
            1
        };
        let upstreams = routes.upstreams.iter();
        let mut named = BTreeMap::new();
        let mut stack = None;
        for upstream in upstreams
            .filter(|upstream| names_of(upstream).any(|known| known == name))
            .take(count)
        {
            if let Some(peer) = routes.allowed_upstream(upstream, &self.services)
                && *stack.get_or_insert(&peer.stack) == &peer.stack
            {
                named.insert(upstream.service.as_str(), peer);
            }
        }
        named
    }

    /// Returns the addresses of the slots that have this name or host name.
    fn resolve_replica_name(&self, routes: &TaskRoutes, name: &str) -> Option<Vec<Ipv4Addr>> {
        // Only a user who may deploy to the whole cluster chooses the host names of a service without a stack.
        let is_hidden = |peer: &ServiceRoutes| {
            if peer.stack.is_empty() {
                return routes.is_external(name);
            }
            let mut hidden = peer.hidden_hostnames.get(&routes.service).into_iter().flatten();
            routes.is_reserved(name) || hidden.any(|hostname| hostname == name)
        };
        let peers = self.reachable_services(routes);
        [false, true].into_iter().find_map(|of_others| {
            let group = peers.iter().filter(|(foreign, _)| *foreign == of_others);
            let by_slot_name = group
                .clone()
                .filter(|(_, peer)| !(of_others && peer.hides_slot_names))
                .map(|(_, peer)| slots_where(peer, |slot| slot.name == name));
            let by_hostname = group
                .filter(|(_, peer)| !(of_others && is_hidden(peer)))
                .map(|(_, peer)| {
                    slots_where(peer, |slot| {
                        slot.hostnames.iter().any(|hostname| hostname == name)
                    })
                });
            by_slot_name
                .chain(by_hostname)
                .find(|addresses| !addresses.is_empty())
        })
    }

    /// Returns the DNS name of a task's virtual IP address, for a reverse lookup. The name always resolves
    /// back to the address.
    pub(crate) fn host_name_at(&self, source: TaskId, at: Ipv4Addr) -> Option<&str> {
        let routes = self.local_tasks.get(&source)?;
        if at == address::of_task(source) {
            return routes.own_names.first().map(String::as_str);
        }
        let peers = self.reachable_services(routes);
        let slot = peers.into_iter().find_map(|(_, peer)| peer.slots.get(&at))?;
        let mut names = slot.hostnames.iter().chain([&slot.name]).map(String::as_str);
        names.find(|name| {
            self.resolve_name(source, name)
                .is_some_and(|addresses| addresses == [at])
        })
    }

    /// Returns the services that a task may connect to, each with a flag that is `true` if it is neither the
    /// task's own service nor in the task's stack. Services with that flag come last.
    pub(crate) fn reachable_services(&self, routes: &TaskRoutes) -> Vec<(bool, &ServiceRoutes)> {
        let upstreams = routes.upstreams.iter();
        let allowed =
            upstreams.filter(|upstream| routes.allowed_upstream(upstream, &self.services).is_some());
        let names: BTreeSet<(bool, &str)> = allowed
            .map(|upstream| {
                (
                    is_foreign(&self.services, &routes.service, &upstream.service),
                    &*upstream.service,
                )
            })
            .collect();
        let services = names.into_iter();
        services
            .filter_map(|(foreign, name)| Some((foreign, self.services.get(name)?)))
            .collect()
    }
}

/// Returns the addresses of a service's tasks. Its own members discover each other through them, so they see all tasks.
fn task_addresses(service: &ServiceRoutes, is_member: bool) -> BTreeSet<Ipv4Addr> {
    if is_member {
        service.tasks.keys().copied().map(address::of_task).collect()
    } else {
        preferred_addresses(service)
    }
}

fn preferred_addresses(service: &ServiceRoutes) -> BTreeSet<Ipv4Addr> {
    service
        .preferred_tasks()
        .map(|(task, _)| address::of_task(task))
        .collect()
}

/// Returns the virtual IP addresses of the service's slots (replica positions) whose DNS names satisfy
/// `is_match`. If several match, those whose tasks are preferred for new connections take precedence.
fn slots_where(service: &ServiceRoutes, is_match: impl Fn(&SlotNames) -> bool) -> Vec<Ipv4Addr> {
    let matching = service.slots.iter().filter(|(_, slot)| is_match(slot));
    let mut addresses: Vec<Ipv4Addr> = matching.map(|(address, _)| *address).collect();
    if addresses.len() > 1 {
        let preferred = preferred_addresses(service);
        if addresses.iter().any(|address| preferred.contains(address)) {
            addresses.retain(|address| preferred.contains(address));
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing_table::ReplicaSelection;
    use bulkhead_proto::egress::EgressDestination;
    use bulkhead_proto::wire::{
        ProxyConfig, ProxyTask, ServiceAliases, ServiceEndpoints, ServiceSpec, TaskEndpoint, UpstreamServices,
    };
    use std::net::SocketAddrV4;

    /// A test task, as the key of its replica and its attempt number.
    type TestTask = (u32, u8);
    const WEB: TestTask = (1, 0);
    const DB: TestTask = (11, 0);

    fn id((key, attempt): TestTask) -> TaskId {
        ReplicaSlotKey(key).task_id([attempt; 12])
    }

    fn slot_address(key: u32) -> Ipv4Addr {
        address::of_slot(ReplicaSlotKey(key))
    }

    /// Returns a test service to which `shop_web` and `shop_db` may connect. Its replicas have consecutive
    /// keys, starting at `first_key`.
    fn service(
        name: &str,
        first_key: u32,
        hostnames: &[&str],
        tasks: &[(TestTask, bool)],
    ) -> ServiceEndpoints {
        let (stack, short) = name.split_once('_').expect("a service of a stack");
        let clients = ["shop_web", "shop_db"].map(str::to_owned);
        let slot = |(number, hostname): (u32, &&str)| SlotNames {
            key: first_key + number - 1,
            name: dns::slot_name(name, number),
            hostnames: vec![(*hostname).to_owned()],
        };
        let endpoint = |&(task, starting): &(TestTask, bool)| TaskEndpoint {
            task_id: id(task).to_wire(),
            address: "192.0.2.1:7444".into(),
            suspect: false,
            starting,
        };
        let aliases = |service| ServiceAliases {
            service,
            names: vec![short.to_owned()],
        };
        ServiceEndpoints {
            name: name.into(),
            stack: stack.into(),
            local_sources: clients.to_vec(),
            aliases: clients.map(aliases).into(),
            slots: (1..).zip(hostnames).map(slot).collect(),
            tasks: tasks.iter().map(endpoint).collect(),
            ..Default::default()
        }
    }

    /// Returns a test routing table. Replica 1 of `shop_db` has a healthy task and a starting replacement,
    /// replica 2 has a starting task, and replica 3 has none. A service of another stack claims DNS names of
    /// the stack `shop`, and the address of replica 2.
    fn table() -> RoutingTable {
        let db_tasks = [(DB, false), ((11, 1), true), ((12, 0), true)];
        let claims = ["pg1", "shop-db-1", "db", "tasks.db", "example.com", "unclaimed"];
        let services = vec![
            service("shop_web", 1, &["www"], &[(WEB, false)]),
            service("shop_db", 11, &["pg1", "pg2", "pg3"], &db_tasks),
            service(
                "shop_cache",
                21,
                &["redis", "redis"],
                &[((21, 0), true), ((22, 0), false)],
            ),
            service("shop_queue", 51, &["aaa-intruder-2"], &[]),
            service("aaa_intruder", 31, &claims, &[]),
            service("aaa_collider", 12, &["collider"], &[((12, 9), false)]),
            ServiceEndpoints {
                local_sources: Vec::new(),
                ..service("shop_vault", 41, &["secrets"], &[((41, 0), false)])
            },
        ];
        let local = |task, service: &str, own_name: &str| ProxyTask {
            task_id: id(task).to_wire(),
            service: service.into(),
            own_names: vec![own_name.into()],
            spec: Some(ServiceSpec {
                egress: vec!["any".parse::<EgressDestination>().expect("a valid rule").into()],
                ..Default::default()
            }),
            ..Default::default()
        };
        RoutingTable::default().updated(&ProxyConfig {
            tasks: vec![local(WEB, "shop_web", "www"), local(DB, "shop_db", "pg1")],
            upstreams: Some(UpstreamServices {
                services,
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    #[track_caller]
    fn check(client: TestTask, name: &str, slot_keys: Option<&[u32]>) {
        let expected = slot_keys.map(|keys| keys.iter().copied().map(slot_address).collect::<Vec<_>>());
        assert_eq!(table().resolve_name(id(client), name), expected, "{name}");
    }

    #[test]
    fn replica_dns_name_resolves_even_while_the_replica_has_no_task() {
        for (name, key) in [("www", 1), ("shop-db-2", 12), ("pg2", 12), ("pg3", 13)] {
            check(WEB, name, Some(&[key]));
        }
    }

    #[test]
    fn replicas_discover_starting_peers_but_clients_discover_only_healthy_replicas() {
        check(DB, "tasks.db", Some(&[11, 12]));
        check(WEB, "tasks.db", Some(&[11]));
        check(WEB, "redis", Some(&[22]));
    }

    #[test]
    fn replica_dns_names_are_hidden_from_clients_that_the_service_denies() {
        check(WEB, "tasks.vault", Some(&[]));
        check(WEB, "secrets", None);
        assert_eq!(table().host_name_at(id(WEB), slot_address(41)), None);
    }

    #[test]
    fn hostname_in_another_stack_cannot_shadow_an_internal_or_external_dns_name() {
        check(WEB, "pg1", Some(&[11]));
        check(WEB, "shop-db-1", Some(&[11]));
        check(WEB, "example.com", None);
        check(WEB, "unclaimed", Some(&[36]));
        let table = table();
        let service_address = table.local_tasks[&id(WEB)].names["db"];
        assert_eq!(table.resolve_name(id(WEB), "db"), Some(vec![service_address]));
    }

    #[test]
    fn replica_dns_name_in_another_stack_cannot_shadow_a_hostname() {
        check(WEB, "aaa-intruder-2", Some(&[51]));
        check(WEB, "aaa-intruder-3", Some(&[33]));
    }

    #[test]
    fn reverse_dns_lookup_of_a_replica_address_returns_that_replicas_name() {
        let table = table();
        for (key, name) in [
            (1, "www"),
            (12, "pg2"),
            (21, "shop-cache-1"),
            (31, "aaa-intruder-1"),
        ] {
            assert_eq!(table.host_name_at(id(WEB), slot_address(key)), Some(name));
        }
    }

    #[test]
    fn replica_address_routes_only_to_a_task_of_that_replica() {
        let table = table();
        let target = |key| table.resolve_target(id(WEB), SocketAddrV4::new(slot_address(key), 2_380));
        for (key, task) in [(11, Some(DB)), (12, Some((12, 0))), (13, None)] {
            let backend = task.map(|task| table.backend(id(task), ([192, 0, 2, 1], 7_444).into()));
            assert_eq!(
                target(key).map(|target| target.replicas),
                Some(ReplicaSelection::Slot(backend)),
                "{key}"
            );
        }
        assert_eq!(target(41), None, "the service does not allow the client");
    }
}
