//! Keeps the old version of a stack working while the new one is not ready, or rejects the deployment.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::Code;
use bulkhead_proto::wire::ServiceSpec;
use bulkhead_raft::state::State;
use tonic::Status;

use super::WrittenService;
use super::revisions::{is_finished_job, is_pruned};
use crate::api::control::object::current_spec;

/// Checks that no service takes over what a pruned one holds, because both run until the deployment has succeeded.
pub(super) fn check_pruned(state: &State, written: &[WrittenService<'_>]) -> Result<(), Status> {
    let mut holders: BTreeMap<String, &str> = BTreeMap::new();
    for (_, service) in written.iter().filter(|(_, new)| is_pruned(new)) {
        let Some(spec) = current_spec(service) else {
            continue;
        };
        let claims = if spec.replicas == 0 || is_finished_job(state, service) {
            port_claims(spec)
        } else {
            claims(spec)
        };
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
    Ok(())
}

/// Describes the host ports of a service.
fn port_claims(spec: &ServiceSpec) -> BTreeSet<String> {
    let ports = spec.ports.iter();
    ports.map(|port| format!("port {}", port.on_host())).collect()
}

/// Describes the host ports of a service, the named volumes that it writes, and its DNS names.
fn claims(spec: &ServiceSpec) -> BTreeSet<String> {
    let mut claims = port_claims(spec);
    let mounts = spec.volumes.iter();
    let written = mounts.filter(|mount| !mount.read_only && !mount.source.is_empty());
    claims.extend(written.map(|mount| format!("volume {}", mount.source)));
    let aliases = spec.networks.iter().flat_map(|member| &member.aliases);
    let short_name = spec.name.strip_prefix(&format!("{}_", spec.stack));
    let names = aliases
        .chain([&spec.hostname])
        .map(String::as_str)
        .chain(short_name);
    let names = names.filter(|name| !name.is_empty() && !name.contains("{{"));
    claims.extend(names.map(|name| format!("the name {name}")));
    claims
}
