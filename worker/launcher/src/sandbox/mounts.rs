//! Builds the file system tree of a task.
//!
//! [`StagedMounts::build`] runs in the supervisor, as host root in its own mount namespace, because only
//! there can layers be id-mapped and secrets be kept out of swap. It finishes inside the *stage*, a small
//! tmpfs that contains no files of the host. [`StagedMounts::assemble`] runs in the task's own process and
//! namespaces. It mounts the overlay with the task's ids, so that overlayfs has no privileges over host
//! files. Everything is passed between the two as descriptors, and every mount point is resolved within the
//! image's root, so nothing in an image can redirect a mount outside it.

use super::resolver_files;
use super::setuid::{self, PrivilegeScan};
use super::sys::mount_setattr;
use super::user::ResolvedUser;
use crate::error::LauncherErrorContext;
use crate::id_range::IdRange;
use crate::safe_fs::{FilesystemUidGuard, change_owner, create_file, ignore_not_found, open_directory};
use crate::sandbox::cgroup::CgroupSet;
use crate::sandbox::disk::{CONTENT_DIR, EncryptedDisk};
use crate::sandbox::ledger::{LEDGER_MOUNT_PATH, Ledger};
use crate::storage::volumes::LEDGER_DIR;
use bulkhead_launcher_protocol::message::{
    AllowedPath, BindMount, FileOwner, ImageMount, LauncherError, LauncherErrorCode, SandboxMode, TaskSpec,
    Tmpfs, WORKLOAD_API_PATH,
};
use bulkhead_launcher_protocol::restic::{find_restic, restic_files};
use bulkhead_layer::local::parse_upload_path;
use libc::{MOUNT_ATTR_NODEV, MOUNT_ATTR_NOEXEC, MOUNT_ATTR_NOSUID, MOUNT_ATTR_RDONLY};
use nix::sched::{CloneFlags, unshare};
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, chmodat, fstat, mkdirat, openat, openat2, symlinkat,
};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MountFlags, MountPropagationFlags, MoveMountFlags,
    OpenTreeFlags, UnmountFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen,
    mount, mount_change, move_mount, open_tree, unmount,
};
use rustix::process::pivot_root;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use zeroize::Zeroizing;

mod file_server;
mod host;
mod host_ids;
mod image;
mod layout;
mod local_files;
mod overlay;
mod primitive;
mod secrets;
mod skeleton;
mod sysfs;
mod system;
mod time_zone;
mod volumes;
mod writable;

pub(crate) use host::HostMounts;
use host_ids::HostIds;
use layout::Layout;
pub(crate) use local_files::compare as compare_local_files;
use overlay::Overlay;
use primitive::*;
pub(crate) use primitive::{NOSUID_NODEV, attach, change_root, clone_tree, new_mount, tmpfs_noswap};
pub(crate) use skeleton::is_standard_device;
use skeleton::*;
use time_zone::TimeZoneFiles;
pub(crate) use volumes::UNINITIALIZED_MODE;
pub(crate) use writable::{WritableLayer, tmpfs_supports_xattrs};

/// procfs files that leak information about the host, its boot or its other users. They are masked with an
/// empty file.
const MASKED_PROC_FILES: [&str; 13] = [
    "cmdline",
    "interrupts",
    "kallsyms",
    "kcore",
    "key-users",
    "keys",
    "kmsg",
    "latency_stats",
    "modules",
    "sched_debug",
    "sysrq-trigger",
    "timer_list",
    "timer_stats",
];
/// procfs directories that are masked with an empty directory, because they leak information about the host.
const MASKED_PROC_DIRS: [&str; 3] = ["acpi", "asound", "scsi"];
/// The default size of `/dev/shm`, which also counts toward the task's memory limit.
const SHM_BYTES: u64 = 64 << 20;
/// The lowest default size of `/tmp` and of other tmpfs mounts.
const MIN_DEFAULT_TMPFS_BYTES: u64 = 64 << 20;

/// The inputs from which a task's file system tree is built.
#[derive(Debug)]
pub(crate) struct TaskMounts<'a> {
    pub spec: &'a TaskSpec,
    pub cgroups: &'a CgroupSet,
    /// The layer directories, relative to the state directory and topmost first.
    pub layers: &'a [String],
    /// The storage for changes to the root file system, or `None` if it is read-only.
    pub writable_layer: Option<&'a WritableLayer>,
    /// The directory names of the spec's volumes, in the same order.
    pub volumes: &'a [String],
}

