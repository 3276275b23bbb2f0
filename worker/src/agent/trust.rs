//! The worker's copy of the cluster's TUF metadata, which decides what may start on this node.
//!
//! The worker pins the root in the host's trust file, or else the root in its join token. Without either, it pins
//! the first root that a manager sends, and starts nothing until then.
//!
//! From then on it follows only signed changes. It stores the metadata before it starts
//! anything that the metadata allows, so that it also detects a rollback after a restart. Metadata that fails
//! verification changes nothing, and never stops a running task.

mod backups;
mod bindings;
mod record;
mod removal;
mod replication;
mod services;
#[cfg(test)]
pub(crate) mod tests;
mod volumes;

use super::used_volumes::USED_VOLUMES_DIRECTORY;
use bindings::TaskAndVolumeIdBindings;
use bulkhead_identity::enrollment::join_token::JoinTrustPin;
use bulkhead_platform::sync::lock;
use bulkhead_proto::{ClusterId, NodeId, limits, wire};
use bulkhead_trust::{
    AdmissionDenial, DefinitionError, ExpiryCheck, HostTrustPin, MetadataFiles, MetadataFreshness,
    RoleSigners, RollbackCheck, RootDocument, ServiceDefinition, SignedContent, TrustError, TrustLevel,
    TrustedRepository, check_volume_access, role,
};
use bytes::Bytes;
use record::{ADMITTED_FILE, METADATA_FILE, PersistedTrustState};
use removal::GuardedVolumes;
pub(crate) use removal::VolumeNameGuard;
pub(crate) use services::SignedImport;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// Maximum total size of the TUF metadata files that a manager may send in one session.
const MAX_OFFERED_BYTES: usize = 128 * limits::MAX_TRUST_METADATA_BYTES;

/// The reason why the worker's signature checks deny a task or a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TrustDenial {
    #[error(transparent)]
    Admission(#[from] AdmissionDenial),
    #[error("the manager sent an image that differs from the digest in the service's spec")]
    OtherImage,
    #[error("the trust level is 'services', and the service cannot run because {0}")]
    Definition(#[from] DefinitionError),
    #[error("the manager sent a different spec for this task after the task had started")]
    Altered,
    #[error(
        "the manager sent a volume name that differs from the name that this node recorded for the volume"
    )]
    OtherVolume,
    #[error("the trust level is 'services', and the service's signed definition does not allow exec")]
    ExecNotAllowed,
    #[error(
        "writing to the volume is denied: the trust level is 'services', and no signed service that writes to this volume \
         has --allow-exec"
    )]
    VolumeWriteNotAllowed,
    #[error("the trust level is 'services', and no key holder has signed a permit for this restore")]
    RestoreNotAllowed,
    #[error("a signed archive can fill only a new volume")]
    VolumeNotNew,
    #[error("the archive differs from the one that was signed")]
    OtherArchive,
    #[error("the permit to fill the volume has expired")]
    PermitExpired,
    #[error("the permit to fill the volume has been used")]
    PermitUsed,
    #[error("no manager has sent the trust metadata")]
    NoMetadata,
    #[error("the manager's trust metadata was rejected: {0}")]
    Rejected(TrustError),
    #[error("the cluster's trust level is '{level}', but this host's trust file requires '{minimum}'")]
    LevelTooLow { level: TrustLevel, minimum: TrustLevel },
    #[error("this node starts no task, because {0}")]
    Unusable(String),
}

