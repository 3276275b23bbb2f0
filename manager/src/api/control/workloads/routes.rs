//! The checks of ingress routes that need the cluster's state. `ownership::hosts` checks them against other stacks.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::spec::validate::validate_route_neighbors;
use bulkhead_proto::wire::{Change, Secret, Service, ServiceSpec};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::change::cluster;
use crate::api::control::check;
use crate::api::control::object::{StateObject as _, current_spec};
use crate::ingress::x509::{CertificateError, check_supplied, check_validity};
use crate::keys::key_ring::KeyRing;
use crate::ownership::hosts::{added_routes, claimed_hosts, routed_specs};
use crate::plan::written;
use crate::stack_limits::desired_spec;
use crate::status_error::{about, failed_precondition, internal};

/// Maximum number of routes in a cluster, so that the table of sites fits in one message.
pub(crate) const MAX_CLUSTER_ROUTES: usize = 4_096;
/// Maximum number of routes that a user who may deploy only to named stacks can give one of them.
const MAX_CONFINED_ROUTES: usize = 256;

/// The host names that a secret must cover. In a rotation, each has the stack that has borrowed the secret for it, if any.
type CertifiedHosts<'a> = BTreeMap<&'a str, Option<&'a str>>;

/// Checks that the cluster can serve the routes that `spec` adds to `current`.
pub(super) fn check_enabled(
    state: &State,
    spec: &ServiceSpec,
    current: Option<&ServiceSpec>,
) -> Result<(), Status> {
    if spec.ingress.is_empty() {
        return Ok(());
    }
    GatedFeature::IngressRoutes.require(crate::queries::feature_version(state))?;
    let public = added_routes(spec, current)
        .into_iter()
        .find(|route| route.uses_acme());
    match public.filter(|_| crate::ingress::acme_thumbprint(state.unrestricted()).is_empty()) {
        None => Ok(()),
        Some(route) => Err(failed_precondition(
            Code::Invalid,
            format!(
                "{} needs a certificate, but the cluster has no ACME authority",
                route.host
            ),
            "have an administrator run `bulkhead cluster update --acme letsencrypt`, which accepts that authority's terms; or use \
             your own certificate, or a name under .localhost or .internal",
        )),
    }
}

/// Checks the routes that the services have after `changes`: against the rest of their stacks, the limits on their number, and
/// their own certificates. `state` must be the unfiltered state.
pub(crate) fn check_changes(
    state: &State,
    access: &UserAccess,
    changes: &[Change],
    ring: &KeyRing,
    now_ms: i64,
) -> Result<(), Status> {
    let changed: BTreeMap<&[u8], &Service> = written::<Service>(changes)
        .map(|service| (&service.id[..], service))
        .collect();
    let all = || {
        let unchanged = state
            .services()
            .filter(|service| !changed.contains_key(&service.id[..]));
        unchanged
            .chain(changed.values().copied())
            .filter_map(remaining_spec)
    };
    let mut hosts_by_secret: BTreeMap<&[u8], CertifiedHosts<'_>> = BTreeMap::new();
    for (id, service) in &changed {
        let uses_site_ports =
            |spec: &&ServiceSpec| !spec.ingress.is_empty() || spec.published_site_port().is_some();
        let Some(spec) = remaining_spec(service).filter(uses_site_ports) else {
            continue;
        };
        let old = state.by_id::<Service>(id).and_then(current_spec);
        let neighbors = all().filter(|other| other.stack == spec.stack && other.name != spec.name);
        let errors = validate_route_neighbors(spec, old, neighbors);
        if !errors.is_empty() {
            return Err(about(
                &format!("service {}", spec.name),
                &check::validation_error(&errors),
            ));
        }
        let known: BTreeSet<_> = old.into_iter().flat_map(certified_hosts).collect();
        for (secret, host) in certified_hosts(spec).filter(|entry| !known.contains(entry)) {
            hosts_by_secret.entry(secret).or_default().insert(host, None);
        }
    }
    // The leader moves the routes of a replaced secret to its successor.
    for old in written::<Secret>(changes).filter(|secret| !secret.successor.is_empty()) {
        let object = old.shown().into_any();
        let users = all().filter(|spec| !object.is_withheld_from(&spec.stack));
        for spec in users {
            let borrower = old
                .shared_with
                .contains(&spec.stack)
                .then_some(spec.stack.as_str());
            for (_, host) in certified_hosts(spec).filter(|(secret, _)| *secret == old.id) {
                hosts_by_secret
                    .entry(&old.successor)
                    .or_default()
                    .insert(host, borrower);
            }
        }
    }
    for (id, hosts) in hosts_by_secret {
        let new = written::<Secret>(changes).find(|secret| secret.id == id);
        if let Some(secret) = new.or_else(|| state.by_id(id)) {
            check_certificate(state, ring, secret, &hosts, now_ms)?;
        }
    }
    check_count(state, access, changes)
}

