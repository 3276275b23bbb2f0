//! The parts of a task's file tree that do not come from its image: the stage, the topmost layer, and `/dev`.

use super::*;
use bulkhead_launcher_protocol::connection::listen;
use rustix::fs::mknodat;
use rustix::net::SocketType;

/// The standard devices in `/dev`, as (name, major, minor). There are no disk or memory devices. `tty` is the
/// process's controlling terminal, if any.
const DEVICES: [(&str, u32, u32); 6] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
];

const DEVICE_LINKS: [(&str, &str); 6] = [
    ("core", "/proc/kcore"),
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

/// The mode of a mount point that is a file.
pub(super) const FILE_MOUNT_MODE: u32 = libc::S_IFREG | 0o644;

/// The directories in `/dev` that have their own mounts.
const DEVICE_DIRECTORIES: [&str; 3] = ["shm", "pts", "mqueue"];

/// Returns whether `path` is, or is inside, one of the entries that every task has in `/dev`.
pub(crate) fn is_standard_device(path: &str) -> bool {
    let name = path.trim_start_matches("/dev/").split('/').next();
    let mut all = DEVICES.map(|device| device.0).to_vec();
    all.extend(DEVICE_LINKS.map(|link| link.0));
    all.extend(DEVICE_DIRECTORIES);
    all.into_iter().any(|entry| Some(entry) == name)
}

/// Creates a directory and any missing parents.
pub(super) fn create_dirs(path: impl AsRef<Path>) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(path)
}

/// Changes the root from the host's file system to a small staging tmpfs, in which the task's root is then
/// assembled. The staging tmpfs contains a full procfs mount, because the kernel otherwise does not let the
/// task mount its own procfs.
pub(super) fn enter_stage(base: u32) -> Result<(), LauncherError> {
    let stage = tmpfs(base, 8 << 20, "0755", NOSUID_NODEV).step("create the staging root")?;
    attach(&stage, "stage").step("enter the staging root")?;
    rustix::process::fchdir(&stage).step("enter the staging root")?;
    let owner = FilesystemUidGuard::become_id(base);
    for directory in ["proc", "sys", "b", "f", "l", "m", "q", "r", "s", "u", "void"] {
        create_dirs(directory).step("create the staging root")?;
    }
    File::create("empty").step("create the staging root")?;
    drop(owner);
    // A rootless launcher cannot mount a new procfs, because it is in the host's PID namespace. The existing
    // one works too.
    let proc = new_proc().or_else(|_| clone_whole_tree("/proc"));
    let attached = proc.and_then(|proc| attach(&proc, "proc"));
    attached.step("mount an unmasked /proc in the staging root")?;
    sysfs::attach_to_stage().step("mount /sys in the staging root")?;
    change_root(&stage).step("pivot out of the host's root file system")
}

/// Builds two generated overlayfs layers, one above and one below the image's layers. The top layer holds
/// `/etc/hostname`, `/etc/hosts`, `/etc/resolv.conf` and the sandbox's mount points, and hides whatever the
/// image has at those paths. The bottom layer supplies the working directory and the mount points for
/// volumes, bind mounts and files, in case the image lacks them.
pub(super) fn build_skeleton(
    spec: &TaskSpec,
    mount_points: &[MountPoint],
    groups: &[(String, &Path)],
    (hosts, resolver): &(String, String),
) -> io::Result<()> {
    for target in ["/dev", "/proc", "/etc", "/run/secrets"] {
        create_dirs(format!("s{target}"))?;
    }
    if with_mode(mount_points, 0o755).any(|path| path == "/tmp") {
        create_dirs("s/tmp")?;
    }
    for (target, _) in groups {
        create_dirs(format!("s/{target}"))?;
    }
    sysfs::create_mount_points()?;
    symlinkat("/proc/mounts", CWD, "s/etc/mtab")?;
    // Programs look for this file to learn that they run in a container.
    create_file(CWD, "s/.dockerenv", 0o755)?;
    // A volume that contains a skeleton path takes its owner and mode from here, and must be writable by the
    // task's user.
    let mut directories: Vec<&String> = with_mode(mount_points, UNINITIALIZED_MODE).collect();
    for target in directories.iter().map(|path| format!("s{path}")) {
        if Path::new(&target).exists() {
            fs::set_permissions(target, fs::Permissions::from_mode(0o777))?;
        }
    }
    if spec.writable {
        for directory in system::BINARY_DIRECTORIES {
            create_dirs(format!("b{directory}"))?;
        }
    }
    // Below the image, so that the image's own directory keeps its owner and mode. If it has none, the task
    // can write to this one.
    fs::create_dir_all(format!("b{}", spec.workdir))?;
    // These directories get a mode that denies access, so handle children before their parents.
    directories.sort_by(|a, b| b.cmp(a));
    for path in
        with_mode(mount_points, FILE_MOUNT_MODE).filter(|path| !is_inside_disk_mount(path, mount_points))
    {
        let target = format!("b{path}");
        create_dirs(Path::new(&target).parent().unwrap_or(Path::new("b")))?;
        File::create(target)?;
    }
    for path in &directories {
        create_dirs(format!("b{path}"))?;
    }
    for path in &directories {
        fs::set_permissions(format!("b{path}"), fs::Permissions::from_mode(UNINITIALIZED_MODE))?;
    }
    let name = format!("{}\n", spec.hostname);
    for (file, text) in [("hostname", &name), ("hosts", hosts), ("resolv.conf", resolver)] {
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = openat(CWD, format!("s/etc/{file}"), flags, Mode::from_raw_mode(0o644))?;
        File::from(file).write_all(text.as_bytes())?;
    }
    Ok(())
}

