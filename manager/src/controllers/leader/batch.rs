//! Packs the steps of a plan into transactions, each within its limits.

use std::collections::BTreeSet;

use bulkhead_proto::limits;
use prost::Message as _;

use crate::plan::AtomicChangeSet;

/// Maximum number of changes per transaction. Applying a transaction blocks consensus. This many changes
/// take about 20 ms, and the Raft heartbeat interval is 50 ms.
const MAX_CHANGES: usize = 512;
/// Space reserved for the fields of a transaction other than changes and preconditions.
const ENVELOPE_BYTES: usize = 4 << 10;

/// Combines groups of changes (steps) into as few transactions as possible, in order. A step is never split
/// across transactions. Duplicate preconditions are removed.
pub fn pack(steps: Vec<AtomicChangeSet>) -> Vec<AtomicChangeSet> {
    let mut batches = Vec::new();
    let mut open = PendingProposalBatch::default();
    for step in steps {
        let conditions: Vec<_> = step
            .preconditions
            .iter()
            .map(|condition| condition.encode_to_vec())
            .collect();
        // Allow five bytes for each field's tag and length.
        let bytes = conditions.iter().map(|encoded| encoded.len() + 5).sum::<usize>()
            + step
                .changes
                .iter()
                .map(|change| change.encoded_len() + 5)
                .sum::<usize>();
        if !open.fits(&step, bytes) {
            batches.push(std::mem::take(&mut open).batch);
        }
        open.bytes += bytes;
        open.batch.changes.extend(step.changes);
        for (condition, encoded) in step.preconditions.into_iter().zip(conditions) {
            if open.seen_preconditions.insert(encoded) {
                open.batch.preconditions.push(condition);
            }
        }
    }
    batches.push(open.batch);
    batches.retain(|batch| !batch.changes.is_empty());
    batches
}

#[derive(Default)]
struct PendingProposalBatch {
    batch: AtomicChangeSet,
    seen_preconditions: BTreeSet<Vec<u8>>,
    bytes: usize,
}

impl PendingProposalBatch {
    fn fits(&self, step: &AtomicChangeSet, bytes: usize) -> bool {
        self.batch.changes.len() + step.changes.len() <= MAX_CHANGES
            && self.batch.preconditions.len() + step.preconditions.len() <= limits::MAX_PRECONDITIONS
            && self.bytes + bytes <= limits::MAX_TRANSACTION_BYTES - ENVELOPE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire;

    use super::*;

    fn step(task: u8, message_bytes: usize) -> AtomicChangeSet {
        let task = wire::Task {
            id: vec![task; 16],
            pending_reasons: vec!["x".repeat(message_bytes)],
            ..Default::default()
        };
        let mut step = AtomicChangeSet::default();
        step.unless_changed(&wire::Service {
            id: vec![9; 16],
            ..Default::default()
        });
        step.replace(task);
        step
    }

    #[test]
    fn leader_batches_small_changes_into_one_raft_transaction_without_repeating_preconditions() {
        let batches = pack((0..100).map(|n| step(n, 10)).collect());
        let sizes: Vec<_> = batches
            .iter()
            .map(|batch| (batch.preconditions.len(), batch.changes.len()))
            .collect();
        assert_eq!(sizes, [(1, 100)]);
    }

    #[test]
    fn transactions_batched_by_the_leader_stay_within_the_size_limits() {
        let many = (0..=MAX_CHANGES).map(|_| step(1, 10)).collect();
        let large = (0..30).map(|n| step(n, 100 << 10)).collect();
        for steps in [many, large] {
            let count: usize = Vec::len(&steps);
            let batches = pack(steps);
            assert!(batches.len() > 1);
            assert_eq!(
                batches.iter().map(|batch| batch.changes.len()).sum::<usize>(),
                count
            );
            for batch in batches {
                let transaction = wire::Transaction {
                    request_id: vec![1; 16],
                    preconditions: batch.preconditions,
                    changes: batch.changes,
                    ..Default::default()
                };
                assert!(transaction.changes.len() <= limits::MAX_CHANGES);
                assert!(transaction.encoded_len() <= limits::MAX_TRANSACTION_BYTES);
            }
        }
    }

    #[test]
    fn leader_proposes_no_transaction_if_its_plan_contains_no_changes() {
        assert_eq!(pack(Vec::new()), []);
        assert_eq!(pack(vec![AtomicChangeSet::default()]), []);
    }
}
