//! Starts or previews a root CA rotation, creates the signing request for an intermediate CA, or changes the address of an
//! external signer. An external signer first has to prove that it holds the key.

use bulkhead_proto::wire::{
    CaCsr, CaCsrRequest, ChangeResponse, Kind, MoveSignerRequest, RotateRootRequest, RotationPreview,
};
use bulkhead_raft::state::State;
use futures::FutureExt as _;
use tonic::{Request, Status};
use zeroize::Zeroizing;

use super::intermediate;
use crate::api::control::access::users::LastingAccess;
use crate::api::control::change::PlannedTransaction;
use crate::api::control::{ControlService, cluster, split};
use crate::auth::authz::Principal;
use crate::ca::rotation::NewRootCa;
use crate::ca::{self, CaError};

impl ControlService {
    pub(crate) async fn start_rotation(
        &self,
        request: Request<RotateRootRequest>,
    ) -> Result<ChangeResponse, Status> {
        let (caller, mut request) = split(request)?;
        let key = self.take_root_key(&caller, &mut request)?;
        let decide = |state| self.decide_rotation(state, &request, &key).boxed();
        self.plan_and_commit(&caller, &request.request_id, Kind::Cluster, decide)
            .await
    }

    /// Makes the checks of a rotation, except those that need a signature from an external signer.
    pub(crate) fn rotation_preview(
        &self,
        request: Request<RotateRootRequest>,
    ) -> Result<RotationPreview, Status> {
        let (caller, mut request) = split(request)?;
        let key = self.take_root_key(&caller, &mut request)?;
        let (state, now) = (self.state(), self.now());
        let old = cluster(&state)?;
        let behind = ca::rotation::find_lagging_manager(&state).map(|node| node.name.as_str());
        let options = cluster::validate_rotation(old, &request, behind)?;
        let (next, _) = intermediate::choose_root(&state, old, self.ca.ring(), &request, &key, now)?;
        Ok(ca::preview::preview(&state, old, &next, options, now))
    }

    /// Moves the private key out of `request`, and checks that the caller may supply a root CA if it does.
    fn take_root_key(
        &self,
        caller: &Principal,
        request: &mut RotateRootRequest,
    ) -> Result<Zeroizing<Vec<u8>>, Status> {
        let key = Zeroizing::new(std::mem::take(&mut request.root_key));
        if !request.root.is_empty() || !key.is_empty() || request.external_signer.is_some() {
            self.require_permanent(caller, LastingAccess::RootCa)?;
        }
        Ok(key)
    }

    /// Commits a pending key if there is none, and returns a signing request for it.
    pub(crate) async fn request_intermediate(&self, request: Request<CaCsrRequest>) -> Result<CaCsr, Status> {
        let subject = request.get_ref().subject.clone();
        let ring = self.ca.ring();
        let changed = self.change_cluster(request, |state, old, request| {
            let new = intermediate::with_pending_key(state, old, ring)?;
            // A malformed subject must change nothing.
            intermediate::signing_request(&new, ring, &request.subject)?;
            Ok(new)
        });
        let index = changed.await?.into_inner().index;
        self.context.replica.wait_applied(index).await;
        let state = self.state();
        let csr = intermediate::signing_request(cluster(&state)?, ring, &subject)?;
        Ok(CaCsr { csr })
    }

    pub(crate) async fn change_signer(
        &self,
        request: Request<MoveSignerRequest>,
    ) -> Result<ChangeResponse, Status> {
        let (caller, request) = split(request)?;
        self.require_permanent(&caller, LastingAccess::RootCa)?;
        let decide = |state| self.decide_signer(state, &request).boxed();
        self.plan_and_commit(&caller, &request.request_id, Kind::Cluster, decide)
            .await
    }

    /// Plans a root CA rotation. The rotation is not stored until a test signature has shown that the new
    /// root CA's key is usable.
    async fn decide_rotation(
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
        let (next, base) = intermediate::choose_root(&state, old, ca.ring(), request, key, now)?;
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
            ca::rotation::with_rotation(&base, rotation),
        ))
    }

    /// Plans a change of an external signer's address. A test signing request first determines which root
    /// CA's key the signer at the new address holds.
    async fn decide_signer(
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
