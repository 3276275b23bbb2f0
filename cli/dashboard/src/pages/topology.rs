//! The topology: each node with its load and its tasks.

use std::cmp::Reverse;

use bulkhead_proto::describe;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{NodeUsage, Service, Task, UpdateState};
use maud::{Markup, html};

use super::{Page, links, nodes, usage};
use crate::context::PageContext;
use crate::health::{Host, task_state};
use crate::route::Route;
use crate::ui::{self, Tone};

const NODES_PER_PAGE: usize = 24;
/// Maximum number of tasks in one card. Tasks with problems are shown first.
const MAX_TASKS_PER_CARD: usize = 20;

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let (hosts, heading) = nodes::select(cx);
    let (hosts, pagination) = ui::paginate(cx.link, &hosts, NODES_PER_PAGE);
    let load = usage::of_hosts(cx, hosts);
    let (workers, managers): (Vec<&Host<'_>>, Vec<_>) =
        hosts.iter().partition(|host| host.node.role().runs_tasks());
    let body = html! {
        (heading)
        @for (title, hosts) in [("Managers", managers), ("Workers", workers)] {
            @if !hosts.is_empty() {
                section.rows {
                    h2 { (title) }
                    .nodes { @for host in hosts { (node_card(cx, host, load)) } }
                }
            }
        }
        (pagination)
        (unscheduled(cx))
    };
    Page {
        title: "Topology".into(),
        body,
    }
}

fn node_card(cx: &PageContext<'_>, host: &Host<'_>, load: &[NodeUsage]) -> Markup {
    let (node, tone) = (host.node, host.tone(cx.cluster));
    let tasks = Vec::from_iter(cx.cluster.tasks_of(node).filter(|task| task.is_live()));
    html! {
        article.node.(tone.class()) id={ "node-" (describe::id(&node.id)) } {
            header {
                div {
                    h3 { (links::named(Route::Node, &node.name)) }
                    span.note { (host.roles()) @if !node.address.is_empty() { " · " (ui::text(&node.address)) } }
                }
                .row { (nodes::badges(cx, host)) }
            }
            @if tone >= Tone::Warning && !node.status_reason.is_empty() { p.note.clamped.message { (ui::text(&node.status_reason)) } }
            @if let Some([cpu, memory]) = usage::host_meters(load, host) { .node-load { (cpu) (memory) } }
            @if !tasks.is_empty() {
                (chips(cx, tasks, &Route::Node(node.name.clone())))
            } @else if node.role().runs_tasks() {
                p.note { "No tasks" }
            }
        }
    }
}

fn unscheduled(cx: &PageContext<'_>) -> Markup {
    let tasks = Vec::from_iter(
        cx.cluster
            .all::<Task>()
            .filter(|task| task.node_id.is_empty() && task.is_live()),
    );
    html! {
        @if !tasks.is_empty() {
            section.rows {
                h2 { "Waiting for a node" }
                .node { (chips(cx, tasks, &Route::Tasks.with("state", "pending"))) }
            }
        }
    }
}

/// Renders the most urgent of `tasks`, and a link to `all` if there are more.
fn chips(cx: &PageContext<'_>, mut tasks: Vec<&Task>, all: &impl maud::Render) -> Markup {
    let hidden = tasks.len().saturating_sub(MAX_TASKS_PER_CARD);
    if hidden > 0 {
        tasks.sort_by_cached_key(|task| Reverse(task_state(cx.cluster, task).0));
        tasks.truncate(MAX_TASKS_PER_CARD);
    }
    tasks.sort_by_cached_key(|task| {
        let spec = cx
            .cluster
            .by_id::<Service>(&task.service_id)
            .and_then(current_spec);
        (spec.map(|spec| &spec.name), task.slot, task.attempt)
    });
    html! {
        .chips {
            @for task in tasks { (chip(cx, task)) }
            @if hidden > 0 { a.chip.neutral href=(all) { (ui::number(hidden)) " more" } }
        }
    }
}

/// Renders one task. During an update, the chip shows the task's version, so that the rollout is visible.
fn chip(cx: &PageContext<'_>, task: &Task) -> Markup {
    let (tone, state) = task_state(cx.cluster, task);
    let (id, name) = (describe::id(&task.id), cx.cluster.task_name(task));
    let service = cx.cluster.by_id::<Service>(&task.service_id);
    let is_rolling = service.is_some_and(|service| {
        matches!(
            service.update_state(),
            UpdateState::Updating | UpdateState::Paused
        )
    });
    html! {
        a.chip.(tone.class()) id={ "task-" (id) } href=(Route::Task(id.clone())) title={ (name) ": " (state) } {
            (tone.icon())
            span { (name) }
            @if is_rolling { small { "v" (task.spec_version) } }
            @if tone != Tone::Good { small { (state) } }
        }
    }
}
