//! Finds the outcome of a transaction whose submission ended without a response, by submitting the same bytes again.
//!
//! Any number of the copies can reach the Raft log, in any order. A transaction is therefore repeated only if at most
//! one copy can take effect. The rejection of a copy alone proves nothing, because an earlier copy may have caused it.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::wire::change::Change as Step;
use bulkhead_proto::wire::precondition::Precondition as Condition;
use bulkhead_proto::wire::{Kind, Outcome, RejectionCode, Transaction};
use bulkhead_raft::state::{ObjectKey, State};
use tokio::time::{Instant, sleep};

/// Delay between submissions, so that a connection that fails at once does not cause a busy loop.
const RESUBMIT_DELAY: Duration = Duration::from_millis(50);

/// Returns whether applying `transaction` a second time changes nothing, whatever was committed in between.
pub(super) fn is_repeatable(transaction: &Transaction) -> bool {
    let versioned = versioned_objects(transaction);
    let is_versioned = |key: Option<ObjectKey>| key.is_some_and(|key| versioned.contains(&key));
    // Transactions are atomic, so one such change protects all others.
    let succeeds_once = |step: &Step| match step {
        Step::Create(_) | Step::DecidePendingJoin(_) => true,
        Step::Replace(new) => is_versioned(new.object.as_ref().and_then(|object| object.key())),
        Step::Delete(reference) => is_versioned(ObjectKey::from_wire(reference)),
        Step::UseJoinToken(_) | Step::TaskObserved(_) | Step::Note(_) => false,
    };
    let is_idempotent = |step: &Step| match step {
        // The ids of these kinds follow from a name, so a new object can have the id of a deleted one.
        Step::Delete(reference) => ![Kind::Stack, Kind::TrustFile].contains(&reference.kind()),
        Step::TaskObserved(_) | Step::Note(_) => true,
        Step::Create(_) | Step::Replace(_) | Step::UseJoinToken(_) | Step::DecidePendingJoin(_) => false,
    };
    let mut steps = transaction
        .changes
        .iter()
        .filter_map(|change| change.change.as_ref());
    steps.clone().any(succeeds_once) || steps.all(is_idempotent)
}

/// Calls `submit` until it yields an outcome. Starts no call after `until`.
pub(super) async fn repeat_until<E, F: Future<Output = Result<Outcome, E>>>(
    until: Instant,
    submit: impl Fn() -> F,
) -> Option<Outcome> {
    while Instant::now() < until {
        if let Ok(outcome) = submit().await {
            return Some(outcome);
        }
        sleep(RESUBMIT_DELAY).await;
    }
    None
}

/// Returns the outcome of `transaction` as a whole, given the outcome of its `last_copy`, or `None` if it remains
/// unknown. `audit_start` is the sequence number that the audit log had before the first submission.
pub(super) fn conclude(
    transaction: &Transaction,
    last_copy: Outcome,
    state: &State,
    audit_start: u64,
) -> Option<Outcome> {
    let Some(rejection) = &last_copy.rejection else {
        return Some(last_copy);
    };
    let audit = state.audit();
    // A request can have several transactions, which differ in their time.
    let applied = audit
        .since(audit_start)
        .find(|record| record.request_id == transaction.request_id && record.at == transaction.at);
    if let Some(record) = applied {
        return Some(Outcome {
            index: record.index,
            rejection: None,
        });
    }
    // The audit log has every change of a user, but omits the routine changes of nodes.
    let is_audited = matches!(transaction.actor.split_once('/'), Some(("user" | "local", _)));
    let is_audit_complete = state.index() >= last_copy.index && audit.anchor().sequence <= audit_start;
    // A copy may still be in transit. An object never returns to an earlier version, so that copy is rejected too.
    let object = rejection.object.as_ref().and_then(ObjectKey::from_wire);
    let is_permanent = rejection.code() == RejectionCode::Stale
        && object.is_some_and(|key| versioned_objects(transaction).contains(&key));
    (is_audited && is_audit_complete && is_permanent).then_some(last_copy)
}

