//! Prepares new versions of the TUF root metadata and targets metadata.

use std::collections::BTreeMap;

use bulkhead_proto::{ClusterId, Digest};
use serde::Serialize;

use crate::document::{DAY_MS, MAX_VERSION_OFFSET_DAYS, MetadataHeader, SignedEnvelope};
use crate::{
    ChangedMetadataFile, Delegation, MetadataChange, MetadataSource, RoleSigners, RootDocument, Target,
    TargetsDocument, TrustError, TrustPolicy, TrustedRepository, path, role,
};

/// The number of targets above which a TUF role is split into hash bins (smaller delegated roles). This keeps
/// a metadata file near 50 KB, which a worker verifies in about a millisecond and `ssh-agent` can sign.
const MAX_ENTRIES_PER_ROLE: usize = 256;
const HEX_DIGITS: &str = "0123456789abcdef";

/// A builder for a change to the TUF repository ([`MetadataChange`]). It edits only metadata whose signatures
/// it has verified, but accepts expired metadata.
pub struct RepositoryEditor<'a> {
    repository: &'a mut TrustedRepository,
    source: &'a dyn MetadataSource,
    root: Option<RootDocument>,
    roles: BTreeMap<String, TargetsDocument>,
    /// The cluster that [`Self::name_cluster`] has set.
    cluster: Option<String>,
    /// The version that [`Self::use_versions_from`] has set.
    lowest_version: Option<u64>,
}

impl std::fmt::Debug for RepositoryEditor<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RepositoryEditor")
            .field("roles", &self.roles.keys())
            .finish_non_exhaustive()
    }
}

impl<'a> RepositoryEditor<'a> {
    /// Starts editing a TUF repository. The repository must have been refreshed from `source`.
    pub fn new(repository: &'a mut TrustedRepository, source: &'a dyn MetadataSource) -> Self {
        Self {
            repository,
            source,
            root: None,
            roles: BTreeMap::new(),
            cluster: None,
            lowest_version: None,
        }
    }

    /// Gives each edited targets role a version of at least `lowest`, instead of the time in milliseconds. See
    /// [`role::managers_version`].
    pub fn use_versions_from(&mut self, lowest: u64) {
        self.lowest_version = Some(lowest);
    }

    /// Returns the TUF targets metadata of a role, including the edits made so far.
    pub fn document(&mut self, role: &str) -> Result<TargetsDocument, TrustError> {
        match self.roles.get(role) {
            Some(edited) => Ok(edited.clone()),
            None => TargetsDocument::parse(role, &self.repository.role_file(role, self.source)?),
        }
    }

    /// Returns the keys of a top-level TUF role or of a role that `targets` delegates to, including the edits
    /// made so far. Returns `None` if there is no such role.
    pub fn signers(&mut self, role: &str) -> Result<Option<RoleSigners>, TrustError> {
        if role::delegator_of(role) != role::ROOT {
            let mut delegations = self.delegations(role::TARGETS)?.into_iter();
            return Ok(delegations
                .find(|delegation| delegation.role == role)
                .map(|delegation| delegation.signers));
        }
        Ok(match &self.root {
            Some(edited) => edited.signers(role),
            None => RootDocument::parse(&self.repository.role_file(role::ROOT, self.source)?)?.signers(role),
        })
    }

    /// Returns the TUF target that `role`, or one of its hash bins, lists at `path`. Other roles are not
    /// searched.
    pub fn target(&mut self, role: &str, path: &str) -> Result<Option<Target>, TrustError> {
        let bin = self.bin_for(role, path)?;
        let document = self.document(&bin)?;
        let entry = document.targets().find(|(listed, _)| *listed == path);
        Ok(entry.map(|(_, target)| target))
    }

