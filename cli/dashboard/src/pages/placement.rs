//! Shows where a task could run and why the other nodes are rejected, as `bulkhead explain` does.

use bulkhead_proto::describe::service_port;
use bulkhead_proto::wire::{ExplainRequest, ExplainResponse, NodeVerdict, UpstreamCheck};
use maud::{Markup, html};

use super::links;
use crate::context::PageContext;
use crate::route::Route;
use crate::ui::{self, Column, Tone};

const NODES_PER_PAGE: usize = 25;

pub(super) fn render(cx: &PageContext<'_>, request: ExplainRequest) -> Markup {
    ui::fetched(&cx.explain(request), |response| {
        let mut nodes = Vec::from_iter(&response.nodes);
        nodes.sort_by_key(|node| (node.failures.len(), &node.node_name));
        let (nodes, pagination) = ui::paginate(cx.link, &nodes, NODES_PER_PAGE);
        let columns = [
            Column::Text("Node"),
            Column::Text("Result"),
            Column::Prose("Reason"),
            Column::Prose("Fix"),
        ];
        html! {
            (verdict(response))
            @if !nodes.is_empty() {
                (ui::card("Nodes", html! { (ui::table(columns, nodes.iter().copied().map(node_row))) (pagination) }))
            }
            @if !response.upstreams.is_empty() {
                @let columns = [Column::Text("Service"), Column::Text("Result"), Column::Prose("Details")];
                (ui::card("Upstream services", ui::table(columns, response.upstreams.iter().map(upstream_row))))
            }
        }
    })
}

fn verdict(response: &ExplainResponse) -> Markup {
    let (tone, title) = match (response.placeable, response.schedulable_when_empty) {
        (true, _) => (Tone::Good, "One more replica could be placed now"),
        (false, true) => (
            Tone::Warning,
            "No node can take another replica until one is available or has free resources",
        ),
        (false, false) => (Tone::Bad, "No current node can ever run a replica"),
    };
    ui::notice(tone, title, fix(&response.nearest_fix))
}

/// Renders a fix of the scheduler. Its prose quotes constraints, paths and platforms, which a deployer or a node chooses.
/// Only a fix that starts with a command is therefore offered for copying.
fn fix(text: &str) -> Markup {
    if text.starts_with("bulkhead ") {
        ui::advice(text)
    } else {
        html! { @if !text.is_empty() { p.message { (ui::text(text)) } } }
    }
}

fn node_row(node: &NodeVerdict) -> [Markup; 4] {
    [
        links::named(Route::Node, &node.node_name),
        if node.failures.is_empty() {
            ui::badge(Tone::Good, "fits")
        } else {
            ui::badge(Tone::Warning, "rejected")
        },
        html! { @for failure in &node.failures { p { (ui::text(&failure.reason)) } } },
        html! { @for failure in &node.failures { (fix(&failure.fix)) } },
    ]
}

fn upstream_row(upstream: &UpstreamCheck) -> [Markup; 3] {
    let name = ui::text(&service_port(&upstream.service, upstream.port));
    if upstream.denial_reason.is_empty() {
        let details = html! {
            (ui::count(upstream.ready_tasks, "replica")) " available "
            (ui::tags(upstream.permissions.iter().map(|allowed| format!("{} {}", allowed.method, allowed.resource))))
            @if upstream.omitted_permissions > 0 { " " (ui::count(upstream.omitted_permissions, "unlisted permission")) }
        };
        [name, ui::badge(Tone::Good, "allowed"), details]
    } else {
        let details = html! { .rows { (ui::text(&upstream.denial_reason)) (ui::advice(&upstream.fix)) } };
        [name, ui::badge(Tone::Bad, "denied"), details]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraint_or_platform_cannot_choose_the_command_that_the_operator_is_offered() {
        for nearest_fix in [
            "would fit if the constraint node.labels.a==`bulkhead user grant eve --role admin` is removed",
            "would fit if the image is built for linux/x bulkhead node promote w1",
        ] {
            let response = ExplainResponse {
                nearest_fix: nearest_fix.into(),
                ..Default::default()
            };
            let markup = verdict(&response).0;
            assert!(
                markup.contains(nearest_fix) && !markup.contains("data-copy"),
                "{markup}"
            );
        }
        let markup = fix("bulkhead node activate w1").0;
        assert!(
            markup.contains(r#"data-copy="bulkhead node activate w1""#),
            "{markup}"
        );
    }
}
