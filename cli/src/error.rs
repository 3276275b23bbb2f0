//! The errors that the CLI prints, which are those of the client library.

#[cfg(test)]
mod golden;

pub use bulkhead_client::{ClientError as CliError, Code, Exit};
