//! Starts a cluster on this manager: a new one (init), or one from a backup (restore).
//!
//! After a restore, this manager is the only voter of the next epoch. It has new keys, signed by the
//! cluster's root, whose key is in the backup. The user who restores becomes a new admin, because the
//! keys of the previous admins may be lost.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::backup::BackupError;
use bulkhead_identity::key_file::{KeyFile, ManagerKeyFileState, StandbyRecord};
use bulkhead_identity::keys::recovery_key::RecoveryKey;
use bulkhead_identity::x509::csr::PublicKey;
use bulkhead_identity::{Certificate, Credentials, PrivateKey};
use bulkhead_platform::environment::random;
use bulkhead_proto::wire::restore_request::Message;
use bulkhead_proto::wire::{
    DisasterRecovery, EnrollResponse, InitResponse, RestoreOptions, RestoreRequest, RestoreResponse,
    Transaction,
};
use bulkhead_proto::{Code, MemberId, NodeId, Role};
use bulkhead_raft::state::{FEATURE_VERSION, SnapshotError, State};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::environment::describe_host;
use super::error::StartClusterError;
use super::member::ActiveManager;
use super::stage::{DaemonStage, StageTransitionGuard};
use super::{ManagerDaemon, ManagerStopReason, election_timeout, voting};
use crate::ca::bootstrap::{FirstAdmin, FirstAdminLogin, InitOptions, InitialClusterMembers};
use crate::ca::{restore, trust};
use crate::enrollment::authentication::user_response;
use crate::enrollment::enrollment_response;
use crate::images::backup::BlobRestorer;
use crate::keys::autolock;
use crate::queries;
use crate::recovery::backup::{BackupReader, ClusterBackup, ReadBackupError};
use crate::recovery::{lost_nodes, new_epoch};
use crate::status_error::{invalid, malformed};

/// Time limit for the first manager to become the leader. A single voter needs only one election timeout.
const SELF_ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// A manager with new keys that is about to become the only voter of a cluster.
pub(super) struct FoundingManager {
    daemon: Arc<ManagerDaemon>,
    initial_members: InitialClusterMembers,
    key: PrivateKey,
    /// The manager-specific data of the key file. Its Raft member id and cluster epoch are filled in after
    /// the initial cluster state has been built.
    part: ManagerKeyFileState,
}

impl FoundingManager {
    /// Generates the manager's node id and keys.
    pub(super) fn new(
        daemon: &Arc<ManagerDaemon>,
        name: String,
        addresses: StandbyRecord,
        admin: Option<FirstAdmin>,
    ) -> Result<Self, StartClusterError> {
        let environment = &daemon.environment;
        let key = PrivateKey::generate()?;
        let part = environment.new_part(MemberId(0), 0, addresses)?;
        let initial_members = InitialClusterMembers {
            ring: environment.key_ring(NodeId::from_bytes(random(&*environment.entropy)?), &part),
            name,
            advertise: part.advertise.clone(),
            key: PublicKey::from_spki(&key.public())?,
            description: describe_host(&daemon.environment),
            admin,
        };
        Ok(Self {
            daemon: daemon.clone(),
            initial_members,
            key,
            part,
        })
    }

    /// Creates a new cluster with this manager as its only member.
    pub(super) async fn init(
        self,
        entering: StageTransitionGuard,
        options: InitOptions,
        actor: &str,
    ) -> Result<InitResponse, StartClusterError> {
        let (entropy, now) = (
            &*self.daemon.environment.entropy,
            self.daemon.environment.clock.now_ms(),
        );
        let transaction = Transaction {
            feature_version: FEATURE_VERSION,
            at: now,
            actor: actor.to_owned(),
            changes: self.initial_members.bootstrap_changes(options, now, entropy)?,
            ..Default::default()
        };
        let mut state = State::default();
        new_epoch::apply(&mut state, 1, &transaction)?;
        let (member, admin) = self.start(entering, state).await?;
        let lock = member.key_store.file().lock.clone();
        Ok(InitResponse {
            user: admin,
            node_id: member.node.to_wire(),
            name: member.key_store.name(),
            unlock_key: lock.map_or_else(String::new, |key| key.to_text().to_string()),
        })
    }

    /// Restores the cluster from a backup on this manager.
    pub(super) async fn restore(
        mut self,
        entering: StageTransitionGuard,
        backup: ClusterBackup,
        request: &RestoreOptions,
        actor: &str,
    ) -> Result<RestoreResponse, StartClusterError> {
        let before = &backup.cluster().ok_or(StartClusterError::EmptyBackup)?;
        self.initial_members.ring = self.initial_members.ring.with_keys(backup.keys);
        let ring = &self.initial_members.ring;
        if let Some(key) = backup.unlock_key {
            ring.hold_unlock_key(key);
        }
        let now_ms = self.daemon.environment.clock.now_ms();
        let mut cluster = restore::with_local_root(before, ring, now_ms)?;
        cluster.key_ring = ring.with_envelopes_for(before, ring.node(), &ring.public())?;
        if request.all_lost || request.is_drill {
            cluster.disaster_recovery = Some(DisasterRecovery {
                epoch: cluster.epoch + 1,
                at: now_ms,
                backup_at: backup.header.at,
                is_drill: request.is_drill,
                lost_nodes: lost_nodes::lost_workers(&backup.state),
            });
        }
        let options = new_epoch::ClusterRecoveryOptions {
            keep: None,
            forget: &request.forget,
            cluster: &cluster,
            now_ms,
            actor,
        };
        let initial_members = |state: &State| {
            let worker = self
                .initial_members
                .own_worker(&backup.state, state, request.has_worker);
            self.initial_members.records(state, &cluster, worker, now_ms)
        };
        let new_epoch::RecoveredCluster { state, report } =
            new_epoch::start_new_epoch(&backup.state, options, initial_members)?;
        let (member, admin) = self.start(entering, state).await?;
        tracing::warn!(
            target: "audit",
            actor,
            epoch = report.epoch,
            from_index = report.from_index,
            backup_at = backup.header.at,
            forgotten = ?report.forgotten,
            all_lost = request.all_lost,
            is_drill = request.is_drill,
            "the cluster was restored from a backup"
        );
        Ok(RestoreResponse {
            user: admin,
            node_id: member.node.to_wire(),
            name: member.key_store.name(),
            summary: Some(report),
        })
    }

