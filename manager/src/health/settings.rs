//! The condition of a service that runs without one of its settings, as a service from release 0.1 may.

use bulkhead_proto::wire::Severity::Warning;
use bulkhead_proto::wire::{Node, Service, ServiceSpec, Task};
use bulkhead_raft::state::State;

use super::{Condition, ConditionCode as Code, Observation};
use crate::stack_limits::desired_spec;

/// Returns the conditions of the services in `view`, which is the part of the state that the caller may read.
pub(super) fn conditions(observed: &Observation, view: &State) -> Vec<Condition> {
    let services = view.services();
    services
        .filter_map(|service| condition(&observed.state, service))
        .collect()
}

fn condition(state: &State, service: &Service) -> Option<Condition> {
    let spec = desired_spec(service)?;
    let may_be_lowered = !spec.exact_ulimits && !spec.ulimits.is_empty();
    if !may_be_lowered && !may_be_isolated(spec) {
        return None;
    }
    let mut tasks = state.users_of::<Task>(service).filter(|task| task.is_live());
    tasks.find_map(|task| {
        let node = state.by_id::<Node>(&task.node_id)?;
        let host = node.description.as_ref()?;
        let (cause, command) = match host.exceeded_ulimits(&spec.ulimits).next() {
            Some(limit) if may_be_lowered => (
                limit.to_string(),
                format!(
                    "service update {} --ulimit {}={}",
                    spec.name, limit.name, limit.max
                ),
            ),
            _ if host.no_mesh && may_be_isolated(spec) => (
                "the node supports no traffic between the replicas".to_owned(),
                format!("node inspect {}", node.name),
            ),
            _ => return None,
        };
        let summary = format!(
            "service {} runs without one of its settings on {}",
            spec.name, node.name
        );
        let condition = Condition::new(Code::ServiceSettingNotApplied, Warning, summary);
        Some(condition.about(&spec.name).because(&cause).suggest(&command))
    })
}

fn may_be_isolated(spec: &ServiceSpec) -> bool {
    spec.replicas > 1 && spec.networks.iter().any(|network| network.optional)
}
