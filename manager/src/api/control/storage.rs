//! Volumes and their content.

pub(crate) mod backup_jobs;
pub(crate) mod replicas;
pub(crate) mod volumes;
