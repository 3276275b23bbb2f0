//! Volumes and their content.

pub(crate) mod backup_jobs;
pub(crate) mod volumes;
