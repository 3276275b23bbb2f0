//! `task`: the commands for tasks. A task is one attempt to run one replica of a service.

use std::cmp::Reverse;

use bulkhead_client::service::spec_of;
use bulkhead_proto::object::{IntoObject as _, current_spec};
use bulkhead_proto::wire::{DesiredState, Kind, ListItem, ListRequest, Service, Task, TaskState, TaskStatus};
use clap::{Args, Subcommand};

use crate::app::CliInvocation;
use crate::commands::explain;
use crate::error::CliError;
use crate::output::FilterArgs;
use crate::resource;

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
    /// Old spelling of 'explain'
    #[command(hide = true)]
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
    app: &mut CliInvocation<'_>,
    requests: impl IntoIterator<Item = ListRequest>,
    filters: &FilterArgs,
) -> Result<(), CliError> {
    print_with(app, Vec::new(), requests, filters).await
}

/// Prints the tasks of `services`. The table also has a row for each service that waits for its dependencies.
pub(crate) async fn print_for_services(
    app: &mut CliInvocation<'_>,
    services: &[ListItem],
    filters: &FilterArgs,
) -> Result<(), CliError> {
    // Scripts expect only tasks that exist.
    let is_table = app.prints_table(filters) && !app.global.quiet;
    let held = services
        .iter()
        .filter(|_| is_table)
        .filter_map(|item| held_row(item.of::<Service>()?));
    let held = Vec::from_iter(held);
    let request = |item: &ListItem| ListRequest {
        service: spec_of(item).name,
        all: true,
        ..ListRequest::of(Kind::Task)
    };
    let requests = Vec::from_iter(services.iter().map(request));
    print_with(app, held, requests, filters).await
}

/// Returns a placeholder for the first new task of a service that a deployment holds.
fn held_row(service: &Service) -> Option<ListItem> {
    let spec = current_spec(service)?;
    let part = service
        .revisions
        .last()
        .filter(|part| part.is_held && !part.is_pruned && !service.removing)?;
    let names = Vec::from_iter(
        spec.depends_on
            .iter()
            .map(|dependency| dependency.service.as_str()),
    );
    let reason = match service.open_revision() {
        Some(_) => format!("waiting for {}", names.join(", ")),
        None => format!("not started, because revision {} has failed", part.number),
    };
    let task = Task {
        slot: 1,
        attempt: u32::MAX,
        desired: DesiredState::Running.into(),
        status: Some(TaskStatus {
            state: TaskState::Pending.into(),
            at: part.created_at,
            ..TaskStatus::default()
        }),
        pending_reasons: vec![reason],
        ..Task::default()
    };
    Some(ListItem {
        object: Some(task.into_object()),
        service_name: spec.name.clone(),
        image_name: spec.image_name.clone(),
        ..ListItem::default()
    })
}

/// Like [`print()`], and also prints `tasks`.
async fn print_with(
    app: &mut CliInvocation<'_>,
    mut tasks: Vec<ListItem>,
    requests: impl IntoIterator<Item = ListRequest>,
    filters: &FilterArgs,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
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
    app: &mut CliInvocation<'_>,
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

pub(crate) async fn ls(app: &mut CliInvocation<'_>, which: ListTasksArgs) -> Result<(), CliError> {
    let request = ListRequest {
        service: which.service.unwrap_or_default(),
        node: which.node.unwrap_or_default(),
        all: which.all,
        ..ListRequest::of(Kind::Task)
    };
    print(app, [request], &which.filters).await
}

pub(crate) async fn run(command: TaskCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        TaskCommand::Ls(which) => ls(app, which).await,
        TaskCommand::Inspect { tasks } => resource::inspect::<Task>(app, &tasks).await,
        TaskCommand::Explain { task } => explain::show(app, String::new(), task).await,
    }
}
