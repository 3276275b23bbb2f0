//! Gives each DNS name of a task its virtual address. See `docs/decisions/0069-addresses-are-leased.md`.
//!
//! The names of a service have the address that the managers have leased to it. A *local address* is valid in one task
//! only. The names that the task's spec declares have one, because they may be external hosts, or services that do not
//! exist yet. The spec never changes, so these addresses are stable, and no other stack can influence them.
//!
//! A task that was created at feature version 1 also has a local address for each name in its networks, and may have cached
//! it. A name keeps its local address against every name that appears later.

use super::{DISCOVERY_API, Services, TaskRoutes, is_foreign, names_of};
use crate::address;
use bulkhead_platform::fair_share::fair_limit;
use bulkhead_proto::egress::EgressHost;
use bulkhead_proto::slot::ReplicaSlotKey;
use bulkhead_proto::wire::Upstream;
use bulkhead_proto::{TaskId, dns, stack_name};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

/// The stack names under which `SERVICE.STACK` most likely means a host on the internet. Such a name counts as an alias, so it
/// does not hide that host from another stack. Other top-level domains, such as `shop`, are ordinary stack names.
const INTERNET_DOMAINS: [&str; 6] = ["com", "edu", "gov", "io", "net", "org"];

/// Maximum number of names that the tasks of a node remember from their first routes, although they no longer have them.
pub(super) const MAX_FORMER_NAMES: usize = 1 << 17;

/// The DNS names of a task, each with the stack that chose it. `None` stands for the task's own spec or stack.
type NameOwners<'a> = BTreeMap<String, Option<&'a str>>;

/// What a task's routes pass on from one routing table to the next.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct TaskAddresses {
    /// The names in the task's first routes, each with whether it belonged to the task's own spec or stack. It may have
    /// cached them, so they keep their local addresses after their services are gone.
    first_names: Option<Arc<BTreeMap<String, bool>>>,
    /// The local addresses of each name. DNS returns the first one.
    by_name: BTreeMap<String, Vec<Ipv4Addr>>,
    by_address: BTreeMap<Ipv4Addr, String>,
    /// A name for each leased address, for reverse lookups and statistics. It never decides a route.
    labels: BTreeMap<Ipv4Addr, String>,
}

