//! `dev`: a whole cluster on this machine, with the certificates, consensus and sandbox of a real one.
//!
//! Nothing here is special to the cluster: `up` does what an operator does by hand. Each node has a loopback address, a
//! user and a control group of its own, so that killing the group is the loss of the machine. Without root its programs are the
//! user's own, and those of workers users of a namespace.

mod group;
mod layout;
mod logs;
mod nodes;
mod simulated;
mod started;
mod unit;
mod up;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::app::App;
use crate::refusal::{Exit, Refusal};

/// What can be done with a local cluster.
#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// The folder of the local cluster [default: /var/lib/bulkhead-dev; without root ~/.local/share/bulkhead-dev]
    #[arg(long, global = true, value_name = "FOLDER", env = "BULKHEAD_DEV_DIR")]
    dir: Option<PathBuf>,
    #[command(subcommand)]
    verb: DevVerb,
}

#[derive(Debug, Subcommand)]
enum DevVerb {
    /// Makes a cluster and selects its context
    Up(up::Up),
    /// Lists the nodes and their processes
    Status {
        #[command(flatten)]
        filters: crate::output::Filters,
    },
    /// Prints what a node's programs logged
    Logs(logs::Logs),
    /// Starts a node that was killed
    Start {
        /// The nodes
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Kills a node as a power cut would: all its processes at once, its tasks with them
    Kill {
        /// The nodes; 'leader' is the manager that leads
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        /// Kills only the manager or worker program, which is restarted; tasks keep running
        #[arg(long)]
        agent_only: bool,
    },
    /// Stops the cluster and removes all its data
    Down,
    /// Runs one node's program, and restarts it when it ends
    #[command(hide = true)]
    Unit {
        /// The node
        node: String,
    },
    /// Acts as many workers that run no tasks
    #[command(hide = true)]
    Simulate(simulated::Simulate),
}

pub(crate) async fn run(dev: Dev, app: &mut App<'_>) -> Result<Exit, Refusal> {
    let folder = layout::Folder::at(&dev.dir.unwrap_or_else(layout::usual_folder))?;
    match dev.verb {
        DevVerb::Up(options) => up::run(&folder, options, app).await,
        DevVerb::Status { filters } => nodes::status(&folder, &filters, app).await,
        DevVerb::Logs(options) => logs::run(&folder, options, app).await,
        DevVerb::Start { nodes } => nodes::start(&folder, &nodes, app).await,
        DevVerb::Kill { nodes, agent_only } => nodes::kill(&folder, &nodes, agent_only, app).await,
        DevVerb::Down => nodes::down(&folder, app).await,
        DevVerb::Simulate(options) => simulated::run(options).await,
        DevVerb::Unit { node } => unit::run(&folder, &node).await,
    }
}
