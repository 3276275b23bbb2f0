//! What an attacker with root on one node would get.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::describe::{self, service_port};
use bulkhead_proto::grant::HostAccess;
use bulkhead_proto::wire::{Kind, Node, Secret, ServiceSpec, Task, Volume};
use maud::{Markup, html};

use super::holdings::{HeldSecrets, Purpose, Reach, held_secrets, held_tasks, reachable};
use super::{View, abridged, is_manager, partial_view_notice, service_link};
use crate::context::PageContext;
use crate::pages::Page;
use crate::route::Route;
use crate::ui::{self, Column, Tone};

/// Maximum number of rows in one table.
const MAX_ROWS: usize = 200;

pub(in crate::pages) fn render(cx: &PageContext<'_>, name: &str) -> Page {
    let title = format!("Root on {name}");
    let Some(node) = cx.cluster.named::<Node>(name) else {
        return Page::titled(
            &title,
            "",
            ui::empty("There is no such node", "It may have been removed.", None),
        );
    };
    let header = ui::page_header(
        &[("Security", Route::Security)],
        &title,
        html! {
            (ui::badge(Tone::Neutral, describe::role(node.machine_role())))
            @if node.quarantined_at != 0 { (ui::badge(Tone::Bad, "quarantined")) }
        },
        "What an attacker who took over this machine now would get.",
        html! { a.button href=(Route::Node(node.name.clone())) { "Open the node" } },
    );
    let body = html! {
        (header)
        (partial_view_notice(cx))
        @if is_manager(node) { (manager(cx)) } @else { (worker(cx, node)) }
        (ui::card("If this node is compromised", html! {
            p { "Revoke its keys. Then change each secret that it holds or has held, at the secret's source." }
            @if is_manager(node) {
                p { "First disconnect the machine from the network. Then run both commands without a pause." }
                (ui::command(&format!("bulkhead node quarantine --force {name}")))
                (ui::command("bulkhead ca rotate --compromised"))
            } @else {
                (ui::command(&format!("bulkhead node quarantine {name}")))
            }
        }))
    };
    Page { title, body }
}

fn verdict(tone: Tone, title: &str, text: &str) -> Markup {
    html! { section.card.health.(tone.class()) { (tone.icon()) div { h2 { (title) } p.muted { (text) } } } }
}

fn share(label: &str, part: usize, whole: usize, detail: &str) -> Markup {
    ui::stat(
        label,
        html! { (ui::number(part)) small { " of " (ui::number(whole)) } },
        html! { (detail) },
    )
}

/// Renders the first rows of a table, and the number of the others.
fn limited_table<const N: usize>(
    columns: [Column; N],
    rows: impl ExactSizeIterator<Item = [Markup; N]>,
    empty: &str,
) -> Markup {
    let total = rows.len();
    html! {
        @if total == 0 { p.muted { (empty) } } @else { (ui::table(columns, rows.take(MAX_ROWS))) }
        @if total > MAX_ROWS { p.muted { "And " (ui::number(total - MAX_ROWS)) " more." } }
    }
}

fn manager(cx: &PageContext<'_>) -> Markup {
    let all = |label, kind, detail| share(label, cx.cluster.count(kind), cx.cluster.count(kind), detail);
    let authority = if cx.cluster.status.signers.is_empty() {
        "The root CA's key, with which it can issue a certificate for any node, user or task."
    } else {
        "Any certificate that the external signer is willing to sign. The root CA's key stays with the signer."
    };
    let names = Vec::from_iter(cx.cluster.sorted::<Secret>().map(|secret| &secret.name));
    html! {
        (verdict(Tone::Bad, "The whole cluster", "A manager can decrypt the cluster's state, and decides what every worker runs."))
        .stats {
            (all("Secrets", Kind::Secret, "can be decrypted"))
            (all("Services", Kind::Service, "can be impersonated"))
            (all("Volumes", Kind::Volume, "can be reached through tasks"))
        }
        (ui::card("What it gets", ui::facts([
            ("Secrets", html! {
                @if names.is_empty() { "All future secrets." } @else { (abridged(names.iter().map(|name| ui::text(name)))) }
            }),
            ("Identities", html! { (authority) }),
            ("Workers", html! {
                p {
                    "Any code on any worker, unless the cluster requires " a href=(View::Signatures.link()) { "signed" }
                    " service definitions."
                }
            }),
            ("Administration", html! { "Every operation, through the manager's local socket." }),
        ])))
    }
}

