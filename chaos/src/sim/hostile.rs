//! A hostile member. Its replica goes on honestly, and beside it a liar sends any Raft message that can be encoded.
//!
//! The liar sends requests with numbers of all kinds, and replaces some of its replica's answers with refusals that it makes up.
//! It leaves out what Raft cannot defend against: granting two votes in one term, acknowledging entries that it does not have,
//! and, as the leader that it claims to be, sending entries, snapshots or commits of its own, or taking entries away.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::Method;
use bulkhead_proto::wire::{AppendEntries, Appended, Ballot, EntryId, LeaderVote, RaftMessage};
use bulkhead_raft::transport::Bounds;
use prost::Message as _;
use tokio::time::{sleep, timeout};

use super::cluster::{CLUSTER, Cluster, EPOCH};
use super::dice::Dice;
use super::network::Port;
use crate::counts::Tried;

/// An entry from here on is in no log: naming it takes nothing away.
const NOWHERE: u64 = 1 << 30;
/// Who is there, and some who are not.
const MEMBERS: usize = 7;
/// A program that is stopped answers nothing.
const PATIENCE: Duration = Duration::from_millis(100);

/// What a hostile member makes up. Clones share its dice.
#[derive(Clone, Debug)]
pub(super) struct Liar {
    pub(super) member: u64,
    pub(super) dice: Dice,
}

impl Liar {
    /// Any of these, at most 50 above or below.
    fn about(&self, numbers: &[u64]) -> u64 {
        let number = self.dice.pick(numbers).unwrap_or(0);
        let apart = self.dice.below(50) as u64;
        match self.dice.percent(50) {
            true => number.saturating_add(apart),
            false => number.saturating_sub(apart),
        }
    }

    fn term(&self) -> u64 {
        self.about(&[0, 0, Bounds::now().term, u64::MAX])
    }

    /// An entry that is nowhere; mostly one that there could be in that term.
    fn entry(&self, in_term: u64) -> EntryId {
        let index = self.about(&[2 * NOWHERE, 2 * NOWHERE, Bounds::now().index, u64::MAX]);
        let latest = if self.dice.percent(90) { in_term } else { u64::MAX };
        let term = self.term().min(latest);
        EntryId { term, index }
    }

    fn anybody(&self) -> u64 {
        self.dice.below(MEMBERS) as u64
    }

    fn any_vote(&self) -> LeaderVote {
        LeaderVote {
            term: self.term(),
            member: self.anybody(),
            committed: self.dice.percent(50),
        }
    }

    /// A request to a member, mostly under the liar's own vote and in the role that the method is for.
    fn request(&self, to: u64) -> (Method, Vec<u8>) {
        let methods = [
            Method::RaftVote,
            Method::RaftPreVote,
            Method::RaftAppend,
            Method::RaftTransferLeader,
        ];
        let method = methods[self.dice.below(methods.len())];
        let leads = matches!(method, Method::RaftAppend | Method::RaftTransferLeader);
        let term = self.term();
        let vote = Some(LeaderVote {
            term,
            member: if self.dice.percent(90) {
                self.member
            } else {
                self.anybody()
            },
            committed: self.dice.percent(90) == leads,
        });
        let (last, yes) = (
            self.dice.percent(50).then(|| self.entry(term)),
            self.dice.percent(50),
        );
        let append = AppendEntries {
            vote,
            previous: last,
            ..AppendEntries::default()
        };
        match method {
            Method::RaftAppend => (method, append.encode_to_vec()),
            _ => (method, Ballot { vote, last, yes, to }.encode_to_vec()),
        }
    }

    /// Sends requests to the other members while its own program runs, until the task is aborted.
    pub(super) async fn run(self, cluster: Arc<Cluster>) {
        loop {
            sleep(self.dice.micros(1_000, 40_000)).await;
            let from = self.member;
            let to = self.anybody();
            let Some(me) = cluster.program(from).map(|it| it.life).filter(|_| to != from) else {
                continue;
            };
            let cluster = cluster.clone();
            let port = Port { cluster, me };
            let arrived = port.carries(me, to).await;
            let Some(hearer) = port.cluster.program(to).filter(|_| arrived) else {
                continue;
            };
            let (method, payload) = self.request(to);
            let message = RaftMessage {
                payload: payload.into(),
                cluster_id: CLUSTER.to_wire(),
                epoch: EPOCH,
                from,
                to,
                ..RaftMessage::default()
            };
            // What becomes of it is for the rules to say.
            let said = timeout(PATIENCE, hearer.hear(method, message)).await;
            port.cluster
                .record
                .trace(|| format!("m{from} lies to m{to}: {said:?}"));
            port.cluster.record.count(Tried::Lies);
        }
    }

    /// Now and then replaces an answer of its replica: with a refusal that is made up, or an entry that does not exist.
    pub(super) fn answer(&self, method: Method, honest: RaftMessage) -> RaftMessage {
        let payload = match method {
            Method::RaftVote | Method::RaftPreVote if self.dice.percent(50) => {
                let refusal = Ballot {
                    vote: Some(self.any_vote()),
                    last: self.dice.percent(50).then(|| self.entry(u64::MAX)),
                    ..Ballot::default()
                };
                refusal.encode_to_vec().into()
            }
            Method::RaftAppend if self.dice.percent(10) => {
                let mut lie = Appended::default();
                match self.dice.below(3) {
                    0 => lie.higher = Some(self.any_vote()),
                    1 => lie.conflict = Some(self.entry(u64::MAX)),
                    _ => lie.matched = Some(self.entry(u64::MAX)),
                }
                lie.encode_to_vec().into()
            }
            _ => return honest,
        };
        RaftMessage { payload, ..honest }
    }
}
