//! Events and audit: the recent changes to objects and the audit log, as one stream.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use bulkhead_proto::audit::action_name;
use bulkhead_proto::describe;
use bulkhead_proto::object::{KINDS, ObjectKey, noun};
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{AuditAction, AuditRecord, Kind, Node, User};
use maud::{Markup, html};

use super::{Page, security};
use crate::context::PageContext;
use crate::model::RecentEvent;
use crate::query::Fetched;
use crate::route::{Link, Route};
use crate::ui::{self, Column, Tone};

const PAGE_SIZE: usize = 50;

/// One entry of the stream.
#[derive(Clone, Copy)]
enum Entry<'a> {
    Change(&'a RecentEvent),
    Audit(&'a AuditRecord),
}

impl<'a> Entry<'a> {
    fn index(self) -> u64 {
        match self {
            Self::Change(event) => event.index,
            Self::Audit(record) => record.index,
        }
    }

    fn key(self) -> Option<ObjectKey> {
        match self {
            Self::Change(event) => Some(event.key),
            Self::Audit(record) => ObjectKey::from_wire(record.object.as_ref()?),
        }
    }

    fn name(self) -> &'a str {
        match self {
            Self::Change(event) => &event.name,
            Self::Audit(record) => &record.name,
        }
    }

    fn is_denial(self) -> bool {
        matches!(self, Self::Audit(record) if record.action() == AuditAction::Deny)
    }

    /// Returns the time, the action, the actor and the details.
    fn describe(self, cx: &PageContext<'_>) -> (i64, String, String, String) {
        match self {
            // The audit log names actions in the present tense.
            Self::Change(event) => (
                event.at,
                event.action.trim_end_matches('d').to_owned(),
                actor(cx, event),
                event.detail.clone(),
            ),
            Self::Audit(record) => (
                record.at,
                action_name(record.action()),
                (cx.describe.audit_actor)(record),
                (cx.describe.audit_detail)(record),
            ),
        }
    }
}

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let audit = cx
        .cluster
        .access
        .allows(Permission::Audit, "")
        .then(|| cx.audit());
    let records = audit.as_ref().and_then(Fetched::ready);
    let mut entries = merge(cx, records);
    entries.retain(|entry| is_selected(cx, *entry));
    let (shown, pagination) = ui::paginate(cx.link, &entries, PAGE_SIZE);
    let sources = [
        ("", "All", None),
        ("changes", "Changes", None),
        ("audit", "Audit", None),
        ("denied", "Denied", None),
    ];
    let body = html! {
        .toolbar {
            .row {
                @if audit.is_some() { (ui::choices(cx.link, "source", &sources)) }
                (kind_filter(cx))
            }
            (ui::filter(cx.link, "Object, actor or detail"))
        }
        @if let Some(Fetched::Failed(problem)) = audit {
            (ui::notice(Tone::Warning, "The audit log is unavailable", html! { p.message { (ui::sentence(&problem.message)) } }))
        }
        @if shown.is_empty() {
            (ui::empty("No events", "Nothing recent matches the filters.", None))
        } @else {
            (ui::table(
                [Column::Text("Object"), Column::Text("Action"), Column::Prose("Detail"), Column::Text("By"), Column::Text("Time")],
                shown.iter().map(|entry| row(cx, *entry)),
            ))
            (pagination)
        }
    };
    let description = match audit {
        Some(_) => "Recent changes and the audit log, the newest first.",
        None => "Recent changes, the newest first. The audit log needs the role auditor.",
    };
    Page::titled("Events and audit", description, body)
}

/// Returns the changes and the audit records, the newest first. An audit record replaces the change that it describes,
/// unless only changes are requested.
fn merge<'a>(cx: &PageContext<'a>, records: Option<&'a VecDeque<AuditRecord>>) -> Vec<Entry<'a>> {
    let records = records.filter(|_| cx.parameter("source") != "changes");
    let mut entries = Vec::from_iter(records.into_iter().flatten().rev().map(Entry::Audit));
    let audited = BTreeSet::from_iter(entries.iter().map(|entry| (entry.index(), entry.key())));
    let changes = cx.cluster.events().map(Entry::Change);
    entries.extend(changes.filter(|entry| !audited.contains(&(entry.index(), entry.key()))));
    entries.sort_by_key(|entry| Reverse(entry.index()));
    entries
}

