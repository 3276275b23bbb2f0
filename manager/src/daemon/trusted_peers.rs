//! Decides which managers this manager trusts as Raft peers: those that the cluster lists, identified by their
//! current keys.
//!
//! While this manager is in contact with a quorum, the list comes from its own state. After losing contact,
//! its state may predate a removal, and an attacker may hold the removed manager's key. It therefore first
//! asks the other managers for the current list, and accepts no peer until enough of them have responded. A
//! new member with an empty state uses the list that it received at admission.
//!
//! If too few of the managers that it knew respond, it asks their successors, as far as a new manager has proved them
//! with the signed history of managers.

use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use bulkhead_identity::peers::manager_discovery::{
    DiscoveryError, ManagerDiscoveryQuorum, query_peers, select_trusted,
};
use bulkhead_identity::peers::manager_history;
use bulkhead_identity::tls::pinned_keys::has_any_key;
use bulkhead_identity::{ConnectInfo, Identity, PeerIdentity, PinnedKeys};
use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::environment::Clock;
use bulkhead_platform::sync::lock;
use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::wire::ManagerAddress;
use bulkhead_proto::{KeyId, NodeId};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::State;
use bulkhead_raft::transport::MemberAuthenticator;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::ca::{self, clone_detection};
use crate::replication::address_book::ManagerAddressBook;
use crate::replication::freshness::FreshnessMonitor;

/// Time for which this manager keeps trusting its list of managers after it loses contact with the Raft quorum. A
/// partitioned manager therefore accepts a removed manager for at most this long. The time is much longer
/// than an election, even on an overloaded machine.
const TRUST_TTL: Duration = Duration::from_secs(30);
/// Time for which an open connection outlasts the replacement of its key. The real manager then reconnects with its new key.
const OLD_CONNECTION_TTL_MS: i64 = 86_400_000;
/// Interval at which the list of managers is discovered again while there is no quorum.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Backoff between failed discovery attempts.
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(250),
    max: Duration::from_secs(1),
};
/// Interval between checks for contact with a quorum.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The managers that this manager trusts.
#[derive(Debug)]
pub(super) struct TrustedPeers {
    identity: Identity,
    clock: Arc<dyn Clock>,
    /// The handles of the running Raft replica, set when it starts. No other components are stored here,
    /// because they refer to this struct and would form a reference cycle.
    running: OnceLock<(RaftReplica, FreshnessMonitor)>,
    /// The managers listed in the key file, used while the state is empty.
    from_key_file: Vec<ManagerAddress>,
    discovered: Mutex<Option<DiscoveredManagerList>>,
    /// A notification that is signaled when a manager connects that is not in the list of trusted managers.
    unknown_peer: Notify,
}

/// The manager list that the other managers reported, and when it was received.
#[derive(Debug)]
struct DiscoveredManagerList {
    managers: Vec<ManagerAddress>,
    at: Duration,
}

impl TrustedPeers {
    /// Creates the set of trusted managers. The set is empty until the Raft replica is attached.
    pub(super) fn new(identity: Identity, clock: Arc<dyn Clock>, kept: Vec<ManagerAddress>) -> Arc<Self> {
        Arc::new(Self {
            identity,
            clock,
            running: OnceLock::new(),
            from_key_file: kept,
            discovered: Mutex::default(),
            unknown_peer: Notify::new(),
        })
    }

    /// Attaches the Raft replica, whose list of managers is used while the replica is up to date.
    pub(super) fn attach_replica(&self, replica: RaftReplica, fresh: FreshnessMonitor) {
        let first = self.running.set((replica, fresh));
        debug_assert!(first.is_ok(), "the Raft replica is attached only once");
    }

    /// Returns the managers' keys against which outgoing connections to other managers are verified. They match nothing
    /// once this set is dropped.
    pub(super) fn known(self: &Arc<Self>) -> PinnedKeys {
        // The attached replica dials with these keys, so a strong reference would form a cycle.
        let own = Arc::downgrade(self);
        PinnedKeys::from_fn(move |node, keys| {
            own.upgrade()
                .is_some_and(|own| own.member(node, keys, own.clock.now_ms()).is_some())
        })
    }

