//! The limit on the disk space of a stack: the sizes of its volumes, and the blobs of its images.
//!
//! The kernel enforces only the size of a volume, so a stack with this limit may write to no volume without one.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_oci::image::blobs;
use bulkhead_proto::mount::{SLOT_PLACEHOLDER, unmounted_image_volumes};
use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::{Change, Image, Node, Service, ServiceSpec, Volume, VolumeMount};
use bulkhead_raft::state::{ObjectKey, State};

use super::usage::format_bytes;
use super::{DeployPermissionScope, StackLimitRule, StackLimitViolation, desired_spec, limits_of};
use crate::plan::written;
use crate::volumes::growth::reserved_bytes;

/// Maximum number of replicated volumes of a stack with a disk limit. Small ones could otherwise take all DRBD devices of a node.
const MAX_REPLICATED_VOLUMES: usize = bulkhead_proto::limits::MAX_COPIES_PER_NODE / 4;

/// Returns the disk limit of `stack`. `state` must be unfiltered, here and in the rest of this module.
pub(crate) fn limit_of(state: &State, stack: &str) -> Option<u64> {
    limits_of(state, stack)?.disk_bytes
}

/// Returns the stacks that have a disk limit, and in which `changes` add or grow a volume, or add an image.
pub(crate) fn growing_stacks<'a>(state: &State, changes: &'a [Change]) -> BTreeSet<&'a str> {
    let grows = |new: &&Volume| {
        state
            .by_id::<Volume>(&new.id)
            .is_none_or(|old| bytes_of_all_copies(new) > bytes_of_all_copies(old))
    };
    let of_volumes = written::<Volume>(changes)
        .filter(grows)
        .map(|volume| volume.stack.as_str());
    let new_images = written::<Image>(changes).filter(|image| state.by_id::<Image>(&image.id).is_none());
    let stacks = of_volumes.chain(new_images.map(|image| image.stack.as_str()));
    stacks.filter(|stack| limit_of(state, stack).is_some()).collect()
}

fn bytes_of_all_copies(volume: &Volume) -> u64 {
    let has_two = volume.replicas > 1 || volume.replication.is_some();
    reserved_bytes(volume).saturating_mul(1 + u64::from(has_two))
}

fn count_replicated(state: &State, stack: &str, changes: &[Change]) -> usize {
    let volumes = state.volumes().chain(written::<Volume>(changes));
    let own = volumes.filter(|volume| volume.stack == stack && volume.replaces.is_empty());
    let replicated = own.filter(|volume| volume.replicas > 1 || volume.replication.is_some());
    BTreeSet::from_iter(replicated.map(|volume| &volume.id)).len()
}

fn new_volumes<'a>(state: &State, changes: &'a [Change]) -> Vec<&'a Volume> {
    let is_new = |volume: &&Volume| state.by_id::<Volume>(&volume.id).is_none();
    written::<Volume>(changes).filter(is_new).collect()
}

/// Returns the disk space of `stack` with the objects that `changes` add. A volume counts until its node has deleted it,
/// and a blob counts once.
pub(super) fn used_bytes(state: &State, stack: &str, changes: &[Change]) -> u64 {
    let volumes = state.volumes().chain(written::<Volume>(changes));
    let mut sizes = BTreeMap::new();
    for volume in volumes.filter(|volume| volume.stack == stack) {
        sizes.insert(&volume.id, bytes_of_all_copies(volume));
    }
    let images = state.images().chain(written::<Image>(changes));
    let stored: BTreeMap<_, u64> = images
        .filter(|image| image.stack == stack)
        .flat_map(blobs)
        .collect();
    sizes
        .into_values()
        .chain(stored.into_values())
        .fold(0, u64::saturating_add)
}

