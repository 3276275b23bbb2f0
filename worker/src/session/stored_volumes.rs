//! Lists the volumes on the node's disk for the heartbeats. The managers know which volumes must exist, so they detect a
//! loss even if the worker's own records are lost too.

use bulkhead_launcher_client::LauncherClient;
use bulkhead_proto::wire::StoredVolumes;
use bulkhead_proto::{VolumeId, limits};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// The time between two listings.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// Publishes each complete listing in `stored`, until the worker exits.
pub(crate) async fn list_stored_volumes(runtime: LauncherClient, stored: watch::Sender<StoredVolumes>) {
    // During an upgrade, the old launcher may start the new worker.
    if runtime.probe().await.is_ok_and(|host| !host.lists_volumes) {
        std::future::pending::<()>().await;
    }
    let mut has_warned = false;
    loop {
        sleep(LIST_INTERVAL).await;
        match list(&runtime).await {
            Ok(listing) => {
                stored.send_replace(listing);
                has_warned = false;
            }
            Err(error) if !has_warned => {
                tracing::warn!(%error, "could not list the volumes, so `bulkhead status` cannot report a lost one");
                has_warned = true;
            }
            Err(_) => {}
        }
    }
}

async fn list(runtime: &LauncherClient) -> Result<StoredVolumes, String> {
    let volumes = runtime.volumes().await.map_err(|error| error.to_string())?;
    if volumes.len() > limits::MAX_HELD_VOLUMES {
        return Err(format!(
            "the node has more than {} volumes",
            limits::MAX_HELD_VOLUMES
        ));
    }
    let ids = volumes
        .iter()
        .filter_map(|id| id.as_str().parse::<VolumeId>().ok());
    Ok(StoredVolumes {
        ids: ids.map(VolumeId::to_wire).collect(),
    })
}
