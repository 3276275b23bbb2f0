//! Writes refusals to the audit log. A refusal changes no object, so `apply` cannot see it: it is noted here, gathered for a
//! moment, and committed separately. The caller that was refused does not wait for that.
//!
//! Strangers cause these records, so they must not be able to push the others out of the log: alike ones are counted in
//! one, and there is a budget. What is over it is counted until there is budget again. Strangers and known callers have
//! tables and budgets of their own: a flood from outside must not hide what a node inside was refused.

use std::collections::VecDeque;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bulkhead_proto::wire::{AuditAction, AuditNote, Change, change::Change as Step};
use tokio_util::sync::CancellationToken;

use crate::ca::Limiter;
use crate::ca::clone::{Alarms, Shown};
use crate::context::Context;
use crate::looks::Looks;

/// Refusals are gathered for so long. Halving it writes twice as many records of one attack before the budget is spent.
const GATHER: Duration = Duration::from_secs(2);
/// After a record of one kind the next ones are counted for so long: a node that was cut off asks again each second.
const QUIET: Duration = Duration::from_secs(600);
/// Kinds of refusals of strangers, and of known callers, that are gathered apart. More are counted together.
const KINDS: usize = 64;
/// Records of strangers, and of known callers, that one manager writes at once, and then one each so often: at most 288 a
/// day, so that strangers that attack three managers take more than a week to fill the log.
const BUDGET: (u32, Duration) = (32, Duration::from_secs(300));
/// Who is named where nobody proved who it is.
const STRANGER: &str = "anonymous";
/// Who is named for several known callers.
const SEVERAL: &str = "several";

/// Refusals that are alike but for their number: they are one record.
#[derive(Debug)]
struct Kind {
    /// It counts those that are not in the log yet.
    note: AuditNote,
    /// From when on they may be written.
    due: Duration,
}

impl Kind {
    fn new(note: AuditNote) -> Self {
        let due = Duration::ZERO;
        Self { note, due }
    }

    fn is_like(&self, note: &AuditNote) -> bool {
        let own = &self.note;
        (own.action, &own.actor, &own.address, &own.detail)
            == (note.action, &note.actor, &note.address, &note.detail)
    }

    fn is_waiting(&self, now: Duration) -> bool {
        self.note.count > 0 && self.due <= now
    }

    fn take(&mut self, now: Duration) -> AuditNote {
        let note = self.note.clone();
        self.note.count = 0;
        self.due = now + QUIET;
        note
    }
}

/// What was noted and is not in the log yet.
#[derive(Debug)]
struct Gathered {
    strangers: Table,
    known: Table,
}

impl Default for Gathered {
    fn default() -> Self {
        Self {
            strangers: Table::new(STRANGER),
            known: Table::new(SEVERAL),
        }
    }
}

impl Gathered {
    fn add(&mut self, note: AuditNote) {
        match (note.action(), note.actor.as_str()) {
            // Once in the life of a program: it neither waits for others nor is only counted with them.
            (AuditAction::Unlock, _) => self.known.kinds.push_front(Kind::new(note)),
            (_, STRANGER) => self.strangers.add(note),
            (_, _) => self.known.add(note),
        }
    }

    /// What is due and within the budgets.
    fn take(&mut self, now: Duration) -> Vec<AuditNote> {
        let mut notes = self.known.take(now);
        notes.append(&mut self.strangers.take(now));
        notes
    }
}

/// What was noted of strangers, or of known callers.
#[derive(Debug)]
struct Table {
    /// Who waits longest comes first.
    kinds: VecDeque<Kind>,
    /// Of further kinds.
    others: Kind,
    budget: Limiter<()>,
}

impl Table {
    fn new(others_are: &str) -> Self {
        let others = AuditNote {
            action: AuditAction::Refuse.into(),
            actor: others_are.into(),
            detail: "further callers or reasons, too many to tell apart".into(),
            ..Default::default()
        };
        Self {
            kinds: VecDeque::new(),
            others: Kind::new(others),
            budget: Limiter::new(BUDGET.0, BUDGET.1),
        }
    }

