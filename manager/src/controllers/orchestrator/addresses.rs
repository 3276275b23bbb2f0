//! Allocates the virtual addresses of services and their slots. See `docs/decisions/0069-addresses-are-leased.md`.
//!
//! Each service name has an [`AddressLease`], and no address is in two leases. An address is *retired* when its service
//! is removed or scaled down. It stays in the lease, because a client may have cached it, and the service or slot has it
//! again if it returns. A stack's own addresses pay for its churn, so it can neither use up the range nor make another
//! stack lose an address.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem;

use bulkhead_proto::TaskId;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::slot::{ADDRESS_COUNT, ReplicaSlotKey};
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{AddressLease, Change, Service, ServiceSpec, Task};
use bulkhead_raft::state::{State, StateObject as _, current_spec};
use sha2::{Digest as _, Sha256};

use crate::controllers::scheduler::SchedulerCache;
use crate::plan::{AtomicChangeSet, ControllerPlan};
use crate::queries::feature_version;
use crate::stack_limits::replica_count;

/// Maximum number of addresses that a stack has in addition to one for each replica, which its limits bound. They are those
/// of its services, of the slots that are still stopping, and the retired ones.
const MAX_STACK_SPARE_ADDRESSES: usize = 8_192;
/// Maximum number of a stack's retired addresses. The oldest ones are freed first.
const MAX_STACK_RETIRED_ADDRESSES: usize = 4_096;
/// Maximum number of retired addresses of all stacks: a quarter of the range.
const MAX_RETIRED_ADDRESSES: usize = 1 << 17;

/// Returns whether `service` waits for [`plan`] to give it addresses.
pub(crate) fn is_waiting(cache: &SchedulerCache, service: &Service) -> bool {
    let state = cache.state();
    let Some(spec) = current_spec(service).filter(|_| is_enabled(state)) else {
        return false;
    };
    let needed = AddressDemand::of(cache, service, spec).addresses;
    let lease = state.named::<AddressLease>(&spec.name);
    lease.is_none_or(|lease| lease.retired_index != 0 || lease.offsets.len() < needed)
}

/// Returns whether `step` must wait for [`plan`], because it creates a task in a slot that has no address yet.
pub(crate) fn is_premature(state: &State, step: &AtomicChangeSet) -> bool {
    let creates_unleased_task = |change: &Change| {
        matches!(&change.change, Some(Step::Create(object))
            if Task::of(object).and_then(key_of).is_some_and(|key| !key.is_leased()))
    };
    is_enabled(state) && step.changes.iter().any(creates_unleased_task)
}

/// Plans the changes to all leases. An address that the plan frees is allocated again only by a later plan.
pub(crate) fn plan(cache: &SchedulerCache, now_ms: i64) -> ControllerPlan {
    if !is_enabled(cache.state()) {
        return ControllerPlan::default();
    }
    let mut drafts = LeaseDraft::all(cache);
    free_retired(cache.state(), &mut drafts);
    allocate(cache, &mut drafts, now_ms);
    drafts.into_iter().filter_map(LeaseDraft::into_step).collect()
}

fn is_enabled(state: &State) -> bool {
    GatedFeature::AddressLeases.is_enabled(feature_version(state))
}

fn key_of(task: &Task) -> Option<ReplicaSlotKey> {
    TaskId::try_from(&task.id[..]).ok().map(ReplicaSlotKey::of_task)
}

/// What a service needs. A service that no longer exists needs nothing.
#[derive(Clone, Copy, Default)]
struct AddressDemand {
    /// The replicas that count toward the limits of the service's stack.
    replicas: usize,
    /// The length of a sufficient lease: the service's own address, and one for each slot up to the last that is in use.
    addresses: usize,
}

impl AddressDemand {
    fn of(cache: &SchedulerCache, service: &Service, spec: &ServiceSpec) -> Self {
        let replicas = if service.removing {
            0
        } else {
            u32::try_from(replica_count(cache.state(), spec)).unwrap_or(u32::MAX)
        };
        let mut surplus = cache.tasks_of(service, replicas..=u32::MAX);
        let last_slot = if spec.global {
            // A new node gets the lowest slot without any task.
            surplus.next_back().map(|task| task.slot.saturating_add(1))
        } else {
            // A one-off task may have the address of slot 1.
            surplus
                .rfind(|task| task.is_live())
                .map(|task| if task.is_one_off() { 1 } else { task.slot })
        };
        Self {
            replicas: replicas as usize,
            addresses: last_slot.unwrap_or(replicas) as usize + 1,
        }
    }
}