impl TaskAddresses {
    /// Returns the local addresses of a name.
    pub(super) fn local_addresses(&self, name: &str) -> &[Ipv4Addr] {
        self.by_name.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns the name that has this local address.
    pub(super) fn local_name(&self, at: Ipv4Addr) -> Option<&String> {
        self.by_address.get(&at)
    }

    /// Gives each new name a local address, and forgets the names that are neither in `names` nor among the first ones.
    ///
    /// A name gets the address that release 0.1 gives it, unless another stack could have caused a collision. The task's own
    /// names then also have the address that they would have without any other stack, and an address that the names of two
    /// other stacks hash to belongs to neither.
    fn update(&mut self, names: &NameOwners<'_>) {
        let first_names = self.first_names.clone().unwrap_or_default();
        let is_kept = |name: &str| names.contains_key(name) || first_names.contains_key(name);
        self.by_name.retain(|name, _| is_kept(name));
        self.by_address.retain(|_, name| is_kept(name));
        let all = || names.keys().map(String::as_str);
        let new: BTreeSet<&str> = all().filter(|name| !self.by_name.contains_key(*name)).collect();
        if new.is_empty() {
            return;
        }
        let mut claimants: BTreeMap<Ipv4Addr, BTreeSet<Option<&str>>> = BTreeMap::new();
        for (name, owner) in names {
            let hashed = address::of_name(name, |_| false);
            claimants.entry(hashed).or_default().insert(*owner);
        }
        let own = address::of_names(all().filter(|name| names[*name].is_none()));
        for (name, at) in own.into_iter().chain(address::of_names(all())) {
            let owner = names[&name];
            let mut rivals = claimants.get(&at).into_iter().flatten();
            let is_contested = owner.is_some() && rivals.any(|rival| *rival != owner);
            if new.contains(name.as_str()) && !is_contested && !self.by_address.contains_key(&at) {
                self.bind(&name, at);
            }
        }
        for name in new {
            if !self.by_name.contains_key(name) {
                let is_taken =
                    |at: Ipv4Addr| self.by_address.contains_key(&at) || claimants.contains_key(&at);
                let at = address::of_name(name, is_taken);
                self.bind(name, at);
            }
        }
    }

    fn bind(&mut self, name: &str, at: Ipv4Addr) {
        self.by_name.entry(name.to_owned()).or_default().push(at);
        self.by_address.insert(at, name.to_owned());
    }
}

/// Makes tasks forget their former names if there are more than `total`. Otherwise a stack could start each of its tasks with a
/// whole share of the node's routes. The names that other stacks gave a stack's tasks have a share of their own.
pub(super) fn limit_former_names(tasks: &mut BTreeMap<TaskId, TaskRoutes>, total: usize) {
    let mut demands: BTreeMap<(String, bool), usize> = BTreeMap::new();
    let mut running_totals = Vec::new();
    for (task, routes) in &*tasks {
        for is_own in [true, false] {
            let first_names = routes.addresses.first_names.iter().flat_map(|names| names.iter());
            let former =
                first_names.filter(|(name, own)| **own == is_own && !routes.names.contains_key(*name));
            let count = former.count();
            if count > 0 {
                let owner = (stack_name::owner(&routes.service).to_owned(), is_own);
                let demand = demands.entry(owner).or_default();
                *demand += count;
                running_totals.push((*task, is_own, *demand));
            }
        }
    }
    let limit = fair_limit(total, demands.into_values());
    for (task, is_own, demand) in running_totals {
        if demand > limit
            && let Some(TaskRoutes { names, addresses, .. }) = tasks.get_mut(&task)
            && let Some(first_names) = &mut addresses.first_names
        {
            Arc::make_mut(first_names).retain(|name, own| *own != is_own || names.contains_key(name));
        }
    }
}

impl TaskRoutes {
    /// Adds the services in the task's networks to its upstreams, and gives all of its names their addresses.
    pub(super) fn add_names(&mut self, task: TaskId, services: &Services) {
        let declared = self.declared_names();
        let mut names = self.join_networks(&declared, services);
        self.addresses.first_names.get_or_insert_with(|| {
            let names = names.iter().map(|(name, owner)| (name.clone(), owner.is_none()));
            Arc::new(names.collect())
        });
        if ReplicaSlotKey::of_task(task).is_leased() {
            names.retain(|name, _| declared.contains(name));
        }
        self.addresses.update(&names);
        for name in names.into_keys() {
            if let Some(&at) = self.addresses.local_addresses(&name).first() {
                self.names.insert(name, at);
            }
        }
        self.use_leased_addresses(&declared, services);
    }

    /// Returns the DNS name that this virtual IP address stands for in the task.
    pub(crate) fn name_at(&self, at: Ipv4Addr) -> Option<&String> {
        let name = self.addresses.local_name(at).or(self.addresses.labels.get(&at));
        name.filter(|name| self.names.contains_key(*name))
    }

    /// Returns whether a name of the cluster or of the spec has this local address, or has had it since the task started.
    pub(crate) fn has_local_address(&self, at: Ipv4Addr) -> bool {
        self.addresses.local_name(at).is_some()
    }

    /// Returns whether the task's egress rules allow a name. A name without a dot is not meant for the internet, although
    /// the rule `any` matches it.
    pub(super) fn is_external(&self, name: &str) -> bool {
        let mut hosts = self.egress.iter().map(|rule| &rule.host);
        hosts.any(|host| host.matches_name(name) && (*host != EgressHost::Any || name.contains('.')))
    }

    /// Returns whether another stack must not give the task this alias or host name, because the task looks it up to find
    /// something else: itself, its own stack, an external host, or a name in one of its search domains.
    pub(super) fn is_reserved(&self, name: &str) -> bool {
        let service = name.strip_prefix(dns::TASKS_PREFIX).unwrap_or(name);
        let first_names = self.addresses.first_names.as_ref();
        let was_own = first_names.is_some_and(|names| names.get(service) == Some(&true));
        let is_searched = |domain: &String| {
            name.ends_with(&format!(".{domain}")) || self.is_external(&format!("{name}.{domain}"))
        };
        was_own
            || name == "localhost"
            || self.is_external(name)
            || self.search_domains.iter().any(is_searched)
    }

