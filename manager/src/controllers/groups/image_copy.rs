//! Copies all images to the managers that stay, while a group adds or removes a manager.
//!
//! A manager otherwise fetches a blob only when it needs it. Replacing every manager would then lose the images that
//! nobody has pulled in the meantime.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::Digest;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Instance, InstancePhase, Node, Role};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tonic::Status;

use crate::images::{self, ImageRegistry};

/// Delay between a failed copy and the next attempt.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The blobs that must exist on a set of managers.
#[derive(Default)]
struct ImageCopy {
    blobs: BTreeSet<Digest>,
    members: BTreeSet<u64>,
}

/// The copies of one leader. A new leader starts over, which transfers only the blobs that are still missing.
pub(super) struct ImageCopier {
    registry: ImageRegistry,
    own_member: u64,
    running: Option<BoxFuture<'static, Result<ImageCopy, Status>>>,
    /// The result of the latest copy.
    latest: Result<ImageCopy, Status>,
}

impl ImageCopier {
    pub(super) fn new(registry: ImageRegistry, own_member: u64) -> Self {
        Self {
            registry,
            own_member,
            running: None,
            latest: Ok(ImageCopy::default()),
        }
    }

    /// Starts a copy if one is needed. Returns what a removal must wait for, or `None` if the images are safe.
    pub(super) fn check(&mut self, state: &State, raft: &RaftMembership) -> Option<String> {
        let members_in = |phase: InstancePhase| -> BTreeSet<u64> {
            let instances = state.all::<Instance>();
            instances
                .filter(|instance| instance.role() == Role::Manager && instance.phase() == phase)
                .filter_map(|instance| Some(state.by_id::<Node>(&instance.node_id)?.member_id))
                .filter(|member| raft.voters.contains(member))
                .collect()
        };
        let leaving = members_in(InstancePhase::Draining);
        if leaving.is_empty() && members_in(InstancePhase::Starting).is_empty() {
            return None;
        }
        let reachable = &raft.voters & &raft.alive;
        let wanted = ImageCopy {
            blobs: images::referenced(state),
            members: &reachable - &leaving,
        };
        let is_done =
            |done: &ImageCopy| wanted.blobs.is_subset(&done.blobs) && wanted.members.is_subset(&done.members);
        if wanted.blobs.is_empty() || self.latest.as_ref().is_ok_and(is_done) {
            return None;
        }
        if self.running.is_none() {
            let (registry, own_member) = (self.registry.clone(), self.own_member);
            let is_retry = self.latest.is_err();
            let copy = async move {
                if is_retry {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                let sources = &reachable & &leaving;
                registry
                    .copy_to_members(&wanted.blobs, own_member, &wanted.members, &sources)
                    .await?;
                Ok(wanted)
            };
            self.running = Some(copy.boxed());
        }
        let what = "the images to reach the other managers";
        Some(match &self.latest {
            Ok(_) => what.to_owned(),
            Err(status) => format!("{what} ({})", printable(status.message())),
        })
    }

    /// Drives the running copy, and returns when it ends. Never returns if none is running. Cancel-safe.
    pub(super) async fn finished(&mut self) {
        match &mut self.running {
            Some(running) => self.latest = running.await,
            None => std::future::pending().await,
        }
        self.running = None;
    }
}