fn worker(cx: &PageContext<'_>, node: &Node) -> Markup {
    let cluster = cx.cluster;
    let tasks = Vec::from_iter(held_tasks(cluster, node));
    let secrets = held_secrets(cluster, tasks.iter().copied());
    let mut earlier = held_secrets(cluster, cluster.tasks_of(node));
    earlier.retain(|secret, _| !secrets.contains_key(secret));
    let reached = reachable(cluster, tasks.iter().copied());
    let volumes = Vec::from_iter(
        cluster
            .sorted::<Volume>()
            .filter(|volume| volume.node_id == node.id),
    );
    let mut services: BTreeMap<&str, Vec<(&Task, &ServiceSpec)>> = BTreeMap::new();
    for (task, spec) in tasks
        .iter()
        .filter_map(|task| Some((*task, cluster.spec_of(task)?)))
    {
        services.entry(&spec.name).or_default().push((task, spec));
    }
    let destinations = BTreeSet::from_iter(reached.iter().map(|reach| reach.destination));
    let summary = if services.is_empty() && volumes.is_empty() {
        "No secret, no task identity and no volume".to_owned()
    } else {
        format!(
            "{}, and the identity of {}",
            ui::count(secrets.len(), "secret"),
            ui::count(services.len(), "service")
        )
    };
    let limits = if node.role().runs_tasks() {
        "The attacker also gets the tasks that are scheduled here later, but cannot choose them or read other nodes' secrets."
    } else {
        "A standby holds no cluster state. It gets the whole cluster if an administrator promotes it."
    };
    html! {
        (verdict(if secrets.is_empty() { Tone::Good } else { Tone::Warning }, &summary, limits))
        .stats {
            (share("Secrets", secrets.len(), cluster.count(Kind::Secret), "can be read"))
            (share("Identities", services.len(), cluster.count(Kind::Service), "services can be impersonated"))
            (share("Connections", destinations.len(), cluster.count(Kind::Service), "services can be reached"))
            (share("Volumes", volumes.len(), cluster.count(Kind::Volume), "are on this machine"))
        }
        (ui::card("Secrets", secret_table(&secrets)))
        (ui::card("Task identities", limited_table(
            [Column::Text("Service"), Column::Number("Tasks"), Column::Prose("Also exposes")],
            services.iter().map(|(name, tasks)| [service_link(name), html! { (tasks.len()) }, extras(tasks)]),
            "The node runs no task.",
        )))
        .columns {
            (ui::card("Services that it can connect to", limited_table(
                [Column::Text("Service"), Column::Text("As"), Column::Prose("Access")],
                reached.iter().map(reach_row),
                "No service accepts connections from this node's tasks.",
            )))
            (ui::card("Volumes", limited_table(
                [Column::Text("Volume"), Column::Prose("Content")],
                volumes.iter().map(|volume| volume_row(volume, &secrets)),
                "The node has no volume.",
            )))
        }
        @if !earlier.is_empty() {
            (ui::card_with("Secrets that it held earlier", html! { "Exposed if the attacker was there before" }, secret_table(&earlier)))
        }
    }
}

fn secret_table(secrets: &HeldSecrets<'_>) -> Markup {
    let rows = secrets.iter().map(|((name, _), uses)| {
        let reasons = html! {
            @for used in uses {
                p {
                    (service_link(used.service))
                    @match used.purpose {
                        Purpose::File => " reads it from a file",
                        Purpose::Tls(port) => { " terminates TLS with it on port " (port) }
                        Purpose::Site(host) => { " has a route for " (ui::text(host)) ", whose TLS key this is" }
                        Purpose::VolumeKey(volume) => { " needs it to decrypt the volume " (ui::text(volume)) }
                    }
                }
            }
        };
        [ui::text(name), reasons]
    });
    limited_table(
        [Column::Text("Secret"), Column::Prose("Why")],
        rows,
        "No task on this node uses a secret.",
    )
}

/// Renders what else the tasks of one service give access to. The values of environment variables are never shown.
fn extras(tasks: &[(&Task, &ServiceSpec)]) -> Markup {
    let mut extras = BTreeSet::new();
    for (_, spec) in tasks {
        if !spec.environment.is_empty() {
            extras.insert(ui::count(spec.environment.len(), "environment variable"));
        }
        if spec.cluster_api {
            extras.insert("read access to the cluster".to_owned());
        }
        extras.extend(
            spec.configs
                .iter()
                .map(|config| format!("config {}", config.name)),
        );
        extras.extend(
            spec.egress
                .iter()
                .map(|rule| format!("egress to {}", service_port(&rule.host, rule.port))),
        );
        extras.extend(HostAccess::of(spec).map(|access| format!("grant for {access}")));
    }
    html! { @if extras.is_empty() { span.muted { "Only its image" } } @else { (ui::tags(extras)) } }
}

fn reach_row(reach: &Reach<'_>) -> [Markup; 3] {
    let access = html! {
        @if reach.ports.is_empty() { "All ports" } @else { (ui::tags(reach.ports.iter().map(|port| format!("port {port}")))) }
        @if reach.is_filtered { span.note { "limited by its policy" } }
    };
    [
        service_link(reach.destination),
        service_link(reach.client),
        access,
    ]
}

fn volume_row(volume: &Volume, secrets: &HeldSecrets<'_>) -> [Markup; 2] {
    let content = if volume.secret_id.is_empty() {
        ui::status(Tone::Warning, "Readable")
    } else if secrets.keys().any(|(_, id)| *id == volume.secret_id) {
        ui::status(Tone::Warning, "Readable, because the node has its key")
    } else {
        ui::status(Tone::Good, "Encrypted until a task uses it")
    };
    [ui::text(&volume.name), content]
}
