//! Writes denied requests to the audit log. A denial changes no object, so `apply` cannot see it: it is
//! buffered here briefly and committed separately. The denied client does not wait for that.
//!
//! Unauthenticated clients can cause these records, so they must not be able to evict other records from the
//! log. Identical denials are aggregated into one record, and writes are rate limited; denials over the limit
//! are counted until it allows another record. Unauthenticated and authenticated clients have separate tables
//! and limits, so that an external flood cannot hide a denied request from a node.

use std::collections::VecDeque;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::rate_limit::{RateLimit, TokenBucket};
use bulkhead_platform::sync::lock;
use bulkhead_proto::CallerClass;
use bulkhead_proto::wire::{AuditAction, AuditNote, Change, change::Change as Step};
use tokio_util::sync::CancellationToken;

use crate::ca::clone_detection::{ClonedNodeReport, ClonedNodeReportQueue};
use crate::context::ManagerContext;
use crate::metrics::CallerCounters;
use crate::ticker::Ticker;

/// Interval at which buffered denials of requests are written to the audit log. Identical denials within an
/// interval share one record, so a shorter interval would produce more records.
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
/// Time after a denied request is written to the audit log during which identical denials are only counted.
/// This is needed because a removed node retries every second.
const SUPPRESSION_PERIOD: Duration = Duration::from_secs(600);
/// Maximum number of distinct denied requests that are buffered for each class of clients (authenticated or
/// unauthenticated). Further denials share one counter.
const MAX_DISTINCT_NOTES: usize = 64;
/// Maximum number of distinct denied requests that are buffered for one authenticated client. Without this
/// limit, one client could fill the buffer, and the denials of other clients would be counted without their
/// names.
const MAX_DISTINCT_NOTES_PER_ACTOR: usize = 8;
/// Rate limit on the denials that one manager writes to the audit log. Authenticated and unauthenticated
/// clients are limited separately, to 288 records a day each. Unauthenticated clients that attack three
/// managers therefore need more than a week to fill the audit log.
const RATE_LIMIT: RateLimit = RateLimit::events(32, REFILL_INTERVAL);
const REFILL_INTERVAL: Duration = Duration::from_secs(300);
/// The actor recorded for unauthenticated clients.
const ANONYMOUS_ACTOR: &str = "anonymous";
/// The actor recorded for a summary of several authenticated clients.
const MULTIPLE_ACTORS: &str = "several";

/// A group of identical denials that is written as one audit record.
#[derive(Debug)]
struct AggregatedDenialRecord {
    /// The audit event to write. Its count is the number of denials that have not been written yet.
    note: AuditNote,
    /// The earliest time at which this group of denials may be written to the audit log.
    due: Duration,
}

impl AggregatedDenialRecord {
    fn new(note: AuditNote) -> Self {
        let due = Duration::ZERO;
        Self { note, due }
    }

    fn is_like(&self, note: &AuditNote) -> bool {
        let own = &self.note;
        (own.action, &own.actor, &own.address, &own.detail)
            == (note.action, &note.actor, &note.address, &note.detail)
    }

    fn is_due(&self, now: Duration) -> bool {
        self.note.count > 0 && self.due <= now
    }

    fn take(&mut self, now: Duration) -> AuditNote {
        let note = self.note.clone();
        self.note.count = 0;
        self.due = now + SUPPRESSION_PERIOD;
        note
    }
}

/// The audit notes (events that change no object) that have not been written to the audit log yet.
#[derive(Debug)]
struct PendingAuditEvents {
    anonymous: AuditEventTable,
    authenticated: AuditEventTable,
}

impl Default for PendingAuditEvents {
    fn default() -> Self {
        Self {
            anonymous: AuditEventTable::new(ANONYMOUS_ACTOR),
            authenticated: AuditEventTable::new(MULTIPLE_ACTORS),
        }
    }
}

impl PendingAuditEvents {
    fn add(&mut self, note: AuditNote) {
        match (note.action(), note.actor.as_str()) {
            // Happens once per process, so it skips the queue and is never folded into the overflow counter.
            (AuditAction::Unlock, _) => self
                .authenticated
                .kinds
                .push_front(AggregatedDenialRecord::new(note)),
            (_, ANONYMOUS_ACTOR) => self.anonymous.add(note),
            (_, _) => self.authenticated.add(note),
        }
    }

