//! Machines: the node groups with their rolling updates, and the age of every machine.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_groups::{due_at, is_outdated};
use bulkhead_proto::describe;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Group, Instance, InstancePhase, Kind, ListItem, ListRequest, Node, UpdateState};
use maud::{Markup, html};

use super::{Page, nodes};
use crate::context::PageContext;
use crate::health::Host;
use crate::route::Route;
use crate::ui::{self, Column, Tone};

const PAGE_SIZE: usize = 50;

/// A machine that a group has ordered, that has joined the cluster, or both.
struct Machine<'a> {
    node: Option<&'a Node>,
    member: Option<(&'a Group, &'a Instance)>,
}

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let description = "The machines of the cluster, and the groups that create and replace them.";
    if !cx.cluster.access.allows(Permission::Read, "") {
        return Page::titled(
            "Machines",
            description,
            ui::not_permitted("the whole cluster's machines", Permission::Read),
        );
    }
    let mut machines = Vec::from_iter(machines(cx));
    machines.retain(|(name, machine)| {
        ui::matches(
            cx.link,
            &[name, machine.member.map_or("", |(group, _)| &group.name)],
        )
    });
    let (shown, pagination) = ui::paginate(cx.link, &machines, PAGE_SIZE);
    let columns = [
        Column::Text("Machine"),
        Column::Text("Group"),
        Column::Prose("State"),
        Column::Text("System"),
        Column::Text("Age"),
        Column::Text("Replacement"),
    ];
    let body = html! {
        @if cx.cluster.count(Kind::Group) == 0 {
            (ui::card("Node groups", ui::empty(
                "No node groups",
                "A group keeps a number of machines running, and replaces those that are dead, outdated or too old.",
                Some("bulkhead help group"),
            )))
        } @else {
            (ui::fetched(&cx.list(ListRequest::of(Kind::Group)), |items| {
                let mut groups = Vec::from_iter(items.iter().filter_map(|item| Some((item.of::<Group>()?, item))));
                groups.sort_by_key(|(group, _)| &group.name);
                html! { .columns { @for (group, item) in groups { (group_card(cx, group, item)) } } }
            }))
        }
        .toolbar { h2 { (ui::count(machines.len(), "machine")) } (ui::filter(cx.link, "Machine or group")) }
        @if !shown.is_empty() { (ui::table(columns, shown.iter().map(|(name, machine)| row(cx, name, machine)))) }
        (pagination)
    };
    Page::titled("Machines", description, body)
}

/// Returns all machines by name. An instance and its node have the same name, unless the group has adopted the node.
fn machines<'a>(cx: &PageContext<'a>) -> BTreeMap<&'a str, Machine<'a>> {
    let nodes = cx.cluster.sorted::<Node>();
    let mut machines = BTreeMap::from_iter(nodes.map(|node| {
        (
            &*node.name,
            Machine {
                node: Some(node),
                member: None,
            },
        )
    }));
    for instance in cx.cluster.all::<Instance>() {
        let node = [&instance.worker_node_id, &instance.node_id]
            .into_iter()
            .find_map(|id| cx.cluster.by_id::<Node>(id));
        let member = cx
            .cluster
            .by_id::<Group>(&instance.group_id)
            .map(|group| (group, instance));
        machines.insert(
            node.map_or(&instance.name, |node| &node.name),
            Machine { node, member },
        );
    }
    machines
}

