//! `debug`: commands for diagnosing Bulkhead itself.

pub(crate) mod object;
pub(crate) mod support_bundle;

use clap::Subcommand;

use crate::app::CliInvocation;
use crate::error::CliError;

/// Subcommands of `debug`.
#[derive(Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Show stored objects of any kind, including kinds that have no command of their own
    #[command(subcommand)]
    Object(object::ObjectCommand),
    /// Write an archive with the cluster's status, events, metrics and daemon logs, and without secrets
    Bundle(support_bundle::SupportBundleArgs),
}

pub(crate) async fn run(command: DebugCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        DebugCommand::Object(command) => object::run(command, app).await,
        DebugCommand::Bundle(args) => Box::pin(support_bundle::run(args, app)).await,
    }
}
