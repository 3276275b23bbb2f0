//! The recovery key, and the backups that are encrypted to it.

use std::sync::Arc;

use bulkhead_identity::keys::recovery_key::{self, BackupAuthenticationKey};
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{
    BackupChunk, ChangeResponse, Cluster, ConfirmBackupRequest, Instance, RecoveryKey, Sealed,
    SetRecoveryKeyRequest,
};
use bulkhead_proto::{CallerClass, Code, Digest};
use bulkhead_raft::state::State;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use tonic::{Response, Status};

use crate::api::control::change::request_id;
use crate::api::control::check;
use crate::api::control::cluster;
use crate::api::control::observability::audit;
use crate::auth::authz::Principal;
use crate::context::ManagerContext;
use crate::keys::key_ring::KeyRing;
use crate::plan::AtomicChangeSet;
use crate::recovery::backup::{BackupAppendix, create_backup, record_backup};
use crate::status_error::{failed_precondition, internal};

/// Fails for a user, because the recovery key reveals every secret in the next backup. The exception is a cluster whose managers all
/// belong to node groups. They have no shell, and an administrator who never expires can log in as the provider that controls them.
pub(crate) fn check_may_set_key(state: &State, caller: CallerClass) -> Result<(), Status> {
    let state = state.unrestricted();
    let mut managers = state.nodes().filter(|node| node.role().is_raft_member());
    let ungrouped = managers.find(|node| state.all::<Instance>().all(|machine| machine.node_id != node.id));
    match ungrouped.filter(|_| caller != CallerClass::Local) {
        None => Ok(()),
        Some(node) => Err(Code::Denied.to_status(
            "users cannot set the recovery key, because it gives access to every secret in the next backup",
            format!(
                "run the command as root on {}, with --socket DIR/manager.sock",
                node.name
            ),
        )),
    }
}

/// Sets the recovery key, to which future backups are encrypted, to the public key in the request. Returns
/// the updated cluster object.
pub(crate) fn set_key(
    cluster: &Cluster,
    request: &SetRecoveryKeyRequest,
    ring: &KeyRing,
    now_ms: i64,
) -> Result<Cluster, Status> {
    if !recovery_key::is_valid_public_key(&request.public_key) {
        return Err(check::invalid("public_key", "not a valid X25519 public key"));
    }
    match &cluster.recovery_key {
        Some(key) if key.public == request.public_key => return Ok(cluster.clone()),
        Some(key) if !request.replace => {
            return Err(failed_precondition(
                Code::Conflict,
                format!(
                    "the cluster already has the recovery key {}",
                    recovery_key::fingerprint(&key.public)
                ),
                "keep using it, or repeat with --replace; earlier backups can only be decrypted with the old key",
            ));
        }
        Some(_) | None => {}
    }
    Ok(Cluster {
        recovery_key: Some(RecoveryKey {
            public: request.public_key.clone(),
            since: now_ms,
        }),
        backup_authentication_key: seal_authentication_key(cluster, &request.authentication_key, ring)?,
        ..cluster.clone()
    })
}

/// Encrypts the key that authenticates backups. A recovery key of version 1 has none.
fn seal_authentication_key(cluster: &Cluster, key: &[u8], ring: &KeyRing) -> Result<Option<Sealed>, Status> {
    if key.is_empty() {
        return Ok(None);
    }
    GatedFeature::AuthenticatedBackups.require(cluster.feature_version)?;
    let key = BackupAuthenticationKey::from_bytes(key);
    let key = key.ok_or_else(|| check::invalid("authentication_key", "must have 32 bytes"))?;
    let sealed = ring.seal_in_cluster(cluster, key.expose());
    sealed
        .map(Some)
        .map_err(|error| internal("cannot encrypt the key that authenticates backups", &error))
}

