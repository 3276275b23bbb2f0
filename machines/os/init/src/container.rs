//! Container mode: the host provides the kernel, the mounts, the network and the clock, and init only supervises.
//!
//! With `--systemd`, the host is stock Debian, and is the machine itself.

use std::ffi::OsString;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use bulkhead_os_protocol::instance::InstanceConfig;
use bulkhead_os_protocol::system::BINARY_DIRECTORY;
use rustix::fs::Mode;
use rustix::process::{getpid, set_child_subreaper, umask};

use crate::advertise::AddressSelector;
use crate::config;
use crate::daemon::{DEFAULT_RUN_DIRECTORY, MachinePaths};
use crate::error::{ErrorContext, InitError};
use crate::events::ShutdownKind;
use crate::interfaces::wildcard_of;
use crate::machine::{InitContext, NodeMachine};

#[derive(Debug, PartialEq, Eq)]
struct ContainerArgs {
    config: PathBuf,
    data: PathBuf,
    run: PathBuf,
    advertise: Option<IpAddr>,
    is_systemd_unit: bool,
}

impl ContainerArgs {
    fn parse(mut arguments: impl Iterator<Item = OsString>) -> Result<Self, InitError> {
        let (mut config, mut data, mut run, mut advertise) = (None, None, None, None);
        let mut is_systemd_unit = false;
        while let Some(flag) = arguments.next() {
            let flag = flag.to_string_lossy();
            let target = match &*flag {
                "--config" => &mut config,
                "--data" => &mut data,
                "--run" => &mut run,
                "--advertise" => &mut advertise,
                "--systemd" => {
                    is_systemd_unit = true;
                    continue;
                }
                _ => return Err(InitError::Usage(format!("unknown argument {flag}"))),
            };
            *target = Some(
                arguments
                    .next()
                    .ok_or_else(|| InitError::Usage(format!("{flag} needs a value")))?,
            );
        }
        let path = |flag: &str, value: Option<OsString>| {
            let value = value.ok_or_else(|| InitError::Usage(format!("{flag} is required")))?;
            std::path::absolute(value).context(format!("resolve the path of {flag}"))
        };
        let advertise = advertise.map(|text| text.to_string_lossy().parse()).transpose();
        Ok(Self {
            is_systemd_unit,
            config: path("--config", config)?,
            data: path("--data", data)?,
            run: path("--run", run.or_else(|| Some(DEFAULT_RUN_DIRECTORY.into())))?,
            advertise: advertise
                .map_err(|_| InitError::Usage("--advertise needs an IP address".to_owned()))?,
        })
    }
}

/// Runs the machine until SIGTERM or SIGINT.
pub(crate) fn run() -> ExitCode {
    let result = InitContext::start(ShutdownKind::PowerOff).and_then(|context| {
        let result = supervise(&context);
        context.log.flush();
        result
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("init: {}", error.with_cause());
            ExitCode::FAILURE
        }
    }
}

fn reboot_host() -> Result<(), InitError> {
    let action = "run 'systemctl reboot'";
    let status = Command::new("/bin/systemctl")
        .arg("reboot")
        .status()
        .context(action)?;
    if status.success() {
        return Ok(());
    }
    Err(std::io::Error::other(status.to_string())).context(action)
}

fn supervise(context: &InitContext) -> Result<(), InitError> {
    let arguments = ContainerArgs::parse(std::env::args_os().skip(1))?;
    umask(Mode::from_raw_mode(0o022));
    // Orphans become children of init, even if it is not PID 1.
    set_child_subreaper(Some(getpid())).context("become a subreaper")?;
    let config = load_config(&arguments.config, &arguments.data)?;
    let executable = std::env::current_exe().context("find the binary of init")?;
    let paths = MachinePaths {
        is_encrypted: false,
        binaries: if arguments.is_systemd_unit {
            BINARY_DIRECTORY.into()
        } else {
            executable.with_file_name(BINARY_DIRECTORY.trim_start_matches('/'))
        },
        data: arguments.data,
        run: arguments.run,
    };
    let mut selector = AddressSelector::new(&config, &paths)?;
    let address = match arguments.advertise {
        None if selector.is_advertised => Some(selector.select()?),
        given => given,
    };
    let wildcard = address.map_or(Ipv4Addr::UNSPECIFIED.into(), wildcard_of);
    // The host is responsible for the hardening of its kernel.
    let mut machine = NodeMachine::prepare(context, config, paths, address, wildcard, Vec::new)?;
    loop {
        match machine.run() {
            ShutdownKind::PowerOff => return machine.clean_up(),
            ShutdownKind::Reboot if arguments.is_systemd_unit => return reboot_host(),
            ShutdownKind::Reboot => machine.record_reboot(),
        }
    }
}

/// Reads the configuration and saves a copy, or reads that copy if the provider has removed the original.
fn load_config(path: &Path, data: &Path) -> Result<InstanceConfig, InitError> {
    let Some(config) = config::read(path)? else {
        return config::read_saved(data)?.ok_or_else(|| InitError::NoConfigFile(path.to_owned()));
    };
    fs::create_dir_all(data).context(format!("create {}", data.display()))?;
    config::save(&config, data)?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_named_in_the_error() {
        for (line, expected) in [
            ("--data /d", "--config is required"),
            ("--config /c --data", "--data needs a value"),
            (
                "--config /c --data /d --advertise host",
                "--advertise needs an IP address",
            ),
            ("--config /c --data /d --join m", "unknown argument --join"),
        ] {
            let error = ContainerArgs::parse(line.split(' ').map(OsString::from)).expect_err(line);
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
