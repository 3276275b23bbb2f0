//! The attacker's Raft client. It sends arbitrary wire messages and bypasses the cluster's own transport.

use anyhow::Context as _;
use bulkhead_identity::key_file::KeyFile;
use bulkhead_proto::wire::raft_client::RaftClient;
use bulkhead_proto::wire::{
    AppendEntries, EntryId, LeaderVote, MemberStatus, RaftMessage, VoteMessage, Watermark,
};
use prost::Message;
use tonic::transport::Channel;

use super::client::{StolenIdentity, connect};
use super::denial::AttackBlockReason;

/// An attacker that claims to be a Raft member.
#[derive(Clone, Debug)]
pub(super) struct RogueRaftMember {
    pub(super) identity: StolenIdentity,
    pub(super) cluster: Vec<u8>,
    pub(super) epoch: u64,
    /// The member ID that the attacker claims.
    pub(super) member: u64,
}

impl RogueRaftMember {
    /// Impersonates the manager that owns the key file.
    pub(super) fn from_key_file(file: &KeyFile) -> anyhow::Result<Self> {
        let part = file
            .manager
            .as_ref()
            .context("the key file does not belong to a manager")?;
        Ok(Self {
            identity: StolenIdentity::of(&file.credentials),
            cluster: file.subject().cluster.to_wire(),
            epoch: part.epoch,
            member: part.member.0,
        })
    }

    /// Returns a Raft vote for the member that the attacker claims to be. With `committed` set, the vote
    /// claims that this member is already the leader.
    pub(super) fn own_vote(&self, term: u64, committed: bool) -> Option<LeaderVote> {
        Some(LeaderVote {
            term,
            member: self.member,
            committed,
        })
    }

    /// Requests a vote in `term`, claiming a log that ends at `index` in that term.
    pub(super) async fn vote(
        &self,
        to: &MemberStatus,
        term: u64,
        index: u64,
    ) -> Result<VoteMessage, AttackBlockReason> {
        let request = VoteMessage {
            vote: self.own_vote(term, false),
            last: Some(EntryId { term, index }),
            granted: true, // claims a leadership transfer, so the request counts even though there is a leader
            ..VoteMessage::default()
        };
        let message = self.message(to, &request, Vec::new());
        Ok(decode_vote(self.client(to).await?.vote(message).await?))
    }

    /// Sends a Raft pre-vote request in order to learn a member's current term. No member grants the request.
    /// `marks` are the log positions (watermarks) that the attacker claims the members have reached.
    pub(super) async fn probe(
        &self,
        to: &MemberStatus,
        marks: &[Watermark],
    ) -> Result<VoteMessage, AttackBlockReason> {
        let request = VoteMessage {
            vote: self.own_vote(1, false),
            ..VoteMessage::default()
        };
        let message = self.message(to, &request, marks.to_vec());
        Ok(decode_vote(self.client(to).await?.pre_vote(message).await?))
    }

    /// Sends entries as a leader would, and waits until they are accepted or rejected.
    pub(super) async fn append(
        &self,
        to: &MemberStatus,
        append: &AppendEntries,
    ) -> Result<(), AttackBlockReason> {
        let requests = futures::stream::iter([self.message(to, append, Vec::new())]);
        let mut responses = self.client(to).await?.append(requests).await?.into_inner();
        while responses.message().await?.is_some() {}
        Ok(())
    }

    async fn client(&self, to: &MemberStatus) -> Result<RaftClient<Channel>, AttackBlockReason> {
        Ok(RaftClient::new(connect(&to.address, Some(&self.identity)).await?))
    }

    fn message(&self, to: &MemberStatus, payload: &impl Message, known: Vec<Watermark>) -> RaftMessage {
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

/// Decodes a vote response. Any response, even a malformed one, shows that the request was processed.
fn decode_vote(response: tonic::Response<RaftMessage>) -> VoteMessage {
    VoteMessage::decode(response.into_inner().payload).unwrap_or_default()
}
