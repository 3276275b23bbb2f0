//! Drops capabilities permanently.

use super::user::ResolvedUser;
use rustix::io::Errno;
use rustix::thread::{
    CapabilitiesSecureBits, CapabilitySet, CapabilitySets, clear_ambient_capability_set,
    configure_capability_in_ambient_set, remove_capability_from_bounding_set, set_capabilities,
    set_capabilities_secure_bits, set_keep_capabilities, set_no_new_privs,
};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::io;

/// The capabilities of root in the "baseline" sandbox, which apply only within the task's user namespace. The
/// set is Docker's 14 default capabilities, minus NET_RAW, which exposes more of the kernel, and SETFCAP (see
/// [`super::setuid`]). SETPCAP lets a daemon give up privileges. The kernel ignores AUDIT_WRITE and MKNOD in a user namespace,
/// but a daemon that asks to keep them would fail without them.
pub(super) const BASELINE: CapabilitySet = CapabilitySet::CHOWN
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETPCAP)
    .union(CapabilitySet::AUDIT_WRITE)
    .union(CapabilitySet::MKNOD)
    .union(CapabilitySet::NET_BIND_SERVICE)
    .union(CapabilitySet::SYS_CHROOT);

/// Securebits that permanently forbid raising ambient capabilities (CVE-2022-24769).
const NO_AMBIENT_CAPS: CapabilitiesSecureBits =
    CapabilitiesSecureBits::NO_CAP_AMBIENT_RAISE.union(CapabilitiesSecureBits::NO_CAP_AMBIENT_RAISE_LOCKED);
/// Securebits that permanently disable the kernel's special treatment of uid 0. `KEEP_CAPS` then has no effect
/// (capabilities(7)). It is not locked, because `ping` exits if it cannot set that bit.
const NO_ROOT: CapabilitiesSecureBits = CapabilitiesSecureBits::NO_ROOT
    .union(CapabilitiesSecureBits::NO_ROOT_LOCKED)
    .union(CapabilitiesSecureBits::NO_SETUID_FIXUP)
    .union(CapabilitiesSecureBits::NO_SETUID_FIXUP_LOCKED);

/// Switches to a task's user. In the "baseline" sandbox, root keeps `root_capabilities` and other users keep
/// none. In the "restricted" sandbox, where `root_capabilities` is `None`, not even root gains a capability
/// through `execve`.
///
/// `setpriv`, which entrypoint scripts use, asks to keep capabilities while it changes user. The baseline
/// sandbox allows that, and the binary that it then executes has none.
pub(super) fn become_task_user(
    user: &ResolvedUser,
    root_capabilities: Option<CapabilitySet>,
) -> io::Result<()> {
    set_capabilities_secure_bits(match root_capabilities {
        Some(_) => NO_AMBIENT_CAPS,
        None => NO_AMBIENT_CAPS | NO_ROOT,
    })?;
    let root_capabilities = root_capabilities.unwrap_or(CapabilitySet::empty());
    empty_bounding_set(root_capabilities)?;
    // As after a login, the primary group is also a supplementary one.
    let mut groups = user.groups.clone();
    if !groups.contains(&user.gid) {
        groups.push(user.gid);
    }
    change_ids(user.uid, user.gid, &groups)?;
    drop_all_except(match user.uid {
        0 => root_capabilities,
        _ => CapabilitySet::empty(),
    })
}

/// Switches to the user and group `id`, and drops all capabilities except those in `keep` that the launcher
/// has.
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

/// Drops all capabilities in the current user namespace except `capabilities`. The dropped capabilities do
/// not return after `execve`. A supervisor still has full control of its task, because it owns the task's user
/// namespace.
pub(crate) fn drop_all_except(capabilities: CapabilitySet) -> io::Result<()> {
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

/// Drops all capabilities except `keep` from the bounding set. This needs CAP_SETPCAP, which a launcher in a
/// container may lack. In that case the set stays unchanged, and no_new_privs prevents the process from
/// gaining capabilities.
fn empty_bounding_set(keep: CapabilitySet) -> io::Result<()> {
    let each = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    for capability in each.filter(|one| !keep.contains(*one)) {
        match remove_capability_from_bounding_set(capability) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::PERM) => return Ok(()), // past this kernel's last capability, or not permitted
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
