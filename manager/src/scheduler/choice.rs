//! In which order the nodes are asked for the tasks of one spec: the least loaded first, spread over labels, or the fullest first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use super::Request;
use super::draft::{Draft, Rank, Seat};
use super::room::Room;

/// The nodes that may take tasks of one spec. It is made once for such tasks that follow each other. A node that refuses is not asked again.
pub(super) enum Choice {
    /// The least loaded node first.
    Loads {
        /// Nodes of which more counts than their load: they have replicas of the service, or it fails there.
        known: BinaryHeap<Reverse<Rank>>,
        /// Those of them that were known from the beginning, and come up among all others, too.
        passed_over: BTreeSet<Seat>,
    },
    /// The zone or rack with the fewest replicas first.
    Spread(Spread),
    /// One node is filled up after the other, so that the others stay empty. The fullest is the last.
    Packed(Vec<Seat>),
}

impl Choice {
    pub(super) fn new(draft: &mut Draft<'_>, request: &Request<'_>, now_ms: i64) -> Self {
        draft.restart();
        if !request.spec.spread.is_empty() {
            return Self::Spread(Spread::new(draft, request, now_ms));
        }
        if request.spec.pack {
            let mut seats: Vec<Seat> = std::iter::from_fn(|| draft.least_loaded()).collect();
            // They came by their number of tasks, which decides where nothing is reserved.
            seats.sort_by_cached_key(|seat| {
                let fails = draft.rank(*seat, request.service, now_ms).fails;
                (!fails, draft.room(*seat).fullness())
            });
            return Self::Packed(seats);
        }
        let known = draft.known(request.service, now_ms);
        Self::Loads {
            passed_over: known.iter().map(|rank| rank.seat).collect(),
            known: known.into_iter().map(Reverse).collect(),
        }
    }

    /// The best node that `fits`, for one more task.
    pub(super) fn take(
        &mut self,
        draft: &mut Draft<'_>,
        request: &Request<'_>,
        mut fits: impl FnMut(&Room) -> bool,
        now_ms: i64,
    ) -> Option<Seat> {
        match self {
            Self::Spread(spread) => spread.take(draft, fits),
            // The node is fuller then, and stays the first to be asked.
            Self::Packed(seats) => {
                while seats.pop_if(|seat| !fits(draft.room(*seat))).is_some() {}
                seats.last().copied()
            }
            // Nothing but its load tells the best node from others, or it is the first of the known ones.
            Self::Loads { known, passed_over } => {
                let rank = loop {
                    match draft.least_loaded() {
                        Some(seat) if passed_over.contains(&seat) || !fits(draft.room(seat)) => {}
                        Some(seat) => break draft.rank(seat, request.service, now_ms),
                        None => {
                            let mut ranks = std::iter::from_fn(|| Some(known.pop()?.0));
                            break ranks.find(|rank| fits(draft.room(rank.seat)))?;
                        }
                    }
                };
                known.push(Reverse(rank.with_another()));
                Some(rank.seat)
            }
        }
    }
}

/// The values that a node has for the labels, in their order; empty where it lacks one.
type Place = Vec<String>;

/// All workers by place: by zone, rack and whatever else operators label nodes with.
#[derive(Debug, Default)]
pub(super) struct Spread {
    workers: BTreeMap<Place, BinaryHeap<Reverse<Rank>>>,
    /// Replicas of the service in each place, and in what the places have in common from the front.
    replicas: BTreeMap<Place, u64>,
}

impl Spread {
    fn new(draft: &mut Draft<'_>, request: &Request<'_>, now_ms: i64) -> Self {
        let mut spread = Self::default();
        while let Some(seat) = draft.least_loaded() {
            let rank = draft.rank(seat, request.service, now_ms);
            let labels = &draft.room(seat).node().labels;
            let value = |key: &String| {
                let label = labels.iter().find(|label| label.key == *key);
                label.map_or_else(String::new, |label| label.value.clone())
            };
            let place: Place = request.spec.spread.iter().map(value).collect();
            spread.count(&place, rank.replicas);
            spread.workers.entry(place).or_default().push(Reverse(rank));
        }
        spread
    }

    fn count(&mut self, place: &[String], replicas: u64) {
        for length in 1..=place.len() {
            *self.replicas.entry(place[..length].to_vec()).or_default() += replicas;
        }
    }

    /// How many replicas there are where a place is: the first label counts most.
    fn crowd(&self, place: &[String]) -> Vec<u64> {
        let counts = (1..=place.len()).map(|length| self.replicas.get(&place[..length]));
        counts.map(|count| count.copied().unwrap_or(0)).collect()
    }

    /// The best worker that fits, of the place with the fewest replicas that has one.
    fn take(&mut self, draft: &Draft<'_>, mut fits: impl FnMut(&Room) -> bool) -> Option<Seat> {
        loop {
            let places = self
                .workers
                .iter()
                .filter_map(|(place, workers)| Some((place, workers.peek()?.0)));
            let (place, _) = places.min_by_key(|(place, best)| (self.crowd(place), *best))?;
            let place = place.clone();
            let workers = self.workers.get_mut(&place)?;
            let Reverse(rank) = workers.pop()?;
            if fits(draft.room(rank.seat)) {
                workers.push(Reverse(rank.with_another()));
                self.count(&place, 1);
                return Some(rank.seat);
            }
        }
    }
}
