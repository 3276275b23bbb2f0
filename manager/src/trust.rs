//! The cluster's TUF repository, which decides what may run.
//!
//! Each metadata file is an object in the replicated state. Every publication rewrites the timestamp, so a
//! precondition on that one object orders all changes. [`ManagerSigningKeys`] signs, [`submission`] handles
//! the changes that users sign, and [`maintenance`] has the leader's periodic work. [`os_images`] checks the
//! images of node groups.

mod keys;
pub(crate) mod maintenance;
pub(crate) mod os_images;
pub(crate) mod submission;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use bulkhead_oci::ImageReference;
use bulkhead_platform::environment::millis;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::{Permission, UserAccess};
use bulkhead_proto::wire::{Cluster, ExpiringTrustRole, Image, Node, TrustFile, TrustWarnings};
use bulkhead_proto::{ClusterId, Code, Digest, stack_name};
use bulkhead_raft::state::State;
use bulkhead_trust::{
    ExpiryCheck, MetadataFiles, MetadataRequest, MetadataScope, MetadataSource, RollbackCheck, RootDocument,
    Target, TargetsDocument, TrustError, TrustLevel, TrustPolicy, TrustedRepository, path, role,
};
use bytes::Bytes;
use tonic::Status;

pub(crate) use self::keys::{ManagerSigningKeys, TrustKeyError, add_key, create_repository, is_small};

/// Time before a TUF role's metadata expires at which the cluster status starts to warn about it.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 86_400);
/// The same for the roles `snapshot` and `timestamp`, which are valid for a short time, and which the leader renews.
const RENEWAL_WARNING: Duration = Duration::from_secs(12 * 3_600);
/// Maximum number of TUF roles, and of workers, that the warnings in the cluster status list.
const MAX_WARNINGS: usize = 100;

/// The TUF metadata files in the cluster state, including those that are hidden from the calling user.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StoredTufMetadata<'a>(pub(crate) &'a State);

impl MetadataSource for StoredTufMetadata<'_> {
    fn read(&self, request: MetadataRequest<'_>) -> Result<Option<Bytes>, TrustError> {
        Ok(file(self.0, &request.file_name()).map(|file| Bytes::copy_from_slice(&file.content)))
    }
}

/// Returns a TUF metadata file. `name` is `VERSION.root` for root metadata, and otherwise the name of the
/// role.
pub(crate) fn file<'a>(state: &'a State, name: &str) -> Option<&'a TrustFile> {
    state.unrestricted().named(name)
}

/// Returns the version of the newest TUF root metadata, or 0 if the cluster has no TUF repository yet.
pub(crate) fn root_version(state: &State) -> u64 {
    let versions =
        (1..u64::MAX).take_while(|&version| file(state, &MetadataFiles::root_name(version)).is_some());
    versions.last().unwrap_or(0)
}

/// Returns the current metadata file of a TUF role.
fn current_file<'a>(state: &'a State, role: &str) -> Option<&'a TrustFile> {
    match role {
        role::ROOT => file(state, &MetadataFiles::root_name(root_version(state))),
        role => file(state, role),
    }
}

/// Returns the TUF role that the metadata file `name` belongs to.
pub(crate) fn role_of_file(name: &str) -> &str {
    if name.starts_with(|first: char| first.is_ascii_digit()) {
        role::ROOT
    } else {
        name
    }
}

/// Returns the time at which each TUF role's current metadata expires. The earliest of its hash bins stands for a role.
pub(crate) fn role_expiries(state: &State) -> BTreeMap<&str, i64> {
    let newest_root_name = MetadataFiles::root_name(root_version(state));
    let mut expiries = BTreeMap::new();
    for file in state.unrestricted().all::<TrustFile>() {
        let name = role::without_hash_bin(role_of_file(&file.name));
        if name != role::ROOT || file.name == newest_root_name {
            let expires_at = expiries.entry(name).or_insert(file.expires_at);
            *expires_at = file.expires_at.min(*expires_at);
        }
    }
    expiries
}

/// Loads the cluster's TUF repository from `state` and verifies its top-level roles, accepting expired
/// metadata. Returns `None` if the cluster has no repository yet.
pub(crate) fn open(state: &State) -> Result<Option<TrustedRepository>, TrustError> {
    let Some(root) = current_file(state, role::ROOT) else {
        return Ok(None);
    };
    // Each root was verified from its predecessor before it was committed.
    let root = Bytes::copy_from_slice(&root.content);
    let mut repository = TrustedRepository::from_root(root, RollbackCheck::Snapshot)?;
    if let Some(cluster) = state.unrestricted().cluster().and_then(cluster_id) {
        repository.expect_cluster(cluster);
    }
    repository.refresh(&StoredTufMetadata(state), ExpiryCheck::Skip)?;
    Ok(Some(repository))
}

