//! A proxy that outlives its launcher, so that published ports stay open during a restart.
//!
//! Its standard input is a listening socket in the launcher's state directory, which only root can enter. Each launcher connects to that
//! socket. The proxy is detached only with `--task-cgroup`, because the owner of that cgroup stops the proxy together with the tasks.
//!
//! If its binary or its settings have changed, the launcher starts a new proxy, which takes over the listening sockets. A launcher that
//! starts in the middle of such an upgrade adopts both proxies.

use crate::child_daemon::ChildDaemonKind;
use crate::safe_fs;
use crate::sandbox::cgroup::move_process;
use crate::sandbox::process::PidfdProcess;
use crate::tasks::{ProcessId, boot_id};
use bulkhead_launcher_protocol::connection::{SeqpacketConnection, listen};
use rustix::net::SocketType;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const RECORD_FILE: &str = "proxy";
/// The name of the file that identifies the outdated proxy process while a new proxy replaces it.
const PREVIOUS_RECORD_FILE: &str = "proxy.previous";
const SOCKET_FILE: &str = "proxy.sock";
const PREVIOUS_SOCKET_FILE: &str = "proxy.previous.sock";
/// Maximum time a killed proxy may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a proxy that keeps running when the launcher exits, or reconnects to one that an earlier launcher started for
/// the same data directory.
#[derive(Debug)]
pub(crate) struct DetachedProxy {
    /// The launcher's state directory.
    pub state: PathBuf,
    /// The cgroups that the proxy runs in.
    pub cgroups: Vec<PathBuf>,
    /// The proxy's binary.
    pub binary: PathBuf,
    /// The user that the proxy runs as.
    pub uid: u32,
    /// The proxy's memory limit in bytes.
    pub memory_bytes: u64,
    /// The proxy's environment variables.
    pub environment: Vec<(&'static str, OsString)>,
}

/// The record from which a restarted launcher recognizes the proxy process that is still running.
#[derive(Debug, Serialize, Deserialize)]
struct ProxyProcessRecord {
    process: ProcessId,
    boot_id: String,
    fingerprint: String,
    /// The monotonic time at which a new proxy took over from this one.
    #[serde(default)]
    draining_since: Option<Duration>,
}

/// A running proxy of an earlier launcher, with a connection to it.
#[derive(Debug)]
pub(crate) struct AdoptedProxy {
    pub kind: ChildDaemonKind,
    pub connection: SeqpacketConnection,
    pub process: PidfdProcess,
    /// The monotonic time at which a new proxy took over from this one.
    pub draining_since: Option<Duration>,
}

impl DetachedProxy {
    /// Starts the proxy and connects to it.
    pub(crate) fn start(&self, mut command: Command) -> io::Result<(SeqpacketConnection, PidfdProcess)> {
        let fingerprint = self.fingerprint();
        let state = File::open(&self.state)?;
        let socket = socket_path(&state, SOCKET_FILE);
        let record_file = self.state.join(RECORD_FILE);
        if running_process(&record_file).is_some() {
            fs::rename(&record_file, self.state.join(PREVIOUS_RECORD_FILE))?;
            safe_fs::ignore_not_found(fs::rename(&socket, socket_path(&state, PREVIOUS_SOCKET_FILE)))?;
        }
        safe_fs::ignore_not_found(fs::remove_file(&socket))?;
        let child = command
            .stdin(listen(&socket, SocketType::SEQPACKET, 0o600)?)
            .spawn()?;
        let process = PidfdProcess::open(child.id())?;
        // The proxy opens no port before the connection below, so a crash before the record is written blocks none.
        move_process(process.pid, &self.cgroups)?;
        let record = ProxyProcessRecord {
            process: ProcessId::from_pid(process.pid)?,
            boot_id: boot_id()?,
            fingerprint,
            draining_since: None,
        };
        safe_fs::write_atomic(&record_file, &serde_json::to_vec(&record)?)?;
        Ok((SeqpacketConnection::connect(&socket)?, process))
    }

