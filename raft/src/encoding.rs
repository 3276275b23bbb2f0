//! Converts openraft's types to and from the protobuf messages that members exchange and the log stores.
//!
//! Decoding never panics: any input yields a value or [`MalformedRaftMessageError`]. Commands remain the
//! bytes that their proposer encoded.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{EntryId, LeaderVote, LogEntry, RaftMember, RaftMembers, SnapshotHead, Voters};
use openraft::EntryPayload;

use crate::type_config::SnapshotMeta;
use crate::type_config::{
    Entry, LogId, Membership, RaftCommand, RaftMemberInfo, StoredMembership, Vote, log_id,
};

/// An error from decoding a malformed Raft message. It has no details, because they would only help an
/// attacker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the Raft message or log entry is malformed or has an unknown format")]
pub(crate) struct MalformedRaftMessageError;

impl From<prost::DecodeError> for MalformedRaftMessageError {
    fn from(_: prost::DecodeError) -> Self {
        MalformedRaftMessageError
    }
}

pub(crate) fn from_id(id: LogId) -> EntryId {
    EntryId {
        term: id.committed_leader_id().term,
        index: id.index,
    }
}

pub(crate) fn to_id(id: EntryId) -> LogId {
    log_id(id.term, id.index)
}

pub(crate) fn from_vote(vote: &Vote) -> Option<LeaderVote> {
    Some(LeaderVote {
        term: vote.leader_id().term,
        member: vote.leader_id().voted_for,
        committed: vote.is_committed(),
    })
}

/// Decodes a vote. A missing vote decodes as term 0 with no candidate.
pub(crate) fn to_vote(vote: Option<LeaderVote>) -> Vote {
    let vote = vote.unwrap_or_default();
    if vote.committed {
        Vote::new_committed(vote.term, vote.member)
    } else {
        Vote::new(vote.term, vote.member)
    }
}

pub(crate) fn from_members(membership: &Membership) -> RaftMembers {
    let voters = membership.get_joint_config().iter().map(|voters| Voters {
        members: voters.iter().copied().collect(),
    });
    let members = membership.nodes().map(|(id, member)| RaftMember {
        id: *id,
        node_id: member.node.to_wire(),
        address: member.address.clone(),
    });
    RaftMembers {
        voters: voters.collect(),
        members: members.collect(),
    }
}

pub(crate) fn to_members(wire: RaftMembers) -> Result<Membership, MalformedRaftMessageError> {
    if wire == RaftMembers::default() {
        return Ok(Membership::default());
    }
    let voters = wire
        .voters
        .into_iter()
        .map(|set| set.members.into_iter().collect());
    let voters: Vec<BTreeSet<u64>> = voters.collect();
    let mut members = BTreeMap::new();
    for RaftMember { id, node_id, address } in wire.members {
        let node = NodeId::try_from(node_id.as_slice()).map_err(|_| MalformedRaftMessageError)?;
        members.insert(id, RaftMemberInfo { node, address });
    }
    Membership::new(voters, members).map_err(|_| MalformedRaftMessageError)
}

pub(crate) fn from_entry(entry: &Entry) -> LogEntry {
    let (command, members) = match &entry.payload {
        EntryPayload::Blank => (None, None),
        EntryPayload::Normal(RaftCommand(bytes)) => (Some(bytes.clone()), None),
        EntryPayload::Membership(membership) => (None, Some(from_members(membership))),
    };
    LogEntry {
        id: Some(from_id(entry.log_id)),
        command,
        members,
    }
}

pub(crate) fn to_entry(wire: LogEntry) -> Result<Entry, MalformedRaftMessageError> {
    let payload = match (wire.command, wire.members) {
        (None, None) => EntryPayload::Blank,
        (Some(bytes), None) => EntryPayload::Normal(RaftCommand(bytes)),
        (None, Some(members)) => EntryPayload::Membership(to_members(members)?),
        (Some(_), Some(_)) => return Err(MalformedRaftMessageError),
    };
    let log_id = to_id(wire.id.unwrap_or_default());
    Ok(Entry { log_id, payload })
}

/// Encodes snapshot metadata. `vote` is the Raft vote of the leader that sends the snapshot.
pub(crate) fn from_head(vote: Option<&Vote>, meta: &SnapshotMeta) -> SnapshotHead {
    SnapshotHead {
        vote: vote.and_then(from_vote),
        last: meta.last_log_id.map(from_id),
        members_since: meta.last_membership.log_id().map(from_id),
        members: Some(from_members(meta.last_membership.membership())),
    }
}

pub(crate) fn to_head(head: SnapshotHead) -> Result<(Vote, SnapshotMeta), MalformedRaftMessageError> {
    let members = to_members(head.members.unwrap_or_default())?;
    let meta = SnapshotMeta {
        last_log_id: head.last.map(to_id),
        last_membership: StoredMembership::new(head.members_since.map(to_id), members),
    };
    Ok((to_vote(head.vote), meta))
}

#[cfg(test)]
pub(crate) mod tests {
    use bytes::Bytes;

    use super::*;

    pub(crate) fn membership() -> Membership {
        let members = (1..=4u64).map(|id| {
            let node = NodeId::from_bytes([u8::try_from(id).expect("small"); 16]);
            let address = format!("m{id}:7443");
            (id, RaftMemberInfo { node, address })
        });
        let configs = vec![BTreeSet::from([1, 2]), BTreeSet::from([1, 2, 3])];
        Membership::new(configs, members.collect::<BTreeMap<_, _>>()).expect("every voter has a node")
    }

    /// Returns one Raft log entry of each kind.
    pub(crate) fn entries() -> Vec<Entry> {
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(RaftCommand(Bytes::from_static(b"transaction"))),
            EntryPayload::Normal(RaftCommand(Bytes::new())),
            EntryPayload::Membership(membership()),
        ];
        let ids = (7..).map(|index| log_id(3, index));
        ids.zip(payloads)
            .map(|(log_id, payload)| Entry { log_id, payload })
            .collect()
    }

    #[test]
    fn raft_membership_with_invalid_voter_is_rejected() {
        let mut wire = from_members(&membership());
        wire.members.remove(0);
        assert_eq!(to_members(wire), Err(MalformedRaftMessageError));
        let mut wire = from_members(&membership());
        wire.members[0].node_id.pop();
        assert_eq!(to_members(wire), Err(MalformedRaftMessageError));
    }
}
