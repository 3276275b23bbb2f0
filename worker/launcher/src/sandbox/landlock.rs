//! Restricts a task's file access with Landlock, as a second barrier that does not depend on the mounts.
//!
//! A task may read and execute everywhere, and write only to its writable mounts. Signals and abstract
//! sockets are scoped to the task. Enforcement is best effort: on a kernel that lacks some or all of
//! Landlock, the mounts alone apply.

use landlock::{
    ABI, Access, AccessFs, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetError, Scope,
};
use std::io;

/// The newest Landlock ABI that this code supports.
const TARGET_ABI: ABI = ABI::V6;

/// The set of processes that a sandboxed command may send signals to, or connect to through abstract Unix
/// sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LandlockIpcScope {
    /// The command may send signals only to its own descendants, and may connect only to their abstract Unix
    /// sockets.
    Descendants,
    /// An exec command may signal every process in its task, because exec is commonly used to make the main
    /// process reload its configuration. Landlock adds no restriction; the task's namespaces isolate it.
    Task,
    /// An exec command may signal every process in its task. Landlock still restricts access to abstract Unix
    /// sockets, because a task on the host network shares those sockets with the host.
    TaskInHostNetwork,
}

/// Applies a Landlock ruleset to the current thread that allows writing only to devices and to the
/// directories in `writable`, as seen from the task's root.
pub(crate) fn restrict(writable: &[&str], ipc_scope: LandlockIpcScope) -> io::Result<()> {
    enforce(writable, ipc_scope).map_err(io::Error::other)
}

fn enforce(writable: &[&str], ipc_scope: LandlockIpcScope) -> Result<(), RulesetError> {
    let everything = AccessFs::from_all(TARGET_ABI);
    let read_access = AccessFs::Execute | AccessFs::ReadFile | AccessFs::ReadDir;
    let devices = AccessFs::WriteFile | AccessFs::IoctlDev;
    let rules = Ruleset::default()
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(everything)?;
    let rules = match ipc_scope {
        LandlockIpcScope::Descendants => rules.scope(Scope::AbstractUnixSocket | Scope::Signal)?,
        LandlockIpcScope::TaskInHostNetwork => rules.scope(Scope::AbstractUnixSocket)?,
        LandlockIpcScope::Task => rules,
    };
    let mut rules = rules.create()?;
    let base_rules = [("/", read_access), ("/dev", read_access | devices)];
    let writable = writable.iter().map(|path| (*path, everything));
    for (path, access) in base_rules.into_iter().chain(writable) {
        // A declared path always exists. If it does not, nothing can be written there anyway.
        if let Ok(directory) = PathFd::new(path) {
            rules = rules.add_rule(PathBeneath::new(directory, access))?;
        }
    }
    rules.restrict_self()?;
    Ok(())
}
