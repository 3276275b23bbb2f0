//! Parsers for flag values, input files and environment variables.

pub mod environment;
pub(crate) mod field;
pub(crate) mod input;
pub(crate) mod mount;
#[doc(hidden)]
pub mod quantity;
pub mod redact;
