//! Authenticates a node that has no usable certificate: it signs a challenge with a key that the cluster
//! lists for it.
//!
//! Nodes use this to re-enroll and to discover the managers.

use bulkhead_identity::Certificate;
use bulkhead_identity::enrollment::reenroll::{self, SignaturePurpose};
use bulkhead_identity::x509::key_rollover::key_lineage;
use bulkhead_proto::wire::{Node, NodeKey};
use bulkhead_proto::{KeyId, NodeId};
use bulkhead_raft::state::State;
use rustls::pki_types::CertificateDer;

use super::{clone_detection, listed_key, renewal, trust};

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

    /// Verifies that the caller is a manager whose key is newer than the stale `state`: a key that is current in `state`
    /// has named it as its successor. Returns the manager's record.
    ///
    /// Without this, a manager that has renewed could not confirm the list of managers with one that was offline
    /// meanwhile, and the two could not form the quorum that updates `state`.
    pub(crate) fn check_successor<'a>(&self, state: &'a State) -> Result<&'a Node, KeyPossessionProofError> {
        let node = NodeId::try_from(self.node_id).map_err(|_| KeyPossessionProofError::Unknown)?;
        let record = state.node(node).filter(|record| record.role().is_raft_member());
        let record = record.ok_or(KeyPossessionProofError::Unknown)?;
        let certificate = Certificate::from_der(self.certificate)
            .ok()
            .filter(|certificate| {
                certificate.subject().node == node
                    && reenroll::verify_proof(certificate, self.challenge, self.purpose, self.signature)
            });
        let certificate = certificate.ok_or(KeyPossessionProofError::Unknown)?;
        // Otherwise an anonymous caller could make this manager verify a long chain of its own key rollover notes.
        let bundle = state.cluster().and_then(|cluster| trust::bundle(cluster).ok());
        let bundle = bundle.ok_or(KeyPossessionProofError::Unknown)?;
        bundle
            .verify_at(self.certificate, self.chain, certificate.not_before_ms())
            .map_err(|_| KeyPossessionProofError::Unknown)?;
        let chain: Vec<CertificateDer<'_>> = self.chain.iter().map(|der| der.as_slice().into()).collect();
        let is_superseded = |key: KeyId| clone_detection::superseded(record, key).is_some();
        let lineage = key_lineage(certificate.key_id(), &chain);
        let mut current = lineage.into_iter().take_while(|key| !is_superseded(*key));
        if current.any(|key| listed_key(record, key).is_some()) {
            Ok(record)
        } else {
            Err(KeyPossessionProofError::Unknown)
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::x509::key_rollover::MAX_ROLLOVER_NOTES;
    use bulkhead_identity::{CertificateAuthority, CertificateSubject, Credentials, TrustBundle};
    use bulkhead_proto::wire::{Cluster, SupersededKey};
    use bulkhead_proto::{ClusterId, Role};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::testing;

    #[test]
    fn stale_manager_recognizes_a_renewed_peer_only_through_a_key_that_it_lists_as_current() {
        let subject = CertificateSubject {
            cluster: ClusterId::from_bytes([9; 16]),
            node: NodeId::from_bytes([1; 16]),
            role: Role::Manager,
        };
        let authority = CertificateAuthority::generate(subject.cluster, 0).expect("a root");
        let credentials = || {
            let (key, public) = testing::generate_key();
            let der = authority.issue(&subject, &public, 0, 1_000).expect("signed");
            Credentials {
                key,
                certificate: Certificate::from_der(&der).expect("a certificate"),
                chain: Vec::new(),
                bundle: TrustBundle::from_ders(vec![authority.root_der().to_vec()]).expect("a root"),
            }
        };
        let renewed = |previous: &Credentials| {
            let next = credentials().with_rollover_from(previous, MAX_ROLLOVER_NOTES);
            next.expect("signed")
        };
        let (superseded, listed) = (credentials(), credentials());
        let keys = [&superseded, &listed].map(|own| NodeKey {
            key_id: own.key.key_id().to_wire(),
            ..Default::default()
        });
        let cluster = Cluster {
            id: subject.cluster.to_wire(),
            root_certificate: authority.root_der().to_vec(),
            ..Default::default()
        };
        let state = testing::state([
            create(cluster),
            create(Node {
                id: subject.node.to_wire(),
                name: "manager".into(),
                role: subject.role.to_wire().into(),
                keys: keys.into(),
                superseded: vec![SupersededKey {
                    key_id: superseded.key.key_id().to_wire(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
        ]);
        let is_accepted = |caller: &Credentials, signer: &Credentials| {
            let message = SignaturePurpose::Discovery.message(&caller.certificate, b"challenge");
            let signature = rcgen::SigningKey::sign(&signer.key, &message).expect("signed");
            let claim = UnverifiedNodeIdentity {
                node_id: subject.node.as_bytes(),
                key_id: &[],
                certificate: caller.certificate.der(),
                chain: &caller.chain,
                challenge: b"challenge",
                purpose: SignaturePurpose::Discovery,
                signature: &signature,
            };
            claim.check_successor(&state).is_ok()
        };
        let genuine = renewed(&renewed(&listed));
        assert!(is_accepted(&genuine, &genuine));
        assert!(!is_accepted(&genuine, &superseded), "a copied chain");
        for impostor in [renewed(&superseded), renewed(&credentials())] {
            assert!(!is_accepted(&impostor, &impostor));
        }
    }
}
