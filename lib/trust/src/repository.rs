//! The client workflow of the TUF specification (section 5).
//!
//! `sigstore-tuf` checks the signatures, versions and hashes of each file. This module decides which file to read next,
//! limits the work, counts keys instead of key ids, and remembers what it has accepted.

mod search;

use std::collections::BTreeMap;

use bulkhead_proto::mutants::{Bug, is_injected};
use bulkhead_proto::{ClusterId, limits};
use bytes::Bytes;
use sigstore_tuf::{Error as TufError, Key, Metadata, RoleKeys, Snapshot, Targets, TrustedMetadataSet};
use tuf_jiff::Timestamp;

pub use self::search::{UnverifiedDelegations, VerifiedTarget};
use crate::document::{
    CLUSTER_FIELD, MetadataHeader, MetadataScope, SignedEnvelope, parse_document, parse_policy,
};
use crate::{
    MetadataFiles, MetadataRequest, MetadataSource, PublicKey, RoleSigners, RootDocument, TargetsDocument,
    TrustError, TrustPolicy, crypto, key, path, role,
};

/// Maximum amount by which the version of new TUF metadata may exceed the current time: one day. Versions are
/// timestamps in milliseconds.
pub(crate) const MAX_VERSION_LEAD_MS: i64 = 86_400_000;
/// The length of the fixed intervals within which a version that is ahead of the clock may still rise: one hour.
const VERSION_INTERVAL_MS: u64 = 3_600_000;

/// The rule for whether expired TUF metadata is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpiryCheck {
    /// Reject metadata that has expired at this time, in milliseconds since the Unix epoch.
    At(i64),
    /// Accept expired TUF metadata. The caller either renews the metadata, or applies its own grace period to
    /// [`VerifiedTarget::expires_at_ms`].
    Skip,
}

impl ExpiryCheck {
    fn time(self) -> Timestamp {
        match self {
            _ if is_injected(Bug::SkipsMetadataExpiry) => Timestamp::MIN,
            Self::At(now_ms) => Timestamp::from_millisecond(now_ms).unwrap_or(Timestamp::MAX),
            Self::Skip => Timestamp::MIN,
        }
    }
}

/// The TUF metadata files whose versions a client compares with those it accepted earlier, to detect a
/// rollback attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RollbackCheck {
    /// Check only the TUF timestamp and snapshot for a rollback, as the specification requires. A new
    /// snapshot key resets the remembered versions of all roles.
    Snapshot,
    /// Also check each TUF targets file for a rollback. Neither the snapshot key nor a change of the role's own
    /// keys brings back an older file. Delegated roles must follow the naming scheme in [`role`].
    EveryRole,
    /// Check every role for a rollback, like `EveryRole`. But if the TUF snapshot lists an older version of
    /// `targets` or of a delegated role, use the newer file that was accepted earlier instead of failing. This case
    /// occurs after a restore from a backup, until the role is signed again.
    KeepNewerRole,
}

/// The version, expiry time and signatures of a TUF role's verified metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoleStatus {
    /// The version of the metadata.
    pub version: u64,
    /// The metadata's expiry time, in milliseconds since the Unix epoch.
    pub expires_at_ms: i64,
    /// The keys that may sign the TUF role's metadata.
    pub signers: RoleSigners,
    /// The keys that have signed this version of the metadata.
    pub signed_by: Vec<PublicKey>,
}

/// The TUF metadata that a client has verified, starting from the root metadata that it has pinned.
///
/// A method that fails keeps the files that it verified before the failure. To apply an update entirely or not at all,
/// apply it to a clone.
#[derive(Debug, Clone)]
pub struct TrustedRepository {
    verified: TrustedMetadataSet,
    /// The latest verified metadata file of each TUF role, keyed by the role's name.
    accepted: BTreeMap<String, Bytes>,
    rollback_check: RollbackCheck,
    /// The accepted role `targets`, while the snapshot lists an older version. `verified` then has no targets roles.
    kept_targets: Option<Box<Targets>>,
    /// The ID of the client's own cluster, if the client has set it.
    own_cluster: Option<String>,
    /// The time that limits the versions of targets roles, if the client has set it.
    now_ms: Option<i64>,
    /// The version that [`Self::accept_version`] has set.
    accepted_version: u64,
}

