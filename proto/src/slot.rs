//! The key of a slot, which determines the virtual IP address of the slot's tasks.
//!
//! A task's id ends with its slot's key. Every task of a slot therefore has the same address, and a task's
//! certificate, which contains the id, also proves the address.
//!
//! The keys come from the [`AddressLease`] of the slot's service. At feature version 1 there are no leases, and a key is a
//! hash. See `docs/decisions/0069-addresses-are-leased.md`.

use sha2::{Digest as _, Sha256};

use crate::TaskId;
use crate::wire::AddressLease;

/// The number of addresses that services and slots can have. It excludes a few reserved addresses at both ends of the range.
pub const ADDRESS_COUNT: u32 = (1 << 19) - 8;
/// The leased key of the first address. It is above every hashed key.
const FIRST_LEASED_KEY: u32 = ADDRESS_COUNT * 4_096;

/// A number that identifies a slot (one replica position of a service) and determines its virtual IP address. The
/// service's own address is that of slot 0, which never has a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaSlotKey(pub u32);

impl ReplicaSlotKey {
    /// Returns the key that `lease` has for a slot, if it has one.
    pub fn leased(lease: &AddressLease, slot: u32) -> Option<Self> {
        let offset = lease.offsets.get(usize::try_from(slot).ok()?)?;
        FIRST_LEASED_KEY.checked_add(*offset).map(Self)
    }

    /// Returns the key that release 0.1 gives a slot of the service with this id. The slots of two services can have the
    /// same address then.
    pub fn hashed(service_id: &[u8], slot: u32) -> Self {
        let digest = Sha256::digest(service_id);
        let first = u32::from_be_bytes([0, digest[0], digest[1], digest[2]]);
        Self(first.wrapping_add(slot))
    }

    /// Returns the key that identifies a task's slot (replica position).
    pub fn of_task(task: TaskId) -> Self {
        let [.., a, b, c, d] = *task.as_bytes();
        Self(u32::from_be_bytes([a, b, c, d]))
    }

    /// Returns whether the key comes from a lease. A task with such a key has never seen the hashed address of a service.
    pub fn is_leased(self) -> bool {
        self.0 >= FIRST_LEASED_KEY
    }

    /// Returns the position of the key's address in the range, which is below [`ADDRESS_COUNT`].
    pub fn offset(self) -> u32 {
        self.0 % ADDRESS_COUNT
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::MAX_REPLICAS;

    #[test]
    fn slot_keeps_its_address_if_a_lease_adopts_its_hashed_key() {
        let hashed = ReplicaSlotKey::hashed(&[7; 16], MAX_REPLICAS);
        let lease = AddressLease {
            offsets: vec![0, hashed.offset()],
            ..Default::default()
        };
        let leased = ReplicaSlotKey::leased(&lease, 1).expect("the lease covers slot 1");
        assert_eq!(leased.offset(), hashed.offset());
        assert!(leased.is_leased() && !hashed.is_leased());
        assert_eq!(ReplicaSlotKey::leased(&lease, 2), None);
    }
}
