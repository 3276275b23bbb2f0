//! The platform for which an image is built.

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
}

impl Platform {
    /// Returns the platform for Linux on `architecture`.
    pub fn linux(architecture: &str) -> Self {
        Self {
            architecture: architecture.to_owned(),
            os: "linux".to_owned(),
        }
    }

    /// Returns whether this platform is Linux on `architecture`.
    pub fn is_linux_on(&self, architecture: &str) -> bool {
        self.os == "linux" && self.architecture == architecture
    }
}
