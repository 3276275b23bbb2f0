//! The *formatter*, a helper process that creates, grows, zeroes or fills the file system of a volume with a size. That takes a time
//! that grows with the size, and would block the launcher's only thread. It touches no file that a task has written.

use super::volumes::VolumeStore;
use super::{growth, zeroing};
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
/// To grow it in place, its mount is.
pub(crate) fn run(channel: SeqpacketConnection) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    rustix::process::setsid()?; // the launcher pauses the process group
    let Some(((job, store, name), descriptors)) = channel.wait::<(ImageLayerJob, VolumeStore, String)>()?
    else {
        return Ok(());
    };
    let (file, code) = (store.disk_file(&name), LauncherErrorCode::Internal);
    let done = match job {
        ImageLayerJob::Format { bytes } => store
            .create(&name, bytes)
            .map(|()| bytes)
            .step("create the volume"),
        ImageLayerJob::Fill { bytes } => fill(descriptors, bytes).map(|()| bytes),
        ImageLayerJob::Grow { bytes } => next_descriptor(&mut descriptors.into_iter())
            .and_then(|mount| growth::grow_mounted(&file, &mount, bytes).step_as(code, "grow the volume")),
        ImageLayerJob::GrowCopy { bytes } => {
            growth::prepare_copy(&file, bytes).step_as(code, "grow a copy of the volume")
        }
        ImageLayerJob::Zero => zeroing::advance(&file).step_as(code, "zero the volume's unused blocks"),
        _ => Err(LauncherError::invalid("this is not a job for the formatter")),
    };
    let outcome: JobResult = done.map(|bytes| ImageLayerJobResult {
        bytes,
        ..ImageLayerJobResult::default()
    });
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
