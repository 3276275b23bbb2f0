//! Waits for the node of a volume to grow it.

use std::time::Duration;

use bulkhead_proto::mount::size_argument;
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::Volume;
use tokio::time::{Instant, sleep};

use crate::connection::ApiConnection;
use crate::{ClientError, Code, Frontend};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until the volume `name` has the size that was requested for it. A volume without data has nothing to wait for.
///
/// # Errors
/// [`Code::VolumeNotGrown`] if the node has failed, and [`Code::NotConverged`] if it has not finished after `patience`.
pub async fn wait(
    connection: &mut ApiConnection,
    name: &str,
    size_bytes: u64,
    patience: Option<Duration>,
    frontend: &mut dyn Frontend,
) -> Result<(), ClientError> {
    let (subject, size, started) = (
        format!("volume {name}"),
        size_argument(size_bytes),
        Instant::now(),
    );
    let mut has_explained = false;
    let (code, reason, help) = loop {
        let item = connection.one(Volume::ABOUT, name).await?;
        let volume = item.of::<Volume>().cloned().unwrap_or_default();
        if volume.size_bytes != size_bytes {
            let reason = format!(
                "another request has given it a size of {}",
                size_argument(volume.size_bytes)
            );
            break (Code::Conflict, reason, "specify at least that size");
        }
        if !volume.has_data {
            frontend.info(&format!("{subject} gets a size of {size} when it is first used"));
            return Ok(());
        }
        let Some(growth) = volume.growth else {
            frontend.info(&format!("{subject} has a size of {size}"));
            return Ok(());
        };
        let error = printable(&growth.error);
        if growth.waits_for_tasks {
            if !std::mem::replace(&mut has_explained, true) {
                frontend.warn(&format!("waiting for {subject} to grow to {size}: {error}"));
            }
        } else if !error.is_empty() {
            let help = "the volume keeps its data, and its node tries again every minute; to give up, specify the previous size";
            break (Code::VolumeNotGrown, error, help);
        }
        if item.node_name.is_empty() {
            let reason = "its node has left the cluster".to_owned();
            break (
                Code::VolumeNotGrown,
                reason,
                "restore it with 'bulkhead backup restore'",
            );
        }
        if patience.is_some_and(|patience| started.elapsed() >= patience) {
            let reason = if growth.waits_for_tasks {
                error
            } else {
                format!("node {} has not confirmed the size of {size} yet", item.node_name)
            };
            let help = "the request stays; 'bulkhead volume ls' shows the progress";
            break (Code::NotConverged, reason, help);
        }
        sleep(POLL_INTERVAL).await;
    };
    Err(ClientError::new(code, subject, reason, help))
}
