//! Formats the objects that several commands print, so that those commands do not import each other.

pub(crate) mod differences;
pub(crate) mod task;

pub(crate) use bulkhead_client::{message, policy_file, spec};
