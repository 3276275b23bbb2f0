//! The handler for `GET /events`.

use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_docker_api::{ApiError, Body, QueryParameters, events};
use bulkhead_proto::wire::{WatchRequest, WatchResponse};
use futures::StreamExt as _;

use crate::output::text;

/// Minimum time for which an event stream stays open. If the client's `until` time is in the past, the
/// manager still needs this long to send the past events.
const MIN_STREAM_DURATION: Duration = Duration::from_millis(500);

/// Streams cluster events until the query's `until` time. If the query sets `since`, the stream starts with
/// the past events that the manager still stores.
pub(super) async fn stream(connection: &mut ApiConnection, query: QueryParameters) -> Result<Body, ApiError> {
    events::check_query(&query)?;
    let since = query.time_ms("since")?;
    let until = query.time_ms("until")?;
    let request = WatchRequest {
        after: 0,
        kinds: events::KINDS.map(i32::from).to_vec(),
        oldest: since.is_some(),
    };
    let responses = connection
        .query("events", request, Control::watch)
        .await
        .map_err(super::api_error)?;
    let remaining_ms = until.map(|until| u64::try_from(until - text::now_ms()).unwrap_or(0));
    let deadline = async move {
        match remaining_ms {
            Some(ms) => tokio::time::sleep(Duration::from_millis(ms).max(MIN_STREAM_DURATION)).await,
            None => std::future::pending().await,
        }
    };
    let encode = move |response: WatchResponse| {
        response
            .events
            .iter()
            .filter(|event| (since.unwrap_or(0)..=until.unwrap_or(i64::MAX)).contains(&event.at))
            .flat_map(|event| events::encode(event, &query))
            .collect()
    };
    Ok(super::streaming_body(responses.take_until(deadline), encode))
}
