//! `volume`: data that outlives the tasks that use it.

use std::os::fd::AsFd as _;

use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::{CreateVolumeRequest, Label, ListItem, Volume};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::app::CliInvocation;
use crate::args::field;
use crate::args::parsers::file_name;
use crate::args::quantity::size_value;
use crate::client::connection::{ApiConnection, Control};
use crate::commands::copy;
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, text};
use crate::resource::{self, PrintableObject, RemovalOutput, SelectorArgs};

/// Subcommands of `volume`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A service mounts a volume with --volume NAME:/path. A volume is stored on one node, and the tasks \
     that use it run there. A volume that does not exist yet is created with the first of those tasks."
)]
pub(crate) enum VolumeCommand {
    /// Create a volume; a service also creates the volumes that it mounts
    Create {
        /// Name of the volume
        #[arg(value_parser = file_name)]
        name: String,
        /// The worker that stores it [default: the one that runs its first task]
        #[arg(long)]
        node: Option<String>,
        /// Size to reserve on the node's disk, like 10g [default: limited only by the disk]
        #[arg(long, value_parser = size_value)]
        size: Option<u64>,
        /// Set a label
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
    },
    /// List volumes with their nodes and services
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Show detailed information on volumes
    Inspect(SelectorArgs<Volume>),
    /// Remove volumes that no service uses, with their data
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or IDs; the first 12 characters of an ID are enough
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Remove them immediately, even if their node does not respond; their data then stays on its disk
        #[arg(short, long)]
        force: bool,
    },
    /// Write a volume's content to stdout as a tar archive that preserves ownership; first stop the tasks
    /// that write to it
    Export {
        /// Name or ID; the first 12 characters of an ID are enough
        volume: String,
    },
    /// Extract a tar archive from stdin into a volume, adding to its files; a missing volume is created
    Import {
        /// Name of the volume
        #[arg(value_parser = file_name)]
        volume: String,
        /// The worker that stores the volume, if it has to be created
        #[arg(long)]
        node: Option<String>,
    },
    /// Remove all unused volumes, with their data
    Prune,
}

pub(crate) async fn run(command: VolumeCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        VolumeCommand::Create {
            name,
            node,
            size,
            label,
        } => {
            let request = CreateVolumeRequest {
                size_bytes: size.unwrap_or_default(),
                labels: label,
                ..create_request(name, node)
            };
            app.print_id(&create(&mut app.connect()?, request).await?)
        }
        VolumeCommand::Export { volume } => export(app, volume).await,
        VolumeCommand::Import { volume, node } => import(app, volume, node).await,
        VolumeCommand::Ls(filters) => resource::ls::<Volume>(app, &filters).await,
        VolumeCommand::Inspect(args) => resource::inspect::<Volume>(app, &args.selectors).await,
        VolumeCommand::Rm { volumes, force } => {
            resource::rm(app, Volume::ABOUT, &volumes, force, RemovalOutput::ByName).await
        }
        VolumeCommand::Prune => {
            let mut connection = app.connect()?;
            let mut unused: Vec<Volume> = resource::unused(&mut connection).await?;
            unused.retain(|volume| !volume.removing);
            unused.sort_by_key(|volume| volume.name.clone());
            resource::prune(app, &mut connection, &unused, " and all their data").await
        }
    }
}

fn create_request(name: String, node: Option<String>) -> CreateVolumeRequest {
    CreateVolumeRequest {
        request_id: text::new_id().to_vec(),
        volume_id: text::new_id().to_vec(),
        node: node.unwrap_or_default(),
        name,
        ..CreateVolumeRequest::default()
    }
}

async fn create(connection: &mut ApiConnection, request: CreateVolumeRequest) -> Result<Vec<u8>, CliError> {
    let subject = format!("volume {}", request.name);
    let response = connection
        .change(&subject, request, Control::create_volume)
        .await?;
    Ok(response.id)
}

async fn export(app: &mut CliInvocation<'_>, volume: String) -> Result<(), CliError> {
    if app.environment.stdout_terminal {
        let help = "redirect the archive to a file: 'bulkhead volume export NAME > FILE'";
        let reason = "an archive cannot be written to a terminal";
        return Err(CliError::new(Code::BadField, "output", reason, help));
    }
    let start = copy::start(String::new(), volume, Way::Out("/".into()));
    // Write through a duplicate descriptor, because the CLI holds the lock on stdout.
    let write = |mut archive| {
        let output = std::io::stdout().as_fd().try_clone_to_owned()?;
        std::io::copy(&mut archive, &mut std::fs::File::from(output)).map(drop)
    };
    copy::receive(app, &mut app.connect()?, start, write).await
}

async fn import(app: &mut CliInvocation<'_>, volume: String, node: Option<String>) -> Result<(), CliError> {
    if app.environment.stdin_terminal {
        let help = "'bulkhead volume import NAME < FILE' reads what 'volume export' or tar wrote";
        return Err(CliError::new(
            Code::BadField,
            "input",
            "no archive was given on stdin",
            help,
        ));
    }
    let mut connection = app.connect()?;
    match create(&mut connection, create_request(volume.clone(), node)).await {
        Err(error) if error.code() != Code::NameTaken => return Err(error),
        _ => {}
    }
    let start = copy::start(String::new(), volume, Way::All(true));
    let read = |mut archive| std::io::copy(&mut std::io::stdin(), &mut archive).map(drop);
    copy::send(app, &mut connection, start, read).await
}

impl PrintableObject for Volume {
    const HEADERS: &'static [&'static str] = &["ID", "NAME", "SIZE", "NODE", "SERVICES", "CREATED"];
    const KEYS: &'static [&'static str] = &["id", "name", "node"];

    fn cells(&self, list_item: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        vec![
            app.id_cell(&text::id(&self.id)),
            self.name.clone(),
            match self.size_bytes {
                0 => "-".into(),
                bytes => text::bytes(bytes),
            },
            match (self.node_id.is_empty(), &*list_item.node_name) {
                (true, _) => "not used yet".into(),
                (false, "") => "lost with its node".into(),
                (false, node) if self.removing => format!("{node}, being removed"),
                (false, node) => node.into(),
            },
            text::or_dash(&list_item.services.join(" ")),
            text::from_now(resource::created_at(self)),
        ]
    }

    fn json(&self, list_item: &ListItem) -> Value {
        let fields = json!({
            "size_bytes": self.size_bytes,
            "node": list_item.node_name,
            "node_id": text::id(&self.node_id),
            "state": match (self.removing, self.node_id.is_empty(), list_item.node_name.is_empty()) {
                (true, ..) => "removing",
                (_, true, _) => "unused",
                (_, _, true) => "lost",
                _ => "ready",
            },
            "services": list_item.services,
        });
        resource::with_common_fields(self, &self.name, &self.labels, fields)
    }
}
