//! `events`: streams changes to the cluster.

use bulkhead_client::error::ResultExt as _;
use bulkhead_client::watch::Watch;
use bulkhead_proto::object::{KINDS, ObjectKindInfo, kind_info};
use bulkhead_proto::wire::{Event, Kind, WatchRequest, event, object::Object as Any};
use clap::Args;
use serde::Serialize;

use crate::app::CliInvocation;
use crate::error::{CliError, Code, Exit};
use crate::output::{lines, text};
use crate::view::task;

/// Flags of `events`.
#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Show only events of these kinds: node, join token, secret, image, service, task, cluster
    #[arg(long, value_name = "KIND", value_parser = kind)]
    kind: Vec<ObjectKindInfo>,
    /// Also show past events, starting after this Raft log index
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    after: u64,
    /// Exit after printing the past events; without --after, print all that the cluster still stores
    #[arg(long)]
    no_follow: bool,
}

pub(crate) fn kind(text: &str) -> Result<ObjectKindInfo, String> {
    let names: Vec<&str> = KINDS.iter().map(|about| about.noun).collect();
    let found = KINDS.iter().copied().find(|about| about.noun == text);
    found.ok_or_else(|| format!("expected one of {}", names.join(", ")))
}

pub(crate) async fn run(events: EventsArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let mut connection = app.connect()?;
    let kinds: Vec<i32> = events.kind.iter().map(|about| about.kind.into()).collect();
    // The stream starts with an empty response and never ends, so --no-follow stops at the current index.
    let end = if events.no_follow {
        connection.status().await?.index
    } else {
        u64::MAX
    };
    let request = WatchRequest {
        after: events.after,
        kinds,
        oldest: events.no_follow && events.after == 0,
    };
    app.start_stream();
    let mut watch = Watch::new(connection, request);
    loop {
        let response = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => return Ok(Exit::Interrupted),
            response = watch.next() => response?,
        };
        for event in &response.events {
            let entry = EventEntry::of(event).ok_or("received an event of an unknown kind");
            let entry = entry.or_error(Code::Unsupported, "events", "upgrade the bulkhead CLI")?;
            app.show(|| entry.line(), || &entry)?;
        }
        if response.index >= end {
            return Ok(Exit::Done);
        }
    }
}

/// One change to the cluster.
#[derive(Serialize)]
pub(crate) struct EventEntry<'a> {
    index: u64,
    at: Option<String>,
    actor: &'a str,
    action: &'static str,
    kind: &'static str,
    id: String,
    name: &'a str,
    detail: String,
}

impl<'a> EventEntry<'a> {
    /// Returns `None` for an object of an unknown kind.
    pub(crate) fn of(event: &'a Event) -> Option<Self> {
        let (action, kind, id, object) = match event.change.as_ref()? {
            event::Change::Put(object) => {
                let object = object.object.as_ref()?;
                let is_new = object
                    .meta()
                    .is_some_and(|meta| meta.version == meta.created_index);
                let action = if is_new { "created" } else { "changed" };
                (action, object.kind(), object.id(), Some(object))
            }
            event::Change::Deleted(gone) => ("removed", gone.kind(), &*gone.id, None),
        };
        let name = object.filter(|_| kind != Kind::Cluster).and_then(Any::name);
        Some(Self {
            index: event.index,
            at: text::time(event.at),
            actor: &event.actor,
            action,
            kind: kind_info(kind)?.noun,
            id: text::id(id),
            name: name.unwrap_or_default(),
            detail: object.map(detail).unwrap_or_default(),
        })
    }

    fn line(&self) -> String {
        let (at, id) = (self.at.as_deref().unwrap_or("-"), text::short(&self.id));
        let words = text::joined(&[at, self.kind, &id, self.name, self.action, &self.detail], " ");
        lines(&[format!("{words} (by {})", self.actor)])
    }
}

/// Describes the state of an object after a change.
pub(crate) fn detail(object: &Any) -> String {
    match object {
        Any::Node(node) => crate::commands::node::summary(node),
        Any::JoinToken(join_token) => format!("{} uses left", join_token.uses_left),
        Any::Task(task) => {
            let status = task.status.as_ref();
            let message = status.map_or("", |status| &status.message);
            let detail = format!("slot {} {} {message}", task.slot, task::state(status));
            detail.trim_end().to_owned()
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::{Meta, Object, ObjectRef, Secret};

    #[test]
    fn events_command_shows_the_time_and_actor_of_each_change() {
        let event = |change| Event {
            index: 7,
            at: 1_000,
            actor: "user/x".into(),
            change: Some(change),
        };
        let line = |event: &Event| EventEntry::of(event).map(|entry| entry.line());
        let secret = Secret {
            meta: Some(Meta {
                version: 7,
                created_index: 7,
                ..Default::default()
            }),
            id: vec![0; 16],
            name: "db".into(),
            ..Default::default()
        };
        let put = event(event::Change::Put(Object {
            object: Some(Any::Secret(Box::new(secret))),
        }));
        assert_eq!(
            line(&put).as_deref(),
            Some("1970-01-01T00:00:01Z secret aaaaaaaaaaaa db created (by user/x)\n")
        );
        let gone = event(event::Change::Deleted(ObjectRef {
            kind: Kind::Task.into(),
            id: vec![0; 16],
        }));
        assert_eq!(
            line(&gone).as_deref(),
            Some("1970-01-01T00:00:01Z task aaaaaaaaaaaa removed (by user/x)\n")
        );
        assert_eq!(serde_json::json!(EventEntry::of(&gone))["index"], 7);
        assert!(kind("colour").is_err());
    }
}