    /// Asks the other managers for the current list of managers whenever contact with the Raft quorum is
    /// lost, until `stop` is canceled.
    pub(super) async fn follow(self: Arc<Self>, addresses: ManagerAddressBook, stop: CancellationToken) {
        let (mut last_error, mut backoff) = (None, RETRY_BACKOFF.start());
        loop {
            let wait = match self.running.get().map(|(_, fresh)| fresh.time_since_fresh()) {
                Some(Duration::ZERO) | None => CHECK_INTERVAL,
                Some(_) => match stop
                    .run_until_cancelled(Box::pin(self.discover(&addresses)))
                    .await
                {
                    None => return,
                    Some(Ok(())) => {
                        last_error = None;
                        backoff.reset();
                        REFRESH_INTERVAL
                    }
                    Some(Err(error)) => {
                        if last_error.as_ref() != Some(&error) {
                            tracing::warn!(
                                %error,
                                "this manager lost contact with the quorum and rejects other managers until \
                                 it has confirmed the current list of managers. Start the managers that are \
                                 down. If their addresses have changed, run `bulkhead node update NAME --manager ADDRESS` \
                                 on this host. If they are lost permanently, run `bulkhead cluster recover` on the \
                                 manager with the newest state, then join the others again"
                            );
                        }
                        last_error = Some(error);
                        backoff.next_delay()
                    }
                },
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                // An unknown peer wakes the loop early, but not more often than the initial retry delay.
                () = async {
                    sleep(wait.min(RETRY_BACKOFF.initial)).await;
                    let remaining = wait.saturating_sub(RETRY_BACKOFF.initial);
                    let _called = timeout(remaining, self.unknown_peer.notified()).await;
                } => {}
            }
        }
    }

    /// Waits until the other managers list this node as a newer Raft member. A clone of this manager has then been
    /// readmitted in its place, while this manager was down.
    pub(super) async fn replaced(&self, member: u64) {
        let node = self.identity.subject().node;
        loop {
            sleep(CHECK_INTERVAL).await;
            if self
                .lock_discovered()
                .as_ref()
                .is_some_and(|list| has_newer_member(&list.managers, node, member))
            {
                return;
            }
        }
    }

    async fn discover(&self, addresses: &ManagerAddressBook) -> Result<(), DiscoveryError> {
        let managers = match self.confirm(addresses.resolve_all(self.listed())).await {
            // The managers that this one knew take precedence, because a single manager can sign a history.
            Err(error @ (DiscoveryError::TooFewResponses { .. } | DiscoveryError::UntrustedRoot)) => {
                let successors = self.successors(addresses).ok_or(error)?;
                let confirmed = self.confirm(addresses.resolve_all(successors)).await?;
                let nodes = confirmed
                    .iter()
                    .filter_map(|manager| NodeId::try_from(manager.node_id.as_slice()).ok());
                let trusted = nodes.map(|node| node.to_string()).collect::<Vec<_>>().join(",");
                let manager = self.identity.subject().node;
                tracing::warn!(target: "audit", %manager, trusted, "trusting the managers that the signed history names");
                confirmed
            }
            confirmed => confirmed?,
        };
        *self.lock_discovered() = Some(DiscoveredManagerList {
            managers,
            at: self.clock.monotonic(),
        });
        Ok(())
    }

    /// Asks the managers in `listed` for the current list of managers.
    async fn confirm(&self, listed: Vec<ManagerAddress>) -> Result<Vec<ManagerAddress>, DiscoveryError> {
        let history = self.running.get().and_then(|(replica, _)| {
            let state = replica.state();
            state.cluster()?.manager_history.clone()
        });
        let current = self.identity.current();
        let responses = Box::pin(query_peers(&current, &listed, history.as_ref())).await;
        let own = self.identity.subject().node;
        select_trusted(own, &listed, &responses, ManagerDiscoveryQuorum::IncludingSelf)
    }

