//! Tells the user which host ports the managers have assigned, and the URLs of routes.

use bulkhead_proto::wire::ServiceSpec;

/// Returns a line for each assigned port of a stored or planned spec.
pub(crate) fn assigned(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let ports = spec.ports.iter().filter(|port| port.assigned);
    ports.map(|port| {
        format!(
            "port {} is published on the assigned port {}",
            port.target,
            port.on_host()
        )
    })
}

/// Returns a line with the URL of each route of a spec, up to a limit.
pub(crate) fn routes(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    const MAX_LISTED: usize = 10;
    let listed = spec.ingress.iter().take(MAX_LISTED);
    let further = spec.ingress.len().saturating_sub(MAX_LISTED);
    let lines = listed.map(|route| format!("{} is routed to port {}", route.url(), route.port));
    lines.chain((further > 0).then(|| format!("and {further} more; 'bulkhead ingress ls' lists all routes")))
}
