//! Networks. Services in the same network may connect to each other.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{Network, ServiceSpec};
use bulkhead_proto::{limits, selector};
use tonic::Status;

use crate::api::control::check;

/// Validates the name and the labels of a new network.
pub(crate) fn check(network: &Network) -> Result<(), Status> {
    match network.stack.is_empty() {
        true => check::name(&network.name)?,
        false if network.name.starts_with(&format!("{}_", network.stack)) => check_name(&network.name)?,
        false => {
            return Err(check::invalid(
                "name",
                "the name of a stack's network must start with the stack's name, as in shop_front",
            ));
        }
    }
    if !network.shared_with.is_empty() {
        return Err(check::invalid(
            "shared_with",
            "share the network with `bulkhead stack share`",
        ));
    }
    check::labels(&network.labels)
}

/// Validates a name that may have a stack prefix.
pub(crate) fn check_name(name: &str) -> Result<(), Status> {
    selector::validate_member_name(name).map_err(|error| check::bad_name(&error))
}

/// Checks that no network would exceed its limit on the number of services if the services in `specs` joined
/// it.
pub(crate) fn check_capacity<'a>(
    others: impl Iterator<Item = &'a ServiceSpec>,
    specs: &'a [ServiceSpec],
) -> Result<(), Status> {
    let mut services: BTreeMap<&[u8], usize> = BTreeMap::new();
    for network in others.chain(specs).flat_map(|spec| &spec.networks) {
        *services.entry(&network.network_id).or_default() += 1;
    }
    let mut joined = specs.iter().flat_map(|spec| &spec.networks);
    match joined.find(|membership| services[&*membership.network_id] > limits::MAX_NETWORK_SERVICES) {
        None => Ok(()),
        Some(full) => {
            let why = format!(
                "{} would have too many services (the limit is {}); use several networks",
                full.name,
                limits::MAX_NETWORK_SERVICES
            );
            Err(check::over_limit("networks", &why))
        }
    }
}
