//! Tracks who has known a key, and marks the certificates whose keys a distrusted worker or a former manager knows.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::ingress::is_local_name;
use bulkhead_proto::wire::{
    Change, Cluster, DistrustedNode, HostCertificate, IngressKey, IssuedCertificate, KeyHolders, Node,
    Service,
};
use bulkhead_raft::state::{State, StateObject as _, create};

use crate::recovery::new_epoch::is_missing_since_restore;
use crate::sites;

/// Returns the change that makes the leader replace every site key that `node` has had. Commit it with the node's quarantine
/// or removal. The keys may be too many for that transaction.
pub(crate) fn distrust(state: &State, node: &Node) -> Option<Change> {
    let state = state.unrestricted();
    let is_needed = node.role().runs_tasks()
        && state.all::<HostCertificate>().next().is_some()
        && state.by_id::<DistrustedNode>(&node.id).is_none();
    is_needed.then(|| {
        create(DistrustedNode {
            meta: None,
            id: node.id.clone(),
        })
    })
}

/// Returns whether [`distrust`] would revoke certificates that the original of this restored cluster may still present.
pub(crate) fn may_revoke_for_original(state: &State, node: &Node) -> bool {
    let state = state.unrestricted();
    let has_had_acme_key = |record: &HostCertificate| {
        let mut managed = record.current.iter().chain(&record.retired);
        !is_local_name(&record.host) && managed.any(|issued| holders_of(record, issued).contains(&node.id))
    };
    node.quarantined_at == 0
        && is_missing_since_restore(state, node)
        && state.all::<HostCertificate>().any(has_had_acme_key)
}

/// Notes that a former manager can decrypt the key ring up to `epoch`.
///
/// The managers that a restore has dropped do not count. They may still be the production cluster, whose certificates a
/// test of its backup must not revoke.
pub(crate) fn note_former_manager(cluster: &mut Cluster, epoch: u32) {
    if let Some(ingress) = cluster
        .ingress
        .as_mut()
        .filter(|ingress| ingress.restored_epoch != epoch)
    {
        ingress.exposed_epoch = epoch;
    }
}

/// Notes a restore or recovery, which may have excluded a manager as untrusted.
pub(crate) fn note_restore(cluster: &mut Cluster, excludes_manager: bool) {
    let epoch = cluster.key_ring.last().map_or(0, |newest| newest.epoch);
    if let Some(ingress) = &mut cluster.ingress {
        ingress.restored_epoch = if excludes_manager { 0 } else { epoch };
    }
}

pub(super) fn is_known_to_former_manager(cluster: &Cluster, key: Option<&IngressKey>) -> bool {
    key.zip(cluster.ingress.as_ref())
        .is_some_and(|(key, ingress)| key.created_epoch <= ingress.exposed_epoch)
}

/// Adds the workers that need the key of `served` for their tasks of `services`. They get it only once that is committed.
pub(super) fn add_holders(
    holders: &mut Vec<KeyHolders>,
    served: &IssuedCertificate,
    state: &State,
    services: &[&Service],
) {
    let position = holders
        .iter()
        .position(|entry| entry.key_id == served.key_id)
        .unwrap_or_else(|| {
            holders.push(KeyHolders {
                key_id: served.key_id.clone(),
                node_ids: Vec::new(),
            });
            holders.len() - 1
        });
    let node_ids = &mut holders[position].node_ids;
    for task in services
        .iter()
        .flat_map(|service| sites::routed_tasks(state, service))
    {
        if let Err(position) = node_ids.binary_search(&task.node_id) {
            node_ids.insert(position, task.node_id.clone());
        }
    }
}

/// What all records together know about the users' own keys, by key id. One key can serve many host names and stacks.
pub(super) struct SuppliedKeys<'a>(BTreeMap<&'a [u8], KeyHistory<'a>>);

#[derive(Default)]
struct KeyHistory<'a> {
    node_ids: BTreeSet<&'a Vec<u8>>,
    exposed_at: i64,
}

impl<'a> SuppliedKeys<'a> {
    pub(super) fn of(state: &'a State) -> Self {
        let mut keys: BTreeMap<&[u8], KeyHistory<'_>> = BTreeMap::new();
        for record in state.all::<HostCertificate>() {
            if let Some(supplied) = &record.supplied {
                let history = keys.entry(&supplied.key_id).or_default();
                history.node_ids.extend(holders_of(record, supplied));
                history.exposed_at = history.exposed_at.max(supplied.exposed_at);
            }
        }
        Self(keys)
    }

    /// Copies the history of its key to `record`, where it outlives the other records.
    pub(super) fn copy_to(&self, record: &mut HostCertificate) {
        if let Some(supplied) = &mut record.supplied
            && let Some(history) = self.0.get(supplied.key_id.as_slice())
        {
            supplied.exposed_at = history.exposed_at;
            if let Some(entry) = record
                .holders
                .iter_mut()
                .find(|entry| entry.key_id == supplied.key_id)
            {
                entry.node_ids.extend(history.node_ids.iter().copied().cloned());
                entry.node_ids.sort();
                entry.node_ids.dedup();
            }
        }
    }
}

/// Returns the sorted IDs of the workers that may receive the key of `issued`, or may ever have received it.
pub(crate) fn holders_of<'a>(record: &'a HostCertificate, issued: &IssuedCertificate) -> &'a [Vec<u8>] {
    let entry = record.holders.iter().find(|entry| entry.key_id == issued.key_id);
    entry.map_or(&[], |entry| &entry.node_ids)
}

/// Sets `exposed_at` in the certificates of `record`, and drops the holders that can no longer cause that.
pub(super) fn mark_exposed(record: &mut HostCertificate, state: &State, cluster: &Cluster, now_ms: i64) {
    let mut tracked = Vec::new();
    for issued in record
        .current
        .iter_mut()
        .chain(&mut record.retired)
        .chain(&mut record.supplied)
    {
        let holders = record
            .holders
            .iter()
            .filter(|entry| entry.key_id == issued.key_id);
        let has_distrusted_holder = holders
            .flat_map(|entry| &entry.node_ids)
            .filter_map(|id| state.by_id::<DistrustedNode>(id))
            .any(|distrusted| distrusted.version() > issued.issued_index);
        if issued.exposed_at == 0
            && (has_distrusted_holder || is_known_to_former_manager(cluster, issued.key.as_ref()))
        {
            issued.exposed_at = now_ms;
        }
        tracked.push(issued.key_id.clone());
    }
    record.holders.retain(|entry| tracked.contains(&entry.key_id));
    for entry in &mut record.holders {
        entry.node_ids.retain(|id| is_remembered(state, id));
    }
}

fn is_remembered(state: &State, node_id: &[u8]) -> bool {
    state.by_id::<Node>(node_id).is_some() || state.by_id::<DistrustedNode>(node_id).is_some()
}
