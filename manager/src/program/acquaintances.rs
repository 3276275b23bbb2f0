//! Decides which managers this one accepts in Raft and which it calls: those that the cluster lists, by their current keys.
//!
//! While this manager is in touch with a quorum, its own state has that list. After a silence its state may be older than a removal,
//! and an attacker may hold the removed manager's key. So it first asks the other managers for the present list, and accepts nobody
//! until enough of them have answered. A new member, whose state is empty, uses the list that it got with its admission.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bulkhead_identity::introduction::{Doubt, Quorum, ask, judge};
use bulkhead_identity::known::has;
use bulkhead_identity::seam::Clock;
use bulkhead_identity::{ConnectInfo, Identity, Known, Peer};
use bulkhead_proto::planted::{Bug, planted};
use bulkhead_proto::wire::{ManagerAddress, Role as WireRole};
use bulkhead_proto::{KeyId, NodeId, Role};
use bulkhead_raft::Replica;
use bulkhead_raft::state::State;
use bulkhead_raft::transport::BindPeer;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::ca::{self, clone};
use crate::freshness::Fresh;

/// For how long a state, or what the others said, tells who the managers are without a word from a quorum. Elections take less
/// than a second, also on a machine that is short of time; a manager that is cut off hears one that is removed for as long.
const GOOD_FOR: Duration = Duration::from_secs(30);
/// What the others said is asked again after this, while there is no quorum.
const AGAIN: Duration = Duration::from_secs(10);
/// Between questions that were not answered, at first and at last.
const RETRY: Duration = Duration::from_millis(250);
const RETRY_AT_LAST: Duration = Duration::from_secs(2);
/// How often a manager looks whether it is still in touch.
const LOOK: Duration = Duration::from_secs(1);

/// The managers that this one knows.
#[derive(Debug)]
pub(super) struct Acquaintances {
    identity: Identity,
    clock: Arc<dyn Clock>,
    /// Set once the replica runs. Nothing more of this manager: its other parts know this one, and would never be let go of.
    runs: OnceLock<(Replica, Fresh)>,
    /// The managers that the key file names, for a member whose state is empty.
    kept: Vec<ManagerAddress>,
    told: Mutex<Option<Told>>,
    /// A manager called that is not known here.
    stranger: Notify,
}

/// Whom the others named, and when.
#[derive(Debug)]
struct Told {
    managers: Vec<ManagerAddress>,
    at: Duration,
}

impl Acquaintances {
    /// Knows nobody until the replica runs.
    pub(super) fn new(identity: Identity, clock: Arc<dyn Clock>, kept: Vec<ManagerAddress>) -> Arc<Self> {
        Arc::new(Self {
            identity,
            clock,
            runs: OnceLock::new(),
            kept,
            told: Mutex::default(),
            stranger: Notify::new(),
        })
    }

    /// From now on the state of this manager's replica counts, while it is fresh.
    pub(super) fn runs(&self, replica: Replica, fresh: Fresh) {
        let first = self.runs.set((replica, fresh));
        debug_assert!(first.is_ok(), "a member has one replica");
    }

    /// What managers that this one calls must prove.
    pub(super) fn known(self: &Arc<Self>) -> Known {
        let own = self.clone();
        Known::by(move |node, keys| own.member(node, keys, own.clock.now_ms()).is_some())
    }

