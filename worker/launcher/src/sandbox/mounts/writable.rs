//! The upper layer of a writable root file system.
//!
//! An overlay in a user namespace marks opaque directories with `user.*` xattrs. Without them, removing a directory of the
//! image fails with `EIO`. tmpfs supports these xattrs only since Linux 6.6, so older kernels keep the layer on disk.

use super::*;
use crate::sandbox::disk;
use crate::tasks::LAYER_FILE;
use bulkhead_launcher_protocol::message::HostInfo;
use rustix::fs::{XattrFlags, fsetxattr};
use serde::{Deserialize, Serialize};

/// The storage for a task's changes to its root file system.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum WritableLayer {
    /// A tmpfs of half the task's memory limit.
    Tmpfs,
    /// An ext4 file system of half the task's memory limit, stored in a sparse file in the task's directory.
    LoopDevice,
    /// The task's changes to its root file system are stored in the anonymous volume with this name, without
    /// a size limit.
    Volume(String),
}

impl WritableLayer {
    /// Chooses the best storage that the node supports. Returns `None` for a read-only root.
    pub(crate) fn choose(spec: &TaskSpec, host_info: &HostInfo) -> Option<WritableLayer> {
        spec.writable.then(|| {
            if host_info.tmpfs_xattrs {
                WritableLayer::Tmpfs
            } else if host_info.volume_sizes {
                WritableLayer::LoopDevice
            } else {
                WritableLayer::Volume(format!("{}.root", spec.task))
            }
        })
    }

    /// Returns a detached mount whose root directory belongs to the user `base`.
    ///
    /// The current directory must be the launcher's state directory.
    pub(super) fn mount(
        &self,
        spec: &TaskSpec,
        base: u32,
        mapping: Option<BorrowedFd<'_>>,
    ) -> io::Result<OwnedFd> {
        let size_bytes = spec.limits.memory_bytes / 2;
        match self {
            WritableLayer::Tmpfs => tmpfs(base, size_bytes, "0755", NOSUID_NODEV),
            WritableLayer::LoopDevice => {
                disk::mount_temporary(&format!("tasks/{}/{LAYER_FILE}", spec.task), size_bytes, base)
            }
            WritableLayer::Volume(name) => {
                let mount = clone_tree(&format!("volumes/{name}/root"))?;
                mount_setattr(mount.as_fd(), NOSUID_NODEV, mapping)?;
                Ok(mount)
            }
        }
    }
}

/// Attaches the writable layer's mount to the staging tmpfs and creates the directories that the overlay
/// needs. The caller must be running as the user that is to own those directories.
pub(super) fn attach_to_stage(mount: &OwnedFd) -> io::Result<()> {
    attach(mount, "u")?;
    // A new volume has a mode that denies all access.
    fs::set_permissions("u", fs::Permissions::from_mode(0o755))?;
    create_dirs("u/upper")?;
    create_dirs("u/work")
}

/// Returns whether tmpfs supports `user.*` xattrs on this kernel.
pub(crate) fn tmpfs_supports_xattrs() -> bool {
    let set_xattr = || -> io::Result<()> {
        let root = open_directory(tmpfs(0, 4_096, "0755", NOSUID_NODEV)?, ".")?;
        Ok(fsetxattr(root, "user.probe", b"y", XattrFlags::empty())?)
    };
    set_xattr().is_ok()
}
