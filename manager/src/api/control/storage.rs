//! Volumes and their content.

pub(crate) mod volume_mover;
pub(crate) mod volumes;
