//! Probes the features of this kernel and machine, and names the fallback for each one that is missing.

use crate::allocatable::MemoryAndPidCapacity;
use crate::allowlist::HostAllowlist;
use crate::own_cgroups::inherited_limit;
use crate::rootless::IdMapMode;
use crate::sandbox::cgroup::{CgroupHierarchy, CgroupSet, LIMIT_CONTROLLERS, SharedCgroupResource};
use crate::sandbox::disk;
use crate::sandbox::{mounts, network, options, sys};
use bulkhead_launcher_protocol::message::HostInfo;
use bulkhead_launcher_protocol::restic::find_restic;
use rustix::process::{Resource, getrlimit};
use std::fs;

/// The first Landlock ABI version that can block access to abstract sockets outside the task.
const ABSTRACT_SOCKET_ABI: u32 = 6;
/// The kernel's default for `kernel.pid_max`.
const DEFAULT_PID_MAX: u64 = 32_768;

/// Detects the host's properties and features. They do not change until a reboot, so this runs once.
pub(crate) fn probe(
    cgroups: &CgroupSet,
    allocatable: MemoryAndPidCapacity,
    id_map_mode: IdMapMode,
    allowlist: HostAllowlist,
    trust_file: Option<String>,
) -> HostInfo {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let is_root = id_map_mode == IdMapMode::Root;
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let landlock_abi = sys::landlock_abi();
    // A rootless node ignores the allowlist: its user has no file that the user's own processes could not
    // read anyway.
    let wants_network = allowlist.network && is_root;
    let mut host_info = HostInfo {
        kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
        landlock_abi,
        cgroup: cgroups.kind().to_owned(),
        controllers: cgroups.controllers(),
        tmpfs_noswap: mounts::tmpfs_noswap(),
        tmpfs_xattrs: mounts::tmpfs_supports_xattrs(),
        memory_bytes: allocatable.memory_bytes,
        cpu_millis: cpus as u64 * 1_000,
        first_port: match id_map_mode {
            IdMapMode::Root => 1,
            IdMapMode::Rootless => {
                first_unprivileged_port(&read("/proc/sys/net/ipv4/ip_unprivileged_port_start"))
            }
        },
        volume_sizes: is_root && disk::supported(),
        supports_mesh: network::supported(id_map_mode),
        max_ulimits: options::max_limits(),
        allowed_paths: if is_root { allowlist.paths } else { Vec::new() },
        // Host services listen on abstract sockets in the host's network namespace, and do not check whether
        // root is only root of a namespace.
        allows_host_network: wants_network && landlock_abi >= ABSTRACT_SOCKET_ABI,
        has_restic: find_restic().is_some(),
        resources: allowlist.resources,
        fallbacks: Vec::new(),
        trust_file,
        has_outdated_proxy: false,
        lists_volumes: true,
        replication: None,
        sandbox_error: None,
    };
    note_fallbacks(&mut host_info, is_root, wants_network);
    host_info
}

/// Returns the memory and the pids that the launcher and its descendants can use.
pub(crate) fn total_capacity(
    hierarchies: &[CgroupHierarchy],
    id_map_mode: IdMapMode,
) -> MemoryAndPidCapacity {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let memory_bytes = meminfo_total(&read("/proc/meminfo"));
    let pid_limits = [
        read("/proc/sys/kernel/pid_max").trim().parse().ok(),
        read("/proc/sys/kernel/threads-max").trim().parse().ok(),
        inherited_limit(hierarchies, SharedCgroupResource::Pids),
        // The processes of a rootless launcher's tasks count toward the limit of its user.
        getrlimit(Resource::Nproc)
            .current
            .filter(|_| id_map_mode == IdMapMode::Rootless),
    ];
    MemoryAndPidCapacity {
        memory_bytes: inherited_limit(hierarchies, SharedCgroupResource::Memory)
            .map_or(memory_bytes, |limit| limit.min(memory_bytes)),
        pids: pid_limits.into_iter().flatten().min().unwrap_or(DEFAULT_PID_MAX),
    }
}

/// Logs a warning for each optional feature that the host lacks, and adds it to `host_info.fallbacks`.
fn note_fallbacks(host_info: &mut HostInfo, is_root: bool, wants_network: bool) {
    let mut note = |fallback: &str| {
        tracing::warn!(%fallback, "this host lacks an optional kernel feature; the launcher uses a fallback");
        host_info.fallbacks.push(fallback.to_owned());
    };
    if host_info.landlock_abi == 0 {
        note("the kernel has no Landlock: only mounts and user ids protect files from tasks");
    } else if host_info.landlock_abi < ABSTRACT_SOCKET_ABI {
        note("Landlock before version 6: signals and abstract sockets are confined by namespaces alone");
    }
    if !host_info.tmpfs_noswap {
        note("tmpfs lacks the noswap option: secrets are kept in a read-only ramfs instead");
    }
    if !host_info.tmpfs_xattrs {
        note(if host_info.volume_sizes {
            "no user xattrs on tmpfs: writable layers are stored on disk"
        } else {
            "no user xattrs on tmpfs: writable layers are stored on disk, without a size limit"
        });
    }
    for name in LIMIT_CONTROLLERS {
        if !host_info.controllers.iter().any(|controller| controller == name) {
            note(&format!(
                "no {name} cgroup controller: {name} limits of tasks are not enforced"
            ));
        }
    }
    if !is_root {
        note(
            "not started as root: all tasks share the same host user ids and are isolated by namespaces alone",
        );
    }
    if let port @ 2.. = host_info.first_port {
        note(&format!(
            "not started as root: ports below {port} cannot be published"
        ));
    }
    if !host_info.volume_sizes {
        note("not root, or no ext4, loop devices or mke2fs: volumes cannot have a size limit");
    }
    if !host_info.supports_mesh {
        note(if is_root {
            "no BPF for sockets: tasks cannot connect to services or accept connections from them"
        } else {
            "no kernel modules nft_tproxy and nft_reject_inet: tasks cannot connect to services or accept connections from them"
        });
    }
    if wants_network && !host_info.allows_host_network {
        note(
            "Landlock before version 6: the host network is unavailable, because tasks could reach its \
             abstract sockets",
        );
    }
}

/// Parses the sysctl `ip_unprivileged_port_start`, whose default is 1,024.
fn first_unprivileged_port(setting: &str) -> u16 {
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
    fn host_memory_size_is_parsed_as_bytes() {
        assert_eq!(
            super::meminfo_total("MemTotal:       24684092 kB\nMemFree: 1 kB\n"),
            24_684_092 * 1_024
        );
    }
}
