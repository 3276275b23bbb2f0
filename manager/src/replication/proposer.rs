//! Submits transactions to the Raft log. Any manager forwards a client's transaction to the current leader. A
//! controller's transaction is accepted only from the leader of the term in which it was planned.
//!
//! A `RaftProposer` can only write; it cannot read the cluster state.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::{Clock, Entropy, random};
use bulkhead_proto::wire::{
    Change, Cluster, ForwardRequest, ForwardResponse, Outcome, RejectionCode, Transaction,
};
use bulkhead_proto::{Code, NodeId, RequestId, limits};
use bulkhead_raft::{self as raft, RaftReplica};
use bytes::Bytes;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::plan::{AtomicChangeSet, written};
use crate::replication::peers::PeerManagers;
use crate::replication::resubmission;
use crate::status_error::{self, failed_precondition};

/// Time that a client's transaction waits for a leader. It covers a failover with the default election
/// timeout; after this long, an error is more useful to the caller.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll interval while no leader is known.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for a forwarded transaction, after which its outcome is unknown.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after a transaction's first submission in which it is submitted again while its outcome is unknown.
const RESUBMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time to wait for the local replica to apply a commit, so that the caller reads its own writes.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between attempts to commit a transaction whose outcome is not known.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The reason why a proposed transaction has no known result from the state machine.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The quorum is lost, an election is taking too long, or the leader is unreachable. Nothing was proposed.
    #[error("this manager has no contact with a leader that has a quorum")]
    NoLeader,
    /// This manager lost leadership after it planned the transaction. Nothing was proposed.
    #[error("the Raft term changed after the leader planned this change")]
    TermOver,
    /// Too many proposals are in flight. Nothing was proposed.
    #[error("too many Raft proposals are waiting to be committed")]
    Busy,
    /// The leader's disk is nearly full. Nothing was proposed.
    #[error("the leader's disk is full")]
    Full,
    /// The transaction exceeds the size limit. Nothing was proposed.
    #[error("the transaction is too large: {bytes} bytes (the limit is {limit})", limit = limits::MAX_TRANSACTION_BYTES)]
    TooLarge {
        /// The encoded size.
        bytes: usize,
    },
    /// The transaction may or may not be committed. Retry with the same request id.
    #[error("it is unknown whether the change was committed")]
    Unknown,
}

/// A write-only handle to the Raft log. Clones share their state.
#[derive(Debug, Clone)]
pub struct RaftProposer {
    replica: RaftReplica,
    peers: PeerManagers,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    /// The actor name for this manager's own changes.
    own_actor: Arc<str>,
}

impl RaftProposer {
    /// Creates a proposer for the manager `node`, which proposes to its own replica or forwards to a peer.
    pub(crate) fn new(
        peers: PeerManagers,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
        node: NodeId,
    ) -> Self {
        RaftProposer {
            replica: peers.replica.clone(),
            peers,
            clock,
            entropy,
            own_actor: format!("manager/{node}").into(),
        }
    }

    /// Returns the actor name for this manager's own changes.
    pub(crate) fn own_actor(&self) -> &str {
        &self.own_actor
    }

    /// Proposes a client's transaction through the current leader, and returns once the local replica has
    /// applied it. A transaction that the state machine rejects yields an outcome with a rejection.
    ///
    /// # Errors
    /// Returns [`ProposeError`] if there is no outcome. After `Unknown`, the same `request` may be retried.
    pub async fn propose_for_client(
        &self,
        actor: &str,
        request: RequestId,
        step: AtomicChangeSet,
    ) -> Result<Outcome, ProposeError> {
        let transaction = self.encode(actor, request, 0, step)?;
        let started = Instant::now();
        let audit_start = self.replica.state().audit().head().sequence;
        match self.submit(&transaction, started + LEADER_TIMEOUT).await {
            Err(ProposeError::Unknown) => {
                let outcome = Box::pin(self.resubmit(&transaction, started + RESUBMIT_TIMEOUT, audit_start));
                outcome.await.ok_or(ProposeError::Unknown)
            }
            result => result,
        }
    }

    /// Like [`RaftProposer::propose_for_client`], but maps errors to gRPC statuses. Returns the commit index, or
    /// `None` if a concurrent change conflicted and the request must be planned again.
    pub(crate) async fn commit(
        &self,
        actor: &str,
        request: RequestId,
        step: AtomicChangeSet,
    ) -> Result<Option<u64>, Status> {
        let proposed = self.propose_for_client(actor, request, step).await;
        let outcome = proposed.map_err(|error| propose_error_status(&error))?;
        let Some(rejection) = outcome.rejection else {
            return Ok(Some(outcome.index));
        };
        match rejection.code() {
            // A task that was assigned concurrently refers to its node without changing the node's record.
            RejectionCode::Stale | RejectionCode::Referenced => Ok(None),
            RejectionCode::AuditQuota => Err(crate::status_error::audit_quota_error()),
            _ => Err(failed_precondition(Code::Conflict, rejection.detail, "try again")),
        }
    }

