//! Decides whether the tasks of a service listen on the target ports of its routes.
//!
//! A wrong port is a property of a spec, so one task that listens is proof enough.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_proto::limits::ROUTE_TIMEOUT;
use bulkhead_proto::wire::{FailureAction, IngressRoute, Service, ServiceSpec, Task};
use bulkhead_raft::state::{State, current_spec};

use crate::controllers::orchestrator::revision::up_to_date_versions;
use crate::queries::{replica_tasks, spec_of};

/// A target port on which none of a service's up-to-date tasks has accepted a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClosedPort {
    pub(crate) description: String,
    /// The time at which the update or the deployment fails, in Unix milliseconds.
    pub(crate) deadline_ms: i64,
}

/// Returns whether an update or a deployment of this spec needs its ports to be open.
pub(crate) fn are_required(spec: &ServiceSpec) -> bool {
    !spec.ingress.is_empty() && spec.update.unwrap_or_default().failure_action() != FailureAction::Continue
}

/// Returns the serving tasks that have the service's latest task template.
pub(crate) fn current_tasks<'a>(state: &'a State, service: &'a Service) -> Vec<&'a Task> {
    let current = up_to_date_versions(service);
    let serving = replica_tasks(state, service).filter(|task| task.is_serving());
    serving
        .filter(|task| current.contains(&task.spec_version))
        .collect()
}

fn unproven_routes<'a>(spec: &'a ServiceSpec, tasks: &[&Task]) -> Vec<&'a IngressRoute> {
    let open: BTreeSet<u32> = tasks.iter().flat_map(|task| task.open_ports()).copied().collect();
    spec.ingress
        .iter()
        .filter(|route| !open.contains(&route.port))
        .collect()
}

/// Returns the first closed port of a service. It has none while no up-to-date task is serving.
pub(crate) fn find_closed(state: &State, service: &Service) -> Option<ClosedPort> {
    let tasks = current_tasks(state, service);
    let spec = current_spec(service)?;
    let route = *unproven_routes(spec, &tasks).first()?;
    let monitor = Duration::from_millis(spec.update.unwrap_or_default().monitor_ms);
    let reported_at = |task: &Task| task.meta.as_ref().map_or(0, |meta| meta.updated_at);
    let first = tasks.into_iter().min_by_key(|task| reported_at(task))?;
    let changed_at = service.meta.as_ref().map_or(0, |meta| meta.updated_at);
    let mut description = format!(
        "no task has accepted a connection for {}{}:{}",
        route.host, route.path, route.port
    );
    if let Some(status) = first.status.as_ref().filter(|status| !status.message.is_empty()) {
        description = format!("{description} (replica {}: {})", first.slot, status.message);
    }
    Some(ClosedPort {
        description,
        deadline_ms: reported_at(first)
            .max(changed_at)
            .saturating_add(millis(ROUTE_TIMEOUT.max(monitor))),
    })
}

/// The ports to which a change would send the requests of existing sites at once, and the tasks that would get them.
#[derive(Debug)]
pub(crate) struct NewTargets<'a> {
    /// One route for each port.
    pub(crate) routes: BTreeMap<u32, &'a IngressRoute>,
    pub(crate) tasks: Vec<&'a Task>,
}

/// Returns the ports that must be open before `changed` replaces the stored service. No update would monitor them, because
/// the tasks keep running.
pub(crate) fn find_new<'a>(state: &'a State, changed: &'a Service) -> Option<NewTargets<'a>> {
    let spec = current_spec(changed).filter(|spec| are_required(spec))?;
    let old = current_spec(state.by_id::<Service>(&changed.id)?).filter(|old| old.ingress != spec.ingress)?;
    let mut tasks = current_tasks(state, changed);
    // A task that serves none of its routes has no requests to lose, and may still be starting.
    tasks.retain(|task| {
        !task.open_ports().is_empty() || spec_of(state, task).is_some_and(|own| own.ingress.is_empty())
    });
    let known = BTreeSet::from_iter(old.ingress.iter().map(|route| (route.location(), route.port)));
    let mut routes = unproven_routes(spec, &tasks);
    routes.retain(|route| !known.contains(&(route.location(), route.port)));
    if tasks.is_empty() || routes.is_empty() {
        return None;
    }
    let sites = super::effective(state);
    routes.retain(|route| sites.contains_key(route.host.as_str()));
    let routes = BTreeMap::from_iter(routes.into_iter().map(|route| (route.port, route)));
    (!routes.is_empty()).then_some(NewTargets { routes, tasks })
}
