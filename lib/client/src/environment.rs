//! The settings that a client reads from its environment variables.

use std::ffi::OsString;
use std::path::PathBuf;

use bulkhead_platform::secret_variables::is_secret;
pub use bulkhead_platform::secret_variables::{
    CREDENTIAL_PREFIX, CREDENTIAL_VARIABLE, PASSPHRASE_FILE_VARIABLE, PASSPHRASE_VARIABLE,
    SIGNING_KEY_PREFIX, SIGNING_KEY_VARIABLE, child_command,
};

/// Returns the directory with the user's contexts and keys (`$XDG_CONFIG_HOME/bulkhead`).
pub fn config_directory() -> PathBuf {
    directory_from_env("XDG_CONFIG_HOME")
        .unwrap_or_else(|| home_directory().join(".config"))
        .join("bulkhead")
}

/// Returns the value of `BULKHEAD_CREDENTIAL`. An empty value counts as set, because CI systems pass a
/// missing secret as an empty string, and the job must not fall back to another credential.
pub fn credential() -> Option<OsString> {
    std::env::var_os(CREDENTIAL_VARIABLE)
}

/// Returns the environment variables that a stack file can read: those that are valid UTF-8 and not the client's secrets.
pub fn variables() -> Vec<(String, String)> {
    let text =
        |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
    let public = std::env::vars_os().filter(|(name, value)| !is_secret(name, value));
    public.filter_map(text).collect()
}

/// Returns the user's data directory (`$XDG_DATA_HOME`).
pub fn data_directory() -> PathBuf {
    directory_from_env("XDG_DATA_HOME").unwrap_or_else(|| home_directory().join(".local/share"))
}

/// Returns the user's state directory (`$XDG_STATE_HOME`).
pub fn state_directory() -> PathBuf {
    directory_from_env("XDG_STATE_HOME").unwrap_or_else(|| home_directory().join(".local/state"))
}

fn home_directory() -> PathBuf {
    directory_from_env("HOME").unwrap_or_else(|| PathBuf::from("/"))
}

/// Returns the absolute directory in the variable `name`. The XDG Base Directory Specification requires
/// ignoring relative paths.
fn directory_from_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name)
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
}
