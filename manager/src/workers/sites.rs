//! Builds the table of sites that every worker receives.

use std::collections::BTreeMap;

use bulkhead_platform::fair_share::fair_limit;
use bulkhead_proto::limits::MAX_UPSTREAM_ENDPOINTS;
use bulkhead_proto::stack_name;
use bulkhead_proto::wire::{
    self, Cluster, Node, Service, SiteNode, SiteRoute, SiteService, Task, TaskState, VersionTarget,
};
use bulkhead_raft::state::{ChangedObject, State};

use super::endpoints::task_endpoint;
use crate::ingress;
use crate::sites::{self, Route, RouteMap};

/// Maximum number of tasks in the table.
const MAX_ENDPOINTS: usize = 4_096;

/// Returns the table, or `None` if no route exists.
pub(crate) fn table(state: &State) -> Option<wire::Sites> {
    let sites = sites::effective(state);
    let routes = sites.values().flat_map(|site| &site.routes);
    let services: BTreeMap<&str, &Service> =
        routes.map(|route| (route.service_name, route.service)).collect();
    if services.is_empty() {
        return None;
    }
    let demands = services
        .iter()
        .map(|(name, service)| (*name, sites::routed_tasks(state, service).count()));
    let shares = endpoint_shares(MAX_ENDPOINTS, demands);
    let mut table = wire::Sites {
        acme_thumbprint: ingress::acme_thumbprint(state).to_owned(),
        trusted_proxies: ingress::trusted_proxies(state).to_vec(),
        ..Default::default()
    };
    let mut versions = BTreeMap::new();
    for (name, service) in services {
        let entry = service_entry(state, name, service, shares[name]);
        let mut serving = sites::routes_by_version(service);
        serving.retain(|version, _| entry.spec_versions.contains(version));
        versions.insert(name, serving);
        table.services.push(entry);
    }
    table.sites.extend(sites.values().map(|site| {
        wire::Site {
            host: site.host.to_owned(),
            stack: site.stack.to_owned(),
            routes: Vec::from_iter(
                site.routes
                    .iter()
                    .map(|route| route_entry(route, &versions[route.service_name])),
            ),
            uses_acme: site.uses_acme(),
        }
    }));
    Some(table)
}

/// Returns how many tasks each service may list, given how many it has.
///
/// Every service keeps its first task. The rest of `total` is divided among the stacks, and then among each stack's
/// services. Only the largest demands are cut.
pub(super) fn endpoint_shares<'a>(
    total: usize,
    demands: impl Iterator<Item = (&'a str, usize)>,
) -> BTreeMap<&'a str, usize> {
    let mut free = total;
    let mut stacks: BTreeMap<&str, BTreeMap<&str, usize>> = BTreeMap::new();
    for (name, tasks) in demands {
        free = free.saturating_sub(tasks.min(1));
        let further = tasks.min(MAX_UPSTREAM_ENDPOINTS).saturating_sub(1);
        stacks
            .entry(stack_name::owner(name))
            .or_default()
            .insert(name, further);
    }
    let stack_limit = fair_limit(free, stacks.values().map(|stack| stack.values().sum::<usize>()));
    let mut shares = BTreeMap::new();
    for stack in stacks.into_values() {
        let limit = fair_limit(stack_limit, stack.values().copied());
        shares.extend(
            stack
                .into_iter()
                .map(|(name, further)| (name, 1 + further.min(limit))),
        );
    }
    shares
}

/// Lists at most `share` tasks of a service with their nodes, the serving ones first.
fn service_entry(state: &State, name: &str, service: &Service, share: usize) -> SiteService {
    let tasks = sites::routed_tasks(state, service);
    let mut tasks = Vec::from_iter(tasks.filter_map(|task| Some((task, task_endpoint(state, task)?))));
    tasks.sort_by_key(|(task, endpoint)| (!task.is_serving(), endpoint.suspect));
    let mut entry = SiteService {
        name: name.to_owned(),
        ..Default::default()
    };
    // A task that is asked to stop keeps running for a moment, which is better than no task.
    let has_serving = tasks.iter().any(|(task, _)| task.is_serving());
    for (task, endpoint) in tasks.into_iter().take(share) {
        if entry.nodes.iter().all(|node| node.node_id != task.node_id) {
            entry.nodes.push(SiteNode {
                node_id: task.node_id.clone(),
                address: endpoint.address.clone(),
                suspect: endpoint.suspect,
            });
        }
        if task.is_serving() || (!has_serving && task.state() == TaskState::Running) {
            entry.tasks.push(endpoint);
            entry.spec_versions.push(task.spec_version);
        }
    }
    entry
}

fn route_entry(
    Route {
        service_name, route, ..
    }: &Route<'_>,
    versions: &BTreeMap<u64, RouteMap<'_>>,
) -> SiteRoute {
    let exceptions = versions.iter().filter_map(|(&spec_version, routes)| {
        let (port, protocol) = routes
            .get(&route.location())
            .map_or((0, 0), |own| (own.port, own.protocol));
        ((port, protocol) != (route.port, route.protocol)).then_some(VersionTarget {
            spec_version,
            port,
            protocol,
        })
    });
    SiteRoute {
        path: route.path.clone(),
        service: (*service_name).to_owned(),
        port: route.port,
        protocol: route.protocol,
        exceptions: exceptions.collect(),
    }
}

/// Returns whether a change can affect the sites, their settings, or the nodes that end TLS for them.
pub(super) fn affects_sites(state: &State, difference: &ChangedObject<'_>) -> bool {
    if let Some((old, new)) = difference.of::<Task>() {
        let role = |task: &Task| (task.node_id.is_empty(), task.is_live(), task.is_serving());
        let service = || state.by_id::<Service>(&new.or(old)?.service_id);
        let has_changed =
            old.map(role) != new.map(role) || old.map(Task::open_ports) != new.map(Task::open_ports);
        has_changed && service().is_some_and(sites::has_routes)
    } else if let Some((old, new)) = difference.of::<Service>() {
        old.into_iter().chain(new).any(sites::has_routes)
    } else if let Some((old, new)) = difference.of::<Node>() {
        old.map(|node| node.quarantined_at) != new.map(|node| node.quarantined_at)
    } else {
        difference.of::<Cluster>().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_with_many_services_cuts_only_its_own_endpoints() {
        let names = Vec::from_iter((0..256).map(|number| format!("noisy_{number}")));
        for tasks in [0, 1, 20, 1_000] {
            let noisy = names.iter().map(|name| (name.as_str(), tasks));
            let shares = endpoint_shares(
                MAX_ENDPOINTS,
                noisy.chain([("shop_web", 1_000), ("shop_api", 40)]),
            );
            assert_eq!(
                (shares["shop_web"], shares["shop_api"]),
                (MAX_UPSTREAM_ENDPOINTS, 40)
            );
            assert!(shares.values().all(|share| *share > 0));
            assert!(shares.values().sum::<usize>() <= MAX_ENDPOINTS);
        }
    }
}
