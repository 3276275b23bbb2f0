//! A hostile member. Its replica stays honest, while an attacker with the same identity sends any Raft
//! message that can be encoded.
//!
//! The attacker sends requests with arbitrary numbers, and replaces some of its replica's responses with
//! forged rejections. It avoids what Raft cannot defend against: granting two votes in one term,
//! acknowledging entries that it does not have, and, as a self-declared leader, sending its own entries,
//! snapshots or commits, or truncating logs.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::Method;
use bulkhead_proto::wire::{
    AppendEntries, AppendEntriesResult, EntryId, LeaderVote, RaftMessage, VoteMessage,
};
use bulkhead_raft::transport::TermAndIndexLimits;
use prost::Message as _;
use tokio::time::{sleep, timeout};

use super::cluster::{CLUSTER, EPOCH, SimRaftCluster};
use super::network::SimTransport;
use super::rng::SimRng;
use crate::counts::ChaosEventKind;

/// A Raft log index beyond the end of every simulated log. A forged message that refers to a higher index
/// cannot truncate any entries.
const UNREACHED_INDEX: u64 = 1 << 30;
/// The number of member IDs that forged messages may use. Some of these IDs belong to no member.
const MEMBERS: usize = 7;
/// The time to wait for a response, because a paused process never sends one.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);

/// A malicious Raft member in the simulation, which generates forged messages. Clones share one RNG.
#[derive(Clone, Debug)]
pub(super) struct MaliciousRaftMember {
    pub(super) member: u64,
    pub(super) rng: SimRng,
}

impl MaliciousRaftMember {
    /// Returns a number within 50 of one of `numbers`.
    fn near_one_of(&self, numbers: &[u64]) -> u64 {
        let number = self.rng.pick(numbers).unwrap_or(0);
        let apart = self.rng.below(50) as u64;
        if self.rng.percent(50) {
            number.saturating_add(apart)
        } else {
            number.saturating_sub(apart)
        }
    }

    fn term(&self) -> u64 {
        self.near_one_of(&[0, 0, TermAndIndexLimits::now(EPOCH).term, u64::MAX])
    }

    /// Returns the ID of a Raft log entry that does not exist. Its term is usually at most `in_term`.
    fn entry(&self, in_term: u64) -> EntryId {
        let index = self.near_one_of(&[
            2 * UNREACHED_INDEX,
            2 * UNREACHED_INDEX,
            TermAndIndexLimits::now(EPOCH).index,
            u64::MAX,
        ]);
        let latest = if self.rng.percent(90) { in_term } else { u64::MAX };
        let term = self.term().min(latest);
        EntryId { term, index }
    }

    fn random_member(&self) -> u64 {
        self.rng.below(MEMBERS) as u64
    }

    fn any_vote(&self) -> LeaderVote {
        LeaderVote {
            term: self.term(),
            member: self.random_member(),
            committed: self.rng.percent(50),
        }
    }

    /// Forges a Raft request from the simulated malicious member to the member `to`. The request usually
    /// carries the malicious member's own vote, and claims the Raft role that the RPC method expects.
    fn request(&self, to: u64) -> (Method, Vec<u8>) {
        let methods = [
            Method::RaftVote,
            Method::RaftPreVote,
            Method::RaftAppend,
            Method::RaftTransferLeader,
        ];
        let method = methods[self.rng.below(methods.len())];
        let leads = matches!(method, Method::RaftAppend | Method::RaftTransferLeader);
        let term = self.term();
        let vote = Some(LeaderVote {
            term,
            member: if self.rng.percent(90) {
                self.member
            } else {
                self.random_member()
            },
            committed: self.rng.percent(90) == leads,
        });
        let (last, granted) = (
            self.rng.percent(50).then(|| self.entry(term)),
            self.rng.percent(50),
        );
        let append = AppendEntries {
            vote,
            previous: last,
            ..AppendEntries::default()
        };
        match method {
            Method::RaftAppend => (method, append.encode_to_vec()),
            _ => (
                method,
                VoteMessage {
                    vote,
                    last,
                    granted,
                    to,
                }
                .encode_to_vec(),
            ),
        }
    }

    /// Sends forged Raft requests to the other members whenever the malicious member's process is running.
    /// Continues until this async task is aborted.
    pub(super) async fn run(self, cluster: Arc<SimRaftCluster>) {
        loop {
            sleep(self.rng.micros(1_000, 40_000)).await;
            let from = self.member;
            let to = self.random_member();
            let Some(me) = cluster
                .process(from)
                .map(|process| process.incarnation)
                .filter(|_| to != from)
            else {
                continue;
            };
            let cluster = cluster.clone();
            let transport = SimTransport { cluster, me };
            let arrived = transport.transmit(me, to).await;
            let Some(receiver) = transport.cluster.process(to).filter(|_| arrived) else {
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
            // Only the invariants decide whether the outcome is acceptable.
            let result = timeout(RESPONSE_TIMEOUT, receiver.deliver(method, message)).await;
            transport
                .cluster
                .record
                .trace(|| format!("m{from} sends a forged message to m{to}: {result:?}"));
            transport.cluster.record.count(ChaosEventKind::HostileMessages);
        }
    }

    /// Occasionally replaces a Raft replica's honest response with a forged one. The forged response either
    /// rejects the request or refers to a log entry that does not exist.
    pub(super) fn tamper_with_response(&self, method: Method, honest: RaftMessage) -> RaftMessage {
        let payload = match method {
            Method::RaftVote | Method::RaftPreVote if self.rng.percent(50) => {
                let rejection = VoteMessage {
                    vote: Some(self.any_vote()),
                    last: self.rng.percent(50).then(|| self.entry(u64::MAX)),
                    ..VoteMessage::default()
                };
                rejection.encode_to_vec().into()
            }
            Method::RaftAppend if self.rng.percent(10) => {
                let mut forged = AppendEntriesResult::default();
                match self.rng.below(3) {
                    0 => forged.higher = Some(self.any_vote()),
                    1 => forged.conflict = Some(self.entry(u64::MAX)),
                    _ => forged.matched = Some(self.entry(u64::MAX)),
                }
                forged.encode_to_vec().into()
            }
            _ => return honest,
        };
        RaftMessage { payload, ..honest }
    }
}
