//! Bind mounts of host directories and files, and host devices, for a task.

use super::host_ids::HostPathOwner;
use super::*;
use crate::safe_fs::open_host_path;
use rustix::fs::{StatVfsMountFlags, fstatvfs};

/// The limits on a directory of host devices that a task requests, as (number of devices, directory depth).
const DEVICE_LIMITS: (usize, usize) = (256, 4);

/// The bind mounts and devices of one task.
#[derive(Debug, Default)]
pub(crate) struct HostMounts {
    /// The detached bind mounts. Their propagation is private, so later mounts do not propagate between the
    /// task and the host.
    pub(super) mounts: Vec<PendingMount>,
    pub(super) devices: Vec<TaskDevice>,
}

/// A host device as it appears in a task.
#[derive(Debug, PartialEq)]
pub(super) struct TaskDevice {
    /// The path in the task, under `/dev`.
    pub(super) path: String,
    /// The combined major and minor number.
    pub(super) number: u64,
    pub(super) is_block: bool,
    pub(super) read_only: bool,
}

impl HostMounts {
    /// Opens the host paths that the task requests as bind mounts or devices, if the host's allowlist permits
    /// them. `base` is the host uid that the task's uid 0 maps to, and `state` is the launcher's state directory.
    pub(crate) fn open(
        allowlist: &[AllowedPath],
        spec: &TaskSpec,
        base: u32,
        state: &OwnedFd,
    ) -> Result<HostMounts, LauncherError> {
        let mut host = HostMounts::default();
        for requested in &spec.bind_mounts {
            if requested.is_device() {
                host.devices.extend(find_devices(allowlist, requested)?);
            } else if !requested.is_time_zone() {
                host.mounts
                    .push(open_bind_mount(allowlist, requested, base, state)?);
            }
        }
        Ok(host)
    }
}

fn host_path_error(requested: &BindMount, why: &str) -> LauncherError {
    LauncherError::invalid(format!("host path {}: {why}", requested.source))
}

/// Returns the most specific allowlist entry that covers the request. An entry for `/` does not cover
/// devices.
fn find_allowlist_entry<'a>(
    allowlist: &'a [AllowedPath],
    requested: &BindMount,
) -> Result<&'a AllowedPath, LauncherError> {
    let around = allowlist.iter().filter(|entry| {
        Path::new(&requested.source).starts_with(&entry.path)
            && (entry.path.starts_with("/dev/") || !requested.is_device())
    });
    match around.max_by_key(|entry| entry.path.len()) {
        None => Err(host_path_error(requested, "not in the host's allowlist")),
        Some(allowed_path) if allowed_path.read_only && !requested.read_only => Err(host_path_error(
            requested,
            "the host's allowlist permits only read-only access",
        )),
        Some(allowed_path) => Ok(allowed_path),
    }
}

/// Returns the requested device, or all devices in the requested directory. Root owns `/dev`, so its symlinks
/// are trusted. `/dev/shm` is world-writable and therefore rejected.
fn find_devices(allowlist: &[AllowedPath], requested: &BindMount) -> Result<Vec<TaskDevice>, LauncherError> {
    find_allowlist_entry(allowlist, requested)?;
    if Path::new(&requested.source).starts_with("/dev/shm") {
        return Err(host_path_error(requested, "the directory is world-writable"));
    }
    let (source, path) = (Path::new(&requested.source), Path::new(&requested.path));
    let mut found = Vec::new();
    let collected = collect_devices(source, path, 0, requested.read_only, &mut found);
    collected.map_err(|error| host_path_error(requested, &error.to_string()))?;
    match found.len() {
        0 => Err(host_path_error(requested, "no device exists at this path")),
        few if few <= DEVICE_LIMITS.0 => Ok(found),
        _ => Err(host_path_error(
            requested,
            "too many devices: request only some of them",
        )),
    }
}

