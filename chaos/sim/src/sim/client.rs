//! The clients of the core simulation. They write, write conditionally and read, and record each response in
//! the history.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::SecretId;
use bulkhead_proto::wire::{Change, Outcome, Precondition, Secret, Transaction};
use bulkhead_raft::ProposeError;
use bulkhead_raft::state::{State, StateObject as _, create, replace, unchanged};
use bytes::Bytes;
use prost::Message as _;
use tokio::time::{sleep, timeout};

use super::cluster::{SimProcess, SimRaftCluster};
use super::record::Id;
use super::rng::SimRng;
use crate::check::{OperationOutcome, ReadOrCompareAndSwap};
use crate::counts::ChaosEventKind;
use crate::history::WriteOutcome;
use crate::rules::InvariantRule;

/// Maximum time a client waits for a paused process.
const PAUSED_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of objects that conditional writes contend for.
const REGISTERS: usize = 2;

pub(super) fn id(client: u64, number: u64) -> Id {
    (u128::from(client) << 64 | u128::from(number)).to_be_bytes()
}

fn register(number: usize) -> Id {
    id(u64::MAX, number as u64)
}

/// Builds a secret object for simulated clients to write. The simulation stores its test value in the `size`
/// field.
pub(super) fn secret(id: Id, size: u32) -> Secret {
    Secret {
        id: id.to_vec(),
        name: format!("{:032x}", u128::from_be_bytes(id)),
        size,
        ..Default::default()
    }
}

pub(super) fn transaction(request: Id, preconditions: Vec<Precondition>, change: Change) -> Bytes {
    let transaction = Transaction {
        feature_version: 1,
        request_id: request.to_vec(),
        preconditions,
        changes: vec![change],
        ..Default::default()
    };
    transaction.encode_to_vec().into()
}

pub(super) fn value_of(state: &State, id: Id) -> Option<u64> {
    state
        .secret(SecretId::from_bytes(id))
        .map(|secret| secret.size.into())
}

/// Sends a request to a simulated process that a fault may have paused. Returns `None` if the request times
/// out while the process is paused. The outcome of the request is then unknown.
async fn call_unless_paused<T>(process: &SimProcess, request: impl Future<Output = T>) -> Option<T> {
    let mut pending = pin!(process.gate.clone().hold(request));
    loop {
        match timeout(PAUSED_TIMEOUT, &mut pending).await {
            Ok(response) => return Some(response),
            Err(_) if process.gate.is_closed() => return None,
            Err(_) => {}
        }
    }
}

async fn propose(at: &SimProcess, bytes: Bytes) -> Result<Outcome, ProposeError> {
    let response = call_unless_paused(at, at.replica.propose(bytes)).await;
    response.unwrap_or(Err(ProposeError::Unknown))
}

/// A simulated client that reads and writes objects until its task is aborted.
pub(super) struct SimClient {
    number: u64,
    rng: SimRng,
    cluster: Arc<SimRaftCluster>,
    written: u64,
}

impl SimClient {
    pub(super) fn new(number: u64, cluster: &Arc<SimRaftCluster>) -> Self {
        Self {
            number,
            rng: SimRng::new(cluster.record.plan.seed, 100 + number),
            cluster: cluster.clone(),
            written: 0,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            sleep(self.rng.micros(2_000, 60_000)).await;
            // Usually use the leader, but sometimes any replica, as after a leader change.
            let leader = self.cluster.leader().filter(|_| !self.rng.percent(10));
            let Some(at) = leader.or_else(|| self.rng.pick(&self.cluster.processes())) else {
                continue;
            };
            match self.rng.below(10) {
                0 => self.read(at).await,
                1 | 2 => self.swap(&at).await,
                _ => drop(self.write(&at).await),
            }
        }
    }