    /// Proposes this manager's own change through the current leader.
    pub(crate) async fn propose_own(&self, step: AtomicChangeSet) -> Result<Outcome, ProposeError> {
        self.propose_for_client(&self.own_actor, self.request_id()?, step)
            .await
    }

    /// Like [`RaftProposer::propose_own`], but retries until the outcome is known. The changes must be
    /// idempotent.
    pub(crate) async fn propose_own_with_retry(&self, changes: Vec<Change>) -> Result<Outcome, ProposeError> {
        let request = self.request_id()?;
        loop {
            let step = AtomicChangeSet {
                changes: changes.clone(),
                ..AtomicChangeSet::default()
            };
            match self.propose_for_client(&self.own_actor, request, step).await {
                Err(error @ ProposeError::TooLarge { .. }) => return Err(error),
                Err(_) => sleep(RETRY_DELAY).await,
                known => return known,
            }
        }
    }

    /// Proposes a step that a controller planned in `term`. This manager must still be the leader in that
    /// term.
    ///
    /// # Errors
    /// Returns [`ProposeError`] if there is no outcome. The caller must plan again from the current state.
    pub async fn propose_in_term(&self, term: u64, step: AtomicChangeSet) -> Result<Outcome, ProposeError> {
        if self.replica.leadership().borrow().leading != Some(term) {
            return Err(ProposeError::TermOver);
        }
        let transaction = self.encode(&self.own_actor, self.request_id()?, term, step)?;
        let response = self.propose_here(transaction).await?;
        response.outcome.ok_or(ProposeError::TermOver)
    }

    /// Generates a request id. A failure of the random source is reported as `Busy`, so that callers retry.
    fn request_id(&self) -> Result<RequestId, ProposeError> {
        let random = random(&*self.entropy).map_err(|_| ProposeError::Busy)?;
        Ok(RequestId::from_bytes(random))
    }

    fn encode(
        &self,
        actor: &str,
        request: RequestId,
        term: u64,
        step: AtomicChangeSet,
    ) -> Result<Bytes, ProposeError> {
        // Not this binary's highest version: during an upgrade, that would stop the managers of the previous release.
        // Only the transaction that raises the version is meant to stop them.
        let state = self.replica.state();
        let clusters = state
            .cluster()
            .into_iter()
            .chain(written::<Cluster>(&step.changes));
        let transaction = Transaction {
            feature_version: clusters.map(|cluster| cluster.feature_version).fold(1, u32::max),
            request_id: request.to_wire(),
            actor: actor.to_owned(),
            at: self.clock.now_ms(),
            proposer: self.replica.member(),
            preconditions: step.preconditions,
            changes: step.changes,
            term,
        };
        let bytes = transaction.encoded_len();
        if bytes > limits::MAX_TRANSACTION_BYTES {
            return Err(ProposeError::TooLarge { bytes });
        }
        Ok(transaction.encode_to_vec().into())
    }

    /// Submits a transaction whose outcome is unknown again, so that a broken connection or a failover does not fail
    /// the request. Returns `None` if the outcome remains unknown.
    async fn resubmit(&self, bytes: &Bytes, until: Instant, audit_start: u64) -> Option<Outcome> {
        let transaction = Transaction::decode(bytes.clone())
            .ok()
            .filter(resubmission::is_repeatable)?;
        let last_copy = resubmission::repeat_until(until, || self.submit(bytes, until)).await?;
        resubmission::conclude(&transaction, last_copy, &self.replica.state(), audit_start)
    }

    /// Submits the transaction to the current Raft leader, and waits for the local replica to apply it. Retries only
    /// if it is certain that the failed attempt did not propose the transaction.
    async fn submit(&self, transaction: &Bytes, until: Instant) -> Result<Outcome, ProposeError> {
        let mut hint = None;
        loop {
            let leader = hint.take().or(self.replica.leadership().borrow().leader);
            if let Some(leader) = leader {
                let response = if leader == self.replica.member() {
                    self.propose_here(transaction.clone()).await?
                } else {
                    self.forward(leader, transaction.clone()).await?
                };
                if let Some(outcome) = response.outcome {
                    // If the replica lags longer, reads may be stale, but the response still carries the commit index.
                    let _late = timeout(APPLY_TIMEOUT, self.replica.wait_applied(outcome.index)).await;
                    return Ok(outcome);
                }
                hint = Some(response.leader).filter(|other| *other != 0 && *other != leader);
            }
            if Instant::now() >= until {
                return Err(ProposeError::NoLeader);
            }
            if hint.is_none() {
                sleep(LEADER_POLL_INTERVAL).await;
            }
        }
    }

