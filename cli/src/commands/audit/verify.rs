//! `audit --verify`: checks the hash chain from the first retained record, and compares it with each
//! manager's head and with a previously saved head. All verification happens in the CLI; no manager is
//! trusted to do it.

use bulkhead_client::connection::{ApiConnection, Control, ManagerStatusResult};
use bulkhead_proto::audit::AuditChainHead;
use bulkhead_proto::wire::{AuditRecord, ListAuditRequest};
use serde::Serialize;

use crate::app::CliInvocation;
use crate::client::wait::POLL_INTERVAL;
use crate::error::{CliError, Code};
use crate::output::lines;

/// Maximum number of attempts to read the log, which keeps changing while it is read.
const MAX_ATTEMPTS: usize = 5;
/// The label that the CLI prints with most errors from audit log verification, to identify what failed.
pub(super) const ERROR_SUBJECT: &str = "audit log";
/// Maximum size of a file that contains a saved head of the audit log's hash chain.
const MAX_HEAD_FILE_BYTES: u64 = 4 << 10;

/// The audit log records that the managers still store. Older records have been deleted.
#[derive(Debug, Default)]
pub(super) struct AuditLog {
    /// The hash chain's position and hash just before the oldest audit record that is still stored.
    /// Verification of the chain starts from this value.
    pub(super) anchor: AuditChainHead,
    pub(super) records: Vec<AuditRecord>,
}

/// Parses `--head`: a saved head of the audit log's hash chain, or the path of a file that contains one.
pub(super) fn parse_head(value: &str) -> Result<AuditChainHead, String> {
    let from_file = || -> anyhow::Result<AuditChainHead> {
        let size = std::fs::metadata(value)?.len();
        anyhow::ensure!(
            size <= MAX_HEAD_FILE_BYTES,
            "the file is too large to be a saved audit log head"
        );
        Ok(std::fs::read_to_string(value)?.trim().parse()?)
    };
    let head = value.parse().or_else(|_| from_file());
    head.map_err(|error| format!("expected a head such as 42:3f9c… or a file that contains one: {error}"))
}

/// Fetches all audit log records that the managers still store.
pub(super) async fn fetch(connection: &mut ApiConnection) -> Result<AuditLog, CliError> {
    for _ in 0..MAX_ATTEMPTS {
        if let Some(log) = try_fetch(connection).await? {
            return Ok(log);
        }
    }
    let reason = "the oldest audit records were deleted faster than they could be read";
    Err(CliError::new(Code::Busy, ERROR_SUBJECT, reason, "try again"))
}

/// Makes one attempt to fetch the audit log. Returns `None` if the manager deleted old records during the
/// attempt.
async fn try_fetch(connection: &mut ApiConnection) -> Result<Option<AuditLog>, CliError> {
    let mut log = AuditLog::default();
    loop {
        let first = log.records.is_empty();
        let after = log.records.last().map_or(0, |record| record.sequence);
        let request = ListAuditRequest {
            after,
            archived: false,
        };
        let response = connection
            .query(ERROR_SUBJECT, request, Control::list_audit)
            .await?;
        let head = response.head.as_ref().and_then(AuditChainHead::from_wire);
        let anchor = response.anchor.as_ref().and_then(AuditChainHead::from_wire);
        let (Some(head), Some(anchor)) = (head, anchor) else {
            return Err(integrity_error(
                ERROR_SUBJECT,
                "the manager's response does not include the head of the audit log",
            ));
        };
        if first {
            log.anchor = anchor;
        } else if anchor.sequence > after {
            return Ok(None);
        }
        if response.records.is_empty()
            || response.records.last().map(|record| record.sequence) >= Some(head.sequence)
        {
            log.records.extend(response.records);
            return Ok(Some(log));
        }
        // Require progress, so that a manager that repeats the same page cannot hang the command.
        if response.records.first().map(|record| record.sequence) <= Some(after) {
            return Err(integrity_error(
                ERROR_SUBJECT,
                "the manager sent audit records that were not requested",
            ));
        }
        log.records.extend(response.records);
    }
}

/// The head of the audit log's hash chain, as one manager reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ManagerAuditLogHead {
    who: String,
    /// The head of the manager's audit hash chain, or the reason why the manager reported none.
    head: Result<AuditChainHead, String>,
}

