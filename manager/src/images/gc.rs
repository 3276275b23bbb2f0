//! Removes blobs that no image refers to, after a grace period in which an image that is being loaded can
//! still claim them. A manager that is short of disk space shortens that period, and evicts unused images.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_platform::error::error_chain;
use bulkhead_proto::wire::Image;
use bulkhead_proto::{Digest, limits};
use bulkhead_raft::state::State;
use tokio_util::sync::CancellationToken;

use super::{ImageRegistry, blobs, blocking};
use crate::context::ManagerContext;
use crate::controllers::orchestrator::choose_evicted_images;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Interval between garbage collections of unreferenced blobs. It is much shorter than their grace period,
/// but long enough not to keep an idle manager busy.
const GC_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum interval between the collections that uploads cause while the disk is short of space.
const MIN_GC_INTERVAL: Duration = Duration::from_secs(1);
/// The grace period of unreferenced blobs while the disk is short of space.
const SHORT_GRACE: Duration = Duration::from_secs(600);
/// The grace period of the blobs of an evicted image. Only a new image with the same layers can still claim them.
const EVICTED_GRACE: Duration = Duration::from_secs(60);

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
    loop {
        // Both branches are cancel-safe.
        tokio::select! {
            biased;
            is_running = ticker.next() => if !is_running { return },
            () = registry.store.short_of_space.notified() => tokio::time::sleep(MIN_GC_INTERVAL).await,
        }
        if !context.fresh.is_fresh() {
            continue;
        }
        match stop
            .run_until_cancelled(Box::pin(collect(&registry, &context)))
            .await
        {
            None => return,
            Some(Ok(0)) => {}
            Some(Ok(removed)) => tracing::info!(removed, "removed image blobs that no image refers to"),
            Some(Err(error)) => {
                tracing::warn!(error = error_chain(&error), "could not remove unused image blobs")
            }
        }
    }
}

/// Runs one collection, and returns the number of blobs that it has removed.
async fn collect(registry: &ImageRegistry, context: &ManagerContext) -> io::Result<usize> {
    let time = context.observed_time();
    let before = move |grace: Duration| time.now_ms.saturating_sub(millis(grace));
    let (store, kept) = (registry.store.clone(), referenced(&context.replica.state()));
    let sweep = move || -> io::Result<(usize, u64, BTreeSet<Digest>)> {
        let wanted = store.rejected_bytes.swap(0, Ordering::Relaxed);
        store.touch_future_blobs(time.now_ms)?;
        let mut removed = store.collect(&kept, time.latest_start(limits::BLOB_GRACE))?;
        if store.missing_bytes(wanted)? > 0 {
            removed += store.collect(&kept, time.latest_start(SHORT_GRACE))?;
        }
        let recent = store.recent(before(limits::BLOB_GRACE))?;
        Ok((removed, store.missing_bytes(wanted)?, recent))
    };
    let (removed, missing_bytes, recent) = blocking(sweep).await?;
    registry.retain_charges(&recent);
    if missing_bytes == 0 {
        return Ok(removed);
    }
    let evicted = evict(context, missing_bytes).await;
    let (store, kept) = (registry.store.clone(), referenced(&context.replica.state()));
    let is_garbage = move |digest: Option<Digest>| {
        digest.is_some_and(|digest| evicted.contains(&digest) && !kept.contains(&digest))
    };
    Ok(removed + blocking(move || store.collect_where(is_garbage, before(EVICTED_GRACE))).await?)
}

/// Deletes unused images from the cluster until their blobs have `bytes`, and returns those blobs.
async fn evict(context: &ManagerContext, bytes: u64) -> BTreeSet<Digest> {
    let images: Vec<Image> = choose_evicted_images(&context.replica.state(), context.now_ms(), bytes)
        .into_iter()
        .cloned()
        .collect();
    let mut evicted = BTreeSet::new();
    for image in images {
        match context
            .proposer
            .propose_own(AtomicChangeSet::deleting(&image))
            .await
        {
            Ok(outcome) if outcome.rejection.is_none() => {
                tracing::warn!(
                    image = image.name,
                    "evicted an unused image, because the disk is short of space"
                );
                evicted.extend(blobs(&image).into_keys());
            }
            // The image is in use again, or another manager has evicted it.
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(%error, "could not evict an unused image");
                break;
            }
        }
    }
    evicted
}
