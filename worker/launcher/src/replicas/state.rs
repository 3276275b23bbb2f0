//! What the launcher remembers about a copy until the host reboots, and which operations that permits.
//!
//! An attachment or a session is forgotten before the operation that ends it, and recorded after the one that begins it. A crash
//! can therefore make a copy lose its membership, but never gain one.

use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode};
use bulkhead_launcher_protocol::replica::{ReplicaOperation, ReplicaSession};
use serde::{Deserialize, Serialize};

/// The state of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CopyState {
    pub(crate) epoch: u64,
    pub(crate) last_session: u64,
    /// The minor number, from before the device is created until it is certainly removed.
    pub(crate) minor: Option<u16>,
    pub(crate) attachment: Option<u64>,
    pub(crate) offered_in_epoch: Option<u64>,
    pub(crate) session: Option<ReplicaSession>,
    /// The size of the copy's loop device.
    pub(crate) size_bytes: u64,
}

impl CopyState {
    /// Records the start of an operation. Returns whether there is anything to execute.
    pub(crate) fn begin(&mut self, epoch: u64, operation: &ReplicaOperation) -> Result<bool, LauncherError> {
        let reject = |reason: &str| Err(LauncherError::new(LauncherErrorCode::WrongState, reason));
        if epoch < self.epoch {
            return reject("the copy has already acted on a later record of its volume");
        }
        self.epoch = epoch;
        match operation {
            ReplicaOperation::Adopt { .. } | ReplicaOperation::Up => return Ok(self.attachment.is_none()),
            ReplicaOperation::Down if self.minor.is_none() => return Ok(false),
            ReplicaOperation::Offer { .. }
            | ReplicaOperation::WithdrawOffer
            | ReplicaOperation::Down
            | ReplicaOperation::Release => self.end_attachment(),
            _ if self.attachment.is_none() => return reject("the copy is not attached"),
            ReplicaOperation::Connect(session) => {
                if self.attachment != Some(session.attachment) {
                    return reject("the copy is not a member of this session");
                }
                if self
                    .session
                    .as_ref()
                    .is_some_and(|current| current.number == session.number)
                {
                    self.session = Some(session.clone());
                    return Ok(false);
                }
                if session.number <= self.last_session {
                    return reject("the copy has left this session");
                }
                (self.session, self.last_session) = (None, session.number);
            }
            ReplicaOperation::Seal => self.session = None,
            ReplicaOperation::GoAlone | ReplicaOperation::Promote | ReplicaOperation::Demote => {}
        }
        Ok(true)
    }

    pub(crate) fn end_attachment(&mut self) {
        (self.attachment, self.offered_in_epoch, self.session) = (None, None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_protocol::tunnel::TunnelSide;

    fn session(number: u64, attachment: u64) -> ReplicaSession {
        ReplicaSession {
            number,
            attachment,
            side: TunnelSide::Dial(([127, 0, 0, 1], 1).into()),
            peer_key_digest: [0; 32],
            may_reconnect: false,
        }
    }

    fn connect(number: u64, attachment: u64) -> ReplicaOperation {
        ReplicaOperation::Connect(session(number, attachment))
    }

    fn connected() -> CopyState {
        CopyState {
            epoch: 5,
            last_session: 4,
            minor: Some(0),
            attachment: Some(7),
            session: Some(session(4, 7)),
            ..CopyState::default()
        }
    }

    #[test]
    fn stale_epoch_session_or_attachment_is_rejected() {
        for (epoch, operation, expected) in [
            (4, ReplicaOperation::GoAlone, None),
            (
                4,
                ReplicaOperation::Offer {
                    bytes: 1,
                    is_full_copy: false,
                },
                None,
            ),
            (5, connect(3, 7), None),
            (6, connect(6, 8), None),
            (5, connect(4, 7), Some(false)),
            (5, ReplicaOperation::Up, Some(false)),
            (6, connect(6, 7), Some(true)),
        ] {
            assert_eq!(
                connected().begin(epoch, &operation).ok(),
                expected,
                "{operation:?}"
            );
        }
    }

    #[test]
    fn copy_never_returns_to_its_session_even_if_leaving_it_was_interrupted() {
        for operation in [
            ReplicaOperation::Seal,
            ReplicaOperation::Down,
            ReplicaOperation::Offer {
                bytes: 1,
                is_full_copy: false,
            },
            connect(5, 7),
        ] {
            let mut state = connected();
            assert_eq!(state.begin(5, &operation), Ok(true));
            assert!(
                state.begin(5, &connect(state.last_session, 7)).is_err(),
                "{operation:?}"
            );
        }
    }
}
