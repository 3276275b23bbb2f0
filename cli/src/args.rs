//! Parsers for flag values, terminal input and environment variables.

pub mod environment;
pub(crate) mod field;
pub(crate) mod input;
pub(crate) mod mount;
pub(crate) mod parsers;
#[doc(hidden)]
pub mod quantity;
pub mod redact;
