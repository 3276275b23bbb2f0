//! `dev`: runs a whole cluster on this machine, with the same certificates, consensus and sandbox as in
//! production.
//!
//! The cluster has no special development mode: `up` does what an administrator would do by hand.
//! [`bulkhead_local_cluster`] runs the nodes.

mod logs;
mod nodes;
mod simulated;
mod up;

use std::path::PathBuf;

use bulkhead_local_cluster::layout;
use bulkhead_local_cluster::loopback::unit;
use clap::{Args, Subcommand};

use crate::app::CliInvocation;
use crate::error::{CliError, Exit};

/// Arguments of `dev`.
#[derive(Debug, Args)]
pub(crate) struct DevArgs {
    /// Directory of the local cluster [default: /var/lib/bulkhead-dev, or ~/.local/share/bulkhead-dev if not
    /// root]
    #[arg(long, global = true, value_name = "DIR", env = "BULKHEAD_DEV_DIR")]
    dir: Option<PathBuf>,
    #[command(subcommand)]
    verb: DevCommand,
}

#[derive(Debug, Subcommand)]
enum DevCommand {
    /// Create a local cluster and select its context
    Up(up::DevUpArgs),
    /// List the nodes and their processes
    Status {
        #[command(flatten)]
        filters: crate::output::FilterArgs,
    },
    /// Print the logs of a node's daemons
    Logs(logs::DevLogsArgs),
    /// Start nodes that were killed
    Start {
        /// Nodes to start
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Simulate a power loss: kill all processes of a node, including its tasks
    Kill {
        /// Nodes to kill; 'leader' selects the current leader
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Kill only the manager or worker daemon, which is then restarted. Tasks keep running
        #[arg(long)]
        agent_only: bool,
    },
    /// Stop the cluster and remove all its data
    Down,
    /// Run one node's daemon and restart it when it exits
    #[command(hide = true)]
    Unit {
        /// Node to run
        node: String,
    },
}

pub(crate) async fn run(dev: DevArgs, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    let directory = layout::ClusterDir::at(&dev.dir.unwrap_or_else(layout::default_dir))?;
    match dev.verb {
        DevCommand::Up(options) => up::run(&directory, options, app).await,
        DevCommand::Status { filters } => nodes::status(&directory, &filters, app).await,
        DevCommand::Logs(options) => logs::run(&directory, options, app).await,
        DevCommand::Start { nodes } => nodes::start(&directory, &nodes, app).await,
        DevCommand::Kill { nodes, agent_only } => nodes::kill(&directory, &nodes, agent_only, app).await,
        DevCommand::Down => nodes::down(&directory, app).await,
        DevCommand::Unit { node } => unit::run(&directory, &node).await,
    }
}
