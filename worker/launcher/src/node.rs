//! Probes the features of this kernel and machine, and names the fallback for each one that is missing.

use crate::disk;
use crate::message::NodeFacts;
use crate::offers::Offers;
use crate::rootless::Power;
use crate::sandbox::cgroup::{Groups, WANTED};
use crate::sandbox::{mounts, network, sys};
use std::fs;

/// Since this version Landlock keeps tasks from abstract sockets that are not their own.
const ABSTRACT_SOCKETS: u32 = 6;

/// Looks once; nothing of it changes while the machine runs.
pub(crate) fn probe(cgroups: &Groups, memory_limit: Option<u64>, power: Power, offers: Offers) -> NodeFacts {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let is_root = power == Power::Machine;
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let total = meminfo_total(&read("/proc/meminfo"));
    let landlock_abi = sys::landlock_abi();
    // A plain user offers nothing of the host: such a user has no file that the user's own programs could not read anyway.
    let wants_network = offers.network && is_root;
    let mut facts = NodeFacts {
        kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
        landlock_abi,
        cgroup: cgroups.kind().to_owned(),
        controllers: cgroups.controllers(),
        tmpfs_noswap: mounts::tmpfs_noswap(),
        tmpfs_xattrs: mounts::tmpfs_supports_xattrs(),
        memory_bytes: memory_limit.map_or(total, |limit| limit.min(total)),
        cpu_millis: cpus as u64 * 1_000,
        first_port: match power {
            Power::Machine => 1,
            Power::Namespace => first_port(&read("/proc/sys/net/ipv4/ip_unprivileged_port_start")),
        },
        volume_sizes: is_root && disk::supported(),
        calls: is_root && network::supported(),
        offers: if is_root { offers.paths } else { Vec::new() },
        // Services of the host listen on abstract sockets, which are of its network, and ask nobody who is root in a namespace.
        offers_network: wants_network && landlock_abi >= ABSTRACT_SOCKETS,
        resources: offers.resources,
        fallbacks: Vec::new(),
        sandbox_error: None,
    };
    note_fallbacks(&mut facts, is_root, wants_network);
    facts
}

/// Says for each feature that is absent what is done instead.
fn note_fallbacks(facts: &mut NodeFacts, is_root: bool, wants_network: bool) {
    let mut note = |fallback: &str| {
        tracing::warn!(%fallback, "a kernel feature is absent");
        facts.fallbacks.push(fallback.to_owned());
    };
    if facts.landlock_abi == 0 {
        note("no Landlock: files are protected by mounts and ids alone");
    } else if facts.landlock_abi < ABSTRACT_SOCKETS {
        note("Landlock before version 6: signals and abstract sockets are confined by namespaces alone");
    }
    if !facts.tmpfs_noswap {
        note("no tmpfs noswap: secrets are kept in a sealed ramfs");
    }
    if !facts.tmpfs_xattrs {
        note(if facts.volume_sizes {
            "no user xattrs on tmpfs: writable layers are stored on disk"
        } else {
            "no user xattrs on tmpfs: writable layers are stored on disk, without a size limit"
        });
    }
    for name in WANTED {
        if !facts.controllers.iter().any(|it| it == name) {
            note(&format!("no {name} controller: that limit is not enforced"));
        }
    }
    if !is_root {
        note(
            "not started as root: all tasks have the same user ids outside, and are kept apart by namespaces alone",
        );
    }
    if let port @ 2.. = facts.first_port {
        note(&format!(
            "not started as root: ports below {port} cannot be published"
        ));
    }
    if !facts.volume_sizes {
        note("not root, or no ext4, loop devices or mke2fs: no volume can have a size");
    }
    if !facts.calls {
        note("not root, or no BPF for sockets: tasks cannot call services, nor be called by them");
    }
    if wants_network && !facts.offers_network {
        note(
            "Landlock before version 6: the host's network is not offered, since its abstract sockets could be reached",
        );
    }
}

/// The lowest port of the machine that needs no privilege, from the kernel's setting; 1,024 unless somebody changed it.
fn first_port(setting: &str) -> u16 {
    setting.trim().parse().map_or(1_024, |port: u16| port.max(1))
}

fn meminfo_total(text: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok())
        .unwrap_or(0)
        * 1_024
}

#[cfg(test)]
mod tests {
    #[test]
    fn memory_is_read_in_bytes() {
        assert_eq!(
            super::meminfo_total("MemTotal:       24684092 kB\nMemFree: 1 kB\n"),
            24_684_092 * 1_024
        );
    }
}
