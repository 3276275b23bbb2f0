//! `volume`: data that outlives the tasks that use it.

mod relocate;
mod replace;
mod replication;
mod resize;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek as _};
use std::os::fd::AsFd as _;
use std::time::Duration;

use bulkhead_client::backup::find_job;
use bulkhead_client::connection::{ApiConnection, removal};
use bulkhead_client::copy::{self, CopyRequest};
use bulkhead_client::error::ResultExt as _;
use bulkhead_client::trust::{DigestOrigin, SigningSession};
use bulkhead_client::volume::{
    VolumeLifetime, create, create_request, find, import_request, recreate, replace,
};
use bulkhead_platform::environment::millis;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::wire::copy_files::Way;
use bulkhead_proto::wire::{
    BackupKind, CopyFiles, CreateVolumeRequest, Kind, Label, ListItem, ListRequest, RemoveRequest, Service,
    Volume, VolumeMove,
};
use bulkhead_proto::{Digest, VolumeId, limits};
use bulkhead_trust::{Target, TargetHasher, path};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::args::field;
use crate::args::parsers::{duration_in, file_name};
use crate::args::quantity::size_value;
use crate::commands::backup::list::{BackupStatusJson, describe_last_backup};
use crate::commands::copy::copy_volume_archive;
use crate::commands::owner::{OwnerStackArgs, StackScopedName};
use crate::error::{CliError, Code};
use crate::output::free_space::FreeSpaceCheckingWriter;
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};
use crate::resource::{self, CommonFields, PrintableObject, SelectorArgs};
pub(crate) use replace::{RestoreVolumesArgs, current_node, restore};

/// Subcommands of `volume`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "A service mounts a volume with --volume NAME:/path. A volume is used on one node, and the tasks \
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
        /// Number of copies; with 2, the volume survives the loss of a node [default: 1]
        #[arg(long, value_name = "1|2", requires = "size", value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_VOLUME_REPLICAS)))]
        replicas: Option<u32>,
        /// Use the data of a volume on --node that a restored cluster does not know; 'bulkhead status' shows its ID
        #[arg(long, value_name = "ID", requires = "node", conflicts_with = "size")]
        recover: Option<VolumeId>,
        /// Replace the volume of this full name, whose data is lost, with an empty one that has its settings
        #[arg(long, conflicts_with_all = ["node", "size", "replicas", "recover", "label", "stack"])]
        replace_lost: bool,
        /// Set a label
        #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
        label: Vec<Label>,
        #[command(flatten)]
        owner: OwnerStackArgs,
    },
    /// List volumes with their nodes, services and last backups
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
        /// Remove volumes on this worker that a restored cluster does not know; 'bulkhead status' shows their IDs
        #[arg(long, conflicts_with = "force")]
        node: Option<String>,
    },
    /// Write a volume's content to stdout as a tar archive that preserves ownership. The tasks that write to
    /// the volume are paused while it is read
    Export {
        /// Name or ID; the first 12 characters of an ID are enough
        volume: String,
        #[command(flatten)]
        pause: ReadVolumeArgs,
    },
    /// Extract a tar archive from stdin into a volume, adding to its files; a missing volume is created
    Import {
        /// Name of the volume
        #[arg(value_parser = file_name)]
        volume: String,
        /// The worker that stores the volume, if it is created or replaced
        #[arg(long)]
        node: Option<String>,
        /// Replace the volume's files instead of adding to them. If the import fails, the volume is unchanged
        #[arg(long)]
        replace: bool,
        /// Sign the archive, which must be a file. At the trust level 'services', no service then needs --allow-exec
        #[arg(long, requires = "replace")]
        sign: bool,
        /// Give the volume this size, like 10g, which may be smaller [default: its current size]
        #[arg(long, requires = "replace", value_parser = size_value)]
        size: Option<u64>,
    },
    /// Grow a volume that has a size, while its tasks keep running
    Resize(resize::ResizeVolumeArgs),
    /// Move a volume to another worker. It stays on its node until the copy is complete. Unless it is replicated, no task may use it
    Move(relocate::MoveVolumeArgs),
    /// Old spelling of 'backup restore --volume'
    #[command(hide = true)]
    Restore(RestoreVolumesArgs),
    /// Remove all unused volumes, with their data
    Prune,
}

