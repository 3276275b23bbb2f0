//! Drops capabilities permanently.

use super::user::Identity;
use rustix::io::Errno;
use rustix::thread::{
    CapabilitiesSecureBits, CapabilitySet, CapabilitySets, clear_ambient_capability_set,
    configure_capability_in_ambient_set, remove_capability_from_bounding_set, set_capabilities,
    set_capabilities_secure_bits, set_keep_capabilities, set_no_new_privs,
};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::io;

/// What user 0 has in the sandbox "baseline", over what belongs to the task's own user namespace: Docker's 14 without those that make
/// devices, open raw sockets, write the host's audit log or give files and programs capabilities.
pub(super) const BASELINE: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::SYS_CHROOT);

/// Nobody raises ambient capabilities any more (CVE-2022-24769).
const NOTHING_AMBIENT: CapabilitiesSecureBits =
    CapabilitiesSecureBits::NO_CAP_AMBIENT_RAISE.union(CapabilitiesSecureBits::NO_CAP_AMBIENT_RAISE_LOCKED);
/// User 0 is nobody special from here on, and setuid keeps nothing.
const NO_ROOT: CapabilitiesSecureBits = CapabilitiesSecureBits::NO_ROOT
    .union(CapabilitiesSecureBits::NO_ROOT_LOCKED)
    .union(CapabilitiesSecureBits::NO_SETUID_FIXUP)
    .union(CapabilitiesSecureBits::NO_SETUID_FIXUP_LOCKED)
    .union(CapabilitiesSecureBits::KEEP_CAPS_LOCKED);

/// Becomes the user of a task. In the sandbox "baseline" user 0 has `roots`, and every other nothing. In the sandbox "restricted", where
/// there are none, not even user 0 gains a capability by executing a program.
///
/// `setpriv`, which start scripts use, asks to keep capabilities while it changes its user: in the first one it may, and executes the program
/// without them.
pub(super) fn become_tasks_user(who: &Identity, roots: Option<CapabilitySet>) -> io::Result<()> {
    set_capabilities_secure_bits(match roots {
        Some(_) => NOTHING_AMBIENT,
        None => NOTHING_AMBIENT | NO_ROOT,
    })?;
    let roots = roots.unwrap_or(CapabilitySet::empty());
    empty_bounding_set(roots)?;
    change_ids(who.uid, who.gid, &who.groups)?;
    keep(match who.uid {
        0 => roots,
        _ => CapabilitySet::empty(),
    })
}

/// Becomes the user and group `id` with none of the launcher's capabilities but these, where it has them.
pub(crate) fn become_user(id: u32, keep: CapabilitySet) -> io::Result<()> {
    let keep = rustix::thread::capabilities(None)?.permitted & keep;
    set_keep_capabilities(true)?;
    empty_bounding_set(keep)?;
    change_ids(id, id, &[])?;
    let sets = CapabilitySets {
        effective: keep,
        permitted: keep,
        inheritable: keep,
    };
    set_capabilities(None, sets)?;
    clear_ambient_capability_set()?;
    if !keep.is_empty() {
        configure_capability_in_ambient_set(keep, true)?;
    }
    Ok(set_no_new_privs(true)?)
}

/// Gives up every capability of this process in its user namespace but these, also for what it executes. As the owner of a task's user
/// namespace, user 0 still rules over that task.
pub(crate) fn keep(capabilities: CapabilitySet) -> io::Result<()> {
    clear_ambient_capability_set()?;
    let sets = CapabilitySets {
        effective: capabilities,
        permitted: capabilities,
        inheritable: CapabilitySet::empty(),
    };
    set_capabilities(None, sets)?;
    Ok(set_no_new_privs(true)?)
}

fn change_ids(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    let groups: Vec<Gid> = groups.iter().map(|group| Gid::from_raw(*group)).collect();
    set_thread_groups(&groups)?;
    set_thread_res_gid(gid, gid, gid)?;
    Ok(set_thread_res_uid(uid, uid, uid)?)
}

/// Without CAP_SETPCAP, as in a container, the bounding set cannot shrink; no_new_privs then
/// keeps any of it from being gained.
fn empty_bounding_set(keep: CapabilitySet) -> io::Result<()> {
    let each = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    for capability in each.filter(|one| !keep.contains(*one)) {
        match remove_capability_from_bounding_set(capability) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::PERM) => return Ok(()), // past the last that this kernel has, or not allowed
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