impl TrustDenial {
    /// Returns a message for the task's status, with the reason for the denial and how to fix it.
    pub(crate) fn message(&self) -> String {
        match self {
            Self::Admission(denial) => format!("denied: {self}; {}", denial.hint()),
            Self::LevelTooLow { minimum, .. } => {
                format!("denied: {self}; run `bulkhead trust level {minimum}`")
            }
            Self::NoMetadata => {
                format!("denied: {self}; upgrade the managers first, and check `bulkhead trust status`")
            }
            Self::Rejected(TrustError::VersionAhead { version, .. }) => {
                format!("denied: {self}; {}", TrustError::version_ahead_hint(*version))
            }
            Self::Rejected(_) => {
                format!(
                    "denied: {self}; run `bulkhead trust renew` if the cluster was restored from a backup, and otherwise \
                     compare `bulkhead trust pin` with the host's trust file"
                )
            }
            Self::Definition(_) => {
                format!("denied: {self}; a key holder must deploy the service again")
            }
            Self::ExecNotAllowed => {
                format!("denied: {self}; a key holder can run `bulkhead service update --allow-exec SERVICE`")
            }
            Self::VolumeWriteNotAllowed => {
                format!("denied: {self}; a key holder can run `bulkhead volume import NAME --replace --sign`")
            }
            Self::PermitExpired | Self::PermitUsed => {
                format!("denied: {self}; a key holder must repeat the command")
            }
            Self::RestoreNotAllowed => {
                format!("denied: {self}; a key holder must run `bulkhead backup restore`")
            }
            Self::OtherArchive => {
                format!("denied: {self}; its files must not change until the copy has ended")
            }
            Self::OtherImage | Self::Altered | Self::OtherVolume | Self::VolumeNotNew | Self::Unusable(_) => {
                format!("denied: {self}")
            }
        }
    }

    /// Returns whether the denial may be due to outdated or false data, so that switching to another manager
    /// could resolve it.
    pub(crate) fn may_be_outdated(&self) -> bool {
        match self {
            Self::Admission(AdmissionDenial::Revoked { .. })
            | Self::Unusable(_)
            | Self::ExecNotAllowed
            | Self::VolumeWriteNotAllowed
            | Self::RestoreNotAllowed
            | Self::VolumeNotNew
            | Self::PermitExpired
            | Self::PermitUsed
            | Self::OtherArchive => false,
            Self::Admission(_)
            | Self::OtherImage
            | Self::Definition(_)
            | Self::Altered
            | Self::OtherVolume
            | Self::NoMetadata
            | Self::Rejected(_)
            | Self::LevelTooLow { .. } => true,
        }
    }
}

/// The TUF metadata that this worker has verified. Clones share the same state.
#[derive(Debug, Clone)]
pub struct WorkerTrustStore {
    state: Arc<Mutex<Result<TrustState, String>>>,
    /// The record of each task's spec and each volume's name. It is separate from the TUF metadata, so that
    /// running tasks are still recognized if the metadata is unreadable.
    bindings: Arc<Mutex<Result<TaskAndVolumeIdBindings, String>>>,
    guarded_volumes: Arc<Mutex<GuardedVolumes>>,
}

#[derive(Debug)]
struct TrustState {
    host: HostTrustPin,
    /// The cluster in the worker's certificate.
    cluster: Option<ClusterId>,
    /// The node in the worker's certificate.
    node: Option<NodeId>,
    record: PersistedTrustState,
    /// The verified TUF repository, or `None` until the worker trusts a TUF root.
    repository: Option<TrustedRepository>,
    /// The trust level in the verified policy, which decides what must be signed.
    level: Option<TrustLevel>,
    /// The cluster epoch (the number of restores and recoveries) at the time when the metadata was accepted.
    epoch: u64,
    /// The TUF metadata files that the current manager has sent. Each is verified when it is first needed.
    offered: MetadataFiles,
    /// The cluster epoch of the manager that has sent `offered`.
    offered_epoch: u64,
    /// The reason why the current manager's latest metadata was not accepted.
    rejection: Option<TrustError>,
    /// A cache of the TUF target paths that were successfully checked against the current metadata.
    allowed: BTreeSet<String>,
}