    /// Returns the TUF role `role` and all roles that it delegates to, directly or indirectly.
    pub fn role_tree(&mut self, role: &str) -> Result<Vec<String>, TrustError> {
        let mut roles = vec![role.to_owned()];
        let mut next = 0;
        while let Some(delegator) = roles.get(next).cloned() {
            for delegation in self.document(&delegator)?.delegations() {
                // Names grow with each level, so this also rules out cycles.
                if role::delegator_of(&delegation.role) != delegator || roles.contains(&delegation.role) {
                    return Err(TrustError::malformed(
                        &delegator,
                        format!("it may not delegate to {}", delegation.role),
                    ));
                }
                roles.push(delegation.role);
            }
            next += 1;
        }
        Ok(roles)
    }

    /// Adds a TUF target at `path` to the metadata of `role`. If the role is split into hash bins, the target
    /// goes into the bin that covers the path.
    ///
    /// The entry has no effect unless `targets` delegates the path to `role`.
    pub fn add_target(&mut self, role: &str, path: &str, target: Target) -> Result<(), TrustError> {
        let bin = self.bin_for(role, path)?;
        let entries = &mut self.edit(&bin)?.targets;
        entries.insert(path.to_owned(), target.into());
        if entries.len() > MAX_ENTRIES_PER_ROLE {
            self.split(&bin)?;
        }
        Ok(())
    }

    /// Removes the TUF target at `path` from `role` or its hash bins, and returns whether it was listed.
    pub fn remove_target(&mut self, role: &str, path: &str) -> Result<bool, TrustError> {
        let bin = self.bin_for(role, path)?;
        Ok(
            self.document(&bin)?.targets.contains_key(path)
                && self.edit(&bin)?.targets.remove(path).is_some(),
        )
    }

    /// Removes the expired volume permits from the roles that have been edited, which needs no further signature.
    pub fn remove_expired_permits(&mut self, now_ms: i64) {
        let is_current = |listed: &str| path::permit_expiry_ms(listed).is_none_or(|expiry| now_ms <= expiry);
        for document in self.roles.values_mut() {
            document.targets.retain(|listed, _| is_current(listed));
        }
    }

    /// Replaces the trust policy.
    pub fn set_policy(&mut self, policy: &TrustPolicy) -> Result<(), TrustError> {
        self.edit(role::TARGETS)?.set_policy(policy);
        Ok(())
    }

    /// Replaces the keys of a top-level TUF role. If the role is `targets`, the new keys must also sign its
    /// metadata again.
    pub fn set_top_level_signers(&mut self, role: &str, signers: &RoleSigners) -> Result<(), TrustError> {
        check_signers(role, signers)?;
        self.edit_root()?.set_signers(role, signers);
        if role == role::TARGETS {
            self.edit(role)?;
        }
        Ok(())
    }

    /// Delegates the TUF target paths `paths` to `role`, with the keys `signers`. Creates the role if it does
    /// not exist. If its keys change, the new keys must sign the role and its hash bins again.
    pub fn delegate(
        &mut self,
        role: &str,
        signers: &RoleSigners,
        paths: Vec<String>,
    ) -> Result<(), TrustError> {
        check_signers(role, signers)?;
        let mut delegations = self.document(role::TARGETS)?.delegations();
        let position = delegations.iter().position(|delegation| delegation.role == role);
        match position.map(|index| delegations.remove(index)) {
            Some(previous) if previous.signers == *signers => {}
            Some(_) => {
                for name in self.role_tree(role)? {
                    let document = self.edit(&name)?;
                    let mut bins = document.delegations();
                    for bin in &mut bins {
                        bin.signers = signers.clone();
                    }
                    document.set_delegations(&bins);
                }
            }
            None => self.create_role(role),
        }
        delegations.push(Delegation {
            role: role.to_owned(),
            signers: signers.clone(),
            paths,
            path_hash_prefixes: Vec::new(),
        });
        delegations.sort_by_key(|delegation| {
            (
                delegation.role != role::PUBLISHERS,
                delegation.role == role::CLUSTER,
            )
        });
        self.edit(role::TARGETS)?.set_delegations(&delegations);
        Ok(())
    }

