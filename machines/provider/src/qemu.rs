//! The driver that runs each machine as a QEMU process on this host.
//!
//! A machine is a directory with a record. The driver writes the record first and removes it last, so an interrupted call
//! always leaves a machine that `list` shows.

mod arguments;
mod console;
mod network;
mod process;

use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use bulkhead_os_builder::OsImageDirectory;
use bulkhead_os_protocol::instance::{InstanceConfig, StaticNetwork};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::address::AddressPool;
use crate::error::{IoErrorContext, if_exists};
use crate::machine::user_data;
use crate::scope::{ProviderScope, create_private_directory, write_private_file};
use crate::settings::MachineResources;
use crate::{
    CreateRequest, GroupSettings, Machine, MachineName, MachineState, Provider, ProviderError, QemuConfig,
    image,
};
use arguments::{Accelerator, BootMethod, GuestHardware};
use network::GuestNetwork;
use process::QemuProcess;

const SETTINGS: &[&str] = &["memory", "cpus", "disk"];
const DEFAULT_MEMORY_BYTES: u64 = 512 << 20;
const DEFAULT_DISK_BYTES: u64 = 8 << 30;

// The files in a machine's directory.
const RECORD_FILE: &str = "machine.json";
const CONFIG_FILE: &str = "config.json";
const DATA_DISK_FILE: &str = "data.img";
const IMAGE_DIRECTORY: &str = "image";
const FIRMWARE_CODE_FILE: &str = "firmware-code.fd";
const FIRMWARE_VARS_FILE: &str = "firmware-vars.fd";
const CONSOLE_FILE: &str = "console.log";
const PID_FILE: &str = "qemu.pid";
const MONITOR_SOCKET: &str = "qmp.sock";

/// A provider whose machines are QEMU guests.
#[derive(Debug)]
pub(crate) struct QemuDriver {
    config: QemuConfig,
    scope: ProviderScope,
    addresses: AddressPool,
    network: GuestNetwork,
}

/// The facts about a machine that survive a restart.
#[derive(Debug, Serialize, Deserialize)]
struct MachineRecord {
    epoch: u64,
    address: Ipv4Addr,
    /// Set once all files of the machine exist.
    hardware: Option<GuestHardware>,
}

impl MachineRecord {
    fn read(directory: &Path) -> Result<Option<Self>, ProviderError> {
        let path = directory.join(RECORD_FILE);
        let content = if_exists(fs::read(&path)).context("read", &path)?;
        content
            .map(|content| serde_json::from_slice(&content))
            .transpose()
            .context("read", &path)
    }

    fn write(&self, directory: &Path) -> Result<(), ProviderError> {
        let content = serde_json::to_vec(self).expect("the record has no maps");
        write_private_file(&directory.join(RECORD_FILE), &content)
    }

    fn to_machine(&self, name: MachineName, state: MachineState) -> Machine {
        Machine {
            name,
            epoch: self.epoch,
            state,
            address: Some(self.address.into()),
        }
    }
}

impl QemuDriver {
    pub(crate) fn new(config: QemuConfig, scope: ProviderScope) -> Self {
        let addresses = AddressPool::new(config.subnet, &scope);
        let host = with_prefix(addresses.host_address(), config.subnet);
        let network = GuestNetwork::new(&scope, config.bridge.clone(), host);
        Self {
            config,
            scope,
            addresses,
            network,
        }
    }

    fn machines_directory(&self) -> PathBuf {
        self.scope.directory.join("machines")
    }

    fn directory(&self, name: &MachineName) -> PathBuf {
        self.machines_directory().join(name.as_str())
    }

    fn records(&self) -> Result<Vec<(MachineName, MachineRecord)>, ProviderError> {
        let directory = self.machines_directory();
        let mut records = Vec::new();
        for entry in if_exists(fs::read_dir(&directory))
            .context("read", &directory)?
            .into_iter()
            .flatten()
        {
            let entry = entry.context("read", &directory)?;
            if let Some(record) = MachineRecord::read(&entry.path())? {
                records.push((entry.file_name().to_string_lossy().parse()?, record));
            }
        }
        Ok(records)
    }

