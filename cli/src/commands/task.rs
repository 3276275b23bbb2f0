//! `task`: the commands for tasks. A task is one attempt to run one replica of a service.

use std::cmp::Reverse;

use bulkhead_proto::wire::{DesiredState, Kind, ListItem, ListRequest, Task, TaskState, TaskStatus};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::app::App;
use crate::commands::explain;
use crate::commands::service::spec_json;
use crate::error::CliError;
use crate::output::{FilterArgs, text};
use crate::resource::{self, Printable};

/// Subcommands of `task`.
#[derive(Debug, Subcommand)]
pub(crate) enum TaskCommand {
    /// List tasks
    #[command(visible_alias = "list")]
    Ls(ListTasksArgs),
    /// Show detailed information on tasks
    Inspect {
        /// IDs or unique prefixes of IDs
        #[arg(required = true, value_name = "TASK")]
        tasks: Vec<String>,
    },
    /// Explain why a task runs on its node, or why it is not scheduled
    Explain {
        /// ID or unique prefix of an ID
        task: String,
    },
}

/// Flags of `task ls`.
#[derive(Debug, Args)]
pub(crate) struct ListTasksArgs {
    /// Also list stopped tasks
    #[arg(short, long)]
    all: bool,
    /// List only the tasks of this service
    #[arg(long)]
    service: Option<String>,
    /// List only the tasks on this node
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    filters: FilterArgs,
}

/// Prints the tasks that match any of these list requests. For each replica, the newest task comes first.
pub(crate) async fn print(
    app: &mut App<'_>,
    requests: impl IntoIterator<Item = ListRequest>,
    filters: &FilterArgs,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let mut tasks = Vec::new();
    for request in requests {
        tasks.extend(connection.list(request).await?);
    }
    tasks.sort_by_cached_key(|item| {
        let task = item.of::<Task>();
        let attempt = Reverse(task.map_or(0, |task| task.attempt));
        (
            item.service_name.clone(),
            task.map_or(0, |task| task.slot),
            attempt,
        )
    });
    resource::list::<Task>(app, &tasks, filters)
}

/// Prints the tasks of nodes, including stopped ones.
pub(crate) async fn print_for_nodes(
    app: &mut App<'_>,
    nodes: Vec<String>,
    filters: &FilterArgs,
) -> Result<(), CliError> {
    let request = |node| ListRequest {
        node,
        all: true,
        ..ListRequest::of(Kind::Task)
    };
    print(app, nodes.into_iter().map(request), filters).await
}

pub(crate) async fn ls(app: &mut App<'_>, which: ListTasksArgs) -> Result<(), CliError> {
    let request = ListRequest {
        service: which.service.unwrap_or_default(),
        node: which.node.unwrap_or_default(),
        all: which.all,
        ..ListRequest::of(Kind::Task)
    };
    print(app, [request], &which.filters).await
}

pub(crate) async fn run(command: TaskCommand, app: &mut App<'_>) -> Result<(), CliError> {
    match command {
        TaskCommand::Ls(which) => ls(app, which).await,
        TaskCommand::Inspect { tasks } => resource::inspect::<Task>(app, &tasks).await,
        TaskCommand::Explain { task } => explain::run(app, String::new(), task).await,
    }
}

impl Printable for Task {
    const HEADERS: &'static [&'static str] = &["ID", "NAME", "IMAGE", "NODE", "DESIRED", "STATE", "REASON"];
    const KEYS: &'static [&'static str] = &["id", "name", "service", "node", "state", "desired"];

    fn cells(&self, list_item: &ListItem, app: &App<'_>) -> Vec<String> {
        let status = self.status.as_ref();
        let since = text::from_now(status.map_or(0, |status| status.at));
        vec![
            app.id_cell(&text::id(&self.id)),
            title(list_item),
            list_item.image_name.clone(),
            if app.global.no_resolve || list_item.node_name.is_empty() {
                app.id_cell(&text::id(&self.node_id))
            } else {
                list_item.node_name.clone()
            },
            desired(self.desired()).into(),
            format!("{} {since}", state(status)),
            reason(list_item),
        ]
    }

    fn json(&self, list_item: &ListItem) -> Value {
        let status = self.status.clone().unwrap_or_default();
        let profile: Value = serde_json::from_slice(&status.profile).unwrap_or(Value::Null);
        json!({
            "id": text::id(&self.id),
            "name": title(list_item),
            "service": list_item.service_name,
            "service_id": text::id(&self.service_id),
            "slot": self.slot,
            "attempt": self.attempt,
            "spec_version": self.spec_version,
            "node": list_item.node_name,
            "node_id": text::id(&self.node_id),
            "image": list_item.image_name,
            "desired": desired(self.desired()),
            "desired_since": text::time(self.desired_since),
            "state": state(Some(&status)),
            "since": text::time(status.at),
            "reason": reason(list_item),
            "message": status.message,
            "pending_reasons": self.pending_reasons,
            "exit_code": status.exit_code,
            "signal": status.signal,
            "out_of_memory": status.out_of_memory,
            "pid": (status.pid != 0).then_some(status.pid),
            "fence": self.fence,
            "start_after": text::time(self.start_after),
            "created_at": text::time(resource::created_at(self)),
            "spec": list_item.spec.as_ref().map(spec_json),
            "sandbox": profile,
        })
    }

    fn title(&self, list_item: &ListItem) -> Value {
        title(list_item).into()
    }
}

