//! Mounts an overlay file system in the stage, from the task's own namespaces.

use super::*;

/// The directories of an overlay, as paths in the stage.
#[derive(Debug)]
pub(super) struct Overlay {
    pub(super) target: &'static str,
    /// The read-only layers, topmost first and separated by colons.
    pub(super) lower: String,
    /// The directory that contains `upper` and `work`, or `None` if the overlay is read-only.
    pub(super) storage: Option<&'static str>,
}

impl Overlay {
    /// Mounts the overlay and returns its root.
    pub(super) fn mount(&self) -> io::Result<OwnedFd> {
        let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
        let mut options = format!("lowerdir={},redirect_dir=nofollow,metacopy=off", self.lower);
        match self.storage {
            Some(storage) => {
                options += &format!(",upperdir={storage}/upper,workdir={storage}/work,userxattr")
            }
            None => flags |= MountFlags::RDONLY,
        }
        let options = CString::new(options)?;
        mount("overlay", self.target, "overlay", flags, options.as_c_str())?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(openat(CWD, self.target, flags, Mode::empty())?)
    }

    /// Mounts the overlay again with `layer` above its other layers. `root` must be the only descriptor of the old mount.
    pub(super) fn add_top_layer(&mut self, root: OwnedFd, layer: &str) -> io::Result<OwnedFd> {
        drop(root);
        unmount(self.target, UnmountFlags::DETACH)?;
        self.lower = format!("{layer}:{}", self.lower);
        self.mount()
    }
}
