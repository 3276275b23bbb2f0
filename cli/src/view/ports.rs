//! Tells the user which host ports the managers have assigned.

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
