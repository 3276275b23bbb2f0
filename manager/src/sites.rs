//! Derives the cluster's sites from the routes of its services.
//!
//! A task serves the routes of its own spec version. While a deployment moves a route, and after one has failed, several
//! services have it. [`effective`] gives it to one of them, and prefers one that can answer. `ownership::hosts` keeps a host
//! name within one stack. See `docs/decisions/0093-routes-follow-their-tasks.md`.

pub(crate) mod target_ports;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::ingress::is_local_name;
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{IngressRoute, Node, RevisionState, Service, ServiceSpec, Task, UpdateState};
use bulkhead_raft::state::{State, current_spec};

/// A host name with its routes.
#[derive(Debug)]
pub(crate) struct Site<'a> {
    pub(crate) host: &'a str,
    pub(crate) stack: &'a str,
    /// The name of the secret with the user's own certificate, or `""`.
    pub(crate) certificate: &'a str,
    pub(crate) certificate_id: &'a [u8],
    /// The routes, ordered by path.
    pub(crate) routes: Vec<Route<'a>>,
    /// The services that have one of the routes, or may take one over at any moment.
    pub(crate) services: Vec<&'a Service>,
}

/// A route, and the service that gets its requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Route<'a> {
    pub(crate) service: &'a Service,
    pub(crate) service_name: &'a str,
    pub(crate) route: &'a IngressRoute,
}

impl<'a> Site<'a> {
    /// Returns whether the managers obtain the certificate.
    pub(crate) fn is_managed(&self) -> bool {
        self.certificate.is_empty()
    }

    pub(crate) fn uses_acme(&self) -> bool {
        self.is_managed() && !is_local_name(self.host)
    }

    /// Returns the tasks whose nodes get the site's key.
    pub(crate) fn key_holders(&self, state: &'a State) -> impl Iterator<Item = &'a Task> {
        self.services
            .iter()
            .flat_map(move |service| routed_tasks(state, service))
    }
}

/// How strong a service's claim to a route is, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// Only the tasks of an update that has paused or is being rolled back still have the route.
    Abandoned,
    /// The deployment that adds the route has not succeeded.
    Unproven,
    /// The service loses the route if its deployment or its update succeeds.
    Leaving,
    Established,
}

#[derive(Debug, Clone, Copy)]
struct Claim<'a> {
    route: Route<'a>,
    stack: &'a str,
    standing: Standing,
    /// Whether a task that has the route is serving, and listens on its port.
    is_served: bool,
}

impl Claim<'_> {
    fn rank(&self) -> (Standing, Reverse<u64>) {
        let meta = self.route.service.meta.as_ref();
        (self.standing, Reverse(meta.map_or(0, |meta| meta.created_index)))
    }
}

/// Returns the sites by host name. Each path of a site leads to exactly one service.
pub(crate) fn effective(state: &State) -> BTreeMap<&str, Site<'_>> {
    let mut by_host: BTreeMap<&str, Vec<Claim<'_>>> = BTreeMap::new();
    for service in state
        .services()
        .filter(|service| !service.removing && has_routes(service))
    {
        for claim in claims(state, service) {
            by_host.entry(&claim.route.route.host).or_default().push(claim);
        }
    }
    by_host
        .into_iter()
        .filter_map(|(host, claims)| Some((host, decide(claims)?)))
        .collect()
}

/// Returns whether any task of the service may have a route.
pub(crate) fn has_routes(service: &Service) -> bool {
    let specs = service.versions.iter().flat_map(|version| &version.spec);
    specs
        .chain(previous_spec(service))
        .any(|spec| !spec.ingress.is_empty())
}

/// Returns the spec that the service returns to if the deployment in progress fails.
fn previous_spec(service: &Service) -> Option<&ServiceSpec> {
    service.open_revision()?.previous.as_ref()
}

/// Returns the spec whose routes the tasks of `spec` keep, because the deployment that has changed them in place has not ended.
pub(crate) fn kept_spec<'a>(service: &'a Service, spec: &ServiceSpec) -> Option<&'a ServiceSpec> {
    previous_spec(service)
        .filter(|previous| previous.ingress != spec.ingress && task_template(previous) == task_template(spec))
}

/// The routes of some tasks, by host name and path.
pub(crate) type RouteMap<'a> = BTreeMap<(&'a str, &'a str), &'a IngressRoute>;

/// Returns the routes that the tasks of each spec version serve. Omits the versions that have none.
pub(crate) fn routes_by_version(service: &Service) -> BTreeMap<u64, RouteMap<'_>> {
    let versions = service.versions.iter().filter_map(|version| {
        let spec = version.spec.as_ref()?;
        let routes = route_map(kept_spec(service, spec).into_iter().chain([spec]));
        (!routes.is_empty()).then_some((version.number, routes))
    });
    versions.collect()
}

