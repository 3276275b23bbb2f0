//! Paginated listing of the audit log.

use bulkhead_proto::limits;
use bulkhead_proto::wire::{AuditRecord, ListAuditResponse};
use bulkhead_raft::state::State;

/// Returns one page of the retained audit records that follow `after`. Even if every text has its maximum length, a
/// page takes only half of the gRPC message size limit.
pub(super) fn list(state: &State, after: u64) -> ListAuditResponse {
    let log = state.audit();
    let records = log.since(after).take(limits::MAX_LIST_ENTRIES);
    ListAuditResponse {
        index: state.index(),
        records: records.map(|record| AuditRecord::clone(record)).collect(),
        anchor: Some(log.anchor().to_wire()),
        head: Some(log.head().to_wire()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{secret, state};
    use super::*;

    #[test]
    fn audit_log_page_starts_after_requested_record_and_includes_hashes_to_verify_it() {
        let state = state((1..=9).map(|n| secret(n, &format!("s{n}"))));
        let response = list(&state, 8);
        let numbers: Vec<u64> = response.records.iter().map(|record| record.sequence).collect();
        assert_eq!(numbers, [9, 10]);
        assert_eq!(response.index, state.index());
        assert_eq!(response.head, Some(state.audit().head().to_wire()));
        assert_eq!(response.anchor, Some(state.audit().anchor().to_wire()));
        assert_eq!(list(&state, 10).records, []);
    }
}
