//! Decides where each mount of a task ends up, and creates the mount points that are missing.
//!
//! As under Docker, a target follows the image's symlinks within the image's root. A missing mount point comes from a
//! generated layer, whose directories copy the owners and modes that they hide. A symlink is replaced only if it forms
//! a loop, or would put the mount over one of the sandbox's own. No other mount follows it then.

use super::*;
use rustix::fs::{Stat, readlinkat};
use std::collections::BTreeMap;

/// The kernel's limit for the symlinks in one path.
const MAX_SYMLINKS: usize = 40;
/// The size of the tmpfs for the generated layers, which hold only empty files and directories.
const GENERATED_LAYER_BYTES: u64 = 1 << 16;
/// The directories into which no symlink may lead a mount, and in which the image's symlinks have no effect.
const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The other paths to which no symlink may lead a mount. The first is the root.
const RESERVED_TARGETS: [&str; 3] = ["", "/run/secrets", WORKLOAD_API_PATH];

/// The positions of a task's mounts.
#[derive(Debug, Default)]
pub(super) struct Layout {
    /// The detached mounts of the uploads.
    pub(super) uploads: Vec<PendingMount>,
    /// The target of each of the task's mounts without symlinks, by its path in the spec.
    targets: BTreeMap<String, String>,
}

/// The position of a mount in the task's tree.
struct Placement<'a> {
    path: &'a str,
    target: String,
    is_directory: bool,
    is_upload: bool,
}

impl Layout {
    /// Places the mounts of `stage`, opens its uploads, and adds mount points to `overlay`, the image that is mounted at
    /// `root`. Also returns the image's new root. No other mount may be attached to `root` yet.
    pub(super) fn build(
        stage: &StagedMounts,
        overlay: &mut Overlay,
        root: OwnedFd,
    ) -> io::Result<(Self, OwnedFd)> {
        let uploaded = image::mount_uploads(stage)?;
        let placements = place(stage, &root, uploaded.as_ref().map(|(_, files)| files))?;

        let (mut in_image, mut in_uploads) = (Vec::new(), Vec::new());
        for inner in &placements {
            let outer = placements
                .iter()
                .filter(|outer| outer.target != inner.target && is_within(&inner.target, &outer.target))
                .max_by_key(|outer| outer.target.len());
            // As under Docker, mounting a secret or a file of the host over a directory fails.
            let keeps_directory = !inner.is_upload
                && stat_below(&root, &inner.target).is_ok_and(|stat| file_type(&stat) == FileType::Directory);
            match outer {
                None if !keeps_directory => in_image.push((inner.target.clone(), inner.is_directory)),
                Some(outer) if outer.is_upload => {
                    let path = format!("{}{}", outer.path, &inner.target[outer.target.len()..]);
                    in_uploads.push((path, inner.is_directory));
                }
                // In a volume or tmpfs, the mount point is created when the mounts are attached.
                _ => {}
            }
        }
        attach(&tmpfs(0, GENERATED_LAYER_BYTES, "0755", NOSUID_NODEV)?, "/m")?;
        let root = add_mount_points(overlay, root, "/m/image", &in_image)?;

        let mut layout = Self::default();
        for placement in placements {
            layout.targets.insert(placement.path.to_owned(), placement.target);
        }
        if let Some((mut of_uploads, files)) = uploaded {
            let files = add_mount_points(&mut of_uploads, files, "/m/uploads", &in_uploads)?;
            for upload in &stage.image_mounts {
                layout.uploads.push(image::open(&files, upload)?);
            }
        }
        Ok((layout, root))
    }

    /// Returns the path at which the mount that the spec puts at `path` ends up.
    pub(super) fn target<'a>(&'a self, path: &'a str) -> &'a str {
        self.targets.get(path).map_or(path, String::as_str)
    }
}

/// Fails if the path of a volume or bind mount does not lead to one in the assembled tree `root`, because the task's writes
/// would be lost. A symlink in the image or in a volume can put such a mount below another one. As under Docker, symlinks may
/// lead two of them to one target.
pub(super) fn check_persistent(mounts: &[PendingMount], root: &OwnedFd) -> io::Result<()> {
    let identity = |file: &OwnedFd| fstat(file).map(|stat| (stat.st_dev, stat.st_ino));
    let mut persistent = Vec::new();
    for placed in mounts {
        if matches!(placed.kind, MountKind::Volume { .. } | MountKind::Host { .. }) {
            persistent.push((placed.path.as_str(), identity(&placed.mount)?));
        }
    }
    for (path, _) in &persistent {
        let opened = system::open_existing(root, path, OFlags::empty())?;
        let found = opened.as_ref().map(identity).transpose()?;
        if !persistent.iter().any(|(_, mount)| found == Some(*mount)) {
            return Err(io::Error::other(format!(
                "a symlink in the image or in a volume leads {path} away from its mount; remove it, or use another path"
            )));
        }
    }
    Ok(())
}

