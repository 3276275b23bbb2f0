//! Forwards the audit log to a file, syslog or OpenTelemetry, as configured with `--send-audit`.
//!
//! The forwarder reads snapshots of this manager's replica and has no queue, so a slow sink delays nothing else. A
//! checkpoint file holds the last record that the sink accepted. Delivery is at least once. If the log has dropped
//! records before they were sent, the sink receives a notice in their place.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::key_file::replace;
use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::blocking;
use bulkhead_platform::error::error_chain;
use bulkhead_platform::external_tls::TrustAnchor;
use bulkhead_platform::log_sink::{
    LogEntry, LogMessage, LogSink, LogSinkClient, LogStream, audit_record_json, format_time,
};
use bulkhead_platform::sync::lock;
use bulkhead_proto::audit::AuditChainHead;
use bulkhead_proto::wire::{AuditForwardingStatus, AuditRecord};
use bulkhead_raft::state::AuditLog;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::member::ActiveManager;
use super::read_text;

/// The file in the data directory that holds the sequence number and hash of the last forwarded audit record.
const CHECKPOINT_FILE: &str = "sent-audit";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_BATCH_RECORDS: usize = 256;
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(500),
    max: Duration::from_secs(30),
};
/// The name under which audit records appear in the log sink: the application name in syslog, and the service
/// name in OpenTelemetry.
const SOURCE_NAME: &str = "bulkhead-audit";

/// The log sink to which the audit log is forwarded.
#[derive(Debug, Clone)]
pub struct AuditSinkConfig {
    pub sink: LogSink,
    /// The CAs that verify the log sink's TLS certificate.
    pub anchor: TrustAnchor,
}

/// An entry that is forwarded to the audit log sink: an audit record, or a notice about missing records.
#[derive(Debug, PartialEq)]
enum AuditEntry {
    Record(Arc<AuditRecord>),
    /// A notice that the audit records `first` to `last` were evicted before they could be forwarded.
    Gap {
        at: i64,
        first: u64,
        last: u64,
    },
    /// A notice that the audit log no longer contains the last forwarded record, so that forwarding starts
    /// over.
    Reset {
        at: i64,
        forwarded: AuditChainHead,
    },
}

impl AuditEntry {
    fn json(&self) -> Value {
        match self {
            Self::Record(record) => audit_record_json(record),
            Self::Gap { at, first, last } => json!({
                "at": format_time(*at), "action": "gap", "first": first, "last": last,
                "detail": format!("records {first} to {last} were dropped before they were forwarded"),
            }),
            Self::Reset { at, forwarded } => json!({
                "at": format_time(*at), "action": "reset", "head": forwarded.to_string(),
                "detail": "the log no longer contains the last forwarded record: the cluster was restored or \
                           replaced, or the log was rewritten",
            }),
        }
    }
}

impl LogEntry for AuditEntry {
    fn to_json(&self, node: &str) -> Value {
        let mut json = self.json();
        json["node"] = node.into();
        json
    }

    fn to_message(&self) -> LogMessage {
        LogMessage {
            at: match self {
                Self::Record(record) => record.at,
                Self::Gap { at, .. } | Self::Reset { at, .. } => *at,
            },
            service: SOURCE_NAME.to_owned(),
            application: SOURCE_NAME.to_owned(),
            instance: String::new(),
            stream: LogStream::Audit,
            text: self.json().to_string().into_bytes(),
        }
    }
}

/// Returns the audit entries that follow the last forwarded record `forwarded`, and the checkpoint to save
/// once the sink has accepted them. `is_fresh` says whether `log` has all committed records. The log of a
/// replica that is still catching up may end before the checkpoint.
fn next_batch(
    log: &AuditLog,
    forwarded: AuditChainHead,
    is_fresh: bool,
    at: i64,
) -> (Vec<AuditEntry>, AuditChainHead) {
    let anchor = log.anchor();
    let mut position = forwarded;
    let mut entries = Vec::new();
    if forwarded.sequence > log.head().sequence && !is_fresh {
        return (entries, position);
    }
    if forwarded.sequence < anchor.sequence {
        entries.push(AuditEntry::Gap {
            at,
            first: forwarded.sequence + 1,
            last: anchor.sequence,
        });
        position = anchor;
    } else if forwarded != anchor
        && Some(forwarded)
            != log
                .since(forwarded.sequence.saturating_sub(1))
                .next()
                .and_then(head_at)
    {
        entries.push(AuditEntry::Reset { at, forwarded });
        position = anchor;
    }
    for record in log.since(position.sequence).take(MAX_BATCH_RECORDS) {
        position = head_at(record).unwrap_or(position);
        entries.push(AuditEntry::Record(record.clone()));
    }
    (entries, position)
}

fn head_at(record: &Arc<AuditRecord>) -> Option<AuditChainHead> {
    let hash = record.hash.as_slice().try_into().ok()?;
    Some(AuditChainHead {
        sequence: record.sequence,
        hash,
    })
}

/// Forwards the audit log until the manager stops.
pub(super) async fn forward(config: AuditSinkConfig, member: Arc<ActiveManager>) {
    let forwarding = Box::pin(forward_forever(config, &member));
    member.stop.run_until_cancelled(forwarding).await;
}

