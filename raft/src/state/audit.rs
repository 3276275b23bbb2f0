//! The audit log. `apply` derives its records from the changes that a transaction made, so no code path can
//! forget a record.
//!
//! The log is a hash chain ([`bulkhead_proto::audit`]). The state retains the newest records and the head of
//! the evicted ones, from which the retained records can be verified. The state's digest covers the head.
//!
//! Whoever causes many records pushes all others out of that chain. Evicted records therefore move to an archive, which
//! is divided fairly between their originators. It has gaps, so the chain cannot verify it.

mod derive;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bulkhead_platform::fair_share::interleave;
use bulkhead_proto::audit::{AuditChainError, AuditChainHead, originator};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{AuditAction, AuditRecord, Kind};
use imbl::{OrdMap, Vector};

use super::ObjectKey;

pub(super) use derive::records;

/// The request id and the object key of an audit record. The id is stored as an integer, which is faster to
/// compare and copy.
type RequestKey = (u128, Option<ObjectKey>);

/// The retained audit records, oldest first. Cloning only copies pointers.
#[derive(Clone, Debug, Default)]
pub struct AuditLog {
    /// The sequence number and hash of the newest evicted audit record. The hash chain of the retained
    /// records starts from it.
    anchor: AuditChainHead,
    head: AuditChainHead,
    records: Vector<Arc<AuditRecord>>,
    /// The evicted records that are still kept, oldest first.
    archive: Vector<Arc<AuditRecord>>,
    /// The time and sequence number of the newest retained audit record about each node's access to each
    /// secret.
    accesses: OrdMap<(ObjectKey, ObjectKey), (i64, u64)>,
    /// The sequence number of the newest retained audit record for each pair of request id and object.
    requests: OrdMap<RequestKey, u64>,
}

impl AuditLog {
    /// Creates an audit log whose records up to `anchor` have been evicted.
    pub(super) fn after(anchor: AuditChainHead) -> Self {
        Self {
            anchor,
            head: anchor,
            ..Self::default()
        }
    }

    /// Returns the sequence number and hash of the newest evicted audit record. The hash chain of the
    /// retained records starts from it.
    pub fn anchor(&self) -> AuditChainHead {
        self.anchor
    }

    /// Returns the head of the audit log's hash chain.
    pub fn head(&self) -> AuditChainHead {
        self.head
    }

