//! Creates a TUF repository, and publishes signed changes to it. Only the managers do this, because they hold
//! the key of the TUF snapshot and timestamp roles.

use std::collections::BTreeSet;

use bulkhead_proto::{ClusterId, limits};
use bytes::Bytes;
use serde::Serialize;

use crate::document::{
    MetadataHeader, SignedEnvelope, SnapshotOrTimestampDocument, parse_document, parse_expiry,
};
use crate::repository::{MAX_VERSION_LEAD_MS, UnverifiedDelegations};
use crate::{
    Delegation, ExpiryCheck, MetadataChange, MetadataFiles, MetadataSource, RoleSigners, RoleStatus,
    RootDocument, Signer, TargetsDocument, TrustError, TrustPolicy, TrustedRepository, path, role,
};

/// Returns the metadata files of a new TUF repository, in which `signer` is the only key of every role. Its
/// policy has the lowest trust level, `pinned`. It has the form of release 0.1: it names no cluster, and its versions
/// are in milliseconds.
pub fn create_repository(signer: &dyn Signer, now_ms: i64) -> Result<MetadataFiles, TrustError> {
    create_files(None, signer, now_ms, u64::try_from(now_ms).unwrap_or(0))
}

/// Like [`create_repository`], but with the [versions of the managers](role::managers_version). If `cluster` is set, the
/// repository is valid only in that cluster, which needs feature version 2.
pub fn create_cluster_repository(
    cluster: Option<ClusterId>,
    signer: &dyn Signer,
    now_ms: i64,
) -> Result<MetadataFiles, TrustError> {
    create_files(cluster, signer, now_ms, role::managers_version(now_ms))
}

fn create_files(
    cluster_id: Option<ClusterId>,
    signer: &dyn Signer,
    now_ms: i64,
    targets_version: u64,
) -> Result<MetadataFiles, TrustError> {
    let signers = RoleSigners::any_of([signer.public_key().clone()]);
    let header = |role| MetadataHeader::next(role, 0, now_ms);
    let mut root = RootDocument::default();
    root.header = header(role::ROOT);
    root.cluster = cluster_id.map(|id| id.to_string());
    for role in [role::ROOT, role::TARGETS, role::SNAPSHOT, role::TIMESTAMP] {
        root.set_signers(role, &signers);
    }
    let (mut targets, mut cluster) = (TargetsDocument::default(), TargetsDocument::default());
    (targets.header, cluster.header) = (header(role::TARGETS), header(role::CLUSTER));
    targets.set_policy(&TrustPolicy::default());
    let (role, paths) = (role::CLUSTER.to_owned(), path::cluster_patterns());
    targets.set_delegations(&[Delegation {
        role,
        signers,
        paths,
        path_hash_prefixes: Vec::new(),
    }]);

    let mut files = MetadataFiles::default();
    let mut snapshot = SnapshotOrTimestampDocument::default();
    files.0.insert(
        MetadataFiles::root_name(1),
        signed_file(role::ROOT, &root, signer)?,
    );
    for (role, mut document) in [(role::TARGETS, targets), (role::CLUSTER, cluster)] {
        document.header.version = targets_version.max(1);
        document.role = Some(role.to_owned());
        document.cluster.clone_from(&root.cluster);
        snapshot.set_version(role, document.header.version);
        files
            .0
            .insert(role.to_owned(), signed_file(role, &document, signer)?);
    }
    let snapshot_version = add_versions_file(&mut files, role::SNAPSHOT, snapshot, signer, now_ms)?;
    add_timestamp(
        &mut files,
        SnapshotOrTimestampDocument::default(),
        snapshot_version,
        signer,
        now_ms,
    )?;
    Ok(files)
}

/// Verifies a change to the TUF repository, and returns the metadata files to store: the changed files, and a
/// new TUF snapshot and timestamp.
///
/// `repository` must have been refreshed from `source`. `signer` is the snapshot and timestamp key that is valid after the
/// change. An empty change renews the timestamp, and the snapshot only once a quarter of its lifetime has passed.
///
/// # Errors
/// Fails if a file lacks signatures, is based on an outdated version or would make its role expire, and if the change
/// would leave a role that clients cannot verify.
pub fn publish(
    repository: &TrustedRepository,
    source: &dyn MetadataSource,
    change: &MetadataChange,
    signer: &dyn Signer,
    now_ms: i64,
) -> Result<MetadataFiles, TrustError> {
    let mut repository = repository.clone();
    let mut snapshot: SnapshotOrTimestampDocument =
        parse_document(role::SNAPSHOT, &repository.role_file(role::SNAPSHOT, source)?)?;
    let timestamp: SnapshotOrTimestampDocument =
        parse_document(role::TIMESTAMP, &repository.role_file(role::TIMESTAMP, source)?)?;
    let mut files = MetadataFiles::default();
    // A restored cluster gets the offset together with the versions that need it. `verify_change` verifies that root.
    let new_root = change.files.get(role::ROOT);
    let new_offset_ms = new_root.map_or(0, |root| RootDocument::version_offset_ms_of(&root.content));
    let lead_ms = MAX_VERSION_LEAD_MS + repository.version_offset_ms().max(new_offset_ms);
    let mut root_version = repository.root_version();
    for root in &change.earlier_roots {
        root_version += 1;
        files
            .0
            .insert(MetadataFiles::root_name(root_version), root.clone());
    }
    for (name, file) in &change.files {
        let trusted = match name.as_str() {
            role::ROOT => root_version,
            _ => repository.listed_version(name).unwrap_or(0),
        };
        let version = next_version(name, &file.content, file.base_version, trusted)?;
        // After a restore, metadata that has expired may still be newer than that of the backup.
        let expired_at_ms = parse_expiry(name, &file.content)?;
        let expires_later = |current: RoleStatus| current.expires_at_ms > expired_at_ms;
        if expired_at_ms < now_ms && repository.role_status(name, source).is_ok_and(expires_later) {
            return Err(TrustError::Expired {
                role: name.clone(),
                expired_at_ms,
            });
        }
        // Versions never fall, so a version near the maximum would block the role permanently. The direct successor is
        // always allowed, because a leader whose clock was wrong may have signed the current version.
        let by_time = u64::try_from(now_ms.saturating_add(lead_ms)).unwrap_or(0);
        let successor = repository.listed_version(name).unwrap_or(0).saturating_add(1);
        if version > by_time.max(successor) {
            return Err(TrustError::malformed(
                name,
                "its version is ahead of the time in milliseconds; check the signer's clock",
            ));
        }
        if name == role::ROOT {
            files
                .0
                .insert(MetadataFiles::root_name(version), file.content.clone());
        } else {
            snapshot.set_version(name, version);
            files.0.insert(name.clone(), file.content.clone());
        }
    }
    let snapshot_expires_at_ms = repository.role_status(role::SNAPSHOT, source)?.expires_at_ms;
    let snapshot_version = if change.files.is_empty()
        && !role::is_due_for_renewal(role::SNAPSHOT, snapshot_expires_at_ms, now_ms)
    {
        snapshot.header.version
    } else {
        add_versions_file(&mut files, role::SNAPSHOT, snapshot, signer, now_ms)?
    };
    add_timestamp(&mut files, timestamp, snapshot_version, signer, now_ms)?;
    verify_change(repository, &(&files, source), change)?;
    Ok(files)
}

