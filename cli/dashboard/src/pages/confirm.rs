//! The pages on which a user confirms an action.
//!
//! They do not check permissions. The managers decide, and record a denial in the audit log.

use bulkhead_proto::object::{StateObject as _, current_spec, rollback_target};
use bulkhead_proto::spec::with_task_template;
use bulkhead_proto::wire::{JoinToken, Node, PendingJoin, Service, ServiceSpec, UpdateState};
use bulkhead_proto::{describe, limits};
use data_encoding::HEXLOWER;
use maud::{Markup, html};

use super::Page;
use crate::context::PageContext;
use crate::model::Snapshot;
use crate::problem::Problem;
use crate::route::{ActionKind, Route};
use crate::ui::{self, Tone};

/// The name of the form field with the session's CSRF token.
pub(crate) const CSRF_FIELD: &str = "csrf";

/// The state of a confirmation form.
#[derive(Debug)]
pub(crate) struct Form<'a> {
    pub(crate) csrf_token: &'a str,
    /// Why the last submission failed.
    pub(crate) failure: Option<&'a Problem>,
}

/// What the user is asked.
struct Question {
    /// The name of the object.
    name: String,
    /// The consequences, and the form's fields.
    body: Markup,
    /// The arguments of the equivalent command.
    command: String,
}

pub(super) fn render(cx: &PageContext<'_>, kind: ActionKind, target: &str, form: &Form<'_>) -> Page {
    let service = || {
        let service = cx.cluster.by_id_text::<Service>(target)?;
        Some((service, current_spec(service)?))
    };
    let node = || cx.cluster.by_id_text::<Node>(target);
    let join = || {
        cx.cluster
            .pending_joins(cx.now)
            .find(|(_, join)| describe::id(&join.node_id) == target)
    };
    let (verb, tone, question) = match kind {
        ActionKind::Scale => ("Scale", Tone::Active, service().map(|(_, spec)| scale(spec))),
        ActionKind::Restart => ("Restart", Tone::Active, service().map(|(_, spec)| restart(spec))),
        ActionKind::RollBack => (
            "Roll back",
            Tone::Active,
            service().and_then(|found| roll_back(cx, found)),
        ),
        ActionKind::Drain => ("Drain", Tone::Bad, node().map(|node| drain(cx, node))),
        ActionKind::Activate => ("Activate", Tone::Active, node().map(activate)),
        ActionKind::Approve => ("Approve", Tone::Active, join().map(|join| decide(cx, join, kind))),
        ActionKind::Reject => ("Reject", Tone::Bad, join().map(|join| decide(cx, join, kind))),
    };
    let body = html! {
        @if let Some(problem) = form.failure { #failure.confirmation role="alert" { (failure(problem)) } }
        @if let Some(question) = question {
            (ui::confirmation(
                &format!("{verb} {}?", question.name),
                &cx.link.route,
                subject_page(cx.cluster, kind, target),
                (tone, verb),
                html! {
                    input type="hidden" name=(CSRF_FIELD) value=(form.csrf_token);
                    (question.body)
                    .rows {
                        span.note { "On the command line" }
                        (ui::command(&format!("bulkhead {}", question.command)))
                    }
                },
            ))
        } @else {
            (ui::empty("There is nothing to confirm", "The object or its version no longer exists, or you may not see it.", None))
        }
    };
    Page::titled(verb, "", body)
}

/// Returns the page that shows the effect of an action.
pub(crate) fn subject_page(cluster: &Snapshot, kind: ActionKind, target: &str) -> Route {
    match kind {
        ActionKind::Scale | ActionKind::Restart | ActionKind::RollBack => {
            let name = cluster.by_id_text::<Service>(target).and_then(Service::name);
            name.map_or(Route::Services, |name| Route::Service(name.to_owned()))
        }
        ActionKind::Drain | ActionKind::Activate => {
            let node = cluster.by_id_text::<Node>(target);
            node.map_or(Route::Topology, |node| Route::Node(node.name.clone()))
        }
        ActionKind::Approve | ActionKind::Reject => Route::Topology,
    }
}

/// Returns the message for an action that the managers have committed.
pub(crate) fn outcome(kind: ActionKind) -> &'static str {
    match kind {
        ActionKind::Scale => "The number of replicas was changed",
        ActionKind::Restart => "The restart was started",
        ActionKind::RollBack => "The rollback was started",
        ActionKind::Drain => "The drain was started",
        ActionKind::Activate => "The node was activated",
        ActionKind::Approve => "The join was approved",
        ActionKind::Reject => "The join was rejected",
    }
}