/// Returns the spec of a service, unless it is being removed or pruned.
fn remaining_spec(service: &Service) -> Option<&ServiceSpec> {
    desired_spec(service).filter(|_| service.open_revision().is_none_or(|part| !part.is_pruned))
}

/// Returns the id of the secret and the host name of each route that has its own certificate.
fn certified_hosts(spec: &ServiceSpec) -> impl Iterator<Item = (&[u8], &str)> {
    let routes = spec
        .ingress
        .iter()
        .filter(|route| !route.certificate_id.is_empty());
    routes.map(|route| (&route.certificate_id[..], route.host.as_str()))
}

fn check_certificate(
    state: &State,
    ring: &KeyRing,
    secret: &Secret,
    hosts: &CertifiedHosts<'_>,
    now_ms: i64,
) -> Result<(), Status> {
    let unusable = |reason: String| {
        Code::BadField.to_status(
            format!("secret {} cannot be the certificate of a route: {reason}", secret.name),
            "store a valid certificate for all host names that use the secret, followed by its intermediates and its private key, as PEM",
        )
    };
    let (key, sealed) = secret
        .key()
        .zip(secret.value.as_ref())
        .ok_or_else(|| unusable("it is empty".to_owned()))?;
    let pem = ring
        .open(cluster(state)?, key, sealed)
        .map_err(|error| internal("cannot decrypt secrets", &error))?;
    for (host, borrower) in hosts {
        let certificate = check_supplied(&pem, host).map_err(|error| match (&error, borrower) {
(CertificateError::OtherName(_), Some(stack)) => Code::BadField.to_status(
format!("secret {} is shared with stack {stack}, but {error}", secret.name),
format!("include that name, or first run `bulkhead stack share secret {} --withdraw {stack} --force`", secret.name),
),
_ => unusable(error.to_string()),
})?;
        check_validity(&certificate, now_ms).map_err(|error| unusable(error.to_string()))?;
    }
    Ok(())
}

/// Checks the number of routes, including those that old tasks still have, if `changes` add any.
fn check_count(state: &State, access: &UserAccess, changes: &[Change]) -> Result<(), Status> {
    if claimed_hosts(state, changes).is_empty() {
        return Ok(());
    }
    let changed = || written::<Service>(changes).filter_map(current_spec);
    let mut by_stack: BTreeMap<&str, BTreeSet<_>> = BTreeMap::new();
    for spec in routed_specs(state).chain(changed()) {
        by_stack
            .entry(&spec.stack)
            .or_default()
            .extend(spec.ingress.iter().map(|route| route.location()));
    }
    let is_confined = !access.allows(Permission::Deploy, "");
    let why =
        if is_confined && changed().any(|spec| by_stack[spec.stack.as_str()].len() > MAX_CONFINED_ROUTES) {
            format!("a deployer can give its stack at most {MAX_CONFINED_ROUTES} routes")
        } else if by_stack.values().map(BTreeSet::len).sum::<usize>() > MAX_CLUSTER_ROUTES {
            format!("a cluster can have at most {MAX_CLUSTER_ROUTES} routes")
        } else {
            return Ok(());
        };
    Err(check::over_limit(
        "ingress",
        &format!("{why}, including those that this change removes"),
    ))
}
