//! Ensures that a worker's key has only one session in the whole cluster. The worker's record names the valid
//! session, and a session gets no assignments until that record is committed. A second session is rejected
//! while the first is in use. If the first session's manager is unreachable, the second session replaces the
//! first, and that manager closes the first once it sees the change.

use std::net::IpAddr;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::{SessionUp, WorkerSession};
use bulkhead_raft::state::State;
use futures::{Stream, StreamExt as _};
use tokio::time::{sleep, timeout};
use tonic::Status;

/// Time for which messages may still arrive after a worker has abandoned a session.
pub(crate) const IN_FLIGHT_GRACE: Duration = Duration::from_millis(300);
/// Maximum time between two messages from a worker on a session that it is still using. It equals two
/// heartbeat intervals.
pub(crate) const ACTIVITY_TIMEOUT: Duration =
    bulkhead_proto::limits::WORKER_HEARTBEAT_INTERVAL.saturating_mul(2);

/// The state of a worker's session, according to the worker's node object in the cluster state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SessionState {
    /// The worker's current session.
    Current,
    /// The session is not yet recorded in the worker's node object, so the worker receives no tasks on it.
    Uncommitted,
    /// The session was replaced by a newer one, which was opened from this address.
    Replaced(String),
}

/// Returns whether a worker's `session` is current, not yet committed, or replaced. `was_current` specifies
/// whether it was committed earlier.
pub(crate) fn session_state(
    state: &State,
    worker: NodeId,
    session: &WorkerSession,
    was_current: bool,
) -> SessionState {
    let committed = state.node(worker).and_then(|node| node.session.as_ref());
    match committed {
        Some(committed) if committed.id == session.id || is_injected(Bug::ServesCopiedKeys) => {
            SessionState::Current
        }
        Some(committed) if was_current => SessionState::Replaced(committed.address.clone()),
        _ => SessionState::Uncommitted,
    }
}

/// Returns whether messages still arrive on a worker session that has been replaced. A worker that moved to
/// another manager stops sending, so `true` means that two processes use its key.
pub(crate) async fn is_still_sending(
    up: &mut (impl Stream<Item = Result<SessionUp, Status>> + Unpin),
) -> bool {
    let drain = async { while let Some(Ok(_)) = up.next().await {} };
    tokio::select! {
        biased;
        () = drain => return false,
        () = sleep(IN_FLIGHT_GRACE) => {}
    }
    matches!(timeout(ACTIVITY_TIMEOUT, up.next()).await, Ok(Some(Ok(_))))
}

/// Formats a worker's source address for its node object.
pub(crate) fn format_address(address: Option<IpAddr>) -> String {
    address.map_or_else(String::new, |ip| ip.to_canonical().to_string())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Node, Role};
    use bulkhead_raft::state::create;
    use futures::stream;

    use super::*;
    use crate::testing;

    const WORKER: NodeId = NodeId::from_bytes([1; 16]);

    fn session(id: u8) -> WorkerSession {
        WorkerSession {
            id: vec![id; 16],
            address: format!("10.0.0.{id}"),
            member_id: 1,
            restarting: false,
        }
    }

    #[test]
    fn worker_session_is_valid_from_its_raft_commit_until_a_newer_session_replaces_it() {
        let committed = |session: Option<WorkerSession>| {
            let node = Node {
                id: WORKER.to_wire(),
                name: "w".into(),
                role: Role::Worker.into(),
                session,
                ..Default::default()
            };
            testing::state([create(node)])
        };
        for (recorded, was_current, expected) in [
            (None, false, SessionState::Uncommitted),
            (Some(session(2)), false, SessionState::Uncommitted),
            (Some(session(7)), false, SessionState::Current),
            (Some(session(7)), true, SessionState::Current),
            (Some(session(2)), true, SessionState::Replaced("10.0.0.2".into())),
        ] {
            let state = committed(recorded);
            assert_eq!(session_state(&state, WORKER, &session(7), was_current), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn duplicate_worker_is_detected_if_its_old_session_keeps_sending_after_a_grace_period() {
        let worker_stream = |after: Vec<u64>, ends: bool| {
            let messages = stream::iter(after).then(|millis| async move {
                sleep(Duration::from_millis(millis)).await;
                Ok(SessionUp::default())
            });
            let end = if ends {
                stream::empty().boxed()
            } else {
                stream::pending().boxed()
            };
            Box::pin(messages.chain(end))
        };
        for (after, ends, expected) in [
            (vec![0, 10], true, false),
            (vec![0, 10], false, false),
            (vec![0, 350, 500], false, true),
            (vec![900], false, true),
        ] {
            assert_eq!(
                is_still_sending(&mut worker_stream(after.clone(), ends)).await,
                expected,
                "{after:?}"
            );
        }
    }
}