impl TrustedRepository {
    /// Creates a TUF client from a root metadata file that the caller trusts.
    pub fn from_root(root: Bytes, rollback_check: RollbackCheck) -> Result<Self, TrustError> {
        Self::from_accepted_files([(role::ROOT.to_owned(), root)].into(), rollback_check)
    }

    /// Restores a TUF client from the files that [`accepted_files`](Self::accepted_files) returned earlier.
    /// Call [`refresh`](Self::refresh) next.
    pub fn from_accepted_files(
        accepted: BTreeMap<String, Bytes>,
        rollback_check: RollbackCheck,
    ) -> Result<Self, TrustError> {
        let root = accepted
            .get(role::ROOT)
            .ok_or_else(|| TrustError::missing(role::ROOT))?;
        Ok(Self {
            verified: load_root(root)?,
            accepted,
            rollback_check,
            kept_targets: None,
            own_cluster: None,
            now_ms: None,
            accepted_version: 0,
        })
    }

    /// Rejects metadata that names another cluster than `cluster` from now on. Without this call, the client
    /// expects the cluster that its root names, and a root from before feature version 2 names none.
    pub fn expect_cluster(&mut self, cluster: ClusterId) {
        self.own_cluster = Some(cluster.to_string());
    }

    /// Rejects new versions of targets roles that are more than a day ahead of `now_ms` from now on, after adding the root's
    /// [offset](RootDocument::version_offset_days).
    ///
    /// A client that stores its accepted files needs this. It never forgets the version of such a role, so a stolen key
    /// could otherwise use up the versions. The other roles need no limit: a root's version rises in steps of one, and
    /// new keys reset the versions of the snapshot and the timestamp.
    pub fn limit_versions(&mut self, now_ms: i64) {
        self.now_ms = Some(now_ms);
    }

    /// Raises the limit of [`Self::limit_versions`] as if the clock had reached `version`, which must not come from a manager.
    pub fn accept_version(&mut self, version: u64) {
        self.accepted_version = version;
    }

    /// Returns the [offset](RootDocument::version_offset_days) of the trusted root in milliseconds.
    pub(crate) fn version_offset_ms(&self) -> i64 {
        let root = self.accepted.get(role::ROOT);
        root.map_or(0, |file| RootDocument::version_offset_ms_of(file))
    }

    /// Applies the limit of [`Self::limit_versions`] to a version of a targets role.
    fn check_version_lead(&self, role: &str, version: u64) -> Result<(), TrustError> {
        let Some(now_ms) = self.now_ms else {
            return Ok(());
        };
        let earliest_ms = i64::try_from(version).unwrap_or(i64::MAX) - MAX_VERSION_LEAD_MS;
        if now_ms.max(i64::try_from(self.accepted_version).unwrap_or(0)) >= earliest_ms {
            return Ok(());
        }
        let accepted_from_ms = earliest_ms - self.version_offset_ms();
        if now_ms >= accepted_from_ms {
            return Ok(());
        }
        // After clocks that were ahead are corrected, each version is one above the last. The interval is fixed,
        // because a limit relative to the accepted version could be raised step by step.
        let previous = self.accepted.get(role);
        let previous = previous.and_then(|file| parse_document::<MetadataHeader>(role, file).ok());
        let accepted = previous
            .map_or(0, |header| header.version)
            .max(self.policy_version());
        if version / VERSION_INTERVAL_MS <= accepted / VERSION_INTERVAL_MS {
            return Ok(());
        }
        Err(TrustError::VersionAhead {
            role: role.to_owned(),
            version,
            accepted_from_ms,
        })
    }