    fn add(&mut self, note: AuditNote) {
        let is_full = self.kinds.len() >= KINDS;
        match self.kinds.iter_mut().find(|kind| kind.is_like(&note)) {
            Some(kind) => kind.note.count += 1,
            None if is_full => self.others.note.count += 1,
            None => self.kinds.push_back(Kind::new(note)),
        }
    }

    /// What is due and within the budget, the longest waiting first.
    fn take(&mut self, now: Duration) -> Vec<AuditNote> {
        self.kinds.retain(|kind| kind.note.count > 0 || now < kind.due);
        let mut notes = Vec::new();
        while self.budget.allows((), now) {
            let Some(note) = self.next(now) else { break };
            self.budget.spend((), now);
            notes.push(note);
        }
        notes
    }

    fn next(&mut self, now: Duration) -> Option<AuditNote> {
        let Some(at) = self.kinds.iter().position(|kind| kind.is_waiting(now)) else {
            return self.others.is_waiting(now).then(|| self.others.take(now));
        };
        let mut kind = self.kinds.remove(at)?;
        let note = kind.take(now);
        self.kinds.push_back(kind);
        Some(note)
    }
}

/// Where refusals are noted. Clones note in the same place; [`commit`] must run, and [`clone::watch`](crate::ca::clone::watch).
#[derive(Debug, Clone, Default)]
pub struct Notes {
    gathered: Arc<Mutex<Gathered>>,
    pub(crate) clones: Alarms,
}

impl Notes {
    /// Notes that somebody was refused. `what` and why is said in words that the caller did not choose, so that alike
    /// refusals are alike here.
    pub(crate) fn refused(&self, actor: &str, from: Option<IpAddr>, what: impl fmt::Display) {
        self.note(AuditAction::Refuse, actor, from, what.to_string());
    }

    /// Notes that this manager waited for its unlock key, and was given it.
    pub(crate) fn unlocked(&self, actor: &str, generation: u32) {
        let what = format!("with unlock key {generation}");
        self.note(AuditAction::Unlock, actor, None, what);
    }

    /// Tells of somebody with a superseded key: that changes the node's record, and is no mere note.
    pub(crate) fn saw_clone(&self, shown: Shown) {
        self.clones.raise(shown);
    }

