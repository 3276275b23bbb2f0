//! Unpacks, verifies and removes layers, in a confined process that can reach nothing else.
//!
//! Archives are untrusted. The process that reads them runs in a user namespace mapped to the image id range.
//! It has the layer's directory as its whole file system, no network, three capabilities over that directory
//! only, and an allowlist of harmless system calls. Verification and removal are confined in the same way, so
//! root never walks files from an image.

pub mod extract;

use crate::descriptors::next_descriptor;
use crate::error::LauncherErrorContext;
use crate::id_range::IMAGE_RANGE;
use crate::safe_fs::{open_directory, tree};
use crate::sandbox::confine::become_namespace_root;
use crate::sandbox::mounts::{attach, change_root, clone_tree};
use crate::sandbox::namespaces::{TASK_NAMESPACES, map_ids};
use crate::sandbox::options::set_limit;
use crate::sandbox::seccomp::SeccompFilters;
use crate::sandbox::{capabilities, child, sys};
use crate::storage::volumes::LEDGER_DIR;
use crate::supervisor::maximize_oom_score;
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{
    DISK_FULL, ExitCause, LauncherError, LauncherErrorCode, UnpackLayerRequest, is_disk_full,
};
use bulkhead_layer::{DigestComputationMode, LayerError, LayerLimits, LayerReader};
use rustix::fs::{CWD, Mode};
use rustix::io::Errno;
use rustix::process::{Resource, Signal};
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The system calls that the unpacker may make once it is confined.
pub const SYSTEM_CALLS: &str = "brk clock_gettime close exit exit_group fchmod fchmodat fchown fchownat fcntl
    fstat fstatfs futex getdents64 getrandom linkat lseek madvise mkdirat mknodat mmap mprotect mremap munmap newfstatat
    openat openat2 prctl read readlinkat renameat renameat2 restart_syscall rt_sigaction rt_sigprocmask rt_sigreturn sendmsg
    sigaltstack statx symlinkat tgkill unlinkat utimensat write";

/// The CPU time limit for one layer, in seconds.
const MAX_CPU_SECONDS: u64 = 300;
/// The address space limit of the process that unpacks layers. It leaves room for the largest zstd window,
/// I/O buffers and file names. The launcher sets a lower limit on the heap, which depends on the host's memory.
const MAX_MEMORY_BYTES: u64 = 1 << 30;
/// Maximum number of files and directories in a volume that is measured. Visiting them takes a few seconds.
const MAX_MEASURED_ENTRIES: u64 = 1_000_000;

/// An operation on a layer's directory, performed by a confined helper process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageLayerJob {
    /// Extracts an archive into the directory.
    Unpack(UnpackLayerRequest),
    /// Computes the directory's tree digest.
    Verify,
    /// Empties the directory.
    Remove,
    /// Computes the disk space of a volume's files.
    Measure,
    /// Creates an anonymous volume as a snapshot of another volume. The snapshotter does that.
    Snapshot,
    /// Creates a volume with its own file system. The formatter does that.
    Format {
        /// The size of the volume.
        bytes: u64,
    },
    /// Grows a volume's own file system while it is mounted. The formatter does that.
    Grow {
        /// The new size of the volume.
        bytes: u64,
    },
    /// Prepares a larger copy of a volume's own file system, which nothing may use meanwhile. The formatter does that.
    GrowCopy {
        /// The new size of the volume.
        bytes: u64,
    },
    /// Writes some of the preallocated blocks of a volume with a size. The formatter does that.
    Zero,
    /// Allocates the free space of a volume's own file system to a file. The formatter does that.
    Fill {
        /// The size of the volume.
        bytes: u64,
    },
}

impl ImageLayerJob {
    /// Returns whether the formatter runs this job, rather than the unpacker.
    pub(crate) fn needs_formatter(&self) -> bool {
        matches!(
            self,
            ImageLayerJob::Format { .. }
                | ImageLayerJob::Fill { .. }
                | ImageLayerJob::Grow { .. }
                | ImageLayerJob::GrowCopy { .. }
                | ImageLayerJob::Zero
        )
    }
}

