//! The addresses at which this manager dials the other managers.
//!
//! A manager's node object normally has its address. A manager that has moved can only commit its new address once
//! the managers reach each other again. Until then, the address at which it was found takes precedence. The address in
//! the Raft configuration is the one that a manager joined with, and is used only if neither is known.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{ManagerAddress, ManagerHistory};
use bulkhead_raft::RaftMemberInfo;

/// Time for which an address at which a manager has authenticated takes precedence over the address in its
/// node object. A manager keeps announcing a new address until that address is committed.
const FOUND_ADDRESS_TTL: Duration = Duration::from_secs(30);

/// The addresses of the managers. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct ManagerAddressBook(Arc<Mutex<ManagerAddresses>>);

#[derive(Debug, Default)]
struct ManagerAddresses {
    /// The addresses in the managers' node objects.
    listed: BTreeMap<NodeId, String>,
    /// For each manager, the address at which it last authenticated, and the time at which it did so.
    found: BTreeMap<NodeId, (String, Duration)>,
    /// The addresses that managers have announced, which are not verified yet.
    announced: BTreeMap<NodeId, String>,
    /// The history with which a manager that this one does not list has last introduced itself.
    presented: Option<Arc<ManagerHistory>>,
}

impl ManagerAddressBook {
    /// Returns the address to dial for `node`.
    pub(crate) fn address(&self, node: NodeId) -> Option<String> {
        let addresses = lock(&self.0);
        let found = addresses.found.get(&node).map(|(address, _)| address);
        found.or(addresses.listed.get(&node)).cloned()
    }

    /// Returns a copy of the Raft member with the address at which to dial it.
    pub(crate) fn resolve(&self, member: &RaftMemberInfo) -> RaftMemberInfo {
        RaftMemberInfo {
            node: member.node,
            address: self
                .address(member.node)
                .unwrap_or_else(|| member.address.clone()),
        }
    }

    /// Returns copies of the managers' entries, each with the address at which to dial that manager.
    pub(crate) fn resolve_all(&self, mut managers: Vec<ManagerAddress>) -> Vec<ManagerAddress> {
        for manager in &mut managers {
            if let Some(address) = node_of(manager).and_then(|node| self.address(node)) {
                manager.address = address;
            }
        }
        managers
    }

    /// Stores the addresses from the managers' node objects, and drops the addresses that were discovered too
    /// long ago.
    pub(crate) fn set_listed(&self, managers: &[ManagerAddress], now: Duration) {
        let entry = |manager: &ManagerAddress| Some((node_of(manager)?, manager.address.clone()));
        let ManagerAddresses { listed, found, .. } = &mut *lock(&self.0);
        *listed = managers.iter().filter_map(entry).collect();
        found.retain(|node, (address, at)| {
            listed.get(node) != Some(&*address) && now.saturating_sub(*at) < FOUND_ADDRESS_TTL
        });
    }

    /// Records that a manager was reached and authenticated at `address`.
    pub(crate) fn record_found(&self, node: NodeId, address: String, now: Duration) {
        lock(&self.0).found.insert(node, (address, now));
    }

    /// Records the address that an authenticated manager has announced, if it is new.
    pub(crate) fn record_announcement(&self, node: NodeId, address: &str) {
        if self.address(node).as_deref() != Some(address) {
            lock(&self.0).announced.insert(node, address.to_owned());
        }
    }

    /// Records the history with which a manager that this one does not list has introduced itself.
    pub(crate) fn record_history(&self, history: ManagerHistory) {
        lock(&self.0).presented = Some(Arc::new(history));
    }

    /// Returns the last recorded history. The caller must verify it against the current state.
    pub(crate) fn presented_history(&self) -> Option<Arc<ManagerHistory>> {
        lock(&self.0).presented.clone()
    }

    /// Removes and returns the announced addresses, so that the caller can verify them.
    pub(crate) fn take_announcements(&self) -> BTreeSet<String> {
        std::mem::take(&mut lock(&self.0).announced)
            .into_values()
            .collect()
    }
}

fn node_of(manager: &ManagerAddress) -> Option<NodeId> {
    NodeId::try_from(manager.node_id.as_slice()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);

    fn list(book: &ManagerAddressBook, address: &str, now: Duration) {
        let manager = ManagerAddress {
            node_id: NODE.to_wire(),
            address: address.into(),
            ..Default::default()
        };
        book.set_listed(&[manager], now);
    }

    #[test]
    fn address_that_a_manager_announces_is_used_only_after_it_has_been_verified() {
        let book = ManagerAddressBook::default();
        list(&book, "old:1", Duration::ZERO);
        book.record_announcement(NODE, "old:1");
        assert!(book.take_announcements().is_empty());
        book.record_announcement(NODE, "new:1");
        assert_eq!(book.address(NODE).as_deref(), Some("old:1"));
        assert_eq!(book.take_announcements(), ["new:1".to_owned()].into());
        book.record_found(NODE, "new:1".into(), Duration::ZERO);
        assert_eq!(book.address(NODE).as_deref(), Some("new:1"));
    }

    #[test]
    fn newly_discovered_manager_address_is_preferred_until_it_is_committed_or_expires() {
        let book = ManagerAddressBook::default();
        book.record_found(NODE, "new:1".into(), Duration::ZERO);
        list(&book, "old:1", FOUND_ADDRESS_TTL / 2);
        assert_eq!(book.address(NODE).as_deref(), Some("new:1"));
        list(&book, "old:1", FOUND_ADDRESS_TTL);
        assert_eq!(book.address(NODE).as_deref(), Some("old:1"));

        book.record_found(NODE, "new:1".into(), FOUND_ADDRESS_TTL);
        list(&book, "new:1", FOUND_ADDRESS_TTL);
        list(&book, "newer:1", FOUND_ADDRESS_TTL);
        assert_eq!(book.address(NODE).as_deref(), Some("newer:1"));
    }
}
