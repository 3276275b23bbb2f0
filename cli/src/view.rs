//! Formats the objects that several commands print, so that those commands do not import each other.

pub(crate) mod differences;
pub(crate) mod ports;
pub(crate) mod task;
