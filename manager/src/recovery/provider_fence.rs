//! Keeps the workers of a node group out of a new epoch until their provider serves it.
//!
//! The old managers may still run. They take a worker that has left them for dead, and order the destruction of its machine.
//! A provider ignores such orders once it has stored the new epoch. An administrator ends the wait by resuming the group.

use std::collections::BTreeMap;
use std::sync::Mutex;

use bulkhead_platform::sync::lock;
use bulkhead_proto::Code;
use bulkhead_proto::wire::{Group, Instance, Node};
use bulkhead_raft::state::State;
use tonic::Status;

use super::new_epoch::first_index;

/// The highest log index that each provider has confirmed to this process. A provider repeats it in every report.
#[derive(Debug, Default)]
pub(crate) struct ProviderFence(Mutex<BTreeMap<String, u64>>);

impl ProviderFence {
    pub(crate) fn record(&self, provider: &str, seen_index: u64) {
        let mut indexes = lock(&self.0);
        let index = indexes.entry(provider.to_owned()).or_default();
        *index = seen_index.max(*index);
    }

    /// Fails if the node must not yet get a session, a certificate or the list of managers. It then tries again.
    pub(crate) fn check(&self, state: &State, node_id: &[u8]) -> Result<(), Status> {
        let epoch = state.cluster().map_or(0, |cluster| cluster.epoch);
        match self.awaited_provider(state, epoch, node_id) {
            None => Ok(()),
            Some(provider) => Err(Code::NoQuorum.to_status(
                format!("provider {provider} has not reached this manager since the restore or recovery"),
                "give the provider a new login token; if it no longer runs, run `bulkhead group commit`",
            )),
        }
    }

    pub(crate) fn awaited_provider<'a>(
        &self,
        state: &'a State,
        epoch: u64,
        node_id: &[u8],
    ) -> Option<&'a str> {
        let start = first_index(epoch);
        let node = state.by_id::<Node>(node_id)?;
        // A worker that has rejoined needs responses from a majority, but its provider reports to only one manager.
        let has_entered = node.meta.as_ref().is_some_and(|meta| meta.created_index >= start)
            || node
                .session
                .as_ref()
                .is_some_and(|session| session.member_id >= start);
        if epoch <= 1 || has_entered {
            return None;
        }
        let instance = state
            .all::<Instance>()
            .find(|instance| instance.worker_id() == node_id)?;
        let provider = instance.template.as_ref()?.provider.as_str();
        let is_bound = lock(&self.0).get(provider).is_some_and(|seen| *seen >= start);
        (state.by_id::<Group>(&instance.group_id)?.suspended && !is_bound).then_some(provider)
    }
}
