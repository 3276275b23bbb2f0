//! Bind mounts of host directories and files, NFS volumes, and host devices, for a task.

use super::file_server::{NFS_TYPE, await_response, is_file_server, mount_nfs};
use super::host_ids::HostPathOwner;
use super::*;
use crate::safe_fs::open_host_path;
use rustix::fs::{StatVfsMountFlags, fstatfs, fstatvfs};

/// The limits on a directory of host devices that a task requests, as (number of devices, directory depth).
const DEVICE_LIMITS: (usize, usize) = (256, 4);

/// The bind mounts and devices of one task.
#[derive(Debug)]
pub(crate) struct HostMounts {
    /// The host ids with which the task must run.
    pub(crate) ids: HostIds,
    /// Another reference to each mount of a file server. Releasing the last one waits for the server, so the supervisor
    /// keeps these until it has reported the task's exit.
    pub(crate) file_servers: Vec<OwnedFd>,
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

/// A detached bind mount that has no id mapping yet.
struct OpenedMount<'a> {
    requested: &'a BindMount,
    mount: OwnedFd,
    owner: HostPathOwner,
    kind: MountKind,
    /// Whether it belongs to a file server, and cannot get an id mapping.
    is_unmapped: bool,
    /// Whether it is a directory on a tmpfs such as `/run`, where the host's daemons have their sockets.
    is_runtime_directory: bool,
}

impl HostMounts {
    /// Opens the host paths and exports that the task requests, if the host's allowlist permits them. `range` is the
    /// task's private range of ids, and `state` is the launcher's state directory.
    pub(crate) fn open(
        allowlist: &[AllowedPath],
        spec: &TaskSpec,
        range: IdRange,
        state: &OwnedFd,
    ) -> Result<HostMounts, LauncherError> {
        let mut host = HostMounts {
            ids: HostIds::Range(range.base()),
            file_servers: Vec::new(),
            mounts: Vec::new(),
            devices: Vec::new(),
        };
        let mut all = Vec::new();
        for requested in &spec.bind_mounts {
            if requested.is_device() {
                host.devices.extend(find_devices(allowlist, requested)?);
            } else if requested.is_nfs() {
                all.push(open_nfs_volume(allowlist, requested)?);
            } else if !requested.is_time_zone() {
                all.push(open_bind_mount(allowlist, requested, &host.ids, state)?);
            }
        }
        let unmapped = || all.iter().filter(|opened| opened.is_unmapped);
        if let Some(first) = unmapped().next() {
            if spec.host_network {
                let why = "a task with a file server runs as a user of the host, whom the host's daemons may trust, so it cannot use the host network";
                return Err(host_path_error(first.requested, why));
            }
            if let Some(runtime) = all.iter().find(|opened| opened.is_runtime_directory) {
                let why = "a task with a file server runs as a user of the host, whom the host's daemons may trust, so it cannot mount a directory of a tmpfs such as /run; use two services";
                return Err(host_path_error(runtime.requested, why));
            }
            let owners: Vec<HostPathOwner> = unmapped().map(|opened| opened.owner).collect();
            host.ids = HostIds::of_files(&owners);
        }
        for opened in all {
            let mut access = NOSUID_NODEV;
            if opened.requested.read_only {
                access |= MOUNT_ATTR_RDONLY;
            }
            let mount = opened.mount;
            if opened.is_unmapped {
                mount_setattr(mount.as_fd(), access, None).step("restrict the mount of a file server")?;
                host.file_servers
                    .push(mount.try_clone().step("keep the mount of a file server")?);
            } else {
                let mapping = opened.owner.mapping(&host.ids)?;
                mount_setattr(mount.as_fd(), access, Some(mapping.as_fd())).step_as(
                    LauncherErrorCode::Unsupported,
                    "id-map a bind mount, which its file system may not support",
                )?;
            }
            host.mounts
                .push(PendingMount::new(&opened.requested.path, mount, opened.kind));
        }
        Ok(host)
    }
}

