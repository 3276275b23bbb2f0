//! The machine's daemon: its user, its directories, its command line, and the file with which it enters the cluster.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bulkhead_os_protocol::control::SOCKET_VARIABLE;
use bulkhead_os_protocol::instance::{Enrollment, MachineRole};
use bulkhead_os_protocol::system::{
    ALLOWLIST_PATH, BINARY_DIRECTORY, DaemonSettings, SYSTEM_CONFIG_PATH, SystemConfig, TRUST_PIN_PATH,
};
use rustix::process::Signal;

use crate::error::{ErrorContext, InitError};
use crate::supervisor::{ProcessSpec, ProcessUser};

pub(crate) const DEFAULT_RUN_DIRECTORY: &str = "/run/bulkhead-init";
/// The launcher's default for the worker. The proxy has the next id.
const WORKER_UID: u32 = 0x6fff_ff00;
const MANAGER_UID: u32 = WORKER_UID + 2;
const MANAGER_PORT: u16 = 7443;
const MANAGER_STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Each task's own grace period normally ends the wait long before this limit.
const LAUNCHER_STOP_TIMEOUT: Duration = Duration::from_secs(600);

/// The directories of a machine. All paths are absolute.
#[derive(Debug, Clone)]
pub(crate) struct MachinePaths {
    /// Contains the daemons' binaries.
    pub binaries: PathBuf,
    /// Survives a reboot.
    pub data: PathBuf,
    /// Holds the control socket and the join token, and should be a tmpfs.
    pub run: PathBuf,
}

impl MachinePaths {
    pub(crate) fn socket(&self) -> PathBuf {
        self.run.join("init.sock")
    }

    /// Resolves an absolute path of the image. In a network namespace, the image is unpacked in a directory of the host.
    pub(crate) fn in_image(&self, path: &str) -> PathBuf {
        let depth = Path::new(BINARY_DIRECTORY).components().count() - 1;
        let root = self.binaries.ancestors().nth(depth);
        root.expect("the binaries are inside the image")
            .join(path.trim_start_matches('/'))
    }

    /// Reads the image's settings. A machine that runs no built image has the defaults.
    pub(crate) fn read_system_config(&self) -> Result<SystemConfig, InitError> {
        let path = self.in_image(SYSTEM_CONFIG_PATH);
        let action = format!("read {}", path.display());
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SystemConfig::default()),
            json => serde_json::from_slice(&json.context(&action)?).context(action),
        }
    }

    fn token_file(&self) -> PathBuf {
        self.run.join("join-token")
    }

    fn rejoin_token_file(&self) -> PathBuf {
        self.run.join("rejoin-token")
    }

    fn bootstrap_file(&self) -> PathBuf {
        self.run.join("bootstrap.json")
    }

    /// Returns the path of the file that records that the machine has entered a cluster.
    fn enrolled_marker(&self) -> PathBuf {
        self.data.join("enrolled")
    }
}

/// The manager, or the launcher with its worker.
#[derive(Debug, Clone)]
pub(crate) struct NodeDaemon {
    pub name: String,
    pub role: MachineRole,
    pub settings: DaemonSettings,
    pub paths: MachinePaths,
}

impl NodeDaemon {
    /// Returns the user that reads the join token and connects to the control socket.
    pub(crate) fn uid(&self) -> u32 {
        match self.role {
            MachineRole::Manager => MANAGER_UID,
            MachineRole::Worker => WORKER_UID,
        }
    }

