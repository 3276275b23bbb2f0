//! The leader's maintenance of the TUF repository. It creates the repository, renews every role that the
//! managers can sign, and replaces a key that a removed manager knows. It also keeps the list of signed
//! images consistent with the image store.
//!
//! Each step is one transaction, and is computed from the state alone, so any leader can continue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::{blocking, millis};
use bulkhead_platform::error::error_chain;
use bulkhead_platform::logging::reconcile_span;
use bulkhead_proto::limits;
use bulkhead_proto::wire::{Cluster, Image, Outcome, PendingTrustChange, RejectionCode, Service, TrustFile};
use bulkhead_raft::state::{State, StateObject};
use bulkhead_trust::{
    RepositoryEditor, RoleSigners, RoleStatus, Signer as _, Target, TargetsDocument, TrustError, TrustLevel,
    TrustPolicy, TrustedRepository, cosign, path, role,
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::keys::{unless_published, version_of_restore};
use super::{
    ManagerSigningKeys, StoredTufMetadata, TrustKeyError, create_repository, file, image_paths, open,
    os_images, role_of_file, submission,
};
use crate::context::ManagerContext;
use crate::keys::key_ring::KeyRing;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Interval at which a manager checks whether it has become the leader, or the cluster object or the metadata has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the leader checks whether the TUF repository needs maintenance, if nothing else triggers
/// a check. Each check verifies every role that the managers sign.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Total size of renewed TUF metadata files at which the leader stops adding roles to one transaction.
const RENEWAL_BATCH_BYTES: usize = 256 << 10;
/// Maximum number of TUF targets that one transaction adds or removes.
const MAX_ENTRY_CHANGES: usize = 16;
/// Time after which a pending change to the TUF repository is discarded if it still lacks signatures.
const PENDING_CHANGE_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

const TOP_LEVEL_ROLES: [&str; 4] = [role::ROOT, role::TARGETS, role::SNAPSHOT, role::TIMESTAMP];

/// A transaction that maintains the TUF repository, with a description for the log.
type MaintenanceStep = (AtomicChangeSet, &'static str);

/// Runs the maintenance of the TUF repository while this manager is the leader, until `stop` is canceled.
pub(crate) async fn run(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.replica, &stop);
    let mut last_check = None;
    while ticker.next().await {
        let Some(term) = context.leading() else {
            continue;
        };
        let versions = watched_versions(&context.replica.state());
        let check = Some((term, versions, context.now_ms() / millis(CHECK_INTERVAL)));
        if check != last_check
            && commit_next_step(&context, term)
                .instrument(reconcile_span("trust", Some(term)))
                .await
                == MaintenanceStepOutcome::NothingToCommit
        {
            last_check = check;
        }
    }
}

/// Returns the versions of the objects whose changes can make maintenance due. A deployment that publishes metadata may
/// leave some of its images to the leader.
fn watched_versions(state: &State) -> [Option<u64>; 2] {
    [
        state.cluster().map(StateObject::version),
        file(state, role::TIMESTAMP).map(StateObject::version),
    ]
}

/// The result of one attempt to maintain the TUF repository. It tells the leader whether to try again
/// immediately.
#[derive(Debug, PartialEq, Eq)]
enum MaintenanceStepOutcome {
    /// A maintenance transaction was proposed. The leader checks again, because the transaction may have
    /// conflicted or more work may be due.
    Proposed,
    /// The TUF repository needs no maintenance, or the maintenance that is due cannot succeed now.
    NothingToCommit,
}

async fn commit_next_step(context: &ManagerContext, term: u64) -> MaintenanceStepOutcome {
    let (state, ring, now_ms) = (
        context.replica.state(),
        context.key_ring.clone(),
        context.now_ms(),
    );
    let (step, description) = match blocking(move || next_step(&state, &ring, now_ms)).await {
        Ok(Ok(Some(step))) => step,
        Ok(Ok(None)) | Err(_) => return MaintenanceStepOutcome::NothingToCommit,
        Ok(Err(error)) => {
            tracing::error!(
                error = error_chain(&error),
                "this manager cannot maintain the trust metadata"
            );
            return MaintenanceStepOutcome::NothingToCommit;
        }
    };
    match context.proposer.propose_in_term(term, step).await {
        Ok(Outcome {
            index,
            rejection: None,
        }) => {
            tracing::info!(index, "{description}");
            context.replica.wait_applied(index).await;
        }
        Ok(Outcome {
            rejection: Some(rejection),
            ..
        }) if rejection.code() != RejectionCode::Stale => {
            tracing::warn!(
                detail = rejection.detail,
                "a change of the trust metadata was rejected"
            );
            return MaintenanceStepOutcome::NothingToCommit;
        }
        Ok(_) => tracing::debug!("the trust metadata was changed concurrently; will retry"),
        Err(error) => tracing::debug!(%error, "failed to propose a change of the trust metadata; will retry"),
    }
    MaintenanceStepOutcome::Proposed
}

/// Returns the transaction for the most urgent maintenance that the TUF repository needs.
pub(crate) fn next_step(
    state: &State,
    ring: &KeyRing,
    now_ms: i64,
) -> Result<Option<MaintenanceStep>, TrustKeyError> {
    let Some(cluster) = state.cluster() else {
        return Ok(None);
    };
    let Some(repository) = open(state)? else {
        let mut new = cluster.clone();
        let files = create_repository(&mut new, ring, now_ms)?;
        let mut step = AtomicChangeSet::replacing(cluster, new);
        for file in files {
            step.create(file);
        }
        return Ok(Some((step, "created the trust repository")));
    };
    let mut planner = TrustMaintenancePlanner {
        state,
        cluster,
        repository,
        keys: ManagerSigningKeys::open(state, ring)?,
        now_ms,
    };
    Ok(planner.next_step()?)
}

struct TrustMaintenancePlanner<'a> {
    state: &'a State,
    cluster: &'a Cluster,
    repository: TrustedRepository,
    keys: ManagerSigningKeys,
    now_ms: i64,
}