/// The flags that control how a volume is read.
#[derive(Debug, Default, Args)]
pub(crate) struct ReadVolumeArgs {
    /// Do not pause the tasks that write to a volume; a database in the copy may then be corrupt
    #[arg(long)]
    no_pause: bool,
    /// Resume the tasks and fail if reading a volume takes longer than this [default: 1m]
    #[arg(long, value_name = "DURATION", conflicts_with = "no_pause", value_parser = duration_in(limits::VOLUME_PAUSE_TIMEOUT_RANGE))]
    pause_timeout: Option<Duration>,
    /// Accept what release 0.1 omits: extended attributes, ACLs, hard links and holes
    #[arg(long)]
    allow_lossy: bool,
}

impl ReadVolumeArgs {
    /// Returns the request that reads the whole volume that `selector` matches. `name` is used in error
    /// messages.
    fn export_request(&self, name: &str, selector: String) -> CopyRequest {
        let files = CopyFiles {
            way: Some(Way::Out("/".into())),
            no_pause: self.no_pause,
            allow_lossy: self.allow_lossy,
            pause_timeout_ms: self
                .pause_timeout
                .map_or(0, |timeout| millis(timeout).unsigned_abs()),
            ..CopyFiles::default()
        };
        CopyRequest::for_volume(name, selector, files)
    }
}

pub(crate) async fn run(command: VolumeCommand, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
    match command {
        VolumeCommand::Create {
            name,
            replace_lost: true,
            ..
        } => {
            let mut connection = app.connect()?;
            let lost = find(&mut connection, &name).await?;
            app.show_name(&ObjectName::new(
                &recreate(&mut connection, &lost).await?,
                lost.name,
            ))
        }
        VolumeCommand::Create {
            name,
            node,
            size,
            replicas,
            recover,
            replace_lost: false,
            label,
            owner,
        } => {
            let mut connection = app.connect()?;
            let StackScopedName { name, stack } = owner.qualify(app, &mut connection, &name).await?;
            let request = CreateVolumeRequest {
                stack,
                size_bytes: size.unwrap_or_default(),
                recover_id: recover.map(VolumeId::to_wire).unwrap_or_default(),
                labels: label,
                replicas: replicas.unwrap_or_default(),
                ..create_request(name.clone(), node)
            };
            let id = if request.replicas > 1 {
                Box::pin(replication::create(app, &mut connection, request)).await?
            } else {
                create(&mut connection, request).await?
            };
            app.show_name(&ObjectName::new(&id, name))
        }
        VolumeCommand::Export { volume, pause } => export(app, &volume, &pause).await,
        VolumeCommand::Move(args) => Box::pin(relocate::run(app, args)).await,
        VolumeCommand::Restore(args) => Box::pin(restore(app, args)).await,
        VolumeCommand::Import {
            volume,
            node,
            replace,
            sign,
            size,
        } => Box::pin(import(app, volume, node, replace, sign, size)).await,
        VolumeCommand::Resize(args) => Box::pin(resize::run(app, args)).await,
        VolumeCommand::Ls(filters) => Box::pin(ls(app, &filters)).await,
        VolumeCommand::Inspect(args) => {
            let services: Vec<Service> = app.connect()?.all().await?;
            let json = async |_: &mut ApiConnection, _: &str, item: &ListItem| {
                Ok(item
                    .of::<Volume>()
                    .map(|volume| json_with_backup(volume, item, &services)))
            };
            resource::inspect_as(app, Volume::ABOUT, &args.selectors, json).await
        }
        VolumeCommand::Rm { volumes, force, node } => match node {
            Some(node) => Box::pin(remove_unknown(app, &node, &volumes)).await,
            None => resource::rm(app, Volume::ABOUT, &volumes, force).await,
        },
        VolumeCommand::Prune => {
            let mut connection = app.connect()?;
            let mut unused = resource::unused::<Volume>(&mut connection, |volume| &volume.stack).await?;
            unused.retain(|volume| !volume.removing);
            unused.sort_by_key(|volume| volume.name.clone());
            resource::prune(app, &mut connection, &unused, " and all their data").await
        }
    }
}

async fn ls(app: &mut CliInvocation<'_>, filters: &FilterArgs) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let items = connection.list(ListRequest::of(Kind::Volume)).await?;
    let services: Vec<Service> = connection.all().await?;
    let row = |item: &ListItem| {
        let volume = item.of::<Volume>()?;
        let job = find_job(&services, &volume.stack, &volume.name, BackupKind::Volume);
        let mut cells = volume.cells(item, app);
        cells.push(job.map_or_else(|| "-".to_owned(), describe_last_backup));
        Some(OutputTableRow {
            id: text::id(&volume.id),
            cells,
            json: to_value(json_with_backup(volume, item, &services)),
        })
    };
    let table = OutputTable {
        headers: Volume::HEADERS,
        keys: Volume::KEYS,
        rows: items.iter().filter_map(row).collect(),
    };
    app.list(table, filters)
}

