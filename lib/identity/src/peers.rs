//! Finding the managers, and deciding which of their keys to trust.

pub mod manager_directory;
pub mod manager_discovery;
pub mod manager_history;
pub mod manager_search;
