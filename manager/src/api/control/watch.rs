//! Streams changes as they are committed, starting from a log index that the caller gives.
//!
//! The authorization layer closes the stream when the caller loses access.

use std::sync::Arc;

use bulkhead_proto::wire::{Kind, WatchRequest, WatchResponse};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::{EventsCompactedError, ObjectEvent};
use futures::stream::{BoxStream, iter, try_unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tonic::Status;

use super::check;
use crate::status_error::error_status;

/// Maximum total size of the events in one message.
const MAX_BATCH_BYTES: usize = limits::MAX_MESSAGE_BYTES / 4;

/// Streams the state changes after the request's Raft log index: first the past ones, then new ones as they commit.
pub(super) fn watch(
    replica: RaftReplica,
    request: &WatchRequest,
) -> Result<BoxStream<'static, Result<WatchResponse, Status>>, Status> {
    let kinds = request.kinds.iter().map(|kind| match Kind::try_from(*kind) {
        Ok(kind) if kind != Kind::Unspecified => Ok(kind),
        _ => Err(check::invalid("kinds", "unknown object kind")),
    });
    let kinds: Vec<Kind> = kinds.collect::<Result<_, _>>()?;
    let from = match request.after {
        _ if request.oldest => replica.events_from(),
        0 => replica.index(),
        after => after,
    };
    // Fail before the stream starts, so that the caller sees the error as the result of the RPC.
    replica
        .events_since(from)
        .map_err(|error| compacted_error(&error))?;
    // The first message carries the start index, which confirms the watch even if the cluster is idle.
    let first = WatchResponse {
        index: from,
        events: Vec::new(),
    };
    let batches = try_unfold((replica, from), move |(replica, after)| {
        let kinds = kinds.clone();
        async move {
            let mut applied = replica.applied();
            let reached = match applied.wait_for(|applied| *applied > after).await {
                Ok(()) => *applied.borrow(),
                Err(_) => return Ok(None),
            };
            let events = replica
                .events_since(after)
                .map_err(|error| compacted_error(&error))?;
            let reached = events.last().map_or(reached, |event| event.index.max(reached));
            let messages = batches(&events, &kinds, reached);
            let messages = iter(messages).map(Ok::<_, Status>);
            Ok::<_, Status>(Some((messages, (replica, reached))))
        }
    });
    Ok(iter([Ok(first)]).chain(batches.try_flatten()).boxed())
}

fn compacted_error(error: &EventsCompactedError) -> Status {
    error_status(
        Code::Compacted,
        tonic::Code::OutOfRange,
        error.to_string(),
        "list the objects again, then watch from the index in that response",
    )
}

/// Splits the watch events of the given kinds into messages of limited size. Each message states the Raft log
/// index up to which all events have been sent. If a message ends in the middle of a transaction, it states
/// the index before that transaction.
fn batches(events: &[Arc<ObjectEvent>], kinds: &[Kind], reached: u64) -> Vec<WatchResponse> {
    let mut messages = Vec::new();
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for event in events
        .iter()
        .filter(|event| kinds.is_empty() || kinds.contains(&event.key().kind()))
    {
        let event = event.to_redacted_wire();
        let size = event.encoded_len();
        if !batch.is_empty() && bytes + size > MAX_BATCH_BYTES {
            messages.push(WatchResponse {
                index: event.index - 1,
                events: std::mem::take(&mut batch),
            });
            bytes = 0;
        }
        bytes += size;
        batch.push(event);
    }
    messages.push(WatchResponse {
        index: reached,
        events: batch,
    });
    messages
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Secret, Service};
    use bulkhead_raft::state::{IntoObject, ObjectChange, ObjectKey, StateObject};

    use super::*;

    fn put<T: StateObject>(index: u64, object: T) -> Arc<ObjectEvent> {
        let key = ObjectKey::new(T::KIND, [1; 16]);
        Arc::new(ObjectEvent {
            index,
            at: 0,
            actor: "".into(),
            change: ObjectChange::Put(key, Arc::new(object.into_object())),
        })
    }

    fn secret(index: u64, size: usize) -> Arc<ObjectEvent> {
        let name = "x".repeat(size);
        put(
            index,
            Secret {
                name,
                ..Default::default()
            },
        )
    }

    #[test]
    fn watch_stream_filters_events_by_object_kind_and_still_advances_its_log_index() {
        let service = put(4, Service::default());
        let messages = batches(&[secret(3, 1), service], &[Kind::Service], 9);
        assert_eq!(
            (messages.len(), messages[0].index, messages[0].events.len()),
            (1, 9, 1)
        );
        let messages = batches(&[secret(3, 1)], &[Kind::Task], 9);
        assert_eq!(
            (messages.len(), messages[0].index, messages[0].events.len()),
            (1, 9, 0)
        );
    }

    #[test]
    fn watch_stream_does_not_advance_its_log_index_until_a_whole_transaction_is_sent() {
        let large = MAX_BATCH_BYTES / 2 + 1;
        let messages = batches(&[secret(5, large), secret(5, large), secret(6, large)], &[], 6);
        let indexes: Vec<u64> = messages.iter().map(|message| message.index).collect();
        assert_eq!(indexes, [4, 5, 6]);
    }
}