/// The mounts that a task's parent process has prepared, and that the task's own process attaches.
#[derive(Debug)]
pub(crate) struct StagedMounts {
    lower: String,
    writable: bool,
    /// Whether the system directories need read-only mounts, because the rest of the root is writable.
    protects_system: bool,
    host_network: bool,
    dev: OwnedFd,
    /// The detached mounts.
    mounts: Vec<PendingMount>,
    image_mounts: Vec<ImageMount>,
    /// The hex digits of the last layer's diff ID. That layer holds the uploads, if there are any.
    last_layer: String,
    /// All mount points of the task. A mount point that lies inside another mount must be created in that
    /// mount.
    mount_points: Vec<MountPoint>,
    /// The listener of the Workload API socket.
    pub workload_api: Option<OwnedFd>,
}

/// The path of a mount point and the mode to create it with. [`FILE_MOUNT_MODE`] means a file, and
/// [`UNINITIALIZED_MODE`] a directory for a volume or bind mount.
type MountPoint = (String, u32);

/// A detached mount and its target path in the task.
#[derive(Debug)]
struct PendingMount {
    path: String,
    mount: OwnedFd,
    kind: MountKind,
}

#[derive(Debug)]
enum MountKind {
    /// A tmpfs, or a mount that the launcher adds to every sandbox. The mount point of the latter is in a generated
    /// overlayfs layer above the image, which hides whatever the image has at that path.
    Internal,
    /// The `/run/secrets` mount. Its mount point comes from a generated layer above the image.
    Secrets,
    /// A bind mount of a host directory or file.
    Host {
        /// The mode of its [`MountPoint`].
        mode: u32,
        /// Set if the task can write to it, and the host honors the setuid bits of its files.
        scan: Option<PrivilegeScan>,
    },
    /// An uploaded file or directory.
    Image,
    /// A secret or config, with its owner if the spec sets one.
    File(Option<FileOwner>),
    Volume {
        read_only: bool,
        image_copy: volumes::ImageCopy,
        /// A mount of the volume's [`Ledger`], if the task applies local files to the volume.
        ledger: Option<OwnedFd>,
    },
}