impl WorkerTrustStore {
    /// Loads the TUF metadata that is stored in `directory`. `host_file` is the content of the file that pins
    /// a TUF root on this host. If either is unreadable, the worker starts no task.
    pub fn open(directory: &Path, host_file: Option<&str>) -> Self {
        let bindings = TaskAndVolumeIdBindings::open(directory);
        let state = match &bindings {
            Ok(_) => TrustState::open(directory, host_file),
            Err(reason) => Err(reason.clone()),
        };
        if let Err(reason) = &state {
            tracing::error!(reason, "this worker will start no task");
        }
        Self {
            state: Arc::new(Mutex::new(state)),
            bindings: Arc::new(Mutex::new(bindings)),
            guarded_volumes: Arc::default(),
        }
    }

    /// Stores what the join token of a new worker pins. Call this before the worker becomes a member.
    pub(crate) fn pin_at_join(directory: &Path, pin: JoinTrustPin) -> std::io::Result<()> {
        PersistedTrustState::create(directory, pin)
    }

    /// Deletes the records of a worker that is no longer a member. Its volumes stay on the disk, so their names stay too.
    /// A manager could otherwise present them as any other volume, or as new ones, after the next join.
    pub(crate) fn clear_membership(directory: &Path) -> std::io::Result<()> {
        bindings::remove_other_records(directory, &[])
    }

    /// Like [`Self::clear_membership`] and [`Self::pin_at_join`], for a worker that joins its own cluster again. It keeps the
    /// metadata of key holders, because a restored cluster and its join tokens lack the latest revocations.
    pub(crate) fn prepare_rejoin(directory: &Path, pin: Option<JoinTrustPin>) -> std::io::Result<()> {
        if PersistedTrustState::keep_for_rejoin(directory, pin)? {
            return bindings::remove_other_records(
                directory,
                &[USED_VOLUMES_DIRECTORY, METADATA_FILE, ADMITTED_FILE],
            );
        }
        bindings::remove_other_records(directory, &[USED_VOLUMES_DIRECTORY])?;
        pin.map_or(Ok(()), |pin| Self::pin_at_join(directory, pin))
    }

    /// Rejects metadata that names another cluster than `cluster` from now on.
    pub(crate) fn expect_cluster(&self, cluster: ClusterId) {
        if let Ok(state) = &mut *lock(&self.state) {
            state.cluster = Some(cluster);
            if let Some(repository) = &mut state.repository {
                repository.expect_cluster(cluster);
            }
        }
    }

    /// Accepts the permits that are signed for `node` from now on.
    pub(crate) fn expect_node(&self, node: NodeId) {
        if let Ok(state) = &mut *lock(&self.state) {
            state.node = Some(node);
        }
    }

    /// Returns the trust level that this worker enforces, or the strictest level if it is unknown. Returns
    /// `None` if the host pins nothing and no manager has ever sent a TUF root. The worker then starts no
    /// task, but keeps the tasks that an earlier release has started.
    fn level(&self) -> Option<TrustLevel> {
        match &*lock(&self.state) {
            Ok(state) if state.repository.is_none() && state.host == HostTrustPin::default() => None,
            Ok(state) => state
                .level
                .or(Some(TrustLevel::Services))
                .max(state.host.minimum_level),
            Err(_) => Some(TrustLevel::Services),
        }
    }

    /// Returns the version of the trusted root, or 0 if there is none.
    pub(crate) fn root_version(&self) -> u64 {
        let state = lock(&self.state);
        let repository = state.as_ref().ok().and_then(|state| state.repository.as_ref());
        repository.map_or(0, TrustedRepository::root_version)
    }

    /// Returns the digest of the trusted root. After a reset, a version no longer identifies a root.
    pub(crate) fn root_digest(&self) -> Option<bulkhead_proto::Digest> {
        let state = lock(&self.state);
        let root = state
            .as_ref()
            .ok()?
            .repository
            .as_ref()?
            .accepted_files()
            .get(role::ROOT)?;
        Some(bulkhead_proto::Digest::of(root))
    }

