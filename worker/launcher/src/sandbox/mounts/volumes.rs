//! Attaches volumes to a task's tree and initializes new ones from the image.
//!
//! A volume's files belong to the image id range and are id-mapped into each task's own range, so that the
//! volume outlives any one task. The task's process copies a new volume's initial content from the image
//! before it drops its privileges, which extend only to its own tree and not to the host.

use super::*;
use crate::clock;
use crate::safe_fs::tree;
use bulkhead_launcher_protocol::message::TaskVolumeMount;
use bulkhead_layer::local::Upload;
use rustix::fs::{FlockOperation, Stat, fchmod, flock};
use std::time::Duration;

/// A sentinel file mode with two meanings: a volume is not initialized yet, or a directory exists only as the
/// mount point of a volume. The mode denies all access, so no application uses it for a data directory.
pub(crate) const UNINITIALIZED_MODE: u32 = 0o1000;
/// The mode of a volume that a task with `nocopy` has initialized.
const UNCOPIED_MODE: u32 = 0o1755;
/// The mode of such a volume while it gets an image's files. Linux ignores the setuid bit of a directory.
const COPYING_MODE: u32 = 0o5755;
/// Maximum time a task waits for another task that is initializing the same volume.
const INIT_LOCK_TIMEOUT: Duration = Duration::from_secs(300);

/// When a mount copies the image's files into its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageCopy {
    Never,
    IfNew,
    /// Also if a task with `nocopy` has left the volume empty, so that it does not matter which task starts first.
    IfUncopied,
}

impl ImageCopy {
    pub(super) fn of(mount: &TaskVolumeMount) -> Self {
        match (mount.no_copy, mount.read_only) {
            (true, _) => Self::Never,
            (false, true) => Self::IfNew,
            (false, false) => Self::IfUncopied,
        }
    }
}

/// The directories from which a volume gets files.
pub(super) struct VolumeSources<'a> {
    /// The image's directory at the volume's path, if it has one.
    pub(super) image: Option<OwnedFd>,
    /// The task's service, and its uploaded files of the local directory that the volume stands for.
    pub(super) local_files: Option<(&'a str, &'a OwnedFd)>,
    /// The hex digits of the diff ID of the layer with those files.
    pub(super) layer: &'a str,
    /// The task's log, which names the files that they displace.
    pub(super) log: BorrowedFd<'a>,
}

/// Attaches a volume at `path`. A new volume is initialized with the image's content, owner and mode at that
/// path.
pub(super) fn attach(
    mount: &OwnedFd,
    image_copy: ImageCopy,
    ledger: Option<&OwnedFd>,
    root: &OwnedFd,
    path: &str,
    mount_points: &[MountPoint],
    sources: &VolumeSources<'_>,
) -> io::Result<()> {
    let target = open_in(root, path, OFlags::DIRECTORY)?;
    let image = sources.image.as_ref().unwrap_or(&target);
    let ledger = ledger.map(Ledger::open).transpose()?;
    let directory = init_once(mount, |directory| {
        // Remove anything left by an interrupted start.
        ledger.as_ref().map(Ledger::clear).transpose()?;
        tree::remove_contents(directory.as_fd())?;
        match image_copy {
            ImageCopy::Never => Ok(()),
            ImageCopy::IfNew | ImageCopy::IfUncopied => populate(directory, image),
        }
    })?;
    if image_copy == ImageCopy::IfUncopied {
        populate_uncopied(&directory, image)?;
    }
    if let Some(((service, files), ledger)) = sources.local_files.zip(ledger) {
        let upload = Upload::new(
            service,
            path,
            mount_points.iter().map(|(other, _)| other.as_str()),
        );
        let kept = local_files::apply(files, upload, sources.layer, &directory, &ledger)
            .map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))?;
        for line in kept {
            let line = format!("bulkhead: {path}: {line}\n");
            let _ = rustix::io::write(sources.log, line.as_bytes()); // the task starts without it
        }
    }
    create_nested_mount_points(directory.as_fd(), path, mount_points)?;
    attach_to(mount, &target)
}

/// Makes the task's user the owner of a new volume that has not got a directory of the image.
/// Otherwise no user could write to the volume.
pub(super) fn apply_ownership(mount: &OwnedFd, image_copy: ImageCopy, user: &ResolvedUser) -> io::Result<()> {
    let mode = match image_copy {
        ImageCopy::Never => UNCOPIED_MODE,
        ImageCopy::IfNew | ImageCopy::IfUncopied => 0o755,
    };
    init_once(mount, |directory| {
        mark_initialized(directory, user.uid, user.gid, mode)
    })
    .map(drop)
}