    /// Proposes a transaction to this manager's Raft replica. If this manager is not the leader, the response
    /// has no outcome and names the leader instead (0 if unknown).
    pub(crate) async fn propose_here(&self, transaction: Bytes) -> Result<ForwardResponse, ProposeError> {
        let (outcome, leader) = match self.replica.propose(transaction).await {
            Ok(outcome) => (Some(outcome), self.replica.member()),
            Err(raft::ProposeError::NotLeader { leader }) => (None, leader.unwrap_or(0)),
            Err(raft::ProposeError::Busy) => return Err(ProposeError::Busy),
            Err(raft::ProposeError::Full) => return Err(ProposeError::Full),
            Err(raft::ProposeError::TooLarge { bytes }) => return Err(ProposeError::TooLarge { bytes }),
            Err(raft::ProposeError::Unknown | raft::ProposeError::Stopped) => {
                return Err(ProposeError::Unknown);
            }
        };
        Ok(ForwardResponse { outcome, leader })
    }

    /// Asks another Raft member to [propose the transaction](Self::propose_here). If the member is
    /// unreachable, the result is the same as if it had responded that it knows no leader.
    async fn forward(&self, member: u64, transaction: Bytes) -> Result<ForwardResponse, ProposeError> {
        let Some(mut client) = self.peers.client(member) else {
            return Ok(ForwardResponse::default());
        };
        let call = Box::pin(client.forward(ForwardRequest { transaction }));
        match timeout(FORWARD_TIMEOUT, self.peers.while_following(member, call)).await {
            Ok(Some(Ok(response))) => Ok(response.into_inner()),
            Ok(Some(Err(status))) => final_error(&status).map_or(Ok(ForwardResponse::default()), Err),
            Ok(None) | Err(_) => Err(ProposeError::Unknown),
        }
    }
}

/// Converts the failure to forward a transaction to the leader into an error. Returns `None` if the
/// transaction was certainly not proposed and can be retried. In case of doubt, the error says that the
/// outcome is unknown.
fn final_error(status: &Status) -> Option<ProposeError> {
    let mut causes = std::iter::successors(status.source(), |error| (*error).source());
    match status_error::code(status) {
        Some(Code::Busy) => Some(ProposeError::Busy),
        Some(Code::StorageFull) => Some(ProposeError::Full),
        // Rejected before it was proposed: the other replica is stale or does not know this manager yet, or
        // this manager's clock is skewed.
        Some(Code::NoQuorum | Code::UnknownCaller | Code::ClockSkew) => None,
        _ if causes.any(|error| error.is::<tonic::ConnectError>()) => None,
        _ => Some(ProposeError::Unknown),
    }
}

/// Converts a [`ProposeError`] to a gRPC status.
pub fn propose_error_status(error: &ProposeError) -> Status {
    let (code, hint) = match error {
        ProposeError::NoLeader | ProposeError::TermOver => (
            Code::NoQuorum,
            "try again; `bulkhead status` shows which managers are unreachable",
        ),
        ProposeError::Busy => (Code::Busy, "try again shortly"),
        ProposeError::Full => (
            Code::StorageFull,
            "free some space in the leader's data directory",
        ),
        ProposeError::TooLarge { .. } => (Code::OverLimit, "reduce the size of the request"),
        ProposeError::Unknown => (
            Code::OutcomeUnknown,
            "retry with the same request id, or check whether the change was applied",
        ),
    };
    code.to_status(error.to_string(), hint)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::CODE_KEY;

    use super::*;

    #[test]
    fn forwarding_to_leader_is_retried_only_if_transaction_was_certainly_not_proposed() {
        let coded = |code: Code| {
            let mut status = tonic::Status::unavailable("");
            let value = code.as_str().parse().expect("a code is ASCII");
            status.metadata_mut().insert(CODE_KEY, value);
            status
        };
        let check = |status, expected| assert_eq!(final_error(&status), expected, "{status:?}");
        check(coded(Code::Busy), Some(ProposeError::Busy));
        check(coded(Code::NoQuorum), None);
        check(coded(Code::ClockSkew), None);
        check(coded(Code::OutcomeUnknown), Some(ProposeError::Unknown));
        check(
            tonic::Status::unavailable("broken pipe"),
            Some(ProposeError::Unknown),
        );
        check(tonic::Status::deadline_exceeded(""), Some(ProposeError::Unknown));
        let connect = tonic::ConnectError(std::io::Error::from(std::io::ErrorKind::ConnectionRefused).into());
        check(tonic::Status::from_error(connect.into()), None);
    }
}
