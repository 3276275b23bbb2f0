//! The folders, files and devices of the host that a task is given.
//!
//! The owner of an offered folder has the same id inside the task as on the host, and may write there. No other id of the host is mapped, so
//! the task has a stranger's rights to files of other users, root above all.

use super::*;
use crate::sandbox::namespaces::{NOBODY, host_mapping};

/// Devices that one folder can have, and folders in each other.
const DEVICES: (usize, usize) = (256, 4);

/// All of it, for one task.
#[derive(Debug, Default)]
pub(crate) struct HostPlaces {
    /// Attached nowhere yet, and apart from the host's own mounts: what is mounted in one of them is not seen in the other.
    pub(super) mounts: Vec<Placed>,
    pub(super) devices: Vec<Device>,
}

/// A device of the host as a task has it.
#[derive(Debug, PartialEq)]
pub(super) struct Device {
    /// Its place there, in `/dev`.
    pub(super) path: String,
    /// Its numbers, as one.
    pub(super) number: u64,
    pub(super) is_block: bool,
    pub(super) read_only: bool,
}

impl HostPlaces {
    /// Opens what the host offers and the task wants, whose ids begin at `base`.
    pub(crate) fn open(offers: &[Offer], spec: &TaskSpec, base: u32) -> Result<HostPlaces, Refusal> {
        let mut host = HostPlaces::default();
        for wanted in &spec.host_folders {
            match wanted.is_device() {
                true => host.devices.extend(find_devices(offers, wanted)?),
                false => host.mounts.push(open(offers, wanted, base)?),
            }
        }
        Ok(host)
    }
}

fn refusal(wanted: &HostFolder, why: &str) -> Refusal {
    Refusal::invalid(format!("{} of the host: {why}", wanted.source))
}

/// The offer that holds. Of those that lie in each other the inner one counts; who offers `/` does not mean the devices.
fn offered<'a>(offers: &'a [Offer], wanted: &HostFolder) -> Result<&'a Offer, Refusal> {
    let around = offers.iter().filter(|it| {
        Path::new(&wanted.source).starts_with(&it.path)
            && (it.path.starts_with("/dev/") || !wanted.is_device())
    });
    match around.max_by_key(|it| it.path.len()) {
        None => Err(refusal(wanted, "the host does not offer it")),
        Some(offer) if offer.read_only && !wanted.read_only => {
            Err(refusal(wanted, "the host offers it to be read only"))
        }
        Some(offer) => Ok(offer),
    }
}

/// The devices that a task is to have: one, or all of a folder. Everything in `/dev` is root's, so its links lead where they should; what programs can
/// write there is no place for devices.
fn find_devices(offers: &[Offer], wanted: &HostFolder) -> Result<Vec<Device>, Refusal> {
    offered(offers, wanted)?;
    if Path::new(&wanted.source).starts_with("/dev/shm") {
        return Err(refusal(wanted, "every program can write there"));
    }
    let (source, path) = (Path::new(&wanted.source), Path::new(&wanted.path));
    let mut found = Vec::new();
    let collected = collect(source, path, 0, wanted.read_only, &mut found);
    collected.map_err(|error| refusal(wanted, &error.to_string()))?;
    match found.len() {
        0 => Err(refusal(wanted, "there is no device")),
        few if few <= DEVICES.0 => Ok(found),
        _ => Err(refusal(wanted, "it has too many devices: ask for some of them")),
    }
}

fn collect(at: &Path, to: &Path, depth: usize, read_only: bool, found: &mut Vec<Device>) -> io::Result<()> {
    // Where a link leads that was asked for itself; those in a folder are other names of what is there.
    let facts = match depth {
        0 => fs::metadata(at)?,
        _ => fs::symlink_metadata(at)?,
    };
    let kind = facts.file_type();
    if kind.is_char_device() || kind.is_block_device() {
        found.push(Device {
            path: to.to_string_lossy().into_owned(),
            number: facts.rdev(),
            is_block: kind.is_block_device(),
            read_only,
        });
    } else if kind.is_dir() && depth < DEVICES.1 && found.len() <= DEVICES.0 {
        for entry in fs::read_dir(at)? {
            let name = entry?.file_name();
            collect(&at.join(&name), &to.join(&name), depth + 1, read_only, found)?;
        }
    }
    Ok(())
}

/// A folder or file with the ids that it has in the task.
fn open(offers: &[Offer], wanted: &HostFolder, base: u32) -> Result<Placed, Refusal> {
    let (opened, owner, mode) = find(offers, wanted)?;
    let mut access = NO_GAIN;
    if wanted.read_only {
        access |= MOUNT_ATTR_RDONLY;
    } else if !owner.iter().all(|id| (1..NOBODY).contains(id)) {
        let [user, group] = owner;
        let why = format!(
            "it belongs to user {user} and group {group}, and tasks cannot write as id 0 or an id above 65533: change its owner with chown USER:GROUP, or mount it read-only"
        );
        return Err(refusal(wanted, &why));
    }
    // Without what is mounted below it, which was not offered.
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let mount = open_tree(&opened, "", flags).step("open a folder of the host")?;
    let mapping = host_mapping(owner, base)?;
    mount_setattr(mount.as_fd(), access, Some(mapping.as_fd())).step_as(
        RefusalCode::Unsupported,
        "map the ids of a folder of the host, which its file system may not support",
    )?;
    Ok(Placed::new(&wanted.path, mount, Kind::Host(mode)))
}

