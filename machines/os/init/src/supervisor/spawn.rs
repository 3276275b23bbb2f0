//! Starts a supervised process.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::signal::SigSet;
use rustix::io::Errno;
use rustix::process::{Gid, Pid, Signal, Uid, set_parent_process_death_signal, setsid};
use rustix::thread::{
    CapabilitySet, remove_capability_from_bounding_set, set_no_new_privs, set_thread_groups,
    set_thread_res_gid, set_thread_res_uid,
};

use super::ProcessUser;
use crate::error::{ErrorContext, InitError};
use crate::events::spawn_thread;
use crate::logs::MachineLog;

/// Starts `command` as `user`, and logs its output under `name`. The caller must reap the process.
pub(super) fn spawn(
    name: &str,
    mut command: Command,
    user: ProcessUser,
    log: &MachineLog,
) -> Result<Pid, InitError> {
    let (reader, writer) = io::pipe().context("create a pipe")?;
    let (source, log) = (name.to_owned(), log.clone());
    spawn_thread("output", move || log.capture(&source, reader))?;
    command.current_dir("/").stdin(Stdio::null());
    command.stdout(writer.try_clone().context("copy a pipe")?);
    command.stderr(writer);
    #[expect(
        unsafe_code,
        reason = "the standard library has no safe way to run code before execve"
    )]
    // SAFETY: `prepare_child` only makes system calls. It neither allocates nor takes a lock.
    unsafe {
        command.pre_exec(move || prepare_child(user));
    }
    let action = format!("start {}", command.get_program().display());
    Ok(Pid::from_child(&command.spawn().context(action)?))
}

/// Runs in the child, between `fork` and `execve`.
fn prepare_child(user: ProcessUser) -> io::Result<()> {
    SigSet::empty().thread_set_mask()?;
    // Ctrl-C in a terminal must reach only init, which then stops its children in order.
    setsid()?;
    set_no_new_privs(true)?;
    match user {
        ProcessUser::Root => {}
        ProcessUser::Unprivileged(id) => become_user(id)?,
    }
    // Killing init kills the machine, also where init is not PID 1. A change of user resets this setting.
    Ok(set_parent_process_death_signal(Some(Signal::KILL))?)
}

/// Changes the user and the group, which also clears the process's capabilities.
fn become_user(id: u32) -> io::Result<()> {
    for bit in 0..u64::BITS {
        match remove_capability_from_bounding_set(CapabilitySet::from_bits_retain(1 << bit)) {
            Ok(()) => {}
            // The kernel has no further capabilities, or a container lacks CAP_SETPCAP. In that case,
            // no_new_privs keeps the process from using its bounding set.
            Err(Errno::INVAL | Errno::PERM) => break,
            Err(error) => return Err(error.into()),
        }
    }
    let (uid, gid) = (Uid::from_raw(id), Gid::from_raw(id));
    set_thread_groups(&[])?;
    set_thread_res_gid(gid, gid, gid)?;
    Ok(set_thread_res_uid(uid, uid, uid)?)
}