/// Creates the mount points that are nested inside `mount`, whose own mount point is `path`.
pub(super) fn create_nested_mount_points(
    mount: BorrowedFd<'_>,
    path: &str,
    all: &[MountPoint],
) -> io::Result<()> {
    for (target, mode) in all {
        // A path that only shares a name prefix is a sibling, not a child.
        let Some(inner) = target.strip_prefix(path).filter(|rest| rest.starts_with('/')) else {
            continue;
        };
        let inner = &inner[1..];
        create_parent_dirs(mount, inner)?;
        let permissions = Mode::from_raw_mode(mode & 0o7777);
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        ignore_exists(match *mode {
            FILE_MOUNT_MODE => openat(mount, inner, flags, permissions).map(drop),
            _ => mkdirat(mount, inner, permissions),
        })?;
    }
    Ok(())
}

fn create_parent_dirs(below: BorrowedFd<'_>, path: &str) -> io::Result<()> {
    let mut directories = path.match_indices('/').map(|(end, _)| &path[..end]);
    directories.try_for_each(|parent| ignore_exists(mkdirat(below, parent, Mode::from_raw_mode(0o755))))
}

fn ignore_exists(result: Result<(), Errno>) -> io::Result<()> {
    match result {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Creates the task's `/dev` mount, including the host devices that the task requests. Every user in the task
/// can access the devices. This is safe because only the task can see the mount.
pub(super) fn new_dev(base: u32, host: &HostMounts) -> io::Result<OwnedFd> {
    let attributes = match host.devices[..] {
        [] => DATA_ONLY,
        _ => DATA_ONLY & !MOUNT_ATTR_NODEV,
    };
    let dev = tmpfs(base, 1 << 16, "0755", attributes)?;
    for device in &host.devices {
        let path = device.path.trim_start_matches("/dev/");
        create_parent_dirs(dev.as_fd(), path)?;
        let kind = if device.is_block {
            FileType::BlockDevice
        } else {
            FileType::CharacterDevice
        };
        let permissions = Mode::from_raw_mode(if device.read_only { 0o444 } else { 0o666 });
        mknodat(&dev, path, kind, permissions, device.number)?;
    }
    Ok(dev)
}

pub(super) fn fill_dev(dev: BorrowedFd<'_>, spec: &TaskSpec) -> io::Result<()> {
    for (name, _, _) in DEVICES {
        create_file(dev, name, 0o644)?;
    }
    for (name, target) in DEVICE_LINKS {
        symlinkat(target, dev, name)?;
    }
    if spec.options.tty {
        // The task's terminal will be the first one. A device of the host at this path takes precedence.
        ignore_exists(symlinkat("pts/0", dev, "console"))?;
    }
    for directory in DEVICE_DIRECTORIES {
        mkdirat(dev, directory, Mode::from_raw_mode(0o755))?;
    }
    Ok(())
}

/// Mounts the POSIX message queues of the current IPC namespace below `root`, if the kernel supports them.
pub(super) fn attach_message_queues(root: &OwnedFd) -> io::Result<()> {
    match new_mount("mqueue", &[], DATA_ONLY) {
        Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(()),
        queues => attach_below(root, &queues?, "dev/mqueue"),
    }
}

/// Creates the Workload API socket in the top overlayfs layer and listens on it. Also returns a bind mount of
/// the socket, because the kernel cannot connect to a socket through an overlay. Every user in the task can
/// connect to the socket, and processes outside the task cannot reach it.
pub(super) fn open_workload_api() -> io::Result<(OwnedFd, OwnedFd)> {
    let socket_path = format!("s{WORKLOAD_API_PATH}");
    let listener = listen(Path::new(&socket_path), SocketType::STREAM, 0o666)?;
    Ok((listener, clone_read_only(&socket_path)?))
}

/// Returns bind mounts of the host's standard devices, after checking their device numbers.
pub(super) fn open_devices() -> Result<Vec<PendingMount>, LauncherError> {
    let mut devices = Vec::new();
    for (name, major, minor) in DEVICES {
        let path = format!("/dev/{name}");
        let mount = clone_tree(&path).step("open a device")?;
        let stat = fstat(&mount).step("verify a device node in /dev")?;
        let kind = FileType::from_raw_mode(stat.st_mode);
        if kind != FileType::CharacterDevice || stat.st_rdev != libc::makedev(major, minor) {
            return Err(io::Error::other(format!("{path} is not the expected device")))
                .step("verify a device node in /dev");
        }
        mount_setattr(mount.as_fd(), MOUNT_ATTR_NOSUID | MOUNT_ATTR_NOEXEC, None)
            .step("restrict a device mount")?;
        devices.push(PendingMount::new(&path, mount, MountKind::Internal));
    }
    Ok(devices)
}
