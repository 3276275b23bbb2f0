//! One service: its replicas, usage, log, versions and placement.

mod settings;
mod versions;

use bulkhead_proto::describe;
use bulkhead_proto::object::rollback_target;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{ExplainRequest, GetUsageRequest, Kind, LogsRequest, Service, UpdateState};
use maud::{Markup, html};

use super::{Page, logs, placement, replicas, task_list, usage};
use crate::context::PageContext;
use crate::health::{ServiceHealth, tone_of};
use crate::route::{ActionKind, Route};
use crate::ui::{self, Tone};

pub(super) fn render(cx: &PageContext<'_>, name: &str) -> Page {
    let service = cx.cluster.named::<Service>(name);
    let Some(health) = service.and_then(|service| ServiceHealth::of(cx.cluster, service)) else {
        return Page::not_found("service", name);
    };
    let (stack, service) = (&health.spec.stack, name.to_owned());
    let (view, content) = match cx.parameter("view") {
        "logs" => (
            "Logs",
            logs::card(
                cx,
                stack,
                LogsRequest {
                    service,
                    ..Default::default()
                },
            ),
        ),
        "versions" => ("Versions", versions::render(cx, &health)),
        "placement" => (
            "Placement",
            placement::render(
                cx,
                ExplainRequest {
                    service,
                    ..Default::default()
                },
            ),
        ),
        _ => ("Summary", summary(cx, &health)),
    };
    let link = |view: &str| Route::Service(name.to_owned()).with("view", view);
    let views = [
        ("Summary", link("")),
        ("Logs", link("logs")),
        ("Versions", link("versions")),
        ("Placement", link("placement")),
        ("Ingress", Route::Ingress.with("service", name)),
        ("Traffic", Route::Traffic.with("service", name)),
    ];
    let mut parents = vec![("Services", Route::Services)];
    parents.extend((!stack.is_empty()).then(|| (stack.as_str(), Route::Stack(stack.clone()))));
    let body = html! {
        (ui::page_header(&parents, name, replicas::badge(&health), "", actions(cx, &health)))
        (ui::tabs(&views, view))
        (content)
    };
    Page {
        title: name.to_owned(),
        body,
    }
}

fn can_change(cx: &PageContext<'_>, health: &ServiceHealth<'_>) -> bool {
    !health.service.removing && cx.cluster.access.allows(Permission::Deploy, &health.spec.stack)
}

fn actions(cx: &PageContext<'_>, health: &ServiceHealth<'_>) -> Markup {
    let confirm = |kind| Route::Confirm(kind, describe::id(&health.service.id));
    html! {
        @if can_change(cx, health) {
            @if !health.spec.global { a.button href=(confirm(ActionKind::Scale)) { "Scale" } }
            a.button href=(confirm(ActionKind::Restart)) { "Restart" }
            @if rollback_target(health.service).is_some() { a.button href=(confirm(ActionKind::RollBack)) { "Roll back" } }
        }
    }
}

fn summary(cx: &PageContext<'_>, health: &ServiceHealth<'_>) -> Markup {
    let request = GetUsageRequest {
        service: health.spec.name.clone(),
        history: true,
        ..Default::default()
    };
    let samples = cx.usage(request);
    let update = health.service.update.clone().unwrap_or_default();
    let rollout = html! {
        @if update.state() == UpdateState::Updating {
            span.message { (replicas::rollout_title(health)) ", started " (ui::time(update.since, cx.now)) }
        } @else {
            (ui::number(health.running())) " of " (ui::number(health.desired())) " running"
        }
    };
    html! {
        @for condition in cx.cluster.conditions.of(Kind::Service, &health.spec.name) {
            (ui::notice(tone_of(condition), &condition.summary, html! {
                @if !condition.cause.is_empty() { p { (ui::text(&condition.cause)) } }
                @if !condition.command.is_empty() { (ui::command(&condition.command)) }
            }))
        }
        @if update.state() == UpdateState::RolledBack {
            (ui::notice(Tone::Warning, "The latest update failed and was rolled back", html! { p { (ui::text(&update.message)) } }))
        }
        (ui::card_with("Replicas", rollout, replicas::progress(health)))
        (usage::charts(cx, &samples, usage::Scope::Tasks))
        (task_list::section(cx, Vec::from_iter(cx.cluster.tasks_of(health.service)), samples.ready()))
        (settings::render(cx, health))
    }
}