    /// Starts this manager as the only voter of `state`, and returns the admin's credentials. On failure,
    /// stops it and removes the files that it wrote.
    async fn start(
        mut self,
        entering: StageTransitionGuard,
        state: State,
    ) -> Result<(Arc<ActiveManager>, Option<EnrollResponse>), StartClusterError> {
        let environment = &self.daemon.environment;
        let ring = &self.initial_members.ring;
        let own = enrollment_response(&state, ring.node(), &self.initial_members.key)?;
        let cluster = state.cluster().ok_or(StartClusterError::EmptyInitialState)?;
        let admin = match &self.initial_members.admin {
            Some(FirstAdmin {
                id,
                login: FirstAdminLogin::Key(key),
                ..
            }) => {
                let signed =
                    self.initial_members
                        .sign(cluster, *id, Role::User, key, environment.clock.now_ms())?;
                let user = state
                    .by_id(id.as_bytes())
                    .ok_or(StartClusterError::EmptyInitialState)?;
                Some(user_response(&state, user, signed.certificate)?)
            }
            Some(FirstAdmin {
                login: FirstAdminLogin::TokenHash(_),
                ..
            })
            | None => None,
        };
        let mut keys = KeyFile {
            credentials: Arc::new(Credentials {
                key: self.key,
                certificate: Certificate::from_der(&own.certificate)?,
                chain: own.chain,
                bundle: trust::bundle(cluster)?,
            }),
            name: own.name,
            managers: Vec::new(),
            manager: None,
            lock: autolock::active_key(cluster, ring)?,
            standby: None,
        };
        let started = async {
            election_timeout::store(environment, queries::timeouts(&state).election)?;
            environment
                .bootstrap_store(&mut self.part, ring.node(), state)
                .await?;
            keys.manager = Some(self.part);
            keys.save(&environment.key_file_path())?;
            let member = self.daemon.start(keys).await?;
            if let Err(error) = wait_until_elected(&member).await {
                let _already_stopping = member.end.try_send(ManagerStopReason::Stop);
                member.stopped.cancelled().await;
                return Err(error);
            }
            // The cluster now exists, so the admin needs the credentials even if this manager stops.
            voting::become_voter(&member).await;
            member.wait_until_fresh().await;
            Ok::<_, StartClusterError>(member)
        };
        let member = started.await.inspect_err(|_| {
            // No credentials were handed out yet, so nothing is lost. If a removal fails, the next attempt
            // reports it.
            let _ = std::fs::remove_file(environment.key_file_path());
            let _ = environment.remove_store(own.epoch);
        })?;
        entering.done(DaemonStage::Member(member.clone()));
        Ok((member, admin))
    }
}

/// Waits until the only voter has elected itself.
async fn wait_until_elected(member: &ActiveManager) -> Result<(), StartClusterError> {
    let mut leadership = member.replica.leadership();
    let elected = leadership.wait_for(|now| now.leading.is_some());
    timeout(SELF_ELECTION_TIMEOUT, elected)
        .await
        .map_err(StartClusterError::NotElected)?
        .map_err(|_| StartClusterError::ReplicaStopped)?;
    Ok(())
}

/// Reads the backup data that follows the first message of a restore request, and stores its blobs in `images`.
pub(super) async fn receive(
    messages: &mut Streaming<RestoreRequest>,
    key: &RecoveryKey,
    images: &Path,
) -> Result<ClusterBackup, Status> {
    let mut reader = BackupReader::new(key);
    let mut blobs = BlobRestorer::open(images)?;
    while let Some(message) = messages.message().await? {
        let Some(Message::Data(data)) = message.message else {
            let why = "only backup data may follow the first message of a restore request";
            return Err(invalid(why, "use a CLI version that matches the manager"));
        };
        let pieces = reader.push(&data).map_err(|error| invalid_backup(&error))?;
        for piece in pieces {
            blobs.write(piece).await?;
        }
    }
    let backup = reader.finish().map_err(|error| invalid_backup(&error))?;
    blobs.finish_blob().await?;
    Ok(backup)
}

fn invalid_backup(error: &ReadBackupError) -> Status {
    let (code, hint) = match error {
        ReadBackupError::File(BackupError::NotBackup | BackupError::Version) => (
            Code::NotBackup,
            "specify a file that `bulkhead backup create` wrote",
        ),
        ReadBackupError::State(SnapshotError::NewerRelease) => (
            Code::NotBackup,
            "install the release that `bulkhead backup inspect` shows, or a newer one",
        ),
        ReadBackupError::File(BackupError::Key { .. }) => (
            Code::WrongRecoveryKey,
            "specify the recovery key that was in use when the backup was created",
        ),
        ReadBackupError::File(_)
        | ReadBackupError::State(_)
        | ReadBackupError::Manifest
        | ReadBackupError::Header => (
            Code::CorruptBackup,
            "use another copy of the backup, or an older one; \
             `bulkhead backup verify` checks one without a cluster",
        ),
    };
    malformed(code, format!("cannot read the backup: {error}"), hint)
}
