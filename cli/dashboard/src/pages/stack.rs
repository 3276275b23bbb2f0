//! One stack: its services, usage, limits and log.

use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{GetUsageRequest, Kind, ListRequest, LogsRequest, Service, Stack};
use maud::{Markup, html};

use super::services::SERVICES_PER_PAGE;
use super::{Page, logs, replicas, stacks, usage};
use crate::context::PageContext;
use crate::health::ServiceHealth;
use crate::route::Route;
use crate::ui::{self, Tone, Unit};

pub(super) fn render(cx: &PageContext<'_>, name: &str) -> Page {
    let is_member = |service: &&Service| current_spec(service).is_some_and(|spec| spec.stack == name);
    let members = cx.cluster.sorted::<Service>().filter(is_member);
    let services = Vec::from_iter(members.filter_map(|service| ServiceHealth::of(cx.cluster, service)));
    let settings = cx
        .cluster
        .named::<Stack>(name)
        .filter(|stack| stack.limits.is_some());
    if services.is_empty() && settings.is_none() {
        return Page::not_found("stack", name);
    }
    let (view, content) = match cx.parameter("view") {
        "logs" => (
            "Logs",
            logs::card(
                cx,
                name,
                LogsRequest {
                    stack: name.to_owned(),
                    ..Default::default()
                },
            ),
        ),
        _ => (
            "Summary",
            html! { (summary(cx, name, &services)) @if let Some(stack) = settings { (limits(cx, stack)) } },
        ),
    };
    let link = |view: &str| Route::Stack(name.to_owned()).with("view", view);
    let views = [
        ("Summary", link("")),
        ("Logs", link("logs")),
        ("Traffic", Route::Traffic.with("stack", name)),
    ];
    let body = html! {
        (ui::page_header(&[("Stacks", Route::Stacks)], name, stacks::badge(&services), "", html! {}))
        (ui::tabs(&views, view))
        (content)
    };
    Page {
        title: name.to_owned(),
        body,
    }
}

fn summary(cx: &PageContext<'_>, name: &str, services: &[ServiceHealth<'_>]) -> Markup {
    if services.is_empty() {
        return ui::empty(
            "This stack has no services",
            "",
            Some(&format!("bulkhead stack deploy -c compose.yml {name}")),
        );
    }
    let (shown, pagination) = ui::paginate(cx.link, services, SERVICES_PER_PAGE);
    let request = GetUsageRequest {
        stack: name.to_owned(),
        history: true,
        ..Default::default()
    };
    html! {
        (ui::card("Services", html! { (replicas::service_table(cx, shown)) (pagination) }))
        (usage::charts(cx, &cx.usage(request), usage::Scope::Tasks))
    }
}

fn limits(cx: &PageContext<'_>, stack: &Stack) -> Markup {
    let limits = stack.limits.clone().unwrap_or_default();
    let request = ListRequest {
        selector: stack.name.clone(),
        ..ListRequest::of(Kind::Stack)
    };
    let body = ui::fetched(&cx.list(request), |items| {
        let used = items.first().and_then(|item| item.usage).unwrap_or_default();
        let share = |unit, used, limit: Option<u64>| {
            limit
                .map(|limit| usage::share(unit, used, limit))
                .unwrap_or_default()
        };
        let replicas = limits
            .replicas
            .map(|limit| ui::meter(&format!("{} of {limit}", used.replicas), used.replicas, limit));
        html! {
            @for violation in items.iter().flat_map(|item| &item.violations) { (ui::status(Tone::Warning, &violation.message)) }
            (ui::facts([
                ("CPU limits", share(Unit::CpuMillis, used.cpu_millis, limits.cpu_millis)),
                ("Memory limits", share(Unit::Bytes, used.memory_bytes, limits.memory_bytes)),
                ("Replicas", replicas.unwrap_or_default()),
                ("Ports", ui::tags(limits.ports.iter().flat_map(|ports| &ports.ranges).map(ToString::to_string))),
                ("Constraints", ui::tags(limits.constraints.iter().map(bulkhead_proto::constraint::text))),
            ]))
        }
    });
    ui::card("Limits set by an administrator", body)
}
