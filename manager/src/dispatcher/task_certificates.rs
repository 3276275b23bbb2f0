//! Issues the certificates with which a node's tasks authenticate in the service mesh.

use bulkhead_identity::x509::csr::PublicKey;
use bulkhead_identity::x509::workload::Workload;
use bulkhead_proto::wire::{CertifyTasksRequest, CertifyTasksResponse, TaskKey};
use bulkhead_proto::{ClusterId, Code, NodeId, limits};
use tonic::Status;

use crate::auth::authz::stale_replica_error;
use crate::context::Context;
use crate::workers::endpoints::authorized_identity;

/// Issues certificates for the keys of a node's own tasks.
pub(super) fn certify(
    context: &Context,
    node: NodeId,
    request: &CertifyTasksRequest,
) -> Result<CertifyTasksResponse, Status> {
    let keys = request.tasks.len();
    let limit = limits::MAX_TASK_KEYS;
    if keys > limit {
        let why = format!("too many task keys in one request: {keys} (the limit is {limit})");
        return Err(Code::Invalid.to_status(why, "split the tasks' keys into several certificate requests"));
    }
    let state = context.replica.state();
    let cluster = state.cluster().ok_or_else(stale_replica_error)?;
    let issuers = context.key_ring.issuers(cluster).map_err(|error| {
        tracing::error!(%error, "cannot issue task certificates");
        stale_replica_error()
    })?;
    let issuer = issuers.last().ok_or_else(stale_replica_error)?;
    let now = context.now_ms();
    let certificate = |task_key: &TaskKey| {
        let workload = Workload {
            cluster: ClusterId::try_from(&cluster.id[..]).ok()?,
            path: authorized_identity(&state, node, task_key)?,
        };
        let key = PublicKey::from_spki(&task_key.public_key).ok()?;
        issuer.issue(&workload, &key, now).ok()
    };
    let certificates = request.tasks.iter().map(certificate);
    Ok(CertifyTasksResponse {
        certificates: certificates.map(Option::unwrap_or_default).collect(),
        issuers: issuers.iter().map(|issuer| issuer.der().to_vec()).collect(),
    })
}
