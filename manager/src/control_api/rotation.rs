//! Begins a rotation of the root, or moves its external signer. An external signer first has to prove that it holds the key.

use bulkhead_proto::wire::{MoveSignerRequest, RotateRootRequest};
use bulkhead_raft::state::State;
use tonic::Status;

use super::change::Plan;
use super::{Control, cluster};
use crate::ca::rotation::Next;
use crate::ca::{self, CaError};

impl Control {
    /// What a request for a rotation comes to. Nothing is kept before who is to sign proved that it can.
    pub(super) async fn decide_rotation(
        &self,
        state: State,
        request: &RotateRootRequest,
        key: &[u8],
    ) -> Result<Plan, Status> {
        let old = cluster(&state)?;
        let ca = &self.ca;
        let now = self.now();
        if cluster::is_retry(old, &request.request_id) {
            return Ok(Plan::done(old));
        }
        let behind = ca::rotation::behind(&state).map(|node| node.name.as_str());
        let order = cluster::may_rotate(old, request, behind)?;
        let next = cluster::next_root(old, request, key, now)?;
        if let Next::Outside { root, signer } = &next {
            let proved = ca.probe(root, signer).await;
            proved.map_err(|error| cluster::no_root(&error))?;
        }
        let cross = match order.compromised {
            true => Vec::new(),
            false => {
                let crossed = ca.cross(old, next.root(), now).await;
                crossed.map_err(|error| cluster::no_way(old, &error))?
            }
        };
        let rotation = ca::rotation::towards(old, order, &next, cross, ca.ring(), now);
        let rotation = rotation.map_err(|error| cluster::no_root(&error))?;
        Ok(Plan::change(old, ca::rotation::begun(old, rotation)))
    }

    /// What it comes to that a root's signer is elsewhere: it has to prove there whose key it holds.
    pub(super) async fn decide_signer(
        &self,
        state: State,
        request: &MoveSignerRequest,
    ) -> Result<Plan, Status> {
        let old = cluster(&state)?;
        if cluster::is_retry(old, &request.request_id) {
            return Ok(Plan::done(old));
        }
        let signer = cluster::may_move_signer(old, request.external_signer.as_ref())?;
        let mut failed = None;
        for (_, root, _) in ca::signer::outside(old) {
            match self.ca.probe(root, &signer).await {
                Ok(()) => return Ok(Plan::change(old, cluster::moved_signer(old, root, signer))),
                Err(error) => failed = Some(error),
            }
        }
        Err(cluster::no_root(&failed.unwrap_or(CaError::NoRoot)))
    }
}
