//! Maps the users and groups of a task to those of the files in a bind mount.
//!
//! | id in the task | id on the host |
//! |---|---|
//! | the id that owns the allowlisted path | the same id |
//! | 0 | `nobody` |
//! | any other id | that id in [`BIND_MOUNT_RANGE`], which no account or process of the host has |
//!
//! A task can therefore `chown` a file to any of its users, but never to the host's root or to another account of the
//! host. It has only the permissions of "others" on the files of those accounts.

use super::*;
use crate::id_range::{BIND_MOUNT_RANGE, IDS_PER_TASK};
use crate::sandbox::namespaces::{NOBODY, create_mapping};
use rustix::fs::{XattrFlags, getxattr, setxattr};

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

    /// Returns a user namespace for an id-mapped bind mount. `base` is the host id that the task's id 0 maps to.
    pub(super) fn mapping(self, base: u32) -> Result<OwnedFd, LauncherError> {
        let [users, groups] = self.id_maps(base);
        create_mapping([&users, &groups], "create the id mapping for a bind mount")
    }

    /// Returns the uid map and the gid map. Each line has an id on disk, the id of the task's process, and a count.
    fn id_maps(self, base: u32) -> [String; 2] {
        // The group of a root-owned path is a system group, such as `shadow`, and is not mapped either.
        let is_system = self.0[0] == 0;
        let range = BIND_MOUNT_RANGE.base();
        self.0.map(|owner| {
            let mut extents = vec![(NOBODY, 0, 1)];
            if is_regular(owner) && !is_system {
                let next = owner + 1;
                extents.extend([
                    (range + 1, 1, owner - 1),
                    (owner, owner, 1),
                    (range + next, next, IDS_PER_TASK - next),
                ]);
            } else {
                extents.push((range + 1, 1, IDS_PER_TASK - 1));
            }
            extents
                .into_iter()
                .filter(|(_, _, count)| *count > 0)
                .map(|(on_disk, in_task, count)| format!("{on_disk} {} {count}\n", base + in_task))
                .collect()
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
            for map in HostPathOwner(owner).id_maps(0) {
                assert_eq!(on_disk(&map, 0), Some(NOBODY));
                for id in [1, 2, 42, 999, 1000, 1001, 65_533, NOBODY] {
                    let expected = if unchanged == Some(id) { id } else { range + id };
                    assert_eq!(on_disk(&map, id), Some(expected), "{owner:?} {id}");
                }
            }
        }
    }
}
