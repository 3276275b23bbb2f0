//! Settings that the CLI reads from its environment variables and its terminal.

use std::ffi::OsStr;
use std::io::IsTerminal;
use std::path::PathBuf;

/// The process environment of one invocation.
#[derive(Debug, Clone)]
pub struct ProcessEnvironment {
    /// Configuration directory, which holds contexts and their keys.
    pub config: PathBuf,
    /// The login name of the user, which is the default name of a new cluster's first operator.
    pub user: String,
    /// Whether results go to a terminal.
    pub stdout_terminal: bool,
    /// Whether progress goes to a terminal that can repaint.
    pub stderr_terminal: bool,
    /// Whether the user can be prompted.
    pub stdin_terminal: bool,
}

impl ProcessEnvironment {
    /// Reads the process's environment.
    pub fn from_process() -> Self {
        let home = directory_from_env("HOME").unwrap_or_else(|| PathBuf::from("/"));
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
        }
    }
}

/// Returns all environment variables that are valid UTF-8, for interpolation in stack files.
pub(crate) fn variables() -> Vec<(String, String)> {
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    std::env::vars_os().filter_map(text).collect()
}

/// Returns the user's data directory (`$XDG_DATA_HOME`).
pub(crate) fn data_directory() -> PathBuf {
    let home = || directory_from_env("HOME").unwrap_or_else(|| PathBuf::from("/"));
    directory_from_env("XDG_DATA_HOME").unwrap_or_else(|| home().join(".local/share"))
}

/// Returns the absolute directory in the variable `name`. The XDG Base Directory Specification requires
/// ignoring relative paths.
fn directory_from_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name)
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
}
