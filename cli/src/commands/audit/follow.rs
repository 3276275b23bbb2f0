//! `audit --follow`: prints new records as they are committed, and verifies that each continues the hash chain.

use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_proto::audit::AuditChainHead;
use bulkhead_proto::wire::{AuditRecord, ListAuditRequest};

use super::verify::{AuditLog, ERROR_SUBJECT, integrity_error};
use crate::app::CliInvocation;
use crate::error::CliError;
use crate::output::{FilterArgs, OutputTable};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the audit records in `archive` and `log`, and then each new record as it is committed. `table` filters and
/// formats the records.
pub(super) async fn run(
    connection: &mut ApiConnection,
    mut archive: Vec<AuditRecord>,
    log: AuditLog,
    table: impl Fn(&[AuditRecord]) -> OutputTable,
    filters: &FilterArgs,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    app.start_stream();
    let (mut head, mut records, mut has_started) = (log.anchor, log.records, false);
    loop {
        for record in &records {
            head.verify_next(record)
                .map_err(|error| integrity_error(ERROR_SUBJECT, error.to_string()))?;
        }
        if std::mem::replace(&mut has_started, true) {
            app.continue_list(table(&records), filters)?;
        } else {
            archive.extend_from_slice(&records);
            app.list(table(&archive), filters)?;
        }
        if records.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let request = ListAuditRequest {
            after: head.sequence,
            archived: false,
        };
        let response = connection
            .query(ERROR_SUBJECT, request, Control::list_audit)
            .await?;
        let anchor = response.anchor.as_ref().and_then(AuditChainHead::from_wire);
        if let Some(anchor) = anchor.filter(|anchor| anchor.sequence > head.sequence) {
            let (first, last) = (head.sequence + 1, anchor.sequence);
            app.print_stderr(&format!(
                "warning: records {first} to {last} were dropped before they could be read"
            ));
            head = anchor;
        }
        records = response.records;
    }
}
