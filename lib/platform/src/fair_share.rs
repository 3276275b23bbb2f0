//! Divides a resource with one total between owners, such as users, stacks or workers.
//!
//! [`SharedBudget`] is for a resource that cannot be taken back from its holder, and [`interleave`] and [`fair_limit`] are
//! for a table whose entries can be dropped.
//! Connections can be closed, and have [their own limiter](crate::net::limiter).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::sync::lock;

/// A quarter of a budget is a reserve for the owners that hold little.
const RESERVE_DIVISOR: usize = 4;
/// The number of owners between which the reserve is divided.
const RESERVE_SHARES: usize = 32;

/// The amount of a budget that each owner holds.
///
/// An owner may hold as much as it leaves free outside the reserve, so its limit falls as others take their part
/// (Choudhury and Hahne, "Dynamic Queue Length Thresholds", 1998). It may always hold one share of the reserve.
#[derive(Debug)]
struct ShareLedger {
    total: usize,
    /// The amount that each owner may hold even beyond the total.
    minimum: usize,
    used: usize,
    held: BTreeMap<String, usize>,
}

impl ShareLedger {
    fn new(total: usize) -> Self {
        Self {
            total,
            minimum: 0,
            used: 0,
            held: BTreeMap::new(),
        }
    }

    fn reserve(&self) -> usize {
        self.total / RESERVE_DIVISOR
    }

    /// Returns the amount that an owner gets however much the others hold, unless they are very many.
    fn guaranteed(&self) -> usize {
        (self.reserve() / RESERVE_SHARES).max(1)
    }

    fn held_by(&self, owner: &str) -> usize {
        self.held.get(owner).copied().unwrap_or(0)
    }

    /// Adds `amount` to what `owner` holds. Returns `false`, and changes nothing, if that exceeds its share.
    fn try_take(&mut self, owner: &str, amount: usize) -> bool {
        let free = self.total.saturating_sub(self.used);
        let limit = free.saturating_sub(self.reserve()).max(self.guaranteed());
        let wanted = self.held_by(owner).saturating_add(amount);
        let is_allowed = amount == 0 || wanted <= self.minimum || (amount <= free && wanted <= limit);
        if is_allowed && amount > 0 {
            self.used += amount;
            self.held.insert(owner.to_owned(), wanted);
        }
        is_allowed
    }

    /// Returns an amount that `owner` has taken.
    fn release(&mut self, owner: &str, amount: usize) {
        let Some(held) = self.held.get_mut(owner) else {
            return;
        };
        *held -= amount;
        self.used -= amount;
        if *held == 0 {
            self.held.remove(owner);
        }
    }
}

/// An amount of a resource that several owners use. Clones share the budget.
///
/// All owners together never exceed the total. One owner alone gets three eighths of it in small steps, and less while
/// others use it. Each of up to 32 owners gets at least 1/128 of the total, whatever the others do.
#[derive(Debug, Clone)]
pub struct SharedBudget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    ledger: Mutex<ShareLedger>,
    released: Notify,
}

impl SharedBudget {
    /// Creates a budget of `total` units.
    pub fn new(total: usize) -> Self {
        Self::with_minimum(total, 0)
    }

    /// Creates a budget in which each owner gets `minimum` units, even if all owners together then exceed `total`. Use this
    /// if thousands of owners must not fail, and an attacker cannot add owners.
    pub fn with_minimum(total: usize, minimum: usize) -> Self {
        let ledger = ShareLedger {
            minimum,
            ..ShareLedger::new(total)
        };
        Self(Arc::new(BudgetState {
            ledger: Mutex::new(ledger),
            released: Notify::new(),
        }))
    }

    /// Returns a lease for `owner` that holds nothing yet.
    pub fn empty_lease(&self, owner: &str) -> BudgetLease {
        BudgetLease {
            budget: self.clone(),
            owner: owner.to_owned(),
            amount: 0,
        }
    }