fn is_selected(cx: &PageContext<'_>, entry: Entry<'_>) -> bool {
    let is_from_source = match cx.parameter("source") {
        "audit" => matches!(entry, Entry::Audit(_)),
        "denied" => entry.is_denial(),
        _ => true,
    };
    let kind = cx.parameter("kind");
    let is_of_kind = kind.is_empty() || entry.key().is_some_and(|key| noun(key.kind()) == kind);
    let has_text = || {
        let (_, action, actor, detail) = entry.describe(cx);
        ui::matches(cx.link, &[entry.name(), &action, &actor, &detail])
    };
    is_from_source && is_of_kind && (cx.parameter("q").is_empty() || has_text())
}

fn kind_filter(cx: &PageContext<'_>) -> Markup {
    html! {
        form.filter method="get" action=(Route::Events) data-submit-on-change {
            @for name in ["source", "q"] {
                @if !cx.parameter(name).is_empty() { input type="hidden" name=(name) value=(cx.parameter(name)); }
            }
            select #kind name="kind" aria-label="Kind of object" {
                option value="" { "All objects" }
                @for about in KINDS { option selected[about.noun == cx.parameter("kind")] { (about.noun) } }
            }
            button.without-js type="submit" { "Apply" }
        }
    }
}

fn row(cx: &PageContext<'_>, entry: Entry<'_>) -> [Markup; 5] {
    let (at, action, actor, detail) = entry.describe(cx);
    [
        entry.key().map_or_else(
            || html! { span.muted { "request" } },
            |key| object(cx, key, entry.name()),
        ),
        if entry.is_denial() {
            ui::badge(Tone::Bad, &action)
        } else {
            ui::text(&action)
        },
        html! { span.muted { (ui::text(&detail)) } },
        html! { @if !actor.is_empty() { a href=(Route::Events.with("q", &actor)) { (ui::text(&actor)) } } },
        html! { span.muted { (ui::time(at, cx.now)) } },
    ]
}

/// Renders an object's kind and name, with a link if the object still exists and a page shows it.
pub(super) fn object(cx: &PageContext<'_>, key: ObjectKey, name: &str) -> Markup {
    let name = match name {
        _ if key.kind() == Kind::Cluster => ui::text(cx.cluster_name),
        "" => html! { (format!("{:.12}", describe::id(key.id()))) },
        name => ui::text(name),
    };
    html! {
        @if let Some(link) = cx.cluster.object(key).and_then(page_of) { a href=(link) { (name) } } @else { (name) }
        span.note { (noun(key.kind())) }
    }
}

fn page_of(object: &Any) -> Option<Link> {
    let name = object.name().unwrap_or_default();
    Some(match object {
        Any::Node(node) => Route::Node(node.name.clone()).into(),
        Any::Service(_) => Route::Service(name.to_owned()).into(),
        Any::Stack(_) => Route::Stack(name.to_owned()).into(),
        Any::Task(task) => Route::Task(describe::id(&task.id)).into(),
        Any::Secret(secret) => security::View::Secrets.link().with("q", &secret.name),
        Any::User(_) | Any::Grant(_) => security::View::Access.link(),
        Any::Cluster(_) => security::View::Certificates.link(),
        Any::TrustFile(_) | Any::PendingTrustChange(_) => security::View::Signatures.link(),
        Any::Group(_) | Any::Instance(_) => Route::Machines.with("q", name),
        Any::JoinToken(_)
        | Any::Image(_)
        | Any::Volume(_)
        | Any::Registry(_)
        | Any::Webhook(_)
        | Any::Network(_)
        | Any::AddressLease(_)
        | Any::StackLock(_)
        | Any::HostCertificate(_)
        | Any::DistrustedNode(_)
        | Any::Config(_) => {
            return None;
        }
    })
}

/// Returns the actor of a change, with its name in place of its ID if the user may see that.
pub(super) fn actor(cx: &PageContext<'_>, event: &RecentEvent) -> String {
    let id = event.actor.split_once('/').map_or("", |(_, id)| id);
    let user = cx.cluster.by_id_text::<User>(id).map(|user| &user.name);
    let name = user.or_else(|| Some(&cx.cluster.by_id_text::<Node>(id)?.name));
    (cx.describe.audit_actor)(&AuditRecord {
        actor: event.actor.clone(),
        actor_name: name.cloned().unwrap_or_default(),
        ..AuditRecord::default()
    })
}
