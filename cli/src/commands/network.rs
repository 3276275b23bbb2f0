//! `network`: manages networks. Services in the same network may connect to each other.

use std::collections::BTreeMap;

use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{Label, ListItem, Network};
use clap::Subcommand;
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::args::field;
use crate::args::parsers::member_name;
use crate::commands::owner::OwnerStackArgs;
use crate::error::CliError;
use crate::output::{FilterArgs, text};
use crate::resource::{self, CommonFields, PrintableObject, SelectorArgs};

/// Subcommands of `network`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Services in the same network can connect to each other by name, on any port. A stack file defines \
     its own networks; a stack joins any other network with 'external: true', once 'bulkhead stack share' allows that."
)]
pub(crate) enum NetworkCommand {
    /// Create a network
    Create {
        /// Name of the network
        #[arg(value_parser = member_name)]
        name: String,
        /// Set a label
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
        #[command(flatten)]
        owner: OwnerStackArgs,
        /// Accepted for compatibility with Docker: there is one kind of network
        #[arg(short, long, hide = true)]
        driver: Option<String>,
        /// Accepted for compatibility with Docker: it has no effect
        #[arg(long, hide = true)]
        attachable: bool,
    },
    /// List networks and their services
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Show detailed information on networks
    Inspect(SelectorArgs<Network>),
    /// Remove networks that no service uses
    #[command(visible_alias = "remove")]
    Rm(SelectorArgs<Network>),
}

pub(crate) async fn run(command: NetworkCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        NetworkCommand::Create {
            name, label, owner, ..
        } => {
            let mut connection = app.connect()?;
            let owned = owner.qualify(app, &mut connection, &name).await?;
            let network = Network {
                id: text::new_id().to_vec(),
                stack: owned.prefix(),
                name: owned.name.clone(),
                labels: label,
                keep_unused: true,
                ..Default::default()
            };
            let id = connection.create(network).await?;
            app.show_id(&ObjectName::new(&id, owned.name))
        }
        NetworkCommand::Ls(filters) => resource::ls::<Network>(app, &filters).await,
        NetworkCommand::Inspect(args) => resource::inspect::<Network>(app, &args.selectors).await,
        NetworkCommand::Rm(args) => resource::rm(app, Network::ABOUT, &args.selectors, false).await,
    }
}

/// A network in the JSON output.
#[derive(Serialize)]
pub(crate) struct NetworkJson {
    #[serde(flatten)]
    common: CommonFields,
    labels: BTreeMap<String, String>,
    stack: String,
    shared_with: Vec<String>,
    services: Vec<String>,
}

impl PrintableObject for Network {
    type Json = NetworkJson;

    const HEADERS: &'static [&'static str] = &["ID", "NAME", "STACK", "SERVICES"];
    const KEYS: &'static [&'static str] = &["id", "name", "stack"];

    fn cells(&self, list_item: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        let id = app.id_cell(&text::id(&self.id));
        vec![
            id,
            self.name.clone(),
            text::or_dash(&self.stack),
            list_item.services.join(" "),
        ]
    }

    fn json(&self, list_item: &ListItem) -> NetworkJson {
        NetworkJson {
            common: CommonFields::of(self, &self.name),
            labels: text::labels(&self.labels),
            stack: self.stack.clone(),
            shared_with: self.shared_with.clone(),
            services: list_item.services.clone(),
        }
    }
}
