//! Makes the cluster's CA an intermediate of a company's CA: keeps a key for the signing request, and turns the signed chain into
//! the root CA that nodes trust.

use bulkhead_identity::PrivateKey;
use bulkhead_identity::x509::intermediate::{self, ChainProblem, IntermediateError};
use bulkhead_platform::error::error_chain;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{Cluster, RotateRootRequest};
use bulkhead_proto::{Code, describe};
use bulkhead_raft::state::State;
use tonic::Status;

use super::{next_root, root_creation_error};
use crate::ca::rotation::NewRootCa;
use crate::ca::{self, trust};
use crate::controllers::key_ring_renewal;
use crate::keys::key_ring::{KeyRing, cluster_object_key};
use crate::status_error::{failed_precondition, internal};

/// Returns the cluster object with a pending key. An existing key is kept, because the company may be signing its request.
pub(super) fn with_pending_key(state: &State, cluster: &Cluster, ring: &KeyRing) -> Result<Cluster, Status> {
    check_allowed(state, cluster)?;
    let mut new = cluster.clone();
    if new.pending_root_key.is_none() {
        let key = PrivateKey::generate().map_err(|error| internal("cannot generate a key", &error))?;
        let sealed = ring.seal_in_cluster(cluster, key.pkcs8());
        new.pending_root_key = Some(sealed.map_err(|error| internal("cannot encrypt a key", &error))?);
    }
    Ok(new)
}

/// Returns a signing request for the pending key. The default subject differs for each key.
pub(super) fn signing_request(cluster: &Cluster, ring: &KeyRing, subject: &str) -> Result<Vec<u8>, Status> {
    let key = pending_key(cluster, ring)?;
    let default = format!(
        "/O={}/CN=cluster CA {}",
        describe::id(&cluster.id),
        &key.key_id().to_string()[..16]
    );
    let subject = if subject.is_empty() {
        default.as_str()
    } else {
        subject
    };
    intermediate::signing_request(&key, subject).map_err(|error| rejected(&error))
}

/// Returns the new root CA that `request` asks for, and the cluster object from which its rotation starts.
pub(super) fn choose_root(
    state: &State,
    cluster: &Cluster,
    ring: &KeyRing,
    request: &RotateRootRequest,
    key: &[u8],
    now_ms: i64,
) -> Result<(NewRootCa, Cluster), Status> {
    let is_chain = !request.chain.is_empty() || intermediate::has_parent(&request.root);
    if is_chain && request.external_signer.is_some() {
        return Err(Code::BadRoot.to_status(
            "with an external signer, the root CA must be one self-signed certificate",
            "create one with the intermediate's key and subject, as docs/how-to/rotate-root-ca.md describes",
        ));
    }
    let uses_pending_key = key.is_empty() && !request.root.is_empty() && request.external_signer.is_none();
    let next = if is_chain || uses_pending_key {
        let key = match uses_pending_key {
            true => pending_key(cluster, ring)?,
            false => PrivateKey::from_pkcs8(key).map_err(|_| {
                Code::BadRoot.to_status(
                    "the key of the cluster's CA must be ECDSA on P-256; only its parents may use other keys",
                    "have your CA sign the request that `bulkhead ca csr` prints",
                )
            })?,
        };
        let id = ca::cluster_id(cluster).map_err(|error| root_creation_error(&error))?;
        let mut chain = vec![request.root.clone()];
        chain.extend_from_slice(&request.chain);
        let anchored = RotateRootRequest {
            root: intermediate::trust_anchor(id, &chain, &key, now_ms).map_err(|error| rejected(&error))?,
            compromised: request.compromised,
            ..Default::default()
        };
        next_root(cluster, &anchored, key.pkcs8(), now_ms)?
    } else {
        next_root(cluster, request, key, now_ms)?
    };
    let mut base = cluster.clone();
    match trust::intermediate_subject(next.root()) {
        Some(_) => check_allowed(state, cluster)?,
        // The administrator has chosen a self-signed root CA.
        None => base.intermediate_subject.clear(),
    }
    // Whoever has stolen the root CA's key may also have the pending key.
    if uses_pending_key || request.compromised {
        base.pending_root_key = None;
    }
    Ok((next, base))
}

/// Fails while the cluster replaces the keys that a former manager knows, because it would replace the intermediate as well.
fn check_allowed(state: &State, cluster: &Cluster) -> Result<(), Status> {
    GatedFeature::IntermediateCa.require(cluster.feature_version)?;
    if key_ring_renewal::is_rotating(state) {
        return Err(failed_precondition(
            Code::Conflict,
            "the cluster is rotating its key ring or its root CA",
            "`bulkhead status` shows the progress; run the command again after the rotation",
        ));
    }
    Ok(())
}

fn pending_key(cluster: &Cluster, ring: &KeyRing) -> Result<PrivateKey, Status> {
    let sealed = cluster.pending_root_key.as_ref().ok_or_else(|| {
        Code::BadRoot.to_status(
            "the cluster has no key for a new CA certificate; it deletes that key when it is used or a manager leaves",
            "have your CA sign the request that `bulkhead ca csr` prints, or pass your own key with --ca-key",
        )
    })?;
    let pkcs8 = cluster_object_key(cluster).and_then(|object| ring.open(cluster, object, sealed));
    let pkcs8 = pkcs8.map_err(|error| internal("cannot decrypt the key of the signing request", &error))?;
    PrivateKey::from_pkcs8(&pkcs8)
        .map_err(|error| internal("cannot read the key of the signing request", &error))
}

fn rejected(error: &IntermediateError) -> Status {
    let hint = match error {
        IntermediateError::Subject => {
            return Code::BadField.to_status(
                error.to_string(),
                "correct --subject, or let your CA set the subject",
            );
        }
        IntermediateError::Sign(_) => return internal("cannot sign with the intermediate CA's key", error),
        IntermediateError::Key => {
            "pass the certificate for the request that `bulkhead ca csr` prints now, or its own key with --ca-key"
        }
        IntermediateError::Encoding
        | IntermediateError::Certificate {
            problem: ChainProblem::Unrelated,
            ..
        } => "pass a PEM file with only the cluster's CA certificate and its parents",
        IntermediateError::Certificate { .. } => {
            "ask for a certificate that meets the requirements in docs/how-to/rotate-root-ca.md"
        }
    };
    Code::BadRoot.to_status(
        format!("the supplied chain is rejected: {}", error_chain(error)),
        hint,
    )
}

#[cfg(test)]
mod tests;
