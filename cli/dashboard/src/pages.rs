//! The pages. Each is a pure function from a [`PageContext`] to markup.

pub(crate) mod confirm;
mod events;
mod ingress;
mod links;
mod logs;
mod machines;
mod node;
mod nodes;
mod overview;
mod placement;
mod replicas;
mod security;
mod service;
mod services;
mod stack;
mod stacks;
mod task;
mod task_list;
mod tasks;
#[cfg(test)]
mod tests;
mod topology;
mod traffic;
mod usage;

use bulkhead_proto::permission::Permission;
use maud::{Markup, html};

use crate::context::PageContext;
use crate::model::Connection;
use crate::route::Route;
use crate::ui;

/// The content of a document.
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) title: String,
    pub(crate) body: Markup,
}

impl Page {
    /// Creates the page of an object that does not exist, or that the user may not see.
    fn not_found(noun: &str, name: &str) -> Self {
        let explanation = "It may have been removed, or your roles may not include it.";
        Self::titled(
            "Not found",
            "",
            ui::empty(&format!("There is no {noun} {name}"), explanation, None),
        )
    }

    /// Creates a page that starts with `title` as its heading.
    fn titled(title: &str, description: &str, body: Markup) -> Self {
        Self {
            title: title.to_owned(),
            body: html! { (ui::page_header(&[], title, html! {}, description, html! {})) (body) },
        }
    }
}

/// Renders the page at `cx.link`.
pub(crate) fn render(cx: &PageContext<'_>, form: &confirm::Form<'_>) -> Page {
    if let Some(page) = unavailable(cx) {
        return page;
    }
    match &cx.link.route {
        Route::Overview => overview::render(cx),
        Route::Topology => topology::render(cx),
        Route::Nodes => nodes::render(cx),
        Route::Node(name) => node::render(cx, name),
        Route::Stacks => stacks::render(cx),
        Route::Stack(name) => stack::render(cx, name),
        Route::Services => services::render(cx),
        Route::Service(name) => service::render(cx, name),
        Route::Tasks => tasks::render(cx),
        Route::Task(id) => task::render(cx, id),
        Route::Traffic => traffic::render(cx),
        Route::Ingress => ingress::render(cx),
        Route::Security => security::render(cx),
        Route::Exposure(name) => security::render_exposure(cx, name),
        Route::Machines => machines::render(cx),
        Route::Events => events::render(cx),
        Route::Confirm(kind, target) => confirm::render(cx, *kind, target, form),
    }
}

/// Returns the page to show instead if the snapshot is empty for another reason than an empty cluster.
fn unavailable(cx: &PageContext<'_>) -> Option<Page> {
    let access = &cx.cluster.access;
    let reads_audit_log = cx.link.route == Route::Events && access.allows(Permission::Audit, "");
    let (title, body) = match &cx.cluster.connection {
        Connection::Denied(problem) => (
            "Access denied",
            ui::error(
                "The managers do not accept your credential",
                &problem.message,
                &problem.hint,
            ),
        ),
        Connection::Loading | Connection::Stale { .. } if access.name().is_empty() => (
            "Connecting",
            ui::empty(
                "Waiting for the managers",
                "This page updates itself when they respond.",
                None,
            ),
        ),
        Connection::Loading | Connection::Live | Connection::Stale { .. } => {
            if access.allows_anywhere(Permission::Read) || reads_audit_log {
                return None;
            }
            ("Not permitted", ui::not_permitted("this page", Permission::Read))
        }
    };
    Some(Page::titled(title, "", body))
}
