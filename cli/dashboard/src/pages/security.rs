//! Security: what each node holds, who has access, and the state of certificates and signatures.

mod access;
mod certificates;
mod exposure;
mod holdings;
mod signatures;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::describe;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Cluster, Kind, Node, Secret};
use maud::{Markup, html};

pub(super) use self::exposure::render as render_exposure;
use self::holdings::{held_secrets, held_tasks};
use super::{Page, links};
use crate::context::PageContext;
use crate::route::{Link, Route};
use crate::ui::{self, Column, Tone};

const PAGE_SIZE: usize = 50;
/// Maximum number of names in one cell of a table.
const MAX_NAMES: usize = 8;

/// A tab of the page.
#[derive(Debug, Clone, Copy)]
pub(super) enum View {
    Nodes,
    Secrets,
    Access,
    Certificates,
    Signatures,
}

impl View {
    const ALL: [Self; 5] = [
        Self::Nodes,
        Self::Secrets,
        Self::Access,
        Self::Certificates,
        Self::Signatures,
    ];

    fn parameter_and_label(self) -> (&'static str, &'static str) {
        match self {
            Self::Nodes => ("", "Nodes"),
            Self::Secrets => ("secrets", "Secrets"),
            Self::Access => ("access", "Users and grants"),
            Self::Certificates => ("certificates", "Certificates"),
            Self::Signatures => ("signatures", "Signatures"),
        }
    }

    pub(super) fn link(self) -> Link {
        Route::Security.with("view", self.parameter_and_label().0)
    }
}

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let is_requested = |view: &View| view.parameter_and_label().0 == cx.parameter("view");
    let view = View::ALL.into_iter().find(is_requested).unwrap_or(View::Nodes);
    let tabs = View::ALL.map(|view| (view.parameter_and_label().1, view.link()));
    let is_rotating = cx
        .cluster
        .all::<Cluster>()
        .any(|cluster| cluster.rotation.is_some());
    let body = html! {
        (ui::tabs(&tabs, view.parameter_and_label().1))
        @if is_rotating && !matches!(view, View::Certificates) {
            (ui::notice(Tone::Active, "The root CA is being rotated", html! {
                p { a href=(View::Certificates.link()) { "Follow the rotation node by node" } }
            }))
        }
        @match view {
            View::Nodes => (nodes(cx)),
            View::Secrets => (secrets(cx)),
            View::Access => (access::render(cx)),
            View::Certificates => (certificates::render(cx)),
            View::Signatures => (signatures::render(cx)),
        }
    };
    Page::titled(
        "Security",
        "What each node holds, who has access, and when certificates and signatures expire.",
        body,
    )
}

/// Returns whether the machine can decrypt the whole cluster state.
fn is_manager(node: &Node) -> bool {
    node.machine_role().is_raft_member()
}

/// Renders a warning for a user who sees only some stacks, and therefore only a part of what a node holds.
fn partial_view_notice(cx: &PageContext<'_>) -> Markup {
    html! {
        @if !cx.cluster.access.allows(Permission::Read, "") {
            (ui::notice(Tone::Neutral, "You see only your own stacks", html! {
                p { "The nodes may also hold the secrets, tasks and volumes of other stacks." }
            }))
        }
    }
}

/// Renders the first few of `items`, and the number of the others.
fn abridged(items: impl ExactSizeIterator<Item = Markup>) -> Markup {
    let others = items.len().saturating_sub(MAX_NAMES);
    html! {
        @if items.len() > 0 {
            span.tags {
                @for item in items.take(MAX_NAMES) { span.tag { (item) } }
                @if others > 0 { span.muted { "and " (ui::number(others)) " more" } }
            }
        }
    }
}

fn service_link(name: &str) -> Markup {
    links::named(Route::Service, name)
}

fn exposure_link(name: &str) -> Markup {
    links::named(Route::Exposure, name)
}

