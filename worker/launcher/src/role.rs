//! The roles that this program plays under other names: supervisor, unpacker, watcher of an exec, and first stage of worker and proxy.
//!
//! The launcher starts each from a sealed copy of itself in memory, with an empty environment and one socket, over which it sends the order.

use crate::connection::{Connection, take_channel};
use crate::message::Refusal;
use crate::program::become_program;
use crate::sandbox::Step;
use crate::sandbox::process::Process;
use crate::sandbox::seccomp::Filters;
use crate::{exec, supervisor, unpack};
use anyhow::Context;
use nix::sys::signal::SigSet;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::thread::CapabilitySet;
use serde::Serialize;
use std::ffi::{CString, OsStr};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// This program and the system call filters of its roles, as files in memory that nobody, root included, can change: supervisors run in
/// reach of hostile tasks (CVE-2019-5736).
#[derive(Debug)]
pub(crate) struct Roles {
    program: OwnedFd,
    /// A task's filters.
    pub task_filters: OwnedFd,
    /// A supervisor's.
    pub supervisor_filters: OwnedFd,
    /// An unpacker's.
    pub unpacker_filters: OwnedFd,
    /// Those of what watches a program beside a task.
    pub exec_filters: OwnedFd,
}

impl Roles {
    /// Copies the program and compiles the filters.
    pub(crate) fn new() -> anyhow::Result<Roles> {
        let filters = |name, calls: &str| sealed(name, &Filters::from_list(calls)?.to_bytes());
        let program = fs::read("/proc/self/exe").and_then(|it| sealed("bulkhead", &it));
        Ok(Roles {
            program: program.context("could not copy this program into memory")?,
            task_filters: sealed("task-filters", &Filters::for_tasks()?.to_bytes())?,
            supervisor_filters: filters("supervisor-filters", supervisor::SYSTEM_CALLS)?,
            unpacker_filters: filters("unpacker-filters", unpack::SYSTEM_CALLS)?,
            exec_filters: filters("exec-filters", &format!("{} kill", supervisor::SYSTEM_CALLS))?,
        })
    }

    /// The command that runs this program as `name`, without an environment.
    pub(crate) fn command(&self, name: &str) -> Command {
        let mut command = Command::new(format!("/proc/self/fd/{}", self.program.as_raw_fd()));
        command.arg0(name).env_clear();
        command
    }

    /// Starts the role `name` and sends it its order, with descriptors beside it. `label` is for people who list the processes.
    pub(crate) fn order<'a>(
        &self,
        name: &str,
        label: Option<&str>,
        order: &impl Serialize,
        beside: impl IntoIterator<Item = &'a OwnedFd>,
    ) -> io::Result<(Connection, Process)> {
        let (channel, process) = start(self.command(name).args(label))?;
        channel.send(order, &Vec::from_iter(beside.into_iter().map(AsFd::as_fd)))?;
        Ok((channel, process))
    }
}

fn sealed(name: &str, content: &[u8]) -> io::Result<OwnedFd> {
    let file = memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    let mut file = File::from(file);
    file.write_all(content)?;
    let seals = SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK | SealFlags::SEAL;
    fcntl_add_seals(&file, seals)?;
    Ok(file.into())
}

/// Starts a command whose standard input is the other end of the socket. The command holds that end until it is dropped.
pub(crate) fn start(command: &mut Command) -> io::Result<(Connection, Process)> {
    let (ours, theirs) = Connection::pair()?;
    let child = command.stdin(OwnedFd::from(theirs)).spawn()?;
    // It was not waited for yet: the number is its own.
    Ok((ours, Process::open(child.id())?))
}

/// The next descriptor that came beside an order.
pub(crate) fn next(beside: &mut impl Iterator<Item = OwnedFd>) -> Result<OwnedFd, Refusal> {
    let descriptor = beside.next().ok_or(io::ErrorKind::InvalidInput);
    descriptor.step("receive the descriptors of its order")
}

/// Does what this process was started for. `None` where its name is that of the launcher itself.
pub fn play(name: &OsStr) -> Option<io::Result<()>> {
    let role: fn() -> io::Result<()> = match name.as_encoded_bytes() {
        b"bulkhead-supervisor" => || supervisor::run(channel()?),
        b"bulkhead-exec" => || exec::run(channel()?),
        b"bulkhead-unpacker" => || unpack::run(channel()?),
        b"bulkhead-run-worker" => || become_program(CapabilitySet::empty()),
        // It opens published ports.
        b"bulkhead-run-proxy" => || become_program(CapabilitySet::NET_BIND_SERVICE),
        _ => return None,
    };
    // The kernel names a process after its executable, which is /proc/self/fd/N here. It keeps the first 15 bytes.
    if let Ok(name) = CString::new(name.as_encoded_bytes()) {
        let _ = rustix::thread::set_name(&name); // only process listings and logs use the name
    }
    // The launcher blocks those of which it hears by a descriptor.
    let unblocked = SigSet::empty().thread_set_mask();
    Some(unblocked.map_err(io::Error::from).and_then(|()| role()))
}

fn channel() -> io::Result<Connection> {
    take_channel().ok_or_else(|| io::Error::other("only a launcher can start this"))
}
