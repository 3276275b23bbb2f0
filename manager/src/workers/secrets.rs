//! Decrypts a secret, or copies a config, for the one worker that needs it.

use bulkhead_proto::SecretId;
use bulkhead_proto::wire::{AssignedSecret, Config, Kind};
use bulkhead_raft::state::{ObjectKey, State};

use crate::keys::key_ring::KeyRing;

/// Decrypts a secret or copies a config. Returns `None` if it no longer exists or cannot be decrypted now.
pub(crate) fn load_value(state: &State, ring: &KeyRing, id: SecretId) -> Option<AssignedSecret> {
    if let Some(config) = state.by_id::<Config>(id.as_bytes()) {
        return Some(AssignedSecret {
            id: id.to_wire(),
            name: config.name.clone(),
            value: config.value.clone(),
        });
    }
    let secret = state.secret(id)?;
    let key = ObjectKey::new(Kind::Secret, *id.as_bytes());
    match ring.open(state.cluster()?, key, secret.value.as_ref()?) {
        Ok(mut value) => Some(AssignedSecret {
            id: id.to_wire(),
            name: secret.name.clone(),
            value: std::mem::take(&mut *value), // moved to avoid a copy; the message's owner zeroizes it
        }),
        Err(error) => {
            tracing::error!(secret = %id, %error, "cannot decrypt a secret that a worker's task needs");
            None
        }
    }
}
