//! Limits the share of the replicated state that the deployers of one stack can fill, and that all stacks can fill
//! together. Every manager keeps the whole state in memory, and a new manager must receive it in one snapshot.

use std::collections::BTreeMap;

use bulkhead_proto::Code;
use bulkhead_proto::mount::SLOT_PLACEHOLDER;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{Change, DesiredState, Image, Object, Service, Task};
use bulkhead_raft::state::{State, StateObject as _, current_spec};
use bulkhead_raft::transport::MAX_SNAPSHOT_BYTES;
use prost::Message as _;
use tonic::Status;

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

/// The size of the cluster's state up to which every stack may grow.
const LARGE_STACK_QUOTA_BYTES: usize = MAX_SNAPSHOT_BYTES / 8 * 4;
/// The same for a stack of at most [`SMALL_STACK_BYTES`].
const SMALL_STACK_QUOTA_BYTES: usize = MAX_SNAPSHOT_BYTES / 8 * 5;
/// The same for the requests of administrators. The rest of a snapshot is for what is never rejected: tasks, the cluster's
/// own objects, the audit log, and the requests that were admitted concurrently.
const ADMIN_QUOTA_BYTES: usize = MAX_SNAPSHOT_BYTES / 8 * 6;
/// Maximum size of a stack that may grow after the large ones have used up their quota.
const SMALL_STACK_BYTES: usize = 4 << 20;

/// Checks that `changes` let no stack grow beyond the quota of the cluster's state, which has `used_bytes`. Removals and
/// changes to the cluster's own objects always pass. `state` must be the unfiltered cluster state.
pub(crate) fn check_quota(
    state: &State,
    used_bytes: usize,
    access: &UserAccess,
    changes: &[Change],
) -> Result<(), Status> {
    if used_bytes < LARGE_STACK_QUOTA_BYTES {
        return Ok(());
    }
    let mut growth: BTreeMap<&str, usize> = BTreeMap::new();
    for (stack, new) in owned_objects(state, changes) {
        // The allowance is for each object, because one request can mark hundreds of services for removal.
        let bytes = added_bytes(state, new);
        if bytes > FREE_GROWTH_BYTES || stored(state, new).is_none() {
            *growth.entry(stack).or_default() += bytes;
        }
    }
    for (stack, bytes) in growth {
        let (quota, applies_to) = if access.allows(Permission::Admin, "") {
            (ADMIN_QUOTA_BYTES, "administrators")
        } else if stored_bytes(state, stack) + bytes <= SMALL_STACK_BYTES {
            (SMALL_STACK_QUOTA_BYTES, "small stacks")
        } else {
            (LARGE_STACK_QUOTA_BYTES, "large stacks")
        };
        if used_bytes >= quota {
            return Err(Code::OverLimit.to_status(
                format!(
                    "the request would add to the cluster's state, which has reached the quota of {} MiB for {applies_to}",
                    quota >> 20
                ),
                "remove the configs, secrets, services and images that are no longer needed, in any stack",
            ));
        }
    }
    Ok(())
}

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
    let specs = Service::of(object).into_iter().flat_map(Service::retained_specs);
    let of_specs = specs.map(|spec| {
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

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Config, RoleBinding, ServiceSpec, StackRevision, User, UserRole};
    use bulkhead_raft::state::{create, delete, replace};

    use super::*;

    fn config(id: u8, stack: &str, bytes: usize) -> Config {
        Config {
            id: vec![id; 16],
            name: format!("{stack}_c{id}"),
            stack: stack.into(),
            value: vec![0; bytes],
            ..Default::default()
        }
    }

    #[test]
    fn list_entries_in_the_specs_of_revisions_count() {
        let spec = ServiceSpec {
            arguments: vec![String::new(); 100],
            ..Default::default()
        };
        let change = create(Service {
            revisions: vec![StackRevision {
                spec: Some(spec.clone()),
                previous: Some(spec),
                ..Default::default()
            }],
            ..Default::default()
        });
        let Some(Step::Create(object)) = &change.change else {
            panic!("not a creation");
        };
        assert_eq!(
            object_bytes(object),
            object.encoded_len() + 200 * LIST_ENTRY_BYTES
        );
    }

    #[test]
    fn full_cluster_stops_large_stacks_first_and_administrators_last_but_never_a_cleanup() {
        let state = crate::testing::state([create(config(1, "large", SMALL_STACK_BYTES))]);
        let deployer = UserAccess::new("ci", &[RoleBinding::new(UserRole::Deployer, "")]);
        let admin = UserAccess::admin("root");
        for (used, expected) in [
            (LARGE_STACK_QUOTA_BYTES - 1, [true, true, true]),
            (LARGE_STACK_QUOTA_BYTES, [false, true, true]),
            (SMALL_STACK_QUOTA_BYTES, [false, false, true]),
            (ADMIN_QUOTA_BYTES, [false, false, false]),
        ] {
            let allows =
                |access: &UserAccess, change: Change| check_quota(&state, used, access, &[change]).is_ok();
            let requests = [(&deployer, "large"), (&deployer, "small"), (&admin, "large")];
            let allowed = requests.map(|(access, stack)| allows(access, create(config(2, stack, 1))));
            assert_eq!(allowed, expected, "{used}");

            assert!(allows(&deployer, delete(&config(1, "large", 0))));
            assert!(allows(
                &deployer,
                replace(config(1, "large", SMALL_STACK_BYTES + 8))
            ));
            assert!(allows(&admin, create(User::default())));
        }
    }
}