    /// Returns the retained records, oldest first.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &Arc<AuditRecord>> + DoubleEndedIterator {
        self.records.iter()
    }

    /// Returns the evicted records that are still kept, oldest first.
    pub fn archived(&self) -> impl ExactSizeIterator<Item = &Arc<AuditRecord>> + DoubleEndedIterator {
        self.archive.iter()
    }

    /// Returns the retained records after `sequence`, oldest first.
    pub fn since(&self, sequence: u64) -> impl Iterator<Item = &Arc<AuditRecord>> {
        // Sequence numbers have no gaps, so they determine a record's position.
        let skip = sequence.saturating_sub(self.anchor.sequence);
        let skip = usize::try_from(skip).map_or(self.records.len(), |skip| skip.min(self.records.len()));
        self.records.iter().skip(skip)
    }

    /// Returns the record with this sequence number, if it is retained.
    pub fn get(&self, sequence: u64) -> Option<&Arc<AuditRecord>> {
        let position = sequence.checked_sub(self.anchor.sequence + 1)?;
        self.records.get(usize::try_from(position).ok()?)
    }

    /// Returns the objects of `kind` that have a retained record of the request id `request`, each with the commit
    /// index of that record.
    pub fn changes_of(&self, request: &[u8], kind: Kind) -> Vec<(ObjectKey, u64)> {
        let Some(request) = request_id_to_u128(request) else {
            return Vec::new();
        };
        let of_kind = (request, Some(ObjectKey::first(kind)))..=(request, Some(ObjectKey::last(kind)));
        self.requests
            .range(of_kind)
            .filter_map(|((_, key), sequence)| Some(((*key)?, self.get(*sequence)?.index)))
            .collect()
    }

    /// Returns whether the audit log still holds a record that was written for the request id `request`.
    pub fn has_request(&self, request: &[u8]) -> bool {
        request_id_to_u128(request).is_some_and(|request| {
            let first = self.requests.range((request, None)..).next();
            first.is_some_and(|((id, _), _)| *id == request)
        })
    }

    /// Returns whether the audit log still holds a record that the request id `request` caused for the object
    /// `key`.
    pub(super) fn has_request_of(&self, request: &[u8], key: ObjectKey) -> bool {
        request_id_to_u128(request).is_some_and(|request| self.requests.contains_key(&(request, Some(key))))
    }

    /// Returns whether the node's access to the secret was recorded recently enough before `at` to skip a new
    /// record.
    pub(super) fn has_recent_access(&self, secret: ObjectKey, node: ObjectKey, at: i64) -> bool {
        let quiet = bulkhead_platform::environment::millis(limits::AUDIT_ACCESS_WINDOW);
        // Ignore records from the future: a clock that once ran ahead must not suppress later records.
        self.accesses
            .get(&(secret, node))
            .is_some_and(|(recorded, _)| (0..quiet).contains(&at.saturating_sub(*recorded)))
    }

    /// Returns the number of retained audit records that count against the quota of `actor` at the time `at`.
    /// Records of denied requests do not count, because they have their own limit. Records from the future do not
    /// count either, because they would use up the quota until their time comes.
    pub(super) fn count_recent(&self, actor: &str, at: i64, feature_version: u32) -> usize {
        let start = at.saturating_sub(bulkhead_platform::environment::millis(limits::AUDIT_QUOTA_WINDOW));
        let end = if GatedFeature::ClockSteps.is_enabled(feature_version) {
            at.saturating_add(2 * bulkhead_platform::environment::millis(limits::MAX_CLOCK_SKEW))
        } else {
            i64::MAX
        };
        self.records
            .iter()
            .filter(|record| record.at <= end)
            .filter(|record| {
                record.at > start && record.action() != AuditAction::Deny && record.actor == actor
            })
            .count()
    }

    /// Appends an audit record of a transaction with this feature version to the hash chain.
    pub(super) fn append(&mut self, record: AuditRecord, feature_version: u32) {
        let record = self.head.append(record);
        if let Some(evicted) = self.retain(record)
            && GatedFeature::AuditArchive.is_enabled(feature_version)
        {
            self.add_to_archive(evicted);
        }
    }

    /// Adds a record that is newer than all archived ones, for example from a snapshot.
    pub(super) fn add_to_archive(&mut self, record: Arc<AuditRecord>) {
        self.archive.push_back(record);
        if self.archive.len() >= limits::MAX_ARCHIVED_AUDIT_RECORDS {
            self.archive = fair_selection(&self.archive, limits::ARCHIVED_AUDIT_RECORDS);
        }
    }

    /// Adds an existing audit record, for example from a snapshot, after verifying that it continues the hash
    /// chain.
    pub(super) fn restore(&mut self, record: AuditRecord) -> Result<(), AuditChainError> {
        self.head.verify_next(&record)?;
        self.retain(record);
        Ok(())
    }

    /// Adds a record to the retained ones, and returns the record that this evicts.
    fn retain(&mut self, record: AuditRecord) -> Option<Arc<AuditRecord>> {
        if let Some(pair) = access_key(&record) {
            self.accesses.insert(pair, (record.at, record.sequence));
        }
        if let Some(request) = request_key(&record) {
            self.requests.insert(request, record.sequence);
        }
        self.records.push_back(Arc::new(record));
        if self.records.len() <= limits::MAX_AUDIT_RECORDS {
            return None;
        }
        let oldest = self.records.pop_front()?;
        self.evict(&oldest);
        Some(oldest)
    }

    fn evict(&mut self, oldest: &AuditRecord) {
        self.anchor = AuditChainHead {
            sequence: oldest.sequence,
            hash: oldest.hash[..]
                .try_into()
                .expect("a retained record has a complete hash"),
        };
        if let Some(request) = request_key(oldest)
            && self.requests.get(&request) == Some(&oldest.sequence)
        {
            self.requests.remove(&request);
        }
        if let Some(pair) = access_key(oldest)
            && self.accesses.get(&pair) == Some(&(oldest.at, oldest.sequence))
        {
            self.accesses.remove(&pair);
        }
    }
}

/// Returns `count` of the records, oldest first. They are divided equally between the kinds of originators, such as
/// users and stacks, and then between the originators of each kind. Each keeps its newest records.
///
/// The first division matters because some originators can multiply: a provider creates workers, and a user stacks.
fn fair_selection(records: &Vector<Arc<AuditRecord>>, count: usize) -> Vector<Arc<AuditRecord>> {
    let newest_first: Vec<(&str, &Arc<AuditRecord>)> = records
        .iter()
        .rev()
        .map(|record| (originator(record), record))
        .collect();
    let by_originator = interleave(newest_first, |&(name, _)| name);
    let mut kept = interleave(by_originator, |&(name, _)| name.split('/').next());
    kept.truncate(count);
    kept.sort_by_key(|(_, record)| record.sequence);
    kept.into_iter().map(|(_, record)| Arc::clone(record)).collect()
}

/// Converts a request id to an integer, or returns `None` if it is not 16 bytes long.
fn request_id_to_u128(request_id: &[u8]) -> Option<u128> {
    request_id.try_into().ok().map(u128::from_be_bytes)
}

fn request_key(record: &AuditRecord) -> Option<RequestKey> {
    let key = record.object.as_ref().and_then(ObjectKey::from_wire);
    Some((request_id_to_u128(&record.request_id)?, key))
}

/// Returns the secret and the node of an audit record about a node's access to a secret.
fn access_key(record: &AuditRecord) -> Option<(ObjectKey, ObjectKey)> {
    if record.action() != AuditAction::Access {
        return None;
    }
    let key = |reference: &Option<_>| reference.as_ref().and_then(ObjectKey::from_wire);
    key(&record.object).zip(key(&record.related))
}
