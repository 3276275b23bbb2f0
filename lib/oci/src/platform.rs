//! The platform for which an image is built.

use std::fmt;

use bulkhead_proto::platform::{OS, normalize_architecture};
use serde::{Deserialize, Serialize};

/// The CPU architecture that this binary was built for, named as in OCI images and Go (such as `amd64`).
pub const HOST_ARCHITECTURE: &str = match std::env::consts::ARCH.as_bytes() {
    b"x86_64" => "amd64",
    b"aarch64" => "arm64",
    _ => "unknown",
};

/// An operating system and a CPU architecture.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform {
    /// The CPU architecture, such as `amd64`.
    pub architecture: String,
    /// The operating system, such as `linux`.
    pub os: String,
    /// The version of the instruction set, such as `v3`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
}

impl Platform {
    /// Returns the platform for Linux on `architecture`.
    pub fn linux(architecture: &str) -> Self {
        Self {
            architecture: architecture.to_owned(),
            os: OS.to_owned(),
            variant: None,
        }
    }

    /// Returns the OCI name of the architecture, or `None` if the operating system is not Linux.
    pub fn linux_architecture(&self) -> Option<&str> {
        (self.os == OS).then(|| normalize_architecture(&self.architecture))
    }
}

/// Formats the platform as `OS/ARCHITECTURE`. Both come from an image, so they are truncated.
impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.40}/{:.40}", self.os, self.architecture)
    }
}
