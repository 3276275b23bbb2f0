//! `volume`: data that outlives the tasks that use it.

use std::os::fd::AsFd as _;

use bulkhead_proto::object::Stored as _;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::{CreateVolumeRequest, Label, Listed, Volume};
use clap::Subcommand;
use serde_json::{Value, json};

use crate::app::App;
use crate::connection::{Connection, Control};
use crate::copy;
use crate::field;
use crate::noun::{self, Known, Named, Shown};
use crate::output::{Filters, text};
use crate::quantity::size_value;
use crate::refusal::{Code, Refusal};
use crate::secret::file_name;

/// What can be done with volumes.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A service gets one with --volume NAME:/path. A volume is on one node, and the tasks that use it run there; \
                        one that is not there yet is made with the first of them."
)]
pub(crate) enum VolumeVerb {
    /// Creates a volume; a service also creates the volumes that it names
    Create {
        /// Its name
        #[arg(value_parser = file_name)]
        name: String,
        /// The worker that stores it [default: the one that runs its first task]
        #[arg(long)]
        node: Option<String>,
        /// Its size, like 10g, which is reserved on its node's disk [default: no limit but the disk]
        #[arg(long, value_parser = size_value)]
        size: Option<u64>,
        /// A label, key=value
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
    },
    /// Lists the volumes, where they are and who uses them
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Shows volumes in detail
    Inspect(Named<Volume>),
    /// Removes volumes that no service uses, and what is on them
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or ids; the first 12 characters of an id are enough
        #[arg(required = true, value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Removes them at once, even if their node does not answer; their data then stays on its disk
        #[arg(short, long)]
        force: bool,
    },
    /// Writes what is on a volume to the output, as a tar archive with owners; stop the tasks that write to it first
    Export {
        /// Name or id; the first 12 characters of an id are enough
        volume: String,
    },
    /// Unpacks a tar archive from stdin into a volume, beside its files; a missing volume is created
    Import {
        /// Its name
        #[arg(value_parser = file_name)]
        volume: String,
        /// The worker that stores the volume, if it has to be created
        #[arg(long)]
        node: Option<String>,
    },
    /// Removes every volume that no service uses, and what is on it
    Prune,
}

pub(crate) async fn run(verb: VolumeVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        VolumeVerb::Create {
            name,
            node,
            size,
            label,
        } => {
            let request = CreateVolumeRequest {
                size_bytes: size.unwrap_or_default(),
                labels: label,
                ..asked(name, node)
            };
            app.print_id(&create(&mut app.connect()?, request).await?)
        }
        VolumeVerb::Export { volume } => export(app, volume).await,
        VolumeVerb::Import { volume, node } => import(app, volume, node).await,
        VolumeVerb::Ls(filters) => noun::ls::<Volume>(app, &filters).await,
        VolumeVerb::Inspect(it) => noun::inspect::<Volume>(app, &it.selectors).await,
        VolumeVerb::Rm { volumes, force } => {
            noun::rm(app, Volume::ABOUT, &volumes, force, Known::ByName).await
        }
        VolumeVerb::Prune => {
            let mut connection = app.connect()?;
            let mut unused: Vec<Volume> = noun::unused(&mut connection).await?;
            unused.retain(|it| !it.removing);
            unused.sort_by_key(|it| it.name.clone());
            noun::prune(app, &mut connection, &unused, " and everything on them").await
        }
    }
}

fn asked(name: String, node: Option<String>) -> CreateVolumeRequest {
    CreateVolumeRequest {
        request_id: text::new_id().to_vec(),
        volume_id: text::new_id().to_vec(),
        node: node.unwrap_or_default(),
        name,
        ..CreateVolumeRequest::default()
    }
}

async fn create(connection: &mut Connection, request: CreateVolumeRequest) -> Result<Vec<u8>, Refusal> {
    let place = format!("volume {}", request.name);
    let answer = connection.change(&place, request, Control::create_volume).await?;
    Ok(answer.id)
}

async fn export(app: &mut App<'_>, volume: String) -> Result<(), Refusal> {
    if app.environment.stdout_terminal {
        let help = "send it to a file: 'bulkhead volume export NAME > FILE'";
        let reason = "an archive cannot be written to a terminal";
        return Err(Refusal::new(Code::BadField, "output", reason, help));
    }
    let start = copy::start(String::new(), volume, Way::Out("/".into()));
    // By its descriptor: the stream itself is this command's for what it prints.
    let write = |mut archive| {
        let output = std::io::stdout().as_fd().try_clone_to_owned()?;
        std::io::copy(&mut archive, &mut std::fs::File::from(output)).map(drop)
    };
    copy::receive(app, &mut app.connect()?, start, write).await
}

async fn import(app: &mut App<'_>, volume: String, node: Option<String>) -> Result<(), Refusal> {
    if app.environment.stdin_terminal {
        let help = "'bulkhead volume import NAME < FILE' reads what 'volume export' or tar wrote";
        return Err(Refusal::new(
            Code::BadField,
            "input",
            "no archive was given on stdin",
            help,
        ));
    }
    let mut connection = app.connect()?;
    match create(&mut connection, asked(volume.clone(), node)).await {
        Err(refusal) if refusal.code() != Code::NameTaken => return Err(refusal),
        _ => {}
    }
    let start = copy::start(String::new(), volume, Way::All(true));
    let read = |mut archive| std::io::copy(&mut std::io::stdin(), &mut archive).map(drop);
    copy::send(app, &mut connection, start, read).await
}

impl Shown for Volume {
    const HEADERS: &'static [&'static str] = &["ID", "NAME", "SIZE", "NODE", "SERVICES", "CREATED"];
    const KEYS: &'static [&'static str] = &["id", "name", "node"];

    fn cells(&self, more: &Listed, app: &App<'_>) -> Vec<String> {
        vec![
            app.id_cell(&text::id(&self.id)),
            self.name.clone(),
            match self.size_bytes {
                0 => "-".into(),
                bytes => text::bytes(bytes),
            },
            match (self.node_id.is_empty(), &*more.node_name) {
                (true, _) => "not used yet".into(),
                (false, "") => "lost with its node".into(),
                (false, node) if self.removing => format!("{node}, being removed"),
                (false, node) => node.into(),
            },
            text::or_dash(&more.services.join(" ")),
            text::from_now(noun::created_at(self)),
        ]
    }

    fn json(&self, more: &Listed) -> Value {
        let own = json!({
            "size_bytes": self.size_bytes,
            "node": more.node_name,
            "node_id": text::id(&self.node_id),
            "state": match (self.removing, self.node_id.is_empty(), more.node_name.is_empty()) {
                (true, ..) => "removing",
                (_, true, _) => "unused",
                (_, _, true) => "lost",
                _ => "ready",
            },
            "services": more.services,
        });
        noun::labelled(self, &self.name, &self.labels, own)
    }
}
