//! `network`: manages networks. Services in the same network may call each other.

use bulkhead_proto::object::Stored as _;
use bulkhead_proto::wire::{Label, Listed, Network};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::app::App;
use crate::field;
use crate::noun::{self, Known, Named, Shown};
use crate::output::{Filters, text};
use crate::refusal::Refusal;
use crate::secret::name;

/// What can be done with networks.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Services of one network may call each other on every port, by their names. A stack file brings networks of its own; \
                        one that is made here can be named by several stacks, as 'external: true'."
)]
pub(crate) enum NetworkVerb {
    /// Makes a network
    Create {
        /// Its name
        #[arg(value_parser = name)]
        name: String,
        /// A label, key=value
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
        /// Accepted for compatibility with Docker: there is one kind of network
        #[arg(short, long, hide = true)]
        driver: Option<String>,
        /// Accepted for compatibility with Docker: it has no effect
        #[arg(long, hide = true)]
        attachable: bool,
    },
    /// Lists the networks, and who is in them
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Shows networks in detail
    Inspect(Named<Network>),
    /// Removes networks that no service is in
    #[command(visible_alias = "remove")]
    Rm(Named<Network>),
}

pub(crate) async fn run(verb: NetworkVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        NetworkVerb::Create { name, label, .. } => {
            let network = Network {
                id: text::new_id().to_vec(),
                name,
                labels: label,
                ..Default::default()
            };
            let id = app.connect()?.create(network).await?;
            app.print_id(&id)
        }
        NetworkVerb::Ls(filters) => noun::ls::<Network>(app, &filters).await,
        NetworkVerb::Inspect(it) => noun::inspect::<Network>(app, &it.selectors).await,
        NetworkVerb::Rm(it) => noun::rm(app, Network::ABOUT, &it.selectors, false, Known::ByName).await,
    }
}

impl Shown for Network {
    const HEADERS: &'static [&'static str] = &["ID", "NAME", "SERVICES"];
    const KEYS: &'static [&'static str] = &["id", "name", "stack"];

    fn cells(&self, more: &Listed, app: &App<'_>) -> Vec<String> {
        let id = app.id_cell(&text::id(&self.id));
        vec![id, self.name.clone(), more.services.join(" ")]
    }

    fn json(&self, more: &Listed) -> Value {
        let own = json!({ "stack": self.stack, "services": more.services });
        noun::labelled(self, &self.name, &self.labels, own)
    }
}
