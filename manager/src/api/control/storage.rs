//! Volumes and their content.

pub(crate) mod volumes;
