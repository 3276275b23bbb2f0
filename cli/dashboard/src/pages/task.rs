//! One task: why it is in its state, its usage, its log and the other attempts of its replica.

use bulkhead_client::backup::image_label;
use std::cmp::Reverse;

use bulkhead_proto::describe;
use bulkhead_proto::wire::{
    ExplainRequest, GetUsageRequest, LogsRequest, Service, ServiceSpec, Task, TaskState,
};
use maud::{Markup, html};

use super::{Page, links, logs, placement, usage};
use crate::context::PageContext;
use crate::health::task_state;
use crate::route::Route;
use crate::ui::{self, Tone};

/// Maximum number of attempts of a replica that the page lists.
const MAX_ATTEMPTS: usize = 10;

pub(super) fn render(cx: &PageContext<'_>, id: &str) -> Page {
    let cluster = cx.cluster;
    let task = cluster.by_id_text::<Task>(id);
    let Some((task, spec)) = task.and_then(|task| Some((task, cluster.spec_of(task)?))) else {
        return Page::not_found("task", id);
    };
    let (title, (tone, state)) = (cluster.task_name(task), task_state(cluster, task));
    let reason = describe::task_reason(task, cluster.is_on_down_node(task));
    let parents = [
        ("Services", Route::Services),
        (&*spec.name, Route::Service(spec.name.clone())),
    ];
    let body = html! {
        (ui::page_header(&parents, &title, ui::badge(tone, state), "", html! {}))
        @if !reason.is_empty() {
            (ui::notice(if tone == Tone::Good { Tone::Neutral } else { tone }, "Reason", html! { p.message { (ui::text(&reason)) } }))
        }
        @if task.state() == TaskState::Pending {
            (placement::render(cx, ExplainRequest { task: id.to_owned(), ..Default::default() }))
        }
        @if task.state() == TaskState::Running {
            (usage::charts(cx, &cx.usage(GetUsageRequest { task: id.to_owned(), history: true, ..Default::default() }), usage::Scope::Tasks))
        }
        .columns { (ui::card("Properties", properties(cx, task, spec))) (ui::card("Attempts of this replica", attempts(cx, task))) }
        @if !task.node_id.is_empty() { (logs::card(cx, &spec.stack, LogsRequest { task: id.to_owned(), ..Default::default() })) }
    };
    Page { title, body }
}

fn properties(cx: &PageContext<'_>, task: &Task, spec: &ServiceSpec) -> Markup {
    let status = task.status.clone().unwrap_or_default();
    let optional = |value: Option<i32>| html! { @if let Some(value) = value { (value) } };
    let versions = Route::Service(spec.name.clone()).with("view", "versions");
    ui::facts([
        ("Service", links::service(cx.cluster, &spec.name)),
        ("Node", links::node(cx.cluster, &task.node_id)),
        ("Image", html! { code { (ui::text(image_label(spec))) } }),
        ("Version", html! { a href=(versions) { "v" (task.spec_version) } }),
        (
            "Desired state",
            html! { (describe::desired_state(task.desired())) },
        ),
        (
            "Created",
            ui::time(task.meta.as_ref().map_or(0, |meta| meta.created_at), cx.now),
        ),
        ("State changed", ui::time(status.at, cx.now)),
        (
            "Starts",
            ui::time(
                if task.is_live() && task.start_after > cx.now {
                    task.start_after
                } else {
                    0
                },
                cx.now,
            ),
        ),
        ("Restarts", html! { (task.restarts) }),
        ("Exit code", optional(status.exit_code)),
        ("Signal", optional(status.signal)),
        ("ID", html! { code { (describe::id(&task.id)) } }),
    ])
}

fn attempts(cx: &PageContext<'_>, shown: &Task) -> Markup {
    let service = cx.cluster.by_id::<Service>(&shown.service_id);
    let all = service
        .into_iter()
        .flat_map(|service| cx.cluster.tasks_of(service));
    let mut attempts = Vec::from_iter(all.filter(|task| task.slot == shown.slot));
    attempts.sort_by_key(|task| Reverse(task.attempt));
    ui::list(attempts.iter().take(MAX_ATTEMPTS).map(|task| {
        let (tone, state) = task_state(cx.cluster, task);
        html! {
            .row.spread {
                .row {
                    @if task.id == shown.id {
                        strong { "Attempt " (task.attempt) } span.muted { "(this task)" }
                    } @else {
                        a href=(Route::Task(describe::id(&task.id))) { "Attempt " (task.attempt) }
                    }
                    (ui::badge(tone, state))
                }
                span.note { (ui::time(task.status.as_ref().map_or(0, |status| status.at), cx.now)) }
            }
        }
    }))
}
