//! Maps the users and groups of a task to those of the files in a bind mount.
//!
//! | id in the task | id on the host |
//! |---|---|
//! | the id that owns the allowlisted path | the same id |
//! | 0 | `nobody` |
//! | any other id | that id in [`BIND_MOUNT_RANGE`], which no account of the host has |
//!
//! A task can therefore `chown` a file to any of its users, but never to the host's root or to another account of the
//! host. It has only the permissions of "others" on the files of those accounts.
//!
//! Normally an id-mapped mount translates the ids of the task's private range. The file systems of file servers do not support
//! that, so a task that uses one runs with the host ids in the table. See `docs/decisions/0088-file-servers.md`.

use super::*;
use crate::id_range::{BIND_MOUNT_RANGE, IDS_PER_TASK, IMAGE_RANGE};
use crate::sandbox::namespaces::{NOBODY, create_mapping, write_maps};
use crate::sandbox::process::PidfdProcess;
use rustix::fs::{XattrFlags, getxattr, setxattr};
use std::collections::BTreeSet;

/// The extended attribute that records the owner of an allowlisted path as `UID:GID`. A task may change the owner of
/// the path itself, and later tasks must still map the files that the original owner has below it. Only the host's
/// root can read or write `trusted.*` attributes.
const OWNER_ATTRIBUTE: &str = "trusted.bulkhead.owner";

/// The host uid and gid that originally owned a path in the host's allowlist, before any task changed its
/// owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HostPathOwner(pub(super) [u32; 2]);

impl HostPathOwner {
    /// Returns the owner of the allowlisted `path`, which currently belongs to the uid and gid `current`.
    pub(super) fn of(path: &str, current: [u32; 2]) -> Self {
        let recorded = Self::recorded(path).map_or(current, |owner| owner.0);
        Self([0, 1].map(|index| {
            if is_set_by_task(current[index]) {
                recorded[index]
            } else {
                current[index]
            }
        }))
    }

    fn recorded(path: &str) -> Option<Self> {
        let mut value = [0; 32];
        let length = getxattr(path, OWNER_ATTRIBUTE, &mut value[..]).ok()?;
        let (user, group) = str::from_utf8(&value[..length]).ok()?.split_once(':')?;
        Some(Self([user.parse().ok()?, group.parse().ok()?]))
    }

    /// Stores this uid and gid in an extended attribute of the allowlisted `path`, before a task can change
    /// the path's owner.
    pub(super) fn record(self, path: &str) -> io::Result<()> {
        if Self::recorded(path) == Some(self) {
            return Ok(());
        }
        let [user, group] = self.0;
        let value = format!("{user}:{group}");
        match setxattr(path, OWNER_ATTRIBUTE, value.as_bytes(), XattrFlags::empty()) {
            // The file system cannot keep the record. That matters only after a task has changed the path's owner.
            Ok(()) | Err(Errno::NOTSUP | Errno::ROFS) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether this host uid and gid are mapped into bind mounts, so that tasks can write files that
    /// they own.
    pub(super) fn is_mapped(self) -> bool {
        self.0.into_iter().all(|id| is_regular(id) || is_set_by_task(id))
    }

    /// Returns a user namespace for an id-mapped bind mount in a task that runs with `ids`.
    pub(super) fn mapping(self, ids: &HostIds) -> Result<OwnedFd, LauncherError> {
        let [users, groups] = HostIds::of_files(&[self]).maps_to(ids);
        create_mapping([&users, &groups], "create the id mapping for a bind mount")
    }
}

/// The host ids that stand for the users and groups of a task, as those of its processes or of its files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HostIds {
    /// Consecutive ids from this one.
    Range(u32),
    /// The ids in the module's table. The sets hold the uids and the gids that keep their numbers.
    Shared([BTreeSet<u32>; 2]),
}

impl HostIds {
    /// Returns the ids of the files in the bind mounts that have these owners.
    pub(super) fn of_files(owners: &[HostPathOwner]) -> Self {
        // The group of a root-owned path is a system group, such as `shadow`, and is not mapped either.
        Self::Shared([0, 1].map(|kind| {
            let owners = owners.iter().filter(|owner| owner.0[0] != 0);
            owners
                .map(|owner| owner.0[kind])
                .filter(|id| is_regular(*id))
                .collect()
        }))
    }

    /// Returns the host uid and gid of the task's root.
    pub(crate) fn root(&self) -> u32 {
        self.host_id(0, 0)
    }

    /// Maps the ids into the user namespace of a paused child process.
    pub(crate) fn apply(&self, process: &PidfdProcess) -> Result<(), LauncherError> {
        let [users, groups] = Self::Range(0).maps_to(self);
        write_maps(process, [&users, &groups]).step("write the uid and gid maps of the user namespace")
    }