fn failure(problem: &Problem) -> Markup {
    let title = format!("{}: {}", problem.code.as_str(), problem.code.title());
    let body = html! { p.message { (ui::sentence(&problem.message)) } (ui::advice(&problem.hint)) };
    ui::notice(Tone::Bad, &title, body)
}

fn scale(spec: &ServiceSpec) -> Question {
    Question {
        name: spec.name.clone(),
        body: html! {
            p { "The service has " (ui::count(spec.replicas, "replica")) ". A lower number stops the surplus tasks." }
            label {
                "Replicas"
                input #replicas type="number" name="replicas" value=(spec.replicas) min="0" max=(limits::MAX_REPLICAS)
                    required autofocus;
            }
        },
        command: format!("service scale {}=REPLICAS", spec.name),
    }
}

fn restart(spec: &ServiceSpec) -> Question {
    Question {
        name: spec.name.clone(),
        body: html! {
            p { "The cluster replaces " (ui::count(spec.replicas, "task")) ", following the service's update policy." }
        },
        command: format!("service restart {}", spec.name),
    }
}

fn roll_back(cx: &PageContext<'_>, (service, spec): (&Service, &ServiceSpec)) -> Option<Question> {
    let version = match cx.parameter("to") {
        "" => rollback_target(service)?,
        to => service
            .versions
            .iter()
            .find(|version| version.number.to_string() == to)?,
    };
    let changes =
        bulkhead_client::spec::difference::between(spec, &with_task_template(spec, version.spec.as_ref()?));
    Some(Question {
        name: spec.name.clone(),
        body: html! {
            // The form names the version, so a concurrent update cannot change what the user confirms.
            input type="hidden" name="to" value=(version.number);
            @if service.update_state() == UpdateState::RolledBack {
                (ui::notice(Tone::Warning, "This service has already rolled back automatically", html! {
                    p { "Check that version " (version.number) " is not the one that failed." }
                }))
            }
            p { "The tasks return to version " (version.number) ", created " (ui::time(version.created_at, cx.now)) "." }
            @if !changes.is_empty() { (ui::diff(&changes)) }
        },
        command: format!("service rollback {} --to {}", spec.name, version.number),
    })
}

fn drain(cx: &PageContext<'_>, node: &Node) -> Question {
    let tasks = Vec::from_iter(cx.cluster.tasks_of(node).filter(|task| task.is_live()));
    let pinned = tasks.iter().filter(|task| !task.volumes.is_empty());
    let pinned = ui::tags(pinned.map(|task| cx.cluster.task_name(task)));
    Question {
        name: node.name.clone(),
        body: html! {
            p {
                "The node runs " (ui::count(tasks.len(), "task")) ". Replicas move to other nodes as in a rolling update. "
                "A replica that no other node can run is stopped."
            }
            @if !pinned.0.is_empty() { (ui::notice(Tone::Warning, "These tasks use volumes on this node", pinned)) }
        },
        command: format!("node drain {}", node.name),
    }
}

fn activate(node: &Node) -> Question {
    Question {
        name: node.name.clone(),
        body: html! { p { "The scheduler places new tasks on the node again. Tasks that have moved stay where they are." } },
        command: format!("node activate {}", node.name),
    }
}

fn decide(cx: &PageContext<'_>, (token, join): (&JoinToken, &PendingJoin), kind: ActionKind) -> Question {
    let consequence = if kind == ActionKind::Reject {
        "The machine's key can never join with this token again."
    } else if token.role().runs_tasks() {
        "The machine receives tasks and their secrets. It chose its name itself, so check its address and its key."
    } else {
        "As a manager, the machine can decrypt every secret. It chose its name itself, so check its address and its key."
    };
    Question {
        name: join.name.clone(),
        body: html! {
            p { (consequence) }
            (ui::facts([
                ("Role", ui::text(describe::role(token.role()))),
                ("Connected from", ui::text(&join.source_address)),
                ("Key", html! { code { (HEXLOWER.encode(&join.key_id)) } }),
                ("Asked", ui::time(join.since, cx.now)),
            ]))
        },
        command: format!("node {} {}", kind.slug(), describe::id(&join.node_id)),
    }
}
