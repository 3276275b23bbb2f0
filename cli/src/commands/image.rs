//! OCI images as files: packs a static binary into an image, and reads layouts written by any tool.

mod admission;
mod command;
mod elf;
mod exchange;
mod layout_error;
mod load;
mod pack;
mod resolve;

pub(crate) use admission::report_admitted;
pub(crate) use command::{ImageCommand, run};
pub(crate) use exchange::find;
pub(crate) use load::{ImageDestination, load_as, store};
pub(crate) use pack::{PackedImage, pack_layer};
pub(crate) use resolve::{PullPolicyArgs, describe_digest_change, preview, resolve, resolve_quietly, stage};
