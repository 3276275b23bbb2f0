//! The launcher: the only part of a worker node that runs as root.
//!
//! It unpacks layers, builds sandboxes and starts tasks for an unprivileged worker. It implements no network
//! protocol, has no async runtime, and refers to everything by id ([`bulkhead_launcher_protocol::message`]).
//! Only the launcher binary and tests link this crate.
//!
//! To review the code that runs as root, start with `spec`, which validates requests, and `server`, which
//! handles them. Follow a task through `supervisor` and `sandbox::mounts` to `sandbox::confine`, where it
//! drops its privileges. Only `unpack` parses archives from images.

#[doc(hidden)]
pub mod cleanup;
#[doc(hidden)]
pub mod entrypoint;
#[doc(hidden)]
pub mod exec;
#[doc(hidden)]
pub mod launcher;
#[doc(hidden)]
pub mod spec;
#[doc(hidden)]
pub mod task_cgroup;
#[doc(hidden)]
pub mod unpack;

mod allocatable;
mod allowlist;
mod backup;
mod child_daemon;
mod clock;
mod daemon_error;
mod data_directory;
mod descriptors;
mod error;
mod foreground;
mod host_info;
mod id_range;
mod jobs;
mod own_cgroups;
mod profile;
mod reconcile;
mod replicas;
mod role;
mod rootless;
mod safe_fs;
mod sandbox;
mod sandbox_check;
mod server;
mod storage;
mod supervisor;
mod syntax;
mod systemd;
mod tasks;
mod tunnel;

pub use daemon_error::DaemonError;
#[doc(hidden)]
pub use sandbox::seccomp::TASK_SYSTEM_CALLS;
