//! The conditions of published ports. A service keeps a port that it could no longer get, such as one from release 0.1,
//! so an administrator has to learn of it.

use std::collections::BTreeMap;

use bulkhead_proto::limits::MAX_SPEC_LIST_ENTRIES;
use bulkhead_proto::wire::Severity::{Advice, Warning};
use bulkhead_proto::wire::{PortRange, ServiceSpec, User, UserRole};
use bulkhead_raft::state::State;

use super::{Condition, ConditionCode as Code, Observation};
use crate::ownership::ports::reserved_ports;
use crate::stack_limits::{desired_spec, limits_of, published_ports};

/// Returns the conditions of the services in `view`, which is the part of the state that the caller may read.
pub(super) fn conditions(observed: &Observation, view: &State) -> Vec<Condition> {
    let state = &observed.state;
    let reserved = reserved_ports(state);
    let bindings = state.all::<User>().flat_map(|user| &user.bindings);
    let deployers =
        bindings.filter(|binding| binding.role() == UserRole::Deployer && !binding.stack.is_empty());
    // The stacks with deployers of their own, each with its services whose ports no limit covers.
    let mut unlimited: BTreeMap<&str, Vec<&ServiceSpec>> = deployers
        .map(|binding| (binding.stack.as_str(), Vec::new()))
        .collect();
    let mut conditions = Vec::new();
    for spec in view.services().filter_map(desired_spec) {
        let allowed = limits_of(state, &spec.stack).and_then(|limits| limits.ports.as_ref());
        let denied = spec.ports.iter().find_map(|port| {
            let cause = match reserved.get(&port.on_host()) {
                Some(owner) => format!("the port is {owner}"),
                None if allowed?.contains(port.host) => return None,
                None => "the limits of its stack do not include the port".to_owned(),
            };
            Some((port.on_host(), cause))
        });
        if let Some((port, cause)) = denied {
            let summary = format!("service {} publishes port {port}, which it may not", spec.name);
            let condition = Condition::new(Code::ServicePortNotAllowed, Warning, summary)
                .about(&spec.name)
                .because(&cause)
                .suggest(&format!("service update {} --publish-rm {port}", spec.name));
            conditions.push(condition);
        } else if allowed.is_none()
            && !spec.ports.is_empty()
            && let Some(services) = unlimited.get_mut(spec.stack.as_str())
        {
            services.push(spec);
        }
    }
    for (stack, services) in unlimited {
        let ports = published_ports(services.iter().copied());
        let ports = ports.ranges.iter().take(MAX_SPEC_LIST_ENTRIES);
        let ports = Vec::from_iter(ports.map(PortRange::to_string)).join(",");
        conditions.extend(services.into_iter().map(|spec| {
            let summary = format!(
                "service {} publishes ports that no limit of its stack allows",
                spec.name
            );
            Condition::new(Code::ServicePortNotAllowed, Advice, summary)
                .about(&spec.name)
                .because("the stack's deployers keep these ports, but cannot publish others")
                .suggest(&format!("stack limit {stack} --ports {ports}"))
        }));
    }
    conditions
}
