//! VM mode: init is the first process of a kernel, and sets up the whole machine.
//!
//! The kernel command line is readable by every process, so init takes no settings from it.

mod config_sources;
mod data_disk;
mod devices;
mod disks;
mod hardening;
mod kernel;
mod metadata;
mod mounts;
mod network;
mod time_sync;

use std::io::Write as _;
use std::net::IpAddr;
use std::panic::catch_unwind;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use std::{fs, io};

use bulkhead_os_protocol::image::DESCRIPTOR_PATH;
use bulkhead_os_protocol::system::BINARY_DIRECTORY;
use rustix::system::{RebootCommand, reboot, sethostname};

pub(crate) use data_disk::DataDiskError;

use self::config_sources::{ConfigSources, MachineSetup};
use self::metadata::CloudPlatform;
use self::network::MachineNetwork;
use crate::advertise::AddressSelector;
use crate::clock;
use crate::daemon::MachinePaths;
use crate::error::{ErrorContext, InitError};
use crate::events::{MachineEvent, ShutdownKind, spawn_thread};
use crate::interfaces::wildcard_of;
use crate::machine::{InitContext, NodeMachine};

/// Maximum time to wait for a device. Some drivers find their devices in the background.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(10);
const DEVICE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which a screen shows why the boot has failed, before the machine powers off.
const FAILURE_DISPLAY_TIME: Duration = Duration::from_secs(20);

/// Returns whether this is the first process of a kernel. A container's PID 1 has `/proc`, and its root is not an initramfs.
pub(crate) fn is_started_by_kernel() -> bool {
    rustix::process::getpid().is_init() && !Path::new("/proc/self").exists() && mounts::is_root_in_memory()
}

/// Boots and runs the machine, and then powers it off or reboots it. After a failure, the machine powers off, so that its provider
/// sees it stop and can read the reason on the console.
pub(crate) fn run() -> ExitCode {
    // The default panic hook has already written the panic's message to the console.
    let result = catch_unwind(|| {
        let context = InitContext::start(ShutdownKind::Reboot)?;
        let result = boot_and_supervise(&context);
        context.log.flush();
        result
    });
    let kind = match result {
        Ok(Ok(kind)) => kind,
        Ok(Err(error)) => {
            print(&error.with_cause());
            clock::sleep(FAILURE_DISPLAY_TIME);
            ShutdownKind::PowerOff
        }
        Err(_) => ShutdownKind::PowerOff,
    };
    if let Err(error) = mounts::unmount_data() {
        print(&error.with_cause());
    }
    rustix::fs::sync();
    let (command, action) = match kind {
        ShutdownKind::PowerOff => (RebootCommand::PowerOff, "powering off"),
        ShutdownKind::Reboot => (RebootCommand::Restart, "rebooting"),
    };
    print(action);
    let _ = rustix::termios::tcdrain(io::stderr()); // the console need not be a terminal
    if let Err(error) = reboot(command) {
        print(&format!("the kernel refuses to stop: {error}"));
    }
    ExitCode::FAILURE
}

/// Prints a line on both consoles, either of which may not exist.
fn print(text: &str) {
    let _ = writeln!(io::stderr(), "init: {text}");
    if let Some(mut screen) = devices::open_screen() {
        let _ = writeln!(screen, "init: {text}");
    }
}

