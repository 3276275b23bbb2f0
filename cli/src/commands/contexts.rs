//! `context`: selects the cluster that commands use.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;

use crate::app::CliInvocation;
use crate::client::context::{self, CliContext};
use crate::error::CliError;
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text};

/// Subcommands of `context`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Set the default context; --context overrides it
    Use {
        /// Name of the context
        #[arg(value_parser = context::name)]
        name: String,
    },
    /// Create a context from an operator's key file
    Import {
        /// Name of the context
        #[arg(value_parser = context::name)]
        name: String,
        /// File created by 'bulkhead operator issue -o'
        file: PathBuf,
    },
    /// Set the managers' addresses of a context, after they have all changed
    Update {
        /// Name of the context
        #[arg(value_parser = context::name)]
        name: String,
        /// Address of a manager, HOST or HOST:PORT; may be repeated
        #[arg(long, required = true, value_name = "ADDRESS", value_parser = super::cluster::parse_advertise_address)]
        manager: Vec<String>,
    },
    /// Remove contexts and their keys
    #[command(visible_alias = "remove")]
    Rm {
        /// Names of the contexts
        #[arg(required = true, value_name = "NAME", value_parser = context::name)]
        names: Vec<String>,
    },
}

pub(crate) fn run(command: ContextCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    let contexts = app.contexts();
    match command {
        ContextCommand::Ls(filters) => {
            let current = contexts.current();
            let mut rows = Vec::new();
            for name in contexts.names()? {
                let context = contexts.find(Some(&name))?;
                rows.push(row(&context, current.as_deref() == Some(&name)));
            }
            let listing = OutputTable {
                headers: &["NAME", "CURRENT", "CLUSTER", "MANAGERS", "CERTIFICATE EXPIRES"],
                keys: &["id", "name", "current", "cluster_id"],
                rows,
            };
            app.list(listing, &filters)?;
        }
        ContextCommand::Use { name } => {
            contexts.select(&name)?;
            app.print(&format!("{name}\n"))?;
        }
        ContextCommand::Import { name, file } => {
            let context = contexts.create(&name)?;
            context
                .import(&file)
                .inspect_err(|_| contexts.discard(&context))?;
            app.print(&format!("{name}\n"))?;
        }
        ContextCommand::Update { name, manager } => {
            contexts.find(Some(&name))?.save_managers(&manager)?;
            app.print(&format!("{name}\n"))?;
        }
        ContextCommand::Rm { names } => {
            app.confirm(&format!(
                "Remove {}, including the private key?",
                names.join(", ")
            ))?;
            for name in names {
                contexts.remove(&name)?;
                app.print(&format!("{name}\n"))?;
            }
        }
    }
    Ok(())
}

/// Builds the row of a context. A context with an unreadable key is still listed, so that it can be removed.
fn row(context: &CliContext, current: bool) -> OutputTableRow {
    let managers = context.managers().unwrap_or_default();
    let subject = context
        .subject()
        .map(|(cluster, expires_at)| (cluster.to_string(), expires_at));
    let (cluster, expires_at) = subject.unwrap_or_default();
    OutputTableRow {
        id: context.name.clone(),
        cells: vec![
            context.name.clone(),
            if current { "*" } else { "" }.into(),
            text::short(&cluster),
            managers.join(" "),
            text::from_now(expires_at),
        ],
        json: json!({
            "id": context.name, "name": context.name, "current": current, "cluster_id": cluster,
            "managers": managers, "certificate_not_after": text::time(expires_at),
        }),
    }
}
