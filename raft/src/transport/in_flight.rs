//! Tracks the pipelined appends of one stream: when a response is overdue, and which responses may be passed
//! to openraft.
//!
//! openraft 0.10.0-alpha.37 records when it sent each append, and treats a response as acknowledging all
//! appends up to its index. An empty append has the same index as the one before it. If this process was
//! paused, a late response to the earlier append would appear to confirm leadership at the time of the later
//! one, and a deposed leader would serve stale reads. A response is therefore withheld while a later append
//! with the same index is outstanding, and no append is taken from openraft until it has processed the last
//! response.
//!
//! Two responses that no honest member sends would make openraft stop replicating to that member: a conflict
//! at an entry that it has already acknowledged, and a "higher vote" that is not higher. Both are rejected
//! here. Acknowledgments are remembered across streams, because members flush before they acknowledge, and a
//! member that loses its store rejoins with a new id.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use futures::{Stream, StreamExt as _, stream};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::{APPEND_TIMEOUT, InvalidMessageError, MIN_BYTES_PER_SECOND, TermAndIndexLimits, votes};
use crate::type_config::{LogId, TypeConfig, Vote};
use bulkhead_proto::mutants::{Bug, is_injected};

type Request = AppendEntriesRequest<TypeConfig>;
type AppendResponse = StreamAppendResult<TypeConfig>;

/// The vote and log ids of an outstanding append, which its response must match.
#[derive(Debug)]
struct PendingAppend {
    vote: Vote,
    previous: Option<LogId>,
    /// The last entry, or the previous log id if the append is empty.
    last: Option<LogId>,
    /// The time that the member has to respond.
    timeout: Duration,
}

/// The latest entry that each member has acknowledged, and the leader's vote at that time. Clones share the
/// map.
#[derive(Clone, Debug, Default)]
pub(super) struct AcknowledgedEntries(Arc<Mutex<BTreeMap<u64, (Vote, LogId)>>>);

impl AcknowledgedEntries {
    fn newest(&self) -> MutexGuard<'_, BTreeMap<u64, (Vote, LogId)>> {
        lock(&self.0)
    }

    /// Records that a Raft member has `entry` and all earlier entries.
    pub(super) fn add(&self, member: u64, to: Vote, entry: Option<LogId>) {
        let Some(entry) = entry else { return };
        let mut newest = self.newest();
        let known = newest.entry(member).or_insert((to, entry));
        if known.0 != to || known.1 < entry {
            *known = (to, entry);
        }
    }

    /// Returns whether a Raft member has acknowledged `entry` to this leader.
    fn has(&self, member: u64, leader: Vote, entry: LogId) -> bool {
        let newest = self.newest();
        newest
            .get(&member)
            .is_some_and(|(to, newest)| *to == leader && entry <= *newest)
    }
}

/// The appends that were sent to a Raft member and have no response yet.
#[derive(Debug)]
pub(super) struct InFlightAppends {
    member: u64,
    acknowledged: AcknowledgedEntries,
    state: Mutex<InFlightAppendsState>,
    more: Notify,
    answered: Notify,
}

#[derive(Debug, Default)]
struct InFlightAppendsState {
    pending: VecDeque<PendingAppend>,
    /// Whether openraft is still processing a response: it has received one, and has not polled for the next
    /// yet.
    delivering: bool,
    waiting: Option<Waker>,
}