/// Streams a backup of the latest state. `volumes` is the number of volumes that the client appends to it.
/// The backup counts only after [`confirm`].
pub(crate) fn create(
    context: &Arc<ManagerContext>,
    actor: &str,
    volumes: u32,
) -> Result<BoxStream<'static, Result<BackupChunk, Status>>, Status> {
    let state = context.replica.state();
    let cluster = cluster(&state)?;
    let parts = create_backup(
        &state,
        cluster,
        &context.key_ring,
        &*context.entropy,
        context.now_ms(),
        BackupAppendix::Volumes(volumes),
    )?;
    tracing::info!(target: "audit", actor, index = state.index(), "creating a backup");
    let context = context.clone();
    // Although encrypted, a backup holds the whole cluster, so the caller must stay authorized until the last
    // chunk is sent.
    let sent = move |chunk: BackupChunk| {
        let context = context.clone();
        async move { context.pause_while_stale().await.map(|()| chunk) }
    };
    Ok(stream::iter(parts).then(sent).boxed())
}

/// Stores the time and the root CA of a backup that its client has stored. Every manager reports them from the cluster state.
pub(crate) async fn confirm(
    context: &ManagerContext,
    (caller, request): (Principal, ConfirmBackupRequest),
) -> Result<Response<ChangeResponse>, Status> {
    let id = request_id(&request.request_id)?;
    let root = <[u8; 32]>::try_from(&request.root_digest[..]);
    let root = Digest::from_bytes(root.map_err(|_| check::invalid("root_digest", "must have 32 bytes"))?);
    if request.at <= 0 {
        return Err(check::invalid("at", "must be the time in the backup's header"));
    }
    // A time in the future would silence the warning about an old backup.
    let now_ms = context.now_ms();
    let at = request.at.min(now_ms);
    let decide = |state: &State| {
        let old = cluster(state)?;
        let user_is_unchanged = caller.check_user_access(state, context.now_ms())?;
        // A slow backup must not hide a newer one.
        if at < old.last_backup_at && old.last_backup_at <= now_ms {
            return Ok(None);
        }
        let mut step = AtomicChangeSet::editing(old, |cluster| record_backup(cluster, at, root));
        // `ControlService::change_cluster` would add these, but it lets only admins change the cluster.
        step.preconditions.extend(user_is_unchanged);
        step.preconditions.extend(audit::quota(state, &caller.access));
        Ok(step.if_any())
    };
    let committed = context.change(&caller.actor, id, decide).await?;
    Ok(Response::new(ChangeResponse {
        index: committed.unwrap_or_else(|| context.replica.state().index()),
        ..ChangeResponse::default()
    }))
}

#[cfg(test)]
mod tests {
    use bulkhead_identity::keys::recovery_key::RecoveryKey as Key;
    use bulkhead_platform::environment::SystemEntropy;
    use bulkhead_proto::wire::{Group, Object, Role};
    use bulkhead_raft::state::StateObject as _;

    use super::*;
    use crate::api::control::testing::assert_error;
    use crate::testing::{TestManager, cluster_of, objects, ring, wait_until};

    #[tokio::test]
    async fn backup_outlasts_a_moment_of_staleness_but_sends_nothing_without_a_quorum() {
        let manager = TestManager::start().await;
        let public = Key::generate(&SystemEntropy).expect("random").public().to_vec();
        let state = manager.replica.state();
        let with_key = AtomicChangeSet::editing(cluster(&state).expect("a cluster"), |cluster| {
            cluster.recovery_key = Some(RecoveryKey { public, since: 1 });
        });
        manager.commit(with_key.changes).await;
        let start = || create(&manager.context, "admin", 0).expect("a backup");
        let (mut interrupted, mut isolated) = (start(), start());

        manager.fresh.expire();
        interrupted.next().await.expect("a chunk").expect("it has waited");

        manager.replica.shutdown().await;
        wait_until(|| !manager.fresh.is_fresh()).await;
        let status = isolated.next().await.expect("a status").expect_err("no data");
        assert_error(&status, Code::NoQuorum, "no contact with a leader", "");
    }