/// The result of comparing the head of a manager's audit hash chain with the audit log that the CLI has read.
#[derive(Debug, Clone, PartialEq, Eq)]
enum AuditLogComparisonResult {
    /// The head of the manager's audit hash chain is consistent with the audit log. It matches a stored
    /// record, or the position just before the oldest stored record.
    Agrees(u64),
    /// The manager's chain head is newer than the audit log that was read, so the log must be read again.
    Ahead,
    /// The manager's chain head is older than the retained audit records.
    Behind(u64),
    Unavailable(String),
}

/// The result of successfully verifying the audit log's hash chain.
#[derive(Debug, PartialEq, Eq)]
struct VerifiedAuditChain {
    anchor: AuditChainHead,
    head: AuditChainHead,
    managers: Vec<(String, AuditLogComparisonResult)>,
    earlier: Option<AuditChainHead>,
}

impl VerifiedAuditChain {
    fn needs_retry(&self) -> bool {
        self.managers
            .iter()
            .any(|(_, comparison)| *comparison == AuditLogComparisonResult::Ahead)
    }
}

pub(super) async fn run(
    connection: &mut ApiConnection,
    earlier: Option<AuditChainHead>,
    app: &mut CliInvocation<'_>,
) -> Result<(), CliError> {
    let mut round = 0;
    let verdict = loop {
        // Get the heads first, so that the log that is read afterwards includes them, whichever manager sends
        // it.
        let heads: Vec<ManagerAuditLogHead> = connection
            .each_status()
            .await?
            .into_iter()
            .map(reported_head)
            .collect();
        let log = fetch(connection).await?;
        let verdict = verify_chain(&log, &heads, earlier)?;
        round += 1;
        if !verdict.needs_retry() || round == MAX_ATTEMPTS {
            super::retention::warn_if_short(&log, app);
            break verdict;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let human = if app.global.quiet {
        format!("{}\n", verdict.head)
    } else {
        format_text(&verdict)
    };
    app.show(|| human, || json(&verdict))
}

fn reported_head(ManagerStatusResult { who, status }: ManagerStatusResult) -> ManagerAuditLogHead {
    let head = status.and_then(|status| {
        let head = status.audit.as_ref().and_then(AuditChainHead::from_wire);
        head.ok_or_else(|| "the manager runs an older version that reports no audit log head".to_owned())
    });
    ManagerAuditLogHead { who, head }
}

/// Verifies the audit log's hash chain. Checks the chain head that each manager reports, and any head that the user
/// saved earlier, against that chain.
fn verify_chain(
    log: &AuditLog,
    reported: &[ManagerAuditLogHead],
    earlier: Option<AuditChainHead>,
) -> Result<VerifiedAuditChain, CliError> {
    let mut head = log.anchor;
    for record in &log.records {
        head.verify_next(record)
            .map_err(|error| integrity_error(ERROR_SUBJECT, error.to_string()))?;
    }
    let hash_at = |sequence: u64| -> Option<[u8; 32]> {
        if sequence == log.anchor.sequence {
            return Some(log.anchor.hash);
        }
        let index = usize::try_from(sequence.checked_sub(log.anchor.sequence + 1)?).ok()?;
        log.records.get(index)?.hash.as_slice().try_into().ok()
    };
    let mut managers = Vec::new();
    for ManagerAuditLogHead { who, head: theirs } in reported {
        let comparison = match theirs {
            Err(reason) => AuditLogComparisonResult::Unavailable(reason.clone()),
            Ok(theirs) if theirs.sequence > head.sequence => AuditLogComparisonResult::Ahead,
            Ok(theirs) if theirs.sequence < log.anchor.sequence => {
                AuditLogComparisonResult::Behind(theirs.sequence)
            }
            Ok(theirs) if hash_at(theirs.sequence) == Some(theirs.hash) => {
                AuditLogComparisonResult::Agrees(theirs.sequence)
            }
            Ok(AuditChainHead { sequence, .. }) => {
                let reason = format!(
                    "audit record {sequence} on {who} differs from the same record on the manager that \
                     served the log"
                );
                return Err(integrity_error(who, reason));
            }
        };
        managers.push((who.clone(), comparison));
    }
    if let Some(earlier) = earlier {
        check_saved_head(&log.anchor, &head, earlier, hash_at(earlier.sequence))?;
    }
    Ok(VerifiedAuditChain {
        anchor: log.anchor,
        head,
        managers,
        earlier,
    })
}

/// Checks that a chain head that the user saved earlier is part of this audit log's hash chain.
fn check_saved_head(
    anchor: &AuditChainHead,
    head: &AuditChainHead,
    earlier: AuditChainHead,
    hash: Option<[u8; 32]>,
) -> Result<(), CliError> {
    let kept = earlier.sequence;
    let first = anchor.sequence + 1;
    let last = head.sequence;
    if kept < anchor.sequence {
        let reason = format!(
            "the saved head refers to audit record {kept}, but the oldest record that the managers still \
             store is {first}"
        );
        let help = "verify against a newer head; save one with 'bulkhead audit --verify -q' more often than old \
         records are deleted";
        return Err(CliError::new(Code::Compacted, "--head", reason, help));
    }
    if kept > last {
        let reason =
            format!("the audit log ends at record {last}, but the saved head refers to record {kept}");
        return Err(integrity_error("--head", reason));
    }
    if hash != Some(earlier.hash) {
        let reason = format!("audit record {kept}, or one before it, has been altered");
        return Err(integrity_error("--head", reason));
    }
    Ok(())
}

pub(super) fn integrity_error(subject: &str, reason: impl Into<String>) -> CliError {
    let help = "preserve the managers' data, and compare the output of 'bulkhead --context NAME audit --format \
     jsonl' for each; see docs/reference/audit.md";
    CliError::new(Code::AuditBroken, subject, reason, help)
}

fn format_text(verdict: &VerifiedAuditChain) -> String {
    let (first, last) = (verdict.anchor.sequence + 1, verdict.head.sequence);
    let mut out = vec![match last + 1 - first {
        0 => "verified      the log is empty".to_owned(),
        count => {
            format!("verified      {count} records, {first} to {last}; the hash chain is intact")
        }
    }];
    for (who, comparison) in &verdict.managers {
        let comparison = match comparison {
            AuditLogComparisonResult::Agrees(sequence) => format!("matches up to record {sequence}"),
            AuditLogComparisonResult::Ahead => {
                "is ahead of the records that were read; not compared".to_owned()
            }
            AuditLogComparisonResult::Behind(sequence) => {
                format!("is at {sequence}, before the retained records; not compared")
            }
            AuditLogComparisonResult::Unavailable(why) => format!("not compared: {why}"),
        };
        out.push(format!("manager       {who} {comparison}"));
    }
    if let Some(AuditChainHead { sequence, .. }) = verdict.earlier {
        out.push(format!(
            "saved head    nothing up to record {sequence} was rewritten"
        ));
    }
    out.push(format!("head          {}", verdict.head));
    lines(&out)
}

/// The result of a successful verification.
#[derive(Serialize)]
struct VerifiedChainJson<'a> {
    /// The sequence number of the oldest retained record.
    first: u64,
    last: u64,
    /// The head before the oldest retained record, as `SEQUENCE:HASH`.
    anchor: String,
    head: String,
    managers: Vec<ManagerComparisonJson<'a>>,
    /// The value of `--head`.
    saved_head: Option<String>,
}

/// The comparison of one manager's head with the verified records.
#[derive(Serialize)]
struct ManagerComparisonJson<'a> {
    manager: &'a str,
    matches: bool,
    sequence: Option<u64>,
    /// Why the head could not be compared.
    skip_reason: Option<&'a str>,
}

