//! The clients of the core simulation. They write, write conditionally and read, and record each answer in the history.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::SecretId;
use bulkhead_proto::wire::{Change, Outcome, Precondition, Secret, Transaction};
use bulkhead_raft::ProposeError;
use bulkhead_raft::state::{State, Stored as _, create, replace, unchanged};
use bytes::Bytes;
use prost::Message as _;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, Program};
use super::dice::Dice;
use super::record::Id;
use crate::check::{Action, Told};
use crate::counts::Tried;
use crate::history::Fate;
use crate::rules::Rule;

/// A client waits so long for a program that does not go on.
const PATIENCE: Duration = Duration::from_millis(500);
/// The objects that conditional writes contend for.
const REGISTERS: usize = 2;

pub(super) fn id(client: u64, number: u64) -> Id {
    (u128::from(client) << 64 | u128::from(number)).to_be_bytes()
}

fn register(number: usize) -> Id {
    id(u64::MAX, number as u64)
}

/// An object whose size stands for its value.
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
        level: 1,
        request_id: request.to_vec(),
        preconditions,
        changes: vec![change],
        ..Default::default()
    };
    transaction.encode_to_vec().into()
}

pub(super) fn value_of(state: &State, id: Id) -> Option<u64> {
    state.secret(SecretId::from_bytes(id)).map(|it| it.size.into())
}

/// Asks a program that may be stopped. A client does not wait for one that is: whatever became of its question is
/// unknown then.
async fn ask<T>(program: &Program, question: impl Future<Output = T>) -> Option<T> {
    let mut asked = pin!(program.gate.clone().hold(question));
    loop {
        match timeout(PATIENCE, &mut asked).await {
            Ok(answer) => return Some(answer),
            Err(_) if program.gate.is_closed() => return None,
            Err(_) => {}
        }
    }
}

async fn propose(at: &Program, bytes: Bytes) -> Result<Outcome, ProposeError> {
    let answer = ask(at, at.replica.propose(bytes)).await;
    answer.unwrap_or(Err(ProposeError::Unknown))
}

/// One client. It goes on until its task is aborted.
pub(super) struct Client {
    number: u64,
    dice: Dice,
    cluster: Arc<Cluster>,
    written: u64,
}

impl Client {
    pub(super) fn new(number: u64, cluster: &Arc<Cluster>) -> Self {
        Self {
            number,
            dice: Dice::new(cluster.record.plan.seed, 100 + number),
            cluster: cluster.clone(),
            written: 0,
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            sleep(self.dice.micros(2_000, 60_000)).await;
            // Mostly the leader; sometimes anybody, as after a change of leaders.
            let leader = self.cluster.leader().filter(|_| !self.dice.percent(10));
            let Some(at) = leader.or_else(|| self.dice.pick(&self.cluster.programs())) else {
                continue;
            };
            match self.dice.below(10) {
                0 => self.read(at).await,
                1 | 2 => self.swap(&at).await,
                _ => drop(self.write(&at).await),
            }
        }
    }

    /// Creates an object of its own, and says whether that was acknowledged.
    pub(super) async fn write(&mut self, at: &Program) -> bool {
        self.written += 1;
        let id = id(self.number, self.written);
        let record = &self.cluster.record;
        let object = secret(id, 0);
        let name = object.name.clone();
        let sent_us = record.history.sends(&object.name);
        let bytes = transaction(id, Vec::new(), create(object));
        let mut asked = propose(at, bytes.clone()).await;
        // As a client whose answer was lost: the same request again, which must not count twice.
        if self.dice.percent(5) && matches!(asked, Ok(_) | Err(ProposeError::Unknown)) {
            sleep(self.dice.micros(1_000, 50_000)).await;
            record.count(Tried::Repeats);
            // The first answer stands where the second does not say more.
            asked = propose(at, bytes).await.or(asked);
        }
        let told = (self.number, self.written);
        match asked {
            Ok(outcome) if outcome.rejection.is_none() => {
                record.note(format_args!("write {told:?} is at {}", outcome.index));
                record
                    .history
                    .acknowledged(&name, Fate::Made, sent_us, outcome.index);
                return true;
            }
            // Nobody else creates it.
            Ok(outcome) => record.violation(Rule::OneSuccessor, format!("write {told:?} got {outcome:?}")),
            Err(ProposeError::Unknown | ProposeError::Stopped) => record.count(Tried::Unknown),
            Err(_) => record.history.refused(&name),
        }
        false
    }

    /// Replaces a register on the condition that nobody did since.
    async fn swap(&mut self, at: &Program) {
        self.written += 1;
        let number = self.dice.below(REGISTERS);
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
        let (from, to) = (seen.map(|it| it.size.into()), value.into());
        let history = &self.cluster.record.history;
        let action = Action::Swap { from, to };
        let called = history.now_us();
        let operation = history.did().contended.called(number, called, action);
        let answer = match propose(at, bytes).await {
            Ok(outcome) if outcome.rejection.is_some() => Some((Told::Stale, Some(outcome.index))),
            Ok(outcome) => {
                if let Some(seen) = seen {
                    self.cluster.record.swapped(number, seen.version());
                }
                Some((Told::Done, Some(outcome.index)))
            }
            Err(ProposeError::Unknown | ProposeError::Stopped) => Some((Told::Unknown, None)),
            Err(_) => None,
        };
        let returned = history.now_us();
        let mut did = history.did();
        did.contended.returned(number, operation, returned, answer);
    }

    async fn read(&self, at: Arc<Program>) {
        let record = &self.cluster.record;
        let history = &self.cluster.record.history;
        let (newest, called) = (history.did().newest, history.now_us());
        let Some(Ok(index)) = ask(&at, at.replica.read_index()).await else {
            return;
        };
        // A manager that does not lead asks the one that does, and answers from a state of its own that is as new.
        let other = self.dice.pick(&self.cluster.programs());
        let at = other.filter(|_| self.dice.percent(50)).unwrap_or(at);
        // As `Replica::wait_applied`, at fixed times: several that wait on one watch wake in no fixed order.
        let applied = timeout(Duration::from_secs(2), async {
            while !at.replica.has_applied(index) {
                sleep(Duration::from_millis(1)).await;
            }
            at.replica.state()
        });
        let Some(Ok(state)) = ask(&at, applied).await else {
            return;
        };
        record.count(Tried::Reads);
        if index.min(state.index()) < newest {
            let member = at.life.member;
            let why =
                format!("a read at m{member} with index {index} missed the write acknowledged at {newest}");
            record.violation(Rule::FreshReads, why);
        }
        let times = (called, history.now_us());
        let mut did = history.did();
        for number in 0..REGISTERS {
            let value = value_of(&state, register(number));
            did.contended.looked(number, times, value, state.index());
        }
    }
}
