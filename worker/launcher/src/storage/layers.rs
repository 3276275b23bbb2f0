//! The store of unpacked layers.
//!
//! A layer is used only after its tree has been verified against its record since this launcher started.
//! Layers are not synced, so a power cut can damage a new one. It then fails that check, and is unpacked again.

use crate::error::LauncherErrorContext;
use crate::id_range::IMAGE_RANGE;
use crate::safe_fs;
use crate::safe_fs::FilesystemUidGuard;
use crate::unpack::{ImageLayerJob, JobResult};
use bulkhead_launcher_protocol::message::{
    DiffId, LauncherError, LauncherErrorCode, LauncherReply, UnpackedLayerMetadata,
};
use rustix::fs::{Mode, fchmod, mkdirat};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The store of unpacked image layers in the launcher's data directory.
#[derive(Debug)]
pub(crate) struct LayerStore {
    directory: PathBuf,
    known: BTreeMap<DiffId, UnpackedLayerMetadata>,
    /// The layers that are verified and may be used.
    verified: BTreeSet<DiffId>,
}

impl LayerStore {
    /// Opens the store and removes partially unpacked layers.
    pub(crate) fn open(directory: PathBuf) -> io::Result<LayerStore> {
        safe_fs::create_private_dirs(&directory)?;
        let mut known = BTreeMap::new();
        for entry in fs::read_dir(&directory)? {
            let path = entry?.path();
            // After a crash, a `.partial` directory may already contain a record.
            let record = fs::read(path.join("record")).ok();
            let record = record.filter(|_| path.extension().is_none());
            match record.and_then(|text| serde_json::from_slice::<UnpackedLayerMetadata>(&text).ok()) {
                Some(record) => drop(known.insert(record.diff_id.clone(), record)),
                None => discard(&path),
            }
        }
        Ok(LayerStore {
            directory,
            known,
            verified: BTreeSet::new(),
        })
    }

    /// Returns the record of a layer if it is verified.
    pub(crate) fn verified(&self, diff_id: &DiffId) -> Option<&UnpackedLayerMetadata> {
        self.known.get(self.verified.get(diff_id)?)
    }

    /// Returns whether the layer exists, verified or not.
    pub(crate) fn contains(&self, diff_id: &DiffId) -> bool {
        self.known.contains_key(diff_id)
    }

    /// Returns whether an attempt to unpack the layer has left its directory behind. A removal job deletes it.
    pub(crate) fn is_unfinished(&self, diff_id: &DiffId) -> bool {
        self.partial(diff_id).exists()
    }

    /// Removes an image layer from the layer store's index. The layer's directory stays on disk until a
    /// background job deletes it.
    pub(crate) fn forget(&mut self, diff_id: &DiffId) {
        self.known.remove(diff_id);
        self.verified.remove(diff_id);
    }

    /// Returns the records of the layers whose id is greater than `after`, for pagination.
    pub(crate) fn records_after(
        &self,
        after: Option<&DiffId>,
    ) -> impl Iterator<Item = &UnpackedLayerMetadata> {
        self.known
            .values()
            .filter(move |record| Some(&record.diff_id) > after)
    }

    /// Returns the overlayfs lower directories for these layers, topmost first and relative to the launcher's
    /// state directory. Returns `None` if a layer is not verified.
    ///
    /// If an image repeats a layer, only its topmost occurrence is kept, because the kernel rejects duplicate
    /// directories. The lower occurrences have the same files and whiteouts, so the result is the same.
    pub(crate) fn lower_dirs(&self, base_first: &[DiffId]) -> Option<Vec<String>> {
        let mut directories = Vec::new();
        let mut seen = BTreeSet::new();
        for diff_id in base_first.iter().rev().filter(|id| seen.insert(*id)) {
            let record = self.verified(diff_id)?;
            directories.push(format!("layers/{}/root", diff_id.hex()));
            if record.masks {
                directories.push(format!("layers/{}/mask", diff_id.hex()));
            }
        }
        Some(directories)
    }

    /// Returns the directory of the image layer that a job operates on. For an unpack job, creates the
    /// directory first.
    pub(crate) fn prepare(&self, diff_id: &DiffId, job: &ImageLayerJob) -> io::Result<PathBuf> {
        if *job == ImageLayerJob::Remove {
            return Ok(self.path_to_remove(diff_id));
        }
        if !matches!(job, ImageLayerJob::Unpack(_)) {
            return Ok(self.path(diff_id));
        }
        let path = self.partial(diff_id);
        discard(&path);
        create_image_owned_dirs(&path, &["root", "mask"], 0o755)?;
        Ok(path)
    }

