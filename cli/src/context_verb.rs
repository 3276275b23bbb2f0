//! `context`: chooses which cluster commands talk to.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;

use crate::app::App;
use crate::context::{self, Context};
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::Refusal;

/// What can be done with contexts.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextVerb {
    /// Lists the contexts
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Selects the context that commands use unless --context names another
    Use {
        /// The context
        #[arg(value_parser = context::name)]
        name: String,
    },
    /// Creates a context from an operator's key file
    Import {
        /// The context
        #[arg(value_parser = context::name)]
        name: String,
        /// The file that 'bulkhead operator issue -o' wrote
        file: PathBuf,
    },
    /// Removes contexts and their keys
    #[command(visible_alias = "remove")]
    Rm {
        /// The contexts
        #[arg(required = true, value_name = "NAME", value_parser = context::name)]
        names: Vec<String>,
    },
}

pub(crate) fn run(verb: ContextVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    let contexts = app.contexts();
    match verb {
        ContextVerb::Ls(filters) => {
            let current = contexts.current();
            let mut rows = Vec::new();
            for name in contexts.names()? {
                let context = contexts.find(Some(&name))?;
                rows.push(row(&context, current.as_deref() == Some(&name)));
            }
            let listing = Listing {
                headers: &["NAME", "CURRENT", "CLUSTER", "MANAGERS", "CERTIFICATE ENDS"],
                keys: &["id", "name", "current", "cluster_id"],
                rows,
            };
            app.list(listing, &filters)?;
        }
        ContextVerb::Use { name } => {
            contexts.select(&name)?;
            app.print(&format!("{name}\n"))?;
        }
        ContextVerb::Import { name, file } => {
            let context = contexts.create(&name)?;
            context
                .import(&file)
                .inspect_err(|_| contexts.discard(&context))?;
            app.print(&format!("{name}\n"))?;
        }
        ContextVerb::Rm { names } => {
            app.confirm(&format!("Remove {}, with the key?", names.join(", ")))?;
            for name in names {
                contexts.remove(&name)?;
                app.print(&format!("{name}\n"))?;
            }
        }
    }
    Ok(())
}

/// A context whose key cannot be read is listed all the same: it is the one to remove.
fn row(context: &Context, current: bool) -> Row {
    let managers = context.managers().unwrap_or_default();
    let subject = context
        .subject()
        .map(|(cluster, ends)| (cluster.to_string(), ends));
    let (cluster, ends) = subject.unwrap_or_default();
    Row {
        id: context.name.clone(),
        cells: vec![
            context.name.clone(),
            if current { "*" } else { "" }.into(),
            text::short(&cluster),
            managers.join(" "),
            text::from_now(ends),
        ],
        json: json!({
            "id": context.name, "name": context.name, "current": current, "cluster_id": cluster,
            "managers": managers, "certificate_not_after": text::time(ends),
        }),
    }
}