/// Creates each directory in `wanted` that lies inside the volume mounted at `path` and does not exist yet.
pub(super) fn create_directories(
    mount: &OwnedFd,
    path: &str,
    wanted: &[String],
    user: &ResolvedUser,
) -> io::Result<()> {
    let relative_paths = wanted
        .iter()
        .filter_map(|wanted| wanted.strip_prefix(path)?.strip_prefix('/'));
    for relative_path in relative_paths {
        let mut directory = mount.try_clone()?;
        for name in relative_path.split('/') {
            match mkdirat(&directory, name, Mode::from_raw_mode(0o755)) {
                Ok(()) => change_owner(&directory, name, user.uid, user.gid)?,
                Err(Errno::EXIST) => {}
                // The application has put a file or a symlink there.
                Err(Errno::NOTDIR) => break,
                Err(error) => return Err(error.into()),
            }
            directory = open_below(&directory, name)?;
        }
    }
    Ok(())
}

/// Initializes a new volume by applying `change` to its directory. Does nothing if the volume is already
/// initialized, or if another task initializes it first.
fn init_once(mount: &OwnedFd, change: impl FnOnce(&OwnedFd) -> io::Result<()>) -> io::Result<OwnedFd> {
    let directory = open_directory(mount, ".")?;
    let is_new = || Ok::<_, io::Error>(mode(&fstat(&directory)?) == UNINITIALIZED_MODE);
    if is_new()? {
        let _lock = lock(&directory)?;
        if is_new()? {
            change(&directory)?;
        }
    }
    Ok(directory)
}

fn mode(stat: &Stat) -> u32 {
    stat.st_mode & 0o7777
}

/// Sets the owner and then the mode of a new volume's directory. The mode change marks the volume as
/// initialized, so an interrupted initialization starts over.
fn mark_initialized(directory: &OwnedFd, uid: u32, gid: u32, mode: u32) -> io::Result<()> {
    change_owner(directory, "", uid, gid)?;
    Ok(fchmod(directory, Mode::from_raw_mode(mode))?)
}

/// Takes the lock that a task holds while it copies files into the volume.
pub(super) fn lock(directory: &OwnedFd) -> io::Result<OwnedFd> {
    let lock = open_directory(directory, ".")?;
    let is_locked = || Ok(flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok());
    let timeout_message = "another task is still copying files into the volume";
    clock::poll_until(INIT_LOCK_TIMEOUT, timeout_message, is_locked)?;
    Ok(lock)
}

fn populate(directory: &OwnedFd, target: &OwnedFd) -> io::Result<()> {
    let stat = fstat(target)?;
    if mode(&stat) == UNINITIALIZED_MODE {
        return Ok(());
    }
    let image = open_directory(target, ".")?;
    if tree::copy(image.as_fd(), directory.as_fd())? {
        // Otherwise a power failure could leave empty files in a volume that is marked as initialized.
        rustix::fs::syncfs(directory)?;
    }
    mark_initialized(directory, stat.st_uid, stat.st_gid, mode(&stat))
}

/// Fills a volume that a task with `nocopy` has left empty. An interrupted copy cannot start over, because that task may have
/// written to the volume since.
fn populate_uncopied(directory: &OwnedFd, image: &OwnedFd) -> io::Result<()> {
    if ![UNCOPIED_MODE, COPYING_MODE].contains(&mode(&fstat(directory)?))
        || mode(&fstat(image)?) == UNINITIALIZED_MODE
    {
        return Ok(());
    }
    let _lock = lock(directory)?;
    if tree::is_empty(directory.as_fd())? {
        fchmod(directory, Mode::from_raw_mode(COPYING_MODE))?;
        rustix::fs::fsync(directory)?;
        return populate(directory, image);
    }
    if mode(&fstat(directory)?) == COPYING_MODE {
        return Err(io::Error::other(
            "the copy of the image's files was interrupted; empty the volume, or mount it with nocopy",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_copy_into_an_uncopied_volume_fails_until_the_volume_is_empty() -> io::Result<()> {
        let (volume, image) = (tempfile::tempdir()?, tempfile::tempdir()?);
        fs::write(image.path().join("file"), "whole")?;
        let (to, from) = (
            open_directory(CWD, volume.path())?,
            open_directory(CWD, image.path())?,
        );
        fchmod(&to, Mode::from_raw_mode(UNCOPIED_MODE))?;
        let unreadable = OwnedFd::from(File::open(image.path().join("file"))?);
        populate_uncopied(&to, &unreadable).expect_err("the source is not a directory");
        let copied = volume.path().join("file");
        fs::write(&copied, "wh")?;
        populate_uncopied(&to, &from).expect_err("the copy is partial");
        fs::remove_file(&copied)?;
        populate_uncopied(&to, &from)?;
        assert_eq!(fs::read_to_string(&copied)?, "whole");
        populate_uncopied(&to, &from)
    }
}