    /// Returns the managers that have succeeded those in the local state, if a new manager has presented a history that
    /// leads to them, and if this manager is still one of them.
    fn successors(&self, addresses: &ManagerAddressBook) -> Option<Vec<ManagerAddress>> {
        let (replica, _) = self.running.get()?;
        let history = addresses.presented_history()?;
        let managers = manager_history::follow(&history, &ca::manager_list_version(&replica.state()))?;
        let is_member = managers
            .iter()
            .any(|manager| manager.member_id == replica.member());
        is_member.then_some(managers)
    }

    /// Returns the managers in the local state, however old it is, or those from the key file if the state is
    /// empty.
    fn listed(&self) -> Vec<ManagerAddress> {
        let state = self.running.get().map(|(replica, _)| replica.state());
        match state {
            Some(state) if state.cluster().is_some() => ca::manager_addresses(&state),
            _ => self.from_key_file.clone(),
        }
    }

    /// Returns the Raft member id of `node`, if `keys` identify it as a trusted manager. `keys` are the keys
    /// that the node authenticated with, newest first.
    fn member(&self, node: NodeId, keys: &[KeyId], opened_ms: i64) -> Option<u64> {
        let (replica, fresh) = self.running.get()?;
        let since_fresh = fresh.time_since_fresh();
        if !since_fresh.is_zero()
            && let Some(discovered) = &*self.lock_discovered()
        {
            let age = self.clock.monotonic().saturating_sub(discovered.at);
            if age < since_fresh.min(TRUST_TTL) {
                let managers = discovered.managers.iter();
                let mut known = managers
                    .filter(|manager| manager.node_id == node.as_bytes() && has_any_key(manager, keys));
                return known.next().map(|manager| manager.member_id);
            }
        }
        let now_ms = self.clock.now_ms();
        (since_fresh < TRUST_TTL).then(|| listed_member(&replica.state(), node, keys, opened_ms, now_ms))?
    }

    fn lock_discovered(&self) -> MutexGuard<'_, Option<DiscoveredManagerList>> {
        lock(&self.discovered)
    }
}

impl MemberAuthenticator for TrustedPeers {
    fn is_authenticated_as(&self, extensions: &tonic::Extensions, member: u64) -> bool {
        let Some(info) = extensions.get::<ConnectInfo>() else {
            return false;
        };
        let PeerIdentity::Node(certificate) = &info.peer else {
            return false;
        };
        let subject = certificate.subject();
        if !subject.role.is_raft_member() {
            return false;
        }
        let opened_ms = info.corrected_opened_ms(&*self.clock);
        let is_trusted = self.member(subject.node, &info.keys, opened_ms) == Some(member)
            || is_injected(Bug::SkipsRaftMembershipCheck);
        if !is_trusted {
            self.unknown_peer.notify_one();
        }
        is_trusted
    }
}

/// Returns whether `managers` lists `node` as a later Raft member than `member`. Member ids only increase.
fn has_newer_member(managers: &[ManagerAddress], node: NodeId, member: u64) -> bool {
    let mut listed = managers.iter();
    listed.any(|manager| manager.node_id == node.as_bytes() && manager.member_id > member)
}

