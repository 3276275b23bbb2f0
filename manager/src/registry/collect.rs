//! Removes blobs that no image refers to, after a grace period in which an image that is being loaded can still claim them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::seam::millis;
use bulkhead_proto::wire::Image;
use bulkhead_proto::{Digest, limits};
use bulkhead_raft::state::State;
use tokio_util::sync::CancellationToken;

use super::{Registry, blobs, blocking};
use crate::context::Context;
use crate::looks::Looks;
use crate::refusal::chain;

/// A small part of the grace: what is due goes soon after, and an idle manager is not kept awake.
const PERIOD: Duration = Duration::from_secs(300);

/// The blobs that the images of this state are made of.
pub(super) fn referenced(state: &State) -> BTreeSet<Digest> {
    let digests = state.all::<Image>().flat_map(|image| blobs(image).into_keys());
    digests.collect()
}

/// Removes unreferenced blobs until it is stopped. Not while the replica is not fresh: an image that it has not heard of yet would
/// lose its blobs.
pub(crate) async fn collect(registry: Registry, context: Arc<Context>, stop: CancellationToken) {
    let mut looks = Looks::each(PERIOD, &stop);
    while looks.next().await {
        if !context.fresh.is_fresh() {
            continue;
        }
        let referenced = referenced(&context.replica.state());
        let before = context.now_ms().saturating_sub(millis(limits::BLOB_GRACE));
        let store = registry.store.clone();
        match blocking(move || store.collect(&referenced, before)).await {
            Ok(0) => {}
            Ok(removed) => tracing::info!(removed, "removed blobs that no image refers to"),
            Err(error) => tracing::warn!(error = chain(&error), "could not remove unused blobs"),
        }
    }
}
