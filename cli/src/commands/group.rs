//! `group`: node groups, the sets of machines that the cluster keeps at their size and up to date.

pub(crate) mod commit;
pub(crate) mod follow;
mod rejoin;
pub(crate) mod view;

use bulkhead_client::connection::{ApiConnection, Control, removal};
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::update_group_request::Change;
use bulkhead_proto::wire::{Group, Kind, ListItem, ListRequest, UpdateGroupRequest};
use clap::{Args, Subcommand};

use self::follow::GroupWaitOptions;
use self::rejoin::RejoinArgs;
use crate::app::{CliInvocation, ObjectName};
use crate::error::{CliError, Exit};
use crate::machines::cluster_file::ClusterFileArgs;
use crate::output::{FilterArgs, text};
use crate::resource::{self, SelectorArgs};

/// Subcommands of `group`.
#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// List node groups
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Show groups with their instances, what they wait for, and why an instance failed
    Inspect(SelectorArgs<Group>),
    /// Show which machines 'group commit' would create, replace and destroy, in what order
    Plan {
        #[command(flatten)]
        file: ClusterFileArgs,
        /// Exit with code 11 if there are changes
        #[arg(long)]
        exit_code: bool,
    },
    /// Create or change the groups of a cluster file, and follow the rolling update
    Commit(CommitArgs),
    /// Change the size of a group
    Scale {
        /// Name or ID; the first 12 characters of an ID are enough
        #[arg(value_name = "GROUP")]
        group: String,
        /// Number of machines
        size: u32,
        #[command(flatten)]
        waiting: GroupWaitOptions,
    },
    /// Return a group to its previous image, settings and labels
    Rollback {
        /// Name or ID; the first 12 characters of an ID are enough
        #[arg(value_name = "GROUP")]
        group: String,
        #[command(flatten)]
        waiting: GroupWaitOptions,
    },
    /// Restart workers that are down with new join tokens, such as after a restore. They keep their names, labels and volumes
    Rejoin(RejoinArgs),
    /// Drain and destroy the machines of groups, and remove the groups. Volumes move to other workers first
    #[command(visible_alias = "rm")]
    Destroy {
        #[command(flatten)]
        which: SelectorArgs<Group>,
        #[command(flatten)]
        waiting: GroupWaitOptions,
    },
}

/// Arguments of `group commit` and `cluster up`.
#[derive(Debug, Args)]
pub(crate) struct CommitArgs {
    #[command(flatten)]
    pub(crate) file: ClusterFileArgs,
    #[command(flatten)]
    pub(crate) waiting: GroupWaitOptions,
}

pub(crate) async fn run(command: GroupCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        GroupCommand::Ls(filters) => resource::ls::<Group>(app, &filters).await?,
        GroupCommand::Inspect(which) => {
            let json = async |connection: &mut ApiConnection, _: &str, group: &ListItem| {
                let instances = connection.list(ListRequest::of(Kind::Instance)).await?;
                Ok(view::inspect_json(group, &instances))
            };
            resource::inspect_as(app, Group::ABOUT, &which.selectors, json).await?;
        }
        GroupCommand::Plan { file, exit_code } => {
            if Box::pin(commit::plan(&file, app)).await? && exit_code {
                return Ok(Exit::Changes);
            }
        }
        GroupCommand::Commit(args) => Box::pin(commit::run(&args, app)).await?,
        GroupCommand::Scale { group, size, waiting } => {
            update(app, &group, Change::Size(size), waiting).await?
        }
        GroupCommand::Rollback { group, waiting } => {
            update(app, &group, Change::Rollback(true), waiting).await?
        }
        GroupCommand::Rejoin(args) => Box::pin(rejoin::run(args, app)).await?,
        GroupCommand::Destroy { which, waiting } => destroy(app, &which.selectors, waiting).await?,
    }
    Ok(Exit::Done)
}

async fn update(
    app: &mut CliInvocation<'_>,
    selector: &str,
    change: Change,
    waiting: GroupWaitOptions,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let request = UpdateGroupRequest {
        request_id: text::new_id().to_vec(),
        selector: selector.to_owned(),
        change: Some(change),
    };
    let plans = connection
        .change(&format!("group {selector}"), request, Control::update_group)
        .await?;
    view::print_plans(app, &plans.plans)?;
    Box::pin(follow::plans(app, &plans, waiting)).await
}

async fn destroy(
    app: &mut CliInvocation<'_>,
    selectors: &[String],
    waiting: GroupWaitOptions,
) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let mut groups: Vec<Group> = Vec::new();
    for selector in selectors {
        groups.push(connection.get(selector).await?);
    }
    let names = Vec::from_iter(groups.iter().map(|group| group.name.as_str()));
    app.confirm(&format!("Destroy all machines of {}?", names.join(", ")))?;
    // A manager that has not applied the removal yet still shows a resumed move as abandoned.
    let mut index = 0;
    for group in &groups {
        let request = removal(Kind::Group, &group.id);
        let removed = connection
            .change(&format!("group {}", group.name), request, Control::remove_object)
            .await?;
        index = removed.index;
        app.show_item_name(&ObjectName::of(group))?;
    }
    Box::pin(follow::removal(app, &names, index, waiting)).await
}
