//! Streams changes as they are committed, starting from a log index that the caller gives.
//!
//! The authorization layer closes the stream when the caller loses access.

use std::collections::BTreeMap;
use std::sync::Arc;

use bulkhead_proto::object::kind_info;
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::wire::event::Change;
use bulkhead_proto::wire::{Event, Kind, Object, Service, Task, WatchRequest, WatchResponse};
use bulkhead_proto::{Code, limits};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::{EventsCompactedError, ObjectEvent, State, StateObject as _};
use futures::stream::{BoxStream, iter, try_unfold};
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use tonic::Status;

use super::check;
use crate::auth::visibility;
use crate::status_error::error_status;

/// Maximum total size of the events in one message.
const MAX_BATCH_BYTES: usize = limits::MAX_MESSAGE_BYTES / 4;

/// Streams the state changes after the request's Raft log index: first the past ones, then new ones as they commit.
pub(super) fn watch(
    replica: RaftReplica,
    access: UserAccess,
    request: &WatchRequest,
) -> Result<BoxStream<'static, Result<WatchResponse, Status>>, Status> {
    let kinds = request.kinds.iter().map(|kind| match Kind::try_from(*kind) {
        Ok(kind) if kind_info(kind).is_some() => kind.read_permission().check(&access).map(|()| kind),
        _ => Err(check::invalid("kinds", "unknown object kind")),
    });
    let mut kinds: Vec<Kind> = kinds.collect::<Result<_, _>>()?;
    kinds.sort_unstable();
    kinds.dedup();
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
        let (kinds, access) = (kinds.clone(), access.clone());
        async move {
            let mut applied = replica.applied();
            if applied.wait_for(|applied| *applied > after).await.is_err() {
                return Ok(None);
            }
            // The state decides who may see an event, so events that are newer than it wait for the next round.
            let state = visibility::view(replica.state(), &access);
            let reached = state.index();
            let mut events = replica
                .events_since(after)
                .map_err(|error| compacted_error(&error))?;
            events.truncate(events.partition_point(|event| event.index <= reached));
            let readable = readable_events(&state, &events, &kinds);
            let (messages, reached) = next_messages(&state, &access, &readable, reached);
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

/// Returns the events of the given kinds that the calling user may see. `state` is the user's view of the cluster state,
/// and `events` must end at its index.
fn readable_events<'a>(
    state: &State,
    events: &'a [Arc<ObjectEvent>],
    kinds: &[Kind],
) -> Vec<&'a ObjectEvent> {
    // A task is readable if its service is. The service may have been deleted since, and its id may have been used again.
    // The service of a task event is therefore the one in the next service event, or else the one in the state.
    let mut is_service_readable: BTreeMap<&[u8], bool> = BTreeMap::new();
    let mut readable = Vec::new();
    for transaction in events.chunk_by(|first, second| first.index == second.index).rev() {
        for event in transaction {
            if let Some(service) = Service::of(event.object()) {
                is_service_readable.insert(&service.id, state.shows(event.object()));
            }
        }
        let is_wanted = |event: &&Arc<ObjectEvent>| {
            let by_service =
                Task::of(event.object()).and_then(|task| is_service_readable.get(&*task.service_id));
            let kind = event.key().kind();
            kind_info(kind).is_some()
                && (kinds.is_empty() || kinds.contains(&kind))
                && by_service.copied().unwrap_or_else(|| state.shows(event.object()))
        };
        let wanted = transaction.iter().rev().filter(is_wanted);
        readable.extend(wanted.map(Arc::as_ref));
    }
    readable.reverse();
    readable
}

/// Returns the messages for the first transactions of `events`, and the index up to which they are complete.
///
/// It takes as many transactions as fit in one message, and at least one. A copy of the whole backlog would stay in
/// memory for each stream whose client does not read.
fn next_messages(
    state: &State,
    access: &UserAccess,
    events: &[&ObjectEvent],
    mut reached: u64,
) -> (Vec<WatchResponse>, u64) {
    let (mut shown, mut bytes) = (Vec::new(), 0);
    for transaction in events.chunk_by(|first, second| first.index == second.index) {
        let copies = Vec::from_iter(transaction.iter().map(|event| redacted(state, access, event)));
        bytes += copies.iter().map(|event| event.encoded_len()).sum::<usize>();
        if !shown.is_empty() && bytes > MAX_BATCH_BYTES {
            reached = transaction[0].index - 1;
            break;
        }
        shown.extend(copies);
    }
    (batches(shown, reached), reached)
}