/// The next version of a lease. It is deleted if it has no address.
struct LeaseDraft<'a> {
    service: Option<&'a Service>,
    demand: AddressDemand,
    stored: Option<&'a AddressLease>,
    lease: AddressLease,
}

impl<'a> LeaseDraft<'a> {
    /// Returns a draft for each service, and for each lease whose service was removed.
    fn all(cache: &'a SchedulerCache) -> Vec<Self> {
        let state = cache.state();
        let leases = state.all::<AddressLease>();
        let mut leases: BTreeMap<&str, &AddressLease> =
            leases.map(|lease| (&*lease.service, lease)).collect();
        let mut drafts = Vec::new();
        for service in state.services() {
            let Some(spec) = current_spec(service) else {
                continue;
            };
            let stored = leases.remove(&*spec.name);
            let mut lease = stored.cloned().unwrap_or_else(|| empty_lease(&spec.name));
            lease.stack.clone_from(&spec.stack);
            lease.retired_index = 0;
            drafts.push(Self {
                service: Some(service),
                demand: AddressDemand::of(cache, service, spec),
                stored,
                lease,
            });
        }
        for stored in leases.into_values() {
            let mut lease = stored.clone();
            if lease.retired_index == 0 {
                lease.retired_index = state.index();
            }
            drafts.push(Self {
                service: None,
                demand: AddressDemand::default(),
                stored: Some(stored),
                lease,
            });
        }
        drafts
    }

    /// Returns the number of addresses that the lease lacks.
    fn shortfall(&self) -> usize {
        self.demand.addresses.saturating_sub(self.lease.offsets.len())
    }

    fn into_step(self) -> Option<AtomicChangeSet> {
        let mut step = match self.stored {
            Some(stored) if *stored == self.lease => return None,
            Some(stored) if self.lease.offsets.is_empty() => AtomicChangeSet::deleting(stored),
            Some(stored) => AtomicChangeSet::replacing(stored, self.lease),
            None if self.lease.offsets.is_empty() => return None,
            None => {
                let mut step = AtomicChangeSet::default();
                step.create(self.lease);
                return Some(step);
            }
        };
        // The service may have been scaled up into the addresses that this step frees.
        if let Some(service) = self.service {
            step.unless_changed(service);
        }
        Some(step)
    }
}

fn empty_lease(service: &str) -> AddressLease {
    let digest = Sha256::new_with_prefix(b"bulkhead address lease 1\0").chain_update(service);
    AddressLease {
        id: digest.finalize()[..16].to_vec(),
        service: service.to_owned(),
        ..Default::default()
    }
}

