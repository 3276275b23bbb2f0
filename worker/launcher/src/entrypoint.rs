//! Selects the role of a process from the name under which the launcher binary was executed.

use crate::child_daemon::drop_privileges_and_exec;
use crate::replicas::replicator;
use crate::sandbox::init;
use crate::storage::{formatter, snapshotter};
use crate::{backup, exec, supervisor, unpack};
use bulkhead_launcher_protocol::connection::{SeqpacketConnection, take_channel};
use nix::sys::signal::SigSet;
use rustix::thread::CapabilitySet;
use std::ffi::{CString, OsStr};
use std::io;

/// Runs the helper, such as the supervisor or unpacker, that the executable name `name` selects. Returns `None` for any
/// other name, so that the launcher itself runs.
pub fn run_role(name: &OsStr) -> Option<io::Result<()>> {
    let role: fn() -> io::Result<()> = match name.as_encoded_bytes() {
        b"bulkhead-supervisor" => || supervisor::run(channel()?),
        b"bulkhead-exec" => || exec::run(channel()?),
        b"bulkhead-unpacker" => || unpack::run(channel()?),
        b"bulkhead-formatter" => || formatter::run(channel()?),
        b"bulkhead-snapshotter" => || snapshotter::run(channel()?),
        b"bulkhead-replicator" => || replicator::run(channel()?),
        b"bulkhead-run-worker" => || drop_privileges_and_exec(CapabilitySet::empty()),
        // The proxy binds published ports.
        b"bulkhead-run-proxy" => || drop_privileges_and_exec(CapabilitySet::NET_BIND_SERVICE),
        other if other == crate::tunnel::ROLE.as_bytes() => crate::tunnel::prepare_and_exec,
        other if other == backup::NAME.to_bytes() => backup::run,
        // Its signals must stay blocked.
        other if other == init::NAME.to_bytes() => return Some(init::run()),
        _ => return None,
    };
    // The kernel names a process after its executable, which is /proc/self/fd/N here. It keeps the first 15 bytes.
    if let Ok(name) = CString::new(name.as_encoded_bytes()) {
        let _ = rustix::thread::set_name(&name); // only process listings and logs use the name
    }
    // The launcher blocks the signals that it receives through a signalfd, and children inherit the mask.
    let unblocked = SigSet::empty().thread_set_mask();
    Some(unblocked.map_err(io::Error::from).and_then(|()| role()))
}

fn channel() -> io::Result<SeqpacketConnection> {
    take_channel()
        .ok_or_else(|| io::Error::other("this helper process can only be started by bulkhead-launcher"))
}
