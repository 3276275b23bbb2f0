//! Limits the share of the replicated state that the deployers of one stack can fill. Every manager keeps the whole state
//! in memory.

use std::collections::BTreeMap;

use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{Change, DesiredState, Image, Object, Service, Task};
use bulkhead_raft::state::{State, StateObject as _, current_spec};
use prost::Message as _;

use super::replica_count;
use crate::ownership::{OWNED_KINDS, owner_stack};

/// Maximum size of all objects of a stack, except for the tasks of its replicas. The terminated tasks that remain after a
/// scale-down count, because the limit on replicas does not bound them.
pub(crate) const MAX_STACK_BYTES: usize = 64 << 20;
/// The number of bytes by which a stack may always grow, even at its size limit. This is needed because
/// marking a service or a volume for removal adds a few bytes to it.
const FREE_GROWTH_BYTES: usize = 256;
/// The size that counts for a volume that the scheduler has yet to create.
const VOLUME_BYTES: usize = 320;
/// The memory that an entry of a list takes beyond its encoded size. An empty argument has only two bytes on the wire.
const LIST_ENTRY_BYTES: usize = 48;

/// Returns a stack whose objects would exceed [`MAX_STACK_BYTES`] because of `changes`, if there is one.
/// `state` must be the unfiltered cluster state.
pub(crate) fn oversized_stack<'a>(state: &'a State, changes: &'a [Change]) -> Option<&'a str> {
    let mut growing = growing_stacks(state, changes).into_iter();
    let oversized = growing.find(|&(stack, bytes)| stored_bytes(state, stack) + bytes > MAX_STACK_BYTES);
    oversized.map(|(stack, _)| stack)
}

/// Returns the bytes that `changes` add to each stack that grows by more than [`FREE_GROWTH_BYTES`].
pub(crate) fn growing_stacks<'a>(state: &'a State, changes: &'a [Change]) -> BTreeMap<&'a str, usize> {
    let mut growth: BTreeMap<&str, usize> = BTreeMap::new();
    for (stack, new) in owned_objects(state, changes) {
        *growth.entry(stack).or_default() += added_bytes(state, new);
    }
    growth.retain(|_, bytes| *bytes > FREE_GROWTH_BYTES);
    growth
}

/// Returns the objects that `changes` create or replace, with their stacks. The cluster's own objects are omitted.
fn owned_objects<'a>(state: &'a State, changes: &'a [Change]) -> Vec<(&'a str, &'a Object)> {
    let mut objects = Vec::new();
    for change in changes {
        if let Some(Step::Create(new) | Step::Replace(new)) = &change.change
            && let Some(stack) = owner(state, new)
        {
            objects.push((stack, new));
        }
    }
    objects
}

fn owner<'a>(state: &'a State, object: &'a Object) -> Option<&'a str> {
    owner_stack(state, object.object.as_ref()?)
}

/// Returns the stored version of `object`.
fn stored<'a>(state: &'a State, object: &Object) -> Option<&'a Object> {
    let key = object.object.as_ref()?.key()?;
    state.get(key).map(|stored| &**stored)
}

/// Returns the bytes by which writing `new` lets its stack grow.
fn added_bytes(state: &State, new: &Object) -> usize {
    let old = stored(state, new);
    let known = old.map(|old| volume_counts(state, old)).unwrap_or_default();
    let added = volume_counts(state, new)
        .into_iter()
        .map(|(source, count)| count.saturating_sub(known.get(source).copied().unwrap_or(0)));
    let volume_bytes = VOLUME_BYTES * added.sum::<usize>();
    // Each scale-up can leave tasks behind, so it is never free.
    let scales_up = replicas(state, new) > old.map_or(0, |old| replicas(state, old));
    let task_bytes = if scales_up { FREE_GROWTH_BYTES + 1 } else { 0 };
    object_bytes(new).saturating_sub(old.map_or(0, object_bytes)) + volume_bytes + task_bytes
}

/// Returns the size of a stack. This reads every object of the cluster that a stack can own.
fn stored_bytes(state: &State, stack: &str) -> usize {
    let objects = OWNED_KINDS
        .into_iter()
        .flat_map(|kind| state.list(kind))
        .map(|stored| &**stored);
    let owned = objects.filter(|&object| owner(state, object) == Some(stack));
    owned
        .map(|object| object_bytes(object) + retained_task_bytes(state, object))
        .sum()
}

/// Returns the size that counts for an object: its encoded size, and the memory of the lists that can have hundreds of
/// entries.
fn object_bytes(object: &Object) -> usize {
    let versions = Service::of(object)
        .into_iter()
        .flat_map(|service| &service.versions);
    let of_specs = versions.filter_map(|version| version.spec.as_ref()).map(|spec| {
        let check = spec.health.as_ref().map_or(0, |health| health.command.len());
        spec.command.len() + spec.arguments.len() + spec.environment.len() + check
    });
    let images = Image::of(object).into_iter().flat_map(Image::platform_images);
    let of_images = images.filter_map(|image| image.config.as_ref()).map(|config| {
        let check = config.health.as_ref().map_or(0, |health| health.command.len());
        config.entrypoint.len() + config.command.len() + config.environment.len() + check
    });
    object.encoded_len() + LIST_ENTRY_BYTES * of_specs.chain(of_images).sum::<usize>()
}

/// Returns the number of replicas of a service, or 0 for any other object.
fn replicas(state: &State, object: &Object) -> u64 {
    let spec = Service::of(object).and_then(current_spec);
    spec.map_or(0, |spec| replica_count(state, spec))
}

/// Returns the size of the terminated tasks that a service keeps beyond its replicas, or 0 for any other object.
fn retained_task_bytes(state: &State, object: &Object) -> usize {
    let Some(service) = Service::of(object) else {
        return 0;
    };
    let tasks = state.users_of::<Task>(service);
    let retained = tasks.filter(|task| !task.is_live() && task.desired() == DesiredState::Remove);
    retained.map(|task| task.encoded_len()).sum()
}

/// Returns how many volumes the scheduler may create for each named mount of a service. No request contains these volumes,
/// so they count when the service is changed.
fn volume_counts<'a>(state: &State, object: &'a Object) -> BTreeMap<&'a str, usize> {
    let spec = Service::of(object).and_then(current_spec);
    let Some(spec) = spec.filter(|spec| !spec.volumes.is_empty()) else {
        return BTreeMap::new();
    };
    let slots = usize::try_from(replica_count(state, spec)).unwrap_or(usize::MAX);
    let sources = spec.volumes.iter().map(|mount| mount.source.as_str());
    let count = |source: &str| {
        if source.contains(SLOT_PLACEHOLDER) {
            slots
        } else {
            1
        }
    };
    let named = sources.filter(|source| !source.is_empty());
    named.map(|source| (source, count(source))).collect()
}
