//! Unpacks, verifies and removes layers, in a confined process that can reach nothing else.
//!
//! Archives come from strangers. The process that reads them is in a user namespace mapped to the image
//! range, with the layer's folder as its whole file system, no network, three capabilities over
//! that folder only, and a list of harmless system calls. The same process verifies and
//! removes: files that an image brought are never walked by root.

pub mod extract;
pub mod tree;

use crate::connection::Connection;
use crate::id_range::IMAGE_RANGE;
use crate::message::{DISK_FULL, Refusal, RefusalCode, UnpackLayer, is_full};
use crate::place::open_folder;
use crate::role::next;
use crate::sandbox::confine::become_namespace_root;
use crate::sandbox::mounts::{attach, change_root, clone_tree};
use crate::sandbox::namespaces::{TASK_NAMESPACES, map_ids};
use crate::sandbox::options::set_limit;
use crate::sandbox::seccomp::Filters;
use crate::sandbox::{Step, capabilities, child, sys};
use bulkhead_layer::{Hash, Layer, LayerError, Limits};
use rustix::fs::{CWD, Mode};
use rustix::io::Errno;
use rustix::process::{Resource, Signal};
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The system calls of this process once it works.
pub const SYSTEM_CALLS: &str = "brk clock_gettime close exit exit_group fchmod fchmodat fchown fchownat fcntl
    fstat futex getdents64 getrandom linkat lseek madvise mkdirat mknodat mmap mprotect mremap munmap newfstatat
    openat openat2 prctl read readlinkat renameat renameat2 restart_syscall rt_sigaction rt_sigprocmask rt_sigreturn sendmsg
    sigaltstack statx symlinkat tgkill unlinkat utimensat write";

/// Seconds of processor time for one layer.
const MAX_SECONDS: u64 = 300;
/// Address space: the largest zstd window, buffers and names.
const MAX_MEMORY_BYTES: u64 = 1 << 30;

/// What to do with a layer's folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Job {
    /// Fill it from an archive.
    Unpack(UnpackLayer),
    /// Compute its digest.
    Verify,
    /// Empty it.
    Remove,
}

/// What came of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// The tree digest; empty after a removal.
    pub tree_digest: String,
    /// Entries written.
    pub entries: u64,
    /// Bytes of files written.
    pub bytes: u64,
    /// Whether there are whiteouts.
    pub masks: bool,
}

/// The answer to a job.
pub type Outcome = Result<Totals, Refusal>;

/// Runs one job that comes over `channel` with the layer's folder, the filters and, to unpack, the blob.
pub(crate) fn run(channel: Connection) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    match channel.wait::<Job>()? {
        Some((job, descriptors)) => {
            isolate(&channel, &job, descriptors).or_else(|refusal| channel.send(&Outcome::Err(refusal), &[]))
        }
        None => Ok(()),
    }
}

/// Starts the process that works, gives it its ids, and waits for it.
fn isolate(channel: &Connection, job: &Job, descriptors: Vec<OwnedFd>) -> Result<(), Refusal> {
    let mut descriptors = descriptors.into_iter();
    let folder = next(&mut descriptors)?;
    let filters = Filters::read(next(&mut descriptors)?)?;
    let blob = descriptors.next().map(File::from);
    rustix::process::fchdir(&folder).step("enter the layer's folder")?;
    let map_ids = |process: &_| map_ids(process, IMAGE_RANGE);
    let (process, ()) = child::start(TASK_NAMESPACES, None, map_ids, |report| {
        let limits = Limits::default();
        confine(&filters, Some(&limits))?;
        sys::close(report);
        let outcome = work(job, blob, &limits);
        let _ = channel.send(&outcome, &[]); // without a launcher nobody wants to know
        sys::exit_now(0)
    })?;
    process.reap().map(drop).step("wait for its end")
}

/// The current folder becomes everything there is; then privileges go. Somebody's own data has no limits.
pub(crate) fn confine(filters: &Filters, limits: Option<&Limits>) -> Result<(), Refusal> {
    become_namespace_root()?;
    let folder = clone_tree(".").step("enter the folder")?;
    attach(&folder, ".").step("enter the folder")?;
    change_root(&folder).step("leave the host's tree")?;
    drop(folder);
    rustix::process::umask(Mode::empty());
    let limit = |resource, most| set_limit(resource, most, most).step("set resource limits");
    if let Some(limits) = limits {
        limit(Resource::Fsize, limits.bytes)?;
        limit(Resource::Cpu, MAX_SECONDS)?;
        limit(Resource::As, MAX_MEMORY_BYTES)?;
    }
    limit(Resource::Core, 0)?;
    // To give files their owners and modes, and to read what only an owner may: of this folder, nothing else.
    let keep = CapabilitySet::CHOWN | CapabilitySet::FOWNER | CapabilitySet::DAC_OVERRIDE;
    capabilities::keep(keep).step("give up privileges")?;
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).step("tie it to its parent")?;
    filters.load().step("filter system calls")
}

fn work(job: &Job, blob: Option<File>, limits: &Limits) -> Outcome {
    let open = |name| open_folder(CWD, name);
    if *job == Job::Remove {
        for name in ["root", "mask"] {
            match open(name) {
                Err(Errno::NOENT) => {} // a volume has no mask
                folder => tree::empty(folder.step("open the folder")?.as_fd()).step("remove it")?,
            }
        }
        return Ok(Totals::default());
    }
    let root = open("root").step("open the layer")?;
    let mask = open("mask").step("open the layer")?;
    let mut totals = Totals::default();
    if let Job::Unpack(wanted) = job {
        let blob = blob.ok_or_else(|| Refusal::invalid("no blob came with the request"))?;
        let unpacked = unpack(blob, wanted, [root.as_fd(), mask.as_fd()], limits);
        if unpacked.is_err() {
            // Here rather than by root: only ids of the image range ever touch what an image brought.
            for folder in [&root, &mask] {
                tree::empty(folder.as_fd()).step("remove the layer")?;
            }
        }
        totals = unpacked?;
    }
    let digest = tree::digest(&[root.as_fd(), mask.as_fd()], limits.depth);
    totals.tree_digest = digest.step("compute the tree digest")?;
    Ok(totals)
}

fn unpack(blob: File, wanted: &UnpackLayer, [root, mask]: [BorrowedFd<'_>; 2], limits: &Limits) -> Outcome {
    let diff_id = &wanted.diff_id;
    let refused = |error: LayerError| match &error {
        LayerError::Read(error) if is_full(error) => Refusal::new(RefusalCode::NoSpace, DISK_FULL),
        _ => Refusal::new(RefusalCode::HostileLayer, error.to_string()),
    };
    let layer = Layer::open(blob, wanted.compression, Hash::Sha256, limits).map_err(refused)?;
    let summary = extract::extract(layer, root, mask).map_err(refused)?;
    let found = summary.digest.unwrap_or_default();
    if found != diff_id.hex() {
        let message = format!("the layer is sha256:{found}, not the {diff_id} that the image names");
        return Err(Refusal::new(RefusalCode::DigestMismatch, message));
    }
    Ok(Totals {
        tree_digest: String::new(), // computed of what is on disk
        entries: summary.entries,
        bytes: summary.bytes,
        masks: !summary.masked.is_empty(),
    })
}
