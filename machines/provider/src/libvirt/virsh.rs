//! Runs `virsh` and the other programs of the host.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use bulkhead_platform::secret_variables::child_command;
use bulkhead_proto::text::is_alphanumeric_or;

use super::domain::{Accelerator, DomainName};
use crate::ProviderError;
use crate::command::{BoundedCommand, Deadline, memory_file};
use crate::error::IoErrorContext;
use crate::machine::SHUTDOWN_TIMEOUT;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The `PATH` of all programs. That of `su` and cron lacks `nft` and `useradd`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Returns a command for a program of the host.
pub(super) fn host_command(program: &str) -> Command {
    let mut command = child_command(program);
    command.env("PATH", SYSTEM_PATH).env("LC_ALL", "C");
    // The driver's files, accounts and rules are on this host, so the daemon must be too.
    command
        .env("LIBVIRT_DEFAULT_URI", "qemu:///system")
        .env_remove("VIRSH_DEFAULT_CONNECT_URI");
    command
}

/// Runs a program of the host, and returns its output.
pub(super) fn run_program(program: &str, arguments: &[&str]) -> Result<String, ProviderError> {
    run_with_input(program, arguments, "")
}

/// Runs a program of the host with `input` as its standard input, and returns its output.
pub(super) fn run_with_input(
    program: &str,
    arguments: &[&str],
    input: &str,
) -> Result<String, ProviderError> {
    if !rustix::process::geteuid().is_root() {
        let reason = "the libvirt driver must run as root, to give each guest an account and firewall rules";
        return Err(ProviderError::UnusableHost(reason.to_owned()));
    }
    let mut command = host_command(program);
    command.args(arguments);
    let input = memory_file(input.as_bytes())?;
    match BoundedCommand::new(command, COMMAND_TIMEOUT).input(input).run() {
        Err(ProviderError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
            Err(ProviderError::UnusableHost(format!(
                "{program} is not installed; on Debian, run 'apt install libvirt-daemon-system qemu-system-x86 nftables'"
            )))
        }
        output => Ok(String::from_utf8_lossy(&output?).into_owned()),
    }
}

pub(super) fn run(arguments: &[&str]) -> Result<String, ProviderError> {
    run_program("virsh", arguments)
}

/// Runs a listing command, and returns the names of its objects.
pub(super) fn names(listing: &[&str]) -> Result<Vec<String>, ProviderError> {
    let output = run(&[listing, &["--name"]].concat())?;
    Ok(output.lines().map(|line| line.trim().to_owned()).collect())
}

/// Runs a command that reads an XML file.
pub(super) fn define(command: &str, xml: &str) -> Result<(), ProviderError> {
    let mut file = tempfile::NamedTempFile::new().context("create", "a temporary file")?;
    file.write_all(xml.as_bytes())
        .context("write", "a temporary file")?;
    run(&[command, "--file", &file.path().to_string_lossy()]).map(drop)
}

/// Returns whether a domain has a process. A paused one has.
pub(super) fn is_active(domain: &DomainName) -> Result<bool, ProviderError> {
    Ok(names(&["list"])?.iter().any(|name| name == domain.as_str()))
}

/// Presses a guest's power button, and kills the guest if it still runs after [`SHUTDOWN_TIMEOUT`].
#[expect(clippy::disallowed_methods, reason = "virsh cannot wait for a state")]
pub(super) fn shut_down(domain: &DomainName) -> Result<(), ProviderError> {
    let deadline = Deadline::after(SHUTDOWN_TIMEOUT);
    // A guest that is still booting misses the button. The command fails once the guest is off, and if it is paused.
    while deadline.remaining().is_some() && run(&["shutdown", domain.as_str()]).is_ok() {
        std::thread::sleep(SHUTDOWN_POLL_INTERVAL);
    }
    kill(domain)
}

/// Ends a domain's process, if it has one.
pub(super) fn kill(domain: &DomainName) -> Result<(), ProviderError> {
    match run(&["destroy", domain.as_str()]) {
        Err(error) if is_active(domain)? => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

pub(super) fn detect_accelerator() -> Result<Accelerator, ProviderError> {
    let capabilities = run(&["capabilities"])?;
    let guest = between(&capabilities, "<arch name='x86_64'>", "</arch>");
    if guest.is_some_and(|guest| guest.contains("<domain type='kvm'")) {
        return Ok(Accelerator::Kvm);
    }
    tracing::warn!("KVM is not available, so the machine is emulated and slow");
    Ok(Accelerator::Emulation)
}

/// Returns the directory of an active storage pool.
pub(super) fn pool_directory(pool: &str) -> Result<PathBuf, ProviderError> {
    let unusable = |reason: &str| ProviderError::UnusableHost(format!("the storage pool {pool} {reason}"));
    if !names(&["pool-list", "--type=dir,fs"])?
        .iter()
        .any(|name| name == pool)
    {
        return Err(unusable(
            "is not an active pool of the type dir or fs; see 'virsh pool-list --all'",
        ));
    }
    let xml = run(&["pool-dumpxml", "--pool", pool])?;
    let path = between(&xml, "<path>", "</path>").and_then(plain_path);
    path.ok_or_else(|| unusable("must have a path of only letters, digits, '-', '_' and '.'"))
}

/// Returns an absolute path that needs no escaping in XML or in an AppArmor profile.
pub(super) fn plain_path(text: &str) -> Option<PathBuf> {
    (Path::new(text).is_absolute() && is_alphanumeric_or(text, "/-_.")).then(|| text.into())
}

/// Returns the text between two markers. libvirt prints XML in one fixed form, so this is enough to read a value.
pub(super) fn between<'a>(xml: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(xml.split_once(start)?.1.split_once(end)?.0)
}
