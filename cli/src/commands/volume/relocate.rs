//! `volume move`: asks the leader to move a volume, and follows its progress.

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::volume::signing::VolumePermitSigner;
use bulkhead_proto::wire::{MoveVolumeRequest, Node, Volume, VolumeMove};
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
    /// Cancel the volume's move, or clear the error of a move that has failed
    #[arg(long, conflicts_with_all = ["node", "detach", "wait_timeout"])]
    cancel: bool,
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
    let mut permit = None;
    let has_copy = |node: &&Node| !volume.node_id.is_empty() && node.id != volume.node_id;
    if let Some(node) = destination.as_ref().filter(has_copy) {
        let client = app.client()?;
        if let Some(signer) = Box::pin(VolumePermitSigner::open(&client, app, &volume.name)).await? {
            permit = Box::pin(signer.sign(app, &args.volume, &volume, node, None))
                .await?
                .permit;
        }
    }
    let request = MoveVolumeRequest {
        permit,
        dry_run: false,
        request_id: text::new_id().to_vec(),
        selector: text::id(&volume.id),
        node: destination
            .as_ref()
            .map(|node| text::id(&node.id))
            .unwrap_or_default(),
    };
    connection.change(&subject, request, Control::move_volume).await?;
    let mut id = volume.id.clone();
    match destination {
        None => app.info(&format!("{subject} stays on its node")),
        Some(node) if node.id == volume.node_id => {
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
    app.show_name(&ObjectName::new(&id, &volume.name))
}

/// Waits until the volume `name` is on the node `destination`. Returns the new ID that the move gives it.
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
        if volume.node_id == destination {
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
