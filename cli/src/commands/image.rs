//! OCI images as files: packs a static binary into an image, and reads layouts written by any tool.

mod command;
mod elf;
mod exchange;
mod layout_error;
mod pack;

pub(crate) use command::{ImageCommand, run, store};
pub(crate) use exchange::{pull_if_missing, pull_if_missing_quietly};
pub(crate) use pack::pack_layer;
