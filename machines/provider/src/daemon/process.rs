//! Starts, finds and stops the process of a provider on this host.
//!
//! The process holds a POSIX record lock. The kernel reports the holder's pid, so no stale pid is ever signaled, and
//! machines that the process starts do not inherit the lock.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use rustix::process::{Flock, FlockType, Pid, Signal, fcntl_getlk, kill_process};
use tokio::time::{Instant, sleep};

use crate::host::state::{ProviderDirectory, create_private};
use bulkhead_client::context::unwritable;
use bulkhead_client::environment::child_command;
use bulkhead_client::error::{ClientError, Code, ResultExt as _};

const BINARY: &str = "bulkhead-provider";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LOCK_FILE: &str = "lock";
/// Timeout for a provider to start or to stop. It stops only after its driver's running calls have ended.
const TIMEOUT: Duration = Duration::from_secs(330);

/// Makes this process the only one that serves the provider, until the returned file is dropped.
pub fn lock(provider: &ProviderDirectory) -> Result<File, ClientError> {
    create_private(&provider.path)?;
    let path = provider.path.join(LOCK_FILE);
    let file = File::create(&path).map_err(|error| unwritable(&path, error))?;
    match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(Errno::AGAIN | Errno::ACCESS) => {
            let (subject, reason) = (
                format!("provider {}", provider.name),
                "the provider is already running",
            );
            Err(ClientError::new(
                Code::Conflict,
                subject,
                reason,
                "stop the other process first",
            ))
        }
        Err(error) => Err(unwritable(&path, error)),
    }
}

/// Returns the path of the log of a provider that [`start`] has started.
pub fn log_path(provider: &ProviderDirectory) -> PathBuf {
    provider.path.join("log")
}

/// Starts the provider in the background, unless it is running. Returns whether it was started.
pub async fn start(provider: &ProviderDirectory, cluster_file: &Path) -> Result<bool, ClientError> {
    if find(provider)?.is_some() {
        return Ok(false);
    }
    let help = "keep bulkhead-provider in the same directory as bulkhead; 'make' builds both";
    let binary = std::env::current_exe()
        .or_error(Code::Unreadable, BINARY, help)?
        .with_file_name(BINARY);
    let path = log_path(provider);
    let log = File::options().append(true).create(true).open(&path);
    let mut command = child_command(&binary);
    command.args(["run", &provider.name, "--file"]).arg(cluster_file);
    command
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command.stderr(log.map_err(|error| unwritable(&path, error))?);
    let mut child = command
        .spawn()
        .or_error(Code::ProviderFailed, binary.display(), help)?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let has_exited = !matches!(child.try_wait(), Ok(None));
        if find(provider)?.is_some() {
            return Ok(true);
        }
        if has_exited || Instant::now() >= deadline {
            return Err(process_error(provider, "the provider did not start"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Stops the provider if it is running, and waits until it has exited. Its machines keep running.
pub async fn stop(provider: &ProviderDirectory) -> Result<(), ClientError> {
    let deadline = Instant::now() + TIMEOUT;
    while let Some(pid) = find(provider)? {
        if !matches!(kill_process(pid, Signal::TERM), Ok(()) | Err(Errno::SRCH)) || Instant::now() >= deadline
        {
            return Err(process_error(
                provider,
                &format!("the provider's process {} did not stop", pid.as_raw_nonzero()),
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the process that serves the provider.
fn find(provider: &ProviderDirectory) -> Result<Option<Pid>, ClientError> {
    let path = provider.path.join(LOCK_FILE);
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.or_unreadable(&path)?,
    };
    let holder = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)).or_unreadable(&path)?;
    let hidden = || process_error(provider, "the provider runs in another PID namespace");
    holder.map(|holder| holder.pid.ok_or_else(hidden)).transpose()
}

fn process_error(provider: &ProviderDirectory, reason: &str) -> ClientError {
    let help = format!("see {}", log_path(provider).display());
    ClientError::new(
        Code::ProviderFailed,
        format!("provider {}", provider.name),
        reason,
        help,
    )
}