    /// Replaces the keys of a delegated TUF role in the metadata of its parent role. The delegated role's own
    /// metadata is not rewritten, so its current signatures must already satisfy `signers`.
    pub fn set_delegation_signers(&mut self, role: &str, signers: &RoleSigners) -> Result<(), TrustError> {
        check_signers(role, signers)?;
        let delegator = self.edit(role::delegator_of(role))?;
        let mut delegations = delegator.delegations();
        let delegation = delegations.iter_mut().find(|delegation| delegation.role == role);
        delegation.ok_or_else(|| TrustError::missing(role))?.signers = signers.clone();
        delegator.set_delegations(&delegations);
        Ok(())
    }

    /// Removes the TUF delegation to `role`, so that the role's targets no longer count as signed.
    pub fn remove_delegation(&mut self, role: &str) -> Result<(), TrustError> {
        self.roles.retain(|name, _| role::without_hash_bin(name) != role);
        let targets = self.edit(role::TARGETS)?;
        let mut delegations = targets.delegations();
        delegations.retain(|delegation| delegation.role != role);
        targets.set_delegations(&delegations);
        Ok(())
    }

    /// Adds the metadata of the TUF root or of a targets role to this change, so that it gets a new version
    /// and expiry time.
    pub fn renew(&mut self, role: &str) -> Result<(), TrustError> {
        match role {
            role::ROOT => self.edit_root().map(drop),
            _ => self.edit(role).map(drop),
        }
    }

    /// Raises the root's [offset](RootDocument::version_offset_days), so that clients accept `version` at `now_ms`, and later
    /// changes get higher versions. The offset never falls.
    pub fn raise_version_offset(&mut self, version: u64, now_ms: i64) -> Result<(), TrustError> {
        let lead_ms = version.saturating_sub(u64::try_from(now_ms).unwrap_or(0));
        let days = u32::try_from(lead_ms.div_ceil(DAY_MS.unsigned_abs())).unwrap_or(u32::MAX);
        if days > MAX_VERSION_OFFSET_DAYS {
            let reason =
                format!("no version may be more than {MAX_VERSION_OFFSET_DAYS} days ahead of the time");
            return Err(TrustError::malformed(role::ROOT, reason));
        }
        let root = self.edit_root()?;
        root.offset_days = root.offset_days.max(Some(days)).filter(|days| *days > 0);
        Ok(())
    }

    /// Makes the edited roles valid only in `cluster`. Call this after the last edit.
    ///
    /// A root that names a cluster requires that of every role, so an edited root gets the name only if no role is
    /// left without it.
    pub fn name_cluster(&mut self, cluster: ClusterId) -> Result<(), TrustError> {
        self.cluster = Some(cluster.to_string());
        if self.root.as_ref().is_none_or(|root| root.cluster.is_some()) {
            return Ok(());
        }
        for name in self.role_tree(role::TARGETS)? {
            let is_left = role::must_name_cluster(&name) && !self.roles.contains_key(&name);
            if is_left && self.document(&name)?.cluster.is_none() {
                return Ok(());
            }
        }
        self.edit_root()?.cluster = Some(cluster.to_string());
        Ok(())
    }

    /// Returns the edited TUF metadata files, still unsigned. Each file is valid for its role's
    /// [`role::lifetime`] from `now_ms`. If the repository already names its cluster, so do the edited roles.
    pub fn finish(self, now_ms: i64) -> MetadataChange {
        let named = self.repository.named_cluster().map(str::to_owned);
        let cluster = self.cluster.or(named);
        let by_time = u64::try_from(now_ms.saturating_add(self.repository.version_offset_ms())).unwrap_or(0);
        let mut files = BTreeMap::new();
        if let Some(mut root) = self.root {
            let base_version = root.version();
            root.header = MetadataHeader::next(role::ROOT, base_version, now_ms);
            files.insert(role::ROOT.to_owned(), unsigned_file(&root, base_version));
        }
        for (name, mut document) in self.roles {
            let base_version = document.header.version;
            document.header = MetadataHeader::next(&name, base_version, now_ms);
            let lowest = self.lowest_version.unwrap_or(by_time);
            document.header.version = base_version.saturating_add(1).max(lowest);
            document.role = Some(name.clone());
            if cluster.is_some() {
                document.cluster.clone_from(&cluster);
            }
            files.insert(name, unsigned_file(&document, base_version));
        }
        MetadataChange::of(files)
    }

