//! Streams changes as they are committed, starting from a log index that the caller gives.
//!
//! The stream ends with its caller's right to it: the authorisation layer sees to that.

use std::sync::Arc;

use bulkhead_proto::wire::{Kind, WatchRequest, WatchResponse};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::Replica;
use bulkhead_raft::state::{Compacted, Event};
use futures::stream::{BoxStream, iter, try_unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tonic::Status;

use super::check;
use crate::refusal::refuse;

/// Bytes of events in one message.
const BATCH_BYTES: usize = limits::MESSAGE_BYTES / 4;

/// The events after the request's index, and then those to come.
pub(super) fn watch(
    replica: Replica,
    request: &WatchRequest,
) -> Result<BoxStream<'static, Result<WatchResponse, Status>>, Status> {
    let kinds = request.kinds.iter().map(|kind| match Kind::try_from(*kind) {
        Ok(kind) if kind != Kind::Unspecified => Ok(kind),
        _ => Err(check::invalid("kinds", "there is no such kind of object")),
    });
    let kinds: Vec<Kind> = kinds.collect::<Result<_, _>>()?;
    let from = match request.after {
        _ if request.oldest => replica.events_from(),
        0 => replica.index(),
        after => after,
    };
    // Refused before the stream begins, where the caller reads it as the call's own failure.
    replica.events_since(from).map_err(|error| compacted(&error))?;
    // The first message says from where, so that a quiet cluster shows that the watch stands.
    let begun = WatchResponse {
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
            let events = replica.events_since(after).map_err(|error| compacted(&error))?;
            let reached = events.last().map_or(reached, |it| it.index.max(reached));
            let messages = batches(&events, &kinds, reached);
            let messages = iter(messages).map(Ok::<_, Status>);
            Ok::<_, Status>(Some((messages, (replica, reached))))
        }
    });
    Ok(iter([Ok(begun)]).chain(batches.try_flatten()).boxed())
}

fn compacted(error: &Compacted) -> Status {
    refuse(
        Code::Compacted,
        tonic::Code::OutOfRange,
        error.to_string(),
        "list what you watch again, then watch from the index of that answer",
    )
}

/// The events of these kinds in messages of bounded size. All that is known up to a message's index is in it or before
/// it, so one that ends within a transaction names the index before.
fn batches(events: &[Arc<Event>], kinds: &[Kind], reached: u64) -> Vec<WatchResponse> {
    let mut messages = Vec::new();
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for event in events
        .iter()
        .filter(|it| kinds.is_empty() || kinds.contains(&it.key().kind()))
    {
        let event = event.shown();
        let size = event.encoded_len();
        if !batch.is_empty() && bytes + size > BATCH_BYTES {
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
    use bulkhead_raft::state::{Changed, IntoObject, Key, Stored};

    use super::*;

    fn put<T: Stored>(index: u64, object: T) -> Arc<Event> {
        let key = Key::new(T::KIND, [1; 16]);
        Arc::new(Event {
            index,
            at: 0,
            actor: "".into(),
            change: Changed::Put(key, Arc::new(object.into_object())),
        })
    }

    fn secret(index: u64, size: usize) -> Arc<Event> {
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
    fn only_the_kinds_asked_for_come_and_the_index_moves_on() {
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
    fn a_message_that_ends_within_a_transaction_does_not_claim_it() {
        let large = BATCH_BYTES / 2 + 1;
        let messages = batches(&[secret(5, large), secret(5, large), secret(6, large)], &[], 6);
        let indexes: Vec<u64> = messages.iter().map(|it| it.index).collect();
        assert_eq!(indexes, [4, 5, 6]);
    }
}
