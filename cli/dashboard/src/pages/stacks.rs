//! The list of stacks.

use std::collections::BTreeMap;

use bulkhead_proto::wire::Stack;
use maud::{Markup, html};

use super::{Page, links};
use crate::context::PageContext;
use crate::health::ServiceHealth;
use crate::route::Route;
use crate::ui::{self, Column, Tone};

const STACKS_PER_PAGE: usize = 50;

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    // A stack without services is listed only if it has limits.
    let limited = cx
        .cluster
        .sorted::<Stack>()
        .filter(|stack| stack.limits.is_some())
        .map(|stack| (stack.name.as_str(), Vec::new()));
    let mut stacks: BTreeMap<&str, Vec<ServiceHealth<'_>>> = limited.collect();
    for health in ServiceHealth::all(cx.cluster).filter(|health| !health.spec.stack.is_empty()) {
        stacks.entry(&health.spec.stack).or_default().push(health);
    }
    let matching = Vec::from_iter(stacks.iter().filter(|(name, _)| ui::matches(cx.link, &[name])));
    let (shown, pagination) = ui::paginate(cx.link, &matching, STACKS_PER_PAGE);
    let columns = [
        Column::Text("Stack"),
        Column::Text("State"),
        Column::Text("Services"),
        Column::Text("Replicas"),
        Column::Number("Deployed"),
    ];
    let row = |(name, services): &(&&str, &Vec<ServiceHealth<'_>>)| {
        let running: u64 = services
            .iter()
            .map(|health| health.running() + health.completed)
            .sum();
        let desired: u64 = services.iter().map(ServiceHealth::desired).sum();
        let versions = services
            .iter()
            .filter_map(|health| health.service.versions.last());
        [
            links::named(Route::Stack, name),
            badge(services),
            html! { (services.len()) },
            html! { (ui::number(running)) span.muted { " / " (ui::number(desired)) } },
            ui::time(
                versions.map(|version| version.created_at).max().unwrap_or(0),
                cx.now,
            ),
        ]
    };
    let body = html! {
        (ui::page_header(&[], "Stacks", html! {}, "The applications that were deployed from Compose files.", html! {}))
        @if stacks.is_empty() {
            (ui::empty("No stacks yet", "A stack is a set of services that are deployed together.",
                Some("bulkhead stack deploy -c compose.yml NAME")))
        } @else {
            .toolbar { (ui::filter(cx.link, "Stack")) }
            @if shown.is_empty() {
                (ui::empty("No stacks match", "Change the filter to see more.", None))
            } @else {
                (ui::table(columns, shown.iter().map(row)))
                (pagination)
            }
        }
    };
    Page {
        title: "Stacks".into(),
        body,
    }
}

/// Renders the state of a stack, which is the most urgent state of its services.
pub(super) fn badge(services: &[ServiceHealth<'_>]) -> Markup {
    let states = services.iter().map(|health| health.state());
    let (tone, label) = states
        .max_by_key(|(tone, _)| *tone)
        .unwrap_or((Tone::Neutral, "empty"));
    match services.iter().filter(|health| health.needs_attention()).count() {
        0 => ui::badge(tone, label),
        unhealthy => ui::badge(tone, &format!("{unhealthy} unhealthy")),
    }
}
