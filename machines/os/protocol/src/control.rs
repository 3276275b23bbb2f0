//! The requests that a daemon sends to `bulkhead-init` over its Unix socket.
//!
//! A connection carries one request, as a line of JSON. Init responds with lines of JSON, and then closes the connection.

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// The environment variable in which init passes the path of its socket to the daemons.
pub const SOCKET_VARIABLE: &str = "BULKHEAD_INIT_SOCKET";
/// Maximum length of a line, in either direction.
pub const MAX_LINE_BYTES: usize = 64 << 10;

/// A request to init.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum InitRequest {
    /// Returns the report of the checks at boot.
    Report,
    /// Repeats the checks, adds those of the running machine, and returns the report.
    Diagnose,
    /// Returns log lines, oldest first. Without `follow`, [`InitResponse::LogsEnd`] comes last.
    Logs {
        /// Keep the connection open, and send new lines.
        follow: bool,
        /// The number of existing lines to send; `None` sends all that init has kept.
        tail: Option<u64>,
        /// The sources to include, such as `kernel`, `init`, `manager` or `worker`. Empty includes all.
        sources: Vec<String>,
    },
    /// Stops the tasks and the daemons, and reboots. Init responds with [`InitResponse::Accepted`] first.
    Reboot,
    /// Replaces the grant with which the machine serves its logs and checks directly.
    StoreGrant(EncodedGrant),
    /// Reports why the daemon cannot join its cluster, and what to do.
    JoinFailed(String),
}

/// A grant, which init stores without reading it. It contains a private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedGrant(pub Zeroizing<String>);

impl std::fmt::Debug for EncodedGrant {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EncodedGrant(..)")
    }
}

/// One line of a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum InitResponse {
    /// The image and the results of the checks.
    Report(BootReport),
    /// A log line, without its line break.
    Log {
        /// When init received the line, in milliseconds since the Unix epoch.
        at: i64,
        /// The process that wrote the line, or `kernel`.
        source: String,
        /// The text of the line.
        text: String,
    },
    /// All requested log lines have been sent. Init disconnects a client that stalls, so a closed connection does not prove that.
    LogsEnd,
    /// Init has started to execute the request.
    Accepted,
    /// The request failed for this reason.
    Error(String),
}

/// The image that the machine has booted, and the results of the checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BootReport {
    /// The name of the image; empty if the machine runs no built image.
    pub image_name: String,
    /// The digest of the image, `sha256:` and 64 hexadecimal digits; empty if the machine runs no built image.
    pub image_digest: String,
    /// When init started, in milliseconds since the Unix epoch.
    pub booted_at: i64,
    /// The results of the checks.
    pub checks: Vec<CheckResult>,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckResult {
    /// What was checked, such as `kernel.kptr_restrict`.
    pub name: String,
    /// The required value.
    pub expected: String,
    /// The value that init found.
    pub actual: String,
    /// Whether the value is acceptable.
    pub passed: bool,
}
