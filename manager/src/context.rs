//! The handles that all parts of a running manager share.

use std::sync::{Arc, Mutex};

use bulkhead_platform::environment::{Clock, Entropy, random};
use bulkhead_platform::init_client::InitClient;
use bulkhead_proto::wire::AuditForwardingStatus;
use bulkhead_proto::{NodeId, RequestId};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::State;
use tonic::Status;

use crate::auth::audit::AuditBuffer;
use crate::auth::authz::{Principal, stale_replica_error};
use crate::keys::key_ring::KeyRing;
use crate::metrics::ManagerMetrics;
use crate::plan::AtomicChangeSet;
use crate::replication::freshness::FreshnessMonitor;
use crate::replication::proposer::RaftProposer;
use crate::status_error::contention_error;
use crate::wall_clock::{ClockStepDetector, ObservedTime};
use crate::workers::{StatusReportSender, WorkerHeartbeats, WorkerSessionTable};

/// Maximum number of attempts for a change that conflicts with concurrent changes.
pub(crate) const MAX_CONFLICT_ATTEMPTS: usize = 8;

/// Handles for reading and changing a manager's state.
#[derive(Debug)]
pub struct ManagerContext {
    /// This manager's node id.
    pub node: NodeId,
    /// The Raft replica, for reading the state.
    pub replica: RaftReplica,
    /// Proposes changes to the state.
    pub proposer: RaftProposer,
    /// Tracks whether the Raft replica is up to date enough to act on. Checked again before any secret is sent.
    pub fresh: FreshnessMonitor,
    /// The keys that decrypt the secrets in the cluster state.
    pub key_ring: KeyRing,
    /// The sessions of the workers connected to this manager.
    pub sessions: WorkerSessionTable,
    /// The workers' heartbeats.
    pub heartbeats: WorkerHeartbeats,
    /// The queue for the workers' task status reports. Its
    /// [`StatusReportCommitter`](crate::workers::StatusReportCommitter) must be running.
    pub reports: StatusReportSender,
    /// The buffer of denied requests for the audit log.
    pub notes: AuditBuffer,
    /// Whether this manager fails to forward the audit log.
    pub(crate) audit_forwarding: Mutex<AuditForwardingStatus>,
    /// The counters and histograms of this manager.
    pub(crate) metrics: Arc<ManagerMetrics>,
    /// The source of the current time.
    pub clock: Arc<dyn Clock>,
    /// Tracks since when `clock` has run without a step.
    pub(crate) clock_steps: ClockStepDetector,
    /// The entropy source.
    pub entropy: Arc<dyn Entropy>,
    /// The client of `bulkhead-init`, if this manager runs under it.
    pub init: Option<InitClient>,
}

impl ManagerContext {
    /// Returns the time in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> i64 {
        self.clock.now_ms()
    }

    /// Returns the time for decisions that cannot be undone, such as deletions.
    pub(crate) fn observed_time(&self) -> ObservedTime {
        let time = self.clock_steps.observe(self.now_ms(), self.clock.monotonic());
        time.with_record(self.replica.state().cluster())
    }

    /// Returns the current Raft term if this manager is the leader.
    pub(crate) fn leading(&self) -> Option<u64> {
        self.replica.leadership().borrow().leading
    }

    /// Pauses a transfer of secret data while the Raft replica is out of date. Fails if it stays so for longer than a
    /// request may wait.
    pub(crate) async fn pause_while_stale(&self) -> Result<(), Status> {
        self.fresh.wait_until_fresh().await;
        self.fresh
            .is_fresh()
            .then_some(())
            .ok_or_else(stale_replica_error)
    }

    /// Generates an id for a request of this manager itself, or returns `None` if the entropy source fails.
    pub(crate) fn request_id(&self) -> Option<RequestId> {
        random(&*self.entropy).ok().map(RequestId::from_bytes)
    }

    /// Calls `decide` to compute changes from the latest cluster state, and commits them. Starts over after a
    /// conflict. Returns the Raft log index of the commit, or `None` if there was nothing to commit.
    pub(crate) async fn change(
        &self,
        actor: &str,
        request: RequestId,
        decide: impl Fn(&State) -> Result<Option<AtomicChangeSet>, Status>,
    ) -> Result<Option<u64>, Status> {
        for _ in 0..MAX_CONFLICT_ATTEMPTS {
            let Some(step) = decide(&self.replica.state())? else {
                return Ok(None);
            };
            let committed = self.proposer.commit(actor, request, step).await?;
            if committed.is_some() {
                return Ok(committed);
            }
        }
        Err(contention_error())
    }

    /// Logs and audits a denied request of a node. `what` is static, so the node cannot control it.
    pub(crate) fn record_denial(&self, caller: &Principal, what: &'static str) {
        tracing::warn!(target: "audit", caller = caller.actor, what, "request denied");
        self.notes.record_denial(&caller.actor, caller.ip(), what);
    }
}
