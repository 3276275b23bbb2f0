//! Changes to the TUF repository: sets of new metadata files that are published atomically, and the
//! signatures that they need.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::document::{MetadataHeader, MetadataScope, SignedEnvelope, parse_document};
use crate::repository::signers_in;
use crate::{
    MetadataSource, PublicKey, RoleSigners, RootDocument, Signer, TrustError, TrustedRepository, role,
};

/// Maximum amount by which the clock of a change's author may be ahead of the clock of another signer: five minutes.
const MAX_AUTHOR_CLOCK_LEAD_MS: i64 = 300_000;

/// A change to the TUF repository: new metadata files for some roles. It never includes the TUF snapshot and
/// timestamp, because [`publish`](crate::publish()) writes those.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataChange {
    /// The new TUF metadata files, keyed by the name of their role.
    pub files: BTreeMap<String, ChangedMetadataFile>,
    /// The signed roots between the repository's current root and the root in `files`, oldest first. A restored
    /// cluster needs them in one change, because its managers may lack the keys that those roots list.
    pub earlier_roots: Vec<Bytes>,
}

/// A new version of one TUF role's metadata file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedMetadataFile {
    /// The TUF metadata file, with the signatures that it has so far.
    pub content: Bytes,
    /// The metadata version that this file is based on, or 0 for a new TUF role. The change is rejected if a
    /// newer version has been published since.
    pub base_version: u64,
}

/// The signatures that one changed TUF metadata file needs from one set of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignatureRequirement {
    /// The TUF role that the metadata file belongs to.
    pub role: String,
    /// The keys that may sign the file, and the number of signatures required.
    pub signers: RoleSigners,
    /// The keys that have already signed the file.
    pub signed_by: Vec<PublicKey>,
}

impl SignatureRequirement {
    /// Returns whether enough keys have signed the metadata file.
    pub fn is_met(&self) -> bool {
        self.signed_by.len() >= self.signers.threshold
    }
}

impl MetadataChange {
    /// Returns the change that consists of `files`.
    pub fn of(files: BTreeMap<String, ChangedMetadataFile>) -> Self {
        Self {
            files,
            earlier_roots: Vec::new(),
        }
    }

    /// Returns the signatures that each changed TUF metadata file needs. A new TUF root appears twice,
    /// because both the previous and the new root keys must sign it.
    ///
    /// # Errors
    /// Fails if a file belongs to no role of the repository, or to another cluster.
    pub fn requirements(
        &self,
        repository: &mut TrustedRepository,
        source: &dyn MetadataSource,
    ) -> Result<Vec<SignatureRequirement>, TrustError> {
        let mut requirements = Vec::new();
        for (name, file) in &self.files {
            repository.check_cluster(name, &MetadataScope::parse(name, &file.content)?)?;
            let delegator = role::delegator_of(name);
            let mut delegator_files: Vec<Bytes> = self
                .files
                .get(delegator)
                .map(|new| new.content.clone())
                .into_iter()
                .collect();
            if name == role::ROOT || delegator_files.is_empty() {
                delegator_files.push(match self.earlier_roots.last() {
                    Some(previous) if delegator == role::ROOT => previous.clone(),
                    Some(_) | None => repository.role_file(delegator, source)?,
                });
            }
            let envelope = SignedEnvelope::parse(name, &file.content)?;
            for delegator_file in delegator_files {
                let signers = signers_in(name, &delegator_file)?;
                let signed_by = envelope.signed_by(name, &signers.keys)?;
                requirements.push(SignatureRequirement {
                    role: name.clone(),
                    signers,
                    signed_by,
                });
            }
        }
        Ok(requirements)
    }