impl StagedMounts {
    /// Leaves the host's mount namespace and prepares the task's mounts. `state` is the launcher's state
    /// directory, `host` has the bind mounts and the task's ids, `disks` are the file systems of
    /// size-limited volumes, and `values` yields the secret values.
    pub(crate) fn build(
        task: &TaskMounts<'_>,
        state: OwnedFd,
        host: HostMounts,
        disks: &[EncryptedDisk],
        values: Option<impl Read>,
    ) -> Result<StagedMounts, LauncherError> {
        let spec = task.spec;
        let base = host.ids.root();
        let mapping = host.ids.layer_mapping()?;
        let mapping = mapping.as_ref().map(AsFd::as_fd);
        // Use the working directory, because unlike a descriptor it carries over into a new mount namespace.
        rustix::process::fchdir(&state).step("enter the launcher's state directory")?;
        unshare_mounts()?;
        for disk in disks {
            disk.unlock().step("unlock a volume")?;
            attach(&disk.mount, &disk.directory).step("mount a volume")?;
        }
        let in_memory = tmpfs_mounts(spec);
        let all_mount_points = collect_mount_points(spec, &in_memory, &host);
        let groups = task.cgroups.task_mounts();
        let mut placed = open_volumes(task, mapping)?;
        placed.extend(open_devices()?);
        if spec.options.backup.is_some() {
            placed.extend(open_restic().step("mount the host's restic")?);
        }
        for (cgroup_mount_point, group) in &groups {
            let cgroup_mount = clone_read_only(&group.to_string_lossy()).step("mount the task's cgroups")?;
            placed.push(PendingMount::new(
                &format!("/{cgroup_mount_point}"),
                cgroup_mount,
                MountKind::Internal,
            ));
        }
        let layers = task.layers.iter().map(|layer| open_layer(layer, mapping));
        let layers: Vec<OwnedFd> = layers.collect::<Result<_, _>>()?;
        let upper = task.writable_layer.map(|layer| layer.mount(spec, base, mapping));
        let upper = upper.transpose().step("create the writable layer")?;
        let names = resolver_files::generate(spec);
        let time_zone = TimeZoneFiles::read(spec).step("read the host's time zone")?;

        enter_stage(base)?;
        // Only root can create device nodes. Do it now, while the tree contains nothing that could redirect a
        // path.
        let dev = new_dev(base, &host).step("create /dev")?;
        let secrets = values.is_some().then(|| secrets::create_fs(spec, base));
        let secrets = secrets.transpose().step("create the file system for secrets")?;
        placed.extend(host.mounts);

        let owner = FilesystemUidGuard::become_id(base);
        build_skeleton(spec, &all_mount_points, &groups, &names)
            .step("create the mount points of the task's root file system")?;
        placed.extend(time_zone.stage().step("copy the host's time zone")?);
        placed.extend(image::open_hidden_resolver_files(spec).step("mount the resolver's files")?);
        fill_dev(dev.as_fd(), spec).step("populate /dev")?;
        let mut workload_api = None;
        if spec.network.as_ref().is_some_and(|network| network.workload_api) {
            let (listener, socket_mount) = open_workload_api().step("create the Workload API socket")?;
            workload_api = Some(listener);
            placed.push(PendingMount::new(
                WORKLOAD_API_PATH,
                socket_mount,
                MountKind::Internal,
            ));
        }
        if let Some(upper) = &upper {
            writable::attach_to_stage(upper).step("attach the writable layer")?;
        }
        for (number, layer) in layers.iter().enumerate() {
            let target = format!("l/{number}");
            create_dirs(&target).step("mount an image layer")?;
            attach(layer, &target).step("mount an image layer")?;
        }
        for tmpfs_spec in &in_memory {
            let attributes = if tmpfs_spec.exec { NOSUID_NODEV } else { DATA_ONLY };
            let mode = format!("{:o}", tmpfs_spec.mode.unwrap_or(0o1777));
            let tmpfs_mount = tmpfs(base, tmpfs_spec.size_bytes, &mode, attributes).step("create a tmpfs")?;
            placed.push(PendingMount::new(
                &tmpfs_spec.path,
                tmpfs_mount,
                MountKind::Internal,
            ));
        }
        if let Some((memory, values)) = secrets.zip(values) {
            placed.extend(secrets::fill(&memory, spec, values)?);
        }
        drop(owner);

        let stage = openat(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
            .step("make the staging root read-only")?;
        mount_setattr(stage.as_fd(), MOUNT_ATTR_RDONLY | DATA_ONLY, None)
            .step("make the staging root read-only")?;
        let layers = (0..layers.len())
            .filter(|number| !image::is_upload_layer(spec, task.layers, &task.layers[*number]))
            .map(|number| format!("/l/{number}:"));
        Ok(StagedMounts {
            lower: format!("/s:{}/b", layers.collect::<String>()),
            writable: spec.writable,
            protects_system: spec.writable && !spec.options.writable_system_directories,
            host_network: spec.host_network,
            dev,
            mounts: placed,
            image_mounts: spec.image_mounts.clone(),
            last_layer: spec
                .layers
                .last()
                .map_or_else(String::new, |layer| layer.hex().to_owned()),
            mount_points: all_mount_points,
            workload_api,
        })
    }

    /// Assembles the task's root file system and pivots into it. The calling process must be privileged in
    /// the task's namespaces. `configure_proc` runs while procfs is writable. `log` is the task's stderr.
    pub(crate) fn assemble(
        &self,
        log: BorrowedFd<'_>,
        configure_proc: impl FnOnce(BorrowedFd<'_>) -> Result<(), LauncherError>,
    ) -> Result<(), LauncherError> {
        let mut overlay = Overlay {
            target: "/r",
            lower: self.lower.clone(),
            storage: self.writable.then_some("/u"),
        };
        let root = overlay.mount().step("mount the image's layers")?;
        let (layout, root) =
            Layout::build(self, &mut overlay, root).step("create the task's mount points")?;
        let of_image = &layout.uploads;
        let resolve = |(path, mode): &MountPoint| (layout.target(path).to_owned(), *mode);
        let mount_points: Vec<MountPoint> = self.mount_points.iter().map(resolve).collect();
        if self.protects_system {
            system::protect(&root).step("make the system directories read-only")?;
        }

        attach_below(&root, &self.dev, "dev").step("attach /dev")?;
        let terminals = new_devpts().step("mount /dev/pts")?;
        attach_below(&root, &terminals, "dev/pts").step("mount /dev/pts")?;
        attach_message_queues(&root).step("mount /dev/mqueue")?;
        sysfs::assemble(&root, self.host_network).step("mount /sys")?;
        // Attach parents before their children, so that no mount hides another. If symlinks lead two mounts to one
        // target, a tmpfs must not hide the other.
        let mut mounts: Vec<&PendingMount> = self.mounts.iter().chain(of_image).collect();
        mounts.sort_by_cached_key(|placed| {
            let is_on_top = !matches!(placed.kind, MountKind::Internal);
            (
                layout.target(&placed.path).to_owned(),
                is_on_top,
                placed.path.clone(),
            )
        });
        // A new volume starts with the image's files, even if an outer volume will hide them.
        let in_image = |placed: &&PendingMount| match placed.kind {
            MountKind::Volume { .. } => open_in(&root, layout.target(&placed.path), OFlags::DIRECTORY).ok(),
            _ => None,
        };
        let image_directories: Vec<Option<OwnedFd>> = mounts.iter().map(in_image).collect();
        for (placed, image) in mounts.into_iter().zip(image_directories) {
            let local_files = of_image.iter().find_map(|upload| {
                let (service, mount_point) = parse_upload_path(&upload.path)?;
                (mount_point == placed.path).then_some((service, &upload.mount))
            });
            let sources = volumes::VolumeSources {
                image,
                local_files,
                layer: &self.last_layer,
                log,
            };
            placed.attach(&root, layout.target(&placed.path), &mount_points, &sources)?;
        }
        layout::check_persistent(&self.mounts, &root).step("attach a volume or bind mount")?;
        // A syslog daemon creates /dev/log. No task can create a device.
        if !self.writable {
            make_read_only(&self.dev).step("make /dev read-only")?;
        }

        let proc = new_proc().step("mount /proc")?;
        attach_below(&root, &proc, "proc").step("attach /proc")?;
        configure_proc(proc.as_fd())?;
        for (names, cover) in [
            (&MASKED_PROC_FILES[..], "/empty"),
            (&MASKED_PROC_DIRS[..], "/void"),
        ] {
            for name in names {
                mask_path(&proc, name, cover).step("mask a path in /proc")?;
            }
        }
        make_read_only(&proc).step("make /proc read-only")?;
        change_root(&root).step("pivot into the task's root file system")
    }

    /// Sets the owners of the task's tmpfs mounts, secrets and configs, and of each new volume whose path is not in
    /// the image. Then makes the secrets, the configs and the read-only volumes read-only.
    pub(crate) fn apply_ownership(&self, spec: &TaskSpec, user: &ResolvedUser) -> Result<(), LauncherError> {
        for PendingMount { path, mount, kind } in &self.mounts {
            match kind {
                MountKind::Host { .. } | MountKind::Image => {}
                MountKind::Internal => {
                    if let Some((uid, gid)) = spec.tmpfs_at(path).and_then(|declared| declared.owner) {
                        change_owner(mount, "", uid, gid).step("change the owner of a tmpfs")?;
                    }
                }
                MountKind::Secrets => secrets::apply_ownership(mount, spec, user)?,
                MountKind::File(owner) => {
                    if let Some(owner) = owner {
                        change_owner(mount, "", owner.uid, owner.gid)
                            .step("change the owner of a secret or config")?;
                    }
                    make_read_only(mount).step("make a secret or config read-only")?;
                }
                MountKind::Volume {
                    read_only,
                    image_copy,
                    ..
                } => {
                    volumes::apply_ownership(mount, *image_copy, user)
                        .step("change the owner of a volume")?;
                    if *read_only {
                        make_read_only(mount).step("make a volume read-only")?;
                    } else {
                        volumes::create_directories(mount, path, &spec.options.image_volumes, user)
                            .step("create a directory of the image in a volume")?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl PendingMount {
    fn new(path: &str, mount: OwnedFd, kind: MountKind) -> PendingMount {
        let path = path.to_owned();
        PendingMount { path, mount, kind }
    }

    /// Attaches the mount at `path`. That path and `mount_points` are those of the [`Layout`].
    fn attach(
        &self,
        root: &OwnedFd,
        path: &str,
        mount_points: &[MountPoint],
        sources: &volumes::VolumeSources<'_>,
    ) -> Result<(), LauncherError> {
        let PendingMount { mount, kind, .. } = self;
        match kind {
            MountKind::Internal | MountKind::Secrets => {
                create_nested_mount_points(mount.as_fd(), path, mount_points)
                    .step("create a mount point inside a tmpfs")?;
                attach_below(root, mount, path).step("attach one of the sandbox's standard mounts")
            }
            MountKind::File(_) | MountKind::Host { .. } => {
                let target = open_in(root, path, OFlags::empty()).map_err(io::Error::from);
                let attached = target.and_then(|target| attach_to(mount, &target));
                attached.step("attach a bind mount, secret or config")?;
                let MountKind::Host {
                    mode,
                    scan: Some(scan),
                } = kind
                else {
                    return Ok(());
                };
                // No other mount hides a part of this one yet.
                let top = if *mode == FILE_MOUNT_MODE {
                    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
                    openat2(root, path, setuid::READ_ANY_FILE, Mode::empty(), resolve)
                } else {
                    open_directory(mount, ".")
                };
                scan.run(top).step("remove the setuid bits in a bind mount")
            }
            MountKind::Image => image::attach(mount, root, path).step("attach an uploaded file"),
            MountKind::Volume {
                image_copy, ledger, ..
            } => volumes::attach(
                mount,
                *image_copy,
                ledger.as_ref(),
                root,
                path,
                mount_points,
                sources,
            )
            .step("attach a volume"),
        }
    }
}

/// Returns the task's tmpfs mounts. They include `/dev/shm`, and `/tmp` unless something else is mounted
/// there.
fn tmpfs_mounts(spec: &TaskSpec) -> Vec<Tmpfs> {
    let mut all = spec.tmpfs.clone();
    if !spec.mount_points().any(|path| path == "/tmp") {
        all.push(Tmpfs {
            path: "/tmp".to_owned(),
            // As under Docker, programs can load the libraries that they unpack there.
            exec: true,
            ..Default::default()
        });
    }
    for mount in all.iter_mut().filter(|mount| mount.size_bytes == 0) {
        mount.size_bytes = MIN_DEFAULT_TMPFS_BYTES.max(spec.limits.memory_bytes / 2);
    }
    if spec.tmpfs_at("/dev/shm").is_none() {
        all.push(Tmpfs {
            path: "/dev/shm".to_owned(),
            size_bytes: match spec.options.shm_bytes {
                0 => SHM_BYTES,
                bytes => bytes,
            },
            ..Default::default()
        });
    }
    all
}

fn collect_mount_points(spec: &TaskSpec, in_memory: &[Tmpfs], host: &HostMounts) -> Vec<MountPoint> {
    let mut mount_points = vec![("/run/secrets".to_owned(), 0o755)];
    mount_points.extend(in_memory.iter().map(|mount| (mount.path.clone(), 0o755)));
    mount_points.extend(
        spec.volumes
            .iter()
            .map(|volume| (volume.path.clone(), UNINITIALIZED_MODE)),
    );
    mount_points.extend(host.mounts.iter().filter_map(|bind| match bind.kind {
        MountKind::Host { mode, .. } => Some((bind.path.clone(), mode)),
        _ => None,
    }));
    let files = spec.secrets.iter().filter(|secret| !secret.path.is_empty());
    mount_points.extend(files.map(|secret| (secret.path.clone(), FILE_MOUNT_MODE)));
    mount_points
}

/// Returns whether `path` is inside a volume or a bind-mounted directory.
fn is_inside_disk_mount(path: &str, mount_points: &[MountPoint]) -> bool {
    with_mode(mount_points, UNINITIALIZED_MODE)
        .any(|directory| directory != path && Path::new(path).starts_with(directory))
}

/// Returns the paths of the mount points that are to be created with the given file mode.
fn with_mode(mount_points: &[MountPoint], wanted: u32) -> impl Iterator<Item = &String> {
    let found = mount_points.iter().filter(move |(_, mode)| *mode == wanted);
    found.map(|(path, _)| path)
}

/// Returns detached mounts of the task's volumes, id-mapped with `mapping` if it is set.
fn open_volumes(
    task: &TaskMounts<'_>,
    mapping: Option<BorrowedFd<'_>>,
) -> Result<Vec<PendingMount>, LauncherError> {
    let mut placed = Vec::new();
    for (volume, name) in task.spec.volumes.iter().zip(task.volumes) {
        let content = if volume.bytes > 0 { CONTENT_DIR } else { "." };
        let mount = clone_tree(&format!("volumes/{name}/root/{content}")).step("open a volume")?;
        mount_setattr(mount.as_fd(), NOSUID_NODEV, mapping)
            .step_as(LauncherErrorCode::Unsupported, "map the ids of a volume")?;
        let has_local_files = task.spec.image_mounts.iter().any(|upload| {
            parse_upload_path(&upload.path).is_some_and(|(_, mount_point)| mount_point == volume.path)
        });
        let parent = format!("volumes/{name}/root/{content}/..");
        let open_ledger = || -> io::Result<OwnedFd> {
            if !volume.snapshot {
                Ledger::create(Path::new(&parent))?;
            }
            let ledger = clone_tree(&format!("{parent}/{LEDGER_DIR}"))?;
            mount_setattr(ledger.as_fd(), NOSUID_NODEV, mapping)?;
            Ok(ledger)
        };
        // Without its ledger, a restored volume would get all local files again, over the changes of its tasks.
        if task
            .spec
            .options
            .backup
            .as_ref()
            .is_some_and(|request| request.path == volume.path)
            && let Some(ledger) = ignore_not_found(open_ledger()).step("open a volume's ledger")?
        {
            if volume.read_only {
                make_read_only(&ledger).step("open a volume's ledger")?;
            }
            placed.push(PendingMount::new(LEDGER_MOUNT_PATH, ledger, MountKind::Internal));
        }
        let ledger = has_local_files
            .then(open_ledger)
            .transpose()
            .step("open a volume's ledger")?;
        let read_only = volume.read_only;
        placed.push(PendingMount::new(
            &volume.path,
            mount,
            MountKind::Volume {
                read_only,
                image_copy: volumes::ImageCopy::of(volume),
                ledger,
            },
        ));
    }
    Ok(placed)
}

/// Returns read-only mounts of the host's restic. Its files are looked up for each task, so an upgrade takes effect at once.
fn open_restic() -> io::Result<Vec<PendingMount>> {
    let binary =
        find_restic().ok_or_else(|| io::Error::other("this node has none; install the package restic"))?;
    let mut mounts = Vec::new();
    for (source, target) in restic_files(binary)? {
        let mount = clone_opened(&OwnedFd::from(File::open(source)?))?;
        mount_setattr(mount.as_fd(), MOUNT_ATTR_RDONLY | NOSUID_NODEV, None)?;
        mounts.push(PendingMount::new(&target, mount, MountKind::Internal));
    }
    Ok(mounts)
}

fn open_layer(directory: &str, mapping: Option<BorrowedFd<'_>>) -> Result<OwnedFd, LauncherError> {
    let mount = clone_tree(directory).step("open an image layer")?;
    mount_setattr(mount.as_fd(), MOUNT_ATTR_RDONLY | NOSUID_NODEV, mapping)
        .step_as(LauncherErrorCode::Unsupported, "map the ids of a layer")?;
    Ok(mount)
}

/// Moves this process into a new mount namespace without propagation in either direction.
pub(crate) fn unshare_mounts() -> Result<(), LauncherError> {
    unshare(CloneFlags::CLONE_NEWNS).step("unshare the mount namespace")?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
        .step("make the mounts private")
}

/// Changes the current directory from a volume's directory to the directory that holds the volume's files.
/// Normally that is the subdirectory `root`. If the volume has its own file system, this function mounts it
/// and enters its content directory.
pub(crate) fn enter_volume(disk: Option<&EncryptedDisk>) -> Result<(), LauncherError> {
    let Some(disk) = disk else {
        return rustix::process::chdir("root").step("enter the volume's directory");
    };
    disk.unlock().step("unlock the volume")?;
    unshare_mounts()?;
    attach(&disk.mount, &disk.directory).step("mount the volume")?;
    rustix::process::chdir(format!("{}/{CONTENT_DIR}", disk.directory)).step("enter the volume's directory")
}

/// Masks a path below `root`, if it exists, with an empty read-only file or directory from the staging tmpfs.
fn mask_path(root: &OwnedFd, name: &str, cover: &str) -> io::Result<()> {
    match open_below(root, name) {
        Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
        Ok(target) => attach_to(&clone_tree(cover)?, &target),
    }
}