    /// Connects to the running proxies that earlier launchers started, and kills those that this launcher cannot use. A proxy
    /// whose binary or settings are outdated has the kind [`ChildDaemonKind::PreviousProxy`], and a new proxy will replace it.
    pub(crate) fn adopt(&self) -> io::Result<Vec<AdoptedProxy>> {
        let mut current = self.connect(RECORD_FILE, SOCKET_FILE);
        let mut previous = self.connect(PREVIOUS_RECORD_FILE, PREVIOUS_SOCKET_FILE);
        if let Some(proxy) = &mut previous {
            proxy.kind = ChildDaemonKind::PreviousProxy; // even if the upgrade was rolled back
        }
        // Of two outdated proxies, the one that has the listening sockets stays.
        if current
            .as_ref()
            .is_some_and(|proxy| proxy.kind == ChildDaemonKind::PreviousProxy)
        {
            previous = previous.filter(|proxy| proxy.draining_since.is_none());
            current = current.filter(|_| previous.is_none());
        }
        for (proxy, record_file) in [(&current, RECORD_FILE), (&previous, PREVIOUS_RECORD_FILE)] {
            if proxy.is_none() {
                kill_recorded(&self.state.join(record_file))?;
            }
        }
        Ok(current.into_iter().chain(previous).collect())
    }

    fn connect(&self, record_file: &str, socket_file: &str) -> Option<AdoptedProxy> {
        let record = read_record(&self.state.join(record_file))?;
        let kind = if record.fingerprint == self.fingerprint() {
            ChildDaemonKind::Proxy
        } else {
            ChildDaemonKind::PreviousProxy
        };
        let process = record.process.open()?;
        let state = File::open(&self.state).ok()?;
        Some(AdoptedProxy {
            kind,
            connection: SeqpacketConnection::connect(&socket_path(&state, socket_file)).ok()?,
            process,
            draining_since: record.draining_since,
        })
    }

    /// Records when the new proxy took over, so that a restart of the launcher does not extend the old proxy's drain.
    pub(crate) fn record_takeover(&self, at: Duration) -> io::Result<()> {
        let record_file = self.state.join(PREVIOUS_RECORD_FILE);
        let mut record = read_record(&record_file).ok_or(io::ErrorKind::NotFound)?;
        record.draining_since = Some(at);
        safe_fs::write_atomic(&record_file, &serde_json::to_vec(&record)?)
    }

    /// Returns a fingerprint of the proxy's binary and settings, to detect an outdated proxy. It is a hash because
    /// `HTTPS_PROXY` can contain a password.
    fn fingerprint(&self) -> String {
        let metadata = fs::metadata(&self.binary).ok();
        let binary = metadata.map(|file| {
            (
                file.dev(),
                file.ino(),
                file.size(),
                file.mtime(),
                file.mtime_nsec(),
            )
        });
        let hash = Sha256::digest(format!(
            "{:?}",
            (
                binary,
                self.uid,
                &self.environment,
                &self.cgroups,
                self.memory_bytes
            )
        ));
        format!("{hash:x}")
    }
}

/// Kills the proxy processes that were left running by earlier launchers that used the state directory
/// `state`. Waits until the proxies' ports are closed.
pub(crate) fn kill(state: &Path) -> io::Result<()> {
    kill_recorded(&state.join(PREVIOUS_RECORD_FILE))?;
    kill_recorded(&state.join(RECORD_FILE))
}

fn kill_recorded(record_file: &Path) -> io::Result<()> {
    let Some(process) = running_process(record_file) else {
        return Ok(());
    };
    tracing::info!(
        pid = process.pid,
        "stopping a proxy that an earlier launcher process left running"
    );
    process.signal(Signal::KILL);
    if !process.exits_within(EXIT_TIMEOUT)? {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok(())
}

fn running_process(record_file: &Path) -> Option<PidfdProcess> {
    read_record(record_file)?.process.open()
}

/// Reads the file that identifies a running proxy. Returns `None` if the file was written before the last boot.
fn read_record(file: &Path) -> Option<ProxyProcessRecord> {
    let record: ProxyProcessRecord = serde_json::from_slice(&fs::read(file).ok()?).ok()?;
    (record.boot_id == boot_id().ok()?).then_some(record)
}

/// Returns a path to the proxy's socket through a descriptor, because a socket's path is limited to 107 bytes.
fn socket_path(state: &File, name: &str) -> PathBuf {
    format!("/proc/self/fd/{}/{name}", state.as_raw_fd()).into()
}
