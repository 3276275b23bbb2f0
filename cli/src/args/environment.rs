//! Settings that the CLI reads from its environment variables and its terminal.

use std::ffi::OsStr;
use std::io::IsTerminal;
use std::path::PathBuf;

use bulkhead_client::ClientConfig;
use bulkhead_client::environment::config_directory;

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
        let dumb = std::env::var_os("TERM").is_none_or(|term| term == OsStr::new("dumb"));
        Self {
            config: config_directory(),
            user: std::env::var_os("USER")
                .map_or_else(String::new, |user| user.to_string_lossy().into_owned()),
            stdout_terminal: std::io::stdout().is_terminal(),
            stderr_terminal: std::io::stderr().is_terminal() && !dumb,
            stdin_terminal: std::io::stdin().is_terminal(),
            may_prompt: true,
            signing_key_files: Vec::new(),
        }
    }

    /// Returns where the client library finds contexts and keys.
    pub(crate) fn client_config(&self) -> ClientConfig {
        ClientConfig {
            directory: self.config.clone(),
            signing_key_files: self.signing_key_files.clone(),
        }
    }
}
