//! Operator certificates, which one operator issues to another.

use std::time::Duration;

use bulkhead_identity::x509::csr::{self, PublicKey};
use bulkhead_proto::wire::{EnrollResponse, IssueOperatorRequest, Kind, Node};
use bulkhead_proto::{Code, NodeId, Role, limits};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::{PlannedTransaction, cluster, new_id, plan_if_retry};
use super::check;
use crate::ca::{self, CertificateValidity, ClusterCa, bootstrap};

/// Returns the public key of the certificate signing request.
pub(super) fn key(request: &IssueOperatorRequest) -> Result<PublicKey, Status> {
    csr::public_key(&request.csr).map_err(|error| {
        Code::BadCertificateRequest.to_status(
            format!("invalid certificate request: {error}"),
            "send a PKCS#10 request with a P-256 key and nothing else",
        )
    })
}

/// Signs a certificate for a new operator, and plans the creation of the operator's node object.
pub(super) async fn issue(
    state: State,
    request: &IssueOperatorRequest,
    key: &PublicKey,
    ca: &ClusterCa,
    now_ms: i64,
) -> Result<PlannedTransaction, Status> {
    if let Some(done) = plan_if_retry(&state, Kind::Node, &request.node_id, &request.request_id)? {
        return Ok(done);
    }
    let cluster = cluster(&state)?;
    let id = new_id(&request.node_id)?;
    check::name(&request.name)?;
    let longest = limits::NODE_CERTIFICATE_VALIDITY;
    let validity = match request.validity_ms {
        0 => limits::OPERATOR_CERTIFICATE_VALIDITY,
        millis => Duration::from_millis(millis),
    };
    if validity > longest {
        let days = longest.as_secs() / 86_400;
        return Err(check::over_limit(
            "validity",
            &format!("a certificate can be valid for at most {days} days"),
        ));
    }
    let node = NodeId::from_bytes(id);
    let validity = CertificateValidity::from_now(now_ms, validity);
    let signed = ca.issue(cluster, node, Role::User, key, validity).await;
    let signed = signed.map_err(|error| ca::signing_error_status("cannot sign certificates", &error))?;
    let record = bootstrap::record(node, Role::User, request.name.clone(), signed, now_ms);
    // Ensures that no certificate is committed after its root was retired.
    Ok(PlannedTransaction::about(&id)
        .unless_changed(cluster)
        .create(record))
}

/// Builds the response to a request for an operator certificate. It uses the certificate in the cluster
/// state, because a certificate that was signed but not committed is invalid.
pub(super) fn certificate_response(
    state: &State,
    id: &[u8],
    key: &PublicKey,
) -> Result<EnrollResponse, Status> {
    let cluster = state.cluster();
    let node = state.by_id::<Node>(id);
    let signed = node.and_then(|node| {
        node.keys
            .iter()
            .find(|listed| listed.key_id == key.key_id().as_bytes())
    });
    let (Some(cluster), Some(node), Some(signed)) = (cluster, node, signed) else {
        return Err(Code::Conflict.to_status(
            "an operator with this id is registered with a different key, or this manager has not \
             replicated the operator yet",
            "send the request again; if the error persists, issue a certificate under a new id",
        ));
    };
    Ok(EnrollResponse {
        certificate: signed.certificate.clone(),
        roots: ca::roots(cluster),
        chain: ca::trust::chain(cluster),
        cluster_id: cluster.id.clone(),
        node_id: node.id.clone(),
        role: node.role,
        managers: ca::manager_addresses(state),
        epoch: cluster.epoch,
        index: state.index(),
        name: node.name.clone(),
        ..Default::default()
    })
}