async fn forward_forever(config: AuditSinkConfig, member: &ActiveManager) {
    let mut client = LogSinkClient::new(config.sink, config.anchor);
    let path = member.environment.data.join(CHECKPOINT_FILE);
    let mut forwarded = load_checkpoint(&path);
    let mut backoff = RETRY_BACKOFF.start();
    loop {
        let is_fresh = member.fresh.is_fresh(); // before the snapshot, which is then at least as recent
        let (entries, position) = next_batch(
            member.replica.state().audit(),
            forwarded,
            is_fresh,
            member.now_ms(),
        );
        if entries.is_empty() {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        // Even a rejected batch is repeated, because audit records must not be skipped.
        if let Err(error) = client.send(&member.key_store.name(), &entries).await {
            tracing::warn!(
                error = error_chain(&error),
                forwarded = forwarded.sequence,
                "could not forward the audit log; will retry"
            );
            record_failure(
                &mut lock(&member.audit_forwarding),
                error_chain(&error),
                member.now_ms(),
            );
            sleep(backoff.next_delay()).await;
            continue;
        }
        *lock(&member.audit_forwarding) = AuditForwardingStatus::default();
        if !matches!(entries[0], AuditEntry::Record(_)) {
            tracing::error!(notice = %entries[0].json(), "the forwarded audit log has a gap or starts over");
        }
        (forwarded, backoff) = (position, RETRY_BACKOFF.start());
        let path = path.clone();
        let saved = blocking(move || replace(&path, format!("{position}\n").as_bytes())).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "could not save how far the audit log was forwarded; a restart will repeat records");
        }
    }
}

/// Updates the status that becomes the condition `AuditForwardingFailing`.
fn record_failure(status: &mut AuditForwardingStatus, reason: String, now_ms: i64) {
    if status.failing_since == 0 {
        status.failing_since = now_ms;
    }
    status.reason = reason;
}

/// Loads the position of the last forwarded audit record. Without a usable checkpoint file, forwarding starts
/// at the oldest record.
fn load_checkpoint(path: &Path) -> AuditChainHead {
    let head = read_text(path).ok().and_then(|text| text.trim().parse().ok());
    if head.is_none() && path.exists() {
        tracing::warn!(path = %path.display(), "cannot read how far the audit log was forwarded; forwarding all of it again");
    }
    head.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::limits;
    use bulkhead_proto::wire::{AuditAction, AuditNote, Transaction, change::Change};
    use bulkhead_raft::state::State;
    use prost::Message as _;

    use super::*;

    /// Returns a cluster state to whose audit log `count` records with this detail text were added.
    fn state_with(count: usize, detail: &str) -> State {
        let note = AuditNote {
            action: AuditAction::Deny.into(),
            detail: detail.into(),
            count: 1,
            ..Default::default()
        };
        let mut state = State::default();
        for notes in vec![note; count].chunks(limits::MAX_CHANGES) {
            let transaction = Transaction {
                feature_version: 1,
                changes: notes
                    .iter()
                    .map(|note| Change::Note(note.clone()).into())
                    .collect(),
                ..Default::default()
            };
            let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
            applied.expect("a known feature version");
        }
        state
    }

    /// Describes the next batch to forward: the sequence number of each audit record, and the action of each
    /// notice.
    fn batch(state: &State, forwarded: AuditChainHead, is_fresh: bool) -> Vec<Value> {
        let (entries, _) = next_batch(state.audit(), forwarded, is_fresh, 1);
        let label = |json: Value| json.get("sequence").unwrap_or(&json["action"]).clone();
        entries.iter().map(|entry| label(entry.json())).collect()
    }

    #[test]
    fn audit_forwarding_resumes_from_its_checkpoint_without_gaps_or_duplicates() {
        let state = state_with(MAX_BATCH_RECORDS + 2, "a");
        let (entries, checkpoint) = next_batch(state.audit(), AuditChainHead::default(), true, 1);
        assert_eq!((entries.len(), checkpoint.sequence), (MAX_BATCH_RECORDS, 256));
        assert_eq!(batch(&state, checkpoint, true), [257, 258]);
        assert_eq!(batch(&state, state.audit().head(), true), [0; 0]);
    }

    #[test]
    fn audit_records_evicted_before_they_were_forwarded_are_reported_as_a_gap() {
        let state = state_with(limits::MAX_AUDIT_RECORDS + 5, "a");
        let (entries, _) = next_batch(state.audit(), state_with(2, "a").audit().head(), true, 1);
        assert_eq!(
            entries[0],
            AuditEntry::Gap {
                at: 1,
                first: 3,
                last: 5
            }
        );
        assert_eq!(entries[1].json()["sequence"], 6);
        assert_eq!(batch(&state, state.audit().anchor(), true)[0], 6);
    }

    #[test]
    fn audit_forwarding_restarts_with_a_notice_if_the_log_was_replaced() {
        let state = state_with(2, "a");
        let again = [json!("reset"), json!(1), json!(2)];
        let [rewritten, ahead] = [state_with(2, "b"), state_with(3, "a")].map(|other| other.audit().head());
        assert_eq!(batch(&state, rewritten, true), again);
        assert_eq!(batch(&state, ahead, true), again);
        assert_eq!(
            batch(&state, ahead, false),
            [0; 0],
            "the replica may still catch up"
        );
    }
}
