//! Rejects a change whose `depends_on` the leader could not honor.

use std::collections::BTreeSet;

use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Service, ServiceSpec};
use bulkhead_raft::state::{State, current_spec};
use tonic::Status;

use crate::api::control::check;
use crate::controllers::orchestrator::deployment::unready_dependency;
use crate::controllers::scheduler::starts_tasks;
use crate::queries::feature_version;

/// Checks that the services of a deployment do not depend on each other in a cycle.
pub(super) fn check_acyclic(specs: &[ServiceSpec]) -> Result<(), Status> {
    let mut waiting: Vec<&ServiceSpec> = specs.iter().collect();
    while !waiting.is_empty() {
        let names: BTreeSet<&str> = waiting.iter().copied().map(|spec| spec.name.as_str()).collect();
        let before = waiting.len();
        waiting.retain(|spec| {
            let mut others = spec.depends_on.iter().filter(|other| other.service != spec.name);
            others.any(|other| names.contains(other.service.as_str()))
        });
        if let Some(first) = waiting.first().filter(|_| waiting.len() == before) {
            let name = first.name.escape_debug().to_string();
            let why = format!("the dependencies of service {name:.128} have a cycle");
            return Err(check::invalid("depends_on", &why));
        }
    }
    Ok(())
}

/// Checks that none of the services that a deployment writes must wait, unless the cluster can hold a service.
pub(super) fn check_deployment(state: &State, services: &[&Service], now_ms: i64) -> Result<(), Status> {
    let Err(disabled) = GatedFeature::StackRevisions.require(feature_version(state)) else {
        return Ok(());
    };
    find_wait(state, services, now_ms).map_or(Ok(()), |wait| {
        Err(Code::Unsupported.to_status(
            format!("{wait}, but a cluster at feature version 1 cannot order a deployment"),
            format!(
                "{}; until then, change the dependency in an earlier deployment",
                disabled.hint()
            ),
        ))
    })
}

/// Checks that a service that is created outside of a deployment need not wait.
pub(super) fn check_new_service(state: &State, service: &Service, now_ms: i64) -> Result<(), Status> {
    find_wait(state, &[service], now_ms).map_or(Ok(()), |wait| {
        Err(Code::NotRunning.to_status(
            format!("{wait}, but only the deployment of a stack can wait"),
            "use `bulkhead stack deploy`, or create the service when its dependencies are ready",
        ))
    })
}

/// Describes one of the `services` whose new tasks would start too early.
fn find_wait(state: &State, services: &[&Service], now_ms: i64) -> Option<String> {
    let starting = || {
        services
            .iter()
            .copied()
            .filter(|service| starts_tasks(state, service))
    };
    let names: BTreeSet<&str> = starting()
        .filter_map(current_spec)
        .map(|spec| spec.name.as_str())
        .collect();
    // The next run of a scheduled service must not come too early either.
    let is_scheduled = |service: &&Service| current_spec(service).is_some_and(|spec| spec.schedule.is_some());
    let scheduled = services
        .iter()
        .copied()
        .filter(|service| !service.removing)
        .filter(is_scheduled);
    starting().chain(scheduled).find_map(|service| {
        let dependency = unready_dependency(state, service, &names, now_ms)?;
        Some(format!(
            "service {} must wait for {dependency}",
            current_spec(service)?.name
        ))
    })
}