fn json_with_backup(volume: &Volume, item: &ListItem, services: &[Service]) -> VolumeJson {
    VolumeJson {
        backup: find_job(services, &volume.stack, &volume.name, BackupKind::Volume).map(BackupStatusJson::of),
        ..volume.json(item)
    }
}

async fn remove_unknown(app: &mut CliInvocation<'_>, node: &str, ids: &[String]) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    for selector in ids {
        let subject = format!("volume {selector}");
        // A manager of release 0.1 ignores the node, so it must not get the name of a volume that it knows.
        let Some(id) = selector.parse::<VolumeId>().ok().filter(|_| !node.is_empty()) else {
            let reason = "--node needs a worker and the full ID of a volume";
            return Err(CliError::new(
                Code::BadField,
                subject,
                reason,
                "'bulkhead status' shows both",
            ));
        };
        let request = RemoveRequest {
            node: node.to_owned(),
            ..removal(Kind::Volume, id.as_bytes())
        };
        connection.remove(&subject, request).await?;
        app.show_item_name(&ObjectName::new(id.as_bytes(), selector.as_str()))?;
    }
    Ok(())
}

async fn export(app: &mut CliInvocation<'_>, volume: &str, pause: &ReadVolumeArgs) -> Result<(), CliError> {
    let help = "redirect the archive to a file: 'bulkhead volume export NAME > FILE'";
    let output = FreeSpaceCheckingWriter(app.raw_output("a tar archive")?.into_file(help)?);
    let request = pause.export_request(volume, volume.to_owned());
    let write = move |archive| copy_volume_archive(archive, output);
    copy::receive(&mut app.connect()?, request, write)
        .await?
        .report(app);
    Ok(())
}

async fn import(
    app: &mut CliInvocation<'_>,
    volume: String,
    node: Option<String>,
    replaces_files: bool,
    signs: bool,
    size: Option<u64>,
) -> Result<(), CliError> {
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
    let request = CreateVolumeRequest {
        size_bytes: size.unwrap_or_default(),
        ..create_request(volume.clone(), node.clone())
    };
    match create(&mut connection, request).await {
        Err(error) if error.code() != Code::NameTaken => return Err(error),
        _ => {}
    }
    let (mut stack, mut digest) = (String::new(), None);
    if signs {
        stack = find(&mut connection, &volume).await?.stack;
        digest = Some(Box::pin(sign_archive(app, &stack, &volume)).await?);
    }
    let fill = async |connection: &mut ApiConnection, request: CopyRequest| {
        let read = |mut archive| io::copy(&mut io::stdin(), &mut archive).map(drop);
        copy::send(connection, request.signed_as(&stack, digest), read).await
    };
    let warnings = if replaces_files {
        let mut original = find(&mut connection, &volume).await?;
        original.size_bytes = size.unwrap_or(original.size_bytes);
        let node = match node {
            Some(node) => node,
            None => current_node(&mut connection, &original).await?,
        };
        replace(&mut connection, &original, node, VolumeLifetime::Permanent, fill).await?
    } else {
        fill(&mut connection, import_request(&volume, volume.clone())).await?
    };
    warnings.report(app);
    Ok(())
}

/// Signs the archive on stdin for the volume `name` of `stack`, and returns its digest.
async fn sign_archive(app: &mut CliInvocation<'_>, stack: &str, name: &str) -> Result<Digest, CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    session.require_key_holders()?;
    let help = "--sign reads the archive twice, so redirect stdin from a file instead of a pipe";
    let archive = hash_stdin().or_error(Code::Unreadable, "stdin", help)?;
    let signed_path = path::volume_archive(stack, name, archive.digest);
    let targets = [(signed_path, archive, DigestOrigin::LOCAL)];
    session.sign_targets(app, stack, &targets).await?;
    Ok(archive.digest)
}

/// Reads the rest of stdin, and returns to where it started.
fn hash_stdin() -> io::Result<Target> {
    let mut file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let (start, mut hasher) = (file.stream_position()?, TargetHasher::default());
    io::copy(&mut file, &mut hasher)?;
    file.seek(io::SeekFrom::Start(start))?;
    Ok(hasher.target())
}