    /// Creates a new object. Returns whether the write was acknowledged.
    pub(super) async fn write(&mut self, at: &SimProcess) -> bool {
        self.written += 1;
        let id = id(self.number, self.written);
        let record = &self.cluster.record;
        let object = secret(id, 0);
        let name = object.name.clone();
        let sent_us = record.history.record_send(&object.name);
        let bytes = transaction(id, Vec::new(), create(object));
        let mut result = propose(at, bytes.clone()).await;
        // Simulate a lost response by retrying the request, which must not be applied twice.
        if self.rng.percent(5) && matches!(result, Ok(_) | Err(ProposeError::Unknown)) {
            sleep(self.rng.micros(1_000, 50_000)).await;
            record.count(ChaosEventKind::RetriedWrites);
            // Keep the first result if the retry fails.
            result = propose(at, bytes).await.or(result);
        }
        let write_id = (self.number, self.written);
        match result {
            Ok(outcome) if outcome.rejection.is_none() => {
                record.note(format_args!("write {write_id:?} is at {}", outcome.index));
                record
                    .history
                    .record_ack(&name, WriteOutcome::Created, sent_us, outcome.index);
                return true;
            }
            // No other client creates this object, so a rejection is a violation.
            Ok(outcome) => record.violation(
                InvariantRule::OneSuccessorPerVersion,
                format!("write {write_id:?} got {outcome:?}"),
            ),
            Err(ProposeError::Unknown | ProposeError::Stopped) => {
                record.count(ChaosEventKind::IndeterminateWrites)
            }
            Err(_) => record.history.record_rejection(&name),
        }
        false
    }

    /// Performs a compare-and-swap on one of the objects that all clients compete to update.
    async fn swap(&mut self, at: &SimProcess) {
        self.written += 1;
        let number = self.rng.below(REGISTERS);
        let request = id(self.number, self.written);
        // No other write has this value.
        let value = u32::try_from(self.number * 1_000_000 + self.written).unwrap_or(u32::MAX);
        let state = at.replica.state();
        let object = secret(register(number), value);
        let seen = state.secret(SecretId::from_bytes(register(number)));
        let bytes = match seen {
            None => transaction(request, Vec::new(), create(object)),
            Some(seen) => transaction(request, vec![unchanged(seen)], replace(object)),
        };
        let (from, to) = (seen.map(|secret| secret.size.into()), value.into());
        let history = &self.cluster.record.history;
        let action = ReadOrCompareAndSwap::Swap { from, to };
        let called = history.now_us();
        let operation = history.lock().contended.record_call(number, called, action);
        let response = match propose(at, bytes).await {
            Ok(outcome) if outcome.rejection.is_some() => {
                Some((OperationOutcome::Stale, Some(outcome.index)))
            }
            Ok(outcome) => {
                if let Some(seen) = seen {
                    self.cluster.record.record_swap(number, seen.version());
                }
                Some((OperationOutcome::Done, Some(outcome.index)))
            }
            Err(ProposeError::Unknown | ProposeError::Stopped) => Some((OperationOutcome::Unknown, None)),
            Err(_) => None,
        };
        let returned = history.now_us();
        let mut data = history.lock();
        data.contended
            .record_response(number, operation, returned, response);
    }

    /// Performs a linearizable read, and checks that it is not stale.
    pub(super) async fn read(&self, at: Arc<SimProcess>) {
        let record = &self.cluster.record;
        let history = &self.cluster.record.history;
        let (newest, called) = (history.lock().last_acked_index, history.now_us());
        let Some(Ok(index)) = call_unless_paused(&at, at.replica.read_index()).await else {
            return;
        };
        // A follower gets a read index from the leader, and responds from its own state once it has caught
        // up.
        let other = self.rng.pick(&self.cluster.processes());
        let at = other.filter(|_| self.rng.percent(50)).unwrap_or(at);
        // Like `RaftReplica::wait_applied`, but polling: several waiters on one watch wake in a nondeterministic
        // order.
        let applied = timeout(Duration::from_secs(2), async {
            while !at.replica.has_applied(index) {
                sleep(Duration::from_millis(1)).await;
            }
            at.replica.state()
        });
        let Some(Ok(state)) = call_unless_paused(&at, applied).await else {
            return;
        };
        record.count(ChaosEventKind::Reads);
        if index.min(state.index()) < newest {
            let member = at.incarnation.member;
            let why =
                format!("a read at m{member} with index {index} missed the write acknowledged at {newest}");
            record.violation(InvariantRule::NoStaleReads, why);
        }
        let times = (called, history.now_us());
        let mut data = history.lock();
        for number in 0..REGISTERS {
            let value = value_of(&state, register(number));
            data.contended.record_read(number, times, value, state.index());
        }
    }
}