    fn create_record(&self, request: &CreateRequest<'_>) -> Result<MachineRecord, ProviderError> {
        let records = self.records()?;
        let used: Vec<_> = records
            .iter()
            .map(|(_, record)| record.address)
            .chain(self.config.gateway)
            .collect();
        let record = MachineRecord {
            epoch: request.epoch,
            address: self.addresses.allocate(&used)?,
            hardware: None,
        };
        let directory = self.directory(&request.name);
        create_private_directory(&directory)?;
        record.write(&directory)?;
        Ok(record)
    }

    fn plan_hardware(
        &self,
        settings: &GroupSettings,
        image: &OsImageDirectory,
    ) -> Result<GuestHardware, ProviderError> {
        let limits = &self.config.limits;
        let resources = MachineResources::parse(settings, SETTINGS, limits)?;
        let lacks = |part: &str| {
            ProviderError::UnusableImage(format!(
                "{} has no {part}; add `kernel` to its os.yml",
                image.name()
            ))
        };
        let parts = image.descriptor().boot.as_ref().ok_or_else(|| lacks("kernel"))?;
        let boot = match (&self.config.secure_boot, image.disk_digest()) {
            (None, _) => BootMethod::Kernel {
                cmdline: parts.cmdline.clone(),
            },
            (Some(_), Some(_)) => BootMethod::SecureBoot,
            (Some(_), None) => return Err(lacks("bootable disk")),
        };
        Ok(GuestHardware {
            memory_bytes: resources
                .memory_bytes
                .unwrap_or(DEFAULT_MEMORY_BYTES.min(limits.memory_bytes)),
            cpus: resources
                .millicpus
                .map_or(1, |millicpus| millicpus.div_ceil(1000)),
            disk_bytes: resources
                .disk_bytes
                .unwrap_or(DEFAULT_DISK_BYTES.min(limits.disk_bytes)),
            boot,
        })
    }

    /// Creates the files of a machine that has never started.
    fn create_files(
        &self,
        directory: &Path,
        request: &CreateRequest<'_>,
    ) -> Result<GuestHardware, ProviderError> {
        let image = image::require(request.image)?;
        let hardware = self.plan_hardware(request.settings, image)?;
        remove_all_but_record(directory).context("clear", directory)?;
        image::copy_verified(image, &directory.join(IMAGE_DIRECTORY))?;
        if let Some(firmware) = &self.config.secure_boot {
            for (source, file) in [
                (&firmware.code, FIRMWARE_CODE_FILE),
                (&firmware.vars, FIRMWARE_VARS_FILE),
            ] {
                write_private_file(&directory.join(file), &fs::read(source).context("read", source)?)?;
            }
        }
        let disk = directory.join(DATA_DISK_FILE);
        File::create(&disk)
            .and_then(|file| file.set_len(hardware.disk_bytes))
            .context("create", &disk)?;
        Ok(hardware)
    }

    fn write_config(
        &self,
        directory: &Path,
        config: &InstanceConfig,
        address: Ipv4Addr,
    ) -> Result<(), ProviderError> {
        let network = StaticNetwork {
            address: with_prefix(address, self.config.subnet),
            gateway: self.config.gateway,
            dns: self.config.dns.clone(),
            ntp: self.config.ntp.clone(),
        };
        write_private_file(
            &directory.join(CONFIG_FILE),
            user_data(config, None, Some(network))?.as_bytes(),
        )
    }
}

impl Provider for QemuDriver {
    fn validate(
        &self,
        settings: &GroupSettings,
        image: Option<&OsImageDirectory>,
    ) -> Result<(), ProviderError> {
        self.plan_hardware(settings, image::require(image)?)?;
        for path in self
            .config
            .secure_boot
            .iter()
            .flat_map(|firmware| [&firmware.code, &firmware.vars])
        {
            File::open(path).context("open the firmware", path)?;
        }
        process::check_installed()
    }

