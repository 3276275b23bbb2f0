//! Tracks the pipelined appends of one stream: when an answer is overdue, and which answers may be passed to consensus.
//!
//! openraft 0.10.0-alpha.37 remembers when it sent each append, and takes an answer as the answer to all appends up to the index
//! that it names. An append without entries names the same index as the append before it. If this process was paused, the late
//! answer to the earlier append would seem to confirm that the follower still followed when the later one was sent, and a leader
//! that was deposed meanwhile would answer reads. So an answer is held back while a later append with the same index is
//! unanswered, and no append is taken from consensus until it has processed the last answer.
//!
//! There are two answers that no honest member gives, and after which openraft would send that member nothing more: that it lacks
//! an entry which it acknowledged before, and a refusal that names a higher vote which is not higher. Both are refused here.
//! Acknowledgements are remembered across streams, because members flush before they acknowledge, and a member that loses its
//! store comes back under another id.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use futures::{Stream, StreamExt as _, stream};
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::{APPEND_WAIT, Bounds, Refused, votes};
use crate::type_config::{LogId, TypeConfig, Vote};
use bulkhead_proto::planted::{Bug, planted};

type Request = AppendEntriesRequest<TypeConfig>;
type Answer = StreamAppendResult<TypeConfig>;

/// What an append names, which its answer has to name again.
#[derive(Debug)]
struct Asked {
    vote: Vote,
    previous: Option<LogId>,
    /// The last entry, or the one before its own where it has none.
    last: Option<LogId>,
}

/// The newest entry that each member acknowledged, and to which leader. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Acknowledged(Arc<Mutex<BTreeMap<u64, (Vote, LogId)>>>);

impl Acknowledged {
    fn newest(&self) -> MutexGuard<'_, BTreeMap<u64, (Vote, LogId)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A member has this entry, and all before it.
    pub(super) fn add(&self, member: u64, to: Vote, entry: Option<LogId>) {
        let Some(entry) = entry else { return };
        let mut newest = self.newest();
        let known = newest.entry(member).or_insert((to, entry));
        if known.0 != to || known.1 < entry {
            *known = (to, entry);
        }
    }

    /// Whether a member told this leader that it has the entry.
    fn has(&self, member: u64, leader: Vote, entry: LogId) -> bool {
        let newest = self.newest();
        newest
            .get(&member)
            .is_some_and(|(to, newest)| *to == leader && entry <= *newest)
    }
}

/// Appends sent to a member and not answered yet.
#[derive(Debug)]
pub(super) struct InFlight {
    member: u64,
    acknowledged: Acknowledged,
    state: Mutex<State>,
    more: Notify,
}

#[derive(Debug, Default)]
struct State {
    asked: VecDeque<Asked>,
    /// Consensus has an answer, and did not ask for the next one yet.
    delivering: bool,
    waiting: Option<Waker>,
}

