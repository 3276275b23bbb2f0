//! Mounts the files that are uploaded with a stack, like the bind mounts that they stand for.
//!
//! The files are the last layer of the spec. That layer gets an overlay of its own, so its parent directories never
//! replace those of the image, and an uploaded directory shows none of the image's files. A target follows the image's
//! symlinks. A missing mount point comes from a generated layer, whose directories copy the owners and modes that they hide.

use super::*;
use rustix::fs::{Stat, readlinkat};
use std::collections::BTreeMap;

/// The kernel's limit for the symlinks in one path.
const MAX_SYMLINKS: usize = 40;
/// The size of the tmpfs for the generated layers, which hold only empty files and directories.
const GENERATED_LAYER_BYTES: u64 = 1 << 16;
/// The directories to which no symlink may lead an upload.
const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The detached mounts of a task's uploads.
#[derive(Debug, Default)]
pub(super) struct Uploads {
    pub(super) mounts: Vec<PendingMount>,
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

impl Uploads {
    /// Opens the uploads of `stage`, and adds their mount points to `image`, which is mounted at `root`. Also returns
    /// the image's new root. No other mount may be attached to `root` yet.
    pub(super) fn open(
        stage: &StagedMounts,
        image: &mut Overlay,
        root: OwnedFd,
    ) -> io::Result<(Self, OwnedFd)> {
        let wanted = &stage.image_mounts;
        if wanted.is_empty() {
            return Ok((Self::default(), root));
        }
        let is_writable = stage.writable && wanted.iter().any(|upload| !upload.read_only);
        if is_writable {
            create_dirs("/u/uploads/upper")?;
            create_dirs("/u/uploads/work")?;
        }
        // An overlay without an upper layer needs two lower ones.
        let mut overlay = Overlay {
            target: "/q",
            lower: "/l/0:/void".to_owned(),
            storage: is_writable.then_some("/u/uploads"),
        };
        let files = overlay.mount()?;
        let placements = place(stage, &root, &files)?;

        let (mut in_image, mut in_uploads) = (Vec::new(), Vec::new());
        for inner in &placements {
            let outer = placements
                .iter()
                .filter(|outer| outer.target != inner.target && is_within(&inner.target, &outer.target))
                .max_by_key(|outer| outer.target.len());
            match outer {
                None if inner.is_upload => in_image.push((inner.target.clone(), inner.is_directory)),
                Some(outer) if outer.is_upload => {
                    let path = format!("{}{}", outer.path, &inner.target[outer.target.len()..]);
                    in_uploads.push((path, inner.is_directory));
                }
                // In a volume or tmpfs, `attach` creates the mount point.
                _ => {}
            }
        }
        super::attach(&tmpfs(0, GENERATED_LAYER_BYTES, "0755", NOSUID_NODEV)?, "/m")?;
        let root = add_mount_points(image, root, "/m/image", &in_image)?;
        let files = add_mount_points(&mut overlay, files, "/m/uploads", &in_uploads)?;

        let mut uploads = Self::default();
        for placement in placements {
            uploads
                .targets
                .insert(placement.path.to_owned(), placement.target);
        }
        for upload in wanted {
            let mount = clone_opened(&open_below(&files, &upload.path)?)?;
            if upload.read_only {
                make_read_only(&mount)?;
            }
            let target = uploads.target(&upload.path).to_owned();
            let pending = PendingMount::new(&upload.path, mount, MountKind::Image { target });
            uploads.mounts.push(pending);
        }
        Ok((uploads, root))
    }

    /// Returns the path at which the mount that the spec puts at `path` ends up.
    pub(super) fn target<'a>(&'a self, path: &'a str) -> &'a str {
        self.targets.get(path).map_or(path, String::as_str)
    }
}

/// Returns whether `directory` holds the uploaded files or their whiteouts. `layers` are all of the task's, topmost first.
pub(super) fn is_upload_layer(spec: &TaskSpec, layers: &[String], directory: &str) -> bool {
    let is_same_layer = |top: &String| Path::new(top).parent() == Path::new(directory).parent();
    !spec.image_mounts.is_empty() && layers.first().is_some_and(is_same_layer)
}

/// Returns mounts of the generated files in `/etc`, if an upload would hide them. The current directory must be the stage.
pub(super) fn open_hidden_resolver_files(spec: &TaskSpec) -> io::Result<Vec<PendingMount>> {
    let is_hidden = spec.image_mounts.iter().any(|upload| upload.path == "/etc");
    let is_replaced = |path: &str| {
        spec.mount_points().any(|other| other == path) || spec.secrets.iter().any(|file| file.path == path)
    };
    let mut mounts = Vec::new();
    for path in ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"] {
        if is_hidden && !is_replaced(path) {
            let mount = clone_read_only(&format!("s{path}"))?;
            mounts.push(PendingMount::new(path, mount, MountKind::Internal));
        }
    }
    Ok(mounts)
}

/// Attaches the mount at `path`. Creates the mount point if it lies in another mount that lacks it.
pub(super) fn attach(mount: &OwnedFd, root: &OwnedFd, path: &str) -> io::Result<()> {
    if let Err(Errno::NOENT) = open_below(root, path) {
        let mode = match file_type(&fstat(mount)?) {
            FileType::Directory => 0o755,
            _ => FILE_MOUNT_MODE,
        };
        create_nested_mount_points(root.as_fd(), "", &[(path.to_owned(), mode)])?;
    }
    attach_below(root, mount, path)
}

/// Returns the positions of all mounts of `stage`. `root` is the image, and `files` holds the uploads.
fn place<'a>(stage: &'a StagedMounts, root: &OwnedFd, files: &OwnedFd) -> io::Result<Vec<Placement<'a>>> {
    let mut mounts = Vec::new();
    for other in &stage.mounts {
        mounts.push((other.path.as_str(), fstat(&other.mount)?, false));
    }
    for upload in &stage.image_mounts {
        mounts.push((upload.path.as_str(), stat_below(files, &upload.path)?, true));
    }
    mounts.sort_by_key(|(path, ..)| *path);
    let mut placements = Vec::new();
    for (path, stat, is_upload) in mounts {
        let target = resolve(root, path, &placements)?;
        let is_reserved = KERNEL_DIRECTORIES.iter().any(|name| is_within(&target, name));
        if target.is_empty() || (is_upload && is_reserved) {
            return Err(io::Error::other(format!(
                "a symlink in the image leads {path} to /, /dev, /proc or /sys; choose another target"
            )));
        }
        placements.push(Placement {
            path,
            target,
            is_directory: file_type(&stat) == FileType::Directory,
            is_upload,
        });
    }
    Ok(placements)
}

/// Follows the image's symlinks in `path`, which need not exist, except for those that one of `outer` hides. Returns an
/// empty string for the root.
fn resolve(root: &OwnedFd, path: &str, outer: &[Placement<'_>]) -> io::Result<String> {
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
        if !is_symlink || outer.iter().any(|mount| is_within(&resolved, &mount.target)) {
            resolved = next;
            continue;
        }
        symlinks += 1;
        if symlinks > MAX_SYMLINKS {
            return Err(Errno::LOOP.into());
        }
        let link = readlinkat(open_below(root, &next)?, "", Vec::new())?;
        let link = link.to_str().map_err(io::Error::other)?;
        if link.starts_with('/') {
            resolved.clear();
        }
        remaining.extend(link.rsplit('/').map(str::to_owned));
    }
    Ok(resolved)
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
            create_dirs(mount_point)?;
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