    /// Removes and returns the buffered audit events that are due and within the rate limits.
    fn take(&mut self, now: Duration) -> Vec<AuditNote> {
        let mut notes = self.authenticated.take(now);
        notes.append(&mut self.anonymous.take(now));
        notes
    }
}

/// The unwritten audit events of one class of clients: either unauthenticated or authenticated.
#[derive(Debug)]
struct AuditEventTable {
    /// The groups of identical audit events, ordered so that the group that has waited longest is first.
    kinds: VecDeque<AggregatedDenialRecord>,
    /// The shared counter for denied requests that arrive after the buffer of distinct denials is full.
    overflow: AggregatedDenialRecord,
    budget: TokenBucket,
}

impl AuditEventTable {
    fn new(overflow_actor: &str) -> Self {
        let others = AuditNote {
            action: AuditAction::Deny.into(),
            actor: overflow_actor.into(),
            detail: "further clients or reasons, too many to record individually".into(),
            ..Default::default()
        };
        Self {
            kinds: VecDeque::new(),
            overflow: AggregatedDenialRecord::new(others),
            budget: TokenBucket::new(RATE_LIMIT),
        }
    }

    fn add(&mut self, mut note: AuditNote) {
        let own = self.kinds.iter().filter(|kind| kind.note.actor == note.actor);
        let is_known = own.clone().any(|kind| kind.is_like(&note));
        if note.actor != ANONYMOUS_ACTOR && !is_known && own.count() >= MAX_DISTINCT_NOTES_PER_ACTOR {
            note.address.clear();
            note.detail = "further requests, too many to record individually".into();
        }
        let is_full = self.kinds.len() >= MAX_DISTINCT_NOTES;
        match self.kinds.iter_mut().find(|kind| kind.is_like(&note)) {
            Some(kind) => kind.note.count += 1,
            None if is_full => self.overflow.note.count += 1,
            None => self.kinds.push_back(AggregatedDenialRecord::new(note)),
        }
    }

    /// Removes and returns the buffered audit events that are due and within the rate limit, longest waiting first.
    fn take(&mut self, now: Duration) -> Vec<AuditNote> {
        self.kinds.retain(|kind| kind.note.count > 0 || now < kind.due);
        let mut notes = Vec::new();
        while self.budget.allows(now) {
            let Some(note) = self.next(now) else { break };
            self.budget.spend(1, now);
            notes.push(note);
        }
        notes
    }

    fn next(&mut self, now: Duration) -> Option<AuditNote> {
        let Some(at) = self.kinds.iter().position(|kind| kind.is_due(now)) else {
            return self.overflow.is_due(now).then(|| self.overflow.take(now));
        };
        let mut kind = self.kinds.remove(at)?;
        let note = kind.take(now);
        self.kinds.push_back(kind);
        Some(note)
    }
}

/// A buffer for audit events that change no object, such as denied requests. Clones share the buffer. The
/// background tasks `commit` and `controllers::clone_alarms::watch` must be running to process it.
#[derive(Debug, Clone, Default)]
pub struct AuditBuffer {
    pending: Arc<Mutex<PendingAuditEvents>>,
    pub(crate) clones: ClonedNodeReportQueue,
    /// The number of denials, before they are aggregated and rate limited.
    pub(crate) denials: CallerCounters,
}

impl AuditBuffer {
    /// Records a denied request. `what` must not contain text chosen by the client, so that identical denials
    /// are aggregated.
    pub(crate) fn record_denial(&self, actor: &str, from: Option<IpAddr>, what: impl fmt::Display) {
        let is_class = |class: &CallerClass| actor.split('/').next() == Some(&class.to_string());
        let class = CallerClass::ALL.into_iter().find(is_class);
        self.denials.increment(class.unwrap_or(CallerClass::Anonymous));
        self.note(AuditAction::Deny, actor, from, what.to_string());
    }

