//! Image layers and volumes on disk.

pub(crate) mod layers;
pub(crate) mod volumes;
