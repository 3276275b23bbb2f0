//! `config`: configuration files for services. Anyone with read access to the cluster can read them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::trust::uploads::{UploadName, UploadRecord, config_kind_digest};
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::{Config, CreateConfigRequest, Kind, Label, ListItem};
use bulkhead_proto::{Digest, limits};
use clap::Subcommand;
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::args::field;
use crate::args::parsers::file_name;
use crate::commands::owner::{OwnerStackArgs, StackScopedName};
use crate::commands::secret::{VALUE_HEADERS, read_bounded, value_cells};
use crate::commands::service::{self, WaitOptions};
use crate::error::{CliError, Exit};
use crate::output::{FilterArgs, text};
use crate::resource::{self, CommonFields, PrintableObject, SelectorArgs};

/// Subcommands of `config`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Anyone with read access to the cluster can read a config. For passwords and keys, use 'bulkhead \
     secret create'."
)]
pub(crate) enum ConfigCommand {
    /// Create a config
    Create {
        /// Name of the config
        #[arg(value_parser = file_name)]
        name: String,
        /// File with the content, or '-' for stdin
        file: PathBuf,
        /// Label, as key=value
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
        #[command(flatten)]
        owner: OwnerStackArgs,
        /// Expand placeholders such as {{.Task.Slot}}, {{.Service.Name}} and {{env "NAME"}} for each task
        #[arg(long)]
        template: bool,
    },
    /// Replace a config's content, and update the tasks that use it according to their services' update
    /// settings
    #[command(visible_alias = "update")]
    Rotate {
        /// Name of the config
        #[arg(value_parser = file_name)]
        name: String,
        /// File with the new content, or '-' for stdin
        file: PathBuf,
        #[command(flatten)]
        waiting: WaitOptions,
    },
    /// List configs
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Print the raw content of a config
    #[command(visible_alias = "cat")]
    Show {
        /// Name or ID; the first 12 characters of an ID are enough
        config: String,
    },
    /// Show detailed information on configs
    Inspect(SelectorArgs<Config>),
    /// Remove configs that no service uses
    #[command(visible_alias = "remove")]
    Rm(SelectorArgs<Config>),
}

pub(crate) async fn run(command: ConfigCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        ConfigCommand::Create {
            name,
            file,
            label,
            owner,
            template,
        } => {
            let value = content(&file)?;
            let mut connection = app.connect()?;
            let StackScopedName { name, stack } = owner.qualify(app, &mut connection, &name).await?;
            let new = CreateConfigRequest {
                name: name.clone(),
                value,
                labels: label,
                template,
                stack,
                ..Default::default()
            };
            let id = store_and_record(app, &mut connection, &name, new).await?;
            app.show_id(&ObjectName::new(&id, name))?;
        }
        ConfigCommand::Rotate { name, file, waiting } => {
            let mut connection = app.connect()?;
            let old: Config = connection.get(&name).await?;
            let new = CreateConfigRequest {
                name: old.name.clone(),
                value: content(&file)?,
                labels: old.labels,
                template: old.template,
                replace: true,
                ..Default::default()
            };
            let id = store_and_record(app, &mut connection, &name, new).await?;
            return service::wait_for_rotation(
                app,
                &mut connection,
                (Kind::Config, &old.name),
                (&old.id, &id),
                waiting,
            )
            .await;
        }
        ConfigCommand::Ls(filters) => resource::ls::<Config>(app, &filters).await?,
        ConfigCommand::Show { config } => {
            let config: Config = app.connect()?.get(&config).await?;
            app.show_file(&config.value, || config.json(&ListItem::default()))?;
        }
        ConfigCommand::Inspect(args) => resource::inspect::<Config>(app, &args.selectors).await?,
        ConfigCommand::Rm(args) => resource::rm(app, Config::ABOUT, &args.selectors, false).await?,
    }
    Ok(Exit::Done)
}

/// Like [`store`], and records that the content of the config `name` comes from this machine.
async fn store_and_record(
    app: &CliInvocation<'_>,
    connection: &mut ApiConnection,
    name: &str,
    new: CreateConfigRequest,
) -> Result<Vec<u8>, CliError> {
    let (config, digest) = (app.environment.client_config(), Digest::of(&new.value));
    // A rotation takes the flag from a manager.
    let kind = (!new.replace).then_some(config_kind_digest(new.template));
    let id = Box::pin(store(connection, new)).await?;
    if let Some(kind) = kind {
        Box::pin(UploadRecord::add(
            &config,
            connection,
            UploadName::ConfigKind(name),
            kind,
        ))
        .await;
    }
    Box::pin(UploadRecord::add(
        &config,
        connection,
        UploadName::Config(name),
        digest,
    ))
    .await;
    Ok(id)
}

/// Stores a config under a new ID, and returns the ID.
pub(crate) async fn store(
    connection: &mut ApiConnection,
    new: CreateConfigRequest,
) -> Result<Vec<u8>, CliError> {
    let request = CreateConfigRequest {
        request_id: text::new_id().to_vec(),
        config_id: text::new_id().to_vec(),
        ..new
    };
    let subject = format!("config {}", request.name);
    let stored = connection.change(&subject, request, Control::create_config);
    stored.await.map(|response| response.id)
}

fn content(file: &std::path::Path) -> Result<Vec<u8>, CliError> {
    let help = "put large data in the image or on a volume";
    read_bounded(file, "config", limits::MAX_CONFIG_BYTES, help).map(|bytes| bytes.to_vec())
}

/// A config in the JSON output.
#[derive(Serialize)]
pub(crate) struct ConfigJson {
    #[serde(flatten)]
    common: CommonFields,
    labels: BTreeMap<String, String>,
    stack: String,
    shared_with: Vec<String>,
    /// In bytes.
    size: u32,
    /// The ID of the successor, after a rotation.
    replaced_by: Option<String>,
    template: bool,
    /// List responses omit the content.
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<String>,
}

impl PrintableObject for Config {
    type Json = ConfigJson;

    const HEADERS: &'static [&'static str] = VALUE_HEADERS;
    const KEYS: &'static [&'static str] = &["id", "name", "stack"];

    fn cells(&self, _: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        value_cells(app, self, (&self.name, &self.stack), self.size)
    }

    fn json(&self, _: &ListItem) -> ConfigJson {
        ConfigJson {
            common: CommonFields::of(self, &self.name),
            labels: text::labels(&self.labels),
            stack: self.stack.clone(),
            shared_with: self.shared_with.clone(),
            size: self.size,
            replaced_by: (!self.successor.is_empty()).then(|| text::id(&self.successor)),
            template: self.template,
            content: (!self.value.is_empty()).then(|| String::from_utf8_lossy(&self.value).into_owned()),
        }
    }
}