/// Returns each disk limit that `changes` violate, with the name of its stack.
pub(crate) fn check(
    state: &State,
    changes: &[Change],
    scope: DeployPermissionScope,
) -> Vec<(String, StackLimitViolation)> {
    let mut violations = Vec::new();
    let mut add = |stack: &str, found: StackLimitViolation| violations.push((stack.to_owned(), found));
    let created = new_volumes(state, changes);
    for volume in &created {
        if volume.size_bytes == 0 && limit_of(state, &volume.stack).is_some() {
            add(&volume.stack, violation("", needs_size(&volume.name)));
        }
    }
    for stack in growing_stacks(state, changes) {
        if count_replicated(state, stack, changes)
            > count_replicated(state, stack, &[]).max(MAX_REPLICATED_VOLUMES)
        {
            let detail = format!(
                "a stack with a disk limit can have at most {MAX_REPLICATED_VOLUMES} replicated volumes"
            );
            add(stack, violation("", detail));
        }
        let used = used_bytes(state, stack, changes);
        if used > used_bytes(state, stack, &[])
            && let Some(found) = total_violation(state, stack, used)
        {
            add(stack, found);
        }
    }
    for service in written::<Service>(changes) {
        let Some(new) = desired_spec(service).filter(|spec| limit_of(state, &spec.stack).is_some()) else {
            continue;
        };
        let old = state.by_id::<Service>(&service.id).and_then(desired_spec);
        if old.is_none_or(|old| new.replicas > old.replicas || task_template(old) != task_template(new))
            && let Some(found) = unlimited_mount(state, &created, new)
        {
            add(&new.stack, found);
        }
    }
    for volume in abandoned_volumes(state, changes) {
        if scope == DeployPermissionScope::Stack && limit_of(state, &volume.stack).is_some() {
            let name = &volume.name;
            let detail = format!("volume {name} would keep its disk space; remove it without --force");
            add(&volume.stack, violation("", detail));
        }
    }
    violations
}

/// Returns the volumes whose records `changes` delete, although their data stays on a node of the cluster.
fn abandoned_volumes<'a>(state: &'a State, changes: &[Change]) -> Vec<&'a Volume> {
    let deleted = changes.iter().filter_map(|change| match change.change.as_ref()? {
        Step::Delete(reference) => state.one::<Volume>(ObjectKey::from_wire(reference)?),
        _ => None,
    });
    deleted
        .filter(|volume| state.by_id::<Node>(&volume.node_id).is_some())
        .collect()
}

/// Returns the violation if `used` bytes exceed the limit of `stack`.
pub(super) fn total_violation(state: &State, stack: &str, used: u64) -> Option<StackLimitViolation> {
    let limit = limit_of(state, stack).filter(|limit| used > *limit)?;
    let (used, limit) = (format_bytes(used, limit), format_bytes(limit, limit));
    let detail =
        format!("its volumes and images, including unused ones, need {used}, and the limit is {limit}");
    Some(violation("", detail))
}

/// Returns the violation if the stack of `spec` has a disk limit, and a task could fill a volume without a size. The
/// volumes in `created` are checked on their own.
pub(super) fn unlimited_mount(
    state: &State,
    created: &[&Volume],
    spec: &ServiceSpec,
) -> Option<StackLimitViolation> {
    limit_of(state, &spec.stack)?;
    let anonymous = |path: &str| {
        format!(
            "{path} is an anonymous volume, which has no size; mount a volume with a size or a tmpfs there"
        )
    };
    let of_mount = |mount: &VolumeMount| {
        if mount.source.is_empty() {
            return Some(anonymous(&mount.path));
        }
        // The scheduler would create a missing volume without a size.
        let is_unlimited = |name: &String| match state.named::<Volume>(name) {
            Some(volume) => volume.size_bytes == 0 && !mount.read_only,
            None => created.iter().all(|volume| volume.name != *name),
        };
        let slots = if mount.source.contains(SLOT_PLACEHOLDER) {
            spec.replicas.max(1)
        } else {
            1
        };
        let mut names = (1..=slots).map(|slot| mount.source.replace(SLOT_PLACEHOLDER, &slot.to_string()));
        names.find(is_unlimited).map(|name| needs_size(&name))
    };
    let of_image = || {
        let platforms = state.by_id::<Image>(&spec.image_id)?.platform_images();
        let configs = platforms.iter().filter_map(|image| image.config.as_ref());
        let mut paths = configs.flat_map(|config| unmounted_image_volumes(spec, &config.volumes));
        paths.next().map(|path| anonymous(&path))
    };
    let detail = spec.volumes.iter().find_map(of_mount).or_else(of_image)?;
    Some(violation(&spec.name, detail))
}

fn needs_size(volume: &str) -> String {
    format!(
        "volume {volume} has no size; set x-size in the stack file, or use `bulkhead volume create --size`"
    )
}