/// A volume in the JSON output.
#[derive(Serialize)]
pub(crate) struct VolumeJson {
    #[serde(flatten)]
    common: CommonFields,
    labels: BTreeMap<String, String>,
    stack: String,
    shared_with: Vec<String>,
    size_bytes: u64,
    growth: Option<VolumeGrowthJson>,
    replicas: u32,
    replication: Option<replication::ReplicationJson>,
    node: String,
    node_id: String,
    state: &'static str,
    r#move: Option<VolumeMoveJson>,
    restore: Option<VolumeRestoreJson>,
    backup: Option<BackupStatusJson>,
    expires_at: Option<String>,
    services: Vec<String>,
}

#[derive(Serialize)]
struct VolumeGrowthJson {
    /// The last size that the node has confirmed.
    from_bytes: u64,
    error: String,
}

#[derive(Serialize)]
struct VolumeMoveJson {
    /// The destination.
    node_id: String,
    error: String,
    retry_at: Option<String>,
}

#[derive(Serialize)]
struct VolumeRestoreJson {
    /// Empty for the latest snapshot.
    snapshot: String,
    waiting_for: String,
    error: String,
}

impl PrintableObject for Volume {
    type Json = VolumeJson;

    /// [`ls`] adds the last cell, which comes from another object.
    const HEADERS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "SIZE",
        "NODE",
        "SERVICES",
        "STACK",
        "CREATED",
        "LAST BACKUP",
    ];
    const KEYS: &'static [&'static str] = &["id", "name", "node", "stack"];

    fn cells(&self, list_item: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        let nodes = replication::describe_nodes(self, list_item);
        vec![
            app.id_cell(&text::id(&self.id)),
            self.name.clone(),
            match self.size_bytes {
                0 => "-".into(),
                bytes if self.growth.is_some() => format!("{}, pending", text::bytes(bytes)),
                bytes => text::bytes(bytes),
            },
            match (self.node_id.is_empty(), nodes.as_str()) {
                (_, node) if is_restoring(self) => text::joined(&[node, "restoring"], ", "),
                (true, _) => "not used yet".into(),
                (false, "") => "lost with its node".into(),
                (false, node) if self.removing => format!("{node}, being removed"),
                (false, node) if self.is_lost => format!("{node}, data lost"),
                (false, node) if !self.replaces.is_empty() => format!("{node}, unfinished copy"),
                (false, node) if self.expires_at != 0 => format!("{node}, not deployed"),
                (false, node) => match &self.r#move {
                    None if self.restore.is_some() => format!("{node}, restore failed"),
                    None => node.into(),
                    Some(wanted) if wanted.error.is_empty() => format!("{node}, moving"),
                    Some(wanted) if wanted.is_active() => format!("{node}, retrying move"),
                    Some(_) => format!("{node}, move failed"),
                },
            },
            text::or_dash(&list_item.services.join(" ")),
            text::or_dash(&self.stack),
            text::from_now(resource::created_at(self)),
        ]
    }

    fn json(&self, list_item: &ListItem) -> VolumeJson {
        VolumeJson {
            common: CommonFields::of(self, &self.name),
            labels: text::labels(&self.labels),
            stack: self.stack.clone(),
            shared_with: self.shared_with.clone(),
            size_bytes: self.size_bytes,
            growth: self.growth.as_ref().map(|growth| VolumeGrowthJson {
                from_bytes: growth.from_bytes,
                error: growth.error.clone(),
            }),
            replicas: self.replicas.max(1),
            replication: replication::json(self, list_item),
            node: list_item.node_name.clone(),
            node_id: text::id(&self.node_id),
            state: match (
                self.removing,
                self.node_id.is_empty(),
                list_item.node_name.is_empty(),
            ) {
                (true, ..) => "removing",
                _ if is_restoring(self) => "restoring",
                (_, true, _) => "unused",
                (_, _, true) if self.replication.is_none() => "lost",
                _ if self.is_lost => "data-lost",
                _ if self.r#move.as_ref().is_some_and(VolumeMove::is_active) => "moving",
                _ if !list_item.replication_problem.is_empty() => "degraded",
                _ => "ready",
            },
            r#move: self.r#move.as_ref().map(|wanted| VolumeMoveJson {
                node_id: text::id(&wanted.node_id),
                error: wanted.error.clone(),
                retry_at: text::time(wanted.retry_at).filter(|_| wanted.is_active()),
            }),
            restore: self.restore.as_ref().map(|wanted| VolumeRestoreJson {
                snapshot: wanted.snapshot.clone(),
                waiting_for: wanted.waiting_for.clone(),
                error: wanted.error.clone(),
            }),
            backup: None,
            expires_at: text::time(self.expires_at),
            services: list_item.services.clone(),
        }
    }
}

fn is_restoring(volume: &Volume) -> bool {
    volume.restore.as_ref().is_some_and(|wanted| wanted.is_active())
}
