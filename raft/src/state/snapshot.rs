//! Encodes a state in chunks that can be decoded separately, so that neither writer nor reader holds the
//! whole encoding in memory.

use std::sync::Arc;

use bulkhead_proto::audit::AuditChainHead;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{AuditRecord, Object, StateHeader};
use prost::Message;

use super::events::RecentlyChangedKeys;
use super::{AuditLog, FEATURE_VERSION, State, object};

/// An error from decoding a snapshot.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("the header of the Raft snapshot is corrupt")]
    Header,
    #[error("a record in the Raft snapshot is corrupt")]
    Record,
    #[error("the Raft snapshot is incomplete or does not match its digest")]
    Incomplete,
    #[error("the cluster state was written by a newer release of Bulkhead, which this binary cannot read")]
    NewerRelease,
}

/// Encodes a state as a header, then chunks of objects, then chunks of audit records, the archived ones first. Each chunk holds about
/// [`bulkhead_proto::limits::CHUNK_BYTES`] of whole, length-delimited messages.
pub fn chunks(state: &State) -> impl Iterator<Item = Vec<u8>> + use<> {
    let header = StateHeader {
        index: state.index,
        objects: state.objects.len() as u64,
        digest: state.digest().to_vec(),
        audit: Some(state.audit.anchor().to_wire()),
        records: state.audit.records().len() as u64,
        archived_records: state.audit.archived().len() as u64,
    };
    let objects = pack_into_chunks(state.objects.clone().into_iter().map(|(_, held)| held.object));
    let audit = state.audit.clone();
    let records: Vec<Arc<AuditRecord>> = audit.archived().chain(audit.records()).cloned().collect();
    std::iter::once(header.encode_to_vec())
        .chain(objects)
        .chain(pack_into_chunks(records.into_iter()))
}

fn pack_into_chunks<M: Message>(mut messages: impl Iterator<Item = Arc<M>>) -> impl Iterator<Item = Vec<u8>> {
    std::iter::from_fn(move || {
        // The last message ends past the limit. With this margin, that rarely reallocates the chunk.
        let mut chunk = Vec::with_capacity(limits::CHUNK_BYTES + limits::CHUNK_BYTES / 16);
        while chunk.len() < limits::CHUNK_BYTES {
            let Some(message) = messages.next() else { break };
            message
                .encode_length_delimited(&mut chunk)
                .expect("a vector grows as needed");
        }
        (!chunk.is_empty()).then_some(chunk)
    })
}

/// A decoder that builds a state from chunks. The state is not available until [`SnapshotDecoder::finish`] has
/// verified it.
#[derive(Debug)]
pub struct SnapshotDecoder {
    state: State,
    audit: AuditLog,
    /// Number of objects that the snapshot has yet to deliver. The audit records follow them.
    objects: u64,
    archived_records: u64,
    records: u64,
    digest: [u8; 32],
}

impl SnapshotDecoder {
    /// Creates a decoder from the header chunk.
    pub fn new(header: &[u8]) -> Result<Self, SnapshotError> {
        let header = StateHeader::decode(header).map_err(|_| SnapshotError::Header)?;
        let anchor = header.audit.as_ref().and_then(AuditChainHead::from_wire);
        let digest = header.digest.try_into();
        Ok(Self {
            state: State {
                index: header.index,
                recent: RecentlyChangedKeys::after(header.index),
                ..State::default()
            },
            audit: AuditLog::after(anchor.ok_or(SnapshotError::Header)?),
            objects: header.objects,
            archived_records: header.archived_records,
            records: header.records,
            digest: digest.map_err(|_| SnapshotError::Header)?,
        })
    }

    /// Decodes the next chunk of the snapshot.
    pub fn push(&mut self, mut chunk: &[u8]) -> Result<(), SnapshotError> {
        while !chunk.is_empty() {
            if self.objects > 0 {
                let object: Object = decode_record(&mut chunk)?;
                let key = object::key(&object).ok_or(SnapshotError::Record)?;
                self.state.insert(key, Arc::new(object));
                self.objects -= 1;
            } else if self.archived_records > 0 {
                let record: AuditRecord = decode_record(&mut chunk)?;
                self.audit.add_to_archive(Arc::new(record));
                self.archived_records -= 1;
            } else {
                let record: AuditRecord = decode_record(&mut chunk)?;
                self.audit.restore(record).map_err(|_| SnapshotError::Record)?;
                self.records = self.records.checked_sub(1).ok_or(SnapshotError::Record)?;
            }
        }
        Ok(())
    }

    /// Returns the state, if it is complete and its digest matches.
    pub fn finish(mut self) -> Result<State, SnapshotError> {
        if self
            .state
            .cluster()
            .is_some_and(|cluster| cluster.feature_version > FEATURE_VERSION)
        {
            return Err(SnapshotError::NewerRelease);
        }
        self.state.audit = Arc::new(self.audit);
        let whole = (self.objects, self.archived_records, self.records) == (0, 0, 0)
            && self.state.digest() == self.digest;
        whole.then_some(self.state).ok_or(SnapshotError::Incomplete)
    }
}

/// Decodes the next length-delimited message of a chunk. Protobuf skips unknown fields, which would change the state's
/// digest and make an intact snapshot look corrupt, so they are an error of their own.
fn decode_record<M: Message + Default>(chunk: &mut &[u8]) -> Result<M, SnapshotError> {
    let length = prost::decode_length_delimiter(&mut *chunk).map_err(|_| SnapshotError::Record)?;
    let (bytes, rest) = (*chunk).split_at_checked(length).ok_or(SnapshotError::Record)?;
    *chunk = rest;
    let message = M::decode(bytes).map_err(|_| SnapshotError::Record)?;
    if message.encoded_len() < length {
        return Err(SnapshotError::NewerRelease);
    }
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_record_with_an_unknown_field_is_reported_as_from_a_newer_release_and_not_as_corrupt() {
        // Field 1000 with the value 1.
        const UNKNOWN_FIELD: [u8; 3] = [0xc0, 0x3e, 1];
        let record = [&[3][..], &UNKNOWN_FIELD].concat();
        assert_eq!(
            decode_record::<Object>(&mut &record[..]),
            Err(SnapshotError::NewerRelease)
        );
        assert_eq!(
            decode_record::<Object>(&mut &record[..3]),
            Err(SnapshotError::Record)
        );
    }
}
