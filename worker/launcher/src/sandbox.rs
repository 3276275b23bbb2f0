//! The task sandbox, built from individual kernel features.
//!
//! The supervisor uses [`mounts`] and [`namespaces`] before the task's process exists. [`confine`] is the
//! sequence in which that process drops its privileges until it executes the image's command.

pub(crate) mod archive;
pub(crate) mod broker;
mod builtin;
pub(crate) mod capabilities;
pub(crate) mod cgroup;
pub(crate) mod child;
pub(crate) mod confine;
pub(crate) mod device_mapper;
pub(crate) mod disk;
mod exec_error;
pub(crate) mod init;
pub(crate) mod landlock;
pub(crate) mod ledger;
pub(crate) mod mounts;
pub(crate) mod namespaces;
pub(crate) mod network;
pub(crate) mod options;
mod preallocation;
pub(crate) mod process;
pub(crate) mod resolver_files;
pub(crate) mod seccomp;
pub(crate) mod setuid;
pub(crate) mod snapshot;
pub(crate) mod streams;
pub(crate) mod sys;
pub(crate) mod sysctls;
pub(crate) mod user;
