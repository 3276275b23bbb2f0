//! Authenticates a node that has no usable certificate: it signs a challenge with a key that the cluster
//! lists for it.
//!
//! Nodes use this to re-enroll and to discover the managers.

use bulkhead_identity::Certificate;
use bulkhead_identity::enrollment::reenroll::{self, SignaturePurpose};
use bulkhead_identity::peers::manager_history;
use bulkhead_identity::tls::pinned_keys::has_any_key;
use bulkhead_identity::x509::key_rollover::key_lineage;
use bulkhead_proto::wire::{ManagerHistory, Node, NodeKey};
use bulkhead_proto::{KeyId, NodeId};
use bulkhead_raft::state::State;
use rustls::pki_types::CertificateDer;

use super::{clone_detection, listed_key, manager_list_version, renewal, trust};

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
        let is_superseded = |key: KeyId| clone_detection::superseded(record, key).is_some();
        let lineage = self.proved_keys(state, node)?;
        let mut current = lineage.into_iter().take_while(|key| !is_superseded(*key));
        if current.any(|key| listed_key(record, key).is_some()) {
            Ok(record)
        } else {
            Err(KeyPossessionProofError::Unknown)
        }
    }

    /// Returns whether the caller has become a manager after the stale `state`, according to `history`.
    pub(crate) fn is_newcomer(&self, state: &State, history: &ManagerHistory) -> bool {
        // Otherwise any worker or user could make this manager verify a chain and a history of its own rollover notes.
        let is_manager = Certificate::from_der(self.certificate)
            .is_ok_and(|certificate| certificate.subject().role.is_raft_member());
        let node = NodeId::try_from(self.node_id).ok().filter(|_| is_manager);
        let Some(keys) = node.and_then(|node| self.proved_keys(state, node).ok()) else {
            return false;
        };
        let managers = manager_history::follow(history, &manager_list_version(state)).unwrap_or_default();
        managers
            .iter()
            .any(|manager| manager.node_id == self.node_id && has_any_key(manager, &keys))
    }

    /// Returns the key that the caller has proved to hold as `node`, followed by its earlier keys.
    fn proved_keys(&self, state: &State, node: NodeId) -> Result<Vec<KeyId>, KeyPossessionProofError> {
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
        Ok(key_lineage(certificate.key_id(), &chain))
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::x509::key_rollover::MAX_ROLLOVER_NOTES;
    use bulkhead_identity::{CertificateAuthority, CertificateSubject, Credentials};
    use bulkhead_proto::wire::{Cluster, ManagerAddress, SupersededKey};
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
        let credentials = || testing::credentials(&authority, subject.role, 1);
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

    #[test]
    fn stale_manager_denies_a_forged_or_removed_caller_that_presents_a_history() {
        let cluster = ClusterId::from_bytes([9; 16]);
        let authority = CertificateAuthority::generate(cluster, 0).expect("a root");
        let manager = |node: u8| testing::credentials(&authority, Role::Manager, node);
        let [listed, newcomer, removed, forged_listed, forged_newcomer] = [1, 2, 3, 1, 2].map(manager);
        let state = testing::state([
            create(Cluster {
                id: cluster.to_wire(),
                root_certificate: authority.root_der().to_vec(),
                ..Default::default()
            }),
            create(Node {
                id: listed.certificate.subject().node.to_wire(),
                name: "manager".into(),
                role: Role::Manager.to_wire().into(),
                address: "127.0.0.1:1".into(),
                member_id: 1,
                keys: vec![NodeKey {
                    key_id: listed.key.key_id().to_wire(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
        ]);
        let adding = |added: &Credentials, signer: &Credentials| {
            let mut list = manager_list_version(&state);
            list.index += 1;
            list.managers.push(ManagerAddress {
                node_id: added.certificate.subject().node.to_wire(),
                keys: vec![added.key.key_id().to_wire()],
                ..Default::default()
            });
            manager_history::append(ManagerHistory::default(), &list, signer).expect("signed")
        };
        let is_accepted = |caller: &Credentials, signer: &Credentials, history: &ManagerHistory| {
            let message = SignaturePurpose::Discovery.message(&caller.certificate, b"challenge");
            let signature = rcgen::SigningKey::sign(&signer.key, &message).expect("signed");
            let node_id = caller.certificate.subject().node.to_wire();
            let claim = UnverifiedNodeIdentity {
                node_id: &node_id,
                key_id: &[],
                certificate: caller.certificate.der(),
                chain: &caller.chain,
                challenge: b"challenge",
                purpose: SignaturePurpose::Discovery,
                signature: &signature,
            };
            claim.is_newcomer(&state, history)
        };
        let genuine = adding(&newcomer, &listed);
        assert!(is_accepted(&newcomer, &newcomer, &genuine));
        assert!(
            !is_accepted(&newcomer, &removed, &genuine),
            "a copied certificate"
        );
        let worker = testing::credentials(&authority, Role::Worker, 4);
        assert!(!is_accepted(&worker, &worker, &adding(&worker, &listed)));
        for impostor in [&removed, &forged_listed, &forged_newcomer] {
            assert!(!is_accepted(impostor, impostor, &genuine));
            assert!(!is_accepted(impostor, impostor, &adding(impostor, impostor)));
        }
    }
}
