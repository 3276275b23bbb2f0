//! Creates and describes replicated volumes.

use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::volume;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{CreateVolumeRequest, ListItem, ReplicationState, Volume};
use serde::Serialize;

use crate::app::CliInvocation;
use crate::client::wait;
use crate::error::{CliError, Code};
use crate::output::text;

/// How long `volume create` waits without progress. A node reports none while it zeroes a new file.
const CREATE_PATIENCE: Duration = Duration::from_mins(15);

/// Creates a replicated volume, waits for its copies, and returns its ID.
pub(super) async fn create(
    app: &mut CliInvocation<'_>,
    connection: &mut ApiConnection,
    request: CreateVolumeRequest,
) -> Result<Vec<u8>, CliError> {
    let (name, replicas) = (request.name.clone(), request.replicas);
    let subject = format!("volume {name}");
    // An older manager would create one copy.
    Box::pin(connection.require_feature(GatedFeature::ReplicatedVolumes, &subject)).await?;
    let mut client = app.client()?;
    Box::pin(volume::signing::sign_replication(&client, app, &name)).await?;
    let created = volume::create(connection, request).await;
    if created
        .as_ref()
        .is_err_and(|error| error.code() != Code::OutcomeUnknown)
    {
        Box::pin(volume::signing::withdraw_unused_replication(
            &mut client,
            app,
            &name,
        ))
        .await;
    }
    let id = created?;
    let synchronized = volume::replication::wait(connection, &name, replicas, Some(CREATE_PATIENCE), app);
    wait::until_interrupted(
        &subject,
        "'bulkhead status' shows the progress",
        Box::pin(synchronized),
    )
    .await?;
    Ok(id)
}

/// Returns the name of the volume's node. For a replicated volume, the secondary and the state follow.
pub(super) fn describe_nodes(volume: &Volume, item: &ListItem) -> String {
    let state = match (&volume.replication, item.replication_problem.is_empty()) {
        (None, true) => "",
        (Some(_), true) => "in sync",
        (_, false) => "degraded",
    };
    let nodes = text::joined(
        &[item.node_name.as_str(), item.secondary_node_name.as_str()],
        " + ",
    );
    text::joined(&[nodes.as_str(), state], ", ")
}

/// The copies of a volume in the JSON output.
#[derive(Serialize)]
pub(super) struct ReplicationJson {
    state: &'static str,
    primary: String,
    secondary: Option<String>,
    epoch: u64,
    /// Empty if both copies are up to date.
    problem: String,
    /// The nodes that have an outdated copy, which they delete once the volume is in sync.
    former_node_ids: Vec<String>,
}

pub(super) fn json(volume: &Volume, item: &ListItem) -> Option<ReplicationJson> {
    let record = volume.replication.as_ref()?;
    Some(ReplicationJson {
        state: match record.state() {
            ReplicationState::Alone => "alone",
            ReplicationState::Joining => "joining",
            ReplicationState::InSync => "in-sync",
        },
        primary: item.node_name.clone(),
        secondary: Some(item.secondary_node_name.clone()).filter(|name| !name.is_empty()),
        epoch: record.epoch,
        problem: item.replication_problem.clone(),
        former_node_ids: volume
            .former_copies
            .iter()
            .map(|copy| text::id(&copy.node_id))
            .collect(),
    })
}