fn collect_devices(
    at: &Path,
    to: &Path,
    depth: usize,
    read_only: bool,
    found: &mut Vec<TaskDevice>,
) -> io::Result<()> {
    // Follow a symlink only if it was requested itself. Symlinks inside a directory are aliases of its
    // devices.
    let metadata = match depth {
        0 => fs::metadata(at)?,
        _ => fs::symlink_metadata(at)?,
    };
    let kind = metadata.file_type();
    if kind.is_char_device() || kind.is_block_device() {
        found.push(TaskDevice {
            path: to.to_string_lossy().into_owned(),
            number: metadata.rdev(),
            is_block: kind.is_block_device(),
            read_only,
        });
    } else if kind.is_dir() && depth < DEVICE_LIMITS.1 && found.len() <= DEVICE_LIMITS.0 {
        for entry in fs::read_dir(at)? {
            let name = entry?.file_name();
            collect_devices(&at.join(&name), &to.join(&name), depth + 1, read_only, found)?;
        }
    }
    Ok(())
}

/// Returns an id-mapped bind mount of a host directory or file.
fn open_bind_mount(
    allowlist: &[AllowedPath],
    requested: &BindMount,
    base: u32,
    state: &OwnedFd,
) -> Result<PendingMount, LauncherError> {
    let (opened, current_owner, mode) = resolve_host_path(allowlist, requested)?;
    let allowed_path = &find_allowlist_entry(allowlist, requested)?.path;
    let owner = HostPathOwner::of(allowed_path, current_owner);
    let mut access = NOSUID_NODEV;
    if requested.read_only {
        access |= MOUNT_ATTR_RDONLY;
    } else if owner.is_mapped() {
        owner
            .record(allowed_path)
            .step("record the owner of a host path")?;
    } else {
        let [user, group] = owner.0;
        let why = format!(
            "it belongs to user {user} and group {group}, and tasks cannot write as id 0 or an id above 65534: change its owner with chown USER:GROUP, or mount it read-only"
        );
        return Err(host_path_error(requested, &why));
    }
    // Not recursive: mounts below the path are not covered by the allowlist.
    let mount = clone_opened(&opened).step("open a host path")?;
    let mapping = owner.mapping(base)?;
    mount_setattr(mount.as_fd(), access, Some(mapping.as_fd())).step_as(
        LauncherErrorCode::Unsupported,
        "id-map a bind mount, which its file system may not support",
    )?;
    let host_flags = fstatvfs(&opened).step("inspect a host path")?.f_flag;
    let needs_scan = !requested.read_only && !host_flags.contains(StatVfsMountFlags::NOSUID);
    let scan = needs_scan.then(|| PrivilegeScan::prepare(state, &requested.source, &opened, owner.0));
    let kind = MountKind::Host { mode, scan };
    Ok(PendingMount::new(&requested.path, mount, kind))
}

/// Opens the host directory or file that a task requests as a bind mount. Also returns the uid and gid that
/// own the matching allowlist path, and the file mode for the mount point.
fn resolve_host_path(
    allowlist: &[AllowedPath],
    requested: &BindMount,
) -> Result<(OwnedFd, [u32; 2], u32), LauncherError> {
    let allowed_path = find_allowlist_entry(allowlist, requested)?;
    let failed = |error: io::Error| host_path_error(requested, &error.to_string());
    let (opened, owner) = open_beneath(allowed_path, &requested.source).map_err(|error| match error {
        Errno::NOENT => host_path_error(requested, "not found"),
        Errno::LOOP => host_path_error(
            requested,
            "the path contains a symlink, which could point anywhere",
        ),
        Errno::XDEV => {
            let why = "the path crosses into another file system, which needs its own allowlist entry";
            host_path_error(requested, why)
        }
        error => failed(error.into()),
    })?;
    let stat = fstat(&opened).map_err(|error| failed(error.into()))?;
    let mode = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => UNINITIALIZED_MODE,
        FileType::RegularFile => FILE_MOUNT_MODE,
        _ => return Err(host_path_error(requested, "not a directory or regular file")),
    };
    if !requested.read_only {
        let real = fs::canonicalize(&requested.source).map_err(failed)?;
        let mounts = fs::read_to_string("/proc/self/mountinfo").map_err(failed)?;
        if has_mounts(&real, &mounts) {
            let why = "a file system is mounted below it, and a task with write access could unmount it";
            return Err(host_path_error(requested, why));
        }
    }
    Ok((opened, owner, mode))
}

