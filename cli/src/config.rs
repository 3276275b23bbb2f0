//! `config`: configuration files for services. Everybody who may look at the cluster can read them.

use std::path::PathBuf;

use bulkhead_proto::limits;
use bulkhead_proto::object::Stored as _;
use bulkhead_proto::wire::{Config, CreateConfigRequest, Label, Listed};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::app::App;
use crate::connection::{Connection, Control};
use crate::field;
use crate::noun::{self, Known, Named, Shown};
use crate::output::{Filters, text};
use crate::refusal::{Code, Exit, OrRefuse as _, Refusal};
use crate::secret::{KEPT, bounded, file_name, kept};
use crate::service::{self, Waiting};

/// What can be done with configs.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Passwords and keys are secrets: 'bulkhead secret create'. Everybody who may look at the cluster can read a config."
)]
pub(crate) enum ConfigVerb {
    /// Stores a config
    Create {
        /// Its name
        #[arg(value_parser = file_name)]
        name: String,
        /// The file with its content; '-' reads it from stdin
        file: PathBuf,
        /// A label, key=value
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
        /// Fills in {{.Task.Slot}}, {{.Service.Name}}, {{env "NAME"}} and their like for each task
        #[arg(long)]
        template: bool,
    },
    /// Changes a config's content, and replaces the tasks that use it according to their services' update settings
    #[command(visible_alias = "update")]
    Rotate {
        /// Its name
        #[arg(value_parser = file_name)]
        name: String,
        /// The file with the new content; '-' reads it from stdin
        file: PathBuf,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Lists the configs
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Prints the content of a config as it is
    #[command(visible_alias = "cat")]
    Show {
        /// Name or id; the first 12 characters of an id are enough
        config: String,
    },
    /// Shows configs in detail
    Inspect(Named<Config>),
    /// Removes configs that no service uses
    #[command(visible_alias = "remove")]
    Rm(Named<Config>),
}

pub(crate) async fn run(verb: ConfigVerb, app: &mut App<'_>) -> Result<Exit, Refusal> {
    match verb {
        ConfigVerb::Create {
            name,
            file,
            label,
            template,
        } => {
            let new = CreateConfigRequest {
                name,
                value: content(&file)?,
                labels: label,
                template,
                ..Default::default()
            };
            let id = store(&mut app.connect()?, new).await?;
            app.print_id(&id)?;
        }
        ConfigVerb::Rotate { name, file, waiting } => {
            let mut connection = app.connect()?;
            let old: Config = connection.get(&name).await?;
            let new = CreateConfigRequest {
                name: old.name,
                value: content(&file)?,
                labels: old.labels,
                template: old.template,
                replace: true,
                ..Default::default()
            };
            let id = store(&mut connection, new).await?;
            return service::moved_on(app, &mut connection, (&old.id, &id), waiting).await;
        }
        ConfigVerb::Ls(filters) => noun::ls::<Config>(app, &filters).await?,
        ConfigVerb::Show { config } => {
            let config: Config = app.connect()?.get(&config).await?;
            let written = app.out.write_all(&config.value).and_then(|()| app.out.flush());
            written.or_refuse(
                Code::Unwritable,
                "output",
                "is the disk full, or the pipe closed?",
            )?;
        }
        ConfigVerb::Inspect(it) => noun::inspect::<Config>(app, &it.selectors).await?,
        ConfigVerb::Rm(it) => noun::rm(app, Config::ABOUT, &it.selectors, false, Known::ById).await?,
    }
    Ok(Exit::Done)
}

/// Stores a config under a new id, which is the answer.
pub(crate) async fn store(connection: &mut Connection, new: CreateConfigRequest) -> Result<Vec<u8>, Refusal> {
    let request = CreateConfigRequest {
        request_id: text::new_id().to_vec(),
        config_id: text::new_id().to_vec(),
        ..new
    };
    let place = format!("config {}", request.name);
    let stored = connection.change(&place, request, Control::create_config);
    stored.await.map(|answer| answer.id)
}

fn content(file: &std::path::Path) -> Result<Vec<u8>, Refusal> {
    let help = "put large data into the image, or onto a volume";
    bounded(file, "config", limits::CONFIG_BYTES, help).map(|it| it.to_vec())
}

impl Shown for Config {
    const HEADERS: &'static [&'static str] = KEPT;
    const KEYS: &'static [&'static str] = &["id", "name"];

    fn cells(&self, _: &Listed, app: &App<'_>) -> Vec<String> {
        kept(app, self, &self.name, self.size)
    }

    fn json(&self, _: &Listed) -> Value {
        let replaced_by = (!self.successor.is_empty()).then(|| text::id(&self.successor));
        let own = json!({ "size": self.size, "template": self.template, "replaced_by": replaced_by });
        let mut shown = noun::labelled(self, &self.name, &self.labels, own);
        // Lists come without it.
        if !self.value.is_empty() {
            shown["content"] = String::from_utf8_lossy(&self.value).into();
        }
        shown
    }
}
