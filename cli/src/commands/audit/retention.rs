//! Reads the archive of the audit log, and warns if the log has dropped recent records, which may mean that someone
//! filled it on purpose.

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_proto::audit::originator;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{AuditRecord, ListAuditRequest};

use super::format_actor;
use super::verify::{AuditLog, ERROR_SUBJECT};
use crate::app::CliInvocation;
use crate::error::CliError;
use crate::output::text;

/// The period that the audit log should cover. The CLI warns if it has dropped newer records than that.
const EXPECTED_RETENTION: Duration = Duration::from_secs(14 * 24 * 3_600);

/// Fetches the archived records that precede `log`. A manager of release 0.1 responds with later ones, which are ignored.
pub(super) async fn fetch_archive(
    connection: &mut ApiConnection,
    log: &AuditLog,
) -> Result<Vec<AuditRecord>, CliError> {
    let mut archive: Vec<AuditRecord> = Vec::new();
    let (mut after, last) = (0, log.anchor.sequence);
    while after < last && archive.len() < limits::MAX_ARCHIVED_AUDIT_RECORDS {
        let request = ListAuditRequest {
            after,
            archived: true,
        };
        let response = connection
            .query(ERROR_SUBJECT, request, Control::list_audit)
            .await?;
        let mut page = response.records;
        page.retain(|record| record.sequence > after && record.sequence <= last);
        after = page.last().map_or(last, |record| record.sequence);
        archive.extend(page);
    }
    Ok(archive)
}

pub(super) fn warn_if_short(log: &AuditLog, app: &mut CliInvocation<'_>) {
    if let Some(warning) = warning(log, text::now_ms()) {
        app.print_stderr(&warning);
    }
}

fn warning(log: &AuditLog, now_ms: i64) -> Option<String> {
    let oldest = log.records.first().filter(|_| log.anchor.sequence > 0)?;
    let age = Duration::from_millis(u64::try_from(now_ms.saturating_sub(oldest.at)).unwrap_or(0));
    if age >= EXPECTED_RETENTION {
        return None;
    }
    let mut by_actor = BTreeMap::new();
    for record in &log.records {
        by_actor.entry(originator(record)).or_insert((0, record)).0 += 1;
    }
    let (count, record) = by_actor.into_values().max_by_key(|(count, _)| *count)?;
    let who = match record.origin.as_str() {
        "" => format_actor(record),
        origin => origin.to_owned(),
    };
    Some(format!(
        "warning: the audit log is incomplete for its first {} records, and covers only the last {} in full; \
         {who} caused {count} of the newest {}\n    to keep all records, start the managers with --send-audit",
        log.anchor.sequence,
        text::rough_duration(age),
        log.records.len(),
    ))
}

#[cfg(test)]
mod tests {
    use bulkhead_platform::environment::millis;

    use super::*;

    #[test]
    fn audit_command_warns_if_recent_records_were_dropped_and_names_the_most_active_user() {
        let record = |actor: &str| AuditRecord {
            actor: actor.into(),
            ..Default::default()
        };
        let mut log = AuditLog {
            records: ["alice", "flood", "flood"].map(record).into(),
            ..Default::default()
        };
        assert_eq!(warning(&log, 1), None, "nothing was dropped");
        log.anchor.sequence = 7;
        assert!(
            warning(&log, 1)
                .expect("a warning")
                .contains("flood caused 2 of the newest 3")
        );
        assert_eq!(warning(&log, millis(EXPECTED_RETENTION)), None);
    }
}