    /// Checks that no file has a higher version than a change that is prepared at `now_ms`. Call this before you sign
    /// any change, because even [`RepositoryEditor`](crate::RepositoryEditor) takes the version of a new role from the snapshot.
    ///
    /// A manager could otherwise hold the signed file back, and later use it to replace everything that was signed since.
    ///
    /// # Errors
    /// Fails if a version is ahead of both the time and the role's next version, or if a root skips a version.
    pub fn check_versions(
        &self,
        repository: &mut TrustedRepository,
        source: &dyn MetadataSource,
        now_ms: i64,
    ) -> Result<(), TrustError> {
        let lead_ms = MAX_AUTHOR_CLOCK_LEAD_MS + repository.version_offset_ms();
        let by_time = u64::try_from(now_ms.saturating_add(lead_ms)).unwrap_or(0);
        let has_key_holders =
            RootDocument::parse(&repository.role_file(role::ROOT, source)?)?.has_key_holders();
        for (name, file) in &self.files {
            // No version that the managers sign counts: that in the snapshot, and that of any role before `trust init`.
            let successor = match repository.role_status(name, source) {
                Err(TrustError::NotDelegated { .. }) => 1, // the role is new
                Ok(_) if !has_key_holders && name != role::ROOT => 1,
                status => status?.version.saturating_add(1),
            };
            let (highest, reason) = match name.as_str() {
                role::ROOT => (successor, "the change skips a version"),
                _ => (
                    successor.max(by_time),
                    "the version in the change is a time in the future; check the clocks of this machine, the author and the managers",
                ),
            };
            if parse_document::<MetadataHeader>(name, &file.content)?.version > highest {
                return Err(TrustError::malformed(name, reason));
            }
        }
        Ok(())
    }

    /// Checks that `repository` has this change's root, and this change's other files or newer ones.
    ///
    /// # Errors
    /// Fails if a manager has reported the change as published, but withholds it. The signer would keep its old pin.
    pub fn check_published(
        &self,
        repository: &mut TrustedRepository,
        source: &dyn MetadataSource,
    ) -> Result<(), TrustError> {
        for (name, file) in &self.files {
            let current = repository.role_file(name, source)?;
            let version_of =
                |file: &[u8]| parse_document::<MetadataHeader>(name, file).map(|header| header.version);
            let is_published = match name.as_str() {
                // Before `trust init`, the managers can sign another root with the same version or a higher one.
                role::ROOT => RootDocument::digest_of(&current)? == RootDocument::digest_of(&file.content)?,
                _ => version_of(&current)? >= version_of(&file.content)?,
            };
            if !is_published {
                let reason = "it lacks the change that a manager has reported as published; that manager may be compromised";
                return Err(TrustError::malformed(name, reason));
            }
        }
        Ok(())
    }

    /// Signs each changed TUF metadata file that `signer` may sign according to `requirements`, and returns
    /// the number of files signed.
    ///
    /// # Errors
    /// Fails if such a file has content that its parsed form omits, or was written for another role.
    pub fn sign(
        &mut self,
        requirements: &[SignatureRequirement],
        signer: &dyn Signer,
    ) -> Result<usize, TrustError> {
        let mut signed = 0;
        for (name, file) in &mut self.files {
            let mut for_file = requirements
                .iter()
                .filter(|requirement| requirement.role == *name);
            if for_file.any(|requirement| requirement.signers.keys.contains(signer.public_key())) {
                let mut envelope = SignedEnvelope::parse(name, &file.content)?;
                envelope.check_reviewable(name)?;
                envelope.sign(name, signer)?;
                file.content = envelope.to_bytes();
                signed += 1;
            }
        }
        Ok(signed)
    }

    /// Copies the valid signatures from `other`, another copy of this change with the same metadata.
    /// `requirements` must have been computed for `other`.
    pub fn copy_signatures(
        &mut self,
        other: &Self,
        requirements: &[SignatureRequirement],
    ) -> Result<(), TrustError> {
        for SignatureRequirement {
            role: name,
            signed_by,
            ..
        } in requirements
        {
            let (Some(ours), Some(theirs)) = (self.files.get_mut(name), other.files.get(name)) else {
                return Err(TrustError::missing(name));
            };
            let mut envelope = SignedEnvelope::parse(name, &ours.content)?;
            let signed = SignedEnvelope::parse(name, &theirs.content)?;
            for key in signed_by {
                envelope.copy_signature(&signed, key);
            }
            ours.content = envelope.to_bytes();
        }
        Ok(())
    }

    /// Returns whether both changes contain the same TUF metadata, apart from the signatures.
    pub fn has_same_documents(&self, other: &Self) -> bool {
        let same = |(name, file): (&String, &ChangedMetadataFile)| {
            let ours = SignedEnvelope::parse(name, &file.content).ok()?;
            Some(ours.has_same_document(&SignedEnvelope::parse(name, &other.files.get(name)?.content).ok()?))
        };
        self.files.len() == other.files.len() && self.files.iter().all(|file| same(file) == Some(true))
    }
}
