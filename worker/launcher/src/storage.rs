//! Image layers and volumes on disk.

pub(crate) mod growth;
pub(crate) mod layers;
pub(crate) mod reserve;
pub(crate) mod volumes;
