//! Secrets: encrypted before any other component sees them, and never returned.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{Cluster, CreateSecretRequest, Kind, Secret};
use bulkhead_raft::state::State;
use subtle::ConstantTimeEq as _;
use tonic::Status;

use super::values;
use crate::api::control::change::{PlannedTransaction, check_version, cluster, new_id};
use crate::api::control::check;
use crate::api::control::object::StateObject;
use crate::keys::key_ring::KeyRing;
use crate::keys::secrets::encrypted_secret;
use crate::status_error::internal;

/// Encrypts `value`, and plans to store it as a new secret or as the new value of an existing secret. The
/// caller has moved the plaintext from `request` into `value`.
pub(crate) fn create(
    state: &State,
    request: &CreateSecretRequest,
    value: &[u8],
    ring: &KeyRing,
) -> Result<PlannedTransaction, Status> {
    let cluster = cluster(state)?;
    let id = new_id(&request.secret_id)?;
    check::file_name(&request.name)?;
    check::labels(&request.labels)?;
    let old = state.named::<Secret>(&request.name).filter(|_| request.replace);
    check_version(old, request.version, &request.request_id)?;
    if !request.keep_value || old.is_none() {
        values::check_size("secret", value.len(), limits::MAX_SECRET_BYTES)?;
    }
    let old_owner = old.map(|old| old.stack.as_str());
    let stack = values::owner(state, Kind::Secret, &request.name, &request.stack, old_owner)?;
    // This comes before the comparison, so that the error does not reveal whether a guess is right.
    old.map_or(Ok(()), |old| values::check_replaceable(state, old))?;
    if let Some(old) = old
        && (request.keep_value || has_value(old, value, cluster, ring)?)
    {
        return Ok(PlannedTransaction::edit(old, |secret| {
            secret.labels.clone_from(&request.labels)
        }));
    }
    values::check_combined_size(old.map_or(0, |secret| secret.size as usize), value.len())?;
    let mut new = encrypted_secret(id, value, cluster, ring)?;
    (new.name, new.labels) = (request.name.clone(), request.labels.clone());
    new.stack = stack;
    new.shared_with = old.map(|old| old.shared_with.clone()).unwrap_or_default();
    Ok(values::store(old, new, |secret| &mut secret.successor))
}

/// Returns whether a secret already has this value.
fn has_value(secret: &Secret, value: &[u8], cluster: &Cluster, ring: &KeyRing) -> Result<bool, Status> {
    let (Some(key), Some(sealed)) = (secret.key(), secret.value.as_ref()) else {
        return Ok(false);
    };
    let known = ring.open(cluster, key, sealed);
    let known = known.map_err(|error| internal("cannot decrypt secrets", &error))?;
    Ok(known.ct_eq(value).into())
}

/// Adds the deletion of an object's secret to `plan`, if the secret exists.
pub(crate) fn delete_owned_secret(
    plan: PlannedTransaction,
    state: &State,
    secret_id: &[u8],
) -> PlannedTransaction {
    match state.unrestricted().by_id::<Secret>(secret_id) {
        Some(secret) => plan.delete(secret),
        None => plan,
    }
}