/// Returns the objects for which `transaction` requires a certain version.
fn versioned_objects(transaction: &Transaction) -> BTreeSet<ObjectKey> {
    let conditions = transaction.preconditions.iter();
    conditions
        .filter_map(|condition| match condition.precondition.as_ref()? {
            Condition::VersionIs(expected) => ObjectKey::from_wire(expected.object.as_ref()?),
            Condition::Exists(_) | Condition::Absent(_) | Condition::AuditQuota(_) => None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::ready;

    use bulkhead_proto::SecretId;
    use bulkhead_proto::wire::Secret;
    use bulkhead_raft::state::{create, delete, replace};
    use prost::Message as _;

    use super::*;
    use crate::plan::AtomicChangeSet;
    use crate::testing;

    const ID: [u8; 16] = [1; 16];

    fn secret(id: [u8; 16], name: &str) -> Secret {
        Secret {
            id: id.to_vec(),
            name: name.into(),
            ..Secret::default()
        }
    }

    fn initial_state() -> State {
        testing::state([create(secret(ID, "first"))])
    }

    fn stored(state: &State) -> &Secret {
        state.secret(SecretId::from_bytes(ID)).expect("the secret exists")
    }

    fn transaction(request: u8, step: AtomicChangeSet) -> Transaction {
        Transaction {
            feature_version: 1,
            request_id: vec![request; 16],
            actor: "local/0".into(),
            preconditions: step.preconditions,
            changes: step.changes,
            ..Transaction::default()
        }
    }

    fn unconditional(change: bulkhead_proto::wire::Change) -> AtomicChangeSet {
        AtomicChangeSet {
            changes: vec![change],
            ..AtomicChangeSet::default()
        }
    }

    /// Returns a conditional update of the secret, which differs for each request.
    fn update(request: u8, state: &State) -> Transaction {
        let step = AtomicChangeSet::editing(stored(state), |secret| secret.size = request.into());
        transaction(request, step)
    }

    fn apply(state: &mut State, transaction: &Transaction) -> Outcome {
        let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
        applied.expect("a supported feature version").outcome
    }

    #[test]
    fn transaction_is_repeatable_only_if_its_copy_changes_nothing_after_another_write() {
        let initial = initial_state();
        let old = stored(&initial);
        let new = Secret {
            size: 1,
            ..old.clone()
        };
        for (step, expected) in [
            (unconditional(create(secret([2; 16], "second"))), true),
            (AtomicChangeSet::replacing(old, new.clone()), true),
            (AtomicChangeSet::deleting(old), true),
            (unconditional(delete(old)), true),
            (unconditional(replace(new)), false),
        ] {
            let (mut state, own) = (initial.clone(), transaction(1, step));
            assert_eq!(apply(&mut state, &own).rejection, None);
            if state.secret(SecretId::from_bytes(ID)).is_some() {
                let other = update(2, &state);
                assert_eq!(apply(&mut state, &other).rejection, None);
            }
            let copy = state.apply(state.index() + 1, 1, &own.encode_to_vec());
            let is_harmless = copy.expect("a supported feature version").events.is_empty();
            assert_eq!(
                (is_repeatable(&own), is_harmless),
                (expected, expected),
                "{own:?}"
            );
        }
    }

    #[test]
    fn rejected_copy_of_an_applied_transaction_counts_as_success() {
        let mut state = initial_state();
        let (audit_start, own) = (state.audit().head().sequence, update(1, &state));
        let first = apply(&mut state, &own);
        let other = update(2, &state);
        apply(&mut state, &other);
        let copy = apply(&mut state, &own);
        assert!(copy.rejection.is_some());
        assert_eq!(conclude(&own, copy, &state, audit_start), Some(first));
    }

    #[test]
    fn rejection_is_final_only_if_no_copy_was_or_can_be_applied() {
        let lagging = initial_state();
        let (mut state, audit_start) = (lagging.clone(), lagging.audit().head().sequence);
        let own = update(1, &state);
        apply(&mut state, &update(2, &lagging));
        let lost = apply(&mut state, &own);
        assert!(lost.rejection.is_some());
        assert_eq!(
            conclude(&own, lost.clone(), &state, audit_start),
            Some(lost.clone())
        );
        assert_eq!(conclude(&own, lost.clone(), &lagging, audit_start), None);
        let by_node = Transaction {
            actor: "worker/1".into(),
            ..own
        };
        assert_eq!(conclude(&by_node, lost, &state, audit_start), None);

        // The name can become free before a delayed copy arrives.
        let duplicate = transaction(3, unconditional(create(secret([2; 16], "first"))));
        let taken = apply(&mut state, &duplicate);
        assert!(taken.rejection.is_some());
        assert_eq!(conclude(&duplicate, taken, &state, audit_start), None);
    }

    #[tokio::test(start_paused = true)]
    async fn submission_is_repeated_through_connection_resets_until_the_deadline() {
        for (resets, is_answered) in [(0, true), (60, true), (u32::MAX, false)] {
            let (calls, until) = (Cell::new(0), Instant::now() + Duration::from_secs(10));
            let submit = || {
                let is_reset = calls.replace(calls.get() + 1) < resets;
                ready(if is_reset { Err(()) } else { Ok(Outcome::default()) })
            };
            assert_eq!(repeat_until(until, submit).await.is_some(), is_answered);
            assert!(Instant::now() <= until + RESUBMIT_DELAY * 2);
        }
    }
}