fn json(verdict: &VerifiedAuditChain) -> VerifiedChainJson<'_> {
    let managers = verdict.managers.iter().map(|(who, comparison)| {
        let (agrees, sequence, why) = match comparison {
            AuditLogComparisonResult::Agrees(sequence) => (true, Some(*sequence), None),
            AuditLogComparisonResult::Ahead => (false, None, Some("ahead of the records that were read")),
            AuditLogComparisonResult::Behind(sequence) => {
                (false, Some(*sequence), Some("before the retained records"))
            }
            AuditLogComparisonResult::Unavailable(why) => (false, None, Some(why.as_str())),
        };
        ManagerComparisonJson {
            manager: who,
            matches: agrees,
            sequence,
            skip_reason: why,
        }
    });
    VerifiedChainJson {
        first: verdict.anchor.sequence + 1,
        last: verdict.head.sequence,
        anchor: verdict.anchor.to_string(),
        head: verdict.head.to_string(),
        managers: managers.collect(),
        saved_head: verdict.earlier.map(|head| head.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an audit log in which `length` records were written and only the last `kept` are still stored.
    /// Also returns the head of the hash chain after each record.
    fn log(length: u64, kept: usize) -> (AuditLog, Vec<AuditChainHead>) {
        let (mut head, mut heads, mut records) = (
            AuditChainHead::default(),
            vec![AuditChainHead::default()],
            Vec::new(),
        );
        for n in 0..length {
            let record = AuditRecord {
                index: n,
                detail: format!("record {n}"),
                ..Default::default()
            };
            records.push(head.append(record));
            heads.push(head);
        }
        let gone = records.len() - kept;
        let log = AuditLog {
            anchor: heads[gone],
            records: records.split_off(gone),
        };
        (log, heads)
    }

    fn manager(head: AuditChainHead) -> ManagerAuditLogHead {
        ManagerAuditLogHead {
            who: "manager-1".into(),
            head: Ok(head),
        }
    }

    fn code(
        log: &AuditLog,
        reported: &[ManagerAuditLogHead],
        earlier: Option<AuditChainHead>,
    ) -> Result<(), Code> {
        verify_chain(log, reported, earlier)
            .map(|_| ())
            .map_err(|error| error.code())
    }

    #[test]
    fn intact_audit_log_passes_verification() {
        let (whole, heads) = log(6, 4);
        let verdict = verify_chain(&whole, &[manager(heads[5])], Some(heads[3])).expect("the log verifies");
        assert_eq!((verdict.anchor, verdict.head), (heads[2], heads[6]));
        assert_eq!(
            verdict.managers,
            [("manager-1".to_owned(), AuditLogComparisonResult::Agrees(5))]
        );
        let text = format_text(&verdict);
        assert!(
            text.contains("4 records, 3 to 6") && text.contains("nothing up to record 3"),
            "{text}"
        );
        let nothing = verify_chain(&AuditLog::default(), &[manager(AuditChainHead::default())], None)
            .expect("the log verifies");
        assert!(format_text(&nothing).contains("the log is empty"));
        // This head is the anchor, just before the retained records, and can still be verified.
        assert_eq!(code(&whole, &[manager(heads[2])], Some(heads[2])), Ok(()));
    }

    #[test]
    fn rewritten_audit_record_is_detected() {
        for at in 0..4 {
            let (mut log, heads) = log(6, 4);
            log.records[at].detail.push('.');
            assert_eq!(code(&log, &[], None), Err(Code::AuditBroken), "{at}");
            // If all hashes are recomputed, a manager's head or a saved head still detects the change.
            let (whole, _) = self::log(6, 4);
            let mut head = whole.anchor;
            log.records = log
                .records
                .into_iter()
                .map(|record| head.append(record))
                .collect();
            assert_eq!(code(&log, &[], None), Ok(()), "{at}");
            assert_eq!(
                code(&log, &[manager(heads[6])], None),
                Err(Code::AuditBroken),
                "{at}"
            );
            assert_eq!(code(&log, &[], Some(heads[6])), Err(Code::AuditBroken), "{at}");
        }
    }

    #[test]
    fn truncated_audit_log_is_detected() {
        let (mut log, heads) = log(6, 6);
        log.records.truncate(4);
        assert_eq!(code(&log, &[], Some(heads[5])), Err(Code::AuditBroken));
        let verdict =
            verify_chain(&log, &[manager(heads[5])], None).expect("a short log may only be lagging");
        assert!(verdict.needs_retry());
    }

    #[test]
    fn audit_verify_reports_managers_whose_log_it_could_not_compare() {
        let (log, heads) = log(6, 2);
        let silent = ManagerAuditLogHead {
            who: "manager-2".into(),
            head: Err("no response".into()),
        };
        let verdict = verify_chain(&log, &[manager(heads[1]), silent], None).expect("the log verifies");
        let text = format_text(&verdict);
        assert!(
            text.contains("is at 1, before the retained records")
                && text.contains("not compared: no response"),
            "{text}"
        );
        assert_eq!(code(&log, &[], Some(heads[3])), Err(Code::Compacted));
    }

    #[test]
    fn expected_audit_log_hash_is_parsed_from_an_argument_or_a_file() {
        let (_, heads) = log(2, 2);
        let text = heads[2].to_string();
        assert_eq!(parse_head(&text), Ok(heads[2]));
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, format!("{text}\n")).expect("the path is writable");
        let path = file.path().to_str().expect("UTF-8");
        assert_eq!(parse_head(path), Ok(heads[2]));
        std::fs::write(&file, "nothing of the kind").expect("the path is writable");
        assert!(parse_head(path).is_err() && parse_head("/nowhere").is_err());
    }
}
