//! Ensures that a worker's key has only one session in the whole cluster. The worker's record names the valid
//! session, and a session gets no assignments until that record is committed. A second session is refused
//! while the first is in use. If the first session's manager cannot be reached, the second replaces the
//! first, and that manager ends the first once it sees the change.

use std::net::IpAddr;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::wire::{SessionUp, WorkerSession};
use bulkhead_raft::state::State;
use futures::{Stream, StreamExt as _};
use tokio::time::{sleep, timeout};
use tonic::Status;

/// What a worker said before it gave a session up may still be on its way.
pub(super) const ON_ITS_WAY: Duration = Duration::from_millis(300);
/// A worker that still uses a session says so within this time: two signs of life.
pub(super) const SIGN: Duration = bulkhead_proto::limits::WORKER_HEARTBEAT.saturating_mul(2);

/// What the committed record says of a session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// It is the one.
    Sole,
    /// Not committed yet.
    Undecided,
    /// Another one took its place, opened from this address.
    Lost(String),
}

/// The place of the session `own`, which was committed before or not.
pub(super) fn place(state: &State, worker: NodeId, own: &WorkerSession, was_sole: bool) -> Place {
    let counts = state.node(worker).and_then(|node| node.session.as_ref());
    match counts {
        Some(counts) if counts.id == own.id || planted(Bug::ServesCopiedKeys) => Place::Sole,
        Some(counts) if was_sole => Place::Lost(counts.address.clone()),
        _ => Place::Undecided,
    }
}

/// Whether the worker goes on with a session that another one took the place of. One that moved to another manager does not:
/// then two programs use its key.
pub(super) async fn goes_on(up: &mut (impl Stream<Item = Result<SessionUp, Status>> + Unpin)) -> bool {
    let passed_over = async { while let Some(Ok(_)) = up.next().await {} };
    tokio::select! {
        biased;
        () = passed_over => return false,
        () = sleep(ON_ITS_WAY) => {}
    }
    matches!(timeout(SIGN, up.next()).await, Ok(Some(Ok(_))))
}

/// How an address is said in a record.
pub(super) fn said(address: Option<IpAddr>) -> String {
    address.map_or_else(String::new, |it| it.to_string())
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
        }
    }

    #[test]
    fn a_session_counts_once_it_is_committed_and_until_another_is() {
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
        for (counts, was_sole, expected) in [
            (None, false, Place::Undecided),
            (Some(session(2)), false, Place::Undecided),
            (Some(session(7)), false, Place::Sole),
            (Some(session(7)), true, Place::Sole),
            (Some(session(2)), true, Place::Lost("10.0.0.2".into())),
        ] {
            let state = committed(counts);
            assert_eq!(place(&state, WORKER, &session(7), was_sole), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_who_speaks_on_after_a_while_is_a_second_program() {
        let says = |after: Vec<u64>, ends: bool| {
            let words = stream::iter(after).then(|millis| async move {
                sleep(Duration::from_millis(millis)).await;
                Ok(SessionUp::default())
            });
            let end = match ends {
                true => stream::empty().boxed(),
                false => stream::pending().boxed(),
            };
            Box::pin(words.chain(end))
        };
        for (after, ends, expected) in [
            (vec![0, 10], true, false),
            (vec![0, 10], false, false),
            (vec![0, 350, 500], false, true),
            (vec![900], false, true),
        ] {
            assert_eq!(
                goes_on(&mut says(after.clone(), ends)).await,
                expected,
                "{after:?}"
            );
        }
    }
}
