//! Unpacked layers.
//!
//! A layer is used only once its tree was compared with its record since this launcher started.

use crate::id_range::IMAGE_RANGE;
use crate::message::{DiffId, LayerRecord, Refusal, RefusalCode, Reply};
use crate::place;
use crate::sandbox::Step;
use crate::sandbox::mounts::Owner;
use crate::unpack::{Job, Outcome};
use rustix::fs::{Mode, fchmod, mkdirat};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// All layers of this launcher.
#[derive(Debug)]
pub(crate) struct Layers {
    folder: PathBuf,
    known: BTreeMap<DiffId, LayerRecord>,
    /// Those of them that may be used.
    verified: BTreeSet<DiffId>,
}

impl Layers {
    /// Opens the folder, removing what an unpacker left unfinished.
    pub(crate) fn open(folder: PathBuf) -> io::Result<Layers> {
        place::make_folders(&folder)?;
        let mut known = BTreeMap::new();
        for entry in fs::read_dir(&folder)? {
            let path = entry?.path();
            // A crash may leave the record of one that is still called unfinished.
            let record = fs::read(path.join("record")).ok();
            let record = record.filter(|_| path.extension().is_none());
            match record.and_then(|text| serde_json::from_slice::<LayerRecord>(&text).ok()) {
                Some(record) => drop(known.insert(record.diff_id.clone(), record)),
                None => discard(&path),
            }
        }
        Ok(Layers {
            folder,
            known,
            verified: BTreeSet::new(),
        })
    }

    /// The record of a layer that may be used.
    pub(crate) fn verified(&self, diff_id: &DiffId) -> Option<&LayerRecord> {
        self.known.get(self.verified.get(diff_id)?)
    }

    /// Whether there is such a layer, verified or not.
    pub(crate) fn contains(&self, diff_id: &DiffId) -> bool {
        self.known.contains_key(diff_id)
    }

    /// From now on the layer is not there, though its folder is until it was removed.
    pub(crate) fn forget(&mut self, diff_id: &DiffId) {
        self.known.remove(diff_id);
        self.verified.remove(diff_id);
    }

    /// The records after one.
    pub(crate) fn after(&self, after: Option<&DiffId>) -> impl Iterator<Item = &LayerRecord> {
        self.known.values().filter(move |it| Some(&it.diff_id) > after)
    }

    /// The folders of verified layers for a root, topmost first, relative to the launcher's folder.
    ///
    /// Of a layer that an image has several times the topmost counts, since it hides and has all that those below it do. The kernel
    /// refuses one folder twice.
    pub(crate) fn lower(&self, base_first: &[DiffId]) -> Option<Vec<String>> {
        let mut folders = Vec::new();
        let mut seen = BTreeSet::new();
        for diff_id in base_first.iter().rev().filter(|id| seen.insert(*id)) {
            let record = self.verified(diff_id)?;
            folders.push(format!("layers/{}/root", diff_id.hex()));
            if record.masks {
                folders.push(format!("layers/{}/mask", diff_id.hex()));
            }
        }
        Some(folders)
    }

    /// The folder that a job works on.
    pub(crate) fn prepare(&self, diff_id: &DiffId, job: &Job) -> io::Result<PathBuf> {
        if !matches!(job, Job::Unpack(_)) {
            return Ok(self.path(diff_id));
        }
        let path = self.partial(diff_id);
        discard(&path);
        make_folder(&path, &["root", "mask"], 0o755)?;
        Ok(path)
    }

    /// Moves a layer to its place, or out of it, according to what came of a job.
    pub(crate) fn conclude(
        &mut self,
        diff_id: &DiffId,
        job: &Job,
        outcome: Outcome,
    ) -> Result<Reply, Refusal> {
        if outcome.is_err() && matches!(job, Job::Unpack(_)) {
            discard(&self.partial(diff_id));
        }
        let totals = outcome?;
        match job {
            Job::Unpack(_) => {
                let record = LayerRecord {
                    diff_id: diff_id.clone(),
                    tree_digest: totals.tree_digest,
                    entries: totals.entries,
                    bytes: totals.bytes,
                    masks: totals.masks,
                };
                let stored = self.publish(&record);
                stored.step_as(RefusalCode::Internal, "store a layer")?;
                self.known.insert(diff_id.clone(), record.clone());
                self.verified.insert(diff_id.clone());
                Ok(Reply::Layer(record))
            }
            Job::Verify => {
                let record = self.known.get(diff_id).ok_or_else(|| {
                    Refusal::new(RefusalCode::UnknownLayer, format!("there is no layer {diff_id}"))
                })?;
                if record.tree_digest == totals.tree_digest {
                    self.verified.insert(diff_id.clone());
                    return Ok(Reply::Layer(record.clone()));
                }
                self.verified.remove(diff_id);
                let message =
                    format!("the unpacked layer {diff_id} was changed on disk; remove and unpack it again");
                Err(Refusal::new(RefusalCode::DigestMismatch, message))
            }
            Job::Remove => {
                let path = self.path(diff_id);
                let emptied = ["root", "mask"]
                    .iter()
                    .try_for_each(|name| fs::remove_dir(path.join(name)));
                let removed = emptied.and_then(|()| fs::remove_dir_all(path));
                removed.step_as(RefusalCode::Internal, "remove a layer")?;
                Ok(Reply::Done)
            }
        }
    }

    fn publish(&self, record: &LayerRecord) -> io::Result<()> {
        let partial = self.partial(&record.diff_id);
        place::write(&partial.join("record"), &serde_json::to_vec(record)?)?;
        fs::rename(&partial, self.path(&record.diff_id))
    }

    fn path(&self, diff_id: &DiffId) -> PathBuf {
        self.folder.join(diff_id.hex())
    }

    fn partial(&self, diff_id: &DiffId) -> PathBuf {
        self.folder.join(format!("{}.partial", diff_id.hex()))
    }
}

/// Removes an unfinished layer, which the unpacker has emptied unless it was stopped.
fn discard(path: &Path) {
    if let Err(error) = place::remove_all(path) {
        tracing::warn!(%error, "could not remove an unfinished layer");
    }
}

/// Makes a folder with these in it, which the image range owns.
pub(crate) fn make_folder(path: &Path, names: &[&str], mode: u32) -> io::Result<()> {
    let folder = place::shared_folder(path, IMAGE_RANGE.base())?;
    let owner = Owner::become_id(IMAGE_RANGE.base());
    for name in names {
        mkdirat(&folder, *name, Mode::from_raw_mode(mode))?;
    }
    drop(owner);
    // Passable for whoever unpacks, verifies or removes it, and for them to change what is in the two alone: root writes
    // the record beside them.
    Ok(fchmod(&folder, Mode::from_raw_mode(0o711))?)
}