    fn note(&self, action: AuditAction, actor: &str, from: Option<IpAddr>, detail: String) {
        self.lock().add(AuditNote {
            action: action.into(),
            actor: actor.to_owned(),
            address: from.map_or_else(String::new, |it| it.to_string()),
            detail,
            count: 1,
        });
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Gathered> {
        self.gathered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Commits what was noted until it is stopped. What was noted in the last moment before a crash is lost.
pub(crate) async fn commit(context: Arc<Context>, stop: CancellationToken) {
    let mut looks = Looks::each(GATHER, &stop);
    while looks.next().await {
        let notes = context.notes.lock().take(context.clock.monotonic());
        let changes: Vec<Change> = notes.into_iter().map(|it| Step::Note(it).into()).collect();
        if changes.is_empty() {
            continue;
        }
        // Apply passes over the notes of a request that it has.
        let committed = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            committed = context.proposer.own_until_known(changes) => committed,
        };
        match committed.map(|outcome| outcome.rejection) {
            Ok(None) => {}
            Ok(Some(it)) => tracing::error!(detail = it.detail, "a note for the audit log was rejected"),
            Err(error) => tracing::error!(%error, "notes for the audit log were not committed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(actor: &str, address: impl ToString, detail: &str) -> AuditNote {
        AuditNote {
            action: AuditAction::Refuse.into(),
            actor: actor.into(),
            address: address.to_string(),
            detail: detail.into(),
            count: 1,
        }
    }

    fn gathered(refusals: &[(u32, &str)]) -> Gathered {
        let mut gathered = Gathered::default();
        for (address, detail) in refusals {
            gathered.add(refusal(STRANGER, address, detail));
        }
        gathered
    }

    fn taken(gathered: &mut Gathered, now: Duration) -> Vec<(String, u64)> {
        let notes = gathered.take(now).into_iter();
        notes
            .map(|it| {
                (
                    format!("{} {}", it.address, it.detail).trim().to_owned(),
                    it.count,
                )
            })
            .collect()
    }

    #[test]
    fn alike_refusals_are_one_note_and_each_is_counted_once() {
        let mut gathered = gathered(&[(1, "join"), (1, "join"), (2, "join"), (1, "call"), (1, "join")]);
        let expected = |all: &[(&str, u64)]| -> Vec<(String, u64)> {
            all.iter()
                .map(|(what, count)| ((*what).to_owned(), *count))
                .collect()
        };
        let first = taken(&mut gathered, Duration::ZERO);
        assert_eq!(first, expected(&[("1 join", 3), ("2 join", 1), ("1 call", 1)]));
        // What goes on is counted, and written once a while.
        let again = || refusal(STRANGER, 1, "join");
        gathered.add(again());
        gathered.add(again());
        assert_eq!(taken(&mut gathered, QUIET - Duration::from_secs(1)), []);
        gathered.add(again());
        assert_eq!(taken(&mut gathered, QUIET), expected(&[("1 join", 3)]));
        assert_eq!(taken(&mut gathered, 3 * QUIET), []);
        assert_eq!(gathered.strangers.kinds.len(), 0, "what stopped is forgotten");
    }

    #[test]
    fn an_attacker_neither_fills_the_log_nor_goes_uncounted() {
        let mut gathered = gathered(&[]);
        let (mut refused, mut written, mut counted) = (0, 0, 0);
        let hours = 4;
        for second in 0..hours * 3_600_u64 {
            // From a new address each time.
            for n in 0..10 {
                gathered.add(refusal(STRANGER, format!("{second}.{n}"), "join"));
                refused += 1;
            }
            let notes = gathered.take(Duration::from_secs(second));
            written += notes.len();
            counted += notes.iter().map(|it| it.count).sum::<u64>();
            assert!(gathered.strangers.kinds.len() <= KINDS);
        }
        assert!(written <= 32 + 4 * 12, "{written} records");
        let waiting = &gathered.strangers;
        let waiting =
            waiting.kinds.iter().map(|kind| kind.note.count).sum::<u64>() + waiting.others.note.count;
        assert_eq!(counted + waiting, refused);
        assert!(counted > 0);
    }

    #[test]
    fn a_flood_of_strangers_hides_no_known_caller() {
        let mut gathered = gathered(&[]);
        for n in 0..10 * KINDS {
            gathered.add(refusal(STRANGER, n, "join"));
        }
        assert_eq!(gathered.take(Duration::ZERO).len(), 32, "the strangers' budget");
        for n in 0..10 * KINDS {
            gathered.add(refusal(STRANGER, n, "join"));
        }
        gathered.add(refusal("worker/x", "10.0.0.2", "call: denied"));
        let notes = gathered.take(Duration::ZERO);
        let said: Vec<_> = notes
            .iter()
            .map(|it| (it.actor.as_str(), it.detail.as_str()))
            .collect();
        assert_eq!(said, [("worker/x", "call: denied")]);
    }

    #[test]
    fn an_unlock_is_told_apart_however_many_known_callers_are_refused() {
        let mut gathered = gathered(&[]);
        for n in 0..2 * KINDS {
            gathered.add(refusal(&format!("worker/{n}"), "", "call: denied"));
        }
        gathered.add(AuditNote {
            action: AuditAction::Unlock.into(),
            ..refusal("operator/x", "", "with unlock key 2")
        });
        let mut notes = gathered.take(Duration::ZERO);
        assert_eq!(
            (notes[0].action(), notes[0].actor.as_str()),
            (AuditAction::Unlock, "operator/x")
        );
        for n in 1..100 {
            notes.extend(gathered.take(BUDGET.1 * n));
        }
        let unlocks = notes.iter().filter(|it| it.action() == AuditAction::Unlock);
        assert_eq!(unlocks.count(), 1);
        let others = notes.iter().find(|it| it.actor == SEVERAL).map(|it| it.count);
        assert_eq!(others, Some(u64::try_from(KINDS).expect("few")));
    }
}