    #[test]
    fn existing_backup_recovery_key_is_overwritten_only_with_the_replace_flag() {
        let public = || {
            let key = Key::generate(&SystemEntropy).expect("random");
            key.public().to_vec()
        };
        let (one, two) = (public(), public());
        let request = |key: &[u8], replace| SetRecoveryKeyRequest {
            request_id: vec![1; 16],
            public_key: key.to_vec(),
            replace,
            ..Default::default()
        };
        let cluster = |key: Option<&[u8]>| Cluster {
            id: vec![9; 16],
            recovery_key: key.map(|key| RecoveryKey {
                public: key.to_vec(),
                since: 3,
            }),
            ..Default::default()
        };
        let public = |cluster: Result<Cluster, Status>| {
            let key = cluster.expect("allowed").recovery_key.expect("a key");
            (key.public, key.since)
        };
        let first = set_key(&cluster(None), &request(&one, false), &ring(1), 5);
        assert_eq!(public(first), (one.clone(), 5));
        let again = set_key(&cluster(Some(&one)), &request(&one, false), &ring(1), 5);
        assert_eq!(public(again), (one.clone(), 3), "the key is unchanged");
        let status = set_key(&cluster(Some(&one)), &request(&two, false), &ring(1), 5).expect_err("another");
        assert_error(
            &status,
            Code::Conflict,
            &recovery_key::fingerprint(&one),
            "--replace",
        );
        let replaced = set_key(&cluster(Some(&one)), &request(&two, true), &ring(1), 5);
        assert_eq!(public(replaced), (two, 5));
        for bad in [vec![0; 32], vec![7; 5]] {
            let status = set_key(&cluster(None), &request(&bad, false), &ring(1), 5).expect_err("no key");
            assert_error(&status, Code::BadField, "X25519", "");
        }
    }

    #[test]
    fn authentication_key_needs_feature_version_2_and_is_replaced_with_its_recovery_key() {
        let request = |authentication_key: &[u8]| SetRecoveryKeyRequest {
            public_key: Key::generate(&SystemEntropy).expect("random").public().to_vec(),
            authentication_key: authentication_key.to_vec(),
            replace: true,
            ..Default::default()
        };
        let set = |cluster: &Cluster, key: &[u8]| set_key(cluster, &request(key), &ring(1), 5);
        let cluster = |feature_version| Cluster {
            feature_version,
            ..cluster_of(&ring(1), [9; 16], 0)
        };
        let code = |result: Result<Cluster, Status>| {
            bulkhead_proto::status_error::code(&result.expect_err("rejected"))
        };
        assert_eq!(code(set(&cluster(1), &[7; 32])), Some(Code::Unsupported));
        assert_eq!(code(set(&cluster(2), &[7; 31])), Some(Code::BadField));
        let authenticating = set(&cluster(2), &[7; 32]).expect("allowed");
        assert!(authenticating.backup_authentication_key.is_some());
        let replaced = set(&authenticating, &[]).expect("a key of version 1");
        assert_eq!(replaced.backup_authentication_key, None);
    }

    #[test]
    fn user_sets_the_recovery_key_only_if_node_groups_own_all_managers() {
        for (role, is_allowed) in [(Role::Worker, true), (Role::Manager, false)] {
            let group = Group {
                id: vec![3; 16],
                name: "managers".into(),
                ..Default::default()
            };
            let machine = Instance {
                id: vec![4; 16],
                name: "grouped".into(),
                group_id: vec![3; 16],
                node_id: vec![1; 16],
                ..Default::default()
            };
            let state = objects::state([
                objects::node(1, "grouped", Role::Manager),
                objects::node(2, "server", role),
                Object {
                    object: Some(group.into_any()),
                },
                Object {
                    object: Some(machine.into_any()),
                },
            ]);
            assert_eq!(check_may_set_key(&state, CallerClass::User).is_ok(), is_allowed);
            check_may_set_key(&state, CallerClass::Local).expect("root on a manager");
        }
    }
}
