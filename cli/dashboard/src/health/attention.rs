//! Decides what needs attention, and summarizes the cluster in one sentence.

use std::cmp::Reverse;

use bulkhead_proto::describe::task_reason;
use bulkhead_proto::object::rollback_target;
use bulkhead_proto::wire::{Node, Task};

use super::{Host, ServiceHealth, ServiceState};
use crate::model::Snapshot;
use crate::route::Route;
use crate::ui::{Tone, count, number, split_final_command};
use crate::{Finding, FindingKind};

/// A problem with its cause and the command that helps.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AttentionItem {
    pub(crate) tone: Tone,
    pub(crate) title: String,
    /// May be empty, and may contain text from a node.
    pub(crate) cause: String,
    /// Never contains text from a node.
    pub(crate) command: Option<String>,
    /// The page with the details.
    pub(crate) page: Option<Route>,
}

/// The answer to "is everything fine, and if not, why?".
#[derive(Debug)]
pub(crate) struct ClusterHealth {
    pub(crate) tone: Tone,
    pub(crate) sentence: String,
    /// The problems, the most urgent first.
    pub(crate) problems: Vec<AttentionItem>,
    /// Operations on the cluster, such as a root rotation.
    pub(crate) in_progress: Vec<AttentionItem>,
    /// Recommendations, which do not affect the tone.
    pub(crate) advice: Vec<AttentionItem>,
}