fn boot_and_supervise(context: &InitContext) -> Result<ShutdownKind, InitError> {
    let log = &context.log;
    mounts::prepare_root()?;
    if let Some(screen) = devices::open_screen() {
        log.show_on(screen);
    }
    devices::capture_kernel_log(log)?;
    // A network interface copies the default sysctls when its driver is loaded.
    hardening::apply_sysctls(log);
    kernel::load_modules(log)?;
    kernel::raise_open_file_limit()?;
    mounts::mount_efi_variables(log);
    devices::watch_power_buttons(context)?;

    let is_encrypted = data_disk::mount(context)?;

    let paths = MachinePaths {
        binaries: BINARY_DIRECTORY.into(),
        data: mounts::DATA_DIRECTORY.into(),
        is_encrypted,
        run: crate::daemon::DEFAULT_RUN_DIRECTORY.into(),
    };
    let cloud = CloudPlatform::detect();
    let network = MachineNetwork::start(log, &context.checks, mounts::RESOLV_CONF_PATH.into())?;
    let sources = ConfigSources::new(cloud, &paths, &network, log);
    let MachineSetup { mut config, plan } = match wait_until(context, || sources.read()) {
        Ok(setup) => setup,
        Err(kind) => return Ok(kind),
    };
    if cloud.is_some() {
        metadata::block_service()?;
    }
    config.descriptor = Some(fs::read_to_string(DESCRIPTOR_PATH).context(format!("read {DESCRIPTOR_PATH}"))?);
    sethostname(config.name.as_bytes()).context("set the host name")?;

    network.configure(plan);
    let mut selector = AddressSelector::new(&config, &paths)?;
    let address = match wait_until(context, || network.select_address(&mut selector)) {
        Ok(address) => address,
        Err(kind) => return Ok(kind),
    };
    log.info(format!("using the address {address} in the cluster"));
    time_sync::start(context, network, cloud.map_or(&[], CloudPlatform::time_servers))?;
    let advertised = selector.is_advertised.then_some(address);
    if selector.is_advertised {
        follow_address(context, selector, address)?;
    }
    Ok(NodeMachine::prepare(
        context,
        config,
        paths,
        advertised,
        wildcard_of(address),
        hardening::check_all,
    )?
    .run())
}

/// Repeats `attempt` until it succeeds or the machine must shut down. The console shows the reason for the latest failure.
fn wait_until<T>(
    context: &InitContext,
    mut attempt: impl FnMut() -> Result<T, String>,
) -> Result<T, ShutdownKind> {
    let started_at = clock::monotonic();
    loop {
        match attempt() {
            Ok(value) => {
                context.join_status.proceed();
                return Ok(value);
            }
            Err(reason) if clock::monotonic() > started_at + DEVICE_TIMEOUT => {
                context.join_status.block(&reason)
            }
            Err(_) => {}
        }
        let now = clock::monotonic();
        let delay = ((now - started_at) / 10).clamp(DEVICE_POLL_INTERVAL, MAX_RETRY_DELAY);
        if let Some(MachineEvent::Shutdown(kind)) = context.events.next(Some(now + delay)) {
            return Err(kind);
        }
    }
}

/// Tells the main thread whenever the address to advertise changes.
fn follow_address(
    context: &InitContext,
    mut selector: AddressSelector,
    mut current: IpAddr,
) -> Result<(), InitError> {
    let events = context.events.sender();
    spawn_thread("address", move || {
        loop {
            clock::sleep(ADDRESS_POLL_INTERVAL);
            if let Ok(address) = selector.select()
                && address != current
            {
                current = address;
                let _ = events.send(MachineEvent::AddressAssigned(address)); // fails only during a shutdown
            }
        }
    })
}

/// Calls `find` until it succeeds, for at most [`DEVICE_TIMEOUT`].
fn wait_for_device<T>(find: impl Fn() -> Result<T, InitError>) -> Result<T, InitError> {
    let deadline = clock::monotonic() + DEVICE_TIMEOUT;
    loop {
        match find() {
            Err(_) if clock::monotonic() < deadline => clock::sleep(DEVICE_POLL_INTERVAL),
            result => return result,
        }
    }
}

/// Returns the value in a file of `/proc` or `/sys`.
fn read_attribute(path: impl AsRef<Path>) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}

/// Returns the sorted names in a directory of `/sys` that belong to hardware, unlike `lo` or `loop0`.
fn list_hardware(class: &str) -> Result<Vec<String>, InitError> {
    let entries = fs::read_dir(class).context(format!("list {class}"))?.flatten();
    let hardware = entries.filter(|entry| entry.path().join("device").exists());
    let mut names: Vec<String> = hardware
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect();
    names.sort();
    Ok(names)
}
