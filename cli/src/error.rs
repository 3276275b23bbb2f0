//! The errors that the CLI prints, which are those of the client library.

#[cfg(test)]
mod golden;

pub(crate) use bulkhead_client::error::{CHECK_PATH_HINT, from_status};
pub use bulkhead_client::{ClientError as CliError, Code, Exit};
