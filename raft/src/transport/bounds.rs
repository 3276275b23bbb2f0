//! Plausibility checks on Raft messages. Consensus adopts and stores the numbers of a message as they are, so they are checked
//! here first.
//!
//! A term may be no higher than elections can have raised it, and an index no higher than writes can have. Both limits follow
//! from the wall clock alone, not from any message or store. So all members have the same limits, no number of messages moves
//! them, and a member that is new or was away for long knows them too. A limit relative to a member's own term would not do: two
//! steps would take that member to a term that nobody else accepts.
//!
//! A hostile member can still disturb elections, with terms up to the limit, for as long as it is listed. The limit rises faster
//! than elections raise the term, so there is always a next term: once that member is removed, the others elect a leader.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use bulkhead_identity::seam::{Clock as _, SystemClock};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use tonic::{Code, Status};

use crate::state_machine::SnapshotMeta;
use crate::{LogId, TypeConfig, Vote};
use bulkhead_proto::planted::{Bug, planted};

/// No cluster is older: 2025, in milliseconds since 1970.
const BEGINNING_MS: u64 = 1_735_689_600_000;
/// No cluster gets older, whatever a clock says: 500 years. All numbers stay far below those that have no successor.
const OLDEST_MS: u64 = 1 << 44;
/// Terms that are always believed, also by a clock that stands before the beginning: an election takes an eighth of a second at
/// least, so as many take 36 hours. After that, one each millisecond.
const TERMS: u64 = 1 << 20;
/// Entries that are always believed: a leader that commits 100,000 a second takes four months. After that, a thousand each
/// millisecond.
const ENTRIES: u64 = 1 << 40;
const ENTRIES_EACH_MS: u64 = 1_000;
/// Members that are complained about at most, each once.
const COMPLAINTS: usize = 64;

/// Why a message of a member is not heard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// No election can have brought this about.
    #[error("the message names term {term}, but elections cannot have come further than term {most}")]
    Term {
        /// What it says.
        term: u64,
        /// What can be.
        most: u64,
    },
    /// No writes can have brought this about.
    #[error("the message names entry {index}, but the log cannot have come further than entry {most}")]
    Entry {
        /// What it says.
        index: u64,
        /// What can be.
        most: u64,
    },
    /// A vote names its candidate or leader: nobody speaks for another.
    #[error("the message names another leader than its sender")]
    OtherLeader,
    /// What no leader's log and no candidate's can be like; or an answer to something else than what was asked.
    #[error("the terms and entries of the message contradict each other, or the request that it answers")]
    Contradiction,
    /// Not hostile: a leader may go on with entries that it purged meanwhile.
    #[error("the entries of an append do not follow each other: some were purged meanwhile")]
    Gap,
    /// Not hostile either: the member may have believed one that said it leads the same term.
    #[error("the member follows another leader of the same term")]
    Rival,
}

impl Refused {
    /// Whether no honest member gives cause for this.
    pub fn blames(self) -> bool {
        !matches!(self, Refused::Gap | Refused::Rival)
    }
}

impl From<Refused> for Status {
    fn from(refused: Refused) -> Self {
        let code = match refused {
            Refused::Term { .. } | Refused::Entry { .. } => Code::OutOfRange,
            Refused::OtherLeader => Code::PermissionDenied,
            Refused::Contradiction => Code::InvalidArgument,
            Refused::Gap | Refused::Rival => Code::FailedPrecondition,
        };
        Status::new(code, refused.to_string())
    }
}

/// The highest term and entry that there can be at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Of a term.
    pub term: u64,
    /// Of an entry.
    pub index: u64,
}

impl Bounds {
    /// At this time, in milliseconds since 1970.
    pub fn at(wall_ms: u64) -> Self {
        let age_ms = wall_ms.saturating_sub(BEGINNING_MS).min(OLDEST_MS);
        Self {
            term: TERMS + age_ms,
            index: ENTRIES + age_ms * ENTRIES_EACH_MS,
        }
    }

    /// At the present time.
    pub fn now() -> Self {
        Self::at(SystemClock::start().wall_millis())
    }

    /// A term, whatever it is said of.
    pub(super) fn term(&self, term: u64) -> Result<(), Refused> {
        let most = self.term;
        require(
            term <= most || planted(Bug::BelievesAnyTerm),
            Refused::Term { term, most },
        )
    }

