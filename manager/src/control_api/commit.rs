//! Commits the plan of a request, and plans again when another change was committed first.

use std::future::ready;

use bulkhead_identity::seam::random;
use bulkhead_proto::RequestId;
use bulkhead_proto::wire::{
    self, AuditAction, AuditNote, ChangeResponse, Cluster, Kind, RejectionCode, change::Change,
};
use bulkhead_raft::state::State;
use tonic::{Request, Response, Status};

use super::change::{ATTEMPTS, Plan, meta, overtaken, rejected, request_id, retried};
use super::object::id_text;
use super::{Answer, Control, cluster, split};
use crate::orchestrator::Step;
use crate::refusal::{internal, not_proposed};

/// A request that changes the state.
pub(super) trait Write {
    /// Its id, which is the same in each retry.
    fn request_id(&self) -> &[u8];
}

macro_rules! writes {
    ($($request:ident),*) => {$(
        impl Write for wire::$request {
            fn request_id(&self) -> &[u8] { &self.request_id }
        }
    )*};
}

writes! {
    RemoveRequest, UpdateNodeRequest, CreateServiceRequest, UpdateServiceRequest,
    CreateSecretRequest, CreateConfigRequest, CreateVolumeRequest, CreateGrantRequest,
    UpdateClusterRequest, RotateUnlockKeyRequest, ConfirmUnlockKeyRequest, RotateKeyRingRequest,
    CancelRotationRequest, SetRecoveryKeyRequest
}

impl Control {
    /// Answers a request with the commit of what `decide` makes of it and of the newest state.
    pub(super) async fn change<R: Write>(
        &self,
        request: Request<R>,
        kind: Kind,
        decide: impl Fn(&State, &R) -> Result<Plan, Status>,
    ) -> Answer<ChangeResponse> {
        let (actor, request) = split(request)?;
        let decide = |state| ready(decide(&state, &request));
        let changed = self.settle(&actor, request.request_id(), kind, decide).await;
        changed.map(Response::new)
    }

    /// The same for a request that makes an object under the `id` that its client chose. A retry finds that object, and is done.
    pub(super) async fn create<R: Write>(
        &self,
        request: Request<R>,
        kind: Kind,
        id: impl Fn(&R) -> &[u8],
        make: impl Fn(&State, &R) -> Result<Plan, Status>,
    ) -> Answer<ChangeResponse> {
        let decide = |state: &State, request: &R| {
            let retry = retried(state, kind, id(request), request.request_id())?;
            retry.map_or_else(|| make(state, request), Ok)
        };
        self.change(request, kind, decide).await
    }

    /// The same for a request that turns the cluster object into another one.
    pub(super) async fn change_cluster<R: Write>(
        &self,
        request: Request<R>,
        new: impl Fn(&State, &Cluster, &R) -> Result<Cluster, Status>,
    ) -> Answer<ChangeResponse> {
        let decide = |state: &State, request: &R| {
            cluster::change(state, request.request_id(), |old| new(state, old, request))
        };
        self.change(request, Kind::Cluster, decide).await
    }

    /// Decides and commits until the plan is not overtaken. Deciding may have to wait, as for a signer outside of the cluster.
    pub(super) async fn settle<F: Future<Output = Result<Plan, Status>>>(
        &self,
        actor: &str,
        request: &[u8],
        kind: Kind,
        decide: impl Fn(State) -> F,
    ) -> Result<ChangeResponse, Status> {
        let request = request_id(request)?;
        for _ in 0..ATTEMPTS {
            let state = self.state();
            let plan = decide(state.clone()).await?;
            let id = plan.id.clone();
            let (index, state) = match plan.changes.is_empty() {
                true => (Some(state.index()), state),
                false => (self.commit(actor, request, kind, plan).await?, self.state()),
            };
            if let Some(index) = index {
                let version = meta(&state, kind, &id).map_or(index, |meta| meta.version);
                return Ok(ChangeResponse { index, id, version });
            }
        }
        Err(overtaken("the object"))
    }

    /// The index of the commit, or of the state where there is nothing to commit; nothing where the plan was overtaken.
    pub(super) async fn commit(
        &self,
        actor: &str,
        request: RequestId,
        kind: Kind,
        plan: Plan,
    ) -> Result<Option<u64>, Status> {
        if plan.changes.is_empty() {
            return Ok(Some(self.state().index()));
        }
        let step = Step {
            preconditions: plan.preconditions,
            changes: plan.changes,
        };
        let outcome = self.context.proposer.client(actor, request, step).await;
        let outcome = outcome.map_err(|error| not_proposed(&error))?;
        match &outcome.rejection {
            Some(rejection) if rejection.code() == RejectionCode::Stale => Ok(None),
            Some(rejection) => Err(rejected(&self.state(), rejection)),
            None => {
                let kind = kind.as_str_name();
                let object = id_text(&plan.id);
                tracing::info!(target: "audit", actor, kind, object, index = outcome.index, "changed by an operator");
                Ok(Some(outcome.index))
            }
        }
    }

    /// Commits a note for the audit log, before what it tells of.
    pub(super) async fn record(
        &self,
        actor: &str,
        action: AuditAction,
        detail: String,
    ) -> Result<(), Status> {
        let plan = Plan::default().with(Change::Note(AuditNote {
            action: action.into(),
            actor: actor.to_owned(),
            detail,
            count: 1,
            ..Default::default()
        }));
        self.commit(actor, self.own_request()?, Kind::Cluster, plan)
            .await?;
        Ok(())
    }

    /// An id for a change that no client's request stands for.
    pub(super) fn own_request(&self) -> Result<RequestId, Status> {
        let bytes =
            random(&*self.context.entropy).map_err(|error| internal("cannot get random bytes", &error))?;
        Ok(RequestId::from_bytes(bytes))
    }
}
