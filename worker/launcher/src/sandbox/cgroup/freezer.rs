//! The cgroup freezer, which suspends all processes of a task without sending them a signal.

use super::{CgroupSet, CgroupVersion, counter};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// The name of the cgroup v1 controller. In cgroup v2, every cgroup can be frozen without a controller.
pub(super) const FREEZER_CONTROLLER: &str = "freezer";

/// The cgroup freezer, which pauses and resumes the processes of one cgroup.
#[derive(Debug)]
pub(crate) struct CgroupFreezer {
    version: CgroupVersion,
    /// The file that sets the requested state.
    control: PathBuf,
}

impl CgroupSet {
    /// Returns the freezer that pauses the processes in these cgroups, or `None` if no hierarchy has one.
    pub(crate) fn freezer(&self) -> Option<CgroupFreezer> {
        self.directories().find_map(CgroupFreezer::find)
    }
}

impl CgroupFreezer {
    /// Returns the freezer that pauses the processes in a cgroup, or `None` if its hierarchy has none.
    pub(super) fn find(cgroup: &Path) -> Option<CgroupFreezer> {
        let files = [
            (CgroupVersion::V2, "cgroup.freeze"),
            (CgroupVersion::V1, "freezer.state"),
        ];
        let freezers = files.map(|(version, file)| CgroupFreezer {
            version,
            control: cgroup.join(file),
        });
        freezers.into_iter().find(|freezer| freezer.control.exists())
    }

    /// Asks the kernel to freeze the cgroup, and returns whether all its processes are frozen by now.
    pub(crate) fn freeze(&self) -> io::Result<bool> {
        match self.version {
            CgroupVersion::V1 => {
                fs::write(&self.control, "FROZEN")?;
                Ok(fs::read_to_string(&self.control)?.trim() == "FROZEN")
            }
            CgroupVersion::V2 => {
                fs::write(&self.control, "1")?;
                let events = fs::read_to_string(self.control.with_file_name("cgroup.events"))?;
                Ok(counter(&events, "frozen ") == 1)
            }
        }
    }

    /// Returns whether the cgroup still exists and has not been thawed since [`CgroupFreezer::freeze`].
    pub(crate) fn is_still_frozen(&self) -> bool {
        fs::read_to_string(&self.control).is_ok_and(|state| state.trim() != self.thawed_state())
    }

    /// Thaws the cgroup.
    pub(crate) fn thaw(&self) -> io::Result<()> {
        self.open_for_thaw()?.thaw()
    }

    /// Opens a handle that still works after the caller has left the host's mount namespace.
    pub(crate) fn open_for_thaw(&self) -> io::Result<CgroupThawHandle> {
        Ok(CgroupThawHandle {
            control: File::options().write(true).open(&self.control)?,
            state: self.thawed_state(),
        })
    }

    fn thawed_state(&self) -> &'static str {
        match self.version {
            CgroupVersion::V1 => "THAWED",
            CgroupVersion::V2 => "0",
        }
    }
}

/// An open control file of a cgroup freezer, through which the cgroup's processes are resumed.
#[derive(Debug)]
pub(crate) struct CgroupThawHandle {
    control: File,
    state: &'static str,
}

impl CgroupThawHandle {
    /// Thaws the cgroup. This has no effect if it is not frozen.
    pub(crate) fn thaw(&self) -> io::Result<()> {
        (&self.control).write_all(self.state.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_v2_counts_as_frozen_only_after_the_kernel_confirms_it() {
        let cgroup = tempfile::tempdir().expect("a directory");
        assert!(CgroupFreezer::find(cgroup.path()).is_none());
        let write =
            |file: &str, text: &str| fs::write(cgroup.path().join(file), text).expect("write the file");
        write("cgroup.freeze", "0");
        write("cgroup.events", "populated 1\nfrozen 0\n");
        let freezer = CgroupFreezer::find(cgroup.path()).expect("the cgroup has a freezer");
        assert!(!freezer.freeze().expect("request the freeze"));
        write("cgroup.events", "populated 1\nfrozen 1\n");
        assert!(freezer.freeze().expect("request the freeze") && freezer.is_still_frozen());
        freezer.thaw().expect("thaw");
        assert!(!freezer.is_still_frozen());
    }
}