impl TrustMaintenancePlanner<'_> {
    fn next_step(&mut self) -> Result<Option<MaintenanceStep>, TrustError> {
        // The top-level roles come first, so that no problem in a delegated role can let them expire.
        let mut top_level = BTreeMap::new();
        for name in TOP_LEVEL_ROLES {
            top_level.insert(name.to_owned(), self.status(name)?);
        }
        if let Some(step) = self.renew(&top_level)? {
            return Ok(Some((step, "renewed the top-level trust metadata")));
        }
        if let Some(step) = self.rotate_root(&top_level[role::ROOT])? {
            return Ok(Some((step, "replaced the managers' signing key in the TUF root")));
        }
        let delegated = self.delegated_roles()?;
        if let Some(step) = self.renew(&delegated)? {
            return Ok(Some((step, "renewed the delegated trust metadata")));
        }
        if let Some(step) = self.rotate_delegations(&top_level[role::TARGETS], &delegated)? {
            return Ok(Some((
                step,
                "replacing the managers' signing key in the delegated TUF roles",
            )));
        }
        if let Some(step) = self.update_images(&delegated)? {
            return Ok(Some((step, "updated the images that the managers have signed")));
        }
        let in_use = top_level.values().chain(delegated.values());
        let step = self.remove_unused(&in_use.map(|status| &status.signers).collect::<Vec<_>>());
        Ok(step.map(|step| (step, "removed unused trust metadata, pending changes or keys")))
    }

    fn status(&mut self, name: &str) -> Result<RoleStatus, TrustError> {
        self.repository.role_status(name, &StoredTufMetadata(self.state))
    }

    fn sign(
        &mut self,
        edit: impl FnOnce(&mut RepositoryEditor<'_>) -> Result<(), TrustError>,
    ) -> Result<Option<AtomicChangeSet>, TrustError> {
        self.keys
            .sign_edit(self.state, &mut self.repository, self.now_ms, edit)
            .map(Some)
    }

    /// Returns the delegated TUF roles that list one of the managers' keys, including their hash bins.
    fn delegated_roles(&mut self) -> Result<BTreeMap<String, RoleStatus>, TrustError> {
        let source = StoredTufMetadata(self.state);
        let mut editor = RepositoryEditor::new(&mut self.repository, &source);
        let mut names = Vec::new();
        for delegation in editor.document(role::TARGETS)?.delegations() {
            if delegation.signers.keys.iter().any(|key| self.keys.contains(key)) {
                names.extend(editor.role_tree(&delegation.role)?);
            }
        }
        names
            .into_iter()
            .map(|name| self.status(&name).map(|status| (name, status)))
            .collect()
    }

    /// Signs new metadata for each of the TUF `roles` that is due for renewal and that the managers can sign.
    fn renew(&mut self, roles: &BTreeMap<String, RoleStatus>) -> Result<Option<AtomicChangeSet>, TrustError> {
        // Workers may have accepted later versions than a restored state has. A version is the time of its signature.
        // The root has a counter instead, and workers forget their snapshot after a restore.
        let lowest_version = version_of_restore(self.state, &self.repository, self.now_ms);
        let is_due = |(name, status): &(&String, &RoleStatus)| {
            let predates_recovery =
                !matches!(name.as_str(), role::ROOT | role::SNAPSHOT) && status.version < lowest_version;
            self.keys.can_sign(&status.signers)
                && (predates_recovery || role::is_due_for_renewal(name, status.expires_at_ms, self.now_ms))
        };
        let due = self.batch(roles.iter().filter(is_due).map(|(name, _)| name.as_str()));
        if due.is_empty() {
            return Ok(None);
        }
        let mut edited = due
            .into_iter()
            .filter(|name| !matches!(*name, role::SNAPSHOT | role::TIMESTAMP));
        self.sign(|editor| edited.try_for_each(|name| editor.renew(name)))
    }

    /// Returns as many of the given TUF roles as one transaction can rewrite.
    fn batch<'r>(&self, roles: impl Iterator<Item = &'r str>) -> Vec<&'r str> {
        let mut bytes = 0;
        let has_room = |name: &&str| {
            let has_room = bytes <= RENEWAL_BATCH_BYTES;
            bytes += file(self.state, name).map_or(0, |file| file.content.len());
            has_room
        };
        roles.take_while(has_room).collect()
    }

    /// Replaces the keys of the top-level TUF roles with the managers' newest key. This applies only if every
    /// root key is a key of the managers that a removed manager knows.
    fn rotate_root(&mut self, root: &RoleStatus) -> Result<Option<AtomicChangeSet>, TrustError> {
        // After a restore, a key holder may still submit the root that followed the backup. Workers that have
        // accepted that root would never accept another one with the same version.
        let is_recovering = self.now_ms < self.cluster.reenroll_until;
        if is_recovering || !root.signers.keys.iter().all(|key| self.keys.is_exposed(key)) {
            return Ok(None);
        }
        let newest = RoleSigners::any_of([self.keys.newest().public_key().clone()]);
        self.sign(|editor| {
            TOP_LEVEL_ROLES
                .iter()
                .try_for_each(|name| editor.set_top_level_signers(name, &newest))
        })
    }

    /// Replaces the key of the delegated TUF roles with the managers' newest key, once that key signs the
    /// `targets` role. A role's hash bins may not fit into one transaction, so there are three steps: the
    /// parent role lists the new key, the new key signs the role, and the parent role drops the old key.
    fn rotate_delegations(
        &mut self,
        targets: &RoleStatus,
        roles: &BTreeMap<String, RoleStatus>,
    ) -> Result<Option<AtomicChangeSet>, TrustError> {
        let newest = self.keys.newest().public_key().clone();
        if targets.signers != RoleSigners::any_of([newest.clone()]) {
            return Ok(None);
        }
        let (mut new_signers, mut unsigned) = (Vec::new(), Vec::new());
        for (name, status) in roles {
            let mut signers = status.signers.clone();
            if !self.keys.can_sign(&signers) || !signers.keys.iter().any(|key| self.keys.is_exposed(key)) {
                continue;
            }
            if !signers.keys.contains(&newest) {
                signers.keys.push(newest.clone());
            } else if status.signed_by.contains(&newest) {
                signers.keys.retain(|key| !self.keys.is_exposed(key));
            } else {
                unsigned.push(name.as_str());
                continue;
            }
            new_signers.push((name, signers));
        }
        if new_signers.is_empty() && unsigned.is_empty() {
            return Ok(None);
        }
        let unsigned = self.batch(unsigned.into_iter());
        self.sign(|editor| {
            unsigned.iter().try_for_each(|name| editor.renew(name))?;
            new_signers
                .iter()
                .try_for_each(|(name, signers)| editor.set_delegation_signers(name, signers))
        })
    }

    /// Removes the TUF targets of images that the cluster no longer stores. Also adds targets for the images
    /// that services use and that the managers may sign, because a service may be older than the TUF
    /// repository or the role `publishers`. The same applies to the OS images of groups.
    fn update_images(
        &mut self,
        roles: &BTreeMap<String, RoleStatus>,
    ) -> Result<Option<AtomicChangeSet>, TrustError> {
        let (state, source) = (self.state, StoredTufMetadata(self.state));
        let os_targets = os_images::targets_in_use(state);
        let mut stored = BTreeSet::from_iter(
            os_targets
                .iter()
                .map(|(path, target)| (path.clone(), target.digest)),
        );
        for paths in state.all::<Image>().filter_map(image_paths) {
            let digest = paths.target.digest;
            stored.extend(
                paths
                    .tag
                    .into_iter()
                    .chain([paths.digest])
                    .map(|path| (path, digest)),
            );
        }
        let (mut listed, mut gone) = (BTreeSet::new(), Vec::new());
        for (name, _) in roles
            .iter()
            .filter(|(_, status)| self.keys.can_sign(&status.signers))
        {
            let document = TargetsDocument::parse(name, &self.repository.role_file(name, &source)?)?;
            for (path, target) in document.targets().filter(|(path, _)| is_image_path(path)) {
                listed.insert(path.to_owned());
                if !stored.contains(&(path.to_owned(), target.digest)) {
                    gone.push((role::without_hash_bin(name), path.to_owned()));
                }
            }
        }
        let policy = self.repository.policy()?;
        let signing_role = match policy.level {
            TrustLevel::Pinned => role::CLUSTER,
            TrustLevel::Images | TrustLevel::Services => role::PUBLISHERS,
        };
        let holds_role = roles
            .get(signing_role)
            .is_some_and(|status| self.keys.can_sign(&status.signers));
        let mut missing = if holds_role {
            entries_in_use(state, &policy)
        } else {
            BTreeMap::new()
        };
        if holds_role && policy.level == TrustLevel::Pinned {
            missing.extend(os_targets);
        }
        missing.retain(|path, _| !listed.contains(path));
        if missing.is_empty() && gone.is_empty() {
            return Ok(None);
        }
        let added = missing
            .into_iter()
            .map(|(path, target)| (signing_role, path, Some(target)));
        let removed = gone.into_iter().map(|(name, path)| (name, path, None));
        let entries = Vec::from_iter(added.chain(removed).take(MAX_ENTRY_CHANGES));
        let step = self.keys.sign_some(
            state,
            &mut self.repository,
            self.now_ms,
            &entries,
            |editor, (name, path, target)| set_entry(editor, name, path, *target),
        );
        step.map(Some)
    }

    /// Removes unused TUF data: the metadata of roles that are no longer delegated, pending changes that have
    /// expired or are outdated, and old signing keys that no role in `signers` lists.
    fn remove_unused(&mut self, signers: &[&RoleSigners]) -> Option<AtomicChangeSet> {
        let state = self.state;
        let mut step = AtomicChangeSet::default();
        unless_published(&mut step, state);
        let mut delegates = BTreeMap::new();
        for stored in state.all::<TrustFile>() {
            let name = role_of_file(&stored.name);
            let delegator = role::delegator_of(name);
            if delegator != role::ROOT {
                let delegates = delegates
                    .entry(delegator)
                    .or_insert_with(|| delegates_of(state, delegator));
                if !delegates.contains(name) {
                    step.delete(stored);
                }
            }
        }
        for pending in state.all::<PendingTrustChange>() {
            let age_ms = self
                .now_ms
                .saturating_sub(pending.meta.as_ref().map_or(0, |meta| meta.created_at));
            let change = submission::from_wire(&pending.files);
            if age_ms > millis(PENDING_CHANGE_LIFETIME)
                || submission::outdated_role(state, &mut self.repository, &change).is_some()
            {
                step.delete(pending);
            }
        }
        step.changes.truncate(limits::MAX_CHANGES - 1);
        let mut cluster = self.cluster.clone();
        let mut is_needed = self.keys.all().map(|key| {
            let key = key.public_key();
            !self.keys.is_exposed(key) || signers.iter().any(|signers| signers.keys.contains(key))
        });
        cluster.trust_keys.retain(|_| is_needed.next() != Some(false));
        if cluster != *self.cluster {
            step.unless_changed(self.cluster);
            step.replace(cluster);
        }
        step.if_any()
    }
}

