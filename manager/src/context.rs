//! The handles that all parts of a running manager share.

use std::sync::Arc;

use bulkhead_identity::seam::{Clock, Entropy, random};
use bulkhead_proto::{NodeId, RequestId};
use bulkhead_raft::Replica;
use bulkhead_raft::state::State;
use tonic::Status;

use crate::audit::Notes;
use crate::authz::Principal;
use crate::dispatcher::{Reports, Sessions};
use crate::freshness::Fresh;
use crate::key_ring::KeyRing;
use crate::leader::Signs;
use crate::orchestrator::Step;
use crate::proposer::Proposer;
use crate::refusal::overtaken;

/// A decision that other changes overtook is made again so often.
pub(crate) const ATTEMPTS: usize = 8;

/// One manager's state, and the means to change it.
#[derive(Debug)]
pub struct Context {
    /// This manager.
    pub node: NodeId,
    /// The state.
    pub replica: Replica,
    /// Through which it is changed.
    pub proposer: Proposer,
    /// Whether this manager may decide; asked again before anything leaves that is secret.
    pub fresh: Fresh,
    /// Opens secrets.
    pub key_ring: KeyRing,
    /// Workers that are connected here.
    pub sessions: Sessions,
    /// Their signs of life.
    pub signs: Signs,
    /// What they report of their tasks; its [`Committer`](crate::dispatcher::Committer) must run.
    pub reports: Reports,
    /// Where refusals are noted for the audit log.
    pub notes: Notes,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Random bytes.
    pub entropy: Arc<dyn Entropy>,
}

impl Context {
    /// The time, in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    /// The term that this manager leads in, if it leads.
    pub(crate) fn leading(&self) -> Option<u64> {
        self.replica.leadership().borrow().leading
    }

    /// An id for a request of this manager's own; nothing where the system gives no random bytes.
    pub(crate) fn request_id(&self) -> Option<RequestId> {
        random(&*self.entropy).ok().map(RequestId::from_bytes)
    }

    /// Commits what `decide` makes of the newest state, and decides again where others were faster. The index of the commit; nothing where
    /// there was nothing to commit.
    pub(crate) async fn change(
        &self,
        actor: &str,
        request: RequestId,
        decide: impl Fn(&State) -> Result<Option<Step>, Status>,
    ) -> Result<Option<u64>, Status> {
        for _ in 0..ATTEMPTS {
            let Some(step) = decide(&self.replica.state())? else {
                return Ok(None);
            };
            let committed = self.proposer.commit(actor, request, step).await?;
            if committed.is_some() {
                return Ok(committed);
            }
        }
        Err(overtaken())
    }

    /// Notes what a node was refused, in words that it did not choose.
    pub(crate) fn refused(&self, caller: &Principal, what: &'static str) {
        tracing::warn!(target: "audit", caller = caller.actor, what, "refused");
        self.notes.refused(&caller.actor, caller.ip(), what);
    }
}