/// Returns the positions of the mounts of `stage` outside the kernel's directories. `root` is the image, and `files` holds
/// the uploads.
fn place<'a>(
    stage: &'a StagedMounts,
    root: &OwnedFd,
    files: Option<&OwnedFd>,
) -> io::Result<Vec<Placement<'a>>> {
    let mut mounts = Vec::new();
    for other in stage
        .mounts
        .iter()
        .filter(|other| !is_in_kernel_directory(&other.path))
    {
        mounts.push((other.path.as_str(), fstat(&other.mount)?, false));
    }
    if let Some(files) = files {
        for upload in &stage.image_mounts {
            mounts.push((upload.path.as_str(), stat_below(files, &upload.path)?, true));
        }
    }
    mounts.sort_by_key(|(path, ..)| *path);
    let mut placements: Vec<Placement<'a>> = Vec::new();
    let mut literal: Vec<&str> = Vec::new();
    while let Some(&(path, ref stat, is_upload)) = mounts.get(placements.len()) {
        let target = resolve(root, path, &placements, &literal)?
            .filter(|target| !RESERVED_TARGETS.contains(&target.as_str()) && !is_in_kernel_directory(target));
        if target.is_none() && !literal.contains(&path) {
            // An earlier mount may have followed a symlink that this one replaces.
            literal.push(path);
            placements.clear();
            continue;
        }
        placements.push(Placement {
            path,
            target: target.unwrap_or_else(|| path.to_owned()),
            is_directory: file_type(stat) == FileType::Directory,
            is_upload,
        });
    }
    Ok(placements)
}

/// Follows the image's symlinks in `path`, which need not exist, except for those that one of `outer` hides, or that a
/// mount at one of the `literal` paths replaces. Returns an empty string for the root, and `None` for a loop.
fn resolve(
    root: &OwnedFd,
    path: &str,
    outer: &[Placement<'_>],
    literal: &[&str],
) -> io::Result<Option<String>> {
    let mut resolved = String::new();
    let mut remaining: Vec<String> = path.rsplit('/').map(str::to_owned).collect();
    let mut symlinks = 0;
    while let Some(name) = remaining.pop() {
        if name == ".." {
            resolved.truncate(resolved.rfind('/').unwrap_or(0));
        }
        if matches!(name.as_str(), "" | "." | "..") {
            continue;
        }
        let next = format!("{resolved}/{name}");
        let is_symlink = stat_below(root, &next).is_ok_and(|stat| file_type(&stat) == FileType::Symlink);
        let is_replaced = literal.iter().any(|other| is_within(other, &next));
        if !is_symlink || is_replaced || outer.iter().any(|mount| is_within(&next, &mount.target)) {
            resolved = next;
            continue;
        }
        symlinks += 1;
        if symlinks > MAX_SYMLINKS {
            return Ok(None);
        }
        let link = readlinkat(open_below(root, &next)?, "", Vec::new())?;
        let link = link.to_str().map_err(io::Error::other)?;
        if link.starts_with('/') {
            resolved.clear();
        }
        remaining.extend(link.rsplit('/').map(str::to_owned));
    }
    Ok(Some(resolved))
}

/// Creates those of the mount points that `overlay`, which is mounted at `root`, lacks, in the new layer `layer`. Each has
/// a path and whether it is a directory. Returns the overlay's new root.
fn add_mount_points(
    overlay: &mut Overlay,
    root: OwnedFd,
    layer: &str,
    wanted: &[(String, bool)],
) -> io::Result<OwnedFd> {
    for (path, is_directory) in wanted {
        let fits = |stat: Stat| match file_type(&stat) {
            FileType::Directory => *is_directory,
            FileType::Symlink => false,
            _ => !is_directory,
        };
        if stat_below(&root, path).is_ok_and(fits) {
            continue;
        }
        for (end, _) in path.match_indices('/') {
            let parent = &path[..end];
            let copy = format!("{layer}{parent}");
            create_dirs(&copy)?;
            if let Ok(stat) = stat_below(&root, parent)
                && file_type(&stat) == FileType::Directory
            {
                change_owner(CWD, copy.as_str(), stat.st_uid, stat.st_gid)?;
                fs::set_permissions(&copy, fs::Permissions::from_mode(stat.st_mode & 0o7777))?;
            }
        }
        let mount_point = format!("{layer}{path}");
        if *is_directory {
            create_dirs(&mount_point)?;
            // A new volume must not take this directory for one of the image.
            fs::set_permissions(&mount_point, fs::Permissions::from_mode(UNINITIALIZED_MODE))?;
        } else {
            File::create(mount_point)?;
        }
    }
    if Path::new(layer).exists() {
        overlay.add_top_layer(root, layer)
    } else {
        Ok(root)
    }
}

fn stat_below(root: &OwnedFd, path: &str) -> Result<Stat, Errno> {
    fstat(open_below(root, path)?)
}

fn file_type(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

fn is_within(path: &str, directory: &str) -> bool {
    Path::new(path).starts_with(directory)
}

fn is_in_kernel_directory(path: &str) -> bool {
    KERNEL_DIRECTORIES.iter().any(|name| is_within(path, name))
}