/// Returns the version of a changed TUF metadata file, after checking that the file is based on the current
/// version `trusted`.
fn next_version(role: &str, file: &[u8], base_version: u64, trusted: u64) -> Result<u64, TrustError> {
    if file.len() > limits::MAX_TRUST_METADATA_BYTES {
        return Err(TrustError::limit(role, limits::MAX_TRUST_METADATA_BYTES, "bytes"));
    }
    if !role::is_valid_name(role) || matches!(role, role::SNAPSHOT | role::TIMESTAMP) {
        return Err(TrustError::malformed(
            role::TARGETS,
            "a change contains a role with an invalid name",
        ));
    }
    let offered = parse_document::<MetadataHeader>(role, file)?.version;
    if base_version < trusted {
        return Err(TrustError::Conflict {
            role: role.to_owned(),
        });
    }
    if offered <= trusted || (role == role::ROOT && offered - 1 != trusted) {
        return Err(TrustError::Rollback {
            role: role.to_owned(),
            trusted,
            offered,
        });
    }
    Ok(offered)
}

/// Verifies the changed TUF roles, and the roles that they directly delegate to, as a client would. Roles
/// may have expired, so that expired metadata never prevents its own renewal.
fn verify_change(
    mut repository: TrustedRepository,
    source: &dyn MetadataSource,
    change: &MetadataChange,
) -> Result<(), TrustError> {
    repository.refresh(source, ExpiryCheck::Skip)?;
    repository.policy()?;
    let mut delegates = BTreeSet::new();
    for (name, file) in &change.files {
        repository.role_status(name, source)?;
        if name != role::ROOT {
            if let Some(delegate) = UnverifiedDelegations::parse(&file.content).find_malformed() {
                let reason = format!("its delegation to {delegate:.128} has an invalid path pattern");
                return Err(TrustError::malformed(name, reason));
            }
            for delegation in TargetsDocument::parse(name, &file.content)?.delegations() {
                // Managers match each path against the patterns of a role, so only `targets` may add patterns.
                let is_hash_bin = delegation.paths.is_empty() && delegation.path_hash_prefixes.len() == 1;
                if role::delegator_of(&delegation.role) != name
                    || !(name == role::TARGETS || is_hash_bin)
                    || !delegates.insert(delegation.role.clone())
                {
                    return Err(TrustError::malformed(
                        name,
                        format!("it may not delegate to {}", delegation.role),
                    ));
                }
            }
        }
    }
    for delegate in delegates {
        repository.role_file(&delegate, source)?;
    }
    Ok(())
}

fn add_timestamp(
    files: &mut MetadataFiles,
    mut timestamp: SnapshotOrTimestampDocument,
    snapshot_version: u64,
    signer: &dyn Signer,
    now_ms: i64,
) -> Result<(), TrustError> {
    timestamp.set_version(role::SNAPSHOT, snapshot_version);
    add_versions_file(files, role::TIMESTAMP, timestamp, signer, now_ms).map(drop)
}

/// Adds the next version of the TUF snapshot or timestamp metadata to `files`, and returns that version.
fn add_versions_file(
    files: &mut MetadataFiles,
    role: &str,
    mut document: SnapshotOrTimestampDocument,
    signer: &dyn Signer,
    now_ms: i64,
) -> Result<u64, TrustError> {
    document.header = MetadataHeader::next(role, document.header.version, now_ms);
    files
        .0
        .insert(role.to_owned(), signed_file(role, &document, signer)?);
    Ok(document.header.version)
}

fn signed_file(role: &str, document: &impl Serialize, signer: &dyn Signer) -> Result<Bytes, TrustError> {
    let mut envelope = SignedEnvelope::unsigned(document);
    envelope.sign(role, signer)?;
    Ok(envelope.to_bytes())
}
