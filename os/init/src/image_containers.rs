//! The containers of the image: its `onboot` steps and its `services`. Each runs under its own launcher in the foreground, so init
//! supervises it like any other process.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bulkhead_os_protocol::container::CONTAINER_DIRECTORY;
use bulkhead_os_protocol::system::{BINARY_DIRECTORY, SYSTEM_CONFIG_PATH, SystemConfig};
use rustix::process::Signal;

use crate::daemon::MachinePaths;
use crate::error::{ErrorContext, InitError};
use crate::supervisor::{ProcessSpec, ProcessUser};

/// The launcher kills its container after 10 seconds, and then needs time to clean up.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The containers that the image lists.
#[derive(Debug)]
pub(crate) struct ImageContainers {
    system: SystemConfig,
    paths: MachinePaths,
}

impl ImageContainers {
    /// Reads the list from the image. A machine that runs no built image has no containers.
    pub(crate) fn read(paths: &MachinePaths) -> Result<Self, InitError> {
        let path = image_path(paths, SYSTEM_CONFIG_PATH);
        let action = format!("read {}", path.display());
        let system = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => SystemConfig::default(),
            json => serde_json::from_slice(&json.context(&action)?).context(action)?,
        };
        Ok(Self {
            system,
            paths: paths.clone(),
        })
    }

    /// Returns the process and the timeout of each `onboot` step, in order.
    pub(crate) fn onboot_steps(&self) -> Vec<(ProcessSpec, Duration)> {
        let steps = self.system.onboot.iter();
        steps
            .map(|step| (self.process(&step.name), Duration::from_millis(step.timeout_ms)))
            .collect()
    }

    /// Returns the process of each service.
    pub(crate) fn services(&self) -> Vec<ProcessSpec> {
        self.system
            .services
            .iter()
            .map(|name| self.process(name))
            .collect()
    }

    fn process(&self, name: &str) -> ProcessSpec {
        let launcher = self.paths.binaries.join("bulkhead-launcher");
        let data = self.paths.data.join("containers").join(name);
        let directory = image_path(&self.paths, CONTAINER_DIRECTORY).join(name);
        let command = move || {
            let mut command = Command::new(&launcher);
            command
                .env_clear()
                .arg("--data")
                .arg(&data)
                .arg("--run-container")
                .arg(&directory);
            command
        };
        ProcessSpec {
            name: name.to_owned(),
            command: Box::new(command),
            user: ProcessUser::Root,
            stop_signal: Signal::TERM,
            stop_timeout: STOP_TIMEOUT,
        }
    }
}

/// Resolves an absolute path of the image. In a network namespace, the image is unpacked in a directory of the host.
fn image_path(paths: &MachinePaths, path: &str) -> PathBuf {
    let depth = Path::new(BINARY_DIRECTORY).components().count() - 1;
    let root = paths
        .binaries
        .ancestors()
        .nth(depth)
        .expect("the binaries are inside the image");
    root.join(path.trim_start_matches('/'))
}