    /// Takes one unit, or returns `None` if `owner` has used up its share.
    pub fn try_acquire(&self, owner: &str) -> Option<BudgetLease> {
        let mut lease = self.empty_lease(owner);
        lease.try_grow_to(1).then_some(lease)
    }

    /// Takes one unit, and waits while `owner` has used up its share.
    pub async fn acquire(&self, owner: &str) -> BudgetLease {
        loop {
            // This future sees every release from its creation on, so none is missed.
            let released = self.0.released.notified();
            if let Some(lease) = self.try_acquire(owner) {
                return lease;
            }
            released.await;
        }
    }

    /// Returns whether no owner holds anything.
    pub fn is_unused(&self) -> bool {
        lock(&self.0.ledger).used == 0
    }
}

/// The part of a [`SharedBudget`] that an owner holds until this value is dropped.
#[derive(Debug)]
pub struct BudgetLease {
    budget: SharedBudget,
    owner: String,
    amount: usize,
}

impl BudgetLease {
    /// Increases the lease to `amount`, unless it is larger already. Returns `false` if that exceeds the owner's share.
    #[must_use]
    pub fn try_grow_to(&mut self, amount: usize) -> bool {
        if amount <= self.amount {
            return true;
        }
        let is_allowed = lock(&self.budget.0.ledger).try_take(&self.owner, amount - self.amount);
        if is_allowed {
            self.amount = amount;
        }
        is_allowed
    }
}

impl Drop for BudgetLease {
    fn drop(&mut self) {
        if self.amount > 0 {
            lock(&self.budget.0.ledger).release(&self.owner, self.amount);
            self.budget.0.released.notify_waiters();
        }
    }
}

/// Returns whether an owner that holds `held` of the `used` units of `total` may take another. This is for callers that count
/// the units themselves.
///
/// The rule is that of [`SharedBudget`], but an owner may hold four times as much as it leaves free. One owner alone then gets
/// three fifths of the total, for a resource of which an ordinary owner may need half. However small the total is, its last unit is reserved.
pub fn may_take_another(total: usize, used: usize, held: usize) -> bool {
    let (ledger, free) = (ShareLedger::new(total), total.saturating_sub(used));
    let limit = free.saturating_sub(ledger.reserve().max(1)).saturating_mul(4);
    free > 0 && held < limit.max(ledger.guaranteed())
}

/// Returns the highest limit for each owner under which their `demands` together fit in `total`, or `usize::MAX` if they fit
/// anyway. An owner that demands at most an equal share is never cut (max-min fairness).
pub fn fair_limit(total: usize, demands: impl IntoIterator<Item = usize>) -> usize {
    let mut demands = Vec::from_iter(demands);
    demands.sort_unstable();
    let mut free = total;
    for (served, &demand) in demands.iter().enumerate() {
        let equal_share = free / (demands.len() - served);
        if demand > equal_share {
            return equal_share;
        }
        free -= demand;
    }
    usize::MAX
}