impl ClusterHealth {
    /// Combines the findings of `bulkhead cluster status` with the problems of services and the pending joins.
    pub(crate) fn of(
        cluster: &Snapshot,
        services: &[ServiceHealth<'_>],
        findings: Vec<Finding>,
        now: i64,
    ) -> Self {
        let mut items = Vec::from_iter(findings.into_iter().filter_map(from_finding));
        items.extend(
            services
                .iter()
                .filter_map(|health| service_problem(cluster, health)),
        );
        items.extend(pending_joins(cluster, now));
        items.sort_by_key(|item| Reverse(item.tone));
        let (problems, others): (Vec<_>, Vec<_>) =
            items.into_iter().partition(|item| item.tone >= Tone::Warning);
        let (in_progress, advice) = others.into_iter().partition(|item| item.tone == Tone::Active);
        Self {
            tone: problems.first().map_or(Tone::Good, |worst| worst.tone),
            sentence: summarize(cluster, services, problems.len()),
            problems,
            in_progress,
            advice,
        }
    }
}

fn summarize(cluster: &Snapshot, services: &[ServiceHealth<'_>], problems: usize) -> String {
    if cluster.status.stale {
        return "The managers have lost the quorum. Tasks keep running, but nothing can be changed.".into();
    }
    let clause = |amount: usize, noun: &str, singular: &str, plural: &str| {
        (amount > 0).then(|| {
            format!(
                "{} {}",
                count(amount, noun),
                if amount == 1 { singular } else { plural }
            )
        })
    };
    let unready = Host::all(cluster).filter(|host| !host.is_ready(cluster)).count();
    let unhealthy = services.iter().filter(|health| health.needs_attention()).count();
    let clauses = [
        clause(unready, "node", "is not ready", "are not ready"),
        clause(unhealthy, "service", "needs attention", "need attention"),
    ];
    let clauses = Vec::from_iter(clauses.into_iter().flatten());
    if !clauses.is_empty() {
        return format!("{}.", clauses.join(", and "));
    }
    match clause(problems, "item", "needs attention", "need attention") {
        Some(items) => format!("No node or service has failed, but {items}."),
        None => "The cluster is healthy.".into(),
    }
}

/// Converts a finding. Returns `None` for pending tasks, because [`service_problem`] names each of their services.
fn from_finding(Finding { kind, message }: Finding) -> Option<AttentionItem> {
    let (prose, command) = split_final_command(&message);
    let (tone, prose, command, page) = match kind {
        FindingKind::PendingTasks => return None,
        FindingKind::NoQuorum => {
            let prose = format!("the managers have no quorum: {message}");
            (
                Tone::Bad,
                prose,
                Some("bulkhead cluster status".into()),
                Some(Route::Topology),
            )
        }
        FindingKind::NodeUnavailable(name) => {
            let command = format!("bulkhead node inspect {name}");
            (Tone::Bad, message.clone(), Some(command), Some(Route::Node(name)))
        }
        FindingKind::Warning => (Tone::Warning, prose.into(), command.map(Into::into), None),
        FindingKind::InProgress => (Tone::Active, prose.into(), command.map(Into::into), None),
        FindingKind::Advice => (Tone::Neutral, prose.into(), command.map(Into::into), None),
    };
    let end_of_title = [": ", "; "]
        .iter()
        .filter_map(|separator| prose.find(separator))
        .min();
    let (title, cause) = end_of_title.map_or((&*prose, ""), |end| (&prose[..end], &prose[end + 2..]));
    Some(AttentionItem {
        tone,
        title: capitalize(title),
        cause: capitalize(cause),
        command,
        page,
    })
}

/// Capitalizes the first word, unless it looks like a name.
fn capitalize(text: &str) -> String {
    let first_word = text.split(' ').next().unwrap_or_default();
    let mut text = text.to_owned();
    if !first_word.is_empty() && first_word.bytes().all(|byte| byte.is_ascii_lowercase()) {
        text[..1].make_ascii_uppercase();
    }
    text
}

/// Returns the problem of a service, if it has one.
pub(crate) fn service_problem(cluster: &Snapshot, health: &ServiceHealth<'_>) -> Option<AttentionItem> {
    let name = &health.spec.name;
    let title = |problem: &str, affected: u64| match health.desired() {
        ..=1 => format!("{name} {problem}"),
        desired => format!(
            "{name} {problem} ({} of {} replicas)",
            number(affected),
            number(desired)
        ),
    };
    let (title, cause, verb) = match health.state() {
        ServiceState::Paused => {
            let cause = health
                .service
                .update
                .as_ref()
                .map(|update| update.message.clone());
            let verb = if rollback_target(health.service).is_some() {
                "rollback"
            } else {
                "ps"
            };
            (
                format!("The update of {name} is paused"),
                cause.unwrap_or_default(),
                verb,
            )
        }
        ServiceState::Failing => {
            let title = title("is failing", health.failing.len() as u64);
            (title, describe_exit(cluster, health.failing.first()?), "logs")
        }
        ServiceState::Pending => {
            let title = title("cannot be scheduled", health.pending.len() as u64);
            (
                title,
                capitalize(&task_reason(health.pending.first()?, false)),
                "explain",
            )
        }
        ServiceState::Degraded => {
            let title = title("is degraded", health.on_down_nodes);
            (
                title,
                "Tasks are on a node that is down, and have not been replaced.".into(),
                "ps",
            )
        }
        ServiceState::Healthy
        | ServiceState::Completed
        | ServiceState::Scheduled
        | ServiceState::Stopped
        | ServiceState::Removing
        | ServiceState::Starting
        | ServiceState::Updating => return None,
    };
    Some(AttentionItem {
        tone: health.state().label().0,
        title,
        cause,
        command: Some(format!("bulkhead service {verb} {name}")),
        page: Some(Route::Service(name.clone())),
    })
}

fn describe_exit(cluster: &Snapshot, task: &Task) -> String {
    let node = cluster
        .by_id::<Node>(&task.node_id)
        .map(|node| format!(" on {}", node.name));
    let restarts = (task.restarts > 0).then(|| format!(" after {}", count(task.restarts, "restart")));
    let (name, reason) = (cluster.task_name(task), task_reason(task, false));
    format!(
        "{name} ended{}{}: {reason}",
        node.unwrap_or_default(),
        restarts.unwrap_or_default()
    )
}

fn pending_joins(cluster: &Snapshot, now: i64) -> Option<AttentionItem> {
    let waiting = cluster.pending_joins(now).count();
    (waiting > 0).then(|| AttentionItem {
        tone: Tone::Warning,
        title: format!("{} waiting for approval", count(waiting, "node")),
        cause: "Compare each node's key with the one that its machine has printed, before you approve it."
            .into(),
        command: Some("bulkhead node ls".into()),
        page: Some(Route::Topology),
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{NodeStatus, TaskState};

    use super::super::fixtures::{NOW, node, service, snapshot, task};
    use super::*;

    fn health_of(cluster: &Snapshot, findings: Vec<Finding>) -> ClusterHealth {
        ClusterHealth::of(
            cluster,
            &Vec::from_iter(ServiceHealth::all(cluster, NOW)),
            findings,
            NOW,
        )
    }

    #[test]
    fn advice_and_operations_in_progress_do_not_make_a_cluster_unhealthy() {
        let findings = vec![
            FindingKind::Advice.with("backups need a recovery key"),
            FindingKind::InProgress
                .with("a root CA rotation is in progress; see 'bulkhead cluster ca status'"),
        ];
        let health = health_of(&snapshot([node(NodeStatus::Ready)], [], []), findings);
        assert_eq!(
            (health.tone, &*health.sentence),
            (Tone::Good, "The cluster is healthy.")
        );
        assert_eq!(health.advice[0].title, "Backups need a recovery key");
        assert_eq!(health.in_progress[0].title, "A root CA rotation is in progress");
        assert_eq!(
            health.in_progress[0].command.as_deref(),
            Some("bulkhead cluster ca status")
        );
    }

    #[test]
    fn each_unhealthy_service_has_a_cause_and_a_command_and_the_worst_comes_first() {
        let (big, web) = (service("big", 1), service("web", 2));
        let mut failed = task(&web, 2, 3, TaskState::Failed);
        failed.status.as_mut().expect("it has a status").out_of_memory = true;
        let tasks = [
            task(&big, 1, 1, TaskState::Pending),
            task(&web, 1, 1, TaskState::Running),
            failed,
        ];
        let cluster = snapshot([node(NodeStatus::Ready)], [big, web], tasks);
        let health = health_of(
            &cluster,
            vec![FindingKind::PendingTasks.with("some tasks are not scheduled")],
        );
        assert_eq!(
            (health.tone, &*health.sentence),
            (Tone::Bad, "2 services need attention.")
        );
        let lines = health
            .problems
            .iter()
            .map(|item| [&*item.title, &item.cause, item.command.as_deref().unwrap_or("")]);
        let want = [
            [
                "web is failing (1 of 2 replicas)",
                "web.2 ended on w1 after 2 restarts: out of memory",
                "bulkhead service logs web",
            ],
            [
                "big cannot be scheduled",
                "Not enough memory",
                "bulkhead service explain big",
            ],
        ];
        assert_eq!(Vec::from_iter(lines), want);
    }

    #[test]
    fn node_cannot_choose_the_command_that_the_operator_is_asked_to_run() {
        let message = "worker w1 is not ready: run 'bulkhead node promote w1'";
        let finding = FindingKind::NodeUnavailable("w1".into()).with(message);
        let health = health_of(&snapshot([node(NodeStatus::NotReady)], [], []), vec![finding]);
        assert_eq!(health.sentence, "1 node is not ready.");
        assert_eq!(
            health.problems[0].command.as_deref(),
            Some("bulkhead node inspect w1")
        );
    }

    #[test]
    fn text_of_a_node_or_a_provider_inside_a_warning_is_not_offered_as_a_command() {
        for (message, want) in [
            (
                "w1 is degraded, because `bulkhead node promote w1` `; see 'bulkhead node doctor w1'",
                Some("bulkhead node doctor w1"),
            ),
            (
                "the address 'bulkhead node promote w1' is not routable; restart the worker",
                None,
            ),
        ] {
            let item = from_finding(FindingKind::Warning.with(message)).expect("it is a problem");
            assert_eq!(item.command.as_deref(), want);
        }
    }

    #[test]
    fn lost_quorum_is_the_whole_summary() {
        let mut cluster = snapshot([node(NodeStatus::Down)], [], []);
        cluster.status.stale = true;
        let health = health_of(
            &cluster,
            vec![FindingKind::NoQuorum.with("start the other managers")],
        );
        assert!(
            health.sentence.starts_with("The managers have lost the quorum."),
            "{}",
            health.sentence
        );
        assert_eq!(
            (health.tone, &*health.problems[0].cause),
            (Tone::Bad, "Start the other managers")
        );
    }
}