fn violation(service: &str, detail: String) -> StackLimitViolation {
    StackLimitViolation {
        service: service.to_owned(),
        rule: StackLimitRule::Disk,
        sufficient_value: None,
        detail,
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{ImageConfig, ImageLayer, Role, Stack, StackLimits};
    use bulkhead_raft::state::{IntoObject as _, create, delete};

    use super::*;
    use crate::testing::objects::{node, service, state};

    fn volume(id: u8, name: &str, size_bytes: u64) -> Volume {
        Volume {
            id: vec![id; 16],
            name: name.into(),
            stack: "shop".into(),
            node_id: vec![4; 16],
            size_bytes,
            ..Default::default()
        }
    }

    /// Returns an image of the stack that has one layer, and declares the volume `/var/lib/db`.
    fn image(id: u8, layer: u8, size: u64) -> Image {
        Image {
            id: vec![id; 16],
            name: format!("shop//db:{id}"),
            stack: "shop".into(),
            layers: vec![ImageLayer {
                digest: vec![layer; 32],
                size,
                ..Default::default()
            }],
            config: Some(ImageConfig {
                volumes: vec!["/var/lib/db".into()],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    /// Returns a state in which the stack `shop` uses 70 of its 100 bytes.
    fn limited() -> State {
        let stack = Stack {
            id: vec![9; 16],
            name: "shop".into(),
            limits: Some(StackLimits {
                disk_bytes: Some(100),
                ..Default::default()
            }),
            meta: None,
        };
        state([
            node(4, "here", Role::Worker),
            stack.into_object(),
            image(1, 1, 30).into_object(),
            volume(2, "shop_data-1", 40).into_object(),
            volume(3, "shop_old", 0).into_object(),
        ])
    }

    fn is_allowed(change: Change) -> bool {
        check(&limited(), &[change], DeployPermissionScope::Stack).is_empty()
    }

    #[test]
    fn volumes_and_images_of_a_stack_cannot_exceed_its_disk_limit() {
        assert_eq!(used_bytes(&limited(), "shop", &[]), 70);
        assert!(is_allowed(create(volume(5, "shop_new", 30))));
        assert!(!is_allowed(create(volume(5, "shop_new", 31))));
        assert!(!is_allowed(create(volume(5, "shop_new", 0))));
        assert!(is_allowed(create(image(6, 2, 30))));
        assert!(!is_allowed(create(image(6, 2, 31))));
        assert!(
            !is_allowed(delete(&volume(2, "shop_data-1", 40))),
            "the data would stay"
        );
        let sharing = [create(image(6, 1, 30)), create(volume(5, "shop_new", 30))];
        assert!(check(&limited(), &sharing, DeployPermissionScope::Stack).is_empty());
    }

    #[test]
    fn usage_is_rounded_up_to_the_unit_of_its_limit() {
        assert_eq!(format_bytes((200 << 20) + 1, 200 << 20), "201 MiB");
        assert_eq!(format_bytes(1 << 20, 100), "1048576 bytes");
    }

    #[test]
    fn stack_with_a_disk_limit_cannot_write_to_a_volume_without_a_size() {
        for (source, path, read_only, replicas, expected) in [
            ("shop_data-1", "/var/lib/db", false, 2, true),
            ("shop_data-{{.Task.Slot}}", "/var/lib/db", false, 1, true),
            ("shop_data-{{.Task.Slot}}", "/var/lib/db", false, 2, false),
            ("shop_old", "/var/lib/db", true, 1, true),
            ("shop_old", "/var/lib/db", false, 1, false),
            ("shop_missing", "/var/lib/db", true, 1, false),
            ("", "/var/lib/db", false, 1, false),
            ("shop_data-1", "/elsewhere", false, 1, false),
        ] {
            let db = service(7, "shop_db", replicas, |spec| {
                (spec.stack, spec.image_id) = ("shop".into(), vec![1; 16]);
                spec.volumes = vec![VolumeMount {
                    source: source.into(),
                    path: path.into(),
                    read_only,
                    no_copy: false,
                }];
            });
            assert_eq!(
                is_allowed(Step::Create(db).into()),
                expected,
                "{source}:{path} {replicas}"
            );
        }
    }
}
