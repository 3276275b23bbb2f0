//! The *formatter*, a helper process that creates or fills the file system of a volume with a size. Both take a time that grows
//! with the size, and would block the launcher's only thread. It touches no file that a task has written.

use super::volumes::VolumeStore;
use crate::descriptors::next_descriptor;
use crate::error::LauncherErrorContext;
use crate::unpack::{ImageLayerJob, ImageLayerJobResult, JobResult};
use bulkhead_launcher_protocol::connection::SeqpacketConnection;
use bulkhead_launcher_protocol::message::{LauncherError, LauncherErrorCode};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use rustix::process::Signal;
use std::io;
use std::os::fd::OwnedFd;

/// Receives and runs one job on a volume of a store. To fill the volume, the file that takes its space is attached.
pub(crate) fn run(channel: SeqpacketConnection) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    rustix::process::setsid()?; // the launcher pauses the process group
    let Some(((job, store, name), descriptors)) = channel.wait::<(ImageLayerJob, VolumeStore, String)>()?
    else {
        return Ok(());
    };
    let done = match job {
        ImageLayerJob::Format { bytes } => store.create(&name, bytes).step("create the volume"),
        ImageLayerJob::Fill { bytes } => fill(descriptors, bytes),
        _ => Err(LauncherError::invalid(
            "the formatter only creates and fills volumes",
        )),
    };
    let outcome: JobResult = done.map(|()| ImageLayerJobResult::default());
    channel.send(&outcome, &[])
}

fn fill(descriptors: Vec<OwnedFd>, bytes: u64) -> Result<(), LauncherError> {
    let filler = next_descriptor(&mut descriptors.into_iter())?;
    match fallocate(&filler, FallocateFlags::empty(), 0, bytes) {
        // ext4 keeps the blocks that it has allocated when it runs out of space.
        Err(Errno::NOSPC) => Ok(()),
        result => result.step_as(LauncherErrorCode::Internal, "fill a volume"),
    }
}
