//! The metrics of certificates, signatures, root rotations and backups.

use std::collections::BTreeMap;

use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_platform::metrics::Scrape;
use bulkhead_proto::describe;
use bulkhead_proto::wire::{NodeStatus, User};
use bulkhead_raft::state::State;

use super::to_seconds;
use crate::{ca, ingress, queries, trust};

/// Maximum number of TUF roles that have their own series. Those that expire first are reported.
const MAX_REPORTED_TRUST_ROLES: usize = 1_000;
/// The same for sites.
const MAX_REPORTED_SITES: usize = 1_000;

pub(super) fn collect(scrape: &mut Scrape, state: &State, now_ms: i64) {
    collect_expiries(scrape, state, now_ms);
    let rotation = state.cluster().and_then(|cluster| cluster.rotation.as_ref());
    scrape.gauge(
        "bulkhead_root_rotation_start_timestamp_seconds",
        "Start time of the root rotation in progress, or 0 if there is none",
        rotation.map_or(0, |rotation| to_seconds(rotation.started_at)),
    );
    let nodes = rotation.map_or_else(Vec::new, |rotation| ca::rotation::nodes(state, rotation));
    let done = nodes.iter().filter(|node| node.lag_reason.is_empty()).count();
    scrape.gauges(
        "bulkhead_root_rotation_nodes",
        "Number of nodes that are `done` with the current phase of the root rotation, or still `waiting`",
        ["state"],
        [(["done"], done), (["waiting"], nodes.len() - done)],
    );
    scrape.gauge(
        "bulkhead_backup_last_success_timestamp_seconds",
        "Creation time of the latest backup that a client has confirmed as stored, or 0 if there is none",
        state.cluster().map(|cluster| to_seconds(cluster.last_backup_at)),
    );
}

fn collect_expiries(scrape: &mut Scrape, state: &State, now_ms: i64) {
    let root = state
        .cluster()
        .and_then(|cluster| RootCertificate::from_der(&cluster.root_certificate).ok());
    scrape.gauge(
        "bulkhead_root_certificate_expiry_timestamp_seconds",
        "Expiry time of the cluster's root certificate",
        root.map(|root| to_seconds(root.not_after_ms())),
    );
    scrape.gauges(
        "bulkhead_node_certificate_expiry_timestamp_seconds",
        "Earliest expiry time among the certificates of the nodes that are neither down nor in quarantine",
        ["node_role"],
        earliest_node_expiries(state)
            .into_iter()
            .map(|(role, at)| ([role], to_seconds(at))),
    );
    scrape.gauge(
        "bulkhead_node_certificate_validity_seconds",
        "Validity of new node certificates",
        state.cluster().map(queries::node_certificate_validity),
    );
    let user_expiries = state.all::<User>().map(|user| user.expires_at);
    scrape.gauge(
        "bulkhead_user_expiry_timestamp_seconds",
        "Time at which the next user expires. Absent if no user will",
        user_expiries.filter(|at| *at > now_ms).min().map(to_seconds),
    );
    let mut sites = ingress::status::expiries(state);
    sites.sort_by_key(|(_, at)| *at);
    sites.truncate(MAX_REPORTED_SITES);
    scrape.gauges(
        "bulkhead_site_certificate_expiry_timestamp_seconds",
        "Expiry time of the certificate that a site presents",
        ["host"],
        sites.into_iter().map(|(host, at)| ([host], to_seconds(at))),
    );
    let mut roles = Vec::from_iter(trust::role_expiries(state));
    roles.sort_by_key(|(_, at)| *at);
    roles.truncate(MAX_REPORTED_TRUST_ROLES);
    scrape.gauges(
        "bulkhead_trust_metadata_expiry_timestamp_seconds",
        "Expiry time of a TUF role's signed metadata. The leader renews the roles for which it has the key",
        ["trust_role"],
        roles.into_iter().map(|(role, at)| ([role], to_seconds(at))),
    );
}

/// Returns the earliest expiry time of a certificate for each role, among the nodes that are able to renew.
fn earliest_node_expiries(state: &State) -> BTreeMap<&'static str, i64> {
    let mut earliest = BTreeMap::new();
    for node in queries::machines(state) {
        let can_renew = node.status() != NodeStatus::Down && node.quarantined_at == 0;
        if let Some(key) = node.keys.last().filter(|_| can_renew) {
            let at = earliest
                .entry(describe::role(node.role()))
                .or_insert(key.not_after);
            *at = key.not_after.min(*at);
        }
    }
    earliest
}
