//! Computes the state from which a cluster continues after losing its quorum, either from a backup (restore)
//! or from one surviving manager (recover). The result is a pure function of the old state.
//!
//! The epoch is incremented, so managers and workers ignore managers of the old epoch. One manager becomes
//! the only voter, with a new member id. The other managers' records and keys are deleted, as are all join
//! tokens and login tokens, which may have been used or revoked since. No worker is ready until it has reconnected.
//! Node groups are suspended, so that they destroy no machine before an administrator has looked at the result.
//! The key ring and the root are rotated next, because the lost managers or anyone with the backup
//! could decrypt them. Log indexes start far above any that the old epoch can have reached, so no version,
//! fence or member id is reused.

use bulkhead_platform::environment::millis;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::ids::base32_lower;
use bulkhead_proto::selector::ObjectSelector;
use bulkhead_proto::wire::{
    self, Change, Cluster, Group, Node, NodeStatus, Transaction, User, UserRole, Volume,
};
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::state::{FatalApplyError, IntoObject, State, create, delete, replace};
use bulkhead_raft::transport::INDEXES_PER_EPOCH;
use prost::Message as _;

use super::lost_nodes;
use crate::ca::bootstrap::BootstrapError;
use crate::controllers::orchestrator::removal;
use crate::ingress::exposure;
use crate::queries;

/// Options for starting a new cluster epoch, in which a cluster continues after a restore or a recovery from quorum
/// loss.
#[derive(Debug)]
pub(crate) struct ClusterRecoveryOptions<'a> {
    /// The id of the existing manager that recovers the cluster. That manager keeps its node id, key and
    /// name. `None` if a new manager restores the cluster.
    pub(crate) keep: Option<NodeId>,
    /// The names or ids of the nodes and users that must not rejoin the recovered cluster.
    pub(crate) forget: &'a [String],
    /// The cluster object to use after the restore or recovery. This manager must be able to sign with its
    /// root CA and to decrypt its encryption keys. The former managers can still decrypt those keys too. The
    /// leader therefore later rotates the encryption keys, and then the root CA.
    /// If its `disaster_recovery` has the new epoch, all nodes are removed.
    pub(crate) cluster: &'a Cluster,
    /// The current time, in Unix milliseconds.
    pub(crate) now_ms: i64,
    /// The actor to record in the audit log.
    pub(crate) actor: &'a str,
}

/// The cluster state and summary that result from a restore or a recovery from quorum loss.
#[derive(Debug)]
pub(crate) struct RecoveredCluster {
    /// The cluster state after the restore or recovery. Its log index becomes the manager's new Raft member
    /// id.
    pub(crate) state: State,
    /// A summary of the effects on the other nodes.
    pub(crate) report: wire::RecoverySummary,
}

/// The reason why a node cannot be forgotten, that is, excluded from the recovered cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExcludeNodeError {
    /// No node or user matches the selector.
    #[error("cannot exclude '{0}' from the recovered cluster: no node or user has this name or id")]
    Unknown(String),
    /// The selector matches several nodes.
    #[error("'{0}' matches several nodes or users: {1}")]
    Ambiguous(String, String),
    /// The node to exclude is the manager that performs the recovery, which must be kept.
    #[error("cannot exclude '{0}' from the recovered cluster: it is the manager that performs the recovery")]
    Kept(String),
}

