//! Kernel modules and resource limits.

use std::fs::{self, File};
use std::io;

use bulkhead_os_protocol::system::{SYSTEM_CONFIG_PATH, SystemConfig};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, setrlimit};

use super::hardening::{MODULES_DISABLED, sysctl_path};
use crate::error::{ErrorContext, InitError};
use crate::logs::MachineLog;

/// The hard limit that systemd also gives to its services. The kernel's default is 4,096.
const MAX_OPEN_FILES: u64 = 512 << 10;

/// Loads the image's modules, and then disables loading until the next boot.
pub(super) fn load_modules(log: &MachineLog) -> Result<(), InitError> {
    let action = format!("read {SYSTEM_CONFIG_PATH}");
    let json = fs::read(SYSTEM_CONFIG_PATH).context(&action)?;
    let system: SystemConfig = serde_json::from_slice(&json).context(action)?;
    for path in &system.modules {
        // If the machine needs the module, a later step fails.
        if let Err(error) = load_module(path) {
            log.info(format!("cannot load the module {path}: {error}"));
        }
    }
    fs::write(sysctl_path(MODULES_DISABLED), "1").context("disable the loading of modules")
}

fn load_module(path: &str) -> io::Result<()> {
    match rustix::system::finit_module(File::open(path)?, c"", 0) {
        // The machine does not have the hardware.
        Err(Errno::NODEV) => Ok(()),
        loaded => Ok(loaded?),
    }
}

/// Raises the hard limit that the daemons inherit. They raise their soft limits themselves.
pub(super) fn raise_open_file_limit() -> Result<(), InitError> {
    let limit = Rlimit {
        maximum: Some(MAX_OPEN_FILES),
        ..rustix::process::getrlimit(Resource::Nofile)
    };
    setrlimit(Resource::Nofile, limit).context("raise the limit of open files")
}
