//! The errors that the CLI prints, which are those of the client library.

#[cfg(test)]
mod golden;

use std::fmt::Display;
use std::path::Path;

use bulkhead_client::error::ResultExt;
pub(crate) use bulkhead_client::error::{CHECK_PATH_HINT, from_status};
pub use bulkhead_client::{ClientError as CliError, Code, Exit};

/// [`ResultExt`], for the errors of commands.
pub(crate) trait CliResultExt<T>: ResultExt<T> {
    /// Maps the error to a [`CliError`] with this code, location and hint.
    fn or_cli_error(self, code: Code, subject: impl Display, help: &str) -> Result<T, CliError> {
        self.or_error(code, subject, help)
    }

    /// Maps the error to a [`CliError`] for the unreadable file at `path`.
    fn or_unreadable(self, path: &Path) -> Result<T, CliError> {
        ResultExt::or_unreadable(self, path)
    }
}

impl<T, E: Display> CliResultExt<T> for Result<T, E> {}