/// An error from computing the initial state of a restored or recovered cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClusterRecoveryError {
    #[error(transparent)]
    Forget(#[from] ExcludeNodeError),
    #[error(transparent)]
    InitialClusterMembers(#[from] BootstrapError),
    #[error(transparent)]
    Apply(#[from] FatalApplyError),
    #[error("the changes needed for the recovery cannot be applied to the cluster state: {0}")]
    Rejected(String),
}

/// Returns whether a node's last session was in an earlier epoch.
pub(crate) fn is_missing_since_restore(state: &State, node: &Node) -> bool {
    let (Some(cluster), Some(session)) = (state.cluster(), &node.session) else {
        return false;
    };
    session.member_id < first_index(cluster.epoch) && cluster.epoch > 1
}

/// Builds the state with which a cluster continues after a restore or recovery. Once the nodes to drop have
/// been removed, `initial_members` is called with the resulting state. It returns the objects of the
/// manager and of any user to create.
///
/// # Errors
/// Returns [`ExcludeNodeError`], an error from `initial_members`, or an error if the state machine rejects a
/// change.
pub(crate) fn start_new_epoch<T: IntoObject>(
    from: &State,
    options: ClusterRecoveryOptions<'_>,
    initial_members: impl FnOnce(&State) -> Result<Vec<T>, BootstrapError>,
) -> Result<RecoveredCluster, ClusterRecoveryError> {
    let is_kept = |node: &Node| options.keep.is_some_and(|keep| node.id == keep.as_bytes());
    let mut forgotten = Vec::new();
    let mut forgotten_users: Vec<&User> = Vec::new();
    // A volume that was provisional at the time of a backup may have been used since.
    let provisional = from.volumes().filter(|volume| volume.expires_at != 0);
    let mut changes = Vec::from_iter(provisional.map(|volume| {
        replace(Volume {
            expires_at: 0,
            ..volume.clone()
        })
    }));
    for selector in options.forget {
        let named = match find(from, selector)? {
            ExcludedNodeOrUser::Node(node) => node,
            ExcludedNodeOrUser::User(user) => {
                forgotten_users.push(user);
                continue;
            }
        };
        for node in [named].into_iter().chain(from.by_id(&named.companion_id)) {
            if is_kept(node) {
                return Err(ExcludeNodeError::Kept(selector.clone()).into());
            }
            if !node.role().is_raft_member() {
                changes.extend(removal::remove_node(from, id(node), options.now_ms));
            }
            forgotten.push(node);
        }
    }
    let distrusted = from.nodes().filter(|node| forgotten.contains(node));
    changes.extend(distrusted.filter_map(|node| exposure::distrust(from, node)));
    changes.extend(reset_worker_statuses(from, &forgotten, options.now_ms));
    // A record's member id never changes, so the surviving manager gets a new record too.
    changes.extend(queries::managers(from).map(delete));
    changes.extend(from.join_tokens().map(delete));
    changes.extend(from.all::<Group>().map(|group| {
        replace(Group {
            suspended: true,
            ..group.clone()
        })
    }));
    for user in from.all::<User>() {
        let kept = without_revoked_access(user, &forgotten_users, &options);
        if forgotten_users.iter().any(|forgotten| forgotten.id == user.id) {
            changes.push(delete(user));
        } else if kept != *user {
            changes.push(replace(kept));
        }
    }

    let mut state = from.clone();
    let epoch = options.cluster.epoch + 1;
    let mut index = first_index(epoch).max(from.index() + 1);
    let transaction = |changes| Transaction {
        feature_version: options.cluster.feature_version.max(1),
        at: options.now_ms,
        actor: options.actor.to_owned(),
        changes,
        ..Default::default()
    };
    let mut apply_all = |state: &mut State, changes: Vec<Change>| {
        for chunk in changes.chunks(limits::MAX_CHANGES) {
            apply(state, index, &transaction(chunk.to_vec()))?;
            index += 1;
        }
        Ok::<(), ClusterRecoveryError>(())
    };
    apply_all(&mut state, changes)?;
    let recovery = options.cluster.disaster_recovery.as_ref();
    let are_all_lost = recovery.is_some_and(|recovery| recovery.epoch == epoch);
    if are_all_lost {
        let removals = lost_nodes::remove_all(&state, options.now_ms);
        apply_all(&mut state, removals)?;
    } else {
        let ended = crate::backups::restore::after_new_epoch(&state, options.now_ms);
        apply_all(&mut state, ended)?;
        let distrusted = crate::volumes::replicated::after_new_epoch(&state, first_index(epoch));
        apply_all(&mut state, distrusted)?;
    }
    let reenroll_until = options.now_ms.saturating_add(millis(limits::RECOVERY_GRACE));
    // A manager that must stay out may have the root CA's key, with which it could certify itself as any worker.
    let denies_unlisted_keys = forgotten.iter().any(|node| node.role().is_raft_member())
        && GatedFeature::ForgottenManagers.is_enabled(options.cluster.feature_version);
    let mut cluster = options.cluster.clone();
    exposure::note_restore(&mut cluster, denies_unlisted_keys);
    let denies_unlisted_keys = denies_unlisted_keys || are_all_lost;
    let mut changes: Vec<Change> = vec![replace(Cluster {
        epoch,
        desired_voters: vec![index],
        root_exposed: true,
        reenroll_until,
        denies_unlisted_keys,
        manager_history: None,
        ..cluster
    })];
    changes.extend(initial_members(&state)?.into_iter().map(create));
    apply(&mut state, index, &transaction(changes))?;

    let may_rejoin = |node: &&Node| {
        let is_forgotten = forgotten.iter().any(|other| other.id == node.id);
        node.role().sends_heartbeats() && node.quarantined_at == 0 && !is_forgotten && !are_all_lost
    };
    let report = wire::RecoverySummary {
        epoch,
        from_index: from.index(),
        index,
        reenroll_until: if denies_unlisted_keys { 0 } else { reenroll_until },
        managers: sorted_names(queries::managers(from).filter(|node| !is_kept(node))),
        workers: sorted_names(from.nodes().filter(may_rejoin)),
        forgotten: forgotten
            .iter()
            .map(|node| &node.name)
            .chain(forgotten_users.iter().map(|user| &user.name))
            .cloned()
            .collect(),
        join_tokens: u32::try_from(from.join_tokens().count()).unwrap_or(u32::MAX),
        new_root: from.cluster().map(|cluster| &cluster.root_certificate)
            != Some(&options.cluster.root_certificate),
    };
    Ok(RecoveredCluster { state, report })
}

/// Returns the lowest log index of a cluster epoch, and therefore its lowest member id.
pub(crate) fn first_index(epoch: u64) -> u64 {
    epoch
        .saturating_sub(1)
        .saturating_mul(INDEXES_PER_EPOCH)
        .saturating_add(1)
}

/// Returns the changes that make the status of each ready worker unknown until it reconnects. The status `Suspect` would
/// take traffic away from its tasks, and a root CA rotation would not wait for it. See [`queries::is_connecting`].
fn reset_worker_statuses(state: &State, forgotten: &[&Node], now_ms: i64) -> Vec<Change> {
    let is_outdated = |node: &&Node| {
        node.role().runs_tasks()
            && node.status() == NodeStatus::Ready
            && node.session.is_some()
            && forgotten.iter().all(|other| other.id != node.id)
    };
    let reset = |node: &Node| {
        replace(Node {
            status: NodeStatus::Unknown.into(),
            status_reason: "it has not connected since the cluster was restored or recovered".to_owned(),
            status_since: now_ms,
            ..node.clone()
        })
    };
    state.nodes().filter(is_outdated).map(reset).collect()
}

/// Returns `user` without its login tokens, and without the credentials from a forgotten user that expires. These would
/// otherwise lose their expiry. A provider must report again, and after a restore with a new key: see [`super::provider_fence`].
fn without_revoked_access(user: &User, forgotten: &[&User], options: &ClusterRecoveryOptions<'_>) -> User {
    let mut kept = user.clone();
    kept.login_tokens.clear();
    kept.provider_status = None;
    let is_provider = user
        .bindings
        .iter()
        .any(|binding| binding.role() == UserRole::Provisioner);
    if is_provider && options.keep.is_none() {
        kept.credentials.clear();
    }
    for issuer in forgotten.iter().filter(|issuer| issuer.expires_at != 0) {
        kept.credentials
            .retain(|credential| !credential.issued_by.contains(&issuer.id));
    }
    kept
}

/// Applies a transaction directly to `state`, without Raft. A rejected transaction is an error.
pub(crate) fn apply(
    state: &mut State,
    index: u64,
    transaction: &Transaction,
) -> Result<(), ClusterRecoveryError> {
    let applied = state.apply(index, 0, &transaction.encode_to_vec())?;
    match applied.outcome.rejection {
        None => Ok(()),
        Some(rejection) => Err(ClusterRecoveryError::Rejected(rejection.detail)),
    }
}

fn sorted_names<'a>(nodes: impl Iterator<Item = &'a Node>) -> Vec<String> {
    let mut names: Vec<String> = nodes.map(|node| node.name.clone()).collect();
    names.sort();
    names
}

fn id(node: &Node) -> NodeId {
    NodeId::try_from(node.id.as_slice()).expect("a stored object has a valid id")
}

/// A node or user that is excluded from a restored or recovered cluster.
#[derive(Clone, Copy)]
enum ExcludedNodeOrUser<'a> {
    Node(&'a Node),
    User(&'a User),
}

fn find<'a>(state: &'a State, selector: &str) -> Result<ExcludedNodeOrUser<'a>, ExcludeNodeError> {
    let parsed = ObjectSelector::parse(selector);
    let named = || selector.chars().take(limits::MAX_NAME_CHARS).collect();
    let nodes = state
        .nodes()
        .filter(|node| parsed.matches(&node.id, Some(if node.holds_name() { &node.name } else { "" })));
    let users = state
        .all::<User>()
        .filter(|user| parsed.matches(&user.id, Some(&user.name)));
    let mut found = nodes
        .map(ExcludedNodeOrUser::Node)
        .chain(users.map(ExcludedNodeOrUser::User));
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (None, _) => Err(ExcludeNodeError::Unknown(named())),
        (Some(one), Some(other)) => {
            let each = [one, other].map(|found| match found {
                ExcludedNodeOrUser::Node(node) => format!("node {} ({})", node.name, id(node)),
                ExcludedNodeOrUser::User(user) => {
                    format!("user {} ({})", user.name, base32_lower().encode(&user.id))
                }
            });
            Err(ExcludeNodeError::Ambiguous(named(), each.join(" and ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{JoinToken, NodeKey, Task, TaskState, TaskStatus};

    use super::*;
    use crate::ca::bootstrap::record;
    use crate::testing::{InitialCluster, apply};

    const NOW: i64 = 1_700_000_000_000;

    fn key(n: u8) -> NodeKey {
        NodeKey {
            key_id: vec![n; 32],
            ..Default::default()
        }
    }

    fn node(n: u8, role: bulkhead_proto::Role, name: &str) -> Node {
        record(NodeId::from_bytes([n; 16]), role, name.into(), key(n), NOW)
    }

    /// Returns a cluster with manager 1, user `admin`, managers 3 and 4, workers 5 and 6, standby 8 and
    /// two join tokens. Worker 6 has a task.
    fn fixture() -> InitialCluster {
        use bulkhead_proto::Role::{Manager, Standby, Worker};
        let mut initial = InitialCluster::new(NOW);
        let join_tokens = [1_u8, 2].map(|n| {
            create(JoinToken {
                id: vec![n; 16],
                ..Default::default()
            })
        });
        let nodes = [
            node(3, Manager, "manager-2"),
            node(4, Manager, "manager-3"),
            node(5, Worker, "worker-1"),
            node(6, Worker, "worker-2"),
            node(8, Standby, "standby-1"),
        ]
        .map(create);
        let service = create(wire::Service {
            id: vec![7; 16],
            versions: vec![wire::ServiceVersion {
                number: 1,
                spec: Some(wire::ServiceSpec {
                    name: "web".into(),
                    ..Default::default()
                }),
                ..Default::default()
            }],
            ..Default::default()
        });
        let task = create(Task {
            id: vec![8; 16],
            service_id: vec![7; 16],
            node_id: vec![6; 16],
            status: Some(TaskStatus {
                state: TaskState::Running.into(),
                ..Default::default()
            }),
            ..Default::default()
        });
        let all = nodes.into_iter().chain(join_tokens).chain([service, task]);
        apply(&mut initial.state, 20, all.collect());
        initial
    }

    fn epoch_options<'a>(initial: &'a InitialCluster, forget: &'a [String]) -> ClusterRecoveryOptions<'a> {
        let cluster = initial.state.cluster().expect("a cluster");
        ClusterRecoveryOptions {
            keep: Some(initial.node),
            forget,
            cluster,
            now_ms: NOW,
            actor: "local/0",
        }
    }

    fn recovering_manager(initial: &InitialCluster) -> Node {
        initial.state.node(initial.node).expect("listed").clone()
    }

    fn recovered(
        initial: &InitialCluster,
        forget: &[&str],
    ) -> Result<RecoveredCluster, ClusterRecoveryError> {
        let forget: Vec<String> = forget.iter().map(|name| (*name).to_owned()).collect();
        start_new_epoch(&initial.state, epoch_options(initial, &forget), |_| {
            Ok(vec![recovering_manager(initial)])
        })
    }

    #[test]
    fn quorum_recovery_keeps_one_manager_and_gives_it_a_new_raft_member_id() {
        let initial = fixture();
        let outcome = recovered(&initial, &[]).expect("recovered");
        let cluster = outcome.state.cluster().expect("a cluster");
        assert_eq!((cluster.epoch, outcome.report.epoch), (2, 2));
        let managers: Vec<&Node> = queries::managers(&outcome.state).collect();
        let [manager] = managers.as_slice() else {
            panic!("{managers:?}");
        };
        assert_eq!(manager.member_id, outcome.report.index);
        assert!(outcome.report.index > INDEXES_PER_EPOCH && outcome.state.index() == outcome.report.index);
        assert_eq!(cluster.desired_voters, [outcome.report.index]);
        assert_eq!(
            manager.keys,
            recovering_manager(&initial).keys,
            "it keeps its key and certificate"
        );
        assert_eq!(outcome.state.join_tokens().count(), 0);
        assert!(cluster.root_exposed && cluster.reenroll_until > NOW);
        let report = outcome.report;
        assert_eq!(report.managers, ["manager-2", "manager-3"]);
        assert_eq!(report.workers, ["standby-1", "worker-1", "worker-2"]);
        assert_eq!((report.join_tokens, report.from_index), (2, 20));
    }

    #[test]
    fn repeated_quorum_recovery_never_reuses_raft_log_indexes() {
        let initial = fixture();
        let first = recovered(&initial, &[]).expect("recovered");
        let again = InitialCluster {
            state: first.state,
            ..initial
        };
        let second = recovered(&again, &[]).expect("recovered");
        assert!(second.report.index > first.report.index);
        assert_eq!(second.state.cluster().expect("a cluster").epoch, 3);
    }

    #[test]
    fn log_indexes_after_many_recoveries_are_plausible_by_any_clock() {
        use bulkhead_raft::transport::TermAndIndexLimits;

        let mut initial = fixture();
        for _ in 0..100 {
            let RecoveredCluster { state, report } = recovered(&initial, &[]).expect("recovered");
            for wall_ms in [0, NOW.unsigned_abs(), u64::MAX] {
                let limit = TermAndIndexLimits::at(wall_ms, report.epoch).index;
                assert!(report.index + INDEXES_PER_EPOCH < limit, "epoch {}", report.epoch);
            }
            initial.state = state;
        }
    }

    #[test]
    fn quorum_recovery_removes_excluded_nodes_and_marks_their_tasks_as_lost() {
        let initial = fixture();
        let outcome = recovered(&initial, &["worker-2", "admin", "manager-2"]).expect("recovered");
        let names: Vec<&str> = outcome.state.nodes().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["manager-1", "worker-1", "standby-1"]);
        assert_eq!(outcome.state.all::<User>().count(), 0);
        let task = outcome
            .state
            .task(bulkhead_proto::TaskId::from_bytes([8; 16]))
            .expect("its record stays");
        assert_eq!(task.status.as_ref().map(TaskStatus::state), Some(TaskState::Lost));
        assert_eq!(outcome.report.workers, ["standby-1", "worker-1"]);
        let by_id = NodeId::from_bytes([5; 16]).to_string();
        assert_eq!(
            recovered(&initial, &[&by_id])
                .expect("recovered")
                .report
                .forgotten,
            ["worker-1"]
        );
    }

    #[test]
    fn forgotten_manager_cannot_certify_itself_as_a_worker() {
        use bulkhead_identity::PrivateKey;
        use bulkhead_identity::x509::csr::PublicKey;

        use crate::ca::{CertificateValidity, issue_locally, node_template, renewal};

        let initial = fixture();
        let cluster = initial.state.cluster().expect("a cluster");
        let (worker, role) = (NodeId::from_bytes([5; 16]), bulkhead_proto::Role::Worker);
        let key = PrivateKey::generate().expect("a key");
        let key = PublicKey::from_spki(&key.public()).expect("a public key");
        let validity = CertificateValidity::of_role(role, cluster, NOW);
        let template = node_template(cluster, worker, role, &key, validity).expect("a template");
        let forged = issue_locally(&initial.ring, cluster, &template).expect("signed");
        for (forget, is_accepted) in [("worker-2", true), ("manager-2", false)] {
            let RecoveredCluster { state, report } = recovered(&initial, &[forget]).expect("recovered");
            let record = state.node(worker).expect("listed");
            let accepted = renewal::accept_unlisted_key(&state, record, &forged.certificate, &[], NOW);
            assert_eq!(accepted.is_some(), is_accepted, "{forget}");
            assert_eq!(report.reenroll_until != 0, is_accepted, "{forget}");
        }
    }

    #[test]
    fn quorum_recovery_keeps_credentials_and_revokes_login_tokens() {
        let mut initial = fixture();
        let mut admin = initial
            .state
            .named::<User>("admin")
            .expect("the first admin")
            .clone();
        admin.login_tokens.push(wire::LoginToken::default());
        apply(&mut initial.state, 21, vec![replace(admin.clone())]);
        let state = recovered(&initial, &[]).expect("recovered").state;
        let kept = state.named::<User>("admin").expect("kept");
        assert_eq!(
            (&kept.credentials, kept.login_tokens.len()),
            (&admin.credentials, 0)
        );
    }

    #[test]
    fn forgetting_a_user_revokes_the_credentials_from_it_only_if_it_expires() {
        for (expires_at, credentials_left) in [(0, 1), (NOW + 1, 0)] {
            let mut initial = fixture();
            let guest = User {
                id: vec![9; 16],
                name: "guest".into(),
                expires_at,
                ..Default::default()
            };
            let heir = User {
                id: vec![10; 16],
                name: "heir".into(),
                credentials: vec![wire::UserCredential {
                    key_id: vec![10; 32],
                    issued_by: vec![guest.id.clone()],
                    ..Default::default()
                }],
                ..Default::default()
            };
            apply(&mut initial.state, 21, vec![create(guest), create(heir)]);
            let state = recovered(&initial, &["guest"]).expect("recovered").state;
            let heir = state.named::<User>("heir").expect("kept");
            assert_eq!(heir.credentials.len(), credentials_left);
        }
    }

    #[test]
    fn recovery_makes_only_ready_workers_unknown_and_keeps_their_tasks() {
        for (before, after) in [
            (NodeStatus::Ready, NodeStatus::Unknown),
            (NodeStatus::Down, NodeStatus::Down),
        ] {
            let mut initial = fixture();
            let mut worker = initial.state.named::<Node>("worker-2").expect("listed").clone();
            worker.set_status(before);
            worker.session.get_or_insert_default().member_id = 1;
            apply(&mut initial.state, 21, vec![replace(worker)]);
            let state = recovered(&initial, &[]).expect("recovered").state;
            let worker = state.named::<Node>("worker-2").expect("kept");
            assert_eq!(worker.status(), after);
            assert_eq!(queries::is_connecting(worker), before == NodeStatus::Ready);
            assert!(state.tasks().eq(initial.state.tasks()));
            let state = recovered(&initial, &["worker-2"]).expect("recovered").state;
            assert!(state.named::<Node>("worker-2").is_none());
        }
    }

    #[test]
    fn quorum_recovery_suspends_node_groups() {
        let mut initial = fixture();
        let group = Group {
            id: vec![9; 16],
            name: "workers".into(),
            ..Default::default()
        };
        apply(&mut initial.state, 21, vec![create(group)]);
        let state = recovered(&initial, &[]).expect("recovered").state;
        assert!(state.named::<Group>("workers").expect("kept").suspended);
    }

    #[test]
    fn recovery_ends_the_expiry_of_volumes() {
        let mut initial = fixture();
        let volume = Volume {
            id: vec![9; 16],
            name: "copy".into(),
            expires_at: 5,
            ..Default::default()
        };
        apply(&mut initial.state, 21, vec![create(volume)]);
        let state = recovered(&initial, &[]).expect("recovered").state;
        assert_eq!(state.named::<Volume>("copy").expect("kept").expires_at, 0);
    }

    #[test]
    fn recovery_cannot_exclude_an_unknown_node_or_the_recovering_manager() {
        let initial = fixture();
        let forget_error = |name| recovered(&initial, &[name]).expect_err("the node cannot be forgotten");
        assert!(
            matches!(forget_error("worker-9"), ClusterRecoveryError::Forget(ExcludeNodeError::Unknown(name)) if name == "worker-9")
        );
        assert!(
            matches!(forget_error("manager-1"), ClusterRecoveryError::Forget(ExcludeNodeError::Kept(name)) if name == "manager-1")
        );
    }

    #[test]
    fn restored_manager_and_the_worker_of_its_machine_are_one_node() {
        use bulkhead_identity::PrivateKey;
        use bulkhead_identity::x509::csr::PublicKey;

        use crate::ca::bootstrap::InitialClusterMembers;

        let restore = |initial: &InitialCluster, has_worker| {
            let key = PrivateKey::generate().expect("a key");
            let members = InitialClusterMembers {
                ring: initial.ring.clone(),
                name: "worker-1".into(),
                advertise: "192.0.2.1:7443".into(),
                key: PublicKey::from_spki(&key.public()).expect("a public key"),
                description: wire::NodeDescription::of_this_release(),
                admin: None,
            };
            let options = ClusterRecoveryOptions {
                keep: None,
                ..epoch_options(initial, &[])
            };
            let cluster = options.cluster;
            let restored = start_new_epoch(&initial.state, options, |state| {
                let worker = members.own_worker(&initial.state, state, has_worker);
                members.records(state, cluster, worker, NOW)
            });
            restored.expect("restored").state
        };
        let machine = |state: &State| {
            let manager = queries::managers(state).next().expect("a manager");
            (manager.name.clone(), manager.companion_id.clone())
        };
        let (initial, one_node) = (fixture(), ("worker-1".to_owned(), vec![5; 16]));
        let by_name_alone = machine(&restore(&initial, false));
        assert_eq!(by_name_alone, ("worker-1-2".to_owned(), Vec::new()));
        let state = restore(&initial, true);
        assert_eq!(machine(&state), one_node);
        let with_both_roles = InitialCluster { state, ..initial };
        assert_eq!(machine(&restore(&with_both_roles, false)), one_node);
    }

    #[test]
    fn new_epoch_forgets_the_contact_of_a_provider_and_a_restore_also_revokes_its_key() {
        let mut initial = fixture();
        let user = |n: u8, name: &str, role| User {
            id: vec![n; 16],
            name: name.into(),
            bindings: vec![wire::RoleBinding::new(role, "")],
            credentials: vec![wire::UserCredential {
                key_id: vec![n; 32],
                ..Default::default()
            }],
            ..Default::default()
        };
        let provider = User {
            provider_status: Some(wire::ProviderStatus::default()),
            ..user(30, "cloud", UserRole::Provisioner)
        };
        let users = vec![create(provider), create(user(31, "viewer", UserRole::Viewer))];
        apply(&mut initial.state, 21, users);
        for (keep, provider_keys) in [(Some(initial.node), 1), (None, 0)] {
            let options = ClusterRecoveryOptions {
                keep,
                ..epoch_options(&initial, &[])
            };
            let outcome = start_new_epoch(&initial.state, options, |_| {
                Ok(vec![recovering_manager(&initial)])
            });
            let state = outcome.expect("recovered").state;
            let [provider, viewer] = ["cloud", "viewer"].map(|name| state.named::<User>(name).expect("kept"));
            assert_eq!(provider.provider_status, None);
            assert_eq!(
                (provider.credentials.len(), viewer.credentials.len()),
                (provider_keys, 1)
            );
        }
    }

    #[test]
    fn restoring_from_a_backup_replaces_all_previous_managers() {
        let initial = fixture();
        let outcome = start_new_epoch(
            &initial.state,
            ClusterRecoveryOptions {
                keep: None,
                ..epoch_options(&initial, &[])
            },
            |state| {
                assert_eq!(
                    queries::managers(state).count(),
                    0,
                    "the old managers are deleted, so their names are free"
                );
                Ok(vec![node(9, bulkhead_proto::Role::Manager, "manager-1")])
            },
        );
        let outcome = outcome.expect("recovered");
        assert_eq!(outcome.report.managers, ["manager-1", "manager-2", "manager-3"]);
    }
}