/// Collects the routes of `specs`. A later spec overrides an earlier one.
fn route_map<'a>(specs: impl IntoIterator<Item = &'a ServiceSpec>) -> RouteMap<'a> {
    let mut map = RouteMap::new();
    for spec in specs {
        map.extend(spec.ingress.iter().map(|route| (route.location(), route)));
    }
    map
}

/// Returns the replicas of a service that have a route, from their assignment to a trusted node until they have ended.
pub(crate) fn routed_tasks<'a>(state: &'a State, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    let is_routed = |spec: &ServiceSpec| !spec.ingress.is_empty() || kept_spec(service, spec).is_some();
    let versions = service
        .versions
        .iter()
        .filter(|version| version.spec.as_ref().is_some_and(is_routed));
    let versions: BTreeSet<u64> = versions.map(|version| version.number).collect();
    state.users_of::<Task>(service).filter(move |task| {
        task.is_live()
            && !task.is_one_off()
            && versions.contains(&task.spec_version)
            && state
                .by_id::<Node>(&task.node_id)
                .is_some_and(|node| node.quarantined_at == 0)
    })
}

/// Returns one claim for each route that the service has, may return to, or still has a task for.
fn claims<'a>(state: &'a State, service: &'a Service) -> Vec<Claim<'a>> {
    let Some(spec) = current_spec(service) else {
        return Vec::new();
    };
    let mut open_by_version: BTreeMap<u64, BTreeSet<u32>> = BTreeMap::new();
    for task in routed_tasks(state, service) {
        let open = task.open_ports().iter().filter(|_| task.is_serving());
        open_by_version.entry(task.spec_version).or_default().extend(open);
    }
    let (mut all, mut served) = (RouteMap::new(), BTreeSet::new());
    for (version, routes) in routes_by_version(service) {
        if let Some(open) = open_by_version.get(&version) {
            let answering = routes.iter().filter(|(_, route)| open.contains(&route.port));
            served.extend(answering.map(|(location, _)| *location));
            all.extend(routes);
        }
    }
    let (current, previous) = (route_map([spec]), route_map(previous_spec(service)));
    all.extend(&previous);
    all.extend(&current);
    let to_claim = |route: &'a IngressRoute| {
        let location = route.location();
        Claim {
            route: Route {
                service,
                service_name: &spec.name,
                route,
            },
            stack: &spec.stack,
            standing: standing(
                service,
                current.contains_key(&location),
                previous.contains_key(&location),
            ),
            is_served: served.contains(&location),
        }
    };
    all.into_values().map(to_claim).collect()
}

/// Returns the standing of a route, given whether the service's current spec and its [`previous_spec`] have it.
fn standing(service: &Service, is_current: bool, is_previous: bool) -> Standing {
    let open = service.open_revision();
    let update = service.update.as_ref();
    let is_updating =
        update.is_some_and(|update| update.state() == UpdateState::Updating && !update.is_rollback);
    match (is_current, is_previous) {
        (false, false) if open.is_some() || !is_updating => Standing::Abandoned,
        _ if is_left_by_failure(service) => Standing::Unproven,
        (true, false) if open.is_some() => Standing::Unproven,
        (true, _) if open.is_none_or(|part| !part.is_pruned) => Standing::Established,
        _ => Standing::Leaving,
    }
}

/// Returns whether the service was added by a deployment that has failed, and no deployment of it has succeeded since.
fn is_left_by_failure(service: &Service) -> bool {
    let mut revisions = service.revisions.iter();
    let outcome =
        revisions.rfind(|part| matches!(part.state(), RevisionState::Succeeded | RevisionState::Failed));
    outcome.is_some_and(|part| part.state() == RevisionState::Failed)
}

/// Builds a site from all claims to its host name. Returns `None` if no service wants it anymore.
fn decide(mut claims: Vec<Claim<'_>>) -> Option<Site<'_>> {
    let owner = *claims.iter().max_by_key(|claim| claim.rank())?;
    claims.retain(|claim| claim.stack == owner.stack);
    let mut by_path: BTreeMap<&str, Vec<&Claim<'_>>> = BTreeMap::new();
    for claim in &claims {
        by_path.entry(&claim.route.route.path).or_default().push(claim);
    }
    let (mut routes, mut services) = (Vec::new(), BTreeMap::new());
    for rivals in by_path.values() {
        if rivals.iter().all(|claim| claim.standing == Standing::Abandoned) {
            continue;
        }
        services.extend(
            rivals
                .iter()
                .map(|claim| (claim.route.service_name, claim.route.service)),
        );
        let best = rivals
            .iter()
            .max_by_key(|claim| (claim.is_served, claim.rank()))?;
        // A path that is being added or removed must not take requests from the rest of the site while it cannot answer.
        if best.is_served || best.standing == owner.standing {
            routes.push(best.route);
        }
    }
    let route = owner.route.route;
    (!routes.is_empty()).then(|| Site {
        host: &route.host,
        stack: owner.stack,
        certificate: &route.certificate,
        certificate_id: &route.certificate_id,
        routes,
        services: services.into_values().collect(),
    })
}
