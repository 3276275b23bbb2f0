//! The file tree of a task.
//!
//! [`Stage::build`] runs in the supervisor, as host root in a mount namespace of its own: only there
//! can layers be id-mapped and secrets be kept from swap. It ends inside a small memory
//! file system that holds nothing of the host. [`Stage::assemble`] runs in the task's own process
//! and namespaces: it mounts the overlay with the task's ids, so that the kernel's overlay acts
//! with no power over host files. Everything in between travels as descriptors, and every
//! place inside the image is opened below the image's root, without following links: nothing
//! that an image brings can move a mount elsewhere.

use super::Step;
use super::sys::mount_setattr;
use super::user::Identity;
use crate::disk::{CONTENT, Disk};
use crate::message::{
    FileOwner, HostFolder, Offer, Refusal, RefusalCode, Sandbox, TaskSpec, Tmpfs, WORKLOAD_API,
};
use crate::place::{create_file, give, open_folder};
use crate::supervisor::protocol::Assignment;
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

mod host;
mod primitive;
mod secrets;
mod skeleton;
mod volumes;
mod writable;

use host::HostPlaces;
use primitive::*;
pub(crate) use primitive::{NO_GAIN, Owner, attach, change_root, clone_tree, new_mount, tmpfs_noswap};
pub(crate) use skeleton::is_every_tasks;
use skeleton::*;
pub(crate) use volumes::NEW;
pub(crate) use writable::{WritableLayer, tmpfs_supports_xattrs};

