//! Detects cloned nodes: a client that connects with a node's older key after the newer key was seen in use
//! is not that node. Between two renewals, `workers::disk_generations` tells a worker from its clones.
//!
//! A node writes a new key to disk before using it, and afterwards connects only with that key. Once a
//! manager has seen the newer key, the older one must come from a copy of the node's disk or memory, or from
//! an old backup. Two cases raise no alarm. The first is a key whose successor has not been used yet: the
//! renewal response may have been lost, or the node may have stopped before saving it. The second is a
//! connection that was opened before, or at about the same time as, the newer key was seen.
//!
//! A cloned worker or standby is quarantined, because the genuine node cannot be told from the copy. A
//! manager is not, because an attacker with one old key could then destroy the quorum; an administrator decides
//! instead. Users keep their keys when they renew, so a copy of a user's credential raises no alarm.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use bulkhead_platform::environment::millis;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{Node, NodeKey, SupersededKey};
use bulkhead_proto::{Code, KeyId, NodeId, limits};
use tokio::sync::Notify;
use tonic::Status;

use crate::queries::role_of;
use crate::status_error::denied;

/// Maximum number of queued reports of cloned nodes. Further reports are dropped, and are made again when the
/// cloned node sends its next request.
const MAX_QUEUED_ALARMS: usize = 64;

/// Records that a node uses `key`. The node's older keys of the same role are marked as superseded, unless
/// they are already marked.
pub(crate) fn mark_key_in_use(record: &mut Node, key: KeyId, now_ms: i64) {
    let Some(position) = record
        .keys
        .iter()
        .position(|listed| listed.key_id == key.as_bytes())
    else {
        return;
    };
    let is_current = |listed: &&NodeKey| {
        !record
            .superseded
            .iter()
            .any(|known| known.key_id == listed.key_id)
    };
    let older: Vec<&NodeKey> = record.keys[..position].iter().filter(is_current).collect();
    if older.is_empty() {
        return; // the common case
    }
    let role = role_of(&record.keys[position]);
    if role.is_none() {
        return;
    }
    // Once the clock reached such a time again, every connection that was opened until then would count as an old one.
    for old_key in &mut record.superseded {
        if is_replaced_in_the_future(old_key, now_ms) {
            old_key.at = 0;
        }
    }
    for key in older.into_iter().filter(|listed| role_of(listed) == role) {
        record.superseded.push(SupersededKey {
            key_id: key.key_id.clone(),
            at: now_ms,
            // The entry must not expire: the key stays listed until the next renewal, whatever its dates.
            until: i64::MAX,
        });
    }
    let surplus = record
        .superseded
        .len()
        .saturating_sub(limits::MAX_SUPERSEDED_KEYS);
    record.superseded.drain(..surplus);
}

/// Returns the entry for `key` if the node has replaced that key with a newer one.
pub(crate) fn superseded(record: &Node, key: KeyId) -> Option<&SupersededKey> {
    record
        .superseded
        .iter()
        .find(|old_key| old_key.key_id == key.as_bytes())
}

/// Returns whether a connection that was opened at `opened_ms` with a key that its node has since replaced
/// indicates a clone of the node.
pub(crate) fn is_clone(key: &SupersededKey, opened_ms: i64) -> bool {
    opened_ms > key.at.saturating_add(millis(limits::SUPERSEDED_GRACE))
}

/// Returns whether the clock has been set back since `key` was replaced. A clone's connection would then look older than
/// the replacement, so the key must be rejected, but without an alarm.
pub(crate) fn is_replaced_in_the_future(key: &SupersededKey, now_ms: i64) -> bool {
    key.at > now_ms.saturating_add(millis(limits::SUPERSEDED_GRACE))
}

/// Returns the error for a caller whose key has been replaced by a newer key of the same node.
pub(crate) fn superseded_key_error() -> Status {
    denied(
        Code::SupersededKey,
        "a newer key of this node is in use: the caller is a copy of the node, or was restored from an old backup",
        "check `bulkhead node ls`; join the machine that you trust with a token from `bulkhead cluster join-token create --role ROLE --for-node NAME`",
    )
}

/// Evidence of a cloned node: a connection with a key that the node has replaced, or from an outdated disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClonedNodeReport {
    /// The node that owns the key.
    pub(crate) node: NodeId,
    /// The superseded key, or `None` if the key is current and the disk is outdated.
    pub(crate) key: Option<KeyId>,
    /// The source address.
    pub(crate) address: Option<IpAddr>,
    /// The time of the connection, in milliseconds since 1970 by the clock of the manager that accepted it.
    pub(crate) opened_ms: i64,
}

/// A queue of clone reports, so that request handlers do not wait for the commit. Handles share the queue.
/// `controllers::clone_alarms::watch` must be running.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClonedNodeReportQueue {
    /// The queued reports of cloned nodes, at most one per node.
    waiting: Arc<Mutex<BTreeMap<NodeId, ClonedNodeReport>>>,
    more: Arc<Notify>,
}

impl ClonedNodeReportQueue {
    /// Queues a report of a cloned node. Drops the report if the queue is full or already holds a report for
    /// that node. The clone's next request then causes a new report.
    pub(crate) fn raise(&self, report: ClonedNodeReport) {
        let mut waiting = self.waiting();
        if waiting.len() < MAX_QUEUED_ALARMS {
            waiting.entry(report.node).or_insert(report);
            self.more.notify_one();
        }
    }

    /// Waits for a report, and removes it from the queue.
    pub(crate) async fn next(&self) -> ClonedNodeReport {
        loop {
            let next = self.waiting().pop_first();
            match next {
                Some((_, report)) => return report,
                None => self.more.notified().await,
            }
        }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<NodeId, ClonedNodeReport>> {
        lock(&self.waiting)
    }
}

#[cfg(test)]
mod tests;
