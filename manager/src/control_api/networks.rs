//! Networks. Services in the same network may call each other.

use std::collections::BTreeMap;

use bulkhead_proto::wire::{Network, ServiceSpec};
use bulkhead_proto::{limits, selector};
use tonic::Status;

use super::check;

/// Whether a network can be as somebody wants it.
pub(super) fn check(network: &Network) -> Result<(), Status> {
    match network.stack.is_empty() {
        true => check::name(&network.name)?,
        false if network.name.starts_with(&format!("{}_", network.stack)) => check_name(&network.name)?,
        false => {
            return Err(check::invalid(
                "name",
                "the name of a stack's network begins with the stack's name, like shop_front",
            ));
        }
    }
    check::labels(&network.labels)
}

/// Whether a network can have this name with an application.
pub(super) fn check_name(name: &str) -> Result<(), Status> {
    selector::member_name(name).map_err(|error| check::bad_name(&error))
}

/// Whether each network has room for those that are to be in it.
pub(super) fn check_rooms<'a>(
    others: impl Iterator<Item = &'a ServiceSpec>,
    specs: &'a [ServiceSpec],
) -> Result<(), Status> {
    let mut services: BTreeMap<&[u8], usize> = BTreeMap::new();
    for network in others.chain(specs).flat_map(|it| &it.networks) {
        *services.entry(&network.network_id).or_default() += 1;
    }
    let mut joined = specs.iter().flat_map(|it| &it.networks);
    match joined.find(|it| services[&*it.network_id] > limits::NETWORK_SERVICES) {
        None => Ok(()),
        Some(full) => {
            let why = format!(
                "{} would have more services than {}; use several networks",
                full.name,
                limits::NETWORK_SERVICES
            );
            Err(check::over("networks", &why))
        }
    }
}
