//! One node: its state, its usage, its tasks and its properties.

use bulkhead_proto::describe;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Availability, GetUsageRequest, GetUsageResponse, Kind, Node, Task, Volume};
use maud::{Markup, html};

use super::{Page, nodes, task_list, usage};
use crate::context::PageContext;
use crate::health::Host;
use crate::route::{ActionKind, Route};
use crate::ui::{self, Tone, Unit};

/// Maximum number of volumes that the page names.
const MAX_VOLUMES: usize = 50;

pub(super) fn render(cx: &PageContext<'_>, name: &str) -> Page {
    let Some(node) = cx.cluster.named::<Node>(name) else {
        return Page::not_found("node", name);
    };
    let host = Host::of(cx.cluster, node);
    let is_worker = node.role().runs_tasks();
    let request = GetUsageRequest {
        nodes: vec![node.name.clone()],
        ..Default::default()
    };
    let reads_cluster = cx.cluster.access.allows(Permission::Read, "");
    let host_usage = (is_worker && reads_cluster).then(|| {
        cx.usage(GetUsageRequest {
            hosts_only: true,
            history: true,
            ..request.clone()
        })
    });
    let body = html! {
        (ui::page_header(&[("Topology", Route::Topology)], name, nodes::badges(cx, &host), "", actions(cx, node)))
        (problem(cx, &host))
        @if let Some(host_usage) = &host_usage { (usage::charts(cx, host_usage, usage::Scope::Hosts)) }
        @if is_worker { (task_list::section(cx, Vec::from_iter(cx.cluster.tasks_of(node)), cx.usage(request).ready())) }
        .columns {
            (ui::card("Properties", properties(cx, &host)))
            @if is_worker && reads_cluster { (ui::card("Resources", resources(cx, node, host_usage.and_then(|usage| usage.ready())))) }
        }
    };
    Page {
        title: name.to_owned(),
        body,
    }
}

fn actions(cx: &PageContext<'_>, node: &Node) -> Markup {
    let confirm = |kind| Route::Confirm(kind, describe::id(&node.id));
    let availability = node.availability();
    html! {
        a.button href=(Route::Exposure(node.name.clone())) { "Exposure" }
        @if node.role().runs_tasks() && cx.cluster.access.allows(Permission::Admin, "") {
            @if matches!(availability, Availability::Pause | Availability::Drain) { a.button href=(confirm(ActionKind::Activate)) { "Activate" } }
            @if availability != Availability::Drain { a.button href=(confirm(ActionKind::Drain)) { "Drain" } }
        }
    }
}

fn problem(cx: &PageContext<'_>, host: &Host<'_>) -> Markup {
    let (node, tone) = (host.node, host.tone(cx.cluster));
    let title = if host.machine.is_ready() {
        "This node needs attention".to_owned()
    } else {
        format!("The state of this node is: {}", host.machine.state())
    };
    let report = node.description.as_ref().and_then(|about| about.os.as_ref());
    let failed_checks = report
        .iter()
        .flat_map(|report| &report.checks)
        .filter(|check| !check.passed);
    let details = html! {
        @for record in host.machine.records() {
            @if !record.status_reason.is_empty() { p.message { (ui::text(&record.status_reason)) } }
        }
        @for condition in cx.cluster.conditions.of(Kind::Node, &node.name) { p { (ui::text(&condition.summary)) } }
        @for check in failed_checks {
            p { "The check " code { (ui::text(&check.name)) } " expected " (ui::text(&check.expected)) ", and found " (ui::text(&check.actual)) "." }
        }
        (ui::command(&format!("bulkhead node inspect {}", node.name)))
    };
    html! { @if tone >= Tone::Warning { (ui::notice(tone, &title, details)) } }
}

fn properties(cx: &PageContext<'_>, host: &Host<'_>) -> Markup {
    let node = host.node;
    let about = node.description.clone().unwrap_or_default();
    let system = [about.operating_system, about.kernel, about.architecture].join(" ");
    ui::facts([
        ("Role", html! { (host.roles()) }),
        ("Address", ui::text(&node.address)),
        (
            "Availability",
            html! { @if node.role().runs_tasks() { (describe::availability(node)) } },
        ),
        ("State changed", ui::time(node.status_since, cx.now)),
        (
            "Joined",
            ui::time(node.meta.as_ref().map_or(0, |meta| meta.created_at), cx.now),
        ),
        (
            "Certificate expires",
            ui::time(node.keys.last().map_or(0, |key| key.not_after), cx.now),
        ),
        ("Version", ui::text(&about.binary_version)),
        ("System", ui::text(system.trim())),
        (
            "OS image",
            ui::text(&about.os.and_then(|os| os.image).unwrap_or_default().name),
        ),
        (
            "Labels",
            ui::tags(
                node.labels
                    .iter()
                    .map(|label| format!("{}={}", label.key, label.value)),
            ),
        ),
        ("ID", html! { code { (describe::id(&node.id)) } }),
    ])
}

fn resources(cx: &PageContext<'_>, node: &Node, sample: Option<&GetUsageResponse>) -> Markup {
    let (cpu_millis, memory_bytes) = node
        .description
        .as_ref()
        .map_or((0, 0), |about| (about.cpu_millis, about.memory_bytes));
    let live = cx.cluster.tasks_of(node).filter(|task: &&Task| task.is_live());
    let reserved = live.filter_map(|task| cx.cluster.spec_of(task)?.reservation);
    let (reserved_cpu, reserved_memory) = reserved.fold((0_u64, 0_u64), |(cpu, memory), task| {
        (
            cpu.saturating_add(task.cpu_millis),
            memory.saturating_add(task.memory_bytes),
        )
    });
    let host = sample.and_then(|response| response.nodes.first());
    let volumes = cx.cluster.sorted::<Volume>().filter(|volume| {
        volume.node_id == node.id
            || volume
                .replication
                .as_ref()
                .is_some_and(|record| record.secondary_id == node.id)
    });
    ui::facts([
        (
            "Reserved CPU",
            usage::share(Unit::CpuMillis, reserved_cpu, cpu_millis),
        ),
        (
            "Reserved memory",
            usage::share(Unit::Bytes, reserved_memory, memory_bytes),
        ),
        (
            "Disk",
            host.map_or_else(Markup::default, |host| {
                usage::share(Unit::Bytes, host.disk_used_bytes, host.disk_capacity_bytes)
            }),
        ),
        (
            "Volumes",
            ui::tags(volumes.take(MAX_VOLUMES).map(|volume| &volume.name)),
        ),
    ])
}
