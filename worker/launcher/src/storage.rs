//! Image layers and volumes on disk.

pub(crate) mod archive;
pub(crate) mod disk;
pub(crate) mod layers;
pub(crate) mod volumes;
