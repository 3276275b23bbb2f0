//! Decrypts a secret, or copies a config, for the one worker that needs it.

use bulkhead_proto::SecretId;
use bulkhead_proto::wire::{AssignedSecret, Config, Kind};
use bulkhead_raft::state::{Key, State};

use crate::key_ring::KeyRing;

/// Opens a secret, or copies a config; nothing where it is gone, or cannot be opened now.
pub(super) fn opened(state: &State, ring: &KeyRing, id: SecretId) -> Option<AssignedSecret> {
    if let Some(config) = state.by_id::<Config>(id.as_bytes()) {
        return Some(AssignedSecret {
            id: id.to_wire(),
            name: config.name.clone(),
            value: config.value.clone(),
        });
    }
    let secret = state.secret(id)?;
    let place = Key::new(Kind::Secret, *id.as_bytes());
    match ring.open(state.cluster()?, place, secret.value.as_ref()?) {
        Ok(mut value) => Some(AssignedSecret {
            id: id.to_wire(),
            name: secret.name.clone(),
            value: std::mem::take(&mut *value), // wiped by whoever holds the message; no second copy here
        }),
        Err(error) => {
            tracing::error!(secret = %id, %error, "a secret cannot be opened");
            None
        }
    }
}