    /// Discards the unverified TUF metadata from the previous manager. Call this when the first assignments of a
    /// new manager session arrive.
    pub(crate) fn start_session(&self) {
        if let Ok(state) = &mut *lock(&self.state) {
            (state.offered, state.rejection) = (MetadataFiles::default(), None);
        }
    }

    /// Verifies and applies new TUF metadata files from a manager. `epoch` is that manager's cluster epoch,
    /// which increases with each restore.
    pub(crate) fn update_at(&self, files: Vec<wire::TrustMetadataFile>, epoch: u64, now_ms: i64) {
        if let Ok(state) = &mut *lock(&self.state)
            && !files.is_empty()
        {
            state.rejection = state.update(files, epoch, now_ms).err();
            if let Some(error) = &state.rejection {
                tracing::warn!(target: "audit", %error, "rejected the trust metadata from a manager");
            }
        }
    }

    /// Checks that an image or a service definition has a valid signature and is not revoked.
    pub(crate) fn check(&self, content: &SignedContent, now_ms: i64) -> Result<(), TrustDenial> {
        match &mut *lock(&self.state) {
            Ok(state) => state.check(content, now_ms),
            Err(reason) => Err(TrustDenial::Unusable(reason.clone())),
        }
    }

    /// Like [`Self::check`], for a definition with which a task or a request uses the volumes `used`.
    fn check_service(
        &self,
        definition: &ServiceDefinition,
        used: &[String],
        now_ms: i64,
    ) -> Result<(), TrustDenial> {
        match &mut *lock(&self.state) {
            Ok(state) => state.check_service(definition, used, now_ms),
            Err(reason) => Err(TrustDenial::Unusable(reason.clone())),
        }
    }

    /// Like [`Self::check`], for an import into `volume`. Its metadata comes with the request, and may be older or newer
    /// than the session's, so the worker keeps none of it. Returns the digest of the signed target.
    fn check_import(
        &self,
        (stack, volume): (&str, &str),
        content_for: impl FnOnce(NodeId) -> Option<SignedContent>,
        files: &[wire::TrustMetadataFile],
        now_ms: i64,
    ) -> Result<bulkhead_proto::Digest, TrustDenial> {
        let file = |file: &wire::TrustMetadataFile| (file.name.clone(), Bytes::from(file.content.clone()));
        let files = MetadataFiles(files.iter().map(file).collect());
        let guard = lock(&self.state);
        let state = guard
            .as_ref()
            .map_err(|reason| TrustDenial::Unusable(reason.clone()))?;
        let (Some(current), Some(level)) = (&state.repository, state.level) else {
            return Err(TrustDenial::NoMetadata);
        };
        if let Some(minimum) = state.host.minimum_level.filter(|minimum| level < *minimum) {
            return Err(TrustDenial::LevelTooLow { level, minimum });
        }
        let content = state.node.and_then(content_for);
        let content = content.ok_or(TrustDenial::VolumeWriteNotAllowed)?;
        let source = (&files, &state.offered);
        let mut repository = current.clone();
        state.version_limit(now_ms)(&mut repository);
        if repository.refresh(&source, ExpiryCheck::Skip).is_err() {
            repository = current.clone();
        }
        let freshness = MetadataFreshness::WithinGrace(now_ms);
        let signed = content.check(&mut repository, &source, freshness)?;
        check_volume_access(&mut repository, &source, &signed, (stack, volume), freshness)?;
        Ok(content.digest)
    }
}

