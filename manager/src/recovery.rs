//! Backups, and recovery from the loss of quorum.

pub(crate) mod backup;
pub(crate) mod lost_nodes;
pub(crate) mod new_epoch;
pub(crate) mod provider_fence;
pub(crate) mod stream;
