//! Starts a root CA rotation, or changes the address of an external signer. An external signer first has to
//! prove that it holds the key.

use bulkhead_proto::wire::{MoveSignerRequest, RotateRootRequest};
use bulkhead_raft::state::State;
use tonic::Status;

use crate::api::control::ControlService;
use crate::api::control::change::PlannedTransaction;
use crate::api::control::cluster;
use crate::ca::rotation::NewRootCa;
use crate::ca::{self, CaError};

impl ControlService {
    /// Plans a root CA rotation. The rotation is not stored until a test signature has shown that the new
    /// root CA's key is usable.
    pub(crate) async fn decide_rotation(
        &self,
        state: State,
        request: &RotateRootRequest,
        key: &[u8],
    ) -> Result<PlannedTransaction, Status> {
        let old = cluster(&state)?;
        let ca = &self.ca;
        let now = self.now();
        if cluster::is_retry(old, &request.request_id) {
            return Ok(PlannedTransaction::done(old));
        }
        let behind = ca::rotation::find_lagging_manager(&state).map(|node| node.name.as_str());
        let options = cluster::validate_rotation(old, request, behind)?;
        let next = cluster::next_root(old, request, key, now)?;
        if let NewRootCa::External { root, signer } = &next {
            let proved = ca.probe(root, signer).await;
            proved.map_err(|error| cluster::root_creation_error(&error))?;
        }
        let cross = if options.compromised {
            Vec::new()
        } else {
            let cross_signed = ca.cross(old, next.root(), now).await;
            cross_signed.map_err(|error| cluster::cross_signing_error(old, &error))?
        };
        let rotation = ca::rotation::new_rotation(old, options, &next, cross, ca.ring(), now);
        let rotation = rotation.map_err(|error| cluster::root_creation_error(&error))?;
        Ok(PlannedTransaction::change(
            old,
            ca::rotation::with_rotation(old, rotation),
        ))
    }

    /// Plans a change of an external signer's address. A test signing request first determines which root
    /// CA's key the signer at the new address holds.
    pub(crate) async fn decide_signer(
        &self,
        state: State,
        request: &MoveSignerRequest,
    ) -> Result<PlannedTransaction, Status> {
        let old = cluster(&state)?;
        if cluster::is_retry(old, &request.request_id) {
            return Ok(PlannedTransaction::done(old));
        }
        let signer = cluster::validate_signer_update(old, request.external_signer.as_ref())?;
        let mut failed = None;
        for (_, root, _) in ca::external_signer::external_signers(old) {
            match self.ca.probe(root, &signer).await {
                Ok(()) => {
                    return Ok(PlannedTransaction::change(
                        old,
                        cluster::with_signer(old, root, signer),
                    ));
                }
                Err(error) => failed = Some(error),
            }
        }
        Err(cluster::root_creation_error(&failed.unwrap_or(CaError::NoRoot)))
    }
}
