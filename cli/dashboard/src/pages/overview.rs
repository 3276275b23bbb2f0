//! The overview: whether everything is fine, and if not, why.

use std::collections::BTreeSet;

use bulkhead_proto::permission::Permission;
use bulkhead_proto::wire::{Condition, GetUsageRequest, Kind, Node, Severity, UpdateState};
use maud::{Markup, html};

use super::{Page, events, links, replicas, usage};
use crate::context::PageContext;
use crate::health::{Host, ServiceHealth, member_state, tone_of};
use crate::route::Route;
use crate::ui::{self, Tone};

/// The number of problems on one page, and the maximum number of entries in each other list.
const MAX_ITEMS: usize = 8;
/// Maximum number of workers for which the page charts the total usage, because each refresh queries all of them.
const MAX_CHARTED_WORKERS: usize = 24;

pub(super) fn render(cx: &PageContext<'_>) -> Page {
    let cluster = cx.cluster;
    let services = Vec::from_iter(ServiceHealth::all(cluster));
    let conditions = cluster.conditions.all();
    let (tone, verdict) = cluster.conditions.verdict();
    let of = |severity| Vec::from_iter(conditions.iter().filter(|found| found.urgency() == severity));
    let advice = of(Severity::Advice);
    let all_problems = Vec::from_iter(conditions.iter().filter(|found| found.is_problem()));
    let (problems, pagination) = ui::paginate(cx.link, &all_problems, MAX_ITEMS);
    let body = html! {
        (ui::page_header(&[], "Overview", html! {}, "", html! {}))
        section #health .card.health.(tone.class()) {
            (tone.icon())
            div { h2 { (verdict) } p.muted { (quorum_margin(cx)) } }
        }
        (tiles(cx, &services))
        .columns.with-aside {
            .column {
                @if !problems.is_empty() {
                    (ui::card_with("Needs attention", html! { (ui::count(all_problems.len(), "item")) },
                        html! { (ui::list(problems.iter().map(|found| item(cx, found)))) (pagination) }))
                }
                (in_progress(cx, &services, &of(Severity::Notice)))
                @if services.is_empty() {
                    (ui::card("Services", ui::empty("No services yet", "Deploy a Compose file to start the first ones.",
                        Some("bulkhead stack deploy -c compose.yml NAME"))))
                }
                (total_usage(cx))
                @if !advice.is_empty() { (ui::card("Recommendations", ui::list(first_items(cx, &advice)))) }
            }
            .column {
                (managers(cx))
                (ui::card_with("Recent events", html! { a href=(Route::Events) { "View all" } }, recent_events(cx)))
            }
        }
    };
    Page {
        title: "Overview".into(),
        body,
    }
}

fn quorum_margin(cx: &PageContext<'_>) -> String {
    match cx.cluster.status.failure_tolerance {
        _ if cx.cluster.status.stale => "The data on this page may be outdated.".into(),
        0 => "The managers have a quorum, but cannot lose another member.".into(),
        margin => format!(
            "The quorum survives the failure of {}.",
            ui::count(margin, "more manager")
        ),
    }
}

fn tiles(cx: &PageContext<'_>, services: &[ServiceHealth<'_>]) -> Markup {
    let (cluster, status) = (cx.cluster, &cx.cluster.status);
    let share = |part: usize, whole: usize, label: &str| html! { (ui::number(part)) small { " / " (ui::number(whole)) " " (label) } };
    let shortfall = |amount: usize, problem: &str, fine: &str| match amount {
        0 => ui::status(Tone::Good, fine),
        amount => ui::status(Tone::Warning, &format!("{} {problem}", ui::number(amount))),
    };
    let reachable = status.members.iter().filter(|member| member.reachable).count();
    // Without a leader, nobody knows which managers are reachable.
    let managers = if status.stale {
        html! { (status.members.len()) small { " members" } }
    } else {
        share(reachable, status.members.len(), "reachable")
    };
    let margin = match status.failure_tolerance {
        _ if status.stale => ui::status(Tone::Bad, "no quorum"),
        0 => ui::status(Tone::Warning, "can lose none"),
        margin => ui::status(Tone::Good, &format!("can lose {margin} more")),
    };
    let hosts = Host::all(cluster).count();
    let unready = Host::all(cluster).filter(|host| !host.machine.is_ready()).count();
    let unhealthy = services.iter().filter(|health| health.needs_attention()).count();
    let running: u64 = services.iter().map(ServiceHealth::running).sum();
    let pending = services
        .iter()
        .map(|health| usize::try_from(health.pending).unwrap_or(usize::MAX))
        .sum();
    let service_tile = if cluster.conditions.are_known() {
        ui::stat(
            "Services",
            share(services.len() - unhealthy, services.len(), "healthy"),
            html! { a href=(Route::Services) { (shortfall(unhealthy, "unhealthy", "no problems")) } },
        )
    } else {
        ui::stat(
            "Services",
            html! { (ui::number(services.len())) },
            ui::status(Tone::Neutral, "health unknown"),
        )
    };
    html! {
        .stats {
            (ui::stat("Managers", managers, margin))
            (ui::stat("Nodes", share(hosts - unready, hosts, "ready"),
                html! { a href=(Route::Topology) { (shortfall(unready, "not ready", "all ready")) } }))
            (service_tile)
            (ui::stat("Tasks", html! { (ui::number(running)) small { " running" } },
                html! { a href=(Route::Tasks) { (shortfall(pending, "pending", "none pending")) } }))
        }
    }
}