    fn edit_root(&mut self) -> Result<&mut RootDocument, TrustError> {
        let root = match self.root.take() {
            Some(edited) => edited,
            None => {
                let mut current = RootDocument::parse(&self.repository.role_file(role::ROOT, self.source)?)?;
                // Key holders must not inherit an offset from the managers.
                current.offset_days = current.version_offset_days();
                current
            }
        };
        Ok(self.root.insert(root))
    }

    fn edit(&mut self, role: &str) -> Result<&mut TargetsDocument, TrustError> {
        let document = match self.roles.remove(role) {
            Some(edited) => edited,
            None => self.document(role)?,
        };
        Ok(self.roles.entry(role.to_owned()).or_insert(document))
    }

    /// Adds an empty TUF role. If a role of the same name existed before, the new role's version is not lower
    /// than the old one's.
    fn create_role(&mut self, role: &str) {
        let mut document = TargetsDocument::default();
        document.header.version = self.repository.listed_version(role).unwrap_or(0);
        self.roles.insert(role.to_owned(), document);
    }

    fn delegations(&mut self, role: &str) -> Result<Vec<Delegation>, TrustError> {
        match self.roles.get(role) {
            Some(edited) => Ok(edited.delegations()),
            None => Ok(self.document(role)?.delegations()),
        }
    }

    /// Returns the name of the TUF role that holds `path`: the innermost hash bin of `role` that covers the
    /// path, or `role` itself if it has no hash bins.
    fn bin_for(&mut self, role: &str, path: &str) -> Result<String, TrustError> {
        let mut name = role.to_owned();
        for digit in Digest::of(path.as_bytes()).hex().chars() {
            let bin = format!("{name}.{digit}");
            if !self
                .delegations(&name)?
                .iter()
                .any(|delegation| delegation.role == bin)
            {
                break;
            }
            name = bin;
        }
        Ok(name)
    }

    /// Splits the targets of a TUF role into 16 delegated roles (hash bins), by the next hexadecimal digit of
    /// the SHA-256 of each target path.
    fn split(&mut self, role: &str) -> Result<(), TrustError> {
        let mut siblings = self.delegations(role::delegator_of(role))?.into_iter();
        let signers = siblings
            .find(|delegation| delegation.role == role)
            .ok_or_else(|| TrustError::missing(role))?
            .signers;
        let prefix: String = role.split('.').skip(1).collect();
        let document = self.edit(role)?;
        let entries = std::mem::take(&mut document.targets);
        let bin = |digit| Delegation {
            role: format!("{role}.{digit}"),
            signers: signers.clone(),
            paths: Vec::new(),
            path_hash_prefixes: vec![format!("{prefix}{digit}")],
        };
        let bins: Vec<Delegation> = HEX_DIGITS.chars().map(bin).collect();
        document.set_delegations(&bins);
        for bin in &bins {
            self.create_role(&bin.role);
        }
        for (path, entry) in entries {
            let digit = &Digest::of(path.as_bytes()).hex()[prefix.len()..=prefix.len()];
            self.edit(&format!("{role}.{digit}"))?.targets.insert(path, entry);
        }
        Ok(())
    }
}

fn unsigned_file(document: &impl Serialize, base_version: u64) -> ChangedMetadataFile {
    ChangedMetadataFile {
        content: SignedEnvelope::unsigned(document).to_bytes(),
        base_version,
    }
}

fn check_signers(role: &str, RoleSigners { keys, threshold }: &RoleSigners) -> Result<(), TrustError> {
    if keys
        .iter()
        .enumerate()
        .any(|(index, key)| keys[..index].contains(key))
    {
        return Err(TrustError::malformed(role, "it lists the same key twice"));
    }
    if !(1..=keys.len()).contains(threshold) {
        let reason = format!(
            "its threshold is {threshold}, but must be between 1 and its {} keys",
            keys.len()
        );
        return Err(TrustError::malformed(role, reason));
    }
    Ok(())
}