/// Opens `source` below an allowlist entry without following symlinks, which tasks may have created there.
/// Also returns the uid and gid of the entry's own path.
fn open_beneath(allowed_path: &AllowedPath, source: &str) -> Result<(OwnedFd, [u32; 2]), Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = open_host_path(Path::new(&allowed_path.path))?;
    let stat = fstat(&root)?;
    let owner = [stat.st_uid, stat.st_gid];
    match Path::new(source).strip_prefix(&allowed_path.path) {
        Ok(rest) if !rest.as_os_str().is_empty() => {
            let no_links = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
            let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV | no_links;
            Ok((openat2(&root, rest, flags, Mode::empty(), resolve)?, owner))
        }
        _ => Ok((root, owner)),
    }
}

/// Returns whether `mountinfo` lists a mount below a directory. Removing a mount point detaches the mount for
/// everyone, even from another mount namespace (rmdir(2)).
fn has_mounts(directory: &Path, mountinfo: &str) -> bool {
    let escaped = directory
        .to_string_lossy()
        .replace('\\', "\\134")
        .replace(' ', "\\040");
    let mut mount_points = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    mount_points.any(|mount_point| mount_point != escaped && Path::new(mount_point).starts_with(&escaped))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed_path(path: &str, read_only: bool) -> AllowedPath {
        AllowedPath {
            path: path.to_owned(),
            read_only,
        }
    }

    #[test]
    fn mount_points_below_a_host_directory_are_detected_in_mountinfo() {
        let mounts = "30 1 8:1 / /srv rw - ext4 /dev/a rw\n31 30 8:2 / /srv/a\\040b/c rw - ext4 /dev/b rw\n";
        let below =
            ["/srv", "/srv/a b", "/srv/a b/c", "/srv/a"].map(|path| has_mounts(Path::new(path), mounts));
        assert_eq!(below, [true, true, false, false]);
    }

    #[test]
    fn host_device_requires_explicit_allowlist_entry() {
        let found = |allowed_paths: &[AllowedPath], source: &str, read_only| {
            let wanted = BindMount {
                source: source.to_owned(),
                path: "/dev/x".to_owned(),
                read_only,
            };
            find_devices(allowed_paths, &wanted).map_err(|error| error.message)
        };
        let full = [allowed_path("/dev/full", true)];
        let device = TaskDevice {
            path: "/dev/x".to_owned(),
            number: libc::makedev(1, 7),
            is_block: false,
            read_only: true,
        };
        assert_eq!(found(&full, "/dev/full", true), Ok(vec![device]));
        for (allowed_paths, source, read_only, part) in [
            (&full[..], "/dev/full", false, "only read-only"),
            (&full, "/dev/null", true, "not in the host's allowlist"),
            (
                &[allowed_path("/", false)],
                "/dev/full",
                true,
                "not in the host's allowlist",
            ),
            (
                &[allowed_path("/dev/shm", false)],
                "/dev/shm",
                true,
                "world-writable",
            ),
            (
                &[allowed_path("/dev/none", false)],
                "/dev/none",
                true,
                "No such file",
            ),
        ] {
            let why = found(allowed_paths, source, read_only).expect_err(part);
            assert!(why.contains(part), "{why}");
        }
    }

    #[test]
    fn bind_mount_requires_allowlist_entry_and_rejects_symlinks() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let root = directory.path().canonicalize().expect("the directory exists");
        let at = |name: &str| format!("{}/{name}", root.display());
        for name in ["open/inner", "fixed/inner", "closed"] {
            std::fs::create_dir_all(at(name)).expect("made");
        }
        std::os::unix::fs::symlink(at("closed"), at("open/link")).expect("a link");
        let allowed_paths = [allowed_path(&at("open"), false), allowed_path(&at("fixed"), true)];
        let why = |source: &str, read_only| {
            let wanted = BindMount {
                source: source.to_owned(),
                path: "/x".to_owned(),
                read_only,
            };
            resolve_host_path(&allowed_paths, &wanted)
                .err()
                .map(|error| error.message)
        };
        for (source, read_only, part) in [
            (at("closed"), true, "not in the host's allowlist"),
            (at("open2"), true, "not in the host's allowlist"),
            (at("fixed/inner"), false, "only read-only"),
            (at("open/none"), true, "not found"),
            (at("open/link"), true, "contains a symlink"),
            ("/etc".to_owned(), true, "not in the host's allowlist"),
        ] {
            let message = why(&source, read_only).expect(part);
            assert!(message.contains(part), "{message}");
        }
        if bulkhead_test_requirements::has_root() {
            assert_eq!(
                [why(&at("open/inner"), false), why(&at("fixed"), true)],
                [None, None]
            );
        }
    }
}
