//! The machine's daemons: their users, their directories, their command lines, and the files with which they enter the cluster.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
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

use crate::control::SocketUsers;
use crate::error::{ErrorContext, InitError};
use crate::supervisor::{ProcessSpec, ProcessUser};

pub(crate) const DEFAULT_RUN_DIRECTORY: &str = "/run/bulkhead-init";
/// The launcher's default for the worker. The proxy has the next id, and the launcher also uses the third next.
const WORKER_UID: u32 = 0x6fff_ff00;
const MANAGER_UID: u32 = WORKER_UID + 2;
pub(crate) const DIAGNOSTICS_UID: u32 = WORKER_UID + 4;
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
    /// Whether init has unlocked `data`, which the author of the configuration must then not be able to read.
    pub is_encrypted: bool,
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

    /// Returns the path of the file in which a manager passes a join token to the worker of its machine.
    fn worker_token_file(&self) -> PathBuf {
        self.run.join("worker-token")
    }

    fn rejoin_token_file(&self) -> PathBuf {
        self.run.join("rejoin-token")
    }

    fn bootstrap_file(&self) -> PathBuf {
        self.run.join("bootstrap.json")
    }

    /// Returns the path of the file that records that the machine has entered a cluster.
    pub(crate) fn enrolled_marker(&self) -> PathBuf {
        self.data.join("enrolled")
    }
}

/// The manager, or the launcher with its worker.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DaemonKind {
    Manager,
    Worker,
}

impl DaemonKind {
    /// Returns the name of the daemon's data directory, which is also the source of its log lines.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        }
    }
}

/// The daemons of a machine.
#[derive(Debug, Clone)]
pub(crate) struct NodeDaemons {
    pub name: String,
    pub role: MachineRole,
    pub settings: DaemonSettings,
    /// The unspecified address of the IP version that the cluster uses.
    pub wildcard: IpAddr,
    pub paths: MachinePaths,
}

impl NodeDaemons {
    /// Returns the user that reads the configuration's enrollment, and owns the control socket.
    fn uid(&self) -> u32 {
        match self.role {
            MachineRole::Manager | MachineRole::Both => MANAGER_UID,
            MachineRole::Worker => WORKER_UID,
        }
    }

    pub(crate) fn socket_users(&self) -> SocketUsers {
        SocketUsers {
            owner: self.uid(),
            restricted: match self.role {
                MachineRole::Both => Some(WORKER_UID),
                MachineRole::Manager | MachineRole::Worker => None,
            },
        }
    }

    fn data_directory(&self, kind: DaemonKind) -> PathBuf {
        self.paths.data.join(kind.name())
    }

    fn key_file(&self, kind: DaemonKind) -> PathBuf {
        self.data_directory(kind).join(match kind {
            DaemonKind::Manager => "keys",
            DaemonKind::Worker => "worker/node.key",
        })
    }

