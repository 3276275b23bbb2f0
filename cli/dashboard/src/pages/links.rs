//! Links to the pages of nodes, services and tasks.

use bulkhead_proto::describe;
use bulkhead_proto::wire::{Node, Service, Task};
use maud::{Markup, html};

use crate::model::Snapshot;
use crate::route::Route;
use crate::ui;

/// Renders the name of the node with this ID as a link. An unknown node gives no markup.
pub(super) fn node(cluster: &Snapshot, id: &[u8]) -> Markup {
    html! { @if let Some(node) = cluster.by_id::<Node>(id) { (named(Route::Node, &node.name)) } }
}

/// Renders a service's name, as a link if the user can see such a service.
pub(super) fn service(cluster: &Snapshot, name: &str) -> Markup {
    match cluster.named::<Service>(name) {
        Some(_) => named(Route::Service, name),
        None => ui::text(name),
    }
}

/// Renders a task's name as a link.
pub(super) fn task(cluster: &Snapshot, task: &Task) -> Markup {
    html! { a href=(Route::Task(describe::id(&task.id))) { (ui::text(&cluster.task_name(task))) } }
}

/// Renders a name as a link to its page. An empty name gives no markup.
pub(super) fn named(route: fn(String) -> Route, name: &str) -> Markup {
    html! { @if !name.is_empty() { a href=(route(name.to_owned())) { (ui::text(name)) } } }
}
