//! Restricts a task's file access with Landlock, as a second barrier that does not depend on the mounts.
//!
//! Read and execute everywhere, write only where the task has writable memory; signals and
//! abstract sockets stay inside. A kernel without (all of) it gives what it has: the mounts hold alone.

use landlock::{
    ABI, Access, AccessFs, CompatLevel, Compatible, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetError, Scope,
};
use std::io;

/// The newest version that this knows.
const KNOWN: ABI = ABI::V6;

/// Whom a program may signal, and whose abstract sockets it may connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    /// Only what it started.
    Own,
    /// All that is in its task: to have the task's own program read its configuration again is what people do beside it. The namespaces hold alone.
    Task,
    /// The same where the task has the network of its host, whose abstract sockets are anybody's.
    TaskInHostNetwork,
}

/// Restricts this thread, as seen from the task's root. `writable` are folders.
pub(crate) fn restrict(writable: &[&str], reach: Reach) -> io::Result<()> {
    enforce(writable, reach).map_err(io::Error::other)
}

fn enforce(writable: &[&str], reach: Reach) -> Result<(), RulesetError> {
    let everything = AccessFs::from_all(KNOWN);
    let look = AccessFs::Execute | AccessFs::ReadFile | AccessFs::ReadDir;
    let devices = AccessFs::WriteFile | AccessFs::IoctlDev;
    let rules = Ruleset::default()
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(everything)?;
    let rules = match reach {
        Reach::Own => rules.scope(Scope::AbstractUnixSocket | Scope::Signal)?,
        Reach::TaskInHostNetwork => rules.scope(Scope::AbstractUnixSocket)?,
        Reach::Task => rules,
    };
    let mut rules = rules.create()?;
    let places = [("/", look), ("/dev", look | devices)];
    let writable = writable.iter().map(|path| (*path, everything));
    for (path, access) in places.into_iter().chain(writable) {
        // A declared place always exists; should it not, then nothing can be written there either.
        if let Ok(folder) = PathFd::new(path) {
            rules = rules.add_rule(PathBeneath::new(folder, access))?;
        }
    }
    rules.restrict_self()?;
    Ok(())
}