/// The folder or file, the owners of its offer, and the mode of its place in the task.
fn find(offers: &[Offer], wanted: &HostFolder) -> Result<(OwnedFd, [u32; 2], u32), Refusal> {
    let offer = offered(offers, wanted)?;
    let failed = |error: io::Error| refusal(wanted, &error.to_string());
    let (opened, owner) = below(offer, &wanted.source).map_err(|error| match error {
        Errno::NOENT => refusal(wanted, "it is not there"),
        Errno::LOOP => refusal(wanted, "a link is on the way to it, which could lead anywhere"),
        Errno::XDEV => {
            let why = "another file system is mounted along its path: that one has to be offered by itself";
            refusal(wanted, why)
        }
        error => failed(error.into()),
    })?;
    let facts = fstat(&opened).map_err(|error| failed(error.into()))?;
    let mode = match FileType::from_raw_mode(facts.st_mode) {
        FileType::Directory => NEW,
        FileType::RegularFile => FILE,
        _ => return Err(refusal(wanted, "it is neither a folder nor a plain file")),
    };
    if !wanted.read_only {
        let real = fs::canonicalize(&wanted.source).map_err(failed)?;
        let mounts = fs::read_to_string("/proc/self/mountinfo").map_err(failed)?;
        if has_mounts(&real, &mounts) {
            let why = "a file system is mounted below it, and whoever may write there could unmount it";
            return Err(refusal(wanted, why));
        }
    }
    Ok((opened, owner, mode))
}

/// Tasks may have written what is below an offer: no link there is followed. With the owner of the offer itself.
fn below(offer: &Offer, source: &str) -> Result<(OwnedFd, [u32; 2]), Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = openat(CWD, &*offer.path, flags, Mode::empty())?;
    let facts = fstat(&root)?;
    let owner = [facts.st_uid, facts.st_gid];
    match Path::new(source).strip_prefix(&offer.path) {
        Ok(rest) if !rest.as_os_str().is_empty() => {
            let no_links = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
            let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV | no_links;
            Ok((openat2(&root, rest, flags, Mode::empty(), resolve)?, owner))
        }
        _ => Ok((root, owner)),
    }
}

/// Whether a file system is mounted below a folder, by what `/proc/self/mountinfo` says. Who may remove the folder that it is mounted at takes it away
/// from everybody (rmdir(2) in another mount namespace).
fn has_mounts(folder: &Path, mountinfo: &str) -> bool {
    let shown = folder
        .to_string_lossy()
        .replace('\\', "\\134")
        .replace(' ', "\\040");
    let mut places = mountinfo.lines().filter_map(|line| line.split(' ').nth(4));
    places.any(|place| place != shown && Path::new(place).starts_with(&shown))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(path: &str, read_only: bool) -> Offer {
        Offer {
            path: path.to_owned(),
            read_only,
        }
    }

    #[test]
    fn what_is_mounted_below_a_folder_is_found() {
        let mounts = "30 1 8:1 / /srv rw - ext4 /dev/a rw\n31 30 8:2 / /srv/a\\040b/c rw - ext4 /dev/b rw\n";
        let below = ["/srv", "/srv/a b", "/srv/a b/c", "/srv/a"].map(|it| has_mounts(Path::new(it), mounts));
        assert_eq!(below, [true, true, false, false]);
    }

    #[test]
    fn devices_are_those_that_are_offered_by_name() {
        let found = |offers: &[Offer], source: &str, read_only| {
            let wanted = HostFolder {
                source: source.to_owned(),
                path: "/dev/x".to_owned(),
                read_only,
            };
            find_devices(offers, &wanted).map_err(|it| it.message)
        };
        let full = [offer("/dev/full", true)];
        let device = Device {
            path: "/dev/x".to_owned(),
            number: libc::makedev(1, 7),
            is_block: false,
            read_only: true,
        };
        assert_eq!(found(&full, "/dev/full", true), Ok(vec![device]));
        for (offers, source, read_only, part) in [
            (&full[..], "/dev/full", false, "to be read only"),
            (&full, "/dev/null", true, "does not offer"),
            (&[offer("/", false)], "/dev/full", true, "does not offer"),
            (&[offer("/dev/shm", false)], "/dev/shm", true, "every program"),
            (&[offer("/dev/none", false)], "/dev/none", true, "No such file"),
        ] {
            let why = found(offers, source, read_only).expect_err(part);
            assert!(why.contains(part), "{why}");
        }
    }

    #[test]
    fn only_what_is_offered_is_opened_and_no_link_leads_out() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().canonicalize().expect("it is there");
        let at = |name: &str| format!("{}/{name}", root.display());
        for name in ["open/inner", "fixed/inner", "closed"] {
            std::fs::create_dir_all(at(name)).expect("made");
        }
        std::os::unix::fs::symlink(at("closed"), at("open/link")).expect("a link");
        let offers = [offer(&at("open"), false), offer(&at("fixed"), true)];
        let why = |source: &str, read_only| {
            let wanted = HostFolder {
                source: source.to_owned(),
                path: "/x".to_owned(),
                read_only,
            };
            find(&offers, &wanted).err().map(|it| it.message)
        };
        for (source, read_only, part) in [
            (at("closed"), true, "does not offer it"),
            (at("open2"), true, "does not offer it"),
            (at("fixed/inner"), false, "to be read only"),
            (at("open/none"), true, "not there"),
            (at("open/link"), true, "a link is on the way"),
            ("/etc".to_owned(), true, "does not offer it"),
        ] {
            let refused = why(&source, read_only).expect(part);
            assert!(refused.contains(part), "{refused}");
        }
        if rustix::process::geteuid().is_root() {
            assert_eq!(
                [why(&at("open/inner"), false), why(&at("fixed"), true)],
                [None, None]
            );
        }
    }
}