/// Files of procfs that tell about the host, its boot or its other users; hidden by an empty one of ours.
const HIDDEN_FILES: [&str; 13] = [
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
/// The same for folders.
const HIDDEN_FOLDERS: [&str; 3] = ["acpi", "asound", "scsi"];
/// `/dev/shm`, which also counts towards the task's memory limit.
const SHM_BYTES: u64 = 64 << 20;
/// `/tmp` unless the spec says otherwise.
const TMP_BYTES: u64 = 64 << 20;

/// Mounts that wait for the task's process.
#[derive(Debug)]
pub(crate) struct Stage {
    lower: String,
    writable: bool,
    dev: OwnedFd,
    /// Outer before inner, so that neither hides the other.
    placed: Vec<Placed>,
    /// Where all mounts go: one that lies inside of another needs a place there.
    places: Vec<Place>,
    /// Listens where programs may ask for certificates of their own.
    pub workload_api: Option<OwnedFd>,
}

/// A path that something is mounted at, and the mode of what has to be there before: [`FILE`] is a file, and [`NEW`] a folder on disk.
type Place = (String, u32);

/// A mount and its place below the root.
#[derive(Debug)]
struct Placed {
    path: String,
    mount: OwnedFd,
    kind: Kind,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    /// Something that goes over a place of our own, whatever the image has there.
    Ours,
    /// `/run/secrets`, which is such a place, too.
    Secrets,
    /// A folder or file of the host, and the mode of its [`Place`].
    Host(u32),
    /// A secret or config, and whose it is if that was said.
    File(Option<FileOwner>),
    Volume {
        read_only: bool,
    },
}

impl Stage {
    /// Leaves the host's mounts and prepares the task's. `state` is the launcher's folder, `mapping` says how the ids of layers and volumes
    /// appear, `disks` are the file systems of volumes that have one of their own, and `values` yields the secrets' bytes.
    pub(crate) fn build(
        task: &Assignment,
        state: OwnedFd,
        mapping: Option<OwnedFd>,
        disks: &[Disk],
        values: Option<impl Read>,
    ) -> Result<Stage, Refusal> {
        let spec = &task.spec;
        let base = task.record.range.base();
        let mapping = mapping.as_ref().map(AsFd::as_fd);
        let host = HostPlaces::open(&task.offers, spec, base)?;
        // By the current folder, not by descriptor: only that one moves along into a new mount namespace.
        rustix::process::fchdir(&state).step("enter the launcher's folder")?;
        leave_mounts()?;
        for disk in disks {
            disk.unlock().step("open a volume with its key")?;
            attach(&disk.mount, &disk.folder).step("mount a volume")?;
        }
        let in_memory = in_memory(spec);
        let places = places(spec, &in_memory, &host);
        let groups = task.record.groups.shown();
        let mut placed = open_volumes(task, mapping)?;
        placed.extend(open_devices()?);
        for (place, group) in &groups {
            let shown = clone_read_only(&group.to_string_lossy()).step("show its control groups")?;
            placed.push(Placed::new(&format!("/{place}"), shown, Kind::Ours));
        }
        let layers = task.layers.iter().map(|layer| open_layer(layer, mapping));
        let layers: Vec<OwnedFd> = layers.collect::<Result<_, _>>()?;
        let upper = task
            .writable_layer
            .as_ref()
            .map(|layer| layer.mount(spec, base, mapping));
        let upper = upper.transpose().step("create the writable layer")?;
        let names = names(spec);

        enter_stage(base)?;
        // As root, who alone may make devices, while nothing is there that could lead elsewhere.
        let dev = new_dev(base, &host).step("make /dev")?;
        let secrets = values.is_some().then(|| secrets::memory(spec, base));
        let secrets = secrets.transpose().step("make a place for secrets")?;
        placed.extend(host.mounts);

        let owner = Owner::become_id(base);
        build_skeleton(spec, &places, &groups, &names).step("make the skeleton of the root")?;
        fill_dev(dev.as_fd()).step("fill /dev")?;
        let mut workload_api = None;
        if spec.network.as_ref().is_some_and(|it| it.workload_api) {
            let (listener, place) = open_workload_api().step("open the Workload API")?;
            workload_api = Some(listener);
            placed.push(Placed::new(WORKLOAD_API, place, Kind::Ours));
        }
        if let Some(upper) = &upper {
            writable::attach_to_stage(upper).step("attach the writable layer")?;
        }
        for (number, layer) in layers.iter().enumerate() {
            let place = format!("l/{number}");
            make_folder(&place).step("place a layer")?;
            attach(layer, &place).step("place a layer")?;
        }
        for place in &in_memory {
            let made = tmpfs(base, place.size_bytes, "1777", DATA_ONLY).step("make a tmpfs")?;
            make_places(made.as_fd(), &place.path, &places).step("make a place inside a tmpfs")?;
            placed.push(Placed::new(&place.path, made, Kind::Ours));
        }
        if let Some((memory, values)) = secrets.zip(values) {
            placed.extend(secrets::fill(&memory, spec, values)?);
        }
        drop(owner);

        placed.sort_by(|a, b| a.path.cmp(&b.path));
        let stage = openat(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).step("seal the stage")?;
        mount_setattr(stage.as_fd(), MOUNT_ATTR_RDONLY | DATA_ONLY, None).step("seal the stage")?;
        let layers = (0..layers.len()).map(|number| format!("/l/{number}:"));
        Ok(Stage {
            lower: format!("/s:{}/b", layers.collect::<String>()),
            writable: spec.writable,
            dev,
            placed,
            places,
            workload_api,
        })
    }

    /// Puts the task's root together and makes it the root of this process, which is in the
    /// task's namespaces and has their privileges. `proc_is_there` runs while procfs is writable.
    pub(crate) fn assemble(
        &self,
        proc_is_there: impl FnOnce(BorrowedFd<'_>) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let mut root = self.mount_root("")?;
        let is_missing = |(path, mode): &Place| match *mode {
            NEW => open_in(&root, path, OFlags::DIRECTORY).is_err(),
            FILE => !is_covered(path, &self.places) && open_in(&root, path, OFlags::empty()).is_err(),
            _ => false,
        };
        if self.places.iter().any(is_missing) {
            // The image deletes the place, or has a link to nowhere there: ours goes over it.
            drop(root);
            unmount("/r", UnmountFlags::DETACH).step("mount the image's layers again")?;
            root = self.mount_root("/v:")?;
        }

        attach_below(&root, &self.dev, "dev").step("attach /dev")?;
        let terminals = new_terminals().step("make its terminals")?;
        attach_below(&root, &terminals, "dev/pts").step("make its terminals")?;
        for placed in &self.placed {
            placed.attach(&root, &self.places)?;
        }
        seal(&self.dev).step("seal /dev")?;

        let proc = new_proc().step("mount /proc")?;
        attach_below(&root, &proc, "proc").step("attach /proc")?;
        proc_is_there(proc.as_fd())?;
        for (names, cover) in [(&HIDDEN_FILES[..], "/empty"), (&HIDDEN_FOLDERS[..], "/void")] {
            for name in names {
                cover_below(&proc, name, cover).step("hide a part of /proc")?;
            }
        }
        seal(&proc).step("seal /proc")?;
        change_root(&root).step("change the root")
    }

    fn mount_root(&self, above: &str) -> Result<OwnedFd, Refusal> {
        let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
        let mut options = format!(
            "lowerdir={above}{},redirect_dir=nofollow,metacopy=off",
            self.lower
        );
        match self.writable {
            true => options += ",upperdir=/u/upper,workdir=/u/work,userxattr",
            false => flags |= MountFlags::RDONLY,
        }
        let step = "mount the image's layers";
        let options = CString::new(options).step(step)?;
        mount("overlay", "/r", "overlay", flags, options.as_c_str()).step(step)?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        openat(CWD, "/r", flags, Mode::empty()).step(step)
    }

    /// Gives files, and new volumes of which the image says nothing, to the users that they are for. From here on nobody can change the files, nor
    /// volumes that are only to be read.
    pub(crate) fn hand_over(&self, spec: &TaskSpec, who: &Identity) -> Result<(), Refusal> {
        for Placed { mount, kind, .. } in &self.placed {
            match kind {
                Kind::Ours | Kind::Host(_) => {}
                Kind::Secrets => secrets::hand_over(mount, spec, who)?,
                Kind::File(owner) => {
                    if let Some(owner) = owner {
                        give(mount, "", owner.uid, owner.gid).step("give a file to the task's user")?;
                    }
                    seal(mount).step("seal a file")?;
                }
                Kind::Volume { read_only } => {
                    volumes::hand_over(mount, who).step("give a volume to the task's user")?;
                    if *read_only {
                        seal(mount).step("seal a volume")?;
                    }
                }
            }
        }
        Ok(())
    }
}

impl Placed {
    fn new(path: &str, mount: OwnedFd, kind: Kind) -> Placed {
        let path = path.to_owned();
        Placed { path, mount, kind }
    }

    fn attach(&self, root: &OwnedFd, places: &[Place]) -> Result<(), Refusal> {
        let Placed { path, mount, kind } = self;
        match kind {
            Kind::Ours | Kind::Secrets => {
                attach_below(root, mount, path).step("attach a mount of the sandbox")
            }
            Kind::File(_) | Kind::Host(_) => {
                let place = open_in(root, path, OFlags::empty()).map_err(io::Error::from);
                let attached = place.and_then(|place| attach_to(mount, &place));
                attached.step("put a file or folder over what the image has there")
            }
            Kind::Volume { .. } => volumes::attach(mount, root, path, places).step("attach a volume"),
        }
    }
}

/// The writable places in memory: `/tmp` is one, unless something else is there.
fn in_memory(spec: &TaskSpec) -> Vec<Tmpfs> {
    let mut all = spec.tmpfs.clone();
    if !spec.mount_points().any(|path| path == "/tmp") {
        all.push(Tmpfs {
            path: "/tmp".to_owned(),
            size_bytes: TMP_BYTES,
        });
    }
    all.push(Tmpfs {
        path: "/dev/shm".to_owned(),
        size_bytes: match spec.options.shm_bytes {
            0 => SHM_BYTES,
            said => said,
        },
    });
    all
}

fn places(spec: &TaskSpec, in_memory: &[Tmpfs], host: &HostPlaces) -> Vec<Place> {
    let mut places = vec![("/run/secrets".to_owned(), 0o755)];
    places.extend(in_memory.iter().map(|it| (it.path.clone(), 0o755)));
    places.extend(spec.volumes.iter().map(|it| (it.path.clone(), NEW)));
    places.extend(host.mounts.iter().filter_map(|it| match it.kind {
        Kind::Host(mode) => Some((it.path.clone(), mode)),
        _ => None,
    }));
    let files = spec.secrets.iter().filter(|it| !it.path.is_empty());
    places.extend(files.map(|it| (it.path.clone(), FILE)));
    places
}

/// Whether a place is in a folder that something on disk is mounted at.
fn is_covered(path: &str, places: &[Place]) -> bool {
    with_mode(places, NEW).any(|folder| folder != path && Path::new(path).starts_with(folder))
}

/// The paths of the places that have this mode.
fn with_mode(places: &[Place], wanted: u32) -> impl Iterator<Item = &String> {
    let found = places.iter().filter(move |(_, mode)| *mode == wanted);
    found.map(|(path, _)| path)
}

/// The task's volumes. `mapping` says how their ids appear, where not as they are.
fn open_volumes(task: &Assignment, mapping: Option<BorrowedFd<'_>>) -> Result<Vec<Placed>, Refusal> {
    let mut placed = Vec::new();
    for (volume, name) in task.spec.volumes.iter().zip(&task.record.volumes) {
        let content = if volume.bytes > 0 { CONTENT } else { "." };
        let mount = clone_tree(&format!("volumes/{name}/root/{content}")).step("open a volume")?;
        mount_setattr(mount.as_fd(), NO_GAIN, mapping)
            .step_as(RefusalCode::Unsupported, "map the ids of a volume")?;
        let read_only = volume.read_only;
        placed.push(Placed::new(&volume.path, mount, Kind::Volume { read_only }));
    }
    Ok(placed)
}

fn open_layer(folder: &str, mapping: Option<BorrowedFd<'_>>) -> Result<OwnedFd, Refusal> {
    let mount = clone_tree(folder).step_as(RefusalCode::UnknownLayer, "open a layer")?;
    mount_setattr(mount.as_fd(), MOUNT_ATTR_RDONLY | NO_GAIN, mapping)
        .step_as(RefusalCode::Unsupported, "map the ids of a layer")?;
    Ok(mount)
}

/// From here on nobody else sees what this process mounts, nor it what others do.
pub(crate) fn leave_mounts() -> Result<(), Refusal> {
    unshare(CloneFlags::CLONE_NEWNS).step("leave the host's mounts")?;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).step("separate the mounts")
}

/// Enters what is on a volume, whose folder is the current one: `root`, with the file system over it that the volume may have.
pub(crate) fn enter_volume(disk: Option<&Disk>) -> Result<(), Refusal> {
    let Some(disk) = disk else {
        return rustix::process::chdir("root").step("enter the volume");
    };
    disk.unlock().step("open the volume with its key")?;
    leave_mounts()?;
    attach(&disk.mount, &disk.folder).step("mount the volume")?;
    rustix::process::chdir(format!("{}/{CONTENT}", disk.folder)).step("enter the volume")
}

/// Covers a place of procfs, when there is such a one, with a read-only piece of the stage.
fn cover_below(proc: &OwnedFd, name: &str, cover: &str) -> io::Result<()> {
    match open_below(proc, name) {
        Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
        Ok(place) => attach_to(&clone_tree(cover)?, &place),
    }
}
