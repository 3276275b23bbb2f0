//! The parts of a task's file tree that do not come from its image: the stage, the topmost layer, and `/dev`.

use super::*;
use crate::connection::listen;
use rustix::fs::mknodat;
use rustix::net::SocketType;

/// What a program may expect in `/dev`: (name, major, minor). No disk, no memory. `tty` is the terminal that a program has, if any.
const DEVICES: [(&str, u32, u32); 6] = [
    ("null", 1, 3),
    ("zero", 1, 5),
    ("full", 1, 7),
    ("random", 1, 8),
    ("urandom", 1, 9),
    ("tty", 5, 0),
];

const DEVICE_LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

/// Bytes of the host's names that a task in its network is given.
const MAX_NAMES_BYTES: u64 = 1 << 20;
/// The mode of a place that is a file.
pub(super) const FILE: u32 = libc::S_IFREG | 0o644;

/// Folders there, which have mounts of their own.
const DEVICE_FOLDERS: [&str; 2] = ["shm", "pts"];

/// Whether this path in `/dev` is, or lies in, what every task has there.
pub(crate) fn is_every_tasks(path: &str) -> bool {
    let name = path.trim_start_matches("/dev/").split('/').next();
    let mut all = DEVICES.map(|it| it.0).to_vec();
    all.extend(DEVICE_LINKS.map(|it| it.0));
    all.extend(DEVICE_FOLDERS);
    all.into_iter().any(|it| Some(it) == name)
}

/// A folder, with those above it.
pub(super) fn make_folder(path: impl AsRef<Path>) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(path)
}

/// Exchanges the host's tree for a small one of ours, with a complete procfs in it: without one, the
/// kernel refuses the task's own.
pub(super) fn enter_stage(base: u32) -> Result<(), Refusal> {
    let stage = tmpfs(base, 8 << 20, "0755", NO_GAIN).step("make the stage")?;
    attach(&stage, "stage").step("enter the stage")?;
    rustix::process::fchdir(&stage).step("enter the stage")?;
    let owner = Owner::become_id(base);
    for folder in ["proc", "b", "f", "l", "r", "s", "u", "v", "void"] {
        make_folder(folder).step("make the stage")?;
    }
    File::create("empty").step("make the stage")?;
    drop(owner);
    // A plain user's launcher may not make one, as it has its processes among the host's. The one that is there does as well.
    let proc = new_proc().or_else(|_| clone_whole_tree("/proc"));
    let shown = proc.and_then(|proc| attach(&proc, "proc"));
    shown.step("show a complete /proc")?;
    change_root(&stage).step("leave the host's tree")
}

/// The topmost layer, ours: the places that mounts go to, as folders whatever the image has there, and the three files by which a
/// host's name service would show. And the lowest one, for a working folder
/// and for places on disk that the image does not have.
pub(super) fn build_skeleton(
    spec: &TaskSpec,
    places: &[Place],
    groups: &[(String, &Path)],
    (hosts, resolver): &(String, String),
) -> io::Result<()> {
    for place in ["/dev", "/proc", "/etc", "/run/secrets"] {
        make_folder(format!("s{place}"))?;
    }
    for (place, _) in places.iter().filter(|(_, mode)| *mode != NEW && *mode != FILE) {
        // These take the place of the image's folders above them: who could write there still has to. There is no umask.
        fs::create_dir_all(format!("s{place}"))?;
    }
    for (place, _) in groups {
        make_folder(format!("s/{place}"))?;
    }
    // A volume that something of ours lies in takes owner and mode from here: its task's user has to be able to write to it.
    let mut folders: Vec<&String> = with_mode(places, NEW).collect();
    for place in folders.iter().map(|path| format!("s{path}")) {
        if Path::new(&place).exists() {
            fs::set_permissions(place, fs::Permissions::from_mode(0o777))?;
        }
    }
    // Below the image, so that a folder of its own keeps its owner and mode. Whoever works in one of ours may write there.
    fs::create_dir_all(format!("b{}", spec.workdir))?;
    // Nobody may enter one of them, so what is inside another comes first.
    folders.sort_by(|a, b| b.cmp(a));
    for layer in ["b", "v"] {
        for path in with_mode(places, FILE).filter(|path| !is_covered(path, places)) {
            let place = format!("{layer}{path}");
            make_folder(Path::new(&place).parent().unwrap_or(Path::new(layer)))?;
            File::create(place)?;
        }
        for path in &folders {
            make_folder(format!("{layer}{path}"))?;
        }
        for path in &folders {
            fs::set_permissions(format!("{layer}{path}"), fs::Permissions::from_mode(NEW))?;
        }
    }
    let name = format!("{}\n", spec.hostname);
    for (file, text) in [("hostname", &name), ("hosts", hosts), ("resolv.conf", resolver)] {
        let flags = OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = openat(CWD, format!("s/etc/{file}"), flags, Mode::from_raw_mode(0o644))?;
        File::from(file).write_all(text.as_bytes())?;
    }
    Ok(())
}

