//! The hash chain of the audit log. Each record's hash covers the previous record, so one hash commits to the
//! whole history.
//!
//! Managers append and administrators verify with the same code. Verification detects modified, missing and
//! reordered records. An attacker who can write the log can still replace all of it, so only a head stored
//! elsewhere proves that this did not happen.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use crate::wire::{AuditAction, AuditHead, AuditRecord};

/// The prefix of the data that is hashed for each audit record. It separates these hashes from others, and
/// names the encoding's version.
const DOMAIN: &[u8] = b"bulkhead audit record 1";

/// The head of the audit log's hash chain: the sequence number and hash of the newest record so far. The
/// default value stands for an empty log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AuditChainHead {
    /// Sequence number of the newest record, or 0 if there is none.
    pub sequence: u64,
    /// Hash of the newest audit record.
    pub hash: [u8; 32],
}

/// An error from verifying the hash chain of the audit log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AuditChainError {
    /// Audit records are missing or out of order.
    #[error("expected audit record {expected}, but found record {found}")]
    Order {
        /// The sequence number that the next audit record should have had.
        expected: u64,
        /// The sequence number that the audit record actually has.
        found: u64,
    },
    /// The hash of this audit record is wrong, so this record or an earlier one was modified.
    #[error("the hash of audit record {0} does not match its content and the records before it")]
    Hash(u64),
}

impl AuditChainHead {
    /// Appends a record, assigning its sequence number and hash.
    pub fn append(&mut self, mut record: AuditRecord) -> AuditRecord {
        record.sequence = self.sequence + 1;
        (self.sequence, self.hash) = (record.sequence, hash(&self.hash, &record));
        record.hash = self.hash.to_vec();
        record
    }

    /// Verifies the next record and advances the head to it.
    ///
    /// # Errors
    /// Returns [`AuditChainError`] and leaves the head unchanged.
    pub fn verify_next(&mut self, record: &AuditRecord) -> Result<(), AuditChainError> {
        let expected = self.sequence.saturating_add(1);
        let found = record.sequence;
        if found != expected {
            return Err(AuditChainError::Order { expected, found });
        }
        let hash = hash(&self.hash, record);
        if record.hash != hash {
            return Err(AuditChainError::Hash(found));
        }
        (self.sequence, self.hash) = (found, hash);
        Ok(())
    }

    /// Converts the number and hash of the newest audit record to their protobuf form.
    pub fn to_wire(self) -> AuditHead {
        AuditHead {
            sequence: self.sequence,
            hash: self.hash.to_vec(),
        }
    }

    /// Parses the number and hash of an audit record from their protobuf form. Returns `None` if they are
    /// malformed.
    pub fn from_wire(head: &AuditHead) -> Option<Self> {
        Some(AuditChainHead {
            sequence: head.sequence,
            hash: head.hash.as_slice().try_into().ok()?,
        })
    }
}

impl fmt::Display for AuditChainHead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.sequence, HEXLOWER.encode(&self.hash))
    }
}

/// An error from parsing an [`AuditChainHead`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid audit head: expected a number, a colon and 64 hexadecimal digits")]
pub struct ParseAuditChainHeadError;

impl FromStr for AuditChainHead {
    type Err = ParseAuditChainHeadError;

    fn from_str(text: &str) -> Result<Self, ParseAuditChainHeadError> {
        let (sequence, hash) = text.split_once(':').ok_or(ParseAuditChainHeadError)?;
        let hash = HEXLOWER
            .decode(hash.as_bytes())
            .map_err(|_| ParseAuditChainHeadError)?;
        Ok(AuditChainHead {
            sequence: sequence.parse().map_err(|_| ParseAuditChainHeadError)?,
            hash: hash.try_into().map_err(|_| ParseAuditChainHeadError)?,
        })
    }
}

