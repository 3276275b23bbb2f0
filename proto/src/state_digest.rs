//! The digest of a set of objects, used to check that two states are equal.

use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::wire::Object;

/// An order-independent digest of a set of objects. It detects accidental differences and is not secure
/// against an attacker, so objects must be authenticated separately.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct StateDigest([u8; 32]);

impl StateDigest {
    /// Adds an object to the digest, or removes it if it was added before. The digest is the XOR of the
    /// objects' hashes, so the order of the calls does not matter.
    pub fn toggle(&mut self, object: &Object) {
        self.mix(&Self::hash(object));
    }

    /// Returns an object's contribution to the digest, for callers that cache it.
    pub fn hash(object: &Object) -> [u8; 32] {
        Sha256::digest(object.encode_to_vec()).into()
    }

    /// Adds an object's hash to the digest, or removes the hash if it was added before.
    pub fn mix(&mut self, hash: &[u8; 32]) {
        for (byte, other) in self.0.iter_mut().zip(hash) {
            *byte ^= other;
        }
    }

    /// Returns the digest's bytes.
    pub fn bytes(&self) -> [u8; 32] {
        self.0
    }
}

impl From<[u8; 32]> for StateDigest {
    fn from(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}
