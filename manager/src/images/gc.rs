//! Removes blobs that no image refers to, after a grace period in which an image that is being loaded can
//! still claim them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::Image;
use bulkhead_proto::{Digest, limits};
use bulkhead_raft::state::State;
use tokio_util::sync::CancellationToken;

use super::{ImageRegistry, blobs, blocking};
use crate::context::ManagerContext;
use crate::ticker::Ticker;

/// Interval between garbage collections of unreferenced blobs. It is much shorter than their grace period,
/// but long enough not to keep an idle manager busy.
const GC_INTERVAL: Duration = Duration::from_secs(300);

/// Returns the digests of all blobs that the images in `state` refer to.
pub(crate) fn referenced(state: &State) -> BTreeSet<Digest> {
    let digests = state.all::<Image>().flat_map(|image| blobs(image).into_keys());
    digests.collect()
}

/// Periodically removes the blobs that no image refers to, until `stop` is canceled. Does nothing while this
/// manager's Raft replica is out of date, because it could delete the blobs of an image that it does not know
/// yet.
pub(crate) async fn collect_garbage(
    registry: ImageRegistry,
    context: Arc<ManagerContext>,
    stop: CancellationToken,
) {
    let mut ticker = Ticker::new(GC_INTERVAL, &context.replica, &stop);
    while ticker.next().await {
        if !context.fresh.is_fresh() {
            continue;
        }
        let referenced = referenced(&context.replica.state());
        let before = context.now_ms().saturating_sub(millis(limits::BLOB_GRACE));
        let store = registry.store.clone();
        match blocking(move || store.collect(&referenced, before)).await {
            Ok(0) => {}
            Ok(removed) => tracing::info!(removed, "removed image blobs that no image refers to"),
            Err(error) => tracing::warn!(error = error_chain(&error), "could not remove unused image blobs"),
        }
    }
}
