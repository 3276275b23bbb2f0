//! The root CA, the progress of its rotation, and the certificates of the nodes.

use std::time::Duration;

use bulkhead_proto::describe;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Node, RotationNode, RotationPhase, RotationStatus};
use data_encoding::HEXLOWER;
use maud::{Markup, html};

use super::access::expiry;
use super::{PAGE_SIZE, exposure_link};
use crate::context::PageContext;
use crate::ui::{self, Column, Tone};

pub(super) fn render(cx: &PageContext<'_>) -> Markup {
    if !cx.cluster.access.allows(Permission::Read, "") {
        return ui::not_permitted("the whole cluster's certificates", Permission::Read);
    }
    ui::fetched(&cx.rotation(), |status| match status.phase() {
        RotationPhase::Unspecified => html! { (root(cx, status)) (node_certificates(cx)) },
        RotationPhase::Bundle => rotation(
            cx,
            status,
            "Step 1 of 2: every node learns to trust the new root, while the old one still signs.",
        ),
        RotationPhase::Issue => rotation(
            cx,
            status,
            "Step 2 of 2: the new root signs, and every node renews its certificate.",
        ),
    })
}

/// Renders the start of a key ID, as `bulkhead ca status` does.
fn key_id(id: &[u8]) -> Markup {
    html! { @if let Some(start) = id.get(..8) { code { (HEXLOWER.encode(start)) } } }
}

fn root(cx: &PageContext<'_>, status: &RotationStatus) -> Markup {
    let validity = Duration::from_millis(cx.cluster.status.node_certificate_validity_ms);
    let signer = status.signers.first();
    let body = html! {
        (ui::facts([
            ("Signing root", html! { span #issuer { (key_id(&status.issuer)) } }),
            ("Its key", html! {
                @if let Some(signer) = signer { "Held by " (ui::text(&signer.url)) } @else { "Encrypted in the cluster's state" }
            }),
            ("Signer", html! {
                @if let Some(signer) = signer.filter(|signer| signer.failing_since != 0) { (ui::status(Tone::Bad, &signer.reason)) }
            }),
            ("Node certificates", html! { "Valid for " (describe::rough_duration(validity)) ", and renewed automatically" }),
            ("Previous root", html! {
                @if status.previous_root_expires_at > cx.now {
                    "Accepted between managers; expires " (ui::time(status.previous_root_expires_at, cx.now))
                }
            }),
        ]))
        (ui::command("bulkhead ca rotate"))
    };
    ui::card_with("Root CA", ui::badge(Tone::Good, "no rotation in progress"), body)
}

fn node_certificates(cx: &PageContext<'_>) -> Markup {
    let mut nodes = Vec::from_iter(
        cx.cluster
            .all::<Node>()
            .filter_map(|node| Some((node, node.keys.last()?))),
    );
    nodes.sort_by_key(|(node, key)| (key.not_after, &node.name));
    let (shown, pagination) = ui::paginate(cx.link, &nodes, PAGE_SIZE);
    let rows = shown.iter().map(|(node, key)| {
        // A node renews its certificate before four fifths of the validity period have passed.
        let overdue = Duration::from_millis(key.not_after.abs_diff(key.not_before) / 6);
        [
            exposure_link(&node.name),
            html! { (describe::role(node.role())) },
            key_id(&key.key_id),
            key_id(&node.issuer),
            expiry(key.not_after, cx.now, overdue),
        ]
    });
    let columns = ["Node", "Role", "Key", "Issued by", "Expires"].map(Column::Text);
    html! { (ui::card_with("Node certificates", html! { "The next to expire first" }, ui::table(columns, rows))) (pagination) }
}

fn rotation(cx: &PageContext<'_>, status: &RotationStatus, step: &str) -> Markup {
    let mut nodes = Vec::from_iter(&status.nodes);
    nodes.sort_by_key(|node| (node.uses, node.trusts, &node.name));
    let count = |is_counted: fn(&RotationNode) -> bool| {
        status.nodes.iter().filter(|node| is_counted(node)).count() as u64
    };
    let parts = [
        (Tone::Good, count(|node| node.uses), "renewed"),
        (
            Tone::Active,
            count(|node| node.trusts && !node.uses),
            "trusting the new root",
        ),
        (Tone::Neutral, count(|node| !node.trusts && !node.uses), "waiting"),
    ];
    let (shown, pagination) = ui::paginate(cx.link, &nodes, PAGE_SIZE);
    let check = |is_done| {
        if is_done {
            ui::status(Tone::Good, "yes")
        } else {
            ui::status(Tone::Active, "not yet")
        }
    };
    let rows = shown.iter().map(|node| {
        [
            html! { (exposure_link(&node.name)) span.note { (describe::role(node.role())) } },
            check(node.trusts),
            check(node.uses),
            html! { span.muted { (ui::text(&node.lag_reason)) } },
        ]
    });
    let columns = [
        Column::Text("Node"),
        Column::Text("Trusts the new root"),
        Column::Text("Has a new certificate"),
        Column::Prose("Delay"),
    ];
    let summary = html! {
        p #rotation { (step) }
        (ui::progress(&parts, nodes.len() as u64))
        @if !status.paused.is_empty() {
            (ui::notice(Tone::Warning, "The rotation is paused", html! { p.message { (ui::sentence(&status.paused)) } }))
        }
        (ui::facts([
            ("Signing root", key_id(&status.issuer)),
            ("New root", key_id(&status.next)),
            ("Started", ui::time(status.started_at, cx.now)),
            ("Stops waiting for nodes", ui::time(status.deadline, cx.now)),
        ]))
    };
    html! {
        (ui::card_with("Root CA", ui::badge(Tone::Active, "rotating"), summary))
        (ui::card_with("Nodes", html! { "The slowest first" }, ui::table(columns, rows)))
        (pagination)
    }
}