    /// Returns a user namespace for id-mapped mounts of layers and volumes. Returns `None` if their files already
    /// have these ids, as in rootless mode.
    pub(super) fn layer_mapping(&self) -> Result<Option<OwnedFd>, LauncherError> {
        let on_disk = Self::Range(IMAGE_RANGE.base());
        let [users, groups] = on_disk.maps_to(self);
        let mapping = || create_mapping([&users, &groups], "create the id mapping for layers");
        (*self != on_disk).then(mapping).transpose()
    }

    /// Returns the host id for the task's `id`. `kind` is 0 for a uid, and 1 for a gid.
    fn host_id(&self, kind: usize, id: u32) -> u32 {
        match self {
            Self::Range(base) => base + id,
            Self::Shared(_) if id == 0 => NOBODY,
            Self::Shared(kept) if kept[kind].contains(&id) => id,
            Self::Shared(_) => BIND_MOUNT_RANGE.base() + id,
        }
    }

    /// Returns the uid map and the gid map. Each line has one of these ids, the corresponding one of `other`, and a count.
    fn maps_to(&self, other: &Self) -> [String; 2] {
        [0, 1].map(|kind| {
            let mut bounds = BTreeSet::from([0, IDS_PER_TASK]);
            for ids in [self, other] {
                if let Self::Shared(kept) = ids {
                    bounds.insert(1);
                    bounds.extend(kept[kind].iter().flat_map(|id| [*id, id + 1]));
                }
            }
            let extents = bounds.iter().zip(bounds.iter().skip(1));
            let line = |(&first, &end): (&u32, &u32)| {
                let [from, to] = [self, other].map(|ids| ids.host_id(kind, first));
                format!("{from} {to} {}\n", end - first)
            };
            extents.map(line).collect()
        })
    }
}

/// Returns whether a host uid or gid can keep its number inside a task. This excludes root, `nobody` and all
/// higher ids.
fn is_regular(id: u32) -> bool {
    (1..NOBODY).contains(&id)
}

/// Returns whether a host uid or gid is in the range that files in a bind mount get when a task changes their
/// owner.
fn is_set_by_task(id: u32) -> bool {
    let range = BIND_MOUNT_RANGE.base();
    id == NOBODY || (range + 1..range + IDS_PER_TASK).contains(&id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the uid or gid on disk that the id map `map` assigns to the task's `id`.
    fn on_disk(map: &str, id: u32) -> Option<u32> {
        map.lines().find_map(|line| {
            let numbers: Vec<u32> = line
                .split(' ')
                .map(|number| number.parse().expect("a number"))
                .collect();
            let offset = id.checked_sub(numbers[1]).filter(|offset| *offset < numbers[2])?;
            Some(numbers[0] + offset)
        })
    }

    #[test]
    fn bind_mount_uid_mapping_never_maps_a_task_user_to_another_host_account() {
        let range = BIND_MOUNT_RANGE.base();
        for (owner, unchanged) in [
            ([1000, 1000], Some(1000)),
            ([1, 1], Some(1)),
            ([65_533, 65_533], Some(65_533)),
            ([0, 42], None),
            ([range + 999, NOBODY], None),
        ] {
            for map in HostIds::of_files(&[HostPathOwner(owner)]).maps_to(&HostIds::Range(0)) {
                assert_eq!(on_disk(&map, 0), Some(NOBODY));
                for id in [1, 2, 42, 999, 1000, 1001, 65_533, NOBODY] {
                    let expected = if unchanged == Some(id) { id } else { range + id };
                    assert_eq!(on_disk(&map, id), Some(expected), "{owner:?} {id}");
                }
            }
        }
    }

    #[test]
    fn task_with_file_servers_has_only_their_owners_and_no_other_host_account() {
        let owners = [[1000, 100], [33, 0], [0, 42], [NOBODY, 70_000]].map(HostPathOwner);
        let maps = HostIds::of_files(&owners).maps_to(&HostIds::Range(0));
        for (map, kept) in maps.iter().zip([&[33, 1000][..], &[100]]) {
            assert_eq!(
                (on_disk(map, 0), on_disk(map, IDS_PER_TASK)),
                (Some(NOBODY), None)
            );
            for id in (1..1_100).chain([NOBODY]) {
                let expected = if kept.contains(&id) {
                    id
                } else {
                    BIND_MOUNT_RANGE.base() + id
                };
                assert_eq!(on_disk(map, id), Some(expected));
            }
        }
    }
}
