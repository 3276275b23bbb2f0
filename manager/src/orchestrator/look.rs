//! The slots of a service that a pass has to examine, so that a change of one replica costs the same however many there are.

use std::collections::BTreeSet;

/// Slots that want a look: single ones, and all from one on. Those beyond what the service asks for are looked at in any case.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Look {
    slots: BTreeSet<u32>,
    from: Option<u32>,
}

impl Look {
    /// At the whole service.
    pub(crate) fn all() -> Self {
        Self {
            slots: BTreeSet::new(),
            from: Some(1),
        }
    }

    /// At one slot more.
    pub(crate) fn add(&mut self, slot: u32) {
        if self.from.is_none_or(|from| slot < from) {
            self.slots.insert(slot);
        }
    }

    /// Whether it is at the whole service.
    pub(super) fn is_whole(&self) -> bool {
        self.from == Some(1)
    }

    /// The single slots.
    pub(super) fn single(&self) -> impl Iterator<Item = u32> {
        self.slots.iter().copied()
    }

    /// All slots from this one on; none where there are only single ones.
    pub(super) fn from(&self) -> Option<u32> {
        self.from
    }

    /// Takes out the next slot, of a service that asks for so many.
    pub(super) fn next(&mut self, replicas: u32) -> Option<u32> {
        if let Some(slot) = self.slots.pop_first().filter(|slot| *slot <= replicas) {
            return Some(slot);
        }
        self.slots.clear(); // what follows is beyond what is asked for
        let slot = self.from.take().filter(|slot| *slot <= replicas)?;
        self.from = Some(slot + 1);
        Some(slot)
    }

    /// Whether there is nothing left to look at.
    pub(crate) fn is_done(&self) -> bool {
        self.slots.is_empty() && self.from.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slot_that_is_asked_for_comes_once() {
        let mut look = Look::default();
        assert!(look.is_done());
        [7, 2, 9, 2].into_iter().for_each(|slot| look.add(slot));
        let mut next = |replicas| std::iter::from_fn(|| look.next(replicas)).collect::<Vec<_>>();
        assert_eq!((next(8), next(8)), (vec![2, 7], vec![]));
        let mut all = Look::all();
        all.add(2);
        assert_eq!(
            (all.is_whole(), all.next(3), all.is_whole()),
            (true, Some(1), false)
        );
        all.add(1);
        all.add(3);
        let rest: Vec<_> = std::iter::from_fn(|| all.next(3)).collect();
        assert_eq!((rest, all.is_done()), (vec![1, 2, 3], true));
    }
}