/// Returns the event without the fields that are hidden from the user.
fn redacted(state: &State, access: &UserAccess, event: &ObjectEvent) -> Event {
    let mut shown = event.to_redacted_wire();
    if let Some(Change::Put(Object { object: Some(object) })) = &mut shown.change {
        state.redact(object);
    }
    let reads_fully = |object| visibility::reads_fully(state, access, object);
    if !event.object().object.as_ref().is_some_and(reads_fully) {
        shown.actor.clear();
    }
    shown
}

/// Splits watch events into messages of limited size. Each message states the Raft log
/// index up to which all events have been sent. If a message ends in the middle of a transaction, it states
/// the index before that transaction.
fn batches(events: Vec<Event>, reached: u64) -> Vec<WatchResponse> {
    let mut messages = Vec::new();
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for event in events {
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
    use bulkhead_proto::wire::{RoleBinding, Secret, UserRole};
    use bulkhead_raft::state::{IntoObject, ObjectChange, ObjectKey, StateObject};

    use super::super::testing;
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

    fn admin_batches(events: &[Arc<ObjectEvent>], kinds: &[Kind], reached: u64) -> Vec<WatchResponse> {
        let (state, access) = (State::default(), UserAccess::admin("admin"));
        let (mut readable, mut all) = (readable_events(&state, events, kinds), Vec::new());
        loop {
            let (messages, index) = next_messages(&state, &access, &readable, reached);
            all.extend(messages);
            if index == reached {
                return all;
            }
            readable.retain(|event| event.index > index);
        }
    }

    #[test]
    fn watch_stream_copies_only_one_message_of_its_backlog_at_a_time() {
        let events = Vec::from_iter((1..=8).map(|index| secret(index, MAX_BATCH_BYTES / 3)));
        let (state, access) = (State::default(), UserAccess::admin("admin"));
        let (messages, reached) = next_messages(&state, &access, &readable_events(&state, &events, &[]), 9);
        assert_eq!((messages.len(), messages[0].events.len(), reached), (1, 2, 2));
        let all = admin_batches(&events, &[], 9);
        let indexes = all
            .iter()
            .flat_map(|message| &message.events)
            .map(|event| event.index);
        assert!(indexes.eq(1..=8));
    }

    #[test]
    fn task_events_are_not_shown_to_another_stack_that_reuses_the_service_id() {
        let service = |stack: &str| testing::service(1, "web", 1, |spec| spec.stack = stack.into());
        let event = |index, object: Object, change: fn(ObjectKey, Arc<Object>) -> ObjectChange| {
            let key = object.object.as_ref().and_then(|object| object.key());
            Arc::new(ObjectEvent {
                index,
                at: 0,
                actor: "".into(),
                change: change(key.expect("a valid id"), Arc::new(object)),
            })
        };
        let task = || testing::task(2, 1, |_| {});
        let events = [
            event(1, task(), ObjectChange::Put),
            event(2, task(), ObjectChange::Deleted),
            event(2, service("billing"), ObjectChange::Deleted),
            event(3, service("shop"), ObjectChange::Put),
            event(4, task(), ObjectChange::Put),
        ];
        for (stack, expected) in [("billing", &[1, 2, 2][..]), ("shop", &[3, 4])] {
            let access = UserAccess::new("ci", &[RoleBinding::new(UserRole::Viewer, stack)]);
            let state = visibility::view(testing::state([service("shop")]), &access);
            let readable = readable_events(&state, &events, &[]);
            let indexes: Vec<u64> = readable.iter().map(|event| event.index).collect();
            assert_eq!(indexes, expected, "{stack}");
        }
    }

    #[test]
    fn filtered_watch_stream_reports_progress_even_if_no_event_matches() {
        let service = put(4, Service::default());
        let messages = admin_batches(&[secret(3, 1), service], &[Kind::Service], 9);
        assert_eq!(
            (messages.len(), messages[0].index, messages[0].events.len()),
            (1, 9, 1)
        );
        let messages = admin_batches(&[secret(3, 1)], &[Kind::Task], 9);
        assert_eq!(
            (messages.len(), messages[0].index, messages[0].events.len()),
            (1, 9, 0)
        );
    }

    #[test]
    fn watch_stream_omits_the_kinds_that_are_internal_to_the_managers() {
        let lease = put(4, bulkhead_proto::wire::AddressLease::default());
        assert_eq!(admin_batches(&[secret(3, 1), lease], &[], 9)[0].events.len(), 1);
    }

    #[test]
    fn watch_stream_reports_progress_only_after_a_complete_transaction() {
        let large = MAX_BATCH_BYTES / 2 + 1;
        let messages = admin_batches(&[secret(5, large), secret(5, large), secret(6, large)], &[], 6);
        let indexes: Vec<u64> = messages.iter().map(|message| message.index).collect();
        assert_eq!(indexes, [4, 5, 6]);
    }
}
