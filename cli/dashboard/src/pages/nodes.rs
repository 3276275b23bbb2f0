//! The nodes as a table, and the parts that the table shares with the topology.

use bulkhead_proto::Digest;
use bulkhead_proto::describe;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Availability, JoinToken, PendingJoin, Service};
use maud::{Markup, html};

use super::{Page, links, usage};
use crate::context::PageContext;
use crate::health::{Host, member_state};
use crate::route::{ActionKind, Link, Route};
use crate::ui::{self, Column, Tone};

const NODES_PER_PAGE: usize = 50;
const MAX_PENDING_JOINS: usize = 20;

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let (hosts, heading) = select(cx);
    let (hosts, pagination) = ui::paginate(cx.link, &hosts, NODES_PER_PAGE);
    let load = usage::of_hosts(cx, hosts);
    let columns = [
        Column::Text("Node"),
        Column::Text("State"),
        Column::Text("Role"),
        Column::Text("Address"),
        Column::Number("Tasks"),
        Column::Text("CPU"),
        Column::Text("Memory"),
        Column::Text("Version"),
    ];
    let row = |host: &Host<'_>| {
        let node = host.node;
        let [cpu, memory] = usage::host_meters(load, host).unwrap_or_default();
        let tasks = cx.cluster.tasks_of(node).filter(|task| task.is_live());
        [
            links::named(Route::Node, &node.name),
            html! { .row { (badges(cx, host)) } },
            html! { (host.roles()) },
            ui::text(&node.address),
            html! { @if node.role().runs_tasks() { (tasks.count()) } },
            cpu,
            memory,
            ui::text(
                node.description
                    .as_ref()
                    .map_or("", |about| &about.binary_version),
            ),
        ]
    };
    let body = html! {
        (heading)
        @if !hosts.is_empty() { (ui::table(columns, hosts.iter().map(row))) }
        (pagination)
    };
    Page {
        title: "Nodes".into(),
        body,
    }
}

/// Returns the machines that the filters select, managers first, and the part of the page above them.
pub(super) fn select<'a>(cx: &PageContext<'a>) -> (Vec<Host<'a>>, Markup) {
    let cluster = cx.cluster;
    let runs_matching_service = |host: &Host<'_>| {
        let tasks = cluster.tasks_of(host.node).filter(|task| task.is_live());
        let mut services = tasks.filter_map(|task| cluster.by_id::<Service>(&task.service_id)?.name());
        services.any(|name| ui::matches(cx.link, &[name]))
    };
    let matches = |host: &Host<'_>| {
        ui::matches(cx.link, &[&host.node.name, &host.node.address]) || runs_matching_service(host)
    };
    let mut hosts = Vec::from_iter(Host::all(cluster).filter(matches));
    hosts.sort_by_key(|host| (host.node.role().runs_tasks(), host.machine.companion.is_none()));
    let unready = hosts.iter().filter(|host| !host.machine.is_ready()).count();
    let states = [
        ("", "All", Some(hosts.len())),
        ("not-ready", "Not ready", Some(unready)),
    ];
    if cx.parameter("state") == "not-ready" {
        hosts.retain(|host| !host.machine.is_ready());
    }
    let view = |route| {
        Link {
            route,
            parameters: cx.link.parameters.clone(),
        }
        .with("page", "")
    };
    let views = [("Map", view(Route::Topology)), ("Table", view(Route::Nodes))];
    let heading = html! {
        (ui::page_header(&[], "Topology", html! {}, "The nodes of the cluster, with their load and their tasks.", html! {}))
        (ui::tabs(&views, if cx.link.route == Route::Nodes { "Table" } else { "Map" }))
        (pending_joins(cx))
        .toolbar { (ui::choices(cx.link, "state", &states)) (ui::filter(cx.link, "Node, address or service")) }
        @if hosts.is_empty() { (ui::empty("No nodes match", "Change the filters to see more.", None)) }
    };
    (hosts, heading)
}

/// Renders a machine's state, its manager's state in Raft, and its availability if it takes no new tasks.
pub(super) fn badges(cx: &PageContext<'_>, host: &Host<'_>) -> Markup {
    let (tone, state) = host.state();
    let member = host.machine.member(&cx.cluster.status);
    let raft_state = member.map(|member| member_state(cx.cluster, member));
    html! {
        (ui::badge(tone, state))
        @if let Some((tone, state)) = raft_state { (ui::badge(tone, state)) }
        @if host.node.quarantined_at != 0 {
            (ui::badge(Tone::Bad, "quarantined"))
        } @else if matches!(host.node.availability(), Availability::Pause | Availability::Drain) {
            (ui::badge(Tone::Neutral, describe::availability(host.node)))
        }
    }
}

fn pending_joins(cx: &PageContext<'_>) -> Markup {
    let joins = Vec::from_iter(cx.cluster.pending_joins(cx.now));
    if joins.is_empty() {
        return html! {};
    }
    let columns = [
        Column::Text("Name"),
        Column::Text("Role"),
        Column::Text("From"),
        Column::Prose("Key"),
        Column::Text("Requested"),
        Column::Prose("Decision"),
    ];
    let row = |&(token, join): &(&JoinToken, &PendingJoin)| {
        let key = <[u8; 32]>::try_from(&*join.key_id).map(|key| Digest::from_bytes(key).hex());
        let confirm = |kind| Route::Confirm(kind, describe::id(&join.node_id));
        [
            ui::text(&join.name),
            html! { (describe::role(token.role())) },
            ui::text(&join.source_address),
            html! { code { (key.unwrap_or_default()) } },
            ui::time(join.since, cx.now),
            html! {
                @if cx.cluster.access.allows(Permission::Admin, "") {
                    .row { a.button href=(confirm(ActionKind::Approve)) { "Approve" } a.button href=(confirm(ActionKind::Reject)) { "Reject" } }
                }
            },
        ]
    };
    let total = ui::badge(Tone::Warning, &ui::count(joins.len(), "node"));
    ui::card_with(
        "Waiting for approval",
        total,
        ui::table(columns, joins.iter().take(MAX_PENDING_JOINS).map(row)),
    )
}