/// Renders the machines, those that hold the most secrets first.
fn nodes(cx: &PageContext<'_>) -> Markup {
    let machines = cx
        .cluster
        .sorted::<Node>()
        .filter(|node| ui::matches(cx.link, &[&node.name]));
    let mut machines =
        Vec::from_iter(machines.map(|node| (node, held_secrets(cx.cluster, held_tasks(cx.cluster, node)))));
    machines.sort_by_key(|(node, secrets)| Reverse((is_manager(node), secrets.len())));
    let (shown, pagination) = ui::paginate(cx.link, &machines, PAGE_SIZE);
    let total = cx.cluster.count(Kind::Secret);
    let rows = shown.iter().map(|(node, secrets)| {
        let services = BTreeSet::from_iter(held_tasks(cx.cluster, node).map(|task| &task.service_id));
        let held = if is_manager(node) { total } else { secrets.len() };
        [
            html! { (exposure_link(&node.name)) span.note { (describe::role(node.machine_role())) } },
            ui::meter(&format!("{} of {}", ui::number(held), ui::number(total)), held as u64, total as u64),
            html! {
                @if is_manager(node) {
                    (ui::status(Tone::Warning, "The whole cluster"))
                } @else if services.is_empty() {
                    span.muted { "No task and no secret" }
                } @else {
                    .row { (ui::count(services.len(), "service")) (abridged(secrets.keys().map(|(name, _)| ui::text(name)))) }
                }
            },
            html! { a.button href=(Route::Exposure(node.name.clone())) { "Inspect" span.visually-hidden { " " (ui::text(&node.name)) } } },
        ]
    });
    let columns = [
        Column::Text("Node"),
        Column::Text("Secrets"),
        Column::Prose("Root on this node gets"),
        Column::Number("Details"),
    ];
    html! {
        (partial_view_notice(cx))
        .toolbar {
            p.muted { "Select a node to see what an attacker with root on it would get." }
            (ui::filter(cx.link, "Node"))
        }
        @if shown.is_empty() { (ui::empty("No node matches", "", None)) } @else { (ui::table(columns, rows)) }
        (pagination)
    }
}

/// Renders the secrets, each with the workers that hold it and the services that are the reason.
fn secrets(cx: &PageContext<'_>) -> Markup {
    let mut holders: BTreeMap<&[u8], (BTreeSet<&str>, BTreeSet<&str>)> = BTreeMap::new();
    for node in cx.cluster.sorted::<Node>() {
        for ((_, id), uses) in held_secrets(cx.cluster, held_tasks(cx.cluster, node)) {
            let (nodes, services) = holders.entry(id).or_default();
            nodes.insert(&node.name);
            services.extend(uses.iter().map(|used| used.service));
        }
    }
    let mut secrets = Vec::from_iter(
        cx.cluster
            .all::<Secret>()
            .filter(|secret| ui::matches(cx.link, &[&secret.name])),
    );
    secrets.sort_by_key(|secret| (&secret.name, !secret.successor.is_empty()));
    let (shown, pagination) = ui::paginate(cx.link, &secrets, PAGE_SIZE);
    let rows = shown.iter().map(|secret| {
        let (nodes, services) = holders.remove(&*secret.id).unwrap_or_default();
        [
            html! { (ui::text(&secret.name)) @if !secret.successor.is_empty() { span.note { "previous value" } } },
            html! { @if nodes.is_empty() { span.muted { "No worker" } } @else { (abridged(nodes.into_iter().map(exposure_link))) } },
            abridged(services.into_iter().map(service_link)),
            ui::time(secret.meta.as_ref().map_or(0, |meta| meta.created_at), cx.now),
        ]
    });
    let columns = [
        Column::Text("Secret"),
        Column::Prose("Held by"),
        Column::Prose("Because they run"),
        Column::Text("Created"),
    ];
    html! {
        (partial_view_notice(cx))
        .toolbar {
            p.muted { "A worker holds a secret only while it runs a task that uses it. Managers can decrypt all secrets." }
            (ui::filter(cx.link, "Secret"))
        }
        @if shown.is_empty() {
            (ui::empty("No secrets", "", Some("bulkhead secret create NAME FILE")))
        } @else {
            (ui::table(columns, rows))
        }
        (pagination)
    }
}