    /// An entry that was there in a term.
    fn entry(&self, id: Option<&LogId>, in_term: u64) -> Result<(), Refused> {
        let Some(id) = id else { return Ok(()) };
        self.term(id.committed_leader_id().term)?;
        let index = id.index;
        let most = self.index;
        require(index <= most, Refused::Entry { index, most })?;
        require(id.committed_leader_id().term <= in_term, Refused::Contradiction)
    }

    /// The sender's own vote: as the leader that a quorum made it, or as one that asks.
    fn own(&self, from: u64, vote: &Vote, leads: bool) -> Result<(), Refused> {
        require(vote.leader_id().voted_for == from, Refused::OtherLeader)?;
        self.term(vote.leader_id().term)?;
        // A request for votes would be followed, and an append without a leader ends consensus.
        require(vote.is_committed() == leads, Refused::Contradiction)
    }

    /// A member asks for a vote, or whether it would get one.
    pub(super) fn vote(&self, from: u64, request: &VoteRequest<TypeConfig>) -> Result<(), Refused> {
        self.own(from, &request.vote, false)?;
        self.entry(request.last_log_id.as_ref(), request.vote.leader_id().term)
    }

    /// A leader appends, or says that it is there.
    /// Honest leaders can cause [`Refused::Gap`], too.
    pub(super) fn append(&self, from: u64, append: &AppendEntriesRequest<TypeConfig>) -> Result<(), Refused> {
        self.own(from, &append.vote, true)?;
        let term = append.vote.leader_id().term;
        self.entry(append.leader_commit.as_ref(), term)?;
        let entries = append.entries.iter().map(|it| &it.log_id);
        let ids = append.prev_log_id.iter().chain(entries);
        ids.clone().try_for_each(|id| self.entry(Some(id), term))?;
        // Consensus trusts its leader in what follows. It must not: openraft 0.10.0-alpha.37 may go on with a stream of entries that
        // it had given up for a snapshot, and what was purged meanwhile is missing in it. What refuses such an append fails the
        // stream, and the leader decides anew what to send; a replica that takes it has a hole in its log.
        let first = append.prev_log_id.map_or(0, |prev| prev.index + 1);
        let indexes = append.entries.iter().map(|it| it.log_id.index);
        require(indexes.eq((first..).take(append.entries.len())), Refused::Gap)?;
        let in_order = ids.is_sorted_by_key(|id| id.committed_leader_id().term);
        require(in_order, Refused::Contradiction)
    }

    /// A leader sends a snapshot that covers this.
    pub(super) fn snapshot(&self, from: u64, vote: &Vote, meta: &SnapshotMeta) -> Result<(), Refused> {
        self.own(from, vote, true)?;
        let last = meta.last_log_id.as_ref();
        self.entry(last, vote.leader_id().term)?;
        require(
            meta.last_membership.log_id().as_ref() <= last,
            Refused::Contradiction,
        )
    }

    /// A leader asks to take over from it.
    pub(super) fn transfer(
        &self,
        from: u64,
        request: &TransferLeaderRequest<TypeConfig>,
    ) -> Result<(), Refused> {
        self.own(from, request.from_leader(), true)?;
        self.entry(request.last_log_id(), request.from_leader().leader_id().term)
    }

    /// A voter answers.
    pub(super) fn voted(&self, answer: &VoteResponse<TypeConfig>) -> Result<(), Refused> {
        self.term(answer.vote.leader_id().term)?;
        self.entry(answer.last_log_id.as_ref(), u64::MAX)
    }
}

fn require(holds: bool, otherwise: Refused) -> Result<(), Refused> {
    holds.then_some(()).ok_or(otherwise)
}

/// Whom this member complained about in its log. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct Complaints(Arc<Mutex<BTreeSet<u64>>>);

impl Complaints {
    /// Says in the log that a member said what none says, once for each.
    pub(super) fn about(&self, member: u64, refused: Refused) -> Refused {
        let mut said = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if refused.blames() && said.len() < COMPLAINTS && said.insert(member) {
            tracing::warn!(
                target: "audit",
                member,
                error = %refused,
                "refused a Raft message that no honest manager sends; unless that manager's program is faulty, its host is compromised: remove the node"
            );
        }
        refused
    }
}

#[cfg(test)]
mod tests;
