//! The traffic between services: a graph, the denials with their fixes, and all counters.

mod flow;
mod graph;
mod layout;

use bulkhead_proto::describe::service_port;
use bulkhead_proto::object::current_spec;
use bulkhead_proto::wire::{GetTrafficStatsRequest, Service, TrafficStats};
use maud::{Markup, html};

use self::flow::Flow;
pub(super) use self::flow::format_rate;
use super::{Page, links};
use crate::context::PageContext;
use crate::query::Traffic;
use crate::route::Route;
use crate::ui::{self, Column, Tone};

const FLOWS_PER_PAGE: usize = 50;
/// Maximum number of denials that are shown with their fixes. The most recent ones come first.
const MAX_DENIALS: usize = 10;
/// The name of the source of traffic to published ports.
const OUTSIDE: &str = "External clients";

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let (service, stack) = (cx.parameter("service"), cx.parameter("stack"));
    let request = GetTrafficStatsRequest {
        service: service.to_owned(),
    };
    let description = match (service, stack) {
        ("", "") => "Which services talk to which, as counted by the proxies since they started.".to_owned(),
        ("", stack) => format!("The traffic from and to the stack {stack}."),
        (service, _) => format!("The traffic from and to the service {service}."),
    };
    let actions = html! {
        @if !service.is_empty() { a.button href=(Route::Service(service.to_owned())) { "Open the service" } }
        @if !service.is_empty() || !stack.is_empty() { a.button href=(Route::Traffic) { "Show all traffic" } }
    };
    let body = html! {
        (ui::page_header(&[], "Traffic", html! {}, &description, actions))
        (ui::fetched(&cx.traffic(request), |traffic| content(cx, traffic)))
    };
    Page {
        title: "Traffic".into(),
        body,
    }
}

fn content(cx: &PageContext<'_>, traffic: &Traffic) -> Markup {
    let (response, stack) = (&traffic.latest.response, cx.parameter("stack"));
    let is_in_stack = |name: &str| {
        cx.cluster
            .named::<Service>(name)
            .and_then(current_spec)
            .is_some_and(|spec| spec.stack == stack)
    };
    let mut flows = Flow::all(traffic);
    flows.retain(|flow| {
        stack.is_empty() || is_in_stack(&flow.stats.source) || is_in_stack(&flow.stats.destination)
    });
    let has_traffic = !flows.is_empty();
    flows.retain(|flow| {
        ui::matches(
            cx.link,
            &[&flow.stats.source, &flow.stats.destination, &flow.stats.request],
        )
    });
    let (shown, pagination) = ui::paginate(cx.link, &flows, FLOWS_PER_PAGE);
    html! {
        @if has_traffic {
            (ui::card_with("Service map", ui::filter(cx.link, "Service, host or path"), graph::render(cx, &flows)))
            (denials(cx, &flows))
            @if !shown.is_empty() { (ui::card("Connections and requests", html! { (counters(cx, shown)) (pagination) })) }
        } @else {
            (ui::empty("No traffic yet", "Connections appear here once a task opens or receives one.", None))
        }
        @if response.omitted > 0 {
            (ui::status(Tone::Warning, &format!("{} more entries are not included. Select a service to see them.", ui::number(response.omitted))))
        }
        (ui::missing_sources(&response.missing))
    }
}

fn source(cx: &PageContext<'_>, stats: &TrafficStats) -> Markup {
    if stats.source.is_empty() {
        html! { (OUTSIDE) }
    } else {
        links::service(cx.cluster, &stats.source)
    }
}

fn destination(cx: &PageContext<'_>, stats: &TrafficStats) -> Markup {
    html! {
        (links::service(cx.cluster, &stats.destination)) span.muted { (service_port("", stats.port)) }
        @if !stats.request.is_empty() { code.note { (ui::text(&stats.request)) } }
    }
}

fn last_seen(cx: &PageContext<'_>, flow: &Flow<'_>) -> Markup {
    ui::time(flow.last_at.min(cx.now), cx.now)
}

fn denials(cx: &PageContext<'_>, flows: &[Flow<'_>]) -> Markup {
    let mut denied = Vec::from_iter(
        flows
            .iter()
            .filter(|flow| flow.stats.denied > 0 || flow.stats.unlisted > 0),
    );
    if denied.is_empty() {
        return html! {};
    }
    // The rows that are shown keep their order, so that they do not move while someone copies a command.
    let total = denied.len();
    denied.sort_by_key(|flow| flow.stats.last_ms_ago);
    denied.truncate(MAX_DENIALS);
    denied.sort_by_key(|flow| flow::key(flow.stats));
    let columns = [
        Column::Text("From"),
        Column::Text("To"),
        Column::Text("Attempts"),
        Column::Text("Last seen"),
        Column::Prose("Fix"),
    ];
    let row = |flow: &&Flow<'_>| {
        let stats = flow.stats;
        let attempts = match stats.denied {
            0 => ui::badge(Tone::Warning, &format!("{} audited", ui::number(stats.unlisted))),
            denied => ui::badge(Tone::Bad, &format!("{} denied", ui::number(denied))),
        };
        let fix = match stats.hint.as_str() {
            "" if stats.request.is_empty() || cx.cluster.named::<Service>(&stats.destination).is_none() => {
                html! { span.muted { "The managers suggest no change." } }
            }
            "" => ui::advice(&format!(
                "the policy does not list this request; see 'bulkhead policy suggest {}'",
                stats.destination
            )),
            hint => ui::advice(hint),
        };
        [
            source(cx, stats),
            destination(cx, stats),
            attempts,
            last_seen(cx, flow),
            fix,
        ]
    };
    let aside = html! { @if total > MAX_DENIALS { "The latest " (MAX_DENIALS) " of " (ui::number(total)) } };
    ui::card_with(
        "Denied traffic",
        aside,
        ui::table(columns, denied.iter().map(row)),
    )
}

fn counters(cx: &PageContext<'_>, flows: &[Flow<'_>]) -> Markup {
    let [rate, allowed, open, failed, denied, duration, seen] = [
        "Rate",
        "Allowed",
        "Open",
        "Failed",
        "Denied",
        "Mean duration",
        "Last seen",
    ]
    .map(Column::Number);
    let columns = [
        Column::Text("From"),
        Column::Text("To"),
        rate,
        allowed,
        open,
        failed,
        denied,
        duration,
        seen,
    ];
    let problems = |tone, amount: u64| {
        if amount == 0 {
            html! { span.muted { "0" } }
        } else {
            ui::status(tone, &ui::number(amount))
        }
    };
    let row = |flow: &Flow<'_>| {
        let stats = flow.stats;
        [
            source(cx, stats),
            destination(cx, stats),
            html! { @if let Some(rate) = flow.per_second { (format_rate(rate)) } @else { span.muted { "measuring" } } },
            html! { (ui::number(stats.allowed)) },
            html! { (ui::number(stats.open)) },
            problems(Tone::Warning, stats.failed),
            problems(Tone::Bad, stats.denied),
            html! { @if let Some(millis) = stats.total_duration_ms.checked_div(stats.allowed.saturating_sub(stats.open.into())) { (ui::number(millis)) " ms" } },
            last_seen(cx, flow),
        ]
    };
    ui::table(columns, flows.iter().map(row))
}
