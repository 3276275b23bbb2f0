//! A list of tasks with a filter by state, for the pages that show several tasks.

use std::cmp::Reverse;

use bulkhead_proto::describe::task_reason;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{GetUsageResponse, Service, Task, TaskState};
use maud::{Markup, html};

use super::{links, usage};
use crate::context::PageContext;
use crate::health::task_state;
use crate::ui::{self, Column};

const TASKS_PER_PAGE: usize = 50;

/// The value of the parameter `state`, its label, and the tasks that it selects.
type StateFilter = (&'static str, &'static str, fn(&Task) -> bool);

const STATE_FILTERS: [StateFilter; 5] = [
    ("", "Current", Task::is_live),
    ("running", "Running", |task| task.state() == TaskState::Running),
    ("pending", "Pending", |task| task.state() == TaskState::Pending),
    ("failed", "Failed", |task| task.state() >= TaskState::Failed),
    ("all", "All", |_| true),
];

/// Renders the tasks of a node or a service in a card.
pub(super) fn section(
    cx: &PageContext<'_>,
    mut tasks: Vec<&Task>,
    samples: Option<&GetUsageResponse>,
) -> Markup {
    tasks.sort_by_cached_key(|task| {
        let service = cx
            .cluster
            .by_id::<Service>(&task.service_id)
            .and_then(Service::name);
        (service, task.slot, Reverse(task.attempt))
    });
    let choices = filter_by_state(cx, &mut tasks);
    ui::card_with("Tasks", choices, table(cx, &tasks, samples))
}

/// Keeps the tasks that the parameter `state` selects, and returns the links to the other states.
pub(super) fn filter_by_state(cx: &PageContext<'_>, tasks: &mut Vec<&Task>) -> Markup {
    let options = STATE_FILTERS.map(|(value, label, selects)| {
        (
            value,
            label,
            Some(tasks.iter().filter(|task| selects(task)).count()),
        )
    });
    let chosen = STATE_FILTERS
        .into_iter()
        .find(|(value, ..)| *value == cx.parameter("state"));
    let (.., selects) = chosen.unwrap_or(STATE_FILTERS[0]);
    tasks.retain(|task| selects(task));
    ui::choices(cx.link, "state", &options)
}

/// Renders the requested page of `tasks`. With `samples`, the table also shows their usage.
pub(super) fn table(cx: &PageContext<'_>, tasks: &[&Task], samples: Option<&GetUsageResponse>) -> Markup {
    if tasks.is_empty() {
        return ui::empty("No tasks match", "", None);
    }
    let cluster = cx.cluster;
    let (tasks, pagination) = ui::paginate(cx.link, tasks, TASKS_PER_PAGE);
    let cells = |task: &&Task| {
        let (tone, state) = task_state(cluster, task);
        let reason = task_reason(task, cluster.is_on_down_node(task));
        [
            links::task(cluster, task),
            ui::badge(tone, state),
            links::node(cluster, &task.node_id),
            html! { "v" (task.spec_version) },
            ui::time(task.status.as_ref().map_or(0, |status| status.at), cx.now),
            html! { @if !reason.is_empty() { span.muted.clamped { (ui::text(&reason)) } } },
        ]
    };
    let [name, state, node, version, since] = ["Task", "State", "Node", "Version", "Since"].map(Column::Text);
    let reason = Column::Prose("Reason");
    let table = match samples.filter(|samples| !samples.tasks.is_empty()) {
        None => ui::table(
            [name, state, node, version, since, reason],
            tasks.iter().map(cells),
        ),
        Some(samples) => {
            let row = |task: &&Task| {
                let sample = samples.tasks.iter().find(|sample| sample.task_id == task.id);
                let meters = sample.and_then(|sample| {
                    Some(usage::meters(
                        sample.usage.as_ref()?,
                        sample.limit_cpu_millis,
                        sample.limit_memory_bytes,
                    ))
                });
                let ([name, state, node, version, since, reason], [cpu, memory]) =
                    (cells(task), meters.unwrap_or_default());
                [name, state, node, version, since, cpu, memory, reason]
            };
            let columns = [
                name,
                state,
                node,
                version,
                since,
                Column::Text("CPU"),
                Column::Text("Memory"),
                reason,
            ];
            ui::table(columns, tasks.iter().map(row))
        }
    };
    html! { (table) (pagination) }
}
