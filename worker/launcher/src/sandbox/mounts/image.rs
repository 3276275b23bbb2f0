//! Mounts the files that are uploaded with a stack, like the bind mounts that they stand for.
//!
//! The files are the last layer of the spec. That layer gets an overlay of its own, so its parent directories never
//! replace those of the image, and an uploaded directory shows none of the image's files.

use super::*;

/// Mounts the overlay of the uploaded files, and also returns its root. Returns `None` if the task has no uploads.
pub(super) fn mount_uploads(stage: &StagedMounts) -> io::Result<Option<(Overlay, OwnedFd)>> {
    if stage.image_mounts.is_empty() {
        return Ok(None);
    }
    let is_writable = stage.writable && stage.image_mounts.iter().any(|upload| !upload.read_only);
    if is_writable {
        create_dirs("/u/uploads/upper")?;
        create_dirs("/u/uploads/work")?;
    }
    // An overlay without an upper layer needs two lower ones.
    let overlay = Overlay {
        target: "/q",
        lower: "/l/0:/void".to_owned(),
        storage: is_writable.then_some("/u/uploads"),
    };
    let files = overlay.mount()?;
    Ok(Some((overlay, files)))
}

/// Returns a detached bind mount of a path in `files`, the root of the uploaded files.
pub(super) fn open(files: &OwnedFd, wanted: &ImageMount) -> io::Result<PendingMount> {
    // The path of an upload leads through no symlink.
    let mount = clone_opened(&open_below(files, &wanted.path)?)?;
    if wanted.read_only {
        make_read_only(&mount)?;
    }
    Ok(PendingMount::new(&wanted.path, mount, MountKind::Image))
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
        let mode = match FileType::from_raw_mode(fstat(mount)?.st_mode) {
            FileType::Directory => 0o755,
            _ => FILE_MOUNT_MODE,
        };
        create_nested_mount_points(root.as_fd(), "", &[(path.to_owned(), mode)])?;
    }
    attach_below(root, mount, path)
}
