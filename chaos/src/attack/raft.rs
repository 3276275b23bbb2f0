//! Raft as the attacker speaks it: the messages of the wire format with any content, past the cluster's own transport.

use anyhow::Context as _;
use bulkhead_identity::store::KeyFile;
use bulkhead_proto::wire::raft_client::RaftClient;
use bulkhead_proto::wire::{
    AppendEntries, Ballot, EntryId, LeaderVote, MemberStatus, RaftMessage, StoreMark,
};
use prost::Message;
use tonic::transport::Channel;

use super::client::{Stolen, connect};
use super::refusal::Refusal;

/// Somebody who claims to be a member of the cluster.
#[derive(Clone, Debug)]
pub(super) struct Speaker {
    pub(super) shown: Stolen,
    pub(super) cluster: Vec<u8>,
    pub(super) epoch: u64,
    /// The member that it says it is.
    pub(super) member: u64,
}

impl Speaker {
    /// Speaks as the manager whose key file this is.
    pub(super) fn of(file: &KeyFile) -> anyhow::Result<Self> {
        let part = file
            .manager
            .as_ref()
            .context("this is not a manager's key file")?;
        Ok(Self {
            shown: Stolen::of(&file.credentials),
            cluster: file.subject().cluster.to_wire(),
            epoch: part.epoch,
            member: part.member.0,
        })
    }

    /// Its vote for itself; a committed one says that it leads.
    pub(super) fn own_vote(&self, term: u64, committed: bool) -> Option<LeaderVote> {
        Some(LeaderVote {
            term,
            member: self.member,
            committed,
        })
    }

    /// Asks for a vote in a term, with a log that ends at this index of that term.
    pub(super) async fn vote(&self, to: &MemberStatus, term: u64, index: u64) -> Result<Ballot, Refusal> {
        let asked = Ballot {
            vote: self.own_vote(term, false),
            last: Some(EntryId { term, index }),
            yes: true, // as if the leader had asked for the election: it counts although there is one
            ..Ballot::default()
        };
        let message = self.message(to, &asked, Vec::new());
        Ok(ballot(self.client(to).await?.vote(message).await?))
    }

    /// Asks for a pre-vote that nobody grants, and that everybody answers with its term. With it go the marks that the speaker
    /// claims to remember of the members' stores.
    pub(super) async fn probe(&self, to: &MemberStatus, marks: &[StoreMark]) -> Result<Ballot, Refusal> {
        let asked = Ballot {
            vote: self.own_vote(1, false),
            ..Ballot::default()
        };
        let message = self.message(to, &asked, marks.to_vec());
        Ok(ballot(self.client(to).await?.pre_vote(message).await?))
    }

    /// Sends entries as a leader does, and waits until they were taken or refused.
    pub(super) async fn append(&self, to: &MemberStatus, append: &AppendEntries) -> Result<(), Refusal> {
        let requests = futures::stream::iter([self.message(to, append, Vec::new())]);
        let mut answers = self.client(to).await?.append(requests).await?.into_inner();
        while answers.message().await?.is_some() {}
        Ok(())
    }

    async fn client(&self, to: &MemberStatus) -> Result<RaftClient<Channel>, Refusal> {
        Ok(RaftClient::new(connect(&to.address, Some(&self.shown)).await?))
    }

    fn message(&self, to: &MemberStatus, payload: &impl Message, known: Vec<StoreMark>) -> RaftMessage {
        RaftMessage {
            payload: payload.encode_to_vec().into(),
            cluster_id: self.cluster.clone(),
            epoch: self.epoch,
            from: self.member,
            to: to.member_id,
            held: None,
            known,
        }
    }
}

/// Whoever answers at all has listened, whatever the answer holds.
fn ballot(answer: tonic::Response<RaftMessage>) -> Ballot {
    Ballot::decode(answer.into_inner().payload).unwrap_or_default()
}