/// The files hosts(5) and resolv.conf(5). Services are in the first one, too, since most programs read it before they ask; without somebody
/// to ask, some wait for seconds before they believe that a name is none. Who is in the host's network has the host's own.
pub(super) fn names(spec: &TaskSpec) -> (String, String) {
    let name = &spec.hostname;
    if spec.host_network {
        // One that cannot be read has nothing to say.
        let [hosts, resolver] = ["/etc/hosts", "/etc/resolv.conf"].map(|path| {
            let mut text = String::new();
            let read = File::open(path).and_then(|file| file.take(MAX_NAMES_BYTES).read_to_string(&mut text));
            read.map(|_| text).unwrap_or_default()
        });
        return (format!("{hosts}\n127.0.0.1\t{name}\n"), resolver);
    }
    let Some(network) = &spec.network else {
        let hosts = format!("127.0.0.1\tlocalhost {name}\n::1\tlocalhost {name}\n");
        return (hosts, "# this task has a loopback network only\n".to_owned());
    };
    let own = network.address;
    let mut hosts = format!("127.0.0.1\tlocalhost\n::1\tlocalhost\n{own}\t{name}\n");
    for (name, address) in &network.names {
        hosts += &format!("{address}\t{name}\n");
    }
    let resolver = format!("nameserver {}\noptions timeout:1 attempts:2\n", network.names_at);
    (hosts, resolver)
}

/// Makes the places in a mount, which is at `path`, that other mounts go to; each with its mode.
pub(super) fn make_places(mount: BorrowedFd<'_>, path: &str, all: &[Place]) -> io::Result<()> {
    for (place, mode) in all {
        // Of a longer name only, it is beside it.
        let Some(inner) = place.strip_prefix(path).filter(|rest| rest.starts_with('/')) else {
            continue;
        };
        let inner = &inner[1..];
        make_folders_above(mount, inner)?;
        let rights = Mode::from_raw_mode(mode & 0o7777);
        let flags = OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        there_already(match *mode {
            FILE => openat(mount, inner, flags, rights).map(drop),
            _ => mkdirat(mount, inner, rights),
        })?;
    }
    Ok(())
}

fn make_folders_above(below: BorrowedFd<'_>, path: &str) -> io::Result<()> {
    let mut folders = path.match_indices('/').map(|(end, _)| &path[..end]);
    folders.try_for_each(|it| there_already(mkdirat(below, it, Mode::from_raw_mode(0o755))))
}

fn there_already(made: Result<(), Errno>) -> io::Result<()> {
    match made {
        Ok(()) | Err(Errno::EXIST) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The mount of `/dev`, with devices of the host. Nobody but the task has it, so their rights are everybody's.
pub(super) fn new_dev(base: u32, host: &HostPlaces) -> io::Result<OwnedFd> {
    let attributes = match host.devices[..] {
        [] => DATA_ONLY,
        _ => DATA_ONLY & !MOUNT_ATTR_NODEV,
    };
    let dev = tmpfs(base, 1 << 16, "0755", attributes)?;
    for device in &host.devices {
        let path = device.path.trim_start_matches("/dev/");
        make_folders_above(dev.as_fd(), path)?;
        let kind = match device.is_block {
            true => FileType::BlockDevice,
            false => FileType::CharacterDevice,
        };
        let rights = Mode::from_raw_mode(if device.read_only { 0o444 } else { 0o666 });
        mknodat(&dev, path, kind, rights, device.number)?;
    }
    Ok(dev)
}

pub(super) fn fill_dev(dev: BorrowedFd<'_>) -> io::Result<()> {
    for (name, _, _) in DEVICES {
        create_file(dev, name, 0o644)?;
    }
    for (name, target) in DEVICE_LINKS {
        symlinkat(target, dev, name)?;
    }
    for folder in DEVICE_FOLDERS {
        mkdirat(dev, folder, Mode::from_raw_mode(0o755))?;
    }
    Ok(())
}

/// Listens in the topmost layer, and gives a mount of the socket as well: through an overlay the kernel does not find who listens. Every user of
/// the task may connect, and nobody outside of its tree can.
pub(super) fn open_workload_api() -> io::Result<(OwnedFd, OwnedFd)> {
    let place = format!("s{WORKLOAD_API}");
    let listener = listen(Path::new(&place), SocketType::STREAM, 0o666)?;
    Ok((listener, clone_read_only(&place)?))
}

/// The host's harmless devices, each checked to be what its name says.
pub(super) fn open_devices() -> Result<Vec<Placed>, Refusal> {
    let mut devices = Vec::new();
    for (name, major, minor) in DEVICES {
        let path = format!("/dev/{name}");
        let mount = clone_tree(&path).step("open a device")?;
        let facts = fstat(&mount).step("check a device")?;
        let kind = FileType::from_raw_mode(facts.st_mode);
        if kind != FileType::CharacterDevice || facts.st_rdev != libc::makedev(major, minor) {
            return Err(io::Error::other(format!("{path} is not what it should be"))).step("check a device");
        }
        mount_setattr(mount.as_fd(), MOUNT_ATTR_NOSUID | MOUNT_ATTR_NOEXEC, None).step("seal a device")?;
        devices.push(Placed::new(&path, mount, Kind::Ours));
    }
    Ok(devices)
}
