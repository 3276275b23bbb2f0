//! Decrypts a secret, or copies a config, for the one worker that needs it.

use bulkhead_proto::SecretId;
use bulkhead_proto::wire::{AssignedSecret, Config, Kind, Secret};
use bulkhead_raft::state::{ObjectKey, State};
use sha2::{Digest as _, Sha256};

use crate::keys::key_ring::KeyRing;
use crate::queries::id_text;

/// Returns the id by which workers know a secret or config. They keep both kinds in one map, and release 0.1 may have
/// stored a config with the id of a secret. So this id is a hash that covers the kind.
pub(crate) fn assigned_id(key: ObjectKey) -> SecretId {
    let digest = Sha256::new()
        .chain_update(i32::from(key.kind()).to_be_bytes())
        .chain_update(key.id())
        .finalize();
    SecretId::from_bytes(*digest.first_chunk().expect("a SHA-256 digest has 32 bytes"))
}

/// Decrypts a secret or copies a config. Returns `None` if it no longer exists or cannot be decrypted now.
pub(crate) fn load_value(state: &State, ring: &KeyRing, key: ObjectKey) -> Option<AssignedSecret> {
    let id = assigned_id(key).to_wire();
    if key.kind() == Kind::Config {
        let config = state.one::<Config>(key)?;
        return Some(AssignedSecret {
            id,
            name: config.name.clone(),
            value: config.value.clone(),
        });
    }
    let secret = state.one::<Secret>(key)?;
    match ring.open(state.cluster()?, key, secret.value.as_ref()?) {
        Ok(mut value) => Some(AssignedSecret {
            id,
            name: secret.name.clone(),
            value: std::mem::take(&mut *value), // moved to avoid a copy; the message's owner zeroizes it
        }),
        Err(error) => {
            tracing::error!(secret = %id_text(key.id()), %error, "cannot decrypt a secret that a worker's task needs");
            None
        }
    }
}