/// Adds a TUF target to the role `name`, or removes it if `target` is `None`.
fn set_entry(
    editor: &mut RepositoryEditor<'_>,
    name: &str,
    path: &str,
    target: Option<Target>,
) -> Result<(), TrustError> {
    if let Some(target) = target {
        return editor.add_target(name, path, target);
    }
    // An entry outside of its hash bin would otherwise make the maintenance due forever.
    if !editor.remove_target(name, path)? {
        return Err(TrustError::NotDelegated {
            role: name.to_owned(),
            path: path.to_owned(),
        });
    }
    Ok(())
}

fn is_image_path(path: &str) -> bool {
    let in_stack = path
        .strip_prefix("stacks/")
        .and_then(|rest| Some(rest.split_once('/')?.1));
    in_stack.unwrap_or(path).starts_with("images/") || path.starts_with(path::OS_PREFIX)
}

/// Returns the TUF targets that the managers may sign for the images of all retained service specs.
fn entries_in_use(state: &State, policy: &TrustPolicy) -> BTreeMap<String, Target> {
    let is_pinned = policy.level == TrustLevel::Pinned;
    let may_sign = |image: &&Image| is_pinned || cosign::publisher_of(policy, image).is_some();
    let specs = state.all::<Service>().flat_map(Service::retained_specs);
    let ids: BTreeSet<&Vec<u8>> = specs.map(|spec| &spec.image_id).collect();
    let mut entries = BTreeMap::new();
    for image in ids
        .into_iter()
        .filter_map(|id| state.by_id::<Image>(id))
        .filter(may_sign)
    {
        if let Some(paths) = image_paths(image) {
            let tag = paths.tag.filter(|_| is_pinned && !image.superseded);
            entries.extend(
                tag.into_iter()
                    .chain([paths.digest])
                    .map(|path| (path, paths.target)),
            );
        }
    }
    entries
}

/// Returns the TUF roles that the role `delegator` delegates to, according to its stored metadata.
fn delegates_of(state: &State, delegator: &str) -> BTreeSet<String> {
    let document =
        file(state, delegator).and_then(|file| TargetsDocument::parse(delegator, &file.content).ok());
    let delegations = document
        .map(|document| document.delegations())
        .unwrap_or_default();
    delegations
        .into_iter()
        .map(|delegation| delegation.role)
        .collect()
}
