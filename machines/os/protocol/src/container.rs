//! The containers that an image runs without the cluster: its `onboot` steps and its `services`.
//!
//! Each container has a directory below [`CONTAINER_DIRECTORY`], with its [`ContainerConfig`] and its layers. Init passes that
//! directory to `bulkhead-launcher --run-container`.

use serde::{Deserialize, Serialize};

/// The directory that has one subdirectory for each container.
pub const CONTAINER_DIRECTORY: &str = "/usr/lib/bulkhead/containers";
/// The [`ContainerConfig`] as JSON, in a container's directory.
pub const CONFIG_FILE: &str = "container.json";

/// The settings of a container. The builder has already merged those of `os.yml` with those of the container's image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerConfig {
    /// The name, which is also the container's host name.
    pub name: String,
    /// The layers, base first.
    pub layers: Vec<ContainerLayer>,
    /// The executable and its arguments.
    pub command: Vec<String>,
    /// The environment variables.
    pub environment: Vec<(String, String)>,
    /// The user, as `USER` or `USER:GROUP`. Empty selects the root of the container's user namespace.
    pub user: String,
    /// The absolute working directory, or empty for `/`.
    pub working_dir: String,
    /// The number of the signal that stops the container, or 0 for SIGTERM.
    pub stop_signal: u32,
    /// The paths of the machine that the container can access.
    pub mounts: Vec<ContainerMount>,
    /// Whether the container uses the machine's network. Otherwise it has only a loopback interface.
    pub host_network: bool,
}

/// A layer of a container's image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerLayer {
    /// The name of the layer's archive, in the container's directory.
    pub file: String,
    /// The digest of the uncompressed archive: `sha256:` and 64 hexadecimal digits.
    pub diff_id: String,
    /// The compression of the archive.
    pub compression: ArchiveCompression,
}

/// The compression of a layer's archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ArchiveCompression {
    /// A plain tar archive.
    None,
    /// The archive is compressed with gzip.
    Gzip,
    /// The archive is compressed with zstd.
    Zstd,
}

/// A bind mount of a file or a directory of the machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerMount {
    /// The absolute path on the machine.
    pub source: String,
    /// The absolute path in the container.
    pub target: String,
    /// Whether the container may write to it.
    pub writable: bool,
}