/// Returns the Raft member id of the manager `node`, if the manager authenticated with a key that is current
/// in `state`. `keys` holds the manager's current and earlier keys, newest first. Only the newest key that
/// `state` knows is checked, because any newer key was issued after `state`.
fn listed_member(state: &State, node: NodeId, keys: &[KeyId], opened_ms: i64, now_ms: i64) -> Option<u64> {
    let record = state.node(node)?;
    if !record.role().is_raft_member() || record.quarantined_at != 0 {
        return None;
    }
    let is_current = keys
        .iter()
        .find_map(|key| match clone_detection::superseded(record, *key) {
            Some(superseded) => Some(
                !clone_detection::is_clone(superseded, opened_ms)
                    && !clone_detection::is_replaced_in_the_future(superseded, now_ms)
                    && now_ms <= superseded.at.saturating_add(OLD_CONNECTION_TTL_MS),
            ),
            None => ca::listed_key(record, *key).map(|_| true),
        });
    is_current?.then_some(record.member_id)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::limits;
    use bulkhead_proto::wire::Role as WireRole;
    use bulkhead_proto::wire::{Node, NodeKey, SupersededKey, Transaction};
    use bulkhead_raft::state::create;
    use prost::Message as _;

    use super::*;
    use crate::testing::{TestManager, wait_until};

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
            feature_version: 1,
            changes: vec![create(node)],
            ..Default::default()
        };
        let mut state = State::default();
        let applied = state.apply(7, 1, &transaction.encode_to_vec());
        assert_eq!(
            applied.expect("a supported feature version").outcome.rejection,
            None
        );
        state
    }

    #[test]
    fn manager_is_replaced_only_by_a_later_member_of_its_own_node() {
        for (node, member_id, expected) in [(1, 6, false), (1, 7, false), (2, 8, false), (1, 8, true)] {
            let listed = [ManagerAddress {
                node_id: vec![node; 16],
                member_id,
                ..Default::default()
            }];
            assert_eq!(
                has_newer_member(&listed, NodeId::from_bytes([1; 16]), 7),
                expected
            );
        }
    }

    #[test]
    fn peer_manager_is_trusted_only_with_its_current_key() {
        let after = 1_001 + i64::try_from(limits::SUPERSEDED_GRACE.as_millis()).expect("short");
        let state = state(|_| {});
        for (keys, opened_ms, is_trusted) in [
            (&[2][..], after, true),
            (&[3], after, true),
            (&[1], after, false),
            (&[1], 1_000, true), // the connection was opened before the next key was in use
            (&[9], after, false),
            (&[], after, false),
            // A key that this state does not know yet, followed by its predecessor.
            (&[9, 3], after, true),
            (&[9, 8, 3], after, true),
            (&[9, 1], after, false),
            (&[9, 1, 3], after, false),
        ] {
            let proved: Vec<KeyId> = keys.iter().copied().map(key).collect();
            let member = listed_member(&state, NODE, &proved, opened_ms, after);
            assert_eq!(member, is_trusted.then_some(7), "{keys:?} at {opened_ms}");
        }
        let much_later = after + OLD_CONNECTION_TTL_MS;
        assert_eq!(listed_member(&state, NODE, &[key(1)], 1_000, much_later), None);
        assert_eq!(
            listed_member(&state, NodeId::from_bytes([2; 16]), &[key(2)], 0, 0),
            None
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn manager_without_a_recent_quorum_trusts_no_peer_until_it_has_discovered_the_managers() {
        let manager = TestManager::start().await;
        let peers_with = |fresh| {
            let peers = TrustedPeers::new(manager.own.clone(), manager.clock.clone(), Vec::new());
            peers.attach_replica(manager.replica.clone(), fresh);
            peers
        };
        let (node, key) = (manager.own.subject().node, manager.own.current().key.key_id());
        let is_trusted = |peers: &TrustedPeers| peers.member(node, &[key], 0).is_some();
        let in_contact = peers_with(manager.fresh.clone());
        wait_until(|| is_trusted(&in_contact)).await;

        let cut_off = peers_with(FreshnessMonitor::new(
            manager.replica.clone(),
            manager.clock.clone(),
        ));
        assert!(!is_trusted(&cut_off));
        *cut_off.lock_discovered() = Some(DiscoveredManagerList {
            managers: cut_off.listed(),
            at: manager.clock.monotonic(),
        });
        assert!(is_trusted(&cut_off));
    }

    #[test]
    fn former_manager_is_not_trusted() {
        for change in [
            (|node| node.set_role(WireRole::Standby)) as fn(&mut Node),
            |node| node.set_role(WireRole::Worker),
            |node| node.quarantined_at = 1,
            |node| node.keys.clear(),
        ] {
            assert_eq!(listed_member(&state(change), NODE, &[key(2)], 0, 0), None);
        }
    }
}