    /// Records a read that was allowed although its audit record could not be committed first.
    pub(crate) fn record_read(&self, actor: &str, from: Option<IpAddr>, what: &'static str) {
        self.note(AuditAction::Read, actor, from, what.to_owned());
    }

    /// Records that a provider has replaced the join token of an instance that it had claimed before.
    pub(crate) fn record_repeated_claim(&self, actor: &str, from: Option<IpAddr>) {
        self.note(
            AuditAction::Change,
            actor,
            from,
            "claimed an instance again".to_owned(),
        );
    }

    /// Records that this manager was unlocked with the unlock key.
    pub(crate) fn record_unlock(&self, actor: &str, generation: u32) {
        let what = format!("with unlock key {generation}");
        self.note(AuditAction::Unlock, actor, None, what);
    }

    /// Reports that a node may have been cloned, because a client used a key that the node has already
    /// replaced, or an outdated disk. Unlike other audit events, this report is also stored in the node object.
    pub(crate) fn report_clone(&self, report: ClonedNodeReport) {
        self.clones.raise(report);
    }

    fn note(&self, action: AuditAction, actor: &str, from: Option<IpAddr>, detail: String) {
        self.lock().add(AuditNote {
            action: action.into(),
            actor: actor.to_owned(),
            address: from.map_or_else(String::new, |ip| ip.to_string()),
            detail,
            count: 1,
            object: None,
        });
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, PendingAuditEvents> {
        lock(&self.pending)
    }
}

/// Writes the buffered audit events to the audit log until `stop` is cancelled. Events that are buffered just
/// before a crash are lost.
pub(crate) async fn commit(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(FLUSH_INTERVAL, &context.replica, &stop);
    while ticker.next().await {
        // Without a quorum, the events stay in the buffer, because they could not be committed.
        if !context.fresh.is_fresh() {
            continue;
        }
        let notes = context.notes.lock().take(context.clock.monotonic());
        let changes: Vec<Change> = notes.into_iter().map(|note| Step::Note(note).into()).collect();
        if changes.is_empty() {
            continue;
        }
        // Retries are safe: `apply` skips the notes of a request that it has already recorded.
        let committed = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            committed = context.proposer.propose_own_with_retry(changes) => committed,
        };
        match committed.map(|outcome| outcome.rejection) {
            Ok(None) => {}
            Ok(Some(rejection)) => tracing::error!(
                detail = rejection.detail,
                "the state machine rejected an audit log entry"
            ),
            Err(error) => tracing::error!(%error, "failed to commit audit log entries"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denial(actor: &str, address: impl ToString, detail: &str) -> AuditNote {
        AuditNote {
            action: AuditAction::Deny.into(),
            actor: actor.into(),
            address: address.to_string(),
            detail: detail.into(),
            count: 1,
            object: None,
        }
    }

    fn pending(denials: &[(u32, &str)]) -> PendingAuditEvents {
        let mut pending = PendingAuditEvents::default();
        for (address, detail) in denials {
            pending.add(denial(ANONYMOUS_ACTOR, address, detail));
        }
        pending
    }

    fn taken(pending: &mut PendingAuditEvents, now: Duration) -> Vec<(String, u64)> {
        let notes = pending.take(now).into_iter();
        notes
            .map(|note| {
                (
                    format!("{} {}", note.address, note.detail).trim().to_owned(),
                    note.count,
                )
            })
            .collect()
    }

    #[test]
    fn identical_denied_requests_are_aggregated_in_the_audit_log_without_double_counting() {
        let mut pending = pending(&[(1, "join"), (1, "join"), (2, "join"), (1, "call"), (1, "join")]);
        let expected = |all: &[(&str, u64)]| -> Vec<(String, u64)> {
            all.iter()
                .map(|(what, count)| ((*what).to_owned(), *count))
                .collect()
        };
        let first = taken(&mut pending, Duration::ZERO);
        assert_eq!(first, expected(&[("1 join", 3), ("2 join", 1), ("1 call", 1)]));
        // Ongoing denials are counted, and written once per suppression period.
        let again = || denial(ANONYMOUS_ACTOR, 1, "join");
        pending.add(again());
        pending.add(again());
        assert_eq!(
            taken(&mut pending, SUPPRESSION_PERIOD - Duration::from_secs(1)),
            []
        );
        pending.add(again());
        assert_eq!(
            taken(&mut pending, SUPPRESSION_PERIOD),
            expected(&[("1 join", 3)])
        );
        assert_eq!(taken(&mut pending, 3 * SUPPRESSION_PERIOD), []);
        assert_eq!(pending.anonymous.kinds.len(), 0, "idle entries are removed");
    }

    #[test]
    fn flood_of_denied_requests_is_rate_limited_in_audit_log_but_fully_counted() {
        let mut pending = pending(&[]);
        let (mut refused, mut written, mut counted) = (0, 0, 0);
        let hours = 4;
        for second in 0..hours * 3_600_u64 {
            // From a new address each time.
            for n in 0..10 {
                pending.add(denial(ANONYMOUS_ACTOR, format!("{second}.{n}"), "join"));
                refused += 1;
            }
            let notes = pending.take(Duration::from_secs(second));
            written += notes.len();
            counted += notes.iter().map(|note| note.count).sum::<u64>();
            assert!(pending.anonymous.kinds.len() <= MAX_DISTINCT_NOTES);
        }
        assert!(written <= 32 + 4 * 12, "{written} records");
        let waiting = &pending.anonymous;
        let waiting =
            waiting.kinds.iter().map(|kind| kind.note.count).sum::<u64>() + waiting.overflow.note.count;
        assert_eq!(counted + waiting, refused);
        assert!(counted > 0);
    }

    #[test]
    fn denied_authenticated_request_is_audited_despite_flood_of_anonymous_requests() {
        let mut pending = pending(&[]);
        for n in 0..10 * MAX_DISTINCT_NOTES {
            pending.add(denial(ANONYMOUS_ACTOR, n, "join"));
        }
        assert_eq!(
            pending.take(Duration::ZERO).len(),
            32,
            "the burst for anonymous clients"
        );
        for n in 0..10 * MAX_DISTINCT_NOTES {
            pending.add(denial(ANONYMOUS_ACTOR, n, "join"));
        }
        pending.add(denial("worker/x", "10.0.0.2", "rpc: denied"));
        let notes = pending.take(Duration::ZERO);
        let recorded: Vec<_> = notes
            .iter()
            .map(|note| (note.actor.as_str(), note.detail.as_str()))
            .collect();
        assert_eq!(recorded, [("worker/x", "rpc: denied")]);
    }

    #[test]
    fn flood_of_denied_requests_from_one_user_does_not_hide_the_denial_of_another() {
        let mut pending = pending(&[]);
        for n in 0..2 * MAX_DISTINCT_NOTES {
            pending.add(denial("user/flood", n, "rpc: denied"));
        }
        pending.add(denial("user/other", "", "rpc: denied"));
        let notes = pending.take(Duration::ZERO);
        assert_eq!(notes.len(), MAX_DISTINCT_NOTES_PER_ACTOR + 2);
        assert!(notes.iter().any(|note| note.actor == "user/other"));
    }

    #[test]
    fn manager_unlock_is_audited_even_if_denied_requests_have_filled_the_audit_buffer() {
        let mut pending = pending(&[]);
        for n in 0..2 * MAX_DISTINCT_NOTES {
            pending.add(denial(&format!("worker/{n}"), "", "rpc: denied"));
        }
        pending.add(AuditNote {
            action: AuditAction::Unlock.into(),
            ..denial("user/x", "", "with unlock key 2")
        });
        let mut notes = pending.take(Duration::ZERO);
        assert_eq!(
            (notes[0].action(), notes[0].actor.as_str()),
            (AuditAction::Unlock, "user/x")
        );
        for n in 1..100 {
            notes.extend(pending.take(REFILL_INTERVAL * n));
        }
        let unlocks = notes.iter().filter(|note| note.action() == AuditAction::Unlock);
        assert_eq!(unlocks.count(), 1);
        let others = notes
            .iter()
            .find(|note| note.actor == MULTIPLE_ACTORS)
            .map(|note| note.count);
        assert_eq!(others, Some(u64::try_from(MAX_DISTINCT_NOTES).expect("few")));
    }
}