fn host_path_error(requested: &BindMount, why: &str) -> LauncherError {
    let kind = if requested.is_nfs() { "volume" } else { "host path" };
    LauncherError::invalid(format!("{kind} {}: {why}", requested.source))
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

/// Opens a bind mount of a host directory or file. `private_ids` are the ids of the task's own range.
fn open_bind_mount<'a>(
    allowlist: &[AllowedPath],
    requested: &'a BindMount,
    private_ids: &HostIds,
    state: &OwnedFd,
) -> Result<OpenedMount<'a>, LauncherError> {
    // No cache answers `statfs`.
    await_response(&requested.source, || {
        let (opened, ..) = resolve_host_path(allowlist, requested)?;
        fstatfs(&opened).map(drop).step("inspect a host path")
    })?;
    let (opened, current_owner, mode) = resolve_host_path(allowlist, requested)?;
    let allowed_path = &find_allowlist_entry(allowlist, requested)?.path;
    let owner = HostPathOwner::of(allowed_path, current_owner);
    let file_system = i128::from(fstatfs(&opened).step("inspect a host path")?.f_type);
    // Some file servers support an id mapping with recent kernels.
    let is_unmapped = is_file_server(file_system) && {
        let probe = clone_opened(&opened).step("open a host path")?;
        let mapping = owner.mapping(private_ids)?;
        mount_setattr(probe.as_fd(), 0, Some(mapping.as_fd())).is_err()
    };
    if !requested.read_only {
        let is_public = is_unmapped && is_world_writable(fstat(&opened).step("inspect a host path")?.st_mode);
        if owner.is_mapped() {
            owner
                .record(allowed_path)
                .step("record the owner of a host path")?;
        } else if !is_public {
            return Err(unwritable_error(requested, owner));
        }
    }
    // Not recursive: mounts below the path are not covered by the allowlist.
    let mount = clone_opened(&opened).step("open a host path")?;
    let host_flags = fstatvfs(&opened).step("inspect a host path")?.f_flag;
    // An NFS server removes a file's privileges at every write.
    let needs_scan =
        !requested.read_only && !host_flags.contains(StatVfsMountFlags::NOSUID) && file_system != NFS_TYPE;
    let scan = needs_scan.then(|| PrivilegeScan::prepare(state, &requested.source, &opened, owner.0));
    Ok(OpenedMount {
        requested,
        mount,
        owner,
        kind: MountKind::Host { mode, scan },
        is_unmapped,
        is_runtime_directory: mode == UNINITIALIZED_MODE && file_system == i128::from(libc::TMPFS_MAGIC),
    })
}

/// Mounts an NFS export.
fn open_nfs_volume<'a>(
    allowlist: &[AllowedPath],
    requested: &'a BindMount,
) -> Result<OpenedMount<'a>, LauncherError> {
    let mount = mount_nfs(allowlist, requested)?;
    let stat = fstat(&mount).step("inspect an NFS export")?;
    let owner = HostPathOwner([stat.st_uid, stat.st_gid]);
    if !requested.read_only && !owner.is_mapped() && !is_world_writable(stat.st_mode) {
        return Err(unwritable_error(requested, owner));
    }
    Ok(OpenedMount {
        requested,
        mount,
        owner,
        kind: MountKind::Host {
            mode: UNINITIALIZED_MODE,
            scan: None,
        },
        is_unmapped: true,
        is_runtime_directory: false,
    })
}

fn is_world_writable(mode: u32) -> bool {
    Mode::from_raw_mode(mode).contains(Mode::WOTH)
}

fn unwritable_error(requested: &BindMount, owner: HostPathOwner) -> LauncherError {
    let [user, group] = owner.0;
    let why = format!(
        "it belongs to user {user} and group {group}, and tasks cannot write as id 0 or an id above 65534: change its owner with chown USER:GROUP, or mount it read-only"
    );
    host_path_error(requested, &why)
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
