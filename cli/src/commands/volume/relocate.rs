//! `volume move`: asks the leader to move a volume, and follows its progress.

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::from_status;
use bulkhead_client::volume::signing::VolumePermitSigner;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{MoveVolumeRequest, MovedVolume, Node, Volume, VolumeMove};
use clap::Args;

use crate::app::{CliInvocation, ObjectName};
use crate::client::wait::{self, WaitOptions};
use crate::error::{CliError, Code, Exit};
use crate::output::text;

const PROGRESS_HINT: &str =
    "'bulkhead volume ls' shows the progress, and 'bulkhead volume move --cancel' stops the move";

/// Flags of `volume move`.
#[derive(Debug, Args)]
// The duration of a copy depends on its size, and the leader ends one that makes no progress.
#[command(mut_arg("wait_timeout", |flag| flag.default_value("0")))]
pub(crate) struct MoveVolumeArgs {
    /// Name or ID; the first 12 characters of an ID are enough
    volume: String,
    /// The worker that will store the volume
    #[arg(required_unless_present = "cancel")]
    node: Option<String>,
    /// Also move this volume; may be repeated. The volumes of one task can only move together
    #[arg(long = "with", value_name = "VOLUME")]
    others: Vec<String>,
    /// Cancel the volume's move, or clear the error of a move that has failed
    #[arg(long, conflicts_with_all = ["node", "others", "detach", "wait_timeout"])]
    cancel: bool,
    /// Make the node's copy of a replicated volume the primary, even if it lacks the latest writes. They are then lost
    #[arg(long, conflicts_with = "cancel")]
    accept_data_loss: bool,
    #[command(flatten)]
    waiting: WaitOptions,
}

pub(super) async fn run(app: &mut CliInvocation<'_>, args: MoveVolumeArgs) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let volume: Volume = connection.get(&args.volume).await?;
    let destination: Option<Node> = match &args.node {
        Some(node) if !args.cancel => Some(connection.get(node).await?),
        _ => None,
    };
    let subject = format!("volume {}", volume.name);
    let mut volumes = vec![(args.volume.as_str(), volume.clone())];
    if args.accept_data_loss {
        Box::pin(connection.require_feature(GatedFeature::ReplicatedVolumes, &subject)).await?;
    }
    if !args.others.is_empty() {
        // An older manager would move only the first volume.
        GatedFeature::JointMoves
            .require(connection.status().await?.feature_version)
            .map_err(|error| from_status(&error.into(), &subject))?;
    }
    for name in &args.others {
        volumes.push((name.as_str(), connection.get(name).await?));
    }
    let mut others = Box::pin(sign_permits(app, &volumes, destination.as_ref())).await?;
    let permit = others.remove(0).permit;
    let request = MoveVolumeRequest {
        permit,
        others,
        dry_run: false,
        accept_data_loss: args.accept_data_loss,
        request_id: text::new_id().to_vec(),
        selector: text::id(&volume.id),
        node: destination
            .as_ref()
            .map(|node| text::id(&node.id))
            .unwrap_or_default(),
    };
    connection.change(&subject, request, Control::move_volume).await?;
    let mut id = volume.id.clone();
    match &destination {
        None => app.info(&format!("{subject} stays on its node")),
        Some(node) if node.id == volume.node_id && !args.accept_data_loss => {
            let is_moving = volume.r#move.as_ref().is_some_and(VolumeMove::is_active);
            let canceled = if is_moving {
                ", and its move is canceled"
            } else {
                ""
            };
            app.info(&format!("{subject} is already on {}{canceled}", node.name));
        }
        Some(node) => {
            app.info(&format!("moving {subject} to {}", node.name));
            if !args.waiting.detach {
                let moved = wait_until_moved(app, &mut connection, &volume.name, &node.id);
                id = wait::with_timeout(args.waiting.patience, &subject, PROGRESS_HINT, Box::pin(moved))
                    .await?;
                app.info(&format!("{subject} is now on {}", node.name));
            }
        }
    }
    if let Some(node) = destination.as_ref().filter(|_| !args.waiting.detach) {
        for (_, other) in &volumes[1..] {
            let subject = format!("volume {}", other.name);
            let moved = wait_until_moved(app, &mut connection, &other.name, &node.id);
            wait::with_timeout(args.waiting.patience, &subject, PROGRESS_HINT, Box::pin(moved)).await?;
            app.info(&format!("{subject} is now on {}", node.name));
        }
    }
    app.show_name(&ObjectName::new(&id, &volume.name))
}

/// Returns the entry of the request for each of `volumes`, with a permit if its copy needs one. Each volume comes with what the
/// user has called it.
async fn sign_permits(
    app: &mut CliInvocation<'_>,
    volumes: &[(&str, Volume)],
    destination: Option<&Node>,
) -> Result<Vec<MovedVolume>, CliError> {
    let mut entries = Vec::from_iter(volumes.iter().map(|(_, volume)| MovedVolume {
        selector: text::id(&volume.id),
        permit: None,
    }));
    for (index, (name, volume)) in volumes.iter().enumerate() {
        let is_copied_by_leader =
            !volume.node_id.is_empty() && volume.replicas < 2 && volume.replication.is_none();
        let Some(node) = destination.filter(|node| is_copied_by_leader && node.id != volume.node_id) else {
            continue;
        };
        let client = app.client()?;
        if let Some(signer) = Box::pin(VolumePermitSigner::open(&client, app, &volume.name)).await? {
            let mut others = entries.clone();
            others.remove(index);
            entries[index].permit = Box::pin(signer.sign(app, name, volume, node, None, others))
                .await?
                .permit;
        }
    }
    Ok(entries)
}

/// Waits until the volume `name` is on the node `destination`. Returns its ID, which changes unless it is replicated.
async fn wait_until_moved(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    name: &str,
    destination: &[u8],
) -> Result<Vec<u8>, CliError> {
    let mut reported = String::new();
    loop {
        tokio::time::sleep(wait::POLL_INTERVAL).await;
        let volume: Volume = match connection.get(name).await {
            // The request has already been retried for longer than an election takes.
            Err(error) if error.exit() == Exit::NoQuorum => {
                let help =
                    "the move continues when the managers have a leader; repeat the command to wait for it";
                return Err(CliError::new(
                    error.code(),
                    format!("volume {name}"),
                    error.reason(),
                    help,
                ));
            }
            found => found?,
        };
        // The copy that a user promotes may be on the recorded primary.
        let is_forced = volume
            .r#move
            .as_ref()
            .is_some_and(|wanted| wanted.accept_data_loss);
        if volume.node_id == destination && !is_forced {
            return Ok(volume.id);
        }
        let reason = match volume.r#move.filter(|wanted| wanted.node_id == destination) {
            Some(wanted) if wanted.is_active() => {
                if wanted.error != reported && !wanted.error.is_empty() {
                    app.info(&format!(
                        "an attempt failed, and the leader tries again: {}",
                        wanted.error
                    ));
                }
                reported = wanted.error;
                continue;
            }
            Some(wanted) => wanted.error,
            // Before feature version 2, the leader removes a move that it gives up.
            None if !reported.is_empty() => {
                format!("the move was given up or canceled after this error: {reported}")
            }
            None => "the move was canceled, or got another destination".to_owned(),
        };
        let help = "the volume has lost no data; fix the cause, and repeat the command";
        return Err(CliError::new(
            Code::VolumeNotMoved,
            format!("volume {name}"),
            reason,
            help,
        ));
    }
}
