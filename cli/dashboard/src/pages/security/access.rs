//! The users, the join tokens and the grants of host access.

use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Grant, JoinToken, Node, User};
use bulkhead_proto::{describe, limits};
use maud::{Markup, html};

use super::{PAGE_SIZE, exposure_link, service_link};
use crate::context::PageContext;
use crate::route::Route;
use crate::ui::{self, Column, Tone};

pub(super) fn render(cx: &PageContext<'_>) -> Markup {
    html! {
        @if cx.cluster.access.allows(Permission::Admin, "") {
            (users(cx))
            (ui::card("Join tokens", join_tokens(cx)))
        } @else {
            (ui::card("Your roles", ui::tags(cx.cluster.access.bindings().iter().map(ToString::to_string))))
            (ui::card("Users", ui::not_permitted("other users", Permission::Admin)))
        }
        (ui::card("Grants of host access", grants(cx)))
    }
}

/// Renders an expiry time, with a warning if less than `warning` remains. An unset time means never.
pub(super) fn expiry(at: i64, now: i64, warning: Duration) -> Markup {
    let relative = describe::relative_time(at, now);
    match at {
        0 => html! { span.muted { "never" } },
        _ if at <= now => ui::status(Tone::Bad, &format!("expired {relative}")),
        _ if at - now < millis(warning) => ui::status(Tone::Warning, &relative),
        _ => ui::time(at, now),
    }
}

fn users(cx: &PageContext<'_>) -> Markup {
    let users = Vec::from_iter(cx.cluster.sorted::<User>());
    let (shown, pagination) = ui::paginate(cx.link, &users, PAGE_SIZE);
    let rows = shown.iter().map(|user| {
        let unused = user.login_tokens.iter().filter(|token| token.expires_at > cx.now).count();
        [
            html! { a href=(Route::Events.with("q", format!("user/{}", user.name))) { (ui::text(&user.name)) } },
            ui::tags(user.bindings.iter().map(ToString::to_string)),
            html! {
                (ui::count(user.credentials.len(), "key"))
                @if unused > 0 { span.note { (ui::count(unused, "unused login token")) } }
            },
            expiry(user.expires_at, cx.now, limits::USER_EXPIRY_WARNING),
        ]
    });
    let columns = [
        Column::Text("User"),
        Column::Prose("Roles"),
        Column::Text("Credentials"),
        Column::Text("Expires"),
    ];
    let body = html! {
        @if shown.is_empty() {
            (ui::empty("No users", "Only root on a manager can use the cluster.", Some("bulkhead help user create")))
        } @else {
            (ui::table(columns, rows))
        }
    };
    html! { (ui::card("Users", body)) (pagination) }
}

fn join_tokens(cx: &PageContext<'_>) -> Markup {
    let tokens = cx.cluster.all::<JoinToken>();
    let tokens = Vec::from_iter(tokens.filter(|token| token.expires_at > cx.now && token.uses_left > 0));
    let rows = tokens.iter().take(PAGE_SIZE).map(|token| {
        [
            html! { "A " (describe::role(token.role())) " " (ui::text(&token.for_node)) },
            html! { @if token.approve { "Required" } @else { "Not required" } },
            html! { (ui::number(token.uses_left)) },
            ui::time(token.expires_at, cx.now),
        ]
    });
    let columns = [
        Column::Text("Admits"),
        Column::Text("Approval"),
        Column::Number("Uses left"),
        Column::Text("Expires"),
    ];
    html! {
        @if tokens.is_empty() { p.muted { "No token can admit a node." } } @else { (ui::table(columns, rows)) }
        @if tokens.len() > PAGE_SIZE { (ui::command("bulkhead cluster join-token ls")) }
    }
}

fn grants(cx: &PageContext<'_>) -> Markup {
    let mut grants = Vec::from_iter(cx.cluster.all::<Grant>());
    grants.sort_by_key(|grant| (&grant.stack, &grant.service, &grant.host_path));
    let rows = grants.iter().map(|grant| {
        [
            ui::text(&(cx.describe.granted_resource)(grant)),
            html! {
                @if grant.stack.is_empty() {
                    (service_link(&grant.service))
                } @else {
                    a href=(Route::Stack(grant.stack.clone())) { "stack " (ui::text(&grant.stack)) }
                }
            },
            match cx.cluster.by_id::<Node>(&grant.node_id) {
                Some(node) => exposure_link(&node.name),
                None if grant.node_id.is_empty() => html! { "every node" },
                None => html! { span.muted { "removed node" } },
            },
            ui::text(&grant.reason),
            expiry(grant.expires_at, cx.now, Duration::ZERO),
        ]
    });
    let columns = [
        Column::Text("Resource"),
        Column::Text("For"),
        Column::Text("On"),
        Column::Prose("Reason"),
        Column::Text("Expires"),
    ];
    html! {
        @if grants.is_empty() {
            p.muted { "No service may use a directory, a device or the network of its host." }
        } @else {
            (ui::table(columns, rows))
        }
    }
}
