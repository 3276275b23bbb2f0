//! Finding the managers, and deciding which of their keys to trust.

pub(crate) mod key_rollover;
pub mod manager_directory;
pub mod manager_discovery;
pub mod pinned_keys;
