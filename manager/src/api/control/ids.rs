//! Assigns the ids of the objects that users create. A client can neither choose an id nor use one twice.
//!
//! An id is a hash of the request id, the object's kind and a salt from the replicated state. Managers that handle the
//! same request therefore derive the same id, and the state machine applies only one of their transactions. It also
//! rejects a request that would create its object again, for as long as the audit log retains the creation. The salt
//! changes before that ends. See `docs/decisions/0068-managers-assign-ids.md`.

#[cfg(test)]
mod tests;

use bulkhead_proto::ids::ID_BYTES;
use bulkhead_proto::object::noun;
use bulkhead_proto::selector::{ObjectSelector, is_id_prefix};
use bulkhead_proto::wire::{Kind, Volume};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::state::State;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use super::change::{PlannedTransaction, meta};
use super::object::id_text;

/// Number of audit records for which one salt is used. The audit log retains all of them.
const RECORDS_PER_SALT: u64 = limits::MAX_AUDIT_RECORDS as u64;

/// Derives the id of an object that `request` creates. `name` distinguishes the objects of a request that creates
/// several of one kind.
pub(crate) fn derive(state: &State, request: &[u8], kind: Kind, name: &str) -> [u8; ID_BYTES] {
    let state = state.unrestricted();
    let audit = state.audit();
    let first = (audit.head().sequence / RECORDS_PER_SALT * RECORDS_PER_SALT).max(1);
    // Only auditors know this hash, so a deployer cannot search for a request id that results in a wanted prefix.
    let salt = audit.get(first).map_or(&[][..], |record| &record.hash[..]);
    // A restored audit log lacks the requests since its backup.
    let epoch = state.cluster().map_or(0, |cluster| cluster.epoch);
    let digest = Sha256::new()
        .chain_update(b"bulkhead-object-id-1\0")
        .chain_update(epoch.to_be_bytes())
        .chain_update(first.to_be_bytes())
        .chain_update(salt)
        .chain_update(i32::from(kind).to_be_bytes())
        .chain_update(request)
        .chain_update(name)
        .finalize();
    *digest.first_chunk().expect("a SHA-256 digest has 32 bytes")
}

/// Returns the id of the one object of `kind` that `request` creates. A retry gets the id from its first attempt, even
/// if that had another salt or reached a manager of release 0.1.
///
/// # Errors
/// Fails if the request's object has been removed.
pub(crate) fn assign(state: &State, request: &[u8], kind: Kind) -> Result<Vec<u8>, Status> {
    let mut is_removed = false;
    for (key, index) in state.unrestricted().audit().changes_of(request, kind) {
        match meta(state, kind, key.id()) {
            Some(stored) if stored.created_index == index => return Ok(key.id().to_vec()),
            Some(_) => {}
            None => is_removed = true,
        }
    }
    if is_removed {
        return Err(Code::NotFound.to_status(
            format!(
                "this request was applied earlier, and its {} no longer exists",
                noun(kind)
            ),
            "repeat the command to create a new one",
        ));
    }
    Ok(derive(state, request, kind, "").to_vec())
}

/// Plans the creation of an object with `plan_new`, which receives the object's id. The plan of a retry is empty.
pub(crate) fn plan_creation(
    state: &State,
    request: &[u8],
    kind: Kind,
    plan_new: impl FnOnce(Vec<u8>) -> Result<PlannedTransaction, Status>,
) -> Result<PlannedTransaction, Status> {
    let id = assign(state, request, kind)?;
    if meta(state, kind, &id).is_some() {
        Ok(PlannedTransaction::about(&id))
    } else {
        plan_new(id)
    }
}

/// Returns the assigned id of a replacement volume, given the id that `actor` has proposed for it.
///
/// The CLI of release 0.1 does not read the assigned id. It goes on to use the proposed one, which it has also put into
/// the replacement's name. That name may be truncated.
pub(crate) fn of_replacement(state: &State, actor: &str, proposed: &[u8]) -> Option<Vec<u8>> {
    if state.by_id::<Volume>(proposed).is_some() {
        return None;
    }
    let proposed = id_text(proposed);
    let is_meant = |volume: &&Volume| {
        let in_name = volume.name.rsplit_once("replacement-").map_or("", |(_, id)| id);
        let is_own = volume.meta.as_ref().is_some_and(|meta| meta.last_actor == actor);
        !volume.replaces.is_empty() && is_own && is_id_prefix(in_name, &proposed)
    };
    state.volumes().find(is_meant).map(|volume| volume.id.clone())
}

/// Applies [`of_replacement`] to the selector of a volume.
pub(crate) fn resolve_replacement(state: &State, actor: &str, selector: &mut String) {
    let assigned = match ObjectSelector::parse(selector) {
        ObjectSelector::Id(Some(proposed)) => of_replacement(state, actor, &proposed),
        ObjectSelector::Id(None) | ObjectSelector::NameOrPrefix(_) => None,
    };
    if let Some(id) = assigned {
        *selector = id_text(&id);
    }
}
