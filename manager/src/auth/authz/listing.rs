//! Looks up a caller's key in the replicated state, and wakes open streams when the result may have changed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::{Certificate, CertificateSubject};
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{Kind, Node, User};
use bulkhead_proto::{KeyId, NodeId};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::{State, StateObject};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::CallerKeyStatus;
use crate::auth::users;
use crate::ca::{clone_detection, trust};
use crate::ticker::watch_state;

/// Looks up callers' keys among the keys of the nodes and users in the replicated state. Clones share the same state.
#[derive(Debug, Clone)]
pub struct KeyRegistry {
    replica: RaftReplica,
    streams: Arc<Mutex<StreamWakers>>,
    /// Cache of the root CAs that were rotated out, with the version of the cluster object that it was computed
    /// from.
    dropped: Arc<Mutex<(u64, Vec<RootCertificate>)>>,
}

/// The channels that wake open streams to check their authorization again, keyed by the caller's node or user. The
/// streams of callers without a node are woken only when the cluster object changes.
type StreamWakers = BTreeMap<Option<NodeId>, watch::Sender<()>>;

impl KeyRegistry {
    /// Creates a key registry that reads from the Raft replica `replica`. [`KeyRegistry::run`] must be
    /// running, or streams stay open after the caller's key is removed.
    pub fn new(replica: RaftReplica) -> Self {
        Self {
            replica,
            streams: Arc::default(),
            dropped: Arc::default(),
        }
    }

    /// Wakes each open stream to check its authorization again when the caller's node or user or the cluster object
    /// changes. Other commits wake no stream.
    pub async fn run(&self, stop: CancellationToken) {
        // Diff from the empty state, because a stream may have checked a state older than the current one.
        watch_state(&self.replica, &stop, |state, seen| self.wake(state, seen)).await;
    }

    fn wake(&self, state: &State, seen: &State) {
        let mut streams = self.streams();
        for difference in state.since_of_kinds(seen, |kind| matches!(kind, Kind::Node | Kind::User)) {
            let of_node = difference
                .of::<Node>()
                .and_then(|(old, new)| Some(old.or(new)?.id()));
            let of_user = difference
                .of::<User>()
                .and_then(|(old, new)| Some(old.or(new)?.id()));
            let Some(id) = of_node.or(of_user) else {
                continue;
            };
            let node = NodeId::try_from(id).ok();
            // Remove the entry if it has no waiters left.
            if streams.get(&node).is_some_and(|sender| sender.send(()).is_err()) {
                streams.remove(&node);
            }
        }
        if state.cluster().map(StateObject::version) != seen.cluster().map(StateObject::version) {
            streams.retain(|_, waiting| waiting.send(()).is_ok());
        }
    }

    /// Returns whether a caller's key is listed, replaced or unknown in the cluster state. `opened_ms` is the
    /// time at which the caller's connection was opened.
    pub fn lookup(
        &self,
        subject: &CertificateSubject,
        key: KeyId,
        opened_ms: i64,
        now_ms: i64,
    ) -> CallerKeyStatus {
        key_state(&self.replica.state(), subject, key, opened_ms, now_ms)
    }

    /// Returns the current cluster state.
    pub(super) fn state(&self) -> State {
        self.replica.state()
    }

    /// Returns whether the certificate's root CA was rotated out and is no longer trusted. Returns `false` for a
    /// root CA that this Raft replica does not know yet.
    pub(super) fn is_root_retired(&self, certificate: &Certificate) -> bool {
        let state = self.replica.state();
        let Some(cluster) = state.cluster() else {
            return false;
        };
        let version = cluster.version();
        let mut known = lock(&self.dropped);
        if known.0 != version {
            *known = (version, trust::retired_roots(cluster));
        }
        trust::is_from_retired_root(&known.1, certificate)
    }

    /// Waits until the callback `ended` returns a value. The callback runs again whenever the node or user with the id
    /// `node` or the cluster object changes.
    pub(super) async fn until<T>(&self, node: Option<NodeId>, ended: impl Fn() -> Option<T>) -> T {
        let mut changed = self.streams().entry(node).or_default().subscribe();
        loop {
            if let Some(reason) = ended() {
                return reason;
            }
            if changed.changed().await.is_err() {
                changed = self.streams().entry(node).or_default().subscribe();
            }
        }
    }

    fn streams(&self) -> MutexGuard<'_, StreamWakers> {
        lock(&self.streams)
    }
}

fn key_state(
    state: &State,
    subject: &CertificateSubject,
    key: KeyId,
    opened_ms: i64,
    now_ms: i64,
) -> CallerKeyStatus {
    if subject.role.is_user() {
        return match users::authenticate(state, subject.node, key, now_ms) {
            Ok(_) => CallerKeyStatus::Listed,
            Err(_) => CallerKeyStatus::Unknown,
        };
    }
    let Some(node) = state.node(subject.node) else {
        return CallerKeyStatus::Unknown;
    };
    if let Some(old_key) = clone_detection::superseded(node, key) {
        if clone_detection::is_clone(old_key, opened_ms) {
            return CallerKeyStatus::Superseded;
        }
        if clone_detection::is_replaced_in_the_future(old_key, now_ms) {
            return CallerKeyStatus::Unknown;
        }
    }
    let role = node.role();
    // A promoted standby may retry a request whose response it lost, and a manager being demoted uses its
    // standby certificate to ask for its current role. The handlers decide from the node's record what each
    // may get: being listed here grants neither a manager certificate nor the right to leave the cluster.
    let changes = subject.role.is_promotable() && role.is_raft_member();
    let has_role = role == subject.role.to_wire() || changes;
    if has_role && node.keys.iter().any(|listed| listed.key_id == key.as_bytes()) {
        CallerKeyStatus::Listed
    } else {
        CallerKeyStatus::Unknown
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::ClusterId;
    use bulkhead_proto::Role;
    use bulkhead_proto::wire::Role as WireRole;
    use bulkhead_proto::wire::{NodeKey, Transaction};
    use bulkhead_raft::state::create;
    use prost::Message as _;

    use super::*;

    #[test]
    fn certificate_issued_before_a_role_change_is_rejected_unless_it_is_a_standby_certificate() {
        let key = KeyId::from_bytes([7; 32]);
        let check = |record: WireRole, role: Role, want: CallerKeyStatus| {
            let node = Node {
                id: vec![1; 16],
                name: "n".into(),
                role: record.into(),
                keys: vec![NodeKey {
                    key_id: key.to_wire(),
                    ..Default::default()
                }],
                ..Default::default()
            };
            let transaction = Transaction {
                feature_version: 1,
                changes: vec![create(node)],
                ..Default::default()
            };
            let mut state = State::default();
            let applied = state.apply(1, 1, &transaction.encode_to_vec());
            assert_eq!(
                applied.expect("a supported feature version").outcome.rejection,
                None
            );
            let subject = CertificateSubject {
                cluster: ClusterId::from_bytes([9; 16]),
                node: NodeId::from_bytes([1; 16]),
                role,
            };
            assert_eq!(key_state(&state, &subject, key, 0, 0), want, "{record:?} {role}");
        };
        for record in [
            WireRole::Manager,
            WireRole::Worker,
            WireRole::User,
            WireRole::Standby,
        ] {
            for role in Role::ALL {
                let own = record == role.to_wire() && !role.is_user();
                let changes = record == WireRole::Manager && role == Role::Standby;
                let want = if own || changes {
                    CallerKeyStatus::Listed
                } else {
                    CallerKeyStatus::Unknown
                };
                check(record, role, want);
            }
        }
    }
}
