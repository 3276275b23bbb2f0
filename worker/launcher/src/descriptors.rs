//! Access to the descriptors that the launcher attaches to its request to a helper process, such as a supervisor.

use crate::error::LauncherErrorContext;
use bulkhead_launcher_protocol::message::LauncherError;
use std::io;
use std::os::fd::OwnedFd;

/// Returns the next descriptor that was attached to a request.
pub(crate) fn next_descriptor(
    descriptors: &mut impl Iterator<Item = OwnedFd>,
) -> Result<OwnedFd, LauncherError> {
    let descriptor = descriptors.next().ok_or(io::ErrorKind::InvalidInput);
    descriptor.step("receive the descriptors of the request")
}
