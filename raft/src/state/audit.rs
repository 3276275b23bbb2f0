//! The audit log. `apply` derives its records from the changes that a transaction made, so no code path can
//! forget a record.
//!
//! The log is a chain of hashes ([`bulkhead_proto::audit`]). The state keeps its newest records and the head of those that
//! are gone, so that what is kept can be followed from there; its digest covers the head.

mod derive;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bulkhead_proto::audit::{Broken, Head};
use bulkhead_proto::limits;
use bulkhead_proto::wire::{AuditAction, AuditRecord};
use imbl::{OrdMap, Vector};

use super::Key;

pub(super) use derive::records;

/// A request and the object of a record. A number, since a change of the map compares and copies some dozens of these.
type Request = (u128, Option<Key>);

/// The records that are kept, oldest first. A clone is a pointer copy.
#[derive(Clone, Debug, Default)]
pub struct AuditLog {
    /// The newest record that is kept no more.
    anchor: Head,
    head: Head,
    records: Vector<Arc<AuditRecord>>,
    /// (secret, node): time and number of the newest record of its access that is kept.
    accesses: OrdMap<(Key, Key), (i64, u64)>,
    /// Number of the newest record of each request and object that is kept.
    requests: OrdMap<Request, u64>,
}

impl AuditLog {
    /// A log whose records up to `anchor` are kept no more.
    pub(super) fn after(anchor: Head) -> Self {
        Self {
            anchor,
            head: anchor,
            ..Self::default()
        }
    }

    /// The newest record that is kept no more: the first one kept follows it.
    pub fn anchor(&self) -> Head {
        self.anchor
    }

    /// The newest record.
    pub fn head(&self) -> Head {
        self.head
    }

    /// The records that are kept, oldest first.
    pub fn records(&self) -> impl ExactSizeIterator<Item = &Arc<AuditRecord>> + DoubleEndedIterator {
        self.records.iter()
    }

    /// The kept records after this one, oldest first.
    pub fn since(&self, sequence: u64) -> impl Iterator<Item = &Arc<AuditRecord>> {
        // Numbers have no gap, so a record's place follows from its number.
        let skip = sequence.saturating_sub(self.anchor.sequence);
        let skip = usize::try_from(skip).map_or(self.records.len(), |skip| skip.min(self.records.len()));
        self.records.iter().skip(skip)
    }

    /// Whether a kept record is this request's.
    pub(super) fn has_request(&self, request: &[u8]) -> bool {
        number(request).is_some_and(|request| {
            let first = self.requests.range((request, None)..).next();
            first.is_some_and(|((it, _), _)| *it == request)
        })
    }

    /// Whether a kept record says what this request did to this object.
    pub(super) fn has_request_of(&self, request: &[u8], key: Key) -> bool {
        number(request).is_some_and(|request| self.requests.contains_key(&(request, Some(key))))
    }

    /// Whether the node's access to the secret was recorded so short a time before `at` that it is not said again.
    pub(super) fn knows_access(&self, secret: Key, node: Key, at: i64) -> bool {
        let quiet = crate::seam::millis(limits::AUDIT_ACCESS);
        // One that was recorded later than now says nothing: a clock that ran ahead once must not hide what comes after.
        self.accesses
            .get(&(secret, node))
            .is_some_and(|(recorded, _)| (0..quiet).contains(&at.saturating_sub(*recorded)))
    }

    /// Writes a record down.
    pub(super) fn append(&mut self, record: AuditRecord) {
        let record = self.head.append(record);
        self.keep(record);
    }

    /// Takes a record over that was written down before.
    pub(super) fn restore(&mut self, record: AuditRecord) -> Result<(), Broken> {
        self.head.follow(&record)?;
        self.keep(record);
        Ok(())
    }

    fn keep(&mut self, record: AuditRecord) {
        if let Some(pair) = access(&record) {
            self.accesses.insert(pair, (record.at, record.sequence));
        }
        if let Some(request) = request(&record) {
            self.requests.insert(request, record.sequence);
        }
        self.records.push_back(Arc::new(record));
        if self.records.len() > limits::AUDIT_RECORDS
            && let Some(oldest) = self.records.pop_front()
        {
            self.forget(&oldest);
        }
    }

    fn forget(&mut self, oldest: &AuditRecord) {
        self.anchor = Head {
            sequence: oldest.sequence,
            hash: oldest.hash[..].try_into().expect("append and follow set it"),
        };
        if let Some(request) = request(oldest)
            && self.requests.get(&request) == Some(&oldest.sequence)
        {
            self.requests.remove(&request);
        }
        if let Some(pair) = access(oldest)
            && self.accesses.get(&pair) == Some(&(oldest.at, oldest.sequence))
        {
            self.accesses.remove(&pair);
        }
    }
}

/// What a request's id is compared by; nothing where there is none.
fn number(request_id: &[u8]) -> Option<u128> {
    request_id.try_into().ok().map(u128::from_be_bytes)
}

fn request(record: &AuditRecord) -> Option<Request> {
    let key = record.object.as_ref().and_then(Key::from_wire);
    Some((number(&record.request_id)?, key))
}

/// The secret and the node of a record of access.
fn access(record: &AuditRecord) -> Option<(Key, Key)> {
    if record.action() != AuditAction::Access {
        return None;
    }
    let key = |reference: &Option<_>| reference.as_ref().and_then(Key::from_wire);
    key(&record.object).zip(key(&record.related))
}