    /// Returns the names in the task's spec. It must be called before the networks are added to the upstreams.
    fn declared_names(&self) -> BTreeSet<String> {
        let hosts = self.egress.iter().filter_map(|rule| match &rule.host {
            EgressHost::Name(name) => Some(name.as_str()),
            EgressHost::Any | EgressHost::Subdomains(_) | EgressHost::Network(..) => None,
        });
        let discovery = self.has_discovery_access.then_some(DISCOVERY_API.0);
        let upstreams = self.upstreams.iter().flat_map(names_of);
        upstreams
            .chain(hosts)
            .chain(discovery)
            .map(str::to_owned)
            .collect()
    }

    /// Adds an upstream for each name of each service that shares a network with the task. Returns all names of the task.
    ///
    /// The managers decide between the services that claim a name. They go by the client's newest spec, so this checks the
    /// names against the task's own.
    fn join_networks<'a>(&mut self, declared: &BTreeSet<String>, services: &'a Services) -> NameOwners<'a> {
        let mut names: NameOwners<'a> = declared.iter().map(|name| (name.clone(), None)).collect();
        for (service, peer) in services {
            let Some(aliases) = peer.aliases.get(&self.service) else {
                continue;
            };
            let owner = is_foreign(services, &self.service, service).then_some(peer.stack.as_str());
            let short = service
                .strip_prefix(peer.stack.as_str())
                .and_then(|rest| rest.strip_prefix('_'));
            let qualified = short
                .filter(|_| !INTERNET_DOMAINS.contains(&peer.stack.as_str()))
                .map(|short| format!("{short}.{}", peer.stack));
            let upstream = |alias: &str| Upstream {
                service: service.clone(),
                alias: alias.to_owned(),
                port: 0,
            };
            let count = self.upstreams.len();
            for alias in aliases {
                // These names follow from the name of the service, so they never pass to another one.
                let is_fixed = alias == service
                    || Some(alias) == qualified.as_ref()
                    || (owner.is_none() && Some(alias.as_str()) == short);
                let is_from_other_stack = !is_fixed && owner.is_some_and(|stack| !stack.is_empty());
                if declared.contains(alias) || (is_from_other_stack && self.is_reserved(alias)) {
                    continue;
                }
                if !is_fixed {
                    self.network_aliases.insert(alias.clone());
                }
                names.entry(alias.clone()).or_insert(owner);
                self.upstreams.push(upstream(alias));
            }
            if self.upstreams.len() == count {
                self.upstreams.push(upstream(""));
            }
            names.entry(service.clone()).or_insert(owner);
        }
        names
    }

    /// Gives the names of each upstream service its leased address, if it has one and allows the task.
    fn use_leased_addresses(&mut self, declared: &BTreeSet<String>, services: &Services) {
        let mut seen = BTreeSet::new();
        let mut labels = BTreeMap::new();
        for upstream in &self.upstreams {
            // As in `upstream_named`, a name belongs to the first upstream that has it.
            let names: Vec<&str> = names_of(upstream).filter(|name| seen.insert(*name)).collect();
            let peer = self.allowed_upstream(upstream, services);
            let Some((peer, at)) = peer.and_then(|peer| Some((peer, peer.address?))) else {
                continue;
            };
            self.names
                .extend(names.into_iter().map(|name| (name.to_owned(), at)));
            let label = labels.entry(at).or_insert_with(|| upstream.service.clone());
            if upstream.service == format!("{}_{}", peer.stack, upstream.alias) {
                label.clone_from(&upstream.alias);
            }
            let label = label.clone();
            labels.extend(peer.only_replica.map(|replica| (replica, label)));
        }
        // The statistics keep naming a declared upstream after it has denied the task, or was removed.
        let current: BTreeSet<String> = labels.values().cloned().collect();
        for (at, name) in std::mem::take(&mut self.addresses.labels) {
            if declared.contains(&name) && !current.contains(&name) {
                labels.entry(at).or_insert(name);
            }
        }
        self.addresses.labels = labels;
    }
}

#[cfg(test)]
mod tests;
