//! The parts of `/sys` from which allocators and language runtimes learn about their machine.
//!
//! Each is a read-only bind mount. The rest of sysfs, which describes the host's devices, firmware and modules, does not
//! exist in a task.

use super::*;

/// The directories for CPUs, NUMA nodes and huge pages.
const HARDWARE_DIRECTORIES: [&str; 4] = [
    CPU_DIRECTORY,
    "/sys/devices/system/node",
    "/sys/kernel/mm/hugepages",
    "/sys/kernel/mm/transparent_hugepage",
];
const CPU_DIRECTORY: &str = "/sys/devices/system/cpu";
/// The directories that list the interfaces of the network namespace in which sysfs was mounted.
const NETWORK_DIRECTORIES: [&str; 2] = ["/sys/class/net", "/sys/devices/virtual/net"];

/// Mounts the host's sysfs in the stage, which must be the current directory. As with procfs, the kernel lets a task
/// mount its own only while a complete one is visible.
pub(super) fn attach_to_stage() -> io::Result<()> {
    // A rootless launcher does not own its network namespace, so it cannot mount a new one.
    attach(&new_sysfs().or_else(|_| clone_whole_tree("/sys"))?, "sys")
}

/// Creates the mount points in the top layer.
pub(super) fn create_mount_points() -> io::Result<()> {
    create_dirs("s/sys")?;
    for directory in existing(&HARDWARE_DIRECTORIES).chain(existing(&NETWORK_DIRECTORIES)) {
        create_dirs(format!("s{directory}"))?;
    }
    Ok(())
}

/// Fills `/sys` below `root`, except for the task's cgroups. The caller must be in the task's namespaces.
pub(super) fn assemble(root: &OwnedFd, host_network: bool) -> io::Result<()> {
    system::bind_read_only(&open_below(root, "sys")?)?;
    let mut directories = HARDWARE_DIRECTORIES.to_vec();
    // The kernel denies a new sysfs if a container around a rootless launcher has masked a part of the host's.
    if host_network || new_sysfs().and_then(|own| attach(&own, "/sys")).is_ok() {
        directories.extend(NETWORK_DIRECTORIES);
    }
    for directory in existing(&directories) {
        match clone_read_only(directory) {
            // Such a mask is inside this directory, and a bind mount would reveal what it covers.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
            mount => attach_below(root, &mount?, directory)?,
        }
    }
    mask_cpu_details(root)
}

fn new_sysfs() -> io::Result<OwnedFd> {
    new_mount("sysfs", &[], MOUNT_ATTR_RDONLY | DATA_ONLY)
}

fn existing(directories: &[&'static str]) -> impl Iterator<Item = &'static str> {
    directories
        .iter()
        .copied()
        .filter(|path| Path::new(path).exists())
}

/// Hides which mitigations the host lacks, and the counters of thermal events, which are a side channel.
fn mask_cpu_details(root: &OwnedFd) -> io::Result<()> {
    mask_path(root, &format!("{CPU_DIRECTORY}/vulnerabilities"), "/void")?;
    for entry in fs::read_dir(CPU_DIRECTORY).into_iter().flatten() {
        let counters = entry?.path().join("thermal_throttle");
        if counters.exists() {
            mask_path(root, &counters.to_string_lossy(), "/void")?;
        }
    }
    Ok(())
}