/// Frees the addresses of a removed service once every task that can have cached them has ended, and the oldest retired
/// addresses beyond the limits.
fn free_retired(state: &State, drafts: &mut [LeaseDraft<'_>]) {
    let live = state.tasks().filter(|task| task.is_live());
    let created = live.map(|task| task.meta().map_or(0, |meta| meta.created_index));
    let has_removed_service = drafts.iter().any(|draft| draft.service.is_none());
    let oldest_task = if has_removed_service { created.min() } else { None };

    drafts.sort_by_key(|draft| Reverse(draft.service.map_or(draft.lease.retired_index, Service::version)));
    let mut room = MAX_RETIRED_ADDRESSES;
    let mut rooms: BTreeMap<String, usize> = BTreeMap::new();
    for draft in drafts {
        let lease = &mut draft.lease;
        let may_be_cached =
            draft.service.is_some() || oldest_task.is_some_and(|created| created <= lease.retired_index);
        let retired = lease.offsets.len().saturating_sub(draft.demand.addresses);
        let stack_room = rooms
            .entry(lease.stack.clone())
            .or_insert(MAX_STACK_RETIRED_ADDRESSES);
        let kept = if may_be_cached {
            retired.min(*stack_room).min(room)
        } else {
            0
        };
        *stack_room -= kept;
        room -= kept;
        lease.offsets.truncate(draft.demand.addresses + kept);
    }
}

/// Extends the leases that lack addresses.
///
/// A slot whose tasks were created at feature version 1 keeps their address. If the slots of two services have the same
/// one, the older service keeps it.
fn allocate(cache: &SchedulerCache, drafts: &mut [LeaseDraft<'_>], now_ms: i64) {
    let mut pool = AddressPool::new(cache.state(), now_ms);
    let mut adoptions = Vec::new();
    for draft in admit(drafts, pool.free_count()) {
        let first_slot = u32::try_from(draft.lease.offsets.len().max(1)).unwrap_or(u32::MAX);
        let last_slot = u32::try_from(draft.demand.addresses - 1).unwrap_or(u32::MAX);
        let service = draft.service.filter(|_| first_slot <= last_slot).into_iter();
        let mut adopted: BTreeMap<usize, u32> = BTreeMap::new();
        let mut has_collision = false;
        for task in service.flat_map(|service| cache.tasks_of(service, first_slot..=last_slot)) {
            match key_of(task).map(ReplicaSlotKey::offset) {
                _ if adopted.contains_key(&(task.slot as usize)) => {}
                Some(offset) if pool.take(offset) => {
                    adopted.insert(task.slot as usize, offset);
                }
                Some(_) | None => has_collision |= task.is_live(),
            }
        }
        if has_collision {
            tracing::warn!(
                service = draft.lease.service.as_str(),
                "a task has the address of another service's replica; run `bulkhead service restart` for this service"
            );
        }
        adoptions.push((draft, adopted));
    }
    for (draft, adopted) in adoptions {
        let slots = draft.lease.offsets.len()..draft.demand.addresses;
        let offsets = slots.map(|slot| adopted.get(&slot).copied().unwrap_or_else(|| pool.take_next()));
        draft.lease.offsets.extend(offsets);
    }
}

/// Returns the drafts that lack addresses and may have them, the oldest service first. Only users who may deploy to the
/// whole cluster create services outside of a stack, so those have no limit but the `free` addresses.
fn admit<'d, 'a>(drafts: &'d mut [LeaseDraft<'a>], mut free: usize) -> Vec<&'d mut LeaseDraft<'a>> {
    // For each stack, the number of its addresses and its limit.
    let mut stacks: BTreeMap<String, (usize, usize)> = BTreeMap::new();
    for draft in &*drafts {
        let stack = stacks.entry(draft.lease.stack.clone());
        let (held, limit) = stack.or_insert((0, MAX_STACK_SPARE_ADDRESSES));
        *held += draft.lease.offsets.len();
        *limit += draft.demand.replicas;
    }
    let mut waiting: Vec<_> = drafts.iter_mut().filter(|draft| draft.shortfall() > 0).collect();
    waiting.sort_by_key(|draft| {
        draft
            .service
            .and_then(Service::meta)
            .map(|meta| meta.created_index)
    });
    let mut denied = None;
    waiting.retain(|draft| {
        let (held, limit) = stacks.entry(draft.lease.stack.clone()).or_default();
        let wanted = draft.shortfall();
        let fits = wanted <= free && (draft.lease.stack.is_empty() || *held + wanted <= *limit);
        if fits {
            *held += wanted;
            free -= wanted;
        } else if denied.is_none() {
            denied = Some(draft.lease.service.clone());
        }
        fits
    });
    if let Some(service) = denied {
        tracing::warn!(
            service = service.as_str(),
            "the service cannot start new replicas, because its stack or the cluster has no virtual address left; remove \
             services, or wait until their tasks have stopped"
        );
    }
    waiting
}

/// The addresses of the range, by their offsets.
struct AddressPool {
    is_taken: Vec<bool>,
    taken_count: usize,
    next: u32,
}

impl AddressPool {
    /// Reads the stored leases. The search for free addresses starts at a position that moves with the time, so that it does
    /// not prefer the addresses that were just freed, or those that a restored backup does not know.
    fn new(state: &State, now_ms: i64) -> Self {
        let mut pool = Self {
            is_taken: vec![false; ADDRESS_COUNT as usize],
            taken_count: 0,
            next: u32::try_from(now_ms.rem_euclid(ADDRESS_COUNT.into())).unwrap_or(0),
        };
        for offset in state.all::<AddressLease>().flat_map(|lease| &lease.offsets) {
            pool.take(*offset);
        }
        pool
    }

    fn free_count(&self) -> usize {
        self.is_taken.len() - self.taken_count
    }

    /// Takes an address, and returns whether it was free.
    fn take(&mut self, offset: u32) -> bool {
        let is_taken = self.is_taken.get_mut(offset as usize);
        let was_free = is_taken.is_some_and(|is_taken| !mem::replace(is_taken, true));
        self.taken_count += usize::from(was_free);
        was_free
    }

    /// Takes the next free address.
    fn take_next(&mut self) -> u32 {
        let mut offsets = (self.next..ADDRESS_COUNT).chain(0..self.next);
        let offset = offsets.find(|offset| self.take(*offset));
        self.next = offset.expect("no more addresses were admitted than are free");
        self.next
    }
}

#[cfg(test)]
mod tests;
