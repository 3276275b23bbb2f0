//! The folders of volumes, inside the launcher's data folder.
//!
//! Each has one folder in it, `root`, which the image range owns. Where the volume has a size, a file system of its own goes over that
//! folder, from the file `disk` beside it, in the mount namespaces of those who use it and nowhere else.
//!
//! A volume that goes with its task has that task's id and a point in
//! its name, which no volume's id has. What tasks wrote is never walked by root: a process that can touch nothing else removes it.

use crate::disk;
use crate::layers::make_folder;
use crate::message::{TaskId, TaskSpec};
use crate::place;
use crate::sandbox::mounts::NEW;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// The file of a volume's own file system.
const DISK: &str = "disk";

/// The volumes of this launcher.
#[derive(Debug)]
pub(crate) struct Volumes {
    folder: PathBuf,
}

/// The folders of a task's volumes, in their order.
pub(crate) fn names(spec: &TaskSpec) -> Vec<String> {
    let volumes = spec.volumes.iter().enumerate();
    let names = volumes.map(|(number, it)| match &it.volume {
        Some(volume) => volume.to_string(),
        None => format!("{}.{number}", spec.task),
    });
    names.collect()
}

/// Whose volume it is, if it goes with a task.
pub(crate) fn task_of(name: &str) -> Option<TaskId> {
    TaskId::try_from(name.split_once('.')?.0.to_owned()).ok()
}

impl Volumes {
    pub(crate) fn open(folder: PathBuf) -> io::Result<Volumes> {
        place::make_folders(&folder)?;
        Ok(Volumes { folder })
    }

    /// Those that there are.
    pub(crate) fn existing(&self) -> io::Result<Vec<String>> {
        let entries = fs::read_dir(&self.folder)?;
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    /// A volume's folder.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// A volume, made where there is none: with room for so many bytes, or with that of the whole disk for 0. Gives what goes over `root` in it.
    pub(crate) fn make(&self, name: &str, bytes: u64) -> io::Result<Option<OwnedFd>> {
        let path = self.path(name);
        // `root` is the last that is made of it.
        if !path.join("root").is_dir() {
            let draft = self.path(&format!("{name}.draft"));
            place::remove_all(&draft)?;
            make_folder(&draft, &["root"], NEW)?;
            // What there was room for is given back at once: the next try may be long in coming.
            let give_back = |_: &io::Error| drop(fs::remove_dir_all(&draft));
            if bytes > 0 {
                disk::make(&draft.join(DISK), bytes).inspect_err(give_back)?;
            }
            fs::rename(&draft, &path)?;
        }
        let file = path.join(DISK);
        if file.exists() != (bytes > 0) {
            let message =
                "a volume keeps the size that it was made with; a size cannot be added or changed later";
            return Err(io::Error::other(message));
        }
        (bytes > 0).then(|| disk::mount(&file)).transpose()
    }

    /// Removes what is left of a volume, whose `root` is empty.
    pub(crate) fn remove_emptied(&self, name: &str) -> io::Result<()> {
        let path = self.path(name);
        place::if_there(fs::remove_file(path.join(DISK)))?;
        fs::remove_dir(path.join("root"))?;
        fs::remove_dir(path)
    }
}
