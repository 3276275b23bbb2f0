//! Authenticates a node that has no usable certificate: it signs a challenge with a key that the cluster
//! lists for it.
//!
//! Nodes use this to re-enroll and to discover the managers.

use bulkhead_identity::Certificate;
use bulkhead_identity::enrollment::reenroll::{self, SignaturePurpose};
use bulkhead_proto::wire::{Node, NodeKey};
use bulkhead_proto::{KeyId, NodeId};
use bulkhead_raft::state::State;

use super::{clone_detection, listed_key, renewal};

/// The node identity that a caller claims, with the certificate and signature that should prove it. The only
/// thing verified so far is that this manager issued the challenge.
#[derive(Debug)]
pub(crate) struct UnverifiedNodeIdentity<'a> {
    pub(crate) node_id: &'a [u8],
    pub(crate) key_id: &'a [u8],
    /// The certificate for the key that the caller claims to hold, and its chain.
    pub(crate) certificate: &'a [u8],
    pub(crate) chain: &'a [Vec<u8>],
    pub(crate) challenge: &'a [u8],
    pub(crate) purpose: SignaturePurpose<'a>,
    pub(crate) signature: &'a [u8],
}

/// A node that proved possession of a current key.
#[derive(Debug)]
pub(crate) struct VerifiedNodeIdentity<'a> {
    pub(crate) node: NodeId,
    pub(crate) record: &'a Node,
    /// The certificate for the key that the node proved to hold.
    pub(crate) certificate: Certificate,
    /// The caller's key, if it is missing from the cluster state because the cluster was restored to a time
    /// before the key was certified. See [`crate::ca::renewal::accept_unlisted_key`].
    pub(crate) unlisted: Option<NodeKey>,
}

/// The reason why a node's proof that it holds a key is rejected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum KeyPossessionProofError {
    /// The cluster does not list this node with this key.
    Unknown,
    /// The caller's signature is invalid. The value is the error message to send to a re-enrolling node.
    Forged(&'static str),
    /// The caller holds a key that a newer key of the node has superseded.
    Superseded(NodeId, KeyId),
}

impl UnverifiedNodeIdentity<'_> {
    /// Verifies the caller's proof that it holds a node's key. `state` may be stale.
    pub(crate) fn check<'a>(
        &self,
        state: &'a State,
        now_ms: i64,
    ) -> Result<VerifiedNodeIdentity<'a>, KeyPossessionProofError> {
        let node = NodeId::try_from(self.node_id).map_err(|_| KeyPossessionProofError::Unknown)?;
        let key = KeyId::try_from(self.key_id).map_err(|_| KeyPossessionProofError::Unknown)?;
        let record = state.node(node).ok_or(KeyPossessionProofError::Unknown)?;
        let of_key = |der: &[u8]| {
            Certificate::from_der(der)
                .ok()
                .filter(|certificate| certificate.key_id() == key)
        };
        let signed = |certificate: &Certificate| {
            reenroll::verify_proof(certificate, self.challenge, self.purpose, self.signature)
        };
        if clone_detection::superseded(record, key).is_some() {
            // Accept any certificate for the key, because a superseded one may be from a root that is no
            // longer known.
            return Err(match of_key(self.certificate).filter(signed) {
                Some(_) => KeyPossessionProofError::Superseded(node, key),
                None => KeyPossessionProofError::Forged(
                    "the signature was not made with the key that the request names",
                ),
            });
        }
        let listed = listed_key(record, key);
        let unlisted = match listed {
            Some(_) => None,
            None => renewal::accept_unlisted_key(state, record, self.certificate, self.chain, now_ms),
        };
        let held = listed.or(unlisted.as_ref());
        let certificate = held
            .and_then(|node_key| of_key(&node_key.certificate))
            .ok_or(KeyPossessionProofError::Unknown)?;
        if !signed(&certificate) {
            return Err(KeyPossessionProofError::Forged(
                "the signature was not made with the key that the cluster lists for this node",
            ));
        }
        Ok(VerifiedNodeIdentity {
            node,
            record,
            certificate,
            unlisted,
        })
    }
}