/// The result of successfully unpacking, verifying or removing a layer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageLayerJobResult {
    /// The digest of the unpacked directory tree. It is empty after a removal.
    pub tree_digest: String,
    /// The number of entries that were written or measured.
    pub entries: u64,
    /// The total size of the files that were written or measured.
    pub bytes: u64,
    /// Whether the layer has whiteouts.
    pub masks: bool,
}

/// The result of unpacking, verifying or removing a layer: a summary or an error.
pub type JobResult = Result<ImageLayerJobResult, LauncherError>;

/// Receives one job and the bytes that it may allocate, and runs it. The attached descriptors are the layer's directory, the
/// seccomp filters and, for unpacking, the blob.
pub(crate) fn run(channel: SeqpacketConnection) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    rustix::process::setsid()?; // the launcher pauses the process group
    match channel.wait::<(ImageLayerJob, u64)>()? {
        Some(((job, memory_bytes), descriptors)) => run_isolated(&channel, &job, memory_bytes, descriptors)
            .or_else(|error| channel.send(&JobResult::Err(error), &[])),
        None => Ok(()),
    }
}

/// Runs a layer or volume job in a sandboxed child process. Forks the child, sets its uid and gid maps, and
/// waits for it to exit.
fn run_isolated(
    channel: &SeqpacketConnection,
    job: &ImageLayerJob,
    memory_bytes: u64,
    descriptors: Vec<OwnedFd>,
) -> Result<(), LauncherError> {
    let mut descriptors = descriptors.into_iter();
    let directory = next_descriptor(&mut descriptors)?;
    let filters = SeccompFilters::read(next_descriptor(&mut descriptors)?)?;
    let blob = descriptors.next().map(File::from);
    rustix::process::fchdir(&directory).step("enter the layer's directory")?;
    maximize_oom_score();
    set_limit(Resource::Data, memory_bytes, memory_bytes).step("set resource limits")?;
    let is_unpacking = matches!(job, ImageLayerJob::Unpack(_));
    let cause = run_confined(&filters, |limits| {
        let outcome = run_job(job, blob, limits);
        if outcome.is_err() && is_unpacking {
            remove_unfinished(limits);
        }
        let _ = channel.send(&outcome, &[]); // fails only if the launcher has exited
    })?;
    // The child has exceeded a limit. The launcher learns that when this process closes the channel.
    if cause != ExitCause::Code(0) && is_unpacking {
        run_confined(&filters, remove_unfinished)?;
    }
    Ok(())
}

/// Runs `work` in a child process that is confined to the current directory, and waits for it to exit.
fn run_confined(
    filters: &SeccompFilters,
    work: impl FnOnce(&LayerLimits),
) -> Result<ExitCause, LauncherError> {
    let map_ids = |process: &_| map_ids(process, IMAGE_RANGE);
    let (process, ()) = child::start(TASK_NAMESPACES, None, map_ids, |report| {
        let limits = LayerLimits::default();
        confine(filters, Some(&limits))?;
        sys::close(report);
        work(&limits);
        sys::exit_now(0)
    })?;
    process.reap().step("wait for the unpacker to exit")
}

/// Empties a layer that could not be unpacked. Otherwise its files would stay until a removal job has run.
fn remove_unfinished(limits: &LayerLimits) {
    let _ = run_job(&ImageLayerJob::Remove, None, limits); // the launcher queues a job for the rest
}

