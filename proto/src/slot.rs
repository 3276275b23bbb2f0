//! The key of a slot, which determines the virtual IP address of the slot's tasks.
//!
//! A task's id ends with its slot's key. Every task of a slot therefore has the same address, and a task's
//! certificate, which contains the id, also proves the address.

use sha2::{Digest as _, Sha256};

use crate::TaskId;

/// A number that identifies a slot (one replica position of a service) and determines its virtual IP address.
/// The slots of one service have consecutive keys, so their addresses never collide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaSlotKey(pub u32);

impl ReplicaSlotKey {
    /// Returns the key that identifies one slot (replica position) of the service with this id.
    pub fn new(service_id: &[u8], slot: u32) -> Self {
        let digest = Sha256::digest(service_id);
        let first = u32::from_be_bytes([0, digest[0], digest[1], digest[2]]);
        Self(first.wrapping_add(slot))
    }

    /// Returns the key that identifies a task's slot (replica position).
    pub fn of_task(task: TaskId) -> Self {
        let [.., a, b, c, d] = *task.as_bytes();
        Self(u32::from_be_bytes([a, b, c, d]))
    }

    /// Builds the id of a task in this slot (replica position). `unique` distinguishes the task from all
    /// others.
    pub fn task_id(self, unique: [u8; 12]) -> TaskId {
        let mut bytes = [0; 16];
        bytes[..12].copy_from_slice(&unique);
        bytes[12..].copy_from_slice(&self.0.to_be_bytes());
        TaskId::from_bytes(bytes)
    }
}