/// Reorders `items` so that their owners take turns: first each owner's first item, then each owner's second, and so on.
///
/// Truncating the result drops the last items of the owners that have the most. To divide between groups of owners first,
/// interleave the result again by group.
pub fn interleave<T, K: Ord>(items: Vec<T>, owner: impl Fn(&T) -> K) -> Vec<T> {
    let mut counts = BTreeMap::<K, usize>::new();
    let mut ranked = Vec::with_capacity(items.len());
    for item in items {
        let count = counts.entry(owner(&item)).or_default();
        *count += 1;
        ranked.push((*count, item));
    }
    ranked.sort_by_key(|(turn, _)| *turn);
    ranked.into_iter().map(|(_, item)| item).collect()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn counted_units_stay_within_the_total_and_leave_some_for_each_further_owner() {
        let (mut used, mut shares) = (0, Vec::new());
        for _ in 0..50 {
            let held = (0..)
                .take_while(|&held| may_take_another(2_000, used + held, held))
                .count();
            used += held;
            shares.push(held);
        }
        assert_eq!((shares[0], used), (1_200, 2_000));
        assert!(shares[..32].iter().all(|&held| held >= 15), "{shares:?}");
    }

    #[test]
    fn fair_limit_cuts_only_the_largest_demands_and_only_if_the_total_is_exceeded() {
        assert_eq!(fair_limit(100, [90, 10]), usize::MAX);
        assert_eq!(fair_limit(100, [500, 10]), 90);
        assert_eq!(fair_limit(100, [500, 10, 60]), 45);
    }

    #[test]
    fn owner_that_has_used_up_its_share_waits_for_a_release_and_does_not_delay_another() {
        let budget = SharedBudget::new(64);
        let mut leases = Vec::from_iter(std::iter::from_fn(|| budget.try_acquire("greedy")));
        assert_eq!(leases.len(), 24);
        let mut waiting = Box::pin(budget.acquire("greedy"));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(budget.acquire("other").now_or_never().is_some());
        leases.clear();
        assert!(waiting.now_or_never().is_some());
        assert!(budget.is_unused());
    }

    #[test]
    fn each_owner_gets_the_minimum_of_a_used_up_budget_and_no_more() {
        let budget = SharedBudget::with_minimum(64, 4);
        let mut leases = Vec::from_iter((0..100_u32).map(|number| budget.empty_lease(&number.to_string())));
        assert!(leases.iter_mut().all(|lease| lease.try_grow_to(4)));
        assert!(!leases.iter_mut().any(|lease| lease.try_grow_to(5)));
    }

    proptest! {
        #[test]
        fn owners_never_exceed_the_total_and_cannot_take_the_guaranteed_share_of_another(
            total in 128..10_000_usize,
            steps in prop::collection::vec((0..RESERVE_SHARES, 0..14_u32, 0..8_u8), 0..400),
        ) {
            let mut ledger = ShareLedger::new(total);
            let mut taken: Vec<(String, usize)> = Vec::new();
            for (number, magnitude, action) in steps {
                let (owner, amount) = (number.to_string(), 1_usize << magnitude);
                let is_guaranteed = ledger.held_by(&owner) + amount <= ledger.guaranteed();
                if action == 0 && !taken.is_empty() {
                    let (owner, amount) = taken.swap_remove(number % taken.len());
                    ledger.release(&owner, amount);
                } else if ledger.try_take(&owner, amount) {
                    taken.push((owner, amount));
                } else {
                    prop_assert!(!is_guaranteed);
                }
                prop_assert_eq!(ledger.used, taken.iter().map(|(_, amount)| amount).sum::<usize>());
                prop_assert!(ledger.used <= total);
                // What is free is enough to bring every owner up to its guaranteed share.
                let shortfall = |held: &usize| ledger.guaranteed().saturating_sub(*held);
                let absent = (RESERVE_SHARES - ledger.held.len()) * ledger.guaranteed();
                prop_assert!(ledger.held.values().map(shortfall).sum::<usize>() + absent <= total - ledger.used);
            }
            for (owner, amount) in taken {
                ledger.release(&owner, amount);
            }
            prop_assert!(ledger.used == 0 && ledger.held.is_empty());
        }

        #[test]
        fn truncated_table_keeps_the_first_items_of_each_owner_up_to_an_equal_share(
            owners in prop::collection::vec(prop_oneof![5 => Just(0_usize), 1 => 1..4_usize], 0..200),
            capacity in 0..100_usize,
        ) {
            let items: Vec<(usize, usize)> = owners.into_iter().enumerate().collect();
            let mut kept = interleave(items.clone(), |&(_, owner)| owner);
            kept.truncate(capacity);
            prop_assert_eq!(kept.len(), capacity.min(items.len()));
            for owner in 0..4 {
                let own = |list: &[(usize, usize)]| Vec::from_iter(list.iter().copied().filter(|item| item.1 == owner));
                let (all, retained) = (own(&items), own(&kept));
                prop_assert!(all.starts_with(&retained));
                prop_assert!(retained.len() >= all.len().min(capacity / 4));
            }
        }
    }
}
