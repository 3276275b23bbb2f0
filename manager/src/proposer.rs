//! Submits transactions to the Raft log. Any manager forwards a client's transaction to the current leader. A
//! controller's transaction is accepted only from the leader of the term in which it was planned.
//!
//! A `Proposer` cannot read the state, as a view cannot write it.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::seam::{Clock, Entropy, random};
use bulkhead_proto::wire::{Change, ForwardRequest, ForwardResponse, Outcome, RejectionCode, Transaction};
use bulkhead_proto::{Code, NodeId, RequestId, limits};
use bulkhead_raft::{self as raft, Replica};
use bytes::Bytes;
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::orchestrator::Step;
use crate::peers::Peers;
use crate::refusal::{self, not_proposed, unmet};

/// A client's transaction waits this long for a manager to lead. An election takes a third of a second; longer than
/// this, a caller is better told.
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// Between looks for a leader that nobody announced.
const LEADER_POLL: Duration = Duration::from_millis(20);
/// A forwarded transaction is answered within this time, or its outcome is unknown.
const FORWARD_WAIT: Duration = Duration::from_secs(10);
/// After a commit the local replica is waited for this long, so that the caller reads what it wrote.
const APPLY_WAIT: Duration = Duration::from_secs(2);
/// Between attempts to commit what is not known to be committed.
const PAUSE: Duration = Duration::from_millis(200);

/// Why a transaction has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// No manager leads: there is no quorum, or an election takes too long. Nothing was proposed.
    #[error("no manager leads")]
    NoLeader,
    /// This manager does not lead in the term of the plan any more. Nothing was proposed.
    #[error("the Raft term in which this was planned is over")]
    TermOver,
    /// Too many proposals are under way; nothing was proposed.
    #[error("too many proposals are under way")]
    Busy,
    /// The leader's disk is at its reserve; nothing was proposed.
    #[error("the leader's disk is full")]
    Full,
    /// Larger than any transaction; nothing was proposed.
    #[error("a transaction has at most {limit} bytes, this one has {bytes}", limit = limits::TRANSACTION_BYTES)]
    TooLarge {
        /// Its size.
        bytes: usize,
    },
    /// It may or may not be committed: ask again with the same request id.
    #[error("the outcome is unknown")]
    Unknown,
}

/// A handle that can only write. Clones share everything.
#[derive(Debug, Clone)]
pub struct Proposer {
    replica: Replica,
    peers: Peers,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
    /// The principal of what this manager changes by itself.
    own: Arc<str>,
}

impl Proposer {
    /// Proposes to the replica of these peers, or through them to another, as the manager `node`.
    pub(crate) fn new(peers: Peers, clock: Arc<dyn Clock>, entropy: Arc<dyn Entropy>, node: NodeId) -> Self {
        Proposer {
            replica: peers.replica.clone(),
            peers,
            clock,
            entropy,
            own: format!("manager/{node}").into(),
        }
    }

    /// Proposes what a client asked for, here or at whoever leads, and returns once this replica shows it. A
    /// transaction that apply refused is an outcome with its rejection.
    ///
    /// # Errors
    /// [`ProposeError`]; after `Unknown` the same `request` may be tried again.
    pub async fn client(&self, actor: &str, request: RequestId, step: Step) -> Result<Outcome, ProposeError> {
        let transaction = self.encode(actor, request, 0, step)?;
        let outcome = self.place(transaction).await?;
        let applied = self.replica.wait_applied(outcome.index);
        // A replica that lags that far shows an older state; the answer still says which commit it is about.
        let _late = timeout(APPLY_WAIT, applied).await;
        Ok(outcome)
    }

    /// The same with what becomes of it said to the client: the index of the commit, or nothing where others were faster, and the client's
    /// wish has to be decided again.
    pub(crate) async fn commit(
        &self,
        actor: &str,
        request: RequestId,
        step: Step,
    ) -> Result<Option<u64>, Status> {
        let proposed = self.client(actor, request, step).await;
        let outcome = proposed.map_err(|error| not_proposed(&error))?;
        let Some(rejection) = outcome.rejection else {
            return Ok(Some(outcome.index));
        };
        match rejection.code() {
            // A task that was placed on a node meanwhile refers to it, and changes nothing of its record.
            RejectionCode::Stale | RejectionCode::Referenced => Ok(None),
            _ => Err(unmet(Code::Conflict, rejection.detail, "try again")),
        }
    }

    /// Proposes what this manager says by itself, whoever leads.
    pub(crate) async fn own(&self, step: Step) -> Result<Outcome, ProposeError> {
        self.client(&self.own, self.request_id()?, step).await
    }