    fn role_name(&self) -> &'static str {
        match self.role {
            MachineRole::Manager => "manager",
            MachineRole::Worker => "worker",
        }
    }

    fn data_directory(&self) -> PathBuf {
        self.paths.data.join(self.role_name())
    }

    fn key_file(&self) -> PathBuf {
        self.data_directory().join(match self.role {
            MachineRole::Manager => "keys",
            MachineRole::Worker => "worker/node.key",
        })
    }

    /// Creates the daemon's directories. Unless the machine has entered a cluster before, writes the file with which it does so.
    pub(crate) fn prepare(&self, enrollment: &Enrollment) -> Result<(), InitError> {
        create_shared_directory(&self.paths.run)?;
        create_shared_directory(&self.paths.data)?;
        match self.role {
            MachineRole::Manager => {
                let directory = self.data_directory();
                let action = format!("create {}", directory.display());
                if !directory.exists() {
                    fs::create_dir(&directory).context(&action)?;
                    fs::set_permissions(&directory, Permissions::from_mode(0o700)).context(&action)?;
                }
                lchown(&directory, Some(MANAGER_UID), Some(MANAGER_UID)).context(action)?;
            }
            MachineRole::Worker => {} // the launcher creates its own
        }
        self.remove_secret_files()?;
        if self.complete_enrollment()? {
            return self.offer_rejoin(enrollment);
        }
        let written = match enrollment {
            Enrollment::JoinToken(token) if token.is_empty() => return Err(InitError::NoEnrollment),
            Enrollment::JoinToken(token) => self
                .create_secret_file(&self.paths.token_file())
                .and_then(|mut file| file.write_all(token.as_bytes())),
            Enrollment::Bootstrap(bootstrap) => self
                .create_secret_file(&self.paths.bootstrap_file())
                .and_then(|file| Ok(serde_json::to_writer(file, bootstrap)?)),
        };
        written.context(format!(
            "write the enrollment file in {}",
            self.paths.run.display()
        ))
    }

    /// Passes the configuration's token to a worker that has a key. The worker decides whether it may use the token.
    fn offer_rejoin(&self, enrollment: &Enrollment) -> Result<(), InitError> {
        match (self.role, enrollment) {
            (MachineRole::Worker, Enrollment::JoinToken(token))
                if !token.is_empty() && self.key_file().exists() =>
            {
                let path = self.paths.rejoin_token_file();
                self.create_secret_file(&path)
                    .and_then(|mut file| file.write_all(token.as_bytes()))
                    .context(format!("write {}", path.display()))
            }
            (MachineRole::Worker | MachineRole::Manager, _) => Ok(()),
        }
    }

    /// Returns whether the machine has entered a cluster, and if so, deletes the file with which it did.
    ///
    /// The answer stays `true` after the node is removed and has deleted its key. Otherwise, the first manager would create the
    /// cluster a second time at its next boot.
    pub(crate) fn complete_enrollment(&self) -> Result<bool, InitError> {
        let marker = self.paths.enrolled_marker();
        if !marker.exists() && !self.key_file().exists() {
            return Ok(false);
        }
        self.remove_enrollment_files()?;
        if !marker.exists() {
            let created = File::create(&marker).and_then(|file| file.sync_all());
            created.context(format!("create {}", marker.display()))?;
        }
        Ok(true)
    }

    /// Deletes all files that [`Self::prepare`] has written into the run directory.
    pub(crate) fn remove_secret_files(&self) -> Result<(), InitError> {
        self.remove_enrollment_files()?;
        remove_if_present(&self.paths.rejoin_token_file())
    }

    /// Deletes the join token or the bootstrap file.
    fn remove_enrollment_files(&self) -> Result<(), InitError> {
        remove_if_present(&self.paths.token_file())?;
        remove_if_present(&self.paths.bootstrap_file())
    }

    fn create_secret_file(&self, path: &Path) -> io::Result<File> {
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o400)
            .open(path)?;
        fchown(&file, Some(self.uid()), Some(self.uid()))?;
        Ok(file)
    }

    /// Returns the process to supervise. `address` is the address at which other nodes reach this one.
    pub(crate) fn process(&self, address: Option<IpAddr>) -> ProcessSpec {
        let (user, stop_signal, stop_timeout) = match self.role {
            MachineRole::Manager => (
                ProcessUser::Unprivileged(MANAGER_UID),
                Signal::TERM,
                MANAGER_STOP_TIMEOUT,
            ),
            // SIGTERM would leave the tasks running.
            MachineRole::Worker => (ProcessUser::Root, Signal::USR1, LAUNCHER_STOP_TIMEOUT),
        };
        let daemon = self.clone();
        ProcessSpec {
            name: self.role_name().to_owned(),
            command: Box::new(move || daemon.command(address)),
            user,
            stop_signal,
            stop_timeout,
        }
    }

    fn command(&self, address: Option<IpAddr>) -> Command {
        let mut command = Command::new(self.paths.binaries.join(match self.role {
            MachineRole::Manager => "bulkhead-manager",
            MachineRole::Worker => "bulkhead-launcher",
        }));
        command.env_clear().env(SOCKET_VARIABLE, self.paths.socket());
        command.arg("--data").arg(self.data_directory());
        match self.role {
            MachineRole::Manager => {
                if let Some(address) = address {
                    let address = SocketAddr::new(address, MANAGER_PORT).to_string();
                    command.args(["--listen", &address, "--advertise", &address]);
                }
            }
            MachineRole::Worker => {
                command
                    .arg("--trust-file")
                    .arg(self.paths.in_image(TRUST_PIN_PATH));
                command
                    .arg("--allowlist")
                    .arg(self.paths.in_image(ALLOWLIST_PATH));
                command.args(["--worker-uid", &WORKER_UID.to_string(), "--"]);
                command.args(address.map(|address| format!("--advertise={address}")));
            }
        }
        command.args(self.optional_flags());
        for (flag, file) in [
            ("--token-file", self.paths.token_file()),
            ("--rejoin-token-file", self.paths.rejoin_token_file()),
            ("--bootstrap-file", self.paths.bootstrap_file()),
        ] {
            if file.exists() {
                command.args(["--name", &self.name, flag]).arg(file);
            }
        }
        command
    }

    /// Returns the flags for the image's settings that apply to this machine's role.
    fn optional_flags(&self) -> Vec<String> {
        let settings = &self.settings;
        // The address of a machine can change, and init configures only IPv4.
        let address = |port: Option<u16>| Some(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port?)).to_string());
        let file = |path: Option<&str>| Some(self.paths.in_image(path?).display().to_string());
        let of_role = match self.role {
            MachineRole::Manager => vec![
                ("--send-audit", settings.send_audit.clone()),
                ("--send-audit-ca", file(settings.send_audit_ca.as_deref())),
            ],
            MachineRole::Worker => vec![
                ("--health-address", address(settings.health_port)),
                ("--manager", settings.manager.clone()),
                ("--send-logs", settings.send_logs.clone()),
                ("--send-logs-ca", file(settings.send_logs_ca.as_deref())),
            ],
        };
        let flags = [("--metrics-address", address(settings.metrics_port))]
            .into_iter()
            .chain(of_role);
        flags
            .filter_map(|(flag, value)| Some(format!("{flag}={}", value?)))
            .collect()
    }
}

/// Creates a directory that other users can traverse but not list.
fn create_shared_directory(path: &Path) -> Result<(), InitError> {
    let action = format!("create {}", path.display());
    fs::create_dir_all(path).context(&action)?;
    fs::set_permissions(path, Permissions::from_mode(0o711)).context(&action)?;
    for ancestor in path.ancestors() {
        if fs::metadata(ancestor).context(&action)?.mode() & 0o001 == 0 {
            return Err(InitError::UnreachableDirectory {
                path: path.to_owned(),
                ancestor: ancestor.to_owned(),
            });
        }
    }
    Ok(())
}

pub(crate) fn remove_if_present(path: &Path) -> Result<(), InitError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.context(format!("delete {}", path.display())),
    }
}