/// Returns the SHA-256 hash of an audit record. The input is a fixed prefix, the previous record's hash and
/// all fields of the record. Integers are encoded as 8 little-endian bytes. Strings and byte strings are
/// prefixed with their length, so the encoding is unambiguous.
fn hash(before: &[u8; 32], record: &AuditRecord) -> [u8; 32] {
    // Exhaustive destructuring: a new field does not compile until it is hashed here.
    let AuditRecord {
        sequence,
        index,
        at,
        action,
        actor,
        actor_name,
        request_id,
        object,
        name,
        role,
        related,
        related_name,
        key_id,
        until,
        address,
        detail,
        count,
        hash: _,
        // It only decides how long the record is kept, and clients of release 0.1 must be able to verify the chain.
        origin: _,
    } = record;
    let mut hasher = Sha256::new();
    hasher.update(DOMAIN);
    hasher.update(before);
    let [object, related] = [object, related].map(|reference| reference.clone().unwrap_or_default());
    let mut number = |value: [u8; 8]| hasher.update(value);
    number(sequence.to_le_bytes());
    number(index.to_le_bytes());
    number(at.to_le_bytes());
    number(i64::from(*action).to_le_bytes());
    number(i64::from(object.kind).to_le_bytes());
    number(i64::from(*role).to_le_bytes());
    number(i64::from(related.kind).to_le_bytes());
    number(until.to_le_bytes());
    number(count.to_le_bytes());
    for bytes in [
        actor.as_bytes(),
        actor_name.as_bytes(),
        request_id,
        &object.id,
        name.as_bytes(),
        &related.id,
        related_name.as_bytes(),
        key_id,
        address.as_bytes(),
        detail.as_bytes(),
    ] {
        hasher.update((bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    }
    hasher.finalize().into()
}

/// Returns whose share of the audit log's archive a record uses, such as `user/ID` or `stack/NAME`.
pub fn originator(record: &AuditRecord) -> &str {
    if record.origin.is_empty() {
        &record.actor
    } else {
        &record.origin
    }
}

/// Returns the action's display name, derived from its name in `audit.proto`, for example `key-ring`.
pub fn action_name(action: AuditAction) -> String {
    match action.as_str_name().trim_start_matches("AUDIT_ACTION_") {
        "UNSPECIFIED" => "unknown".to_owned(),
        name => name.to_lowercase().replace('_', "-"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{ObjectRef, Role};
    use prost::Message as _;

    fn record(n: u64) -> AuditRecord {
        AuditRecord {
            index: 10 + n,
            at: 1_000,
            action: AuditAction::Join.into(),
            actor: "ticket/x".into(),
            actor_name: "n".into(),
            request_id: vec![3; 16],
            object: Some(ObjectRef {
                kind: 2,
                id: vec![4; 16],
            }),
            name: "worker-1".into(),
            role: Role::Worker.into(),
            related: Some(ObjectRef {
                kind: 3,
                id: vec![5; 16],
            }),
            related_name: "t".into(),
            key_id: vec![6; 32],
            until: 2_000,
            address: "10.0.0.1".into(),
            detail: "d".into(),
            count: 1,
            ..Default::default()
        }
    }

    fn log(length: u64) -> (Vec<AuditRecord>, AuditChainHead) {
        let mut head = AuditChainHead::default();
        let records = (0..length).map(|n| head.append(record(n))).collect();
        (records, head)
    }

    fn check(records: &[AuditRecord]) -> Result<AuditChainHead, AuditChainError> {
        let mut head = AuditChainHead::default();
        records.iter().try_for_each(|record| head.verify_next(record))?;
        Ok(head)
    }

    #[test]
    fn verifying_an_audit_log_yields_the_hash_that_was_computed_when_it_was_written() {
        let (records, head) = log(5);
        assert_eq!(check(&records), Ok(head));
        assert_eq!(head.sequence, 5);
        assert_eq!(head.to_string().parse(), Ok(head));
        assert_eq!(AuditChainHead::from_wire(&head.to_wire()), Some(head));
    }

    /// Checks that the encoding of audit record hashes never changes, because a hash saved years ago must
    /// still verify.
    #[test]
    fn audit_record_hash_matches_known_value() {
        let (_, head) = log(1);
        assert_eq!(
            head.to_string(),
            "1:c7ce1d42eeafcd9d5eeeffb6009d6380f45bdac152a0e596f766f994ba0ccf7f"
        );
    }

    #[test]
    fn any_flipped_bit_in_audit_record_is_detected() {
        let (records, head) = log(4);
        for at in 0..records.len() {
            let bytes = records[at].encode_to_vec();
            for bit in 0..bytes.len() * 8 {
                let mut bytes = bytes.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                // A record that does not decode is detected before hashing.
                let Ok(corrupted) = AuditRecord::decode(bytes.as_slice()) else {
                    continue;
                };
                if corrupted == records[at] {
                    continue; // the flip did not change the decoded message
                }
                let mut log = records.clone();
                log[at] = corrupted;
                assert_ne!(check(&log), Ok(head), "record {at}, bit {bit}");
            }
        }
    }

    #[test]
    fn missing_reordered_or_repeated_audit_records_are_detected() {
        let (records, _) = log(4);
        let order = |expected, found| Err(AuditChainError::Order { expected, found });
        let without = [&records[..1], &records[2..]].concat();
        assert_eq!(check(&without), order(2, 3));
        let mut moved = records.clone();
        moved.swap(1, 2);
        assert_eq!(check(&moved), order(2, 3));
        let repeated = [&records[..2], &records[1..]].concat();
        assert_eq!(check(&repeated), order(3, 2));
        let mut renumbered = without;
        renumbered[1].sequence = 2;
        assert_eq!(check(&renumbered), Err(AuditChainError::Hash(2)));
    }

    #[test]
    fn audit_log_hash_in_malformed_text_form_is_rejected() {
        let whole = AuditChainHead::default().to_string();
        for text in [
            "",
            "1",
            "1:",
            "1:zz",
            "x:00",
            &whole[..whole.len() - 1],
            &whole.replace(':', " "),
        ] {
            assert_eq!(
                text.parse::<AuditChainHead>(),
                Err(ParseAuditChainHeadError),
                "{text}"
            );
        }
    }
}
