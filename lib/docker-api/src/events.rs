//! Converts cluster events to the messages of `GET /events`, and filters them.

use bulkhead_proto::object::noun;
use bulkhead_proto::wire::{Event, Kind, event::Change};

use crate::error::ApiError;
use crate::query::QueryParameters;
use crate::response::{EventActor, EventAttributes, EventMessage};
use crate::{server, view};

/// The kinds of objects for which Docker has events.
pub const KINDS: [Kind; 6] = [
    Kind::Service,
    Kind::Node,
    Kind::Network,
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
];

/// Rejects the parameters and filters that the stream would not apply.
pub fn check_query(query: &QueryParameters) -> Result<(), ApiError> {
    query.allow(&["since", "until", "filters"])?;
    query.allow_filters(&[&["type", "event", "scope"][..], &KINDS.map(noun)].concat())
}

/// Encodes an event as one line of JSON. The result is empty if the query's filters exclude the event.
pub fn encode(event: &Event, query: &QueryParameters) -> Vec<u8> {
    match to_message(event).filter(|message| matches_filters(message, query)) {
        Some(message) => format!("{}\n", server::to_json(&message)).into_bytes(),
        None => Vec::new(),
    }
}

fn to_message(event: &Event) -> Option<EventMessage> {
    let (kind, id, name, action) = match event.change.as_ref()? {
        Change::Put(object) => {
            let object = object.object.as_ref()?;
            let is_new = object
                .meta()
                .is_some_and(|meta| meta.created_index == meta.version);
            let action = if is_new { "create" } else { "update" };
            (
                object.kind(),
                object.id(),
                object.name().unwrap_or_default(),
                action,
            )
        }
        Change::Deleted(reference) => (reference.kind(), &*reference.id, "", "remove"),
    };
    Some(EventMessage {
        kind: noun(kind),
        action,
        actor: EventActor {
            id: view::id(id),
            attributes: EventAttributes {
                name: name.to_owned(),
            },
        },
        scope: "swarm",
        time: event.at / 1_000,
        time_nano: event.at.saturating_mul(1_000_000),
    })
}

/// Returns whether `event` passes all filters of the query. A filter passes if any of its values matches.
fn matches_filters(event: &EventMessage, query: &QueryParameters) -> bool {
    let passes = |filter: &str, matches: &dyn Fn(&str) -> bool| {
        let values = query.filter(filter);
        values.is_empty() || values.iter().any(|value| matches(value))
    };
    let is_actor = |value: &str| value == event.actor.attributes.name || event.actor.id.starts_with(value);
    // Each kind is also a filter: `service=web` selects the events of that service.
    let passes_kind_filter = |kind: &str| passes(kind, &|value| event.kind == kind && is_actor(value));
    passes("type", &|value| event.kind == value)
        && passes("event", &|value| event.action == value)
        && passes("scope", &|value| value == "swarm")
        && KINDS.map(noun).into_iter().all(passes_kind_filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docker_api_events_are_filtered_by_the_query_parameters() {
        let event = EventMessage {
            kind: "service",
            action: "update",
            actor: EventActor {
                id: "abc".into(),
                attributes: EventAttributes { name: "web".into() },
            },
            ..Default::default()
        };
        for (filters, expected) in [
            ("{}", true),
            (r#"{"type":["service","node"]}"#, true),
            (r#"{"type":["node"]}"#, false),
            (r#"{"service":["web"],"event":["update"]}"#, true),
            (r#"{"service":["db"]}"#, false),
            (r#"{"network":["web"]}"#, false),
        ] {
            let query = QueryParameters::parse(&format!("filters={filters}")).expect("valid");
            assert_eq!(matches_filters(&event, &query), expected, "{filters}");
        }
    }
}
