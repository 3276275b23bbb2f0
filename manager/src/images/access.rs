//! Restricts which blobs a user who is limited to some stacks may put into an image.
//!
//! The store keeps each blob once, for all stacks. A digest is not a secret, so knowing it does not give access to the
//! blob: the user must have uploaded the content, or may already use an image that contains it.
//!
//! An image counts toward the disk limit of its stack. Until a blob is part of an image, it is charged to its uploader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use bulkhead_platform::fair_share::BudgetLease;
use bulkhead_platform::sync::lock;
use bulkhead_proto::Digest;
use bulkhead_proto::wire::Image;

use super::store::IncomingBlob;
use super::{BlobError, ImageRegistry, blobs};

/// Maximum number of uploaded blobs that a manager remembers for one user. One image has far fewer blobs.
const MAX_REMEMBERED_UPLOADS: usize = 4_096;
/// Maximum number of blobs that the store receives at once from all users who are limited to some stacks. They can send
/// them slowly, so this is below the store's own limit.
pub(super) const MAX_RECEIVES_OF_USERS: usize = 24;
/// The least that a blob is charged, which limits the number of files.
const MIN_CHARGED_BYTES: u64 = 16 << 10;

/// The blobs that each user has recently sent to this manager or pulled through it, oldest first.
pub(super) type RecentUploads = Mutex<BTreeMap<String, VecDeque<Digest>>>;

/// The size of each blob that a user with an upload limit has recently sent or pulled.
pub(super) type UploadCharges = Mutex<BTreeMap<String, BTreeMap<Digest, u64>>>;

/// The image blobs that one user may use.
pub(super) struct UserBlobAccess {
    actor: String,
    /// The blobs of the images that the user may use.
    blobs: BTreeSet<Digest>,
}

impl ImageRegistry {
    /// Returns a handle to this blob store that hides all blobs except those of `images` and those that the
    /// user `actor` has uploaded.
    pub(crate) fn restricted_to<'a>(&self, actor: &str, images: impl Iterator<Item = &'a Image>) -> Self {
        let access = UserBlobAccess {
            actor: actor.to_owned(),
            blobs: images.flat_map(|image| blobs(image).into_keys()).collect(),
        };
        Self {
            access: Some(Arc::new(access)),
            ..self.clone()
        }
    }

    /// Limits the total size of the blobs that the user of this restricted handle has uploaded, and that are in no image.
    pub(crate) fn with_upload_limit(self, upload_limit: Option<u64>) -> Self {
        Self { upload_limit, ..self }
    }

    /// Charges a blob to the user of this handle before it is received. Fails if that exceeds the user's upload limit.
    pub(super) fn charge(&self, digest: Digest, size: u64) -> Result<(), BlobError> {
        let (Some(access), Some(limit)) = (&self.access, self.upload_limit) else {
            return Ok(());
        };
        let mut charges = lock(&self.charges);
        let own = charges.entry(access.actor.clone()).or_default();
        let size = size.max(own.get(&digest).copied().unwrap_or(MIN_CHARGED_BYTES));
        let others = own
            .iter()
            .filter(|(other, _)| **other != digest && !access.blobs.contains(*other));
        if others.map(|(_, size)| *size).fold(size, u64::saturating_add) > limit {
            return Err(BlobError::OverUploadLimit { limit });
        }
        own.insert(digest, size);
        Ok(())
    }

    /// Ends the charges for all blobs but the `recent` ones. The others are deleted, or are part of an image.
    pub(super) fn retain_charges(&self, recent: &BTreeSet<Digest>) {
        lock(&self.charges).retain(|_, own| {
            own.retain(|digest, _| recent.contains(digest));
            !own.is_empty()
        });
    }

    /// Returns whether the user of this handle may use a blob that is already in the store.
    pub(super) fn may_use(&self, digest: Digest) -> bool {
        self.access.as_ref().is_none_or(|access| {
            let uploads = lock(&self.uploads);
            access.blobs.contains(&digest)
                || uploads
                    .get(&access.actor)
                    .is_some_and(|recent| recent.contains(&digest))
        })
    }

    /// Starts receiving a blob whose transfer speed the user of this handle controls. Waits while that user
    /// has too many other blob transfers in progress. The caller must hold the returned lease until the blob
    /// is complete.
    pub(super) async fn receive_from_user(
        &self,
        digest: Digest,
        size: u64,
    ) -> Result<(IncomingBlob, Option<BudgetLease>), BlobError> {
        let lease = match &self.access {
            Some(access) => Some(self.receive_shares.acquire(&access.actor).await),
            None => None,
        };
        self.charge(digest, size)?;
        Ok((self.store.receive(digest, Some(size)).await?, lease))
    }

    /// Records that the user of this handle has uploaded or pulled the whole blob, and may therefore use it.
    pub(super) fn record_upload(&self, digest: Digest) {
        let Some(access) = self.access.as_ref().filter(|_| !self.may_use(digest)) else {
            return;
        };
        let mut uploads = lock(&self.uploads);
        let recent = uploads.entry(access.actor.clone()).or_default();
        if recent.len() == MAX_REMEMBERED_UPLOADS {
            recent.pop_front();
        }
        recent.push_back(digest);
    }
}