impl TrustState {
    fn open(directory: &Path, host_file: Option<&str>) -> Result<Self, String> {
        let host = host_file
            .map(HostTrustPin::parse)
            .transpose()
            .map_err(|error| error.to_string())?
            .unwrap_or_default();
        let (record, files, epoch) = PersistedTrustState::open(directory, &host)?;
        let mut state = Self {
            host,
            cluster: None,
            node: None,
            record,
            repository: None,
            level: None,
            epoch,
            offered: MetadataFiles::default(),
            offered_epoch: epoch,
            rejection: None,
            allowed: BTreeSet::new(),
        };
        if !files.is_empty() {
            let opened = TrustedRepository::from_accepted_files(files, RollbackCheck::KeepNewerRole);
            let repository = opened.map_err(|error| format!("its pinned trust root is invalid: {error}"))?;
            // A root from the host's trust file has no other metadata yet.
            let mut refreshed = repository.clone();
            let policy = refreshed
                .refresh(&repository.as_source(), ExpiryCheck::Skip)
                .and_then(|()| refreshed.policy());
            state.level = policy.ok().map(|policy| policy.level);
            state.repository = Some(if state.level.is_some() {
                refreshed
            } else {
                repository
            });
        }
        Ok(state)
    }

    /// Verifies new TUF metadata files, and applies them atomically.
    fn update(
        &mut self,
        files: Vec<wire::TrustMetadataFile>,
        epoch: u64,
        now_ms: i64,
    ) -> Result<(), TrustError> {
        self.offered_epoch = epoch;
        let files = files
            .into_iter()
            .map(|file| (file.name, Bytes::from(file.content)));
        self.offered.0.extend(files);
        let sizes = self
            .offered
            .0
            .iter()
            .map(|(name, content)| name.len() + content.len());
        if sizes.sum::<usize>() > MAX_OFFERED_BYTES {
            self.offered.0.clear();
            return Err(TrustError::LimitExceeded {
                role: role::TARGETS.to_owned(),
                limit: MAX_OFFERED_BYTES,
                unit: "bytes",
            });
        }
        let mut repository = self.starting_point(epoch)?;
        if let Some(cluster) = self.cluster {
            repository.expect_cluster(cluster);
        }
        self.version_limit(now_ms)(&mut repository);
        // Expiry is checked for each task, together with the grace period.
        repository.refresh(&self.offered, ExpiryCheck::Skip)?;
        let lowest_version = self.record.join_pin.map_or(0, |pin| pin.policy_version);
        if repository.policy_version() < lowest_version {
            return Err(TrustError::Rollback {
                role: role::TARGETS.to_owned(),
                trusted: lowest_version,
                offered: repository.policy_version(),
            });
        }
        self.level = Some(repository.policy()?.level);
        self.epoch = self.epoch.max(epoch);
        self.allowed.clear();
        // The earlier keys may have been the managers', even if their root looked like one of key holders.
        if self.repository.as_ref().and_then(root_signers) != root_signers(&repository) {
            self.record.retain_admitted(|path| {
                let found = repository.find(path, &self.offered, ExpiryCheck::Skip);
                found.is_ok_and(|entry| {
                    entry.is_some_and(|entry| role::without_hash_bin(&entry.role) == role::CLUSTER)
                })
            });
        }
        // If this fails, `check` tries again before it allows anything.
        let _ = self.record.store(&repository, self.epoch);
        self.repository = Some(repository);
        Ok(())
    }

    /// Returns a function that limits the new versions of a repository. It does nothing while the managers hold all keys. A
    /// limit would then protect nothing, because they can replace the root.
    fn version_limit(&self, now_ms: i64) -> impl FnOnce(&mut TrustedRepository) + use<> {
        let pinned = self.record.join_pin.map(|pin| pin.policy_version);
        let is_limited =
            pinned.is_some() || self.level > Some(TrustLevel::Pinned) || self.host != HostTrustPin::default();
        move |repository: &mut TrustedRepository| {
            if is_limited {
                repository.limit_versions(now_ms);
                repository.accept_version(pinned.unwrap_or(0));
            }
        }
    }