    /// The same again and again while nothing is known of its outcome. What is changed must bear to be there twice.
    pub(crate) async fn own_until_known(&self, changes: Vec<Change>) -> Result<Outcome, ProposeError> {
        let request = self.request_id()?;
        loop {
            let step = Step {
                changes: changes.clone(),
                ..Step::default()
            };
            match self.client(&self.own, request, step).await {
                Err(error @ ProposeError::TooLarge { .. }) => return Err(error),
                Err(_) => sleep(PAUSE).await,
                known => return known,
            }
        }
    }

    /// Proposes what a controller of this manager planned in `term`, which it must still lead.
    ///
    /// # Errors
    /// [`ProposeError`]; plan again from the state of then.
    pub async fn controller(&self, term: u64, step: Step) -> Result<Outcome, ProposeError> {
        if self.replica.leadership().borrow().leading != Some(term) {
            return Err(ProposeError::TermOver);
        }
        let transaction = self.encode(&self.own, self.request_id()?, term, step)?;
        let answer = self.propose_here(transaction).await?;
        answer.outcome.ok_or(ProposeError::TermOver)
    }

    /// Without random bytes the same is to be tried later.
    fn request_id(&self) -> Result<RequestId, ProposeError> {
        let random = random(&*self.entropy).map_err(|_| ProposeError::Busy)?;
        Ok(RequestId::from_bytes(random))
    }

    fn encode(&self, actor: &str, request: RequestId, term: u64, step: Step) -> Result<Bytes, ProposeError> {
        let transaction = Transaction {
            level: raft::state::LEVEL,
            request_id: request.to_wire(),
            actor: actor.to_owned(),
            at: self.clock.now_ms(),
            proposer: self.replica.member(),
            preconditions: step.preconditions,
            changes: step.changes,
            term,
        };
        let bytes = transaction.encoded_len();
        if bytes > limits::TRANSACTION_BYTES {
            return Err(ProposeError::TooLarge { bytes });
        }
        Ok(transaction.encode_to_vec().into())
    }

    /// Tries whoever leads until the transaction was taken once. Only what was certainly not proposed is tried again
    /// here: whether to repeat the rest is for the client, which knows what it asked for.
    async fn place(&self, transaction: Bytes) -> Result<Outcome, ProposeError> {
        let until = Instant::now() + LEADER_WAIT;
        let mut hint = None;
        loop {
            let leader = hint.take().or(self.replica.leadership().borrow().leader);
            if let Some(leader) = leader {
                let answer = match leader == self.replica.member() {
                    true => self.propose_here(transaction.clone()).await?,
                    false => self.forward(leader, transaction.clone()).await?,
                };
                if let Some(outcome) = answer.outcome {
                    return Ok(outcome);
                }
                hint = Some(answer.leader).filter(|other| *other != 0 && *other != leader);
            }
            if Instant::now() >= until {
                return Err(ProposeError::NoLeader);
            }
            if hint.is_none() {
                sleep(LEADER_POLL).await;
            }
        }
    }

    /// Proposes to this manager's own replica. An answer without an outcome says that it does not lead, and who does; 0: unknown.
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

    /// Has another member [propose it](Self::propose_here). One that is not reached counts as one that knows no leader.
    async fn forward(&self, member: u64, transaction: Bytes) -> Result<ForwardResponse, ProposeError> {
        let Some(mut client) = self.peers.client(member) else {
            return Ok(ForwardResponse::default());
        };
        match timeout(FORWARD_WAIT, client.forward(ForwardRequest { transaction })).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            Ok(Err(status)) => final_error(&status).map_or(Ok(ForwardResponse::default()), Err),
            Err(_) => Err(ProposeError::Unknown),
        }
    }
}

/// What a failed call to forward comes to; nothing where the transaction was certainly not proposed, and is tried again. In doubt
/// its outcome is unknown.
fn final_error(status: &Status) -> Option<ProposeError> {
    let mut causes = std::iter::successors(status.source(), |error| (*error).source());
    match refusal::code(status) {
        Some(Code::Busy) => Some(ProposeError::Busy),
        Some(Code::StorageFull) => Some(ProposeError::Full),
        // Refused before the method ran: the other replica is stale or does not know this manager yet.
        // Or this manager's clock is wrong: nothing of it is taken until it is set.
        Some(Code::NoQuorum | Code::UnknownCaller | Code::ClockSkew) => None,
        _ if causes.any(|error| error.is::<tonic::ConnectError>()) => None,
        _ => Some(ProposeError::Unknown),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::CODE_KEY;

    use super::*;

    #[test]
    fn only_what_was_certainly_not_proposed_may_be_tried_again() {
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
