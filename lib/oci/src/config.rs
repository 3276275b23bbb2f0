//! Image configs (image specification, config.md).

use std::collections::BTreeMap;

use bulkhead_proto::Digest;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::Platform;

/// The platform, the root file system and the execution parameters of an image.
///
/// `E` is the type of the execution parameters. A caller that does not need them skips them with [`IgnoredAny`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ImageConfig<E = ExecutionConfig> {
    // Not a flattened `Platform`: serde would then keep all unknown fields in memory instead of skipping them.
    /// The operating system.
    pub os: String,
    /// The CPU architecture.
    pub architecture: String,
    /// The settings for running the image, such as its command and environment.
    pub config: Option<E>,
    /// The root file system.
    pub rootfs: RootFs,
}

impl<E> ImageConfig<E> {
    /// Returns the platform for which the image is built.
    pub fn platform(&self) -> Platform {
        Platform {
            architecture: self.architecture.clone(),
            os: self.os.clone(),
            variant: None,
        }
    }
}

/// The layers of an image's root file system.
#[derive(Debug, Serialize, Deserialize)]
pub struct RootFs {
    /// The type of the root file system. A manager requires [`RootFs::LAYERS`].
    #[serde(rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The digests of the uncompressed layers, lowest first.
    pub diff_ids: Vec<String>,
}

impl RootFs {
    /// The only type of root file system that the specification defines.
    pub const LAYERS: &str = "layers";

    /// Parses the diff ids, which are the digests of the image's uncompressed layers. Returns an empty list
    /// if any of them is invalid, because skipping one would pair the rest with the wrong layers.
    pub fn parse_diff_ids(&self) -> Vec<Digest> {
        let digests: Result<_, _> = self.diff_ids.iter().map(|id| id.parse()).collect();
        digests.unwrap_or_default()
    }
}

/// The defaults for running a container from an image.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ExecutionConfig {
    /// The executable and its fixed arguments.
    pub entrypoint: Option<Vec<String>>,
    /// The default arguments of the entry point.
    pub cmd: Option<Vec<String>>,
    /// Environment variables, as `NAME=value`.
    pub env: Option<Vec<String>>,
    /// The user, as `user[:group]`.
    pub user: Option<String>,
    /// The working directory.
    pub working_dir: Option<String>,
    /// The signal that stops the container, such as `SIGTERM`.
    pub stop_signal: Option<String>,
    /// The mount points of volumes, as keys.
    pub volumes: Option<BTreeMap<String, IgnoredAny>>,
    /// The exposed ports, as keys such as `80/tcp`.
    pub exposed_ports: Option<BTreeMap<String, IgnoredAny>>,
    /// The health check.
    pub healthcheck: Option<Healthcheck>,
    /// The shell that runs a `CMD-SHELL` health check.
    pub shell: Option<Vec<String>>,
}

/// Docker's health check extension to the specification. Durations are in nanoseconds.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Healthcheck {
    /// `NONE`, or `CMD` or `CMD-SHELL` followed by the command.
    pub test: Option<Vec<String>>,
    /// The time between checks.
    pub interval: Option<i64>,
    /// The time after which a check fails.
    pub timeout: Option<i64>,
    /// The time after the start during which failures do not count.
    pub start_period: Option<i64>,
    /// The time between checks during the start period.
    pub start_interval: Option<i64>,
    /// The number of consecutive failures after which the container is unhealthy.
    pub retries: Option<i64>,
}
