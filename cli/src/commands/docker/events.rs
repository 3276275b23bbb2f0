//! Streams cluster events in Docker's format: a sequence of JSON objects.

use std::time::Duration;

use bulkhead_docker_api::{Body, Query, view};
use bulkhead_proto::object::noun;
use bulkhead_proto::wire::{Event, Kind, WatchRequest, WatchResponse, event::Change};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::client::connection::{Connection, Control};
use crate::error::CliError;
use crate::output::text;

/// The kinds of objects for which Docker has events.
const KINDS: [Kind; 6] = [
    Kind::Service,
    Kind::Node,
    Kind::Network,
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
];

/// Streams events from now, or the retained events from `since`, up to `until`.
pub(super) async fn follow(connection: &mut Connection, query: Query) -> Result<Body, CliError> {
    let since = query.time_ms("since");
    let until = query.time_ms("until");
    let request = WatchRequest {
        after: 0,
        kinds: KINDS.map(i32::from).to_vec(),
        oldest: since.is_some(),
    };
    let events = connection.query("events", request, Control::watch).await?;
    let left = until.map(|until| u64::try_from(until - text::now_ms()).unwrap_or(0));
    let over = async move {
        match left {
            // Leave time for the retained events, which arrive immediately.
            Some(left) => tokio::time::sleep(Duration::from_millis(left.max(500))).await,
            None => std::future::pending().await,
        }
    };
    let lines = move |response: WatchResponse| {
        let events = response
            .events
            .iter()
            .filter(|event| event.at >= since.unwrap_or(0));
        let wanted = events
            .filter_map(to_docker_event)
            .filter(|event| matches_filters(event, &query));
        wanted
            .flat_map(|event| format!("{event}\n").into_bytes())
            .collect()
    };
    Ok(super::streaming_body(events.take_until(over), lines))
}

fn to_docker_event(event: &Event) -> Option<Value> {
    let (kind, id, name, action) = match event.change.as_ref()? {
        Change::Put(object) => {
            let any = object.object.as_ref()?;
            let is_new = any.meta().is_some_and(|meta| meta.created_index == meta.version);
            let action = if is_new { "create" } else { "update" };
            (any.kind(), any.id(), any.name().unwrap_or_default(), action)
        }
        Change::Deleted(reference) => (reference.kind(), &*reference.id, "", "remove"),
    };
    Some(json!({
        "Type": noun(kind),
        "Action": action,
        "Actor": { "ID": view::id(id), "Attributes": { "name": name } },
        "scope": "swarm",
        "time": event.at / 1_000,
        "timeNano": event.at.saturating_mul(1_000_000),
    }))
}

/// Returns whether `event` passes the query's filters. A filter with several values matches if any of them
/// does.
fn matches_filters(event: &Value, query: &Query) -> bool {
    let name = event["Actor"]["Attributes"]["name"].as_str().unwrap_or_default();
    let id = event["Actor"]["ID"].as_str().unwrap_or_default();
    let is_named = |value: &String| value == name || id.starts_with(value.as_str());
    let holds = |key: &str, is_it: &dyn Fn(&String) -> bool| {
        let values = query.filter(key);
        values.is_empty() || values.iter().any(is_it)
    };
    let is_of_kind = |kind: &&str| holds(kind, &|value| event["Type"] == *kind && is_named(value));
    holds("type", &|value| event["Type"] == value.as_str())
        && holds("event", &|value| event["Action"] == value.as_str())
        && holds("scope", &|value| value == "swarm")
        && KINDS.map(noun).iter().all(is_of_kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_filtered_by_query() {
        let event = json!({ "Type": "service", "Action": "update", "Actor": { "ID": "abc", "Attributes": { "name": "web" } } });
        for (filters, expected) in [
            ("{}", true),
            (r#"{"type":["service","node"]}"#, true),
            (r#"{"type":["node"]}"#, false),
            (r#"{"service":["web"],"event":["update"]}"#, true),
            (r#"{"service":["db"]}"#, false),
            (r#"{"network":["web"]}"#, false),
        ] {
            let query = Query::parse(&format!("filters={filters}"));
            assert_eq!(matches_filters(&event, &query), expected, "{filters}");
        }
    }
}
