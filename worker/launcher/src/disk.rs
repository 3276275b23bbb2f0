//! File systems in files, for volumes that have a size and for writable layers before Linux 6.6.
//!
//! Such a volume is an ext4 file system in a file of that size, whose room is reserved when it is made. So the node's own file system needs no
//! quotas. The kernel shows the file as a loop device (loop(4)) for as long as it is mounted anywhere.
//!
//! Tasks write into one folder of it, which the kernel encrypts with the volume's key (fscrypt: Documentation/filesystems/fscrypt.rst). The
//! managers send the key with each use, and the kernel forgets it with the last unmount.

use crate::clock;
use crate::id_range::IMAGE_RANGE;
use crate::place::{create_file, give, open_folder};
use crate::sandbox::mounts::{NEW, NO_GAIN, new_mount};
use crate::sandbox::sys;
use rustix::fs::{CWD, FallocateFlags, Mode, OFlags, fallocate, fchmod, mkdirat, openat};
use rustix::mount::{FsOpenFlags, fsopen};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use zeroize::Zeroizing;

/// Makes file systems; of the package e2fsprogs, which distributions install with themselves.
const MAKER: &str = "mke2fs";
const PROGRAMS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/bin"];
/// The folder that is encrypted.
pub(crate) const CONTENT: &str = "content";
/// Bytes of a key: what AES-256 in XTS mode takes.
pub(crate) const KEY_BYTES: usize = 64;
/// A disk that was given up a moment ago may still be on its way out.
const TRIES: u32 = 50;
/// The largest temporary file system. The time to create one grows with its size.
const MAX_TEMPORARY_BYTES: u64 = 64 << 30;
/// A temporary file system has at most as many inodes as a task's tmpfs.
const MAX_TEMPORARY_INODES: u64 = 65_536;
/// A small temporary file system has one inode for each block.
const BYTES_PER_INODE: u64 = 4_096;

/// A volume's own file system, and the key that opens it. It cannot be printed.
pub(crate) struct Disk {
    /// The folder that it goes over.
    pub(crate) folder: String,
    /// What is mounted there.
    pub(crate) mount: OwnedFd,
    /// The key of its content.
    key: Zeroizing<[u8; KEY_BYTES]>,
}

impl Disk {
    /// A file system for this folder, whose key is the next that comes from `keys`.
    pub(crate) fn new(folder: String, mount: OwnedFd, mut keys: impl Read) -> io::Result<Disk> {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        keys.read_exact(&mut *key)?;
        Ok(Disk { folder, mount, key })
    }

    /// Opens the content for everyone who has a mount of it.
    pub(crate) fn unlock(&self) -> io::Result<()> {
        let root = open_folder(&self.mount, ".")?;
        let key = sys::add_key(root.as_fd(), &self.key)?;
        sys::encrypt(open_folder(&root, CONTENT)?.as_fd(), key).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => io::Error::other("it was made with another key"),
            _ => error,
        })
    }
}

/// Whether this machine has what it takes.
pub(crate) fn supported() -> bool {
    // Where nothing else is of this kind, the kernel loads it now.
    let known = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC).is_ok();
    known
        && Path::new("/sys/fs/ext4/features/encryption").exists()
        && Path::new("/dev/loop-control").exists()
        && maker().is_some()
}

fn maker() -> Option<PathBuf> {
    let places = PROGRAMS.iter().map(|folder| Path::new(folder).join(MAKER));
    places.into_iter().find(|it| it.exists())
}

/// Makes a new file system of so many bytes, which the image range owns.
pub(crate) fn make(file: &Path, bytes: u64) -> io::Result<()> {
    let mut command = mke2fs_command()?;
    let disk = create_file(CWD, file, 0o600)?;
    // A file that could not grow later would look like a broken disk to what is on it.
    fallocate(&disk, FallocateFlags::empty(), 0, bytes)?;
    command.args(["-O", "encrypt"]);
    // `nodiscard`: or it gives the room back that was just taken.
    command.args(["-E", "nodiscard,lazy_itable_init=1"]).arg(file);
    run_mke2fs(command.stdin(Stdio::null()))?;
    let root = open_folder(mount(file)?, ".")?;
    mkdirat(&root, CONTENT, Mode::RWXU)?;
    let content = open_folder(&root, CONTENT)?;
    give(&content, "", IMAGE_RANGE.base(), IMAGE_RANGE.base())?;
    fchmod(&content, Mode::from_raw_mode(NEW))?;
    Ok(rustix::fs::syncfs(&root)?)
}

