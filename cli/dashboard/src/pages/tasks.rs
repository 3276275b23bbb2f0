//! The tasks of all services.

use std::cmp::Reverse;

use bulkhead_proto::describe;
use bulkhead_proto::wire::{Node, Service, Task};
use maud::html;

use super::{Page, task_list};
use crate::context::PageContext;
use crate::ui;

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let cluster = cx.cluster;
    let mut tasks = Vec::new();
    for service in cluster.sorted::<Service>() {
        let first = tasks.len();
        tasks.extend(cluster.tasks_of(service));
        tasks[first..].sort_unstable_by_key(|task| (task.slot, Reverse(task.attempt)));
    }
    if !cx.parameter("q").is_empty() {
        tasks.retain(|task: &&Task| {
            let node = cluster.by_id::<Node>(&task.node_id).map_or("", |node| &node.name);
            ui::matches(cx.link, &[&cluster.task_name(task), node])
                || describe::id(&task.id).starts_with(cx.parameter("q"))
        });
    }
    let states = task_list::filter_by_state(cx, &mut tasks);
    let body = html! {
        (ui::page_header(&[], "Tasks", html! {}, "Each task is one attempt to run one replica of a service.", html! {}))
        .toolbar { (states) (ui::filter(cx.link, "Task, node or ID")) }
        (task_list::table(cx, &tasks, None))
    };
    Page {
        title: "Tasks".into(),
        body,
    }
}