    /// Asks the others after each silence, until stopped.
    pub(super) async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let (mut told_of, mut retry) = (None, RETRY);
        loop {
            let wait = match self.runs.get().map(|(_, fresh)| fresh.out_of_touch()) {
                Some(Duration::ZERO) | None => LOOK,
                Some(_) => match self.ask().await {
                    Ok(()) => {
                        (told_of, retry) = (None, RETRY);
                        AGAIN
                    }
                    Err(doubt) => {
                        if told_of.as_ref() != Some(&doubt) {
                            tracing::warn!(
                                %doubt,
                                "this manager was out of touch and accepts no other manager until it knows who the managers are: start \
                                 those that are off; if they are gone for ever, `bulkhead cluster recover` on the one with the \
                                 newest state, and join the others again"
                            );
                        }
                        told_of = Some(doubt);
                        retry = (retry * 2).min(RETRY_AT_LAST);
                        retry / 2
                    }
                },
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                // Not more often than it would ask a cluster that does not answer.
                () = async {
                    sleep(wait.min(RETRY)).await;
                    let _called = timeout(wait.saturating_sub(RETRY), self.stranger.notified()).await;
                } => {}
            }
        }
    }

    async fn ask(&self) -> Result<(), Doubt> {
        let listed = self.listed();
        let current = self.identity.current();
        let heard = ask(&current, &listed, &Known::of(listed.clone()), Quorum::WithOwn).await;
        let managers = judge(self.identity.subject().node, &listed, &heard, Quorum::WithOwn)?;
        *self.told() = Some(Told {
            managers,
            at: self.clock.monotonic(),
        });
        Ok(())
    }

    /// Those of the state, whatever its age, or of the admission.
    fn listed(&self) -> Vec<ManagerAddress> {
        let state = self.runs.get().map(|(replica, _)| replica.state());
        match state {
            Some(state) if state.cluster().is_some() => ca::manager_addresses(&state),
            _ => self.kept.clone(),
        }
    }

    /// As which member this node is known, if its keys, newest first, prove it.
    fn member(&self, node: NodeId, keys: &[KeyId], opened_ms: i64) -> Option<u64> {
        let (replica, fresh) = self.runs.get()?;
        let silence = fresh.out_of_touch();
        if !silence.is_zero()
            && let Some(told) = &*self.told()
        {
            let age = self.clock.monotonic().saturating_sub(told.at);
            if age < silence.min(GOOD_FOR) {
                let managers = told.managers.iter();
                let mut known = managers.filter(|it| it.node_id == node.as_bytes() && has(it, keys));
                return known.next().map(|it| it.member_id);
            }
        }
        (silence < GOOD_FOR).then(|| listed(&replica.state(), node, keys, opened_ms))?
    }

    fn told(&self) -> MutexGuard<'_, Option<Told>> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl BindPeer for Acquaintances {
    fn speaks_for(&self, extensions: &tonic::Extensions, member: u64) -> bool {
        let Some(info) = extensions.get::<ConnectInfo>() else {
            return false;
        };
        let Peer::Node(certificate) = &info.peer else {
            return false;
        };
        let subject = certificate.subject();
        if subject.role != Role::Manager {
            return false;
        }
        let speaks = self.member(subject.node, &info.keys, info.opened_ms) == Some(member)
            || planted(Bug::HearsAnyManager);
        if !speaks {
            self.stranger.notify_one();
        }
        speaks
    }
}

/// The member that a manager is in this state, if one of the keys that it proved is its current one. The newest that the state
/// knows decides: those after it were taken since.
fn listed(state: &State, node: NodeId, keys: &[KeyId], opened_ms: i64) -> Option<u64> {
    let record = state.node(node)?;
    if record.role() != WireRole::Manager || record.quarantined_at != 0 {
        return None;
    }
    let is_current = keys.iter().find_map(|key| match clone::superseded(record, *key) {
        Some(superseded) => Some(!clone::is_clone(superseded, opened_ms)),
        None => ca::listed_key(record, *key).map(|_| true),
    });
    is_current?.then_some(record.member_id)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::limits;
    use bulkhead_proto::wire::{Node, NodeKey, SupersededKey, Transaction};
    use bulkhead_raft::state::create;
    use prost::Message as _;

    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);

    fn key(n: u8) -> KeyId {
        KeyId::from_bytes([n; 32])
    }

    fn state(change: impl FnOnce(&mut Node)) -> State {
        let mut node = Node {
            id: NODE.to_wire(),
            name: "n".into(),
            role: WireRole::Manager.into(),
            keys: [2, 3]
                .map(|n| NodeKey {
                    key_id: key(n).to_wire(),
                    ..Default::default()
                })
                .into(),
            superseded: vec![SupersededKey {
                key_id: key(1).to_wire(),
                at: 1_000,
                until: i64::MAX,
            }],
            ..Default::default()
        };
        change(&mut node);
        let transaction = Transaction {
            level: 1,
            changes: vec![create(node)],
            ..Default::default()
        };
        let mut state = State::default();
        let applied = state.apply(7, 1, &transaction.encode_to_vec());
        assert_eq!(applied.expect("a known level").outcome.rejection, None);
        state
    }

    #[test]
    fn only_a_current_key_of_a_listed_manager_speaks_and_as_its_member_alone() {
        let after = 1_001 + i64::try_from(limits::SUPERSEDED_GRACE.as_millis()).expect("short");
        let state = state(|_| {});
        for (keys, opened_ms, speaks) in [
            (&[2][..], after, true),
            (&[3], after, true),
            (&[1], after, false),
            (&[1], 1_000, true), // it was opened before the next key was in use
            (&[9], after, false),
            (&[], after, false),
            // A key that this state does not know yet, and the one that named it.
            (&[9, 3], after, true),
            (&[9, 8, 3], after, true),
            (&[9, 1], after, false),
            (&[9, 1, 3], after, false),
        ] {
            let proved: Vec<KeyId> = keys.iter().copied().map(key).collect();
            let member = listed(&state, NODE, &proved, opened_ms);
            assert_eq!(member, speaks.then_some(7), "{keys:?} at {opened_ms}");
        }
        assert_eq!(listed(&state, NodeId::from_bytes([2; 16]), &[key(2)], 0), None);
    }

    #[test]
    fn who_is_no_manager_any_more_speaks_for_nobody() {
        for change in [
            (|node| node.set_role(WireRole::Standby)) as fn(&mut Node),
            |node| node.set_role(WireRole::Worker),
            |node| node.quarantined_at = 1,
            |node| node.keys.clear(),
        ] {
            assert_eq!(listed(&state(change), NODE, &[key(2)], 0), None);
        }
    }
}
