//! Keeps the old version of a stack working while the new one is not ready, or rejects the deployment.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::Code;
use bulkhead_proto::ingress::SITE_PORTS;
use bulkhead_proto::wire::{DeferredSettings, DeployStackRequest, Service, ServiceSpec};
use bulkhead_raft::state::State;
use tonic::Status;

use super::WrittenService;
use super::revisions::{held_claims, is_pruned};
use crate::api::control::check;
use crate::api::control::object::current_spec;
use crate::controllers::scheduler::find_blocked_by_pruned;
use crate::queries::{claims, port_claims};

/// Gives each held service a spec that suits both its old and its new tasks, and leaves the rest of the change to the
/// leader. That spec passes the checks of the commit, and the leader adds no replica, network or client to it.
///
/// Fails if there is no such spec, and the service waits for one that the deployment changes. A rollback never fails,
/// because it cannot be split into two steps.
pub(super) fn defer_settings(
    request: &DeployStackRequest,
    written: &mut [WrittenService<'_>],
) -> Result<(), Status> {
    let newest = |service: &Service| service.versions.last().map(|version| version.number);
    let starting = written.iter().filter(|(old, new)| {
        old.is_none_or(|old| newest(old) != newest(new) || old.open_revision().is_some())
    });
    let starting: BTreeSet<String> = starting
        .filter_map(|(_, new)| Some(current_spec(new)?.name.clone()))
        .collect();
    for (old, new) in written {
        let part = new
            .revisions
            .last_mut()
            .filter(|part| part.is_held && part.previous.is_some() && !part.is_pruned && !part.is_job);
        let spec = new.versions.last_mut().and_then(|version| version.spec.as_mut());
        let old = old.and_then(current_spec).filter(|old| old.replicas > 0);
        let (Some(part), Some(spec), Some(old)) = (part, spec, old) else {
            continue;
        };
        let merged = merge(old, spec);
        let is_valid = merged == *spec || check::spec(&merged, Some(&merged)).is_ok();
        let immediate = immediate_change(old, spec)
            .or_else(|| (!is_valid).then_some("networks, allowed clients or restart policy"));
        if let Some(what) = immediate.filter(|_| request.rollback_to == 0)
            && let Some(dependency) = find_dependency(request, spec, &starting)
        {
            return Err(Code::Invalid.to_status(
                format!(
                    "service {} waits for {dependency}, but the change of its {what} would affect its old tasks at once",
                    spec.name
                ),
                "deploy in two steps: make that change before or after the rest",
            ));
        }
        if is_valid && merged != *spec {
            let target = std::mem::replace(spec, merged);
            part.deferred = Some(DeferredSettings {
                replicas: target.replicas,
                max_replicas_per_node: target.max_replicas_per_node,
                restart: target.restart,
                networks: target.networks,
                allow_from: target.allow_from,
            });
        }
    }
    Ok(())
}

/// Returns `new` with everything that the tasks of `old` would lose at once.
fn merge(old: &ServiceSpec, new: &ServiceSpec) -> ServiceSpec {
    let mut spec = new.clone();
    if !old.global && !new.global {
        spec.replicas = old.replicas.max(new.replicas);
        spec.max_replicas_per_node = old.max_replicas_per_node;
    }
    spec.restart = old.restart;
    add_missing(&mut spec.allow_from, &old.allow_from);
    for member in &old.networks {
        match spec
            .networks
            .iter_mut()
            .find(|own| own.network_id == member.network_id)
        {
            Some(own) => add_missing(&mut own.aliases, &member.aliases),
            None => spec.networks.push(member.clone()),
        }
    }
    spec
}

fn add_missing(list: &mut Vec<String>, others: &[String]) {
    for other in others {
        if !list.contains(other) {
            list.push(other.clone());
        }
    }
}

/// Names a change that cannot be deferred. Two access policies cannot be merged, and another service can take a port
/// once it has left the newest spec.
fn immediate_change(old: &ServiceSpec, new: &ServiceSpec) -> Option<&'static str> {
    let mut kept_ports = port_claims(new);
    if !new.ingress.is_empty() {
        kept_ports.extend(SITE_PORTS.map(|port| format!("port {port}")));
    }
    if old.policy != new.policy {
        Some("access policy")
    } else if old.global != new.global || old.schedule.is_some() != new.schedule.is_some() {
        Some("mode")
    } else if !port_claims(old).is_subset(&kept_ports) {
        Some("published ports")
    } else {
        None
    }
}

/// Returns a direct or indirect dependency of `spec` that is one of `names`.
fn find_dependency<'a>(
    request: &DeployStackRequest,
    spec: &ServiceSpec,
    names: &'a BTreeSet<String>,
) -> Option<&'a String> {
    let mut seen = BTreeSet::from([&spec.name]);
    let mut unvisited = Vec::from_iter(&spec.depends_on);
    while let Some(dependency) = unvisited.pop() {
        if !seen.insert(&dependency.service) {
            continue;
        }
        if let Some(found) = names.get(&dependency.service) {
            return Some(found);
        }
        let specs = request.services.iter();
        let named = specs.filter(|other| other.name == dependency.service);
        unvisited.extend(named.flat_map(|other| &other.depends_on));
    }
    None
}

/// Checks that no service takes over what a pruned one holds, because both run until the deployment has succeeded.
pub(super) fn check_pruned(state: &State, written: &[WrittenService<'_>]) -> Result<(), Status> {
    let mut holders: BTreeMap<String, &str> = BTreeMap::new();
    for (_, service) in written.iter().filter(|(_, new)| is_pruned(new)) {
        let Some(spec) = current_spec(service) else {
            continue;
        };
        let claims = held_claims(state, service, spec);
        holders.extend(claims.into_iter().map(|claim| (claim, spec.name.as_str())));
    }
    for (old, new) in written.iter().filter(|(_, new)| !is_pruned(new)) {
        let Some(spec) = current_spec(new) else {
            continue;
        };
        let known = old.and_then(current_spec).map(claims).unwrap_or_default();
        let wanted = claims(spec);
        let mut added = wanted.difference(&known);
        if let Some((claim, holder)) = added.find_map(|claim| holders.get_key_value(claim)) {
            return Err(Code::InUse.to_status(
                format!(
                    "service {} needs {claim}, which {holder} keeps until the deployment has succeeded",
                    spec.name
                ),
                format!(
                    "remove it first with `bulkhead service rm {holder}`; if both can run together, deploy without --prune first"
                ),
            ));
        }
    }
    let services = written.iter().map(|(_, new)| new);
    let (pruned, kept): (Vec<&Service>, Vec<&Service>) = services.partition(|service| is_pruned(service));
    match find_blocked_by_pruned(state.unrestricted(), &kept, &pruned) {
        None => Ok(()),
        Some(name) => Err(Code::InUse.to_status(
            format!("service {name} needs a reservation that a pruned service keeps until the deployment has succeeded"),
            "scale the services to prune to 0 with `bulkhead service scale`, and deploy again; or add a worker",
        )),
    }
}
