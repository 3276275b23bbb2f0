//! `audit --follow`: prints new records as they are committed, and verifies that each continues the hash chain.

use std::time::Duration;

use bulkhead_proto::audit::AuditChainHead;
use bulkhead_proto::wire::{AuditRecord, ListAuditRequest};

use super::verify::{AuditLog, ERROR_SUBJECT, integrity_error};
use crate::app::CliInvocation;
use crate::client::connection::{ApiConnection, Control};
use crate::error::CliError;
use crate::output::{self, FilterArgs, OutputFormat, OutputTable};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the audit records in `log`, and then each new record as it is committed. `table` filters and
/// formats the records.
pub(super) async fn run(
    connection: &mut ApiConnection,
    log: AuditLog,
    table: impl Fn(&[AuditRecord]) -> OutputTable,
    filters: &FilterArgs,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let mut style = app.global.style();
    if style.format == Some(OutputFormat::Json) {
        style.format = Some(OutputFormat::Jsonl); // a single document would never end
    }
    let has_header = !style.quiet && matches!(style.format, None | Some(OutputFormat::Table));
    let (mut head, mut records, mut lines_to_skip) = (log.anchor, log.records, 0);
    loop {
        for record in &records {
            head.verify_next(record)
                .map_err(|error| integrity_error(ERROR_SUBJECT, error.to_string()))?;
        }
        let text = output::listing(table(&records), filters, style)?;
        app.print(&text.split_inclusive('\n').skip(lines_to_skip).collect::<String>())?;
        lines_to_skip = usize::from(has_header);
        if records.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let request = ListAuditRequest { after: head.sequence };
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
