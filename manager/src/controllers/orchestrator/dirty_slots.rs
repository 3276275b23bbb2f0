//! Tracks the slots of a service that a pass must reconcile, so that the cost of one replica's change does
//! not depend on the replica count.

use std::collections::BTreeSet;

/// The slots (replica positions) of a service that need reconciliation. The set holds individual slot
/// numbers, and optionally all slots from some number upward. Slots above the replica count are reconciled
/// even if they are not in the set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReplicaSlotsToReconcile {
    slots: BTreeSet<u32>,
    from: Option<u32>,
}

impl ReplicaSlotsToReconcile {
    /// Returns a set that marks every slot of the service as needing reconciliation.
    pub(crate) fn all() -> Self {
        Self {
            slots: BTreeSet::new(),
            from: Some(1),
        }
    }

    /// Marks one slot (replica position) of the service as needing reconciliation.
    pub(crate) fn add(&mut self, slot: u32) {
        if self.from.is_none_or(|from| slot < from) {
            self.slots.insert(slot);
        }
    }

    /// Marks the slots of `other` too. If it has a range, that marks all slots.
    pub(crate) fn merge(&mut self, other: Self) {
        match other.from {
            Some(_) => *self = Self::all(),
            None => other.individual().for_each(|slot| self.add(slot)),
        }
    }

    /// Returns whether every slot of the service needs reconciliation.
    pub(super) fn is_all(&self) -> bool {
        self.from == Some(1)
    }

    /// Returns the slots that were marked for reconciliation one by one, rather than as a range.
    pub(super) fn individual(&self) -> impl Iterator<Item = u32> {
        self.slots.iter().copied()
    }

    /// Returns the slot number from which all slots need reconciliation, if such a range is marked.
    pub(super) fn from(&self) -> Option<u32> {
        self.from
    }

    /// Removes and returns the next slot that needs reconciliation, among the slots numbered up to `replicas`.
    pub(super) fn next(&mut self, replicas: u32) -> Option<u32> {
        if let Some(slot) = self.slots.pop_first().filter(|slot| *slot <= replicas) {
            return Some(slot);
        }
        self.slots.clear(); // the remaining slots exceed the replica count
        let slot = self.from.take().filter(|slot| *slot <= replicas)?;
        self.from = Some(slot + 1);
        Some(slot)
    }

    /// Returns whether no slot is left to reconcile.
    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.from.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_queued_twice_for_reconciliation_is_reconciled_once() {
        let mut dirty = ReplicaSlotsToReconcile::default();
        assert!(dirty.is_empty());
        [7, 2, 9, 2].into_iter().for_each(|slot| dirty.add(slot));
        let mut next = |replicas| std::iter::from_fn(|| dirty.next(replicas)).collect::<Vec<_>>();
        assert_eq!((next(8), next(8)), (vec![2, 7], vec![]));
        let mut all = ReplicaSlotsToReconcile::all();
        all.add(2);
        assert_eq!((all.is_all(), all.next(3), all.is_all()), (true, Some(1), false));
        all.add(1);
        all.add(3);
        let rest: Vec<_> = std::iter::from_fn(|| all.next(3)).collect();
        assert_eq!((rest, all.is_empty()), (vec![1, 2, 3], true));
    }
}