fn cluster_id(cluster: &Cluster) -> Option<ClusterId> {
    ClusterId::try_from(&cluster.id[..]).ok()
}

/// Returns the ID that new metadata must name, or `None` if the cluster's feature version does not allow that yet.
fn id_to_name(cluster: &Cluster) -> Option<ClusterId> {
    cluster_id(cluster).filter(|_| GatedFeature::NamedTrustMetadata.is_enabled(cluster.feature_version))
}

/// Returns the trust policy, or `None` if the cluster has no repository yet. Its signatures were verified before it was
/// committed, and are not verified again.
pub(crate) fn stored_policy(state: &State) -> Result<Option<TrustPolicy>, TrustError> {
    let policy = |file: &TrustFile| TargetsDocument::parse(role::TARGETS, &file.content)?.policy();
    file(state, role::TARGETS).map(policy).transpose()
}

/// Returns whether clients add a pin to the join tokens that they request now: users hold the root keys, and the policy
/// names the cluster.
pub(crate) fn requires_pinned_tokens(state: &State) -> bool {
    let is_users =
        |file: &TrustFile| RootDocument::parse(&file.content).is_ok_and(|root| root.has_key_holders());
    let names_cluster = |file: &TrustFile| {
        MetadataScope::parse(role::TARGETS, &file.content).is_ok_and(|scope| scope.cluster.is_some())
    };
    current_file(state, role::ROOT).is_some_and(is_users)
        && file(state, role::TARGETS).is_some_and(names_cluster)
}

/// The TUF targets under which the cluster's repository lists an image.
#[derive(Debug)]
pub(crate) struct ImageTargetPaths {
    /// The TUF target path for the image's digest, which allows the image to run.
    pub(crate) digest: String,
    /// The TUF target path that records which digest the image's tag refers to, or `None` if the image was
    /// pulled by digest.
    pub(crate) tag: Option<String>,
    /// The size and digest that both TUF targets list.
    pub(crate) target: Target,
}

/// Returns the TUF targets for a stored image, or `None` if its name is not a valid image reference.
pub(crate) fn image_paths(image: &Image) -> Option<ImageTargetPaths> {
    let reference: ImageReference = stack_name::split_image_name(&image.name).1.parse().ok()?;
    let digest = Digest::from_bytes(image.manifest_digest.as_slice().try_into().ok()?);
    Some(ImageTargetPaths {
        digest: path::image_digest(&image.stack, &reference, digest),
        tag: reference
            .digest
            .is_none()
            .then(|| path::image_tag(&image.stack, &reference)),
        target: Target {
            digest,
            size: image.manifest_size,
        },
    })
}

/// Returns whether a user may read the metadata of a TUF role. A user who is limited to a stack may read only
/// that stack's roles, because other roles may name the images and services of other stacks.
pub(crate) fn may_read_role(access: &UserAccess, role: &str) -> bool {
    access.allows(Permission::Read, role::stack_of(role).unwrap_or(""))
}

/// Returns the role `cluster` for a deployer of single stacks, if it lists only the images of the whole cluster, the
/// content of the user's own stacks, and their access to volumes. A pipeline needs it to verify which digest a key holder has
/// signed under a tag.
pub(crate) fn shared_cluster_role<'a>(state: &'a State, access: &UserAccess) -> Option<&'a TrustFile> {
    let stored = file(state, role::CLUSTER).filter(|_| access.allows_anywhere(Permission::Deploy))?;
    let document = TargetsDocument::parse(role::CLUSTER, &stored.content).ok()?;
    let is_visible = |listed: &str| match listed
        .strip_prefix("stacks/")
        .and_then(|rest| rest.split_once('/'))
    {
        Some((stack, _)) => access.allows(Permission::Read, stack),
        None => listed.starts_with("images/"),
    };
    let is_own_access = |listed: &str| {
        path::stack_with_volume_access(listed).is_some_and(|stack| access.allows(Permission::Read, stack))
    };
    let is_shared = document.delegations().is_empty()
        && document
            .targets()
            .all(|(listed, _)| is_visible(listed) || is_own_access(listed));
    is_shared.then_some(stored)
}

