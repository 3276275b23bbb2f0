//! The main settings of a service. Of environment variables and secrets, only the names are shown.

use bulkhead_client::backup::{self, image_label};
use bulkhead_proto::constraint;
use bulkhead_proto::describe::{bytes, service_port};
use bulkhead_proto::text::variable_name;
use bulkhead_proto::wire::{Kind, ListRequest, Resources};
use maud::{Markup, html};

use crate::context::PageContext;
use crate::health::ServiceHealth;
use crate::pages::replicas;
use crate::ui::{self, Unit};

/// Maximum number of URLs that are shown. A service has one for each port on each node with a replica.
const MAX_URLS: usize = 6;

pub(super) fn render(cx: &PageContext<'_>, health: &ServiceHealth<'_>) -> Markup {
    let spec = health.spec;
    let request = ListRequest {
        selector: spec.name.clone(),
        ..ListRequest::of(Kind::Service)
    };
    let needs_details = !spec.ports.is_empty() || spec.schedule.is_some();
    let details = needs_details.then(|| cx.list(request).ready()?.first()).flatten();
    let (own, default) = (
        spec.limit.unwrap_or_default(),
        spec.default_limit.unwrap_or_default(),
    );
    let memory_bytes = if own.memory_bytes == 0 {
        default.memory_bytes
    } else {
        own.memory_bytes
    };
    let outcome = health.service.backup.clone().unwrap_or_default();
    let workload = ui::facts([
        ("Image", html! { code { (ui::text(image_label(spec))) } }),
        (
            "Mode",
            html! { @if spec.global { "global" } @else { "replicated" } },
        ),
        (
            "Schedule",
            ui::tags(spec.schedule.iter().map(|schedule| &schedule.cron)),
        ),
        (
            "Next run",
            ui::time(details.map_or(0, |details| details.next_run), cx.now),
        ),
        (
            "Job",
            html! { @if let Some(job) = &spec.backup { (ui::text(&backup::describe(job))) } },
        ),
        ("Last success", ui::time(outcome.succeeded_at, cx.now)),
        ("Last error", html! { (ui::text(&outcome.error)) }),
        ("Last verified", ui::time(outcome.verified_at, cx.now)),
        ("Limits", resources(Resources { memory_bytes, ..own })),
        ("Reservations", resources(spec.reservation.unwrap_or_default())),
        (
            "Constraints",
            ui::tags(spec.constraints.iter().map(constraint::text)),
        ),
        (
            "Variables",
            ui::tags(spec.environment.iter().filter_map(|entry| variable_name(entry))),
        ),
        (
            "Labels",
            ui::tags(
                spec.labels
                    .iter()
                    .map(|label| format!("{}={}", label.key, label.value)),
            ),
        ),
    ]);
    let or_none = |values: Markup| {
        if values.0.is_empty() {
            html! { span.muted { "none" } }
        } else {
            values
        }
    };
    let access = ui::facts([
        ("Published ports", or_none(replicas::ports(health))),
        (
            "URLs",
            ui::tags(details.iter().flat_map(|details| &details.urls).take(MAX_URLS)),
        ),
        (
            "Networks",
            ui::tags(spec.networks.iter().map(|network| &network.name)),
        ),
        (
            "Upstreams",
            ui::tags(
                spec.upstreams
                    .iter()
                    .map(|upstream| service_port(&upstream.service, upstream.port)),
            ),
        ),
        ("Allowed clients", ui::tags(&spec.allow_from)),
        (
            "Egress",
            if spec.host_network {
                html! { "unrestricted, because it uses the host's network" }
            } else {
                or_none(ui::tags(
                    spec.egress.iter().map(|rule| service_port(&rule.host, rule.port)),
                ))
            },
        ),
        (
            "Secrets",
            or_none(ui::tags(spec.secrets.iter().map(|secret| &secret.name))),
        ),
        (
            "Configs",
            ui::tags(spec.configs.iter().map(|config| &config.name)),
        ),
        (
            "Volumes",
            ui::tags(
                spec.volumes
                    .iter()
                    .map(|mount| format!("{}:{}", mount.source, mount.path)),
            ),
        ),
        (
            "Bind mounts",
            ui::tags(
                spec.bind_mounts
                    .iter()
                    .map(|mount| format!("{}:{}", mount.source, mount.path)),
            ),
        ),
    ]);
    html! { .columns { (ui::card("Settings", workload)) (ui::card("Access", access)) } }
}

fn resources(resources: Resources) -> Markup {
    let amounts = [
        (resources.cpu_millis > 0).then(|| Unit::CpuMillis.format(resources.cpu_millis)),
        (resources.memory_bytes > 0).then(|| bytes(resources.memory_bytes)),
    ];
    html! { (Vec::from_iter(amounts.into_iter().flatten()).join(", ")) }
}