/// Makes the current directory the root of the file system, then drops privileges. `limits` is `None` when
/// the process works on user data, such as a volume, and then size and CPU are not limited, and the caller limits memory.
pub(crate) fn confine(filters: &SeccompFilters, limits: Option<&LayerLimits>) -> Result<(), LauncherError> {
    become_namespace_root()?;
    let directory = clone_tree(".").step("enter the layer or volume directory")?;
    attach(&directory, ".").step("enter the layer or volume directory")?;
    change_root(&directory).step("pivot out of the host's root file system")?;
    drop(directory);
    rustix::process::umask(Mode::empty());
    let limit = |resource, max| set_limit(resource, max, max).step("set resource limits");
    if let Some(limits) = limits {
        limit(Resource::Fsize, limits.bytes)?;
        limit(Resource::Cpu, MAX_CPU_SECONDS)?;
        limit(Resource::As, MAX_MEMORY_BYTES)?;
    }
    limit(Resource::Core, 0)?;
    // These are needed to set owners and modes and to read owner-only files. They apply only inside this
    // directory.
    let mut keep = CapabilitySet::CHOWN | CapabilitySet::FOWNER | CapabilitySet::DAC_OVERRIDE;
    // Without this, `chmod` silently drops the setgid bit of a volume's file that belongs to another group.
    keep.set(CapabilitySet::FSETID, limits.is_none());
    capabilities::drop_all_except(keep).step("drop privileges")?;
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))
        .step("set the parent-death signal")?;
    filters.load().step("load the seccomp filters")
}

fn run_job(job: &ImageLayerJob, blob: Option<File>, limits: &LayerLimits) -> JobResult {
    let open = |name| open_directory(CWD, name);
    if *job == ImageLayerJob::Remove {
        for name in ["root", "mask", LEDGER_DIR] {
            match open(name) {
                Err(Errno::NOENT) => {} // a volume has no mask, and a layer has no ledger
                directory => {
                    tree::remove_contents(directory.step("open the layer or volume directory")?.as_fd())
                        .step("empty the layer or volume directory")?
                }
            }
        }
        return Ok(ImageLayerJobResult::default());
    }
    let root = open("root").step("open the layer or volume directory")?;
    if *job == ImageLayerJob::Measure {
        let mut totals = ImageLayerJobResult::default();
        for directory in [root].into_iter().chain(open(LEDGER_DIR).ok()) {
            let used = tree::disk_usage(directory.as_fd(), MAX_MEASURED_ENTRIES);
            let used = used.step_as(LauncherErrorCode::Unsupported, "measure the volume")?;
            totals.entries += used.inodes;
            totals.bytes = totals.bytes.saturating_add(used.bytes);
        }
        return Ok(totals);
    }
    let mask = open("mask").step("open the layer")?;
    let mut totals = ImageLayerJobResult::default();
    if let ImageLayerJob::Unpack(request) = job {
        let blob =
            blob.ok_or_else(|| LauncherError::invalid("the unpack request has no layer blob attached"))?;
        totals = unpack(blob, request, [root.as_fd(), mask.as_fd()], limits)?;
    }
    let digest = tree::digest(&[root.as_fd(), mask.as_fd()], limits.depth);
    totals.tree_digest = digest.step("compute the digest of the unpacked layer")?;
    Ok(totals)
}

fn unpack(
    blob: File,
    request: &UnpackLayerRequest,
    [root, mask]: [BorrowedFd<'_>; 2],
    limits: &LayerLimits,
) -> JobResult {
    let diff_id = request.archive_digest.as_ref().unwrap_or(&request.diff_id);
    let convert_error = |error: LayerError| match &error {
        LayerError::Read(error) if is_disk_full(error) => {
            LauncherError::new(LauncherErrorCode::NoSpace, DISK_FULL)
        }
        _ => LauncherError::new(LauncherErrorCode::HostileLayer, error.to_string()),
    };
    let layer = LayerReader::open(blob, request.compression, DigestComputationMode::Sha256, limits)
        .map_err(convert_error)?;
    let limiting_size = request.limits_expansion.then_some(request.size);
    let summary = extract::extract(layer, root, mask, limiting_size).map_err(convert_error)?;
    let found = summary.digest.unwrap_or_default();
    if found != diff_id.hex() {
        let message = format!("the layer's digest is sha256:{found}, but the image expects {diff_id}");
        return Err(LauncherError::new(LauncherErrorCode::DigestMismatch, message));
    }
    Ok(ImageLayerJobResult {
        tree_digest: String::new(), // computed later from the files on disk
        entries: summary.entries,
        bytes: summary.bytes,
        masks: !summary.masked.is_empty(),
    })
}