/// Returns a task's display name: its service and slot.
pub(crate) fn title(listed: &ListItem) -> String {
    let slot = listed.of::<Task>().map_or(0, |task| task.slot);
    format!("{}.{slot}", listed.service_name)
}

/// Returns the name of a task's state.
pub(crate) fn state(status: Option<&TaskStatus>) -> &'static str {
    match status.map(TaskStatus::state).unwrap_or_default() {
        TaskState::Unspecified | TaskState::Pending => "pending",
        TaskState::Assigned => "assigned",
        TaskState::Preparing => "preparing",
        TaskState::Starting => "starting",
        TaskState::Running => "running",
        TaskState::Complete => "complete",
        TaskState::Shutdown => "shutdown",
        TaskState::Failed => "failed",
        TaskState::Rejected => "rejected",
        TaskState::Lost => "lost",
    }
}

fn desired(desired: DesiredState) -> &'static str {
    match desired {
        DesiredState::Unspecified => "-",
        DesiredState::Ready => "ready",
        DesiredState::Running => "running",
        DesiredState::Shutdown => "shutdown",
        DesiredState::Remove => "remove",
    }
}

/// Returns the reason for a task's state: why it cannot be scheduled, or how it exited.
pub(crate) fn reason(listed: &ListItem) -> String {
    let Some(task) = listed.of::<Task>() else {
        return String::new();
    };
    let status = task.status.clone().unwrap_or_default();
    let state = status.state();
    if state <= TaskState::Pending {
        return task.pending_reasons.join("; ");
    }
    // For a task that exited on its own, the eviction reason would hide the real cause.
    if !task.eviction_reason.is_empty() && state <= TaskState::Shutdown && state != TaskState::Complete {
        return task.eviction_reason.clone();
    }
    if !task.preempted_task_ids.is_empty() && state <= TaskState::Running {
        return format!(
            "waiting for {} preempted tasks to stop",
            task.preempted_task_ids.len()
        );
    }
    if !status.message.is_empty() {
        return status.message;
    }
    if status.out_of_memory {
        return "out of memory: raise --limit-memory".to_owned();
    }
    match (status.signal, status.exit_code) {
        (Some(signal), _) => format!("killed by signal {signal}"),
        (None, Some(code)) if state >= TaskState::Complete => format!("exit code {code}"),
        (None, _) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;

    use super::*;

    fn listed(task: Task) -> ListItem {
        let task = Task { slot: 2, ..task };
        ListItem {
            object: Some(task.into_object()),
            service_name: "web".into(),
            ..Default::default()
        }
    }

    fn summary(status: TaskStatus, reasons: &[&str]) -> ListItem {
        listed(Task {
            status: Some(status),
            pending_reasons: reasons.iter().map(|r| (*r).to_owned()).collect(),
            ..Default::default()
        })
    }

    #[test]
    fn reason_shown_for_a_task_depends_on_its_state() {
        let status = |state: TaskState| TaskStatus {
            state: state.into(),
            ..Default::default()
        };
        let cases = [
            (
                summary(status(TaskState::Pending), &["w1: paused", "w2: down"]),
                "w1: paused; w2: down",
            ),
            (summary(status(TaskState::Running), &["old"]), ""),
            (
                summary(
                    TaskStatus {
                        exit_code: Some(3),
                        message: "panicked".into(),
                        ..status(TaskState::Failed)
                    },
                    &[],
                ),
                "panicked",
            ),
            (
                summary(
                    TaskStatus {
                        signal: Some(9),
                        out_of_memory: true,
                        ..status(TaskState::Failed)
                    },
                    &[],
                ),
                "out of memory: raise --limit-memory",
            ),
        ];
        let ended = listed(Task {
            eviction_reason: "operator request".into(),
            preempted_task_ids: vec![vec![1]],
            ..cases[2].0.of::<Task>().cloned().unwrap_or_default()
        });
        assert_eq!(
            reason(&ended),
            "panicked",
            "the exit reason takes precedence over the eviction reason"
        );
        for (task, want) in cases {
            assert_eq!(reason(&task), want);
            assert_eq!(title(&task), "web.2");
        }
    }
}