    /// Creates the daemon's directories. Unless the machine has entered a cluster before, writes the file with which it does so.
    pub(crate) fn prepare(&self, enrollment: &Enrollment) -> Result<(), InitError> {
        create_shared_directory(&self.paths.run)?;
        create_shared_directory(&self.paths.data)?;
        match self.role {
            MachineRole::Manager | MachineRole::Both => {
                let directory = self.data_directory(DaemonKind::Manager);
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
        let written = written.and_then(|()| match self.role {
            MachineRole::Both => self.create_worker_token_file(),
            MachineRole::Manager | MachineRole::Worker => Ok(()),
        });
        written.context(format!(
            "write the enrollment file in {}",
            self.paths.run.display()
        ))
    }

    /// Passes the configuration's token to a worker that has a key. The worker decides whether it may use the token.
    fn offer_rejoin(&self, enrollment: &Enrollment) -> Result<(), InitError> {
        match (self.role, enrollment) {
            (MachineRole::Worker, Enrollment::JoinToken(token))
                if !token.is_empty() && self.key_file(DaemonKind::Worker).exists() =>
            {
                let path = self.paths.rejoin_token_file();
                self.create_secret_file(&path)
                    .and_then(|mut file| file.write_all(token.as_bytes()))
                    .context(format!("write {}", path.display()))
            }
            (MachineRole::Worker | MachineRole::Manager | MachineRole::Both, _) => Ok(()),
        }
    }

    /// Returns whether the machine has entered a cluster, and if so, deletes the file with which it did.
    ///
    /// The answer stays `true` after the node is removed and has deleted its key. Otherwise, the first manager would create the
    /// cluster a second time at its next boot.
    pub(crate) fn complete_enrollment(&self) -> Result<bool, InitError> {
        let marker = self.paths.enrolled_marker();
        // Whoever can damage an encrypted disk must not make its machine join another cluster.
        let exists = |path: &Path| path.try_exists().context(format!("find {}", path.display()));
        // The key of either daemon counts, so that a configuration with another role does not make the machine new.
        let has_key = exists(&self.key_file(DaemonKind::Worker))?
            || match self.role {
                MachineRole::Manager | MachineRole::Worker => exists(&self.key_file(DaemonKind::Manager))?,
                MachineRole::Both => false, // the worker has yet to get its token from the manager
            };
        if !exists(&marker)? && !has_key {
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

    /// Deletes the join tokens and the bootstrap file.
    fn remove_enrollment_files(&self) -> Result<(), InitError> {
        remove_if_present(&self.paths.worker_token_file())?;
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

    /// Creates an empty file that only the manager can write, and only the worker can read.
    fn create_worker_token_file(&self) -> io::Result<()> {
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o240)
            .open(self.paths.worker_token_file())?;
        fchown(&file, Some(MANAGER_UID), Some(WORKER_UID))
    }

    /// Returns the processes to supervise. `address` is the address at which other nodes reach this machine.
    pub(crate) fn processes(&self, address: Option<IpAddr>) -> Vec<ProcessSpec> {
        let kinds: &[DaemonKind] = match self.role {
            MachineRole::Manager => &[DaemonKind::Manager],
            MachineRole::Worker => &[DaemonKind::Worker],
            // The manager stops last, so that the worker can report its stopped tasks.
            MachineRole::Both => &[DaemonKind::Manager, DaemonKind::Worker],
        };
        kinds.iter().map(|&kind| self.process(kind, address)).collect()
    }

    fn process(&self, kind: DaemonKind, address: Option<IpAddr>) -> ProcessSpec {
        let (user, stop_signal, stop_timeout) = match kind {
            DaemonKind::Manager => (
                ProcessUser::Unprivileged(MANAGER_UID),
                Signal::TERM,
                MANAGER_STOP_TIMEOUT,
            ),
            // SIGTERM would leave the tasks running.
            DaemonKind::Worker => (ProcessUser::Root, Signal::USR1, LAUNCHER_STOP_TIMEOUT),
        };
        let after_stop = match kind {
            DaemonKind::Manager => None,
            // A launcher that is restarting, or that crashes during the shutdown, stops no tasks.
            DaemonKind::Worker => {
                let mut command = self.base_command(kind);
                command.arg("--stop-tasks");
                Some(command)
            }
        };
        let daemons = self.clone();
        ProcessSpec {
            name: kind.name().to_owned(),
            command: Box::new(move || daemons.command(kind, address)),
            user,
            stop_signal,
            stop_timeout,
            after_stop,
        }
    }

    fn base_command(&self, kind: DaemonKind) -> Command {
        let mut command = Command::new(self.paths.binaries.join(match kind {
            DaemonKind::Manager => "bulkhead-manager",
            DaemonKind::Worker => "bulkhead-launcher",
        }));
        command.env_clear().env(SOCKET_VARIABLE, self.paths.socket());
        let DaemonSettings {
            http_proxy, no_proxy, ..
        } = &self.settings;
        for (name, value) in [
            ("HTTP_PROXY", http_proxy),
            ("HTTPS_PROXY", http_proxy),
            ("NO_PROXY", no_proxy),
        ] {
            command.envs(value.iter().map(|value| (name, value)));
        }
        command.arg("--data").arg(self.data_directory(kind));
        command
    }

    fn command(&self, kind: DaemonKind, address: Option<IpAddr>) -> Command {
        let mut command = self.base_command(kind);
        match kind {
            DaemonKind::Manager => {
                if let Some(address) = address {
                    let address = SocketAddr::new(address, MANAGER_PORT).to_string();
                    command.args(["--listen", &address, "--advertise", &address]);
                }
            }
            DaemonKind::Worker => {
                // With this flag, the proxy outlives the launcher. Init never kills a cgroup, so its own will do.
                command.args(["--task-cgroup", "/proc/self/cgroup"]);
                command
                    .arg("--trust-file")
                    .arg(self.paths.in_image(TRUST_PIN_PATH));
                command
                    .arg("--allowlist")
                    .arg(self.paths.in_image(ALLOWLIST_PATH));
                command.args(["--worker-uid", &WORKER_UID.to_string(), "--"]);
                command.args(address.map(|address| format!("--advertise={address}")));
                if self.paths.is_encrypted && self.paths.rejoin_token_file().exists() {
                    command.arg("--require-successor");
                }
            }
        }
        command.args(self.optional_flags(kind));
        let mut files = self.enrollment_files(kind);
        files.retain(|(_, file)| file.exists());
        if !files.is_empty() {
            command.args(["--name", &self.name]);
        }
        for (flag, file) in files {
            command.arg(flag).arg(file);
        }
        command
    }

    /// Returns the files with which a daemon may enter the cluster, and their flags.
    fn enrollment_files(&self, kind: DaemonKind) -> Vec<(&'static str, PathBuf)> {
        let paths = &self.paths;
        match (kind, self.role) {
            (DaemonKind::Manager, _) => vec![
                ("--token-file", paths.token_file()),
                ("--bootstrap-file", paths.bootstrap_file()),
                ("--worker-token-file", paths.worker_token_file()),
            ],
            (DaemonKind::Worker, MachineRole::Both | MachineRole::Manager) => {
                vec![("--token-file", paths.worker_token_file())]
            }
            (DaemonKind::Worker, MachineRole::Worker) => vec![
                ("--token-file", paths.token_file()),
                ("--rejoin-token-file", paths.rejoin_token_file()),
            ],
        }
    }

    /// Returns the flags for the image's settings that apply to a daemon.
    fn optional_flags(&self, kind: DaemonKind) -> Vec<String> {
        let settings = &self.settings;
        // The address of a machine can change.
        let address = |port: Option<u16>| Some(SocketAddr::from((self.wildcard, port?)).to_string());
        let file = |path: Option<&str>| Some(self.paths.in_image(path?).display().to_string());
        let manager_metrics_port = match self.role {
            MachineRole::Manager => settings.manager_metrics_port.or(settings.metrics_port),
            MachineRole::Both | MachineRole::Worker => settings.manager_metrics_port,
        };
        let flags = match kind {
            DaemonKind::Manager => vec![
                ("--metrics-address", address(manager_metrics_port)),
                ("--send-audit", settings.send_audit.clone()),
                ("--send-audit-ca", file(settings.send_audit_ca.as_deref())),
            ],
            DaemonKind::Worker => vec![
                ("--metrics-address", address(settings.metrics_port)),
                ("--health-address", address(settings.health_port)),
                ("--manager", settings.manager.clone()),
                ("--send-logs", settings.send_logs.clone()),
                ("--send-logs-ca", file(settings.send_logs_ca.as_deref())),
            ],
        };
        flags
            .into_iter()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn daemons_in(directory: &Path, role: MachineRole) -> NodeDaemons {
        NodeDaemons {
            name: "one".to_owned(),
            role,
            settings: DaemonSettings::default(),
            wildcard: std::net::Ipv4Addr::UNSPECIFIED.into(),
            paths: MachinePaths {
                binaries: BINARY_DIRECTORY.into(),
                data: directory.to_owned(),
                is_encrypted: true,
                run: directory.join("run"),
            },
        }
    }

    fn create_file(path: &Path) {
        fs::create_dir_all(path.parent().expect("a parent")).expect("create a directory");
        fs::write(path, "").expect("write");
    }

    #[test]
    fn only_a_rejoin_of_an_encrypted_worker_requires_a_successor() {
        let scratch = tempfile::tempdir().expect("create a directory");
        let mut daemons = daemons_in(scratch.path(), MachineRole::Worker);
        let is_required = |daemons: &NodeDaemons| {
            let command = daemons.command(DaemonKind::Worker, None);
            command.get_args().any(|flag| flag == "--require-successor")
        };
        assert!(!is_required(&daemons));
        create_file(&daemons.paths.rejoin_token_file());
        assert!(is_required(&daemons));
        daemons.paths.is_encrypted = false;
        assert!(!is_required(&daemons));
    }

    #[test]
    fn machine_with_the_key_of_another_role_does_not_count_as_new() {
        for (joined, role) in [
            (DaemonKind::Manager, MachineRole::Worker),
            (DaemonKind::Worker, MachineRole::Manager),
            (DaemonKind::Worker, MachineRole::Both),
        ] {
            let scratch = tempfile::tempdir().expect("create a directory");
            let daemons = daemons_in(scratch.path(), role);
            create_file(&daemons.key_file(joined));
            assert!(daemons.complete_enrollment().expect("readable"), "{role:?}");
        }
    }

    #[test]
    fn machine_with_an_unreadable_marker_does_not_count_as_new() {
        let scratch = tempfile::tempdir().expect("create a directory");
        let daemons = daemons_in(scratch.path(), MachineRole::Manager);
        assert!(!daemons.complete_enrollment().expect("the directory is readable"));
        let marker = daemons.paths.enrolled_marker();
        std::os::unix::fs::symlink(&marker, &marker).expect("create a loop");
        assert!(daemons.complete_enrollment().is_err());
    }
}