    /// Updates the layer store with the outcome of a job: adds an unpacked layer, marks a layer as verified,
    /// or removes a layer.
    pub(crate) fn finish_job(
        &mut self,
        diff_id: &DiffId,
        job: &ImageLayerJob,
        outcome: JobResult,
    ) -> Result<LauncherReply, LauncherError> {
        if outcome.is_err() && matches!(job, ImageLayerJob::Unpack(_)) {
            let _ = remove_emptied(&self.partial(diff_id)); // fails if a killed unpacker has left files; see `is_unfinished`
        }
        let totals = outcome?;
        match job {
            ImageLayerJob::Unpack(_) => {
                let record = UnpackedLayerMetadata {
                    diff_id: diff_id.clone(),
                    tree_digest: totals.tree_digest,
                    entries: totals.entries,
                    bytes: totals.bytes,
                    masks: totals.masks,
                };
                let stored = self.publish(&record);
                stored.step_as(LauncherErrorCode::Internal, "store a layer")?;
                self.known.insert(diff_id.clone(), record.clone());
                self.verified.insert(diff_id.clone());
                Ok(LauncherReply::Layer(record))
            }
            ImageLayerJob::Verify => {
                let record = self.known.get(diff_id).ok_or_else(|| {
                    LauncherError::new(
                        LauncherErrorCode::UnknownLayer,
                        format!("layer {diff_id} not found"),
                    )
                })?;
                if record.tree_digest == totals.tree_digest {
                    self.verified.insert(diff_id.clone());
                    return Ok(LauncherReply::Layer(record.clone()));
                }
                self.verified.remove(diff_id);
                let message = format!(
                    "the unpacked layer {diff_id} was changed on disk; it is unpacked again once no task uses it"
                );
                Err(LauncherError::new(LauncherErrorCode::DigestMismatch, message))
            }
            ImageLayerJob::Remove => {
                let removed = remove_emptied(&self.path_to_remove(diff_id));
                removed.step_as(LauncherErrorCode::Internal, "remove a layer")?;
                Ok(LauncherReply::Done)
            }
            ImageLayerJob::Measure
            | ImageLayerJob::Snapshot
            | ImageLayerJob::Format { .. }
            | ImageLayerJob::Fill { .. }
            | ImageLayerJob::Grow { .. }
            | ImageLayerJob::GrowCopy { .. }
            | ImageLayerJob::Zero => Err(LauncherError::invalid("this job works only on volumes")),
        }
    }

    fn publish(&self, record: &UnpackedLayerMetadata) -> io::Result<()> {
        let partial = self.partial(&record.diff_id);
        safe_fs::write_atomic(&partial.join("record"), &serde_json::to_vec(record)?)?;
        fs::rename(&partial, self.path(&record.diff_id))
    }

    fn path(&self, diff_id: &DiffId) -> PathBuf {
        self.directory.join(diff_id.hex())
    }

    fn path_to_remove(&self, diff_id: &DiffId) -> PathBuf {
        if self.is_unfinished(diff_id) {
            self.partial(diff_id)
        } else {
            self.path(diff_id)
        }
    }

    fn partial(&self, diff_id: &DiffId) -> PathBuf {
        self.directory.join(format!("{}.partial", diff_id.hex()))
    }
}

/// Removes the directory of a layer. Fails if it still has files from the image, because deleting them can take minutes.
fn remove_emptied(path: &Path) -> io::Result<()> {
    for name in ["root", "mask"] {
        safe_fs::ignore_not_found(fs::remove_dir(path.join(name)))?;
    }
    safe_fs::remove_all(path)
}

/// Removes the directory of a partially unpacked layer. It exists only after a crash, or if its removal job has failed.
fn discard(path: &Path) {
    if let Err(error) = safe_fs::remove_all(path) {
        tracing::warn!(%error, "could not remove an unfinished layer");
    }
}

/// Creates a directory with the subdirectories `names`, which belong to the host uid range reserved for image files.
pub(crate) fn create_image_owned_dirs(path: &Path, names: &[&str], mode: u32) -> io::Result<()> {
    let directory = safe_fs::create_shared_dir(path, IMAGE_RANGE.base())?;
    let owner = FilesystemUidGuard::become_id(IMAGE_RANGE.base());
    for name in names {
        mkdirat(&directory, *name, Mode::from_raw_mode(mode))?;
    }
    drop(owner);
    // Jobs can traverse the directory but write only inside the subdirectories, because root writes the
    // record next to them.
    Ok(fchmod(&directory, Mode::from_raw_mode(0o711))?)
}

#[cfg(test)]
mod tests {
    use bulkhead_launcher_protocol::message::{LayerCompression, UnpackLayerRequest};

    use super::*;
    use crate::unpack::ImageLayerJobResult;

    #[test]
    fn files_of_a_killed_unpacker_are_left_to_a_removal_job() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut store = LayerStore::open(directory.path().join("layers")).expect("an empty store");
        let diff_id = DiffId::try_from(format!("sha256:{:064x}", 1)).expect("a digest");
        let partial = store.partial(&diff_id);
        let leftover = partial.join("root/etc");
        fs::create_dir_all(&leftover).expect("created");
        let unpack = ImageLayerJob::Unpack(UnpackLayerRequest {
            diff_id: diff_id.clone(),
            archive_digest: None,
            compression: LayerCompression::Gzip,
            size: 1,
            limits_expansion: false,
        });
        let killed = Err(LauncherError::busy("timed out"));
        assert!(store.finish_job(&diff_id, &unpack, killed).is_err());
        assert!(leftover.exists() && store.is_unfinished(&diff_id));

        let removal = ImageLayerJob::Remove;
        assert_eq!(store.prepare(&diff_id, &removal).expect("a path"), partial);
        fs::remove_dir(&leftover).expect("removed");
        let emptied = Ok(ImageLayerJobResult::default());
        assert!(store.finish_job(&diff_id, &removal, emptied).is_ok());
        assert!(!store.is_unfinished(&diff_id));
    }
}
