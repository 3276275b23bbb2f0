//! Settings that the CLI reads from its environment variables and its terminal.

use std::ffi::{OsStr, OsString};
use std::io::IsTerminal;
use std::path::PathBuf;

use bulkhead_platform::secret_variables::is_secret;
pub(crate) use bulkhead_platform::secret_variables::{
    CREDENTIAL_PREFIX, CREDENTIAL_VARIABLE, PASSPHRASE_FILE_VARIABLE, PASSPHRASE_VARIABLE,
    SIGNING_KEY_PREFIX, SIGNING_KEY_VARIABLE, child_command,
};

/// The process environment of one invocation.
#[derive(Debug, Clone)]
pub struct ProcessEnvironment {
    /// Configuration directory, which holds contexts and their keys.
    pub config: PathBuf,
    /// The login name of the user, which is the default name of a new cluster's first administrator.
    pub user: String,
    /// Whether results go to a terminal.
    pub stdout_terminal: bool,
    /// Whether progress goes to a terminal that can repaint.
    pub stderr_terminal: bool,
    /// Whether the user can be prompted.
    pub stdin_terminal: bool,
    /// Whether the CLI may prompt for a passphrase on the controlling terminal.
    pub may_prompt: bool,
    /// The signing keys to use in addition to those in the configuration directory.
    pub signing_key_files: Vec<PathBuf>,
}

impl ProcessEnvironment {
    /// Reads the process's environment.
    pub fn from_process() -> Self {
        let home = home_directory();
        let dumb = std::env::var_os("TERM").is_none_or(|term| term == OsStr::new("dumb"));
        Self {
            config: directory_from_env("XDG_CONFIG_HOME")
                .unwrap_or_else(|| home.join(".config"))
                .join("bulkhead"),
            user: std::env::var_os("USER")
                .map_or_else(String::new, |user| user.to_string_lossy().into_owned()),
            stdout_terminal: std::io::stdout().is_terminal(),
            stderr_terminal: std::io::stderr().is_terminal() && !dumb,
            stdin_terminal: std::io::stdin().is_terminal(),
            may_prompt: true,
            signing_key_files: Vec::new(),
        }
    }
}

/// Returns the value of `BULKHEAD_CREDENTIAL`. An empty value counts as set, because CI systems pass a
/// missing secret as an empty string, and the job must not fall back to another credential.
pub(crate) fn credential() -> Option<OsString> {
    std::env::var_os(CREDENTIAL_VARIABLE)
}

/// Returns the environment variables that a stack file can read: those that are valid UTF-8 and not the CLI's secrets.
pub(crate) fn variables() -> Vec<(String, String)> {
    let text =
        |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
    let public = std::env::vars_os().filter(|(name, value)| !is_secret(name, value));
    public.filter_map(text).collect()
}

/// Returns the user's data directory (`$XDG_DATA_HOME`).
pub(crate) fn data_directory() -> PathBuf {
    directory_from_env("XDG_DATA_HOME").unwrap_or_else(|| home_directory().join(".local/share"))
}

/// Returns the user's state directory (`$XDG_STATE_HOME`).
pub(crate) fn state_directory() -> PathBuf {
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
