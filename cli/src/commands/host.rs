//! Commands for a server on which the Bulkhead package is installed: `init`, `join`, `doctor` and `node add`.
//!
//! They drive the systemd units and the daemons' local sockets. Each step first checks whether it is already done, so a
//! command that failed or was interrupted can be run again.

mod address;
pub(crate) mod doctor;
pub(crate) mod setup;
pub(crate) mod ssh;