    /// Returns the cluster that the verified root names.
    fn cluster_of_root(&self) -> Option<&str> {
        self.verified.root().extra.get(CLUSTER_FIELD)?.as_str()
    }

    /// Returns the cluster that the verified root or the verified role `targets` names.
    pub(crate) fn named_cluster(&self) -> Option<&str> {
        self.cluster_of_root().or_else(|| {
            let targets = self.top_level_targets()?;
            targets.extra.get(CLUSTER_FIELD)?.as_str()
        })
    }

    /// Rejects a metadata file of another cluster. A file that names no cluster is valid only until the root or
    /// a version of the same role has named one.
    pub(crate) fn check_cluster(&self, role: &str, scope: &MetadataScope) -> Result<(), TrustError> {
        let expected = self.own_cluster.as_deref().or_else(|| self.cluster_of_root());
        let was_named = || {
            let previous = self
                .accepted
                .get(role)
                .map(|file| MetadataScope::parse(role, file));
            previous.is_some_and(|scope| scope.is_ok_and(|scope| scope.cluster.is_some()))
        };
        let is_required =
            || role::must_name_cluster(role) && (self.cluster_of_root().is_some() || was_named());
        match scope.cluster.as_deref() {
            Some(named) if expected.is_some_and(|expected| expected != named) => {
                Err(TrustError::OtherCluster {
                    role: role.to_owned(),
                })
            }
            None if is_required() => Err(TrustError::NoCluster {
                role: role.to_owned(),
            }),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the latest verified metadata file of each TUF role, keyed by the role's name. A client stores
    /// these files before it relies on them, so that it detects a rollback even after a restart.
    pub fn accepted_files(&self) -> &BTreeMap<String, Bytes> {
        &self.accepted
    }

    /// Returns the version of the trusted TUF root metadata.
    pub fn root_version(&self) -> u64 {
        self.verified.root().version
    }

    /// Returns the already verified TUF metadata files as a [`MetadataSource`]. Combine it with a source of
    /// newer files, so that only changed files have to be fetched.
    pub fn as_source(&self) -> MetadataFiles {
        MetadataFiles(self.accepted.clone())
    }

    /// Discards the verified TUF timestamp and snapshot. This is needed after a cluster restore, when the new
    /// snapshot may lack roles that the old one listed.
    pub fn forget_snapshot(&mut self) {
        self.accepted.remove(role::TIMESTAMP);
        self.accepted.remove(role::SNAPSHOT);
    }

    /// Fetches and verifies the metadata of the four top-level TUF roles from `source` (TUF specification,
    /// sections 5.3 to 5.6).
    pub fn refresh(&mut self, source: &dyn MetadataSource, expiry: ExpiryCheck) -> Result<(), TrustError> {
        let now = expiry.time();
        self.follow_root_rotations(source)?;
        self.verified
            .check_root_expired(now)
            .map_err(tuf_error(role::ROOT))?;
        self.update_timestamp(source, now)?;
        self.update_snapshot(source, now)?;
        self.kept_targets = None;
        if let Err(error) = self.load_role(role::TARGETS, role::ROOT, source, now) {
            let newer = self.newer_accepted_role(role::TARGETS, role::ROOT, expiry);
            self.kept_targets = Some(Box::new(newer.ok_or(error)?));
        }
        Ok(())
    }

    /// Returns the role `targets` that is in effect, or `None` before a refresh.
    fn top_level_targets(&self) -> Option<&Targets> {
        let kept = self.kept_targets.as_deref();
        kept.or_else(|| self.verified.targets_role(role::TARGETS))
    }

    /// Follows the chain of roots in `source` to its end, and reads no other role (TUF specification, section 5.3).
    pub fn follow_root_rotations(&mut self, source: &dyn MetadataSource) -> Result<(), TrustError> {
        for _ in 0..limits::MAX_TRUST_ROOT_VERSIONS {
            let version = self.root_version().saturating_add(1);
            let Some(file) = self.read(source, role::ROOT, Some(version))? else {
                return Ok(());
            };
            load_root(&file)?;
            self.check_cluster(role::ROOT, &MetadataScope::parse(role::ROOT, &file)?)?;
            let previous = self.verified.root().clone();
            self.verified.update_root(&file).map_err(tuf_error(role::ROOT))?;
            self.accepted.insert(role::ROOT.to_owned(), file);
            // The new root may list other keys for it.
            self.kept_targets = None;
            // Section 5.3.11: new online keys undo a fast-forward attack.
            let root = self.verified.root();
            if [role::TIMESTAMP, role::SNAPSHOT]
                .iter()
                .any(|role| previous.role(role) != root.role(role))
            {
                self.forget_snapshot();
            }
        }
        Err(TrustError::limit(
            role::ROOT,
            limits::MAX_TRUST_ROOT_VERSIONS,
            "versions",
        ))
    }

    fn update_timestamp(&mut self, source: &dyn MetadataSource, now: Timestamp) -> Result<(), TrustError> {
        // After a restart or a root rotation, the accepted files set the lowest versions, even if they have expired. The
        // snapshot may be older than the timestamp, so its versions are compared in `update_snapshot`.
        if let (None, Some(file)) = (self.verified.timestamp(), self.accepted.get(role::TIMESTAMP)) {
            // A file that the root's keys no longer verify sets no lowest version.
            let _ = self.verified.update_timestamp(file, Timestamp::MIN);
        }
        let file = self.read_required(source, role::TIMESTAMP, None)?;
        match self.verified.update_timestamp(&file, now) {
            Ok(()) => self.accept(role::TIMESTAMP, file),
            Err(TufError::EqualVersion { .. }) => {}
            Err(error) => return Err(TrustError::from_tuf(role::TIMESTAMP, error)),
        }
        self.verified
            .check_timestamp_expired(now)
            .map_err(tuf_error(role::TIMESTAMP))
    }

    fn update_snapshot(&mut self, source: &dyn MetadataSource, now: Timestamp) -> Result<(), TrustError> {
        let timestamp = self
            .verified
            .timestamp()
            .and_then(|timestamp| timestamp.snapshot_meta());
        let version = timestamp
            .ok_or_else(|| TrustError::malformed(role::TIMESTAMP, "it names no snapshot"))?
            .version;
        if self
            .verified
            .snapshot()
            .is_some_and(|snapshot| snapshot.version == version)
        {
            return self
                .verified
                .check_snapshot_expired(now)
                .map_err(tuf_error(role::SNAPSHOT));
        }
        let previous = self.accepted.get(role::SNAPSHOT);
        if previous.is_some_and(|file| self.verified.update_snapshot(file, now).is_ok()) {
            return Ok(());
        }
        let file = self.read_required(source, role::SNAPSHOT, Some(version))?;
        let mut updated = self.verified.clone();
        updated
            .update_snapshot(&file, now)
            .map_err(tuf_error(role::SNAPSHOT))?;
        if let (Some(previous), Some(next)) = (previous, updated.snapshot()) {
            check_snapshot_versions(previous, next, &updated)?;
        }
        self.verified = updated;
        self.accept(role::SNAPSHOT, file);
        Ok(())
    }

    /// Loads and verifies the metadata of a TUF role, with the keys that its parent role `delegator` lists
    /// for it (TUF specification, section 5.6). The parent must already be verified.
    fn load_role(
        &mut self,
        role: &str,
        delegator: &str,
        source: &dyn MetadataSource,
        now: Timestamp,
    ) -> Result<(), TrustError> {
        // Versions are remembered by name, so a role that borrowed the name of another could reset that role's version.
        if self.rollback_check != RollbackCheck::Snapshot && role::delegator_of(role) != delegator {
            return Err(TrustError::malformed(
                delegator,
                format!("it may not delegate to {role}"),
            ));
        }
        let (keys, role_keys) = self.role_keys(role, delegator)?;
        check_keys(role, &keys, &role_keys)?;
        if let Some(loaded) = self.verified.targets_role(role) {
            return match role {
                role::TARGETS if loaded.expires >= now => Ok(()),
                role::TARGETS => Err(TrustError::Expired {
                    role: role.to_owned(),
                    expired_at_ms: loaded.expires.as_millisecond(),
                }),
                // Several roles may delegate to the same name, each with other keys.
                _ => self
                    .verified
                    .verify_delegated_targets(role, delegator, now)
                    .map(drop)
                    .map_err(tuf_error(role)),
            };
        }
        let listed = self
            .verified
            .snapshot()
            .and_then(|snapshot| snapshot.meta.get(&format!("{role}.json")));
        let version = listed.ok_or_else(|| TrustError::missing(role))?.version;
        let previous = self.accepted.get(role).cloned();
        if previous
            .as_ref()
            .is_some_and(|file| self.verify_role(role, delegator, file, now).is_ok())
        {
            return Ok(());
        }
        // `verify_role` checks that the file has the listed version.
        self.check_version_lead(role, version)?;
        let file = self.read_required(source, role, Some(version))?;
        if let (RollbackCheck::EveryRole | RollbackCheck::KeepNewerRole, Some(previous)) =
            (self.rollback_check, &previous)
        {
            check_role_version(role, previous, &file)?;
        }
        self.verify_role(role, delegator, &file, now)?;
        self.accept(role, file);
        Ok(())
    }

    fn verify_role(
        &mut self,
        role: &str,
        delegator: &str,
        file: &[u8],
        now: Timestamp,
    ) -> Result<(), TrustError> {
        self.check_scope(role, file)?;
        let verified = match (role, delegator) {
            (role::TARGETS, role::ROOT) => self.verified.update_targets(file, now),
            _ => self.verified.update_delegated_targets(file, role, delegator, now),
        };
        verified.map(drop).map_err(tuf_error(role))
    }

    /// Rejects a metadata file that was signed for another role or another cluster.
    fn check_scope(&self, role: &str, file: &[u8]) -> Result<(), TrustError> {
        let scope = MetadataScope::parse(role, file)?;
        if scope.role.as_deref().is_some_and(|named| named != role) {
            return Err(TrustError::malformed(role, "it was signed for another role"));
        }
        self.check_cluster(role, &scope)
    }

    fn role_keys(
        &self,
        role: &str,
        delegator: &str,
    ) -> Result<(BTreeMap<String, Key>, RoleKeys), TrustError> {
        let found = if delegator == role::ROOT {
            let root = self.verified.root();
            root.role(role).map(|keys| (root.keys.clone(), keys.clone()))
        } else {
            let delegations = self
                .verified
                .targets_role(delegator)
                .and_then(|targets| targets.delegations.as_ref());
            delegations.and_then(|list| {
                let delegation = list.roles.iter().find(|delegation| delegation.name == role)?;
                Some((list.keys.clone(), delegation.role_keys()))
            })
        };
        found.ok_or_else(|| TrustError::NotDelegated {
            role: role.to_owned(),
            path: "anything".to_owned(),
        })
    }

    fn accept(&mut self, role: &str, file: Bytes) {
        self.accepted.insert(role.to_owned(), file);
    }

    fn read(
        &self,
        source: &dyn MetadataSource,
        role: &str,
        version: Option<u64>,
    ) -> Result<Option<Bytes>, TrustError> {
        let max_bytes = limits::MAX_TRUST_METADATA_BYTES;
        let consistent_snapshot = self.verified.root().consistent_snapshot;
        match source.read(MetadataRequest {
            role,
            version,
            consistent_snapshot,
            max_bytes,
        })? {
            Some(file) if file.len() > max_bytes => Err(TrustError::limit(role, max_bytes, "bytes")),
            file => Ok(file),
        }
    }

    fn read_required(
        &self,
        source: &dyn MetadataSource,
        role: &str,
        version: Option<u64>,
    ) -> Result<Bytes, TrustError> {
        self.read(source, role, version)?
            .ok_or_else(|| TrustError::missing(role))
    }

    /// Returns the cluster's trust policy. Call [`refresh`](Self::refresh) first.
    pub fn policy(&self) -> Result<TrustPolicy, TrustError> {
        let targets = self
            .top_level_targets()
            .ok_or_else(|| TrustError::missing(role::TARGETS))?;
        parse_policy(
            targets
                .target(path::POLICY)
                .and_then(|entry| entry.custom.as_ref()),
        )
    }

    /// Returns the version of the verified role `targets`, which holds the policy, or 0 before a refresh.
    pub fn policy_version(&self) -> u64 {
        self.top_level_targets().map_or(0, |targets| targets.version)
    }

    /// Returns the current metadata file of a TUF role, after verifying it and the roles that delegate to it.
    /// Expiry is not checked.
    pub fn role_file(&mut self, role: &str, source: &dyn MetadataSource) -> Result<Bytes, TrustError> {
        if role.matches('.').count() > limits::MAX_TRUST_ROLES_PER_SEARCH {
            return Err(TrustError::limit(
                role::TARGETS,
                limits::MAX_TRUST_ROLES_PER_SEARCH,
                "nested delegations",
            ));
        }
        if !matches!(role, role::ROOT | role::TIMESTAMP | role::SNAPSHOT) {
            let delegator = role::delegator_of(role);
            self.role_file(delegator, source)?;
            self.load_role(role, delegator, source, Timestamp::MIN)?;
        }
        self.accepted
            .get(role)
            .cloned()
            .ok_or_else(|| TrustError::missing(role))
    }

    /// Verifies the metadata of a TUF role, and returns its version, expiry time and signatures. Expiry is
    /// not checked.
    pub fn role_status(&mut self, role: &str, source: &dyn MetadataSource) -> Result<RoleStatus, TrustError> {
        let envelope = SignedEnvelope::parse(role, &self.role_file(role, source)?)?;
        let delegator_file = self.role_file(role::delegator_of(role), source)?;
        let signers = signers_in(role, &delegator_file)?;
        let header: MetadataHeader = envelope.document(role)?;
        Ok(RoleStatus {
            version: header.version,
            expires_at_ms: header.expires_at_ms(role)?,
            signed_by: envelope.signed_by(role, &signers.keys)?,
            signers,
        })
    }

    /// Returns the version that the TUF snapshot lists for a targets role, even if the role's delegation has
    /// been removed.
    pub(crate) fn listed_version(&self, role: &str) -> Option<u64> {
        Some(
            self.verified
                .snapshot()?
                .meta
                .get(&format!("{role}.json"))?
                .version,
        )
    }
}

/// Returns the keys of a TUF role, as listed in the metadata file of the role that delegates to it.
pub(crate) fn signers_in(role: &str, delegator_file: &[u8]) -> Result<RoleSigners, TrustError> {
    let signers = match role::delegator_of(role) {
        role::ROOT => RootDocument::parse(delegator_file)?.signers(role),
        delegator => {
            let mut delegations = TargetsDocument::parse(delegator, delegator_file)?
                .delegations()
                .into_iter();
            delegations
                .find(|delegation| delegation.role == role)
                .map(|delegation| delegation.signers)
        }
    };
    signers.ok_or_else(|| TrustError::NotDelegated {
        role: role.to_owned(),
        path: "anything".to_owned(),
    })
}

fn tuf_error(role: &str) -> impl Fn(TufError) -> TrustError {
    move |error| TrustError::from_tuf(role, error)
}

/// Parses TUF root metadata, and verifies that the root keys which it lists have signed it.
fn load_root(file: &[u8]) -> Result<TrustedMetadataSet, TrustError> {
    crypto::install_provider();
    if file.len() > limits::MAX_TRUST_METADATA_BYTES {
        return Err(TrustError::limit(
            role::ROOT,
            limits::MAX_TRUST_METADATA_BYTES,
            "bytes",
        ));
    }
    // The number of keys bounds the number of signatures that are verified, so it is checked first.
    let root = Metadata::<sigstore_tuf::Root>::from_slice(file)
        .map_err(tuf_error(role::ROOT))?
        .into_signed();
    for role in [role::ROOT, role::TARGETS, role::SNAPSHOT, role::TIMESTAMP] {
        let role_keys = root
            .role(role)
            .ok_or_else(|| TrustError::malformed(role::ROOT, format!("it has no keys for {role}")))?;
        check_keys(role, &root.keys, role_keys)?;
    }
    TrustedMetadataSet::from_root(file).map_err(tuf_error(role::ROOT))
}

/// Rejects a TUF role that has too many keys, or that lists one public key under several ids. The signature
/// threshold counts key ids, so such a key would count more than once.
fn check_keys(role: &str, keys: &BTreeMap<String, Key>, role_keys: &RoleKeys) -> Result<(), TrustError> {
    if role_keys.keyids.len() > limits::MAX_TRUST_KEYS_PER_ROLE {
        return Err(TrustError::limit(role, limits::MAX_TRUST_KEYS_PER_ROLE, "keys"));
    }
    let listed = role_keys.keyids.iter().filter_map(|id| keys.get(id));
    if role_keys.threshold > 1 && key::has_duplicate(listed) && !is_injected(Bug::CountsKeyTwice) {
        return Err(TrustError::malformed(
            role,
            "its threshold counts the same public key twice",
        ));
    }
    Ok(())
}

/// Rejects a TUF snapshot that omits a file of the previous snapshot, or lists a lower version for it (TUF
/// specification, section 5.5.5).
fn check_snapshot_versions(
    previous: &[u8],
    next: &Snapshot,
    verified: &TrustedMetadataSet,
) -> Result<(), TrustError> {
    let root = verified.root();
    let previous = Metadata::<Snapshot>::from_slice(previous)
        .ok()
        .filter(|previous| {
            let keys = root.role(role::SNAPSHOT);
            keys.is_some_and(|keys| {
                previous
                    .verify_threshold(&root.keys, keys, role::SNAPSHOT)
                    .is_ok()
            })
        });
    for (name, listed) in previous.iter().flat_map(|previous| &previous.signed().meta) {
        let offered = next.meta.get(name).map_or(0, |file| file.version);
        if offered < listed.version {
            let role = name.strip_suffix(".json").unwrap_or(name).to_owned();
            return Err(TrustError::Rollback {
                role,
                trusted: listed.version,
                offered,
            });
        }
    }
    Ok(())
}

/// Rejects a TUF targets file that is a rollback of the `previous` file of the same role.
///
/// A change of keys does not reset the version, because a manager could hold that change back and use it to undo
/// everything that was signed since. Instead, a limit on versions keeps a stolen key from using them up.
fn check_role_version(role: &str, previous: &[u8], next: &[u8]) -> Result<(), TrustError> {
    let parse = |file| Metadata::<Targets>::from_slice(file).map_err(tuf_error(role));
    let (previous, next) = (parse(previous)?, parse(next)?);
    let (trusted, offered) = (previous.signed().version, next.signed().version);
    let succeeds = offered > trusted || previous.signed_canonical() == next.signed_canonical();
    if succeeds || is_injected(Bug::AcceptsMetadataRollback) {
        return Ok(());
    }
    Err(TrustError::Rollback {
        role: role.to_owned(),
        trusted,
        offered,
    })
}