    /// Returns the trusted TUF metadata against which an update is verified.
    ///
    /// After a restore from a backup, the cluster's metadata may be older than this worker's. A manager could
    /// fake a restore, so the worker still rejects older versions of any role that users have signed.
    fn starting_point(&self, epoch: u64) -> Result<TrustedRepository, TrustError> {
        let is_restored = epoch > self.epoch;
        let managers_hold_all_keys =
            self.level == Some(TrustLevel::Pinned) && self.host == HostTrustPin::default();
        match &self.repository {
            Some(repository) if !is_restored => Ok(repository.clone()),
            Some(repository) if !managers_hold_all_keys => {
                // Reloading also drops the verified copies of the timestamp and the snapshot.
                let files = repository.accepted_files().clone();
                let mut reloaded =
                    TrustedRepository::from_accepted_files(files, RollbackCheck::KeepNewerRole)?;
                reloaded.forget_snapshot();
                Ok(reloaded)
            }
            Some(_) | None => {
                let version = |name: &str| name.strip_suffix(".root")?.parse::<u64>().ok();
                let roots = self
                    .offered
                    .0
                    .iter()
                    .filter_map(|(name, file)| Some((version(name)?, file)));
                let is_allowed = |file: &Bytes| {
                    let pin = self.record.join_pin;
                    pin.is_none_or(|pin| RootDocument::digest_of(file) == Ok(pin.root_digest))
                };
                let allowed = roots.filter(|(_, file)| is_allowed(file));
                let newest = allowed.max_by_key(|(version, _)| *version);
                let (_, root) = newest.ok_or(TrustError::Missing {
                    role: role::ROOT.to_owned(),
                })?;
                TrustedRepository::from_root(root.clone(), RollbackCheck::KeepNewerRole)
            }
        }
    }

    /// Applies the files that were rejected because the clock was behind, once it is right. A manager sends each file once.
    fn retry_rejected_update(&mut self, now_ms: i64) {
        if let Some(TrustError::VersionAhead { accepted_from_ms, .. }) = self.rejection
            && now_ms >= accepted_from_ms
        {
            self.rejection = self.update(Vec::new(), self.offered_epoch, now_ms).err();
        }
    }

    fn check(&mut self, content: &SignedContent, now_ms: i64) -> Result<(), TrustDenial> {
        self.retry_rejected_update(now_ms);
        if self.allowed.contains(&content.path) {
            return Ok(());
        }
        let rejection = self.rejection.clone().map(TrustDenial::Rejected);
        let limit_versions = self.version_limit(now_ms);
        let (Some(repository), Some(level)) = (&mut self.repository, self.level) else {
            return Err(rejection.unwrap_or(TrustDenial::NoMetadata));
        };
        limit_versions(&mut *repository);
        if let Some(minimum) = self.host.minimum_level.filter(|minimum| level < *minimum) {
            return Err(TrustDenial::LevelTooLow { level, minimum });
        }
        let has_run_before = self.record.has_admitted(&content.path);
        let freshness = if has_run_before {
            MetadataFreshness::Any
        } else {
            MetadataFreshness::WithinGrace(now_ms)
        };
        match content.check(repository, &self.offered, freshness) {
            Ok(_) => {}
            // A manager that withholds a role cannot keep a task from restarting. The policy has not revoked it.
            Err(AdmissionDenial::Metadata(_)) if has_run_before => {}
            Err(denial @ AdmissionDenial::Revoked { .. }) => return Err(denial.into()),
            Err(denial) => return Err(rejection.unwrap_or_else(|| denial.into())),
        }
        self.record
            .store(repository, self.epoch)
            .map_err(TrustDenial::Unusable)?;
        self.record.add_admitted(&content.path);
        self.allowed.insert(content.path.clone());
        Ok(())
    }
}

/// Returns the keys that may replace the trusted root.
fn root_signers(repository: &TrustedRepository) -> Option<RoleSigners> {
    let root = RootDocument::parse(repository.accepted_files().get(role::ROOT)?).ok()?;
    root.signers(role::ROOT)
}
