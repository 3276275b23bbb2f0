//! The list of valid mesh identities, with which proxies detect revoked certificates.
//!
//! The list names the tasks and workers that are valid at one commit index, so its size does not depend on how
//! many were removed. A certificate states the index at which its task or worker was created. If that index is
//! newer than the list, the list does not apply, so a new task never waits until other nodes have learned of it.

use std::collections::BTreeSet;

use crate::wire::IdentityUpdate;

/// The id of a task, or of a worker that forwards traffic from its published ports.
pub type IdentityId = [u8; 16];

/// The tasks and workers whose mesh certificates are valid at one commit index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ValidIdentities {
    index: u64,
    ids: BTreeSet<IdentityId>,
}

impl ValidIdentities {
    /// Applies an update that either replaces the list of valid tasks and workers, or adds and removes
    /// entries.
    pub fn apply(&mut self, update: &IdentityUpdate) {
        let added = update.added.as_chunks::<16>().0.iter().copied();
        if update.complete {
            self.ids = added.collect();
        } else {
            self.ids.extend(added);
        }
        for id in update.removed.as_chunks::<16>().0 {
            self.ids.remove(id);
        }
        self.index = update.index;
    }

    /// Returns the whole list of valid tasks and workers as one update message.
    pub fn to_wire(&self) -> IdentityUpdate {
        IdentityUpdate {
            complete: true,
            index: self.index,
            added: self.ids.iter().flatten().copied().collect(),
            removed: Vec::new(),
        }
    }

    /// Returns the commit index at which the list of valid tasks and workers was computed.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns whether this task or worker is listed as valid.
    pub fn contains(&self, id: &IdentityId) -> bool {
        self.ids.contains(id)
    }

    /// Returns whether the certificates of a task or worker that was created at `created_index` are revoked.
    pub fn is_revoked(&self, id: &IdentityId, created_index: u64) -> bool {
        created_index <= self.index && !self.contains(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_certificate_is_revoked_if_a_newer_list_of_valid_tasks_omits_the_task() {
        let mut list = ValidIdentities::default();
        list.apply(&IdentityUpdate {
            complete: true,
            index: 10,
            added: [[1; 16], [2; 16]].concat(),
            removed: Vec::new(),
        });
        assert!(!list.is_revoked(&[1; 16], 5) && !list.is_revoked(&[3; 16], 11));
        assert!(list.is_revoked(&[4; 16], 10));

        list.apply(&IdentityUpdate {
            complete: false,
            index: 12,
            added: vec![3; 16],
            removed: vec![1; 16],
        });
        assert!(list.is_revoked(&[1; 16], 5));
        assert!(!list.is_revoked(&[2; 16], 5) && !list.is_revoked(&[3; 16], 11));

        let mut copy = ValidIdentities::default();
        copy.apply(&list.to_wire());
        assert_eq!(copy, list);
    }
}