impl InFlightAppends {
    /// Creates the tracker for a new stream to a Raft member.
    pub(super) fn new(member: u64, acknowledged: AcknowledgedEntries) -> Self {
        Self {
            member,
            acknowledged,
            state: Mutex::default(),
            more: Notify::new(),
            answered: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, InFlightAppendsState> {
        lock(&self.state)
    }

    /// Wraps openraft's stream of appends, and records each one as it is taken.
    pub(super) fn requests<S>(self: &Arc<Self>, mut input: S) -> impl Stream<Item = Request> + use<S>
    where
        S: Stream<Item = Request> + Unpin,
    {
        let in_flight = self.clone();
        stream::poll_fn(move |cx| {
            // Hold the lock while polling, because openraft records the send time at that moment.
            let mut state = in_flight.state();
            if state.delivering {
                state.waiting = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let next = input.poll_next_unpin(cx);
            if let Poll::Ready(Some(request)) = &next {
                let last = request.entries.last().map(|entry| entry.log_id);
                state.pending.push_back(PendingAppend {
                    vote: request.vote,
                    previous: request.prev_log_id,
                    last: last.or(request.prev_log_id),
                    timeout: response_timeout(request),
                });
                in_flight.more.notify_one();
            }
            next
        })
    }

    /// Records that openraft polls for the next response, which means that it has processed the previous one.
    pub(super) fn on_response_polled(&self) {
        let mut state = self.state();
        state.delivering = false;
        if let Some(waiting) = state.waiting.take() {
            waiting.wake();
        }
    }

    /// Handles a follower's response to the oldest unanswered `AppendEntries` request. Returns the result to
    /// pass to openraft, or `None` if a later response makes this one redundant.
    ///
    /// # Errors
    /// Fails if the response does not match the request or contradicts an earlier acknowledgment. openraft
    /// would trust it.
    pub(super) fn on_response(
        &self,
        bounds: &TermAndIndexLimits,
        response: AppendResponse,
    ) -> Result<Option<AppendResponse>, InvalidMessageError> {
        let mut state = self.state();
        let oldest_append = state
            .pending
            .pop_front()
            .ok_or(InvalidMessageError::Contradiction)?;
        self.answered.notify_one();
        let fits = match &response {
            Ok(matching) => *matching == oldest_append.last,
            Err(StreamAppendError::Conflict(previous)) => {
                let had = self.acknowledged.has(self.member, oldest_append.vote, *previous);
                Some(*previous) == oldest_append.previous && !had
            }
            Err(StreamAppendError::HigherVote(vote)) => {
                bounds.check_term(vote.leader_id().term)?;
                let vote = votes::sanitize_vote(&oldest_append.vote, self.member, *vote);
                return if vote > oldest_append.vote || is_injected(Bug::AcceptsAnyAppendResponse) {
                    Ok(Some(Err(StreamAppendError::HigherVote(vote))))
                } else {
                    Err(InvalidMessageError::ConflictingLeader)
                };
            }
        };
        if !fits && !is_injected(Bug::AcceptsAnyAppendResponse) {
            return Err(InvalidMessageError::Contradiction);
        }
        if let Ok(matching) = &response {
            self.acknowledged.add(self.member, oldest_append.vote, *matching);
            state.delivering = state.pending.front().is_none_or(|next| next.last > *matching);
            return Ok(state.delivering.then_some(response));
        }
        Ok(Some(response))
    }

    /// Resolves when every append that carries entries has a response.
    pub(super) async fn entries_answered(&self) {
        let has_entries = |append: &PendingAppend| append.last != append.previous;
        while self.state().pending.iter().any(has_entries) {
            self.answered.notified().await;
        }
    }

    /// Resolves when a Raft member is too slow to respond: an append is still unanswered, and the timeout has
    /// passed since this call.
    pub(super) async fn overdue(&self) {
        loop {
            let timeout = self.state().pending.front().map(|oldest| oldest.timeout);
            match timeout {
                Some(timeout) => return sleep(timeout).await,
                None => self.more.notified().await,
            }
        }
    }
}

/// Returns the time that a member has to respond to an append. It grows with the size, because otherwise a large
/// entry would never cross a slow link, and would block all later entries.
fn response_timeout(request: &Request) -> Duration {
    let sizes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(command) => command.0.len() as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    APPEND_TIMEOUT + Duration::from_secs(sizes.sum()) / MIN_BYTES_PER_SECOND
}

#[cfg(test)]
pub(super) mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::type_config::Entry;

    pub(crate) fn id(index: u64) -> LogId {
        crate::type_config::log_id(1, index)
    }

    /// Returns an append with the entries after `prev` up to `last`.
    pub(crate) fn append(prev: u64, last: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: Some(id(prev)),
            leader_commit: None,
            entries: (prev + 1..=last)
                .map(|index| Entry {
                    log_id: id(index),
                    payload: EntryPayload::Blank,
                })
                .collect(),
        }
    }

    pub(crate) fn empty_tracker() -> Arc<InFlightAppends> {
        Arc::new(InFlightAppends::new(2, AcknowledgedEntries::default()))
    }

    fn sent(appends: &[(u64, u64)]) -> Arc<InFlightAppends> {
        send(empty_tracker(), appends)
    }

    fn send(in_flight: Arc<InFlightAppends>, appends: &[(u64, u64)]) -> Arc<InFlightAppends> {
        let appends: Vec<_> = appends.iter().map(|(prev, last)| append(*prev, *last)).collect();
        let count = appends.len();
        let taken = in_flight.requests(stream::iter(appends)).count().now_or_never();
        assert_eq!(taken, Some(count));
        in_flight
    }

    pub(crate) fn respond(
        in_flight: &InFlightAppends,
        answer: AppendResponse,
    ) -> Result<Option<AppendResponse>, InvalidMessageError> {
        in_flight.on_response(&TermAndIndexLimits::at(0, 1), answer)
    }

    #[test]
    fn pipelined_raft_appends_with_the_same_last_index_produce_one_response() {
        let in_flight = sent(&[(3, 5), (5, 5), (5, 5), (5, 8)]);
        let delivered = [5, 5, 5, 8].map(|matching| {
            in_flight.on_response_polled();
            respond(&in_flight, Ok(Some(id(matching)))).map(|delivered| delivered.is_some())
        });
        assert_eq!(delivered, [Ok(false), Ok(false), Ok(true), Ok(true)]);
    }

    #[test]
    fn large_raft_append_has_more_time_to_be_acknowledged() {
        let mut request = append(3, 4);
        assert_eq!(response_timeout(&request), APPEND_TIMEOUT);
        request.entries[0].payload = EntryPayload::Normal(crate::RaftCommand(vec![0; 1 << 20].into()));
        assert_eq!(
            response_timeout(&request),
            APPEND_TIMEOUT + Duration::from_secs(32)
        );
    }

    #[test]
    fn log_conflict_response_to_a_raft_append_is_always_delivered_to_openraft() {
        let in_flight = sent(&[(3, 5), (5, 5)]);
        let conflict = Err(StreamAppendError::Conflict(id(3)));
        assert_eq!(respond(&in_flight, conflict.clone()), Ok(Some(conflict)));
    }

    #[test]
    fn raft_append_response_is_rejected_if_it_does_not_match_the_request() {
        let same = |response: AppendResponse| (response.clone(), Ok(Some(response)));
        let rejected = |response: AppendResponse| (response, Err(InvalidMessageError::Contradiction));
        let higher = |vote| Err(StreamAppendError::HigherVote(vote));
        for (response, expected) in [
            same(Ok(Some(id(5)))),
            rejected(Ok(Some(id(6)))),
            rejected(Ok(Some(id(u64::MAX)))),
            rejected(Ok(None)),
            rejected(Err(StreamAppendError::Conflict(id(2)))),
            (
                higher(Vote::new(0, 2)),
                Err(InvalidMessageError::ConflictingLeader),
            ),
            (
                higher(Vote::new(1, 1)),
                Err(InvalidMessageError::ConflictingLeader),
            ),
            (
                higher(Vote::new_committed(9, 1)),
                Ok(Some(higher(Vote::new(9, 2)))),
            ),
            (
                higher(Vote::new_committed(9, 3)),
                Ok(Some(higher(Vote::new(9, 2)))),
            ),
            (
                higher(Vote::new(u64::MAX, 3)),
                Err(InvalidMessageError::Term {
                    term: u64::MAX,
                    most: TermAndIndexLimits::at(0, 1).term,
                }),
            ),
        ] {
            assert_eq!(
                respond(&sent(&[(3, 5)]), response.clone()),
                expected,
                "{response:?}"
            );
        }
        let unasked = respond(&empty_tracker(), Ok(None));
        assert_eq!(unasked, Err(InvalidMessageError::Contradiction));
    }

    #[test]
    fn raft_append_conflict_at_already_acknowledged_entry_is_rejected() {
        let acknowledged = AcknowledgedEntries::default();
        let stream = |appends| send(Arc::new(InFlightAppends::new(2, acknowledged.clone())), appends);
        assert!(respond(&stream(&[(3, 5)]), Ok(Some(id(5)))).is_ok());
        let lacks = |entry| Err(StreamAppendError::Conflict(id(entry)));
        assert_eq!(
            respond(&stream(&[(5, 8)]), lacks(5)),
            Err(InvalidMessageError::Contradiction),
            "on a later stream too"
        );
        assert_eq!(respond(&stream(&[(6, 8)]), lacks(6)), Ok(Some(lacks(6))));
        acknowledged.add(2, Vote::new(2, 3), Some(id(1)));
        assert_eq!(
            respond(&stream(&[(5, 8)]), lacks(5)),
            Ok(Some(lacks(5))),
            "another leader may have truncated the entry"
        );
    }

    #[test]
    fn next_append_is_not_sent_until_openraft_has_processed_previous_response() {
        let in_flight = empty_tracker();
        let appends = stream::iter([append(3, 5), append(5, 5)]);
        let mut requests = in_flight.requests(appends);
        let mut take = || requests.next().now_or_never().map(|request| request.is_some());
        assert_eq!(take(), Some(true));
        assert!(respond(&in_flight, Ok(Some(id(5)))).is_ok());
        assert_eq!(take(), None, "it waits");
        in_flight.on_response_polled();
        assert_eq!(take(), Some(true));
    }
}