/// Creates and mounts a file system in a sparse, unlinked file in the current directory. The user `owner` owns its root.
///
/// The kernel frees the file and the loop device at the last unmount, so nothing remains after a crash.
pub(crate) fn mount_temporary(size_bytes: u64, owner: u32) -> io::Result<OwnedFd> {
    let size_bytes = size_bytes.min(MAX_TEMPORARY_BYTES);
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(openat(CWD, ".", flags, Mode::RUSR | Mode::WUSR)?);
    file.set_len(size_bytes)?;
    let inodes = (size_bytes / BYTES_PER_INODE).min(MAX_TEMPORARY_INODES);
    let mut command = mke2fs_command()?;
    // The file system is never mounted a second time, so it needs no journal and no backup superblocks.
    command.args(["-O", "^has_journal,^resize_inode,sparse_super2", "-b", "4096"]);
    command.args(["-N", &inodes.to_string(), "-E"]);
    command.arg(format!(
        "nodiscard,lazy_itable_init=1,num_backup_sb=0,root_owner={owner}:{owner}"
    ));
    run_mke2fs(command.arg("/proc/self/fd/0").stdin(file.try_clone()?))?;
    // Another process can take the free loop device first.
    retry(|| {
        let number = sys::free_disk(open("/dev/loop-control")?.as_fd())?;
        let device = format!("/dev/loop{number}");
        let disk = open(&device)?;
        sys::show_as_disk(disk.as_fd(), file.as_fd())?;
        let options = [
            ("source", device.as_str()),
            ("nobarrier", ""),
            ("noinit_itable", ""),
        ];
        new_mount("ext4", &options, NO_GAIN)
    })
}

fn mke2fs_command() -> io::Result<Command> {
    let missing = || io::Error::other(format!("this node has no {MAKER}: install e2fsprogs"));
    let mut command = Command::new(maker().ok_or_else(missing)?);
    command.env_clear().args(["-q", "-F", "-t", "ext4", "-m", "0"]);
    Ok(command)
}

fn run_mke2fs(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{MAKER}: {}", message.trim())));
    }
    Ok(())
}

/// Mounts the file system in a file, for who puts the mount somewhere. All mounts of one file share what is on it.
pub(crate) fn mount(file: &Path) -> io::Result<OwnedFd> {
    let file = file.canonicalize()?;
    retry(|| mount_now(&file))
}

fn retry(mount: impl Fn() -> io::Result<OwnedFd>) -> io::Result<OwnedFd> {
    for _ in 0..TRIES {
        match mount() {
            Err(_) => clock::pause(), // the kernel says nothing when a disk is gone
            mounted => return mounted,
        }
    }
    mount()
}

fn mount_now(file: &Path) -> io::Result<OwnedFd> {
    let known = shown(file)?;
    let number = match known {
        Some(number) => number,
        None => sys::free_disk(open("/dev/loop-control")?.as_fd())?,
    };
    let device = format!("/dev/loop{number}");
    let disk = open(&device)?; // held until the mount keeps it
    if known.is_none() {
        sys::show_as_disk(disk.as_fd(), open(file)?.as_fd())?;
    }
    new_mount("ext4", &[("source", &device)], NO_GAIN)
}

fn open(path: impl AsRef<Path>) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// The disk that shows this file already: two for one file would each write as if there were no other.
fn shown(file: &Path) -> io::Result<Option<u32>> {
    for entry in fs::read_dir("/sys/block")? {
        let entry = entry?;
        let name = entry.file_name();
        let number = name.to_str().and_then(|it| it.strip_prefix("loop")?.parse().ok());
        let shows = fs::read_to_string(entry.path().join("loop/backing_file"));
        if shows.is_ok_and(|it| Path::new(it.trim_end_matches('\n')) == file) {
            return Ok(number);
        }
    }
    Ok(None)
}
