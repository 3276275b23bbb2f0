//! Image layers and volumes on disk.

pub(crate) mod formatter;
pub(crate) mod growth;
pub(crate) mod headroom;
pub(crate) mod layers;
pub(crate) mod reserve;
pub(crate) mod snapshotter;
pub(crate) mod volumes;
pub(crate) mod zeroing;
