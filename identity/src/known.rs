//! The managers that a node knows by their keys. It trusts only these, whatever a certificate says.
//!
//! A certificate only proves that somebody had the key of a root. Whether the cluster admitted a manager, and has not removed it
//! since, is decided by the list that the cluster's own managers gave.

use std::fmt;
use std::sync::Arc;

use bulkhead_proto::wire::ManagerAddress;
use bulkhead_proto::{KeyId, NodeId};

/// Decides about the managers that a node calls. Clones are handles to the same decision.
#[derive(Clone)]
pub struct Known(Arc<Judge>);

type Judge = dyn Fn(NodeId, &[KeyId]) -> bool + Send + Sync;

impl Known {
    /// Asks `judge` whether this node is a manager that has one of these keys: the one that it proved, and those before it,
    /// newest first, each of which named the next.
    pub fn by(judge: impl Fn(NodeId, &[KeyId]) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(judge))
    }

    /// Those of a list that does not change.
    pub fn of(managers: Vec<ManagerAddress>) -> Self {
        Self::by(move |node, keys| {
            let mut of_node = managers.iter().filter(|it| it.node_id == node.as_bytes());
            of_node.any(|it| has(it, keys))
        })
    }

    pub(crate) fn knows(&self, node: NodeId, keys: &[KeyId]) -> bool {
        self.0(node, keys)
    }
}

impl fmt::Debug for Known {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Known(…)")
    }
}

/// Whether this manager has one of these keys. An entry without any was written by a version that kept none: the
/// certificate must do until the cluster says more, which is at the first contact.
pub fn has(manager: &ManagerAddress, keys: &[KeyId]) -> bool {
    let known = |key: &KeyId| manager.keys.iter().any(|it| it == key.as_bytes());
    manager.keys.is_empty() || keys.iter().any(known)
}