impl InFlight {
    /// Of a new stream to a member.
    pub(super) fn new(member: u64, acknowledged: Acknowledged) -> Self {
        Self {
            member,
            acknowledged,
            state: Mutex::default(),
            more: Notify::new(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The appends of consensus, each noted as it is taken.
    pub(super) fn requests<S>(self: &Arc<Self>, mut input: S) -> impl Stream<Item = Request> + use<S>
    where
        S: Stream<Item = Request> + Unpin,
    {
        let in_flight = self.clone();
        stream::poll_fn(move |cx| {
            // Held while consensus hands one out, since it notes then that it was sent.
            let mut state = in_flight.state();
            if state.delivering {
                state.waiting = Some(cx.waker().clone());
                return Poll::Pending;
            }
            let next = input.poll_next_unpin(cx);
            if let Poll::Ready(Some(request)) = &next {
                let last = request.entries.last().map(|entry| entry.log_id);
                state.asked.push_back(Asked {
                    vote: request.vote,
                    previous: request.prev_log_id,
                    last: last.or(request.prev_log_id),
                });
                in_flight.more.notify_one();
            }
            next
        })
    }

    /// Consensus asks for an answer: it has made of the last one what it makes of it.
    pub(super) fn asked(&self) {
        let mut state = self.state();
        state.delivering = false;
        if let Some(waiting) = state.waiting.take() {
            waiting.wake();
        }
    }

    /// The oldest append was answered: what consensus is to be told. Nothing, where a later answer says the same.
    ///
    /// # Errors
    /// Consensus believes what an answer names. One that names anything but what was asked is refused, and one that takes back what
    /// the member acknowledged.
    pub(super) fn answered(&self, bounds: &Bounds, answer: Answer) -> Result<Option<Answer>, Refused> {
        let mut state = self.state();
        let asked = state.asked.pop_front().ok_or(Refused::Contradiction)?;
        let fits = match &answer {
            Ok(matching) => *matching == asked.last,
            Err(StreamAppendError::Conflict(previous)) => {
                let had = self.acknowledged.has(self.member, asked.vote, *previous);
                Some(*previous) == asked.previous && !had
            }
            Err(StreamAppendError::HigherVote(vote)) => {
                bounds.term(vote.leader_id().term)?;
                let vote = votes::counts(&asked.vote, self.member, *vote);
                return match vote > asked.vote || planted(Bug::BelievesAnyAnswer) {
                    true => Ok(Some(Err(StreamAppendError::HigherVote(vote)))),
                    false => Err(Refused::Rival),
                };
            }
        };
        if !fits && !planted(Bug::BelievesAnyAnswer) {
            return Err(Refused::Contradiction);
        }
        if let Ok(matching) = &answer {
            self.acknowledged.add(self.member, asked.vote, *matching);
            state.delivering = state.asked.front().is_none_or(|next| next.last > *matching);
            return Ok(state.delivering.then_some(answer));
        }
        Ok(Some(answer))
    }

    /// Resolves when an answer is overdue: something was sent, and nothing came since this was called.
    pub(super) async fn overdue(&self) {
        while self.state().asked.is_empty() {
            self.more.notified().await;
        }
        sleep(APPEND_WAIT).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use openraft::EntryPayload;

    use super::*;
    use crate::type_config::Entry;

    fn id(index: u64) -> LogId {
        crate::type_config::log_id(1, index)
    }

    /// After `prev`, with entries up to `last`.
    fn append(prev: u64, last: u64) -> AppendEntriesRequest<TypeConfig> {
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

    fn nothing() -> Arc<InFlight> {
        Arc::new(InFlight::new(2, Acknowledged::default()))
    }

    fn sent(appends: &[(u64, u64)]) -> Arc<InFlight> {
        send(nothing(), appends)
    }

    fn send(in_flight: Arc<InFlight>, appends: &[(u64, u64)]) -> Arc<InFlight> {
        let appends: Vec<_> = appends.iter().map(|(prev, last)| append(*prev, *last)).collect();
        let count = appends.len();
        let taken = in_flight.requests(stream::iter(appends)).count().now_or_never();
        assert_eq!(taken, Some(count));
        in_flight
    }

    fn answered(in_flight: &InFlight, answer: Answer) -> Result<Option<Answer>, Refused> {
        in_flight.answered(&Bounds::at(0), answer)
    }

    #[test]
    fn an_answer_is_held_back_while_an_append_without_entries_of_the_same_index_is_on_its_way() {
        let in_flight = sent(&[(3, 5), (5, 5), (5, 5), (5, 8)]);
        let told = [5, 5, 5, 8].map(|matching| {
            in_flight.asked();
            answered(&in_flight, Ok(Some(id(matching)))).map(|told| told.is_some())
        });
        assert_eq!(told, [Ok(false), Ok(false), Ok(true), Ok(true)]);
    }

    #[test]
    fn a_refusal_is_always_told() {
        let in_flight = sent(&[(3, 5), (5, 5)]);
        let refusal = Err(StreamAppendError::Conflict(id(3)));
        assert_eq!(answered(&in_flight, refusal.clone()), Ok(Some(refusal)));
    }

    #[test]
    fn an_answer_names_what_was_asked_and_makes_nobody_lead() {
        let same = |answer: Answer| (answer.clone(), Ok(Some(answer)));
        let refused = |answer: Answer| (answer, Err(Refused::Contradiction));
        let higher = |vote| Err(StreamAppendError::HigherVote(vote));
        for (answer, told) in [
            same(Ok(Some(id(5)))),
            refused(Ok(Some(id(6)))),
            refused(Ok(Some(id(u64::MAX)))),
            refused(Ok(None)),
            refused(Err(StreamAppendError::Conflict(id(2)))),
            (higher(Vote::new(0, 2)), Err(Refused::Rival)),
            (higher(Vote::new(1, 1)), Err(Refused::Rival)),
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
                Err(Refused::Term {
                    term: u64::MAX,
                    most: Bounds::at(0).term,
                }),
            ),
        ] {
            assert_eq!(answered(&sent(&[(3, 5)]), answer.clone()), told, "{answer:?}");
        }
        let unasked = answered(&nothing(), Ok(None));
        assert_eq!(unasked, Err(Refused::Contradiction));
    }

    #[test]
    fn a_member_does_not_take_back_what_it_acknowledged() {
        let acknowledged = Acknowledged::default();
        let stream = |appends| send(Arc::new(InFlight::new(2, acknowledged.clone())), appends);
        assert!(answered(&stream(&[(3, 5)]), Ok(Some(id(5)))).is_ok());
        let lacks = |entry| Err(StreamAppendError::Conflict(id(entry)));
        assert_eq!(
            answered(&stream(&[(5, 8)]), lacks(5)),
            Err(Refused::Contradiction),
            "on a later stream too"
        );
        assert_eq!(answered(&stream(&[(6, 8)]), lacks(6)), Ok(Some(lacks(6))));
        acknowledged.add(2, Vote::new(2, 3), Some(id(1)));
        assert_eq!(
            answered(&stream(&[(5, 8)]), lacks(5)),
            Ok(Some(lacks(5))),
            "another leader may have taken it away meanwhile"
        );
    }

    #[test]
    fn no_append_is_taken_between_an_answer_and_the_question_for_the_next() {
        let in_flight = nothing();
        let appends = stream::iter([append(3, 5), append(5, 5)]);
        let mut requests = in_flight.requests(appends);
        let mut take = || requests.next().now_or_never().map(|it| it.is_some());
        assert_eq!(take(), Some(true));
        assert!(answered(&in_flight, Ok(Some(id(5)))).is_ok());
        assert_eq!(take(), None, "it waits");
        in_flight.asked();
        assert_eq!(take(), Some(true));
    }
}
