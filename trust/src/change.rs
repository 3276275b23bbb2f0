//! A set of new metadata files that takes effect at once, and the signatures that it needs.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::document::SignedEnvelope;
use crate::repository::signers_in;
use crate::{MetadataSource, PublicKey, RoleSigners, Signer, TrustError, TrustedRepository, role};

/// New versions of some roles. The snapshot and the timestamp are not among them, because [`publish`](crate::publish())
/// writes those.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MetadataChange {
    /// The new files, by the name of their role.
    pub files: BTreeMap<String, ChangedMetadataFile>,
}

/// A new version of one role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedMetadataFile {
    /// The TUF metadata file, with the signatures that it has so far.
    pub content: Bytes,
    /// The version that was edited, or 0 for a new role. The change is rejected once the role has a newer version.
    pub base_version: u64,
}

/// The signatures that one file of a change needs from one set of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignatureRequirement {
    /// The role of the file.
    pub role: String,
    /// The keys that may sign, and how many of them must.
    pub signers: RoleSigners,
    /// The keys that have signed.
    pub signed_by: Vec<PublicKey>,
}

impl SignatureRequirement {
    /// Returns whether enough keys have signed.
    pub fn is_met(&self) -> bool {
        self.signed_by.len() >= self.signers.threshold
    }
}

impl MetadataChange {
    /// Returns the signatures that the change needs. A new root appears twice, because both the current and the new root
    /// keys must sign it.
    pub fn requirements(
        &self,
        repository: &mut TrustedRepository,
        source: &dyn MetadataSource,
    ) -> Result<Vec<SignatureRequirement>, TrustError> {
        let mut requirements = Vec::new();
        for (name, file) in &self.files {
            let delegator = role::delegator_of(name);
            let mut delegator_files: Vec<Bytes> = self
                .files
                .get(delegator)
                .map(|new| new.content.clone())
                .into_iter()
                .collect();
            if name == role::ROOT || delegator_files.is_empty() {
                delegator_files.push(repository.role_file(delegator, source)?);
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

    /// Signs each file for which `requirements` lists the key of `signer`, and returns how many files it signed.
    ///
    /// # Errors
    /// Fails if such a file says more than its parsed document shows, or was written for another role.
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

    /// Adds the valid signatures of `other`, which must have the same documents. `requirements` are those of `other`.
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

    /// Returns whether both changes have the same documents, so that they can differ only in their signatures.
    pub fn has_same_documents(&self, other: &Self) -> bool {
        let same = |(name, file): (&String, &ChangedMetadataFile)| {
            let ours = SignedEnvelope::parse(name, &file.content).ok()?;
            Some(ours.has_same_document(&SignedEnvelope::parse(name, &other.files.get(name)?.content).ok()?))
        };
        self.files.len() == other.files.len() && self.files.iter().all(|file| same(file) == Some(true))
    }
}