fn group_card(cx: &PageContext<'_>, group: &Group, item: &ListItem) -> Markup {
    let spec = group.spec.clone().unwrap_or_default();
    let template = spec.template.clone().unwrap_or_default();
    let update = group.update.clone().unwrap_or_default();
    let tone = match update.state() {
        _ if group.suspended || group.retry_at != 0 => Tone::Warning,
        UpdateState::Paused | UpdateState::RolledBack => Tone::Warning,
        UpdateState::Updating => Tone::Active,
        UpdateState::Unspecified | UpdateState::Completed
            if item.running < item.desired || group.removing =>
        {
            Tone::Active
        }
        UpdateState::Unspecified | UpdateState::Completed => Tone::Good,
    };
    let mut parts = [
        (Tone::Good, 0, "up to date"),
        (Tone::Active, 0, "starting"),
        (Tone::Warning, 0, "outdated"),
        (Tone::Neutral, 0, "leaving"),
    ];
    for instance in cx
        .cluster
        .all::<Instance>()
        .filter(|instance| instance.group_id == group.id)
    {
        let part = match instance.phase() {
            InstancePhase::Ready if is_outdated(group, instance) => 2,
            InstancePhase::Ready => 0,
            InstancePhase::Unspecified | InstancePhase::Pending | InstancePhase::Starting => 1,
            InstancePhase::Draining | InstancePhase::Destroying | InstancePhase::Retained => 3,
        };
        parts[part].1 += 1;
    }
    let max_age =
        (spec.max_age_ms > 0).then(|| describe::rough_duration(Duration::from_millis(spec.max_age_ms)));
    let body = html! {
        (ui::progress(&parts, item.desired.into()))
        (ui::facts([
            ("Ready", html! { (item.running) " of " (ui::count(spec.size, if spec.with_worker { "machine" } else { describe::role(spec.role()) })) }),
            ("Provider", ui::text(&template.provider)),
            ("Image", ui::tags(template.image.iter().map(|image| &image.name))),
            ("Maximum age", ui::text(max_age.as_deref().unwrap_or("none"))),
            ("Update", html! { @if !update.message.is_empty() { (ui::text(&update.message)) span.note { (ui::time(update.since, cx.now)) } } }),
            ("Waiting", ui::text(&group.waiting_for)),
        ]))
        @if let Some(error) = group.last_error.lines().next().filter(|_| group.retry_at != 0) {
            (ui::notice(Tone::Bad, "A machine did not start", html! {
                p.message { (ui::text(error)) }
                (ui::command(&format!("bulkhead group inspect {}", group.name)))
            }))
        }
    };
    ui::card_with(
        &group.name,
        ui::badge(tone, (cx.describe.group_state)(group, item)),
        body,
    )
}

fn row(cx: &PageContext<'_>, name: &str, machine: &Machine<'_>) -> [Markup; 6] {
    let about = machine.node.and_then(|node| node.description.as_ref());
    let image = about.and_then(|about| about.os.as_ref()?.image.as_ref());
    let joined_at = machine
        .node
        .and_then(|node| node.meta.as_ref())
        .map(|meta| meta.created_at);
    let started_at = machine
        .member
        .map(|(_, instance)| instance.started_at)
        .or(joined_at);
    let age = started_at
        .filter(|at| *at != 0)
        .map(|at| Duration::from_millis(cx.now.abs_diff(at)));
    [
        html! {
            @if let Some(node) = machine.node {
                a href=(Route::Node(name.to_owned())) { (ui::text(name)) }
                span.note { (describe::role(node.machine_role())) }
            } @else {
                (ui::text(name))
            }
        },
        html! { @if let Some((group, _)) = machine.member { a href=(Route::Machines.with("q", &group.name)) { (ui::text(&group.name)) } } },
        state(cx, machine),
        html! {
            @if let Some(about) = about {
                (ui::text(image.map_or(&about.operating_system, |image| &image.name)))
                span.note { "Bulkhead " (ui::text(&about.binary_version)) }
            }
        },
        html! { @if let Some(age) = age { (describe::rough_duration(age)) } },
        html! {
            @if let Some((group, instance)) = machine.member {
                @if is_outdated(group, instance) {
                    (ui::status(Tone::Warning, "outdated"))
                } @else {
                    (ui::time(due_at(group, instance).unwrap_or(0), cx.now))
                }
            }
        },
    ]
}

/// Renders the phase of a machine that its group is creating or removing, and otherwise the state of its node.
fn state(cx: &PageContext<'_>, machine: &Machine<'_>) -> Markup {
    let instance = machine.member.map(|(_, instance)| instance);
    let Some(instance) =
        instance.filter(|instance| instance.phase() != InstancePhase::Ready || machine.node.is_none())
    else {
        return html! { @if let Some(node) = machine.node { (nodes::badges(cx, &Host::of(cx.cluster, node))) } };
    };
    let error = instance.machine.as_ref().map_or("", |machine| &machine.error);
    let is_stuck = !error.is_empty() || instance.phase() == InstancePhase::Retained;
    html! {
        (ui::badge(if is_stuck { Tone::Warning } else { Tone::Active }, (cx.describe.instance_phase)(instance)))
        @for note in [&instance.reason, error] { @if !note.is_empty() { span.note { (ui::text(note)) } } }
    }
}
