//! The signed metadata that decides what may run.
//!
//! The page shows what the managers store. `bulkhead trust status` also verifies it against the user's pinned root.

use std::time::Duration;

use bulkhead_proto::describe;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{Image, Kind, PendingTrustChange, Service, TrustFile};
use maud::{Markup, html};

use super::PAGE_SIZE;
use super::access::expiry;
use crate::context::PageContext;
use crate::ui::{self, Column, Tone};

pub(super) fn render(cx: &PageContext<'_>) -> Markup {
    let cluster = cx.cluster;
    let specs = cluster.all::<Service>().filter_map(current_spec);
    let defined = specs.filter(|spec| !spec.definition.is_empty()).count();
    let published = cluster
        .all::<Image>()
        .filter(|image| !image.signatures.is_empty())
        .count();
    let share = |part, kind| html! { (ui::number(part)) small { " of " (ui::number(cluster.count(kind))) } };
    let pending = Vec::from_iter(cluster.all::<PendingTrustChange>());
    let pending_rows = pending.iter().map(|change| {
        [
            html! { code { (format!("{:.12}", describe::id(&change.id))) } },
            ui::text(&change.description),
            ui::time(change.meta.as_ref().map_or(0, |meta| meta.created_at), cx.now),
        ]
    });
    html! {
        .stats {
            (ui::stat("Services", share(defined, Kind::Service), html! { "have a signed definition" }))
            (ui::stat("Images", share(published, Kind::Image), html! { "have a publisher's signature" }))
            (ui::stat("Pending changes", html! { (pending.len()) }, html! { "wait for signatures" }))
        }
        (ui::notice(Tone::Neutral, "This is what the managers report", html! {
            p { "To verify the signatures against your own pinned root, and to see the trust level:" }
            (ui::command("bulkhead trust status"))
        }))
        @if !pending.is_empty() {
            (ui::card("Pending changes", ui::table(
                [Column::Text("Change"), Column::Prose("Description (not signed)"), Column::Text("Proposed")],
                pending_rows,
            )))
        }
        (roles(cx))
    }
}

fn roles(cx: &PageContext<'_>) -> Markup {
    let root_version = |file: &TrustFile| file.name.strip_suffix(".root")?.parse::<u64>().ok();
    let newest_root = cx.cluster.all::<TrustFile>().filter_map(root_version).max();
    let is_current =
        |file: &&TrustFile| root_version(file).is_none_or(|version| Some(version) == newest_root);
    let mut files = Vec::from_iter(cx.cluster.all::<TrustFile>().filter(is_current));
    files.sort_by_key(|file| (file.expires_at, &file.name));
    let (shown, pagination) = ui::paginate(cx.link, &files, PAGE_SIZE);
    let rows = shown.iter().map(|file| {
        // The managers renew their own roles, and warn only about those that need a key holder.
        let mut warnings = cx.cluster.status.trust.iter().flat_map(|trust| &trust.expiring);
        let name = root_version(file).map_or(&*file.name, |_| "root");
        let warning = if warnings.any(|role| role.role == name) {
            Duration::MAX
        } else {
            Duration::ZERO
        };
        [
            ui::text(name),
            ui::time(file.meta.as_ref().map_or(0, |meta| meta.updated_at), cx.now),
            expiry(file.expires_at, cx.now, warning),
        ]
    });
    let body = html! {
        @if shown.is_empty() {
            p.muted { "The cluster has no signed metadata that you may read." }
        } @else {
            (ui::table(["Role", "Signed", "Expires"].map(Column::Text), rows))
        }
    };
    html! { (ui::card_with("Signed metadata", html! { "The next to expire first" }, body)) (pagination) }
}
