//! Shows the replicas of services, for the pages that list services or rollouts.

use bulkhead_client::backup::image_label;
use bulkhead_proto::wire::UpdateState;
use maud::{Markup, html};

use super::links;
use crate::context::PageContext;
use crate::health::ServiceHealth;
use crate::route::Route;
use crate::ui::{self, Column, Tone};

/// Renders the state of a service as a badge.
pub(super) fn badge(health: &ServiceHealth<'_>) -> Markup {
    let (tone, label) = health.state();
    ui::badge(tone, label)
}

/// Renders a bar of a service's replicas by their condition.
pub(super) fn progress(health: &ServiceHealth<'_>) -> Markup {
    let is_rolling = health.outdated > 0 || health.service.update_state() == UpdateState::Updating;
    let parts = [
        (
            Tone::Good,
            health.updated,
            if is_rolling { "updated" } else { "running" },
        ),
        (Tone::Good, health.completed, "completed"),
        (Tone::Active, health.starting, "starting"),
        (Tone::Bad, health.failed, "failed"),
        (Tone::Warning, health.pending, "pending"),
        (Tone::Warning, health.on_down_nodes, "on down nodes"),
        (Tone::Neutral, health.outdated, "on an earlier version"),
    ];
    ui::progress(&parts, health.desired())
}

/// Describes the update in progress: `updating to version 3`.
pub(super) fn rollout_title(health: &ServiceHealth<'_>) -> String {
    let is_rollback = health
        .service
        .update
        .as_ref()
        .is_some_and(|update| update.is_rollback || update.is_requested_rollback);
    let version = health.service.versions.last().map_or(0, |version| version.number);
    format!(
        "{} to version {version}",
        if is_rollback { "rolling back" } else { "updating" }
    )
}

/// Renders a table of services.
pub(super) fn service_table(cx: &PageContext<'_>, services: &[ServiceHealth<'_>]) -> Markup {
    let columns = [
        Column::Text("Service"),
        Column::Text("State"),
        Column::Text("Replicas"),
        Column::Text("Image"),
        Column::Text("Stack"),
        Column::Text("Ports"),
        Column::Number("Deployed"),
    ];
    let row = |health: &ServiceHealth<'_>| {
        let spec = health.spec;
        [
            links::named(Route::Service, &spec.name),
            badge(health),
            html! { (ui::number(health.running() + health.completed)) span.muted { " / " (ui::number(health.desired())) } },
            html! { code { (ui::text(image_label(spec))) } },
            links::named(Route::Stack, &spec.stack),
            ports(health),
            ui::time(
                health
                    .service
                    .versions
                    .last()
                    .map_or(0, |version| version.created_at),
                cx.now,
            ),
        ]
    };
    ui::table(columns, services.iter().map(row))
}

/// Renders the ports that a service publishes.
pub(super) fn ports(health: &ServiceHealth<'_>) -> Markup {
    ui::tags(
        health
            .spec
            .ports
            .iter()
            .map(|port| format!("{}:{}/{}", port.host, port.target, port.protocol())),
    )
}