    fn create(&self, request: &CreateRequest<'_>) -> Result<Machine, ProviderError> {
        if request.config.is_some() {
            self.validate(request.settings, request.image)?;
        }
        let _lock = self.scope.lock()?;
        let name = &request.name;
        let directory = self.directory(name);
        let not_found = || ProviderError::NotFound(name.clone());
        let mut record = match (MachineRecord::read(&directory)?, request.config) {
            (Some(record), _) => record,
            (None, Some(_)) => self.create_record(request)?,
            (None, None) => return Err(not_found()),
        };
        if QemuProcess::find(&directory)?.is_none() {
            if let Some(config) = request.config {
                if record.hardware.is_none() {
                    record.hardware = Some(self.create_files(&directory, request)?);
                }
                self.write_config(&directory, config, record.address)?;
                record.write(&directory)?;
            }
            let hardware = record.hardware.as_ref().ok_or_else(not_found)?;
            let tap = self.network.attach(name)?;
            process::start(
                &directory,
                &hardware.arguments(Accelerator::detect(), &tap, record.address),
            )?;
        }
        Ok(record.to_machine(name.clone(), MachineState::Running))
    }

    fn stop(&self, name: &MachineName) -> Result<(), ProviderError> {
        let directory = self.directory(name);
        if let Some(process) = QemuProcess::find(&directory)?
            && let Err(error) = process.shut_down(&directory)
        {
            tracing::warn!(machine = %name, %error, "could not shut the machine down, so it is killed");
            process.kill()?;
        }
        Ok(())
    }

    fn destroy(&self, name: &MachineName) -> Result<(), ProviderError> {
        let directory = self.directory(name);
        // The shutdown is slow, so it happens without the lock.
        self.stop(name)?;
        let _lock = self.scope.lock()?;
        // An interrupted `create` may have left a QEMU that has no pid file yet. Without the disk, it exits.
        let disk = directory.join(DATA_DISK_FILE);
        if_exists(fs::remove_file(&disk)).context("remove", &disk)?;
        if let Some(process) = QemuProcess::find(&directory)? {
            process.kill()?;
        }
        self.network.detach(name)?;
        if_exists(remove_all_but_record(&directory)).context("clear", &directory)?;
        let is_last = self.records()?.iter().all(|(other, _)| other == name);
        if is_last {
            self.network.remove_bridge()?;
            self.addresses.remove()?;
        }
        let remainder = if is_last {
            self.machines_directory()
        } else {
            directory
        };
        if_exists(fs::remove_dir_all(&remainder))
            .map(drop)
            .context("remove", &remainder)
    }

    fn list(&self) -> Result<Vec<Machine>, ProviderError> {
        let mut machines = Vec::new();
        for (name, record) in self.records()? {
            let directory = self.directory(&name);
            // Providers list their machines every few seconds, which keeps the logs small.
            if let Err(error) = console::trim(&directory.join(CONSOLE_FILE)) {
                tracing::warn!(machine = %name, %error, "could not shorten the console log");
            }
            let state =
                QemuProcess::find(&directory)?.map_or(MachineState::Stopped, |_| MachineState::Running);
            machines.push(record.to_machine(name, state));
        }
        machines.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(machines)
    }

    fn console(&self, name: &MachineName) -> Result<String, ProviderError> {
        let path = self.directory(name).join(CONSOLE_FILE);
        let output = console::read_tail(&path).context("read", &path)?;
        Ok(crate::machine::console_tail(&output))
    }
}

fn with_prefix(address: Ipv4Addr, subnet: Ipv4Net) -> Ipv4Net {
    Ipv4Net::new(address, subnet.prefix_len()).expect("the prefix length comes from a subnet")
}

fn remove_all_but_record(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else if entry.file_name() != RECORD_FILE {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}
