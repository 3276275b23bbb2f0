//! Key pinning for managers. A node trusts only pinned keys, whatever a certificate claims.
//!
//! A certificate only proves that its issuer had a root key. The list from the cluster's managers decides
//! whether a manager was admitted and has not been removed since.

use std::fmt;
use std::sync::Arc;

use bulkhead_proto::wire::ManagerAddress;
use bulkhead_proto::{KeyId, NodeId};

/// The pinned keys of the managers that a node connects to. Clones share the same predicate.
#[derive(Clone)]
pub struct PinnedKeys(Arc<PinCheck>);

type PinCheck = dyn Fn(NodeId, &[KeyId]) -> bool + Send + Sync;

impl PinnedKeys {
    /// Creates a set of pinned keys from a predicate. The predicate receives a node id and the node's keys,
    /// and returns whether the node is a manager with one of those keys. The first key is the one used in the
    /// TLS handshake. The node's earlier keys follow, newest first.
    pub fn from_fn(is_pinned: impl Fn(NodeId, &[KeyId]) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(is_pinned))
    }

    /// Creates pins from a fixed list of managers.
    pub fn from_list(managers: Vec<ManagerAddress>) -> Self {
        Self::from_fn(move |node, keys| {
            let mut of_node = managers
                .iter()
                .filter(|manager| manager.node_id == node.as_bytes());
            of_node.any(|manager| has_any_key(manager, keys))
        })
    }

    pub(crate) fn is_pinned(&self, node: NodeId, keys: &[KeyId]) -> bool {
        self.0(node, keys)
    }
}

impl fmt::Debug for PinnedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PinnedKeys(…)")
    }
}

/// Returns whether one of `keys` is pinned for `manager`. A quarantined manager is listed without keys, and matches none.
pub fn has_any_key(manager: &ManagerAddress, keys: &[KeyId]) -> bool {
    let known = |key: &KeyId| manager.keys.iter().any(|pinned| pinned == key.as_bytes());
    keys.iter().any(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_whose_keys_were_revoked_matches_no_key() {
        let node = NodeId::from_bytes([1; 16]);
        let pinned = PinnedKeys::from_list(vec![ManagerAddress {
            node_id: node.to_wire(),
            ..Default::default()
        }]);
        assert!(!pinned.is_pinned(node, &[KeyId::from_bytes([2; 32])]));
    }
}
