//! What changes in the cluster, as Docker's clients read it: one JSON object after the other.

use std::time::Duration;

use bulkhead_docker::{Body, Query, view};
use bulkhead_proto::object::noun;
use bulkhead_proto::wire::{Event, Kind, WatchRequest, WatchResponse, event::Change};
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::connection::{Connection, Control};
use crate::output::text;
use crate::refusal::Refusal;

/// The kinds of objects that Docker has events of.
const KINDS: [Kind; 6] = [
    Kind::Service,
    Kind::Node,
    Kind::Network,
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
];

/// Events from now on, or from a time on as far as they are kept, until another time.
pub(super) async fn follow(connection: &mut Connection, query: Query) -> Result<Body, Refusal> {
    let since = query.time_ms("since");
    let until = query.time_ms("until");
    let request = WatchRequest {
        after: 0,
        kinds: KINDS.map(i32::from).to_vec(),
        oldest: since.is_some(),
    };
    let events = connection.ask("events", request, Control::watch).await?;
    let left = until.map(|until| u64::try_from(until - text::now_ms()).unwrap_or(0));
    let over = async move {
        match left {
            // What is kept comes at once.
            Some(left) => tokio::time::sleep(Duration::from_millis(left.max(500))).await,
            None => std::future::pending().await,
        }
    };
    let lines = move |answer: WatchResponse| {
        let events = answer.events.iter().filter(|it| it.at >= since.unwrap_or(0));
        let told = events.filter_map(told).filter(|it| is_wanted(it, &query));
        told.flat_map(|it| format!("{it}\n").into_bytes()).collect()
    };
    Ok(super::streamed(events.take_until(over), lines))
}

fn told(event: &Event) -> Option<Value> {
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

/// Of several values of a filter one has to hold.
fn is_wanted(event: &Value, query: &Query) -> bool {
    let name = event["Actor"]["Attributes"]["name"].as_str().unwrap_or_default();
    let id = event["Actor"]["ID"].as_str().unwrap_or_default();
    let is_named = |value: &String| value == name || id.starts_with(value.as_str());
    let holds = |key: &str, is_it: &dyn Fn(&String) -> bool| {
        let values = query.filter(key);
        values.is_empty() || values.iter().any(is_it)
    };
    let is_of_kind = |kind: &&str| holds(kind, &|it| event["Type"] == *kind && is_named(it));
    holds("type", &|it| event["Type"] == it.as_str())
        && holds("event", &|it| event["Action"] == it.as_str())
        && holds("scope", &|it| it == "swarm")
        && KINDS.map(noun).iter().all(is_of_kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_those_that_are_asked_for() {
        let event = json!({ "Type": "service", "Action": "update", "Actor": { "ID": "abc", "Attributes": { "name": "web" } } });
        for (filters, expected) in [
            ("{}", true),
            (r#"{"type":["service","node"]}"#, true),
            (r#"{"type":["node"]}"#, false),
            (r#"{"service":["web"],"event":["update"]}"#, true),
            (r#"{"service":["db"]}"#, false),
            (r#"{"network":["web"]}"#, false),
        ] {
            let query = Query::of(&format!("filters={filters}"));
            assert_eq!(is_wanted(&event, &query), expected, "{filters}");
        }
    }
}
