//! The conditions that `bulkhead cluster status` lists under "Needs attention". The CLI detects them, and the overview
//! shows them.

/// A condition that an administrator should know about or act on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    pub kind: FindingKind,
    /// One sentence. It may end with a command in single quotes, which the dashboard offers for copying. It must
    /// therefore not end with text from a node, a provider or a signer.
    pub message: String,
}

/// What a [`Finding`] is about, which determines its urgency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FindingKind {
    /// The managers have lost the quorum.
    NoQuorum,
    /// The node with this name is unreachable or not ready. The message may contain text from that node.
    NodeUnavailable(String),
    /// Some tasks have no node.
    PendingTasks,
    /// Something has failed, or will fail unless an administrator acts.
    Warning,
    /// An operation is in progress, and needs no action.
    InProgress,
    /// The cluster works, but could be set up more safely.
    Advice,
}

impl FindingKind {
    /// Creates a finding of this kind.
    pub fn with(self, message: impl Into<String>) -> Finding {
        Finding {
            kind: self,
            message: message.into(),
        }
    }
}