fn item(cx: &PageContext<'_>, condition: &Condition) -> Markup {
    let page = match (condition.kind(), condition.name.as_str()) {
        (_, "") => None,
        (Kind::Service, name) => Some(Route::Service(name.to_owned())),
        (Kind::Node, name) => cx
            .cluster
            .named::<Node>(name)
            .map(|_| Route::Node(name.to_owned())),
        (Kind::Group, _) => Some(Route::Machines),
        _ => None,
    };
    let (tone, summary) = (tone_of(condition), ui::text(&condition.summary));
    html! {
        .finding.(tone.class()) {
            (tone.icon())
            div {
                strong { @if let Some(page) = page { a href=(page) { (summary) } } @else { (summary) } }
                @if !condition.cause.is_empty() { p.muted.clamped { (ui::text(&condition.cause)) } }
                p.note {
                    (ui::text(&condition.code))
                    @if condition.since != 0 { ", began " (ui::time(condition.since, cx.now)) }
                }
                @if !condition.command.is_empty() { (ui::command(&condition.command)) }
            }
        }
    }
}

/// Renders the first conditions, and the number of the others.
fn first_items(cx: &PageContext<'_>, conditions: &[&Condition]) -> Vec<Markup> {
    let mut items = Vec::from_iter(conditions.iter().take(MAX_ITEMS).map(|found| item(cx, found)));
    if let more @ 1.. = conditions
        .iter()
        .skip(MAX_ITEMS)
        .map(|found| found.objects())
        .sum::<u32>()
    {
        items.push(html! { p.muted { "And " (ui::number(more)) " more. " code { "bulkhead status" } " shows them." } });
    }
    items
}

fn in_progress(cx: &PageContext<'_>, services: &[ServiceHealth<'_>], operations: &[&Condition]) -> Markup {
    let rollouts = Vec::from_iter(
        services
            .iter()
            .filter(|health| health.service.update_state() == UpdateState::Updating),
    );
    if rollouts.is_empty() && operations.is_empty() {
        return html! {};
    }
    let rollout = |health: &&ServiceHealth<'_>| {
        let since = health.service.update.as_ref().map_or(0, |update| update.since);
        html! {
            .rows {
                .row.spread {
                    span { strong { (links::service(cx.cluster, &health.spec.name)) } " " span.muted { (replicas::rollout_title(health)) } }
                    span.note { "started " (ui::time(since, cx.now)) }
                }
                (replicas::progress(health))
            }
        }
    };
    let all = html! {
        @if rollouts.len() > MAX_ITEMS {
            a href=(Route::Services.with("state", "updating")) { "View all " (ui::count(rollouts.len(), "rollout")) }
        }
    };
    let items = rollouts
        .iter()
        .take(MAX_ITEMS)
        .map(rollout)
        .chain(first_items(cx, operations));
    ui::card_with("In progress", all, ui::list(items))
}

fn total_usage(cx: &PageContext<'_>) -> Markup {
    let workers = cx
        .cluster
        .all::<Node>()
        .filter(|node| node.role().runs_tasks())
        .count();
    if !(1..=MAX_CHARTED_WORKERS).contains(&workers) || !cx.cluster.access.allows(Permission::Read, "") {
        return html! {};
    }
    let request = GetUsageRequest {
        hosts_only: true,
        history: true,
        ..Default::default()
    };
    usage::charts(cx, &cx.usage(request), usage::Scope::Hosts)
}

fn managers(cx: &PageContext<'_>) -> Markup {
    let mut members = Vec::from_iter(&cx.cluster.status.members);
    members.sort_by_key(|member| &member.name);
    let rows = members.iter().map(|member| {
        let (tone, state) = member_state(cx.cluster, member);
        html! {
            .row.spread {
                span { strong { (links::named(Route::Node, &member.name)) } " " span.muted { (ui::text(&member.address)) } }
                (ui::badge(tone, state))
            }
        }
    });
    html! { @if !members.is_empty() { (ui::card("Managers", ui::list(rows))) } }
}

fn recent_events(cx: &PageContext<'_>) -> Markup {
    // One change to a task causes several events in a row, so only the latest of each object is shown. The
    // managers update trust files by themselves.
    let mut seen = BTreeSet::new();
    let latest = cx
        .cluster
        .events()
        .filter(|event| event.key.kind() != Kind::TrustFile && seen.insert((event.key.kind(), &event.name)));
    let rows = Vec::from_iter(latest.take(MAX_ITEMS).map(|event| {
        html! {
            .event {
                div { (events::object(cx, event.key, &event.name)) }
                span.note { (ui::time(event.at, cx.now)) }
                p.note.clamped { (event.action) @if !event.detail.is_empty() { ": " (ui::text(&event.detail)) } }
            }
        }
    }));
    if rows.is_empty() {
        ui::empty("No recent events", "", None)
    } else {
        ui::list(rows)
    }
}