/// Checks that a user has permission to submit new metadata for a TUF role. The metadata must also be signed
/// with the role's keys, which is checked separately.
pub(crate) fn check_may_change_role(access: &UserAccess, role: &str) -> Result<(), Status> {
    match (role::stack_of(role), role::without_hash_bin(role)) {
        (Some(stack), _) => access.require(Permission::Deploy, stack),
        (None, role::CLUSTER) => access.require(Permission::Deploy, ""),
        // The managers write these two with every change.
        (None, role::SNAPSHOT | role::TIMESTAMP) => access.require_anywhere(Permission::Deploy),
        (None, _) => access.require(Permission::Admin, ""),
    }
}

/// Converts an error from editing or publishing TUF metadata to a gRPC status.
pub(crate) fn trust_error_status(error: &TrustError) -> Status {
    match error {
        TrustError::Conflict { .. } => Code::Conflict.to_status(
            error.to_string(),
            "run the command again to sign the current version",
        ),
        TrustError::Expired { .. } => Code::TrustChangeRejected.to_status(
            error.to_string(),
            "sign a new version with `bulkhead trust renew`",
        ),
        TrustError::NoCluster { .. } => Code::TrustChangeRejected.to_status(
            error.to_string(),
            "sign with a CLI of the same release as the managers",
        ),
        _ => Code::TrustChangeRejected.to_status(
            error.to_string(),
            "`bulkhead trust status` shows the roles and their keys",
        ),
    }
}

/// Returns the warnings about the TUF repository in the form that clients of release 0.1.0 expect in the cluster status.
pub(crate) fn warnings(state: &State, access: &UserAccess, now_ms: i64) -> TrustWarnings {
    let mut expiring = expiring_roles(state, access, now_ms);
    expiring.truncate(MAX_WARNINGS);
    if !access.allows(Permission::Read, "") {
        return TrustWarnings {
            expiring,
            ..Default::default()
        };
    }
    let behind = workers_behind(state).take(MAX_WARNINGS);
    TrustWarnings {
        expiring,
        manager_key_exposed: needs_manual_key_rotation(state),
        workers_behind: behind.map(|node| node.name.clone()).collect(),
    }
}

/// Returns the TUF roles that `access` may read, and that have expired or expire soon. Clients poll this, so it verifies no
/// signature.
pub(crate) fn expiring_roles(state: &State, access: &UserAccess, now_ms: i64) -> Vec<ExpiringTrustRole> {
    let is_expiring = |(name, expires_at): &(&str, i64)| {
        let warning = match *name {
            role::SNAPSHOT | role::TIMESTAMP => RENEWAL_WARNING,
            _ => EXPIRY_WARNING,
        };
        now_ms >= expires_at.saturating_sub(millis(warning)) && may_read_role(access, name)
    };
    let expiring = role_expiries(state).into_iter().filter(is_expiring);
    let expiring = expiring.map(|(role, expires_at)| ExpiringTrustRole {
        role: role.to_owned(),
        expires_at,
    });
    expiring.collect()
}

/// Returns the time at which the newest TUF root was committed, or 0 if there is none.
pub(crate) fn root_published_at(state: &State) -> i64 {
    let meta = current_file(state, role::ROOT).and_then(|root| root.meta.as_ref());
    meta.map_or(0, |meta| meta.created_at)
}

/// Returns the workers that report a TUF root other than the newest one.
pub(crate) fn workers_behind(state: &State) -> impl Iterator<Item = &Node> {
    let newest_root = root_version(state);
    state.nodes().filter(move |node| {
        // The version covers workers that are down, and clusters at feature version 1.
        let version = node
            .description
            .as_ref()
            .map_or(0, |about| about.trust_root_version);
        node.trust_root_outdated_since != 0 || ![0, newest_root].contains(&version)
    })
}

/// Returns the node object of a worker that reports the TUF root with this digest, or `None` if the object stays the same.
/// The digest is compared because a reset starts the versions again.
pub(crate) fn with_reported_root(state: &State, worker: &Node, digest: &[u8], now_ms: i64) -> Option<Node> {
    if digest.is_empty() || !GatedFeature::TrustRootTracking.is_enabled(state.cluster()?.feature_version) {
        return None;
    }
    let is_outdated = Digest::of(&current_file(state, role::ROOT)?.content).as_bytes() != digest;
    (is_outdated != (worker.trust_root_outdated_since != 0)).then(|| Node {
        trust_root_outdated_since: if is_outdated { now_ms } else { 0 },
        ..worker.clone()
    })
}

/// Returns whether the TUF repository still lists a key that a removed manager knows, and that can be
/// replaced only with offline keys.
pub(crate) fn needs_manual_key_rotation(state: &State) -> bool {
    let level = || Some(stored_policy(state).ok()??.level);
    let has_old_key = state
        .cluster()
        .is_some_and(|cluster| cluster.trust_keys.len() > 1);
    has_old_key && level() != Some(TrustLevel::Pinned)
}
