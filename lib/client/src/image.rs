//! Finds, pulls, pushes and uploads images.

mod admission;
mod exchange;
mod layout_error;
mod pack;
mod resolve;
mod upload;

pub use admission::report_admitted;
pub use exchange::{ImageTransferResult, describe_move, digest, find, find_stored, pull, push};
pub use layout_error::layout_error;
pub(crate) use pack::FilesImage;
pub use pack::{PackedImage, archive_error, single_layer_image};
pub(crate) use resolve::{ResolvedImage, preview, stage};
pub use resolve::{describe_digest_change, resolve, resolve_quietly};
pub(crate) use upload::has_blobs;
pub use upload::{ImageDestination, find_as, load_as, store, upload};
