//! The driver that runs each machine as a domain of this host's libvirt, through `virsh`.
//!
//! A machine's domain is its record: the driver defines it first and undefines it last, so an interrupted call always leaves a
//! machine that `list` shows. The NoCloud drive is written after all other files. A machine without one has never started.

mod account;
mod bpf;
mod domain;
mod files;
mod firewall;
mod gate;
mod legacy;
mod link;
mod network;
mod virsh;

use std::fs::File;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use bulkhead_os_builder::OsImageDirectory;
use bulkhead_os_protocol::instance::{InstanceConfig, StaticNetwork};
use ipnet::Ipv4Net;

use crate::address::AddressPool;
use crate::error::IoErrorContext;
use crate::machine::{console_tail, user_data};
use crate::scope::ProviderScope;
use crate::settings::MachineResources;
use crate::{
    CreateRequest, GroupSettings, LibvirtConfig, Machine, MachineName, MachineState, Provider, ProviderError,
    image,
};
use domain::{BootMethod, DomainDefinition, DomainName, Guest, GuestHardware};
use legacy::LegacyMachine;
pub(crate) use legacy::MIGRATION_GUIDE;
use network::NatNetwork;

const SETTINGS: &[&str] = &["memory", "cpus", "disk"];
const DEFAULT_MEMORY_BYTES: u64 = 1 << 30;
const DEFAULT_DISK_BYTES: u64 = 8 << 30;
/// The directory in which the policies of AppArmor and SELinux expect disks.
const DEFAULT_STORAGE: &str = "/var/lib/libvirt/images";

/// A provider whose machines are libvirt domains.
#[derive(Debug)]
pub(crate) struct LibvirtDriver {
    config: LibvirtConfig,
    scope: ProviderScope,
    addresses: AddressPool,
    network: NatNetwork,
}

impl LibvirtDriver {
    pub(crate) fn new(config: LibvirtConfig, scope: ProviderScope) -> Self {
        Self {
            addresses: AddressPool::new(config.ip_range.unwrap_or(config.subnet), &scope),
            network: NatNetwork::new(&scope, config.subnet),
            config,
            scope,
        }
    }

    /// Returns this provider's domains. The caller holds the scope's lock.
    fn guests(&self) -> Result<Vec<Guest>, ProviderError> {
        let prefix = format!("{}-", self.scope.resource_name());
        let domains = virsh::names(&["list", "--all"])?;
        let names = domains.iter().filter_map(|domain| domain.strip_prefix(&prefix));
        names
            .map(|name| Guest::read(&self.scope, name.parse()?))
            .collect()
    }

    /// Returns the directory in which new machines get their directories.
    fn storage(&self) -> Result<PathBuf, ProviderError> {
        let pool = self
            .config
            .pool
            .as_deref()
            .map(virsh::pool_directory)
            .transpose()?;
        Ok(pool
            .unwrap_or_else(|| DEFAULT_STORAGE.into())
            .join(self.scope.resource_name()))
    }

    fn plan_hardware(
        &self,
        settings: &GroupSettings,
        image: &OsImageDirectory,
    ) -> Result<GuestHardware, ProviderError> {
        let limits = &self.config.limits;
        let resources = MachineResources::parse(settings, SETTINGS, limits)?;
        let unusable = |reason: &str| ProviderError::UnusableImage(format!("{} {reason}", image.name()));
        let descriptor = image.descriptor();
        let boot = match (&descriptor.debian, &descriptor.boot, &self.config.secure_boot) {
            (Some(_), _, _) => {
                let disk = self.config.debian_disk.clone();
                let disk =
                    disk.ok_or_else(|| unusable("is for stock Debian; set the provider's `debian_disk`"))?;
                BootMethod::Debian { disk }
            }
            (None, None, _) => return Err(unusable("has no kernel; add `kernel` to its os.yml")),
            (None, Some(parts), None) => BootMethod::Kernel {
                cmdline: parts.cmdline.clone(),
            },
            (None, Some(_), Some(_)) => BootMethod::SecureBoot,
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

    /// Creates or replaces a machine's domain, and gives it an account and a directory.
    fn define(
        &self,
        name: &MachineName,
        epoch: u64,
        address: Ipv4Addr,
        hardware: &GuestHardware,
    ) -> Result<Guest, ProviderError> {
        let guest = Guest {
            name: name.clone(),
            domain: DomainName::new(&self.scope, name),
            epoch,
            address,
            bridge: self
                .config
                .bridge
                .as_ref()
                .unwrap_or(&self.network.bridge)
                .clone(),
            directory: self.storage()?.join(name.as_str()),
        };
        let definition = DomainDefinition {
            guest: &guest,
            labels: self.scope.machine_labels(name, epoch),
            hardware,
            accelerator: virsh::detect_accelerator()?,
            config: &self.config,
        };
        virsh::define("define", &definition.to_xml())?;
        let group = account::create(&guest.domain.account(), self.config.tpm)?;
        files::create_directory(&guest.directory, group)?;
        Ok(guest)
    }

    /// Creates all of a machine except its NoCloud drive.
    fn create_guest(
        &self,
        request: &CreateRequest<'_>,
        guests: &[Guest],
        legacy: &[LegacyMachine],
    ) -> Result<Guest, ProviderError> {
        let image = image::require(request.image)?;
        let hardware = self.plan_hardware(request.settings, image)?;
        let used = guests.iter().map(|guest| guest.address);
        let used = used.chain(legacy.iter().map(|machine| machine.record.address));
        let address = self
            .addresses
            .allocate(&Vec::from_iter(used.chain(self.config.gateway)))?;
        let guest = self.define(&request.name, request.epoch, address, &hardware)?;
        files::copy_boot_files(&guest.directory, image, &hardware.boot)?;
        files::create_data_disk(&guest.directory, &hardware)?;
        Ok(guest)
    }

    /// Creates the domain of a machine of the QEMU driver. The machine's old files stay intact.
    fn adopt(&self, machine: &LegacyMachine, hardware: &GuestHardware) -> Result<Guest, ProviderError> {
        let address = machine.record.address;
        let had_secure_boot = hardware.boot == BootMethod::SecureBoot;
        if !self.config.subnet.contains(&address) || had_secure_boot != self.config.secure_boot.is_some() {
            return Err(ProviderError::UnusableHost(format!(
                "machine {} needs the `subnet` and `secure_boot` that it was created with; see {MIGRATION_GUIDE}",
                machine.name
            )));
        }
        let image = machine.image()?;
        let guest = self.define(&machine.name, machine.record.epoch, address, hardware)?;
        files::copy_boot_files(&guest.directory, &image, &hardware.boot)?;
        files::import_data_disk(&guest.directory, &machine.data_disk())?;
        self.configure(&guest, &machine.config()?, &image)?;
        Ok(guest)
    }

    fn configure(
        &self,
        guest: &Guest,
        config: &InstanceConfig,
        image: &OsImageDirectory,
    ) -> Result<(), ProviderError> {
        let network = StaticNetwork {
            address: Ipv4Net::new(guest.address, self.config.subnet.prefix_len())
                .expect("the prefix length comes from a subnet"),
            gateway: self.config.default_gateway(),
            dns: self.config.dns_servers(),
            ntp: self.config.ntp.clone(),
        };
        if image.descriptor().debian.is_some() {
            files::write_nocloud_drive(guest, &user_data(config, Some(image), None)?, Some(&network))
        } else {
            files::write_nocloud_drive(guest, &user_data(config, None, Some(network))?, None)
        }
    }

    /// Removes a machine's link, its files and then its account, whose uid the next machine may get.
    fn remove_from_host(&self, name: &MachineName, directory: &Path) -> Result<(), ProviderError> {
        let domain = DomainName::new(&self.scope, name);
        link::remove(&domain)?;
        files::remove(directory, &domain)?;
        account::remove(&domain.account())
    }

    /// Leaves the disks of machines whose domains are missing, because they may hold the only copy of a volume.
    fn remove_shared_resources(&self) -> Result<(), ProviderError> {
        self.network.remove()?;
        firewall::remove(&self.scope)?;
        self.addresses.remove()
    }
}

impl Provider for LibvirtDriver {
    fn validate(
        &self,
        settings: &GroupSettings,
        image: Option<&OsImageDirectory>,
    ) -> Result<(), ProviderError> {
        self.plan_hardware(settings, image::require(image)?)?;
        let firmware = self
            .config
            .secure_boot
            .iter()
            .flat_map(|firmware| [&firmware.code, &firmware.vars]);
        for path in firmware.chain(&self.config.debian_disk) {
            File::open(path).context("open", path)?;
        }
        self.network.check_subnet()?;
        self.storage()?;
        firewall::check_installed()
    }

    fn create(&self, request: &CreateRequest<'_>) -> Result<Machine, ProviderError> {
        let _lock = self.scope.lock()?;
        if request.config.is_some() {
            self.validate(request.settings, request.image)?;
        }
        let name = &request.name;
        let mut guests = self.guests()?;
        let index = guests.iter().position(|guest| guest.name == *name);
        let complete = match index.map(|index| guests.remove(index)) {
            Some(guest) if virsh::is_active(&guest.domain)? => {
                return Ok(guest.to_machine(MachineState::Running));
            }
            Some(guest) if files::has_nocloud_drive(&guest.directory)? => Some(guest),
            Some(_) | None => None,
        };
        let legacy = legacy::machines(&self.scope)?;
        let adoptable = legacy.iter().find(|machine| machine.name == *name);
        let adoptable = adoptable.and_then(|machine| Some((machine, machine.record.hardware.as_ref()?)));
        if complete.is_none() && adoptable.is_none() && request.config.is_none() {
            return Err(ProviderError::NotFound(name.clone()));
        }
        let guest = match (complete, adoptable) {
            (Some(guest), _) => guest,
            (None, Some((machine, hardware))) => self.adopt(machine, hardware)?,
            (None, None) => self.create_guest(request, &guests, &legacy)?,
        };
        // If the subnet is in use, a new machine stays incomplete, so the next attempt can give it another address.
        if self.config.bridge.is_none() {
            self.network.start()?;
        }
        if let Some(config) = request.config {
            self.configure(&guest, config, image::require(request.image)?)?;
        }
        legacy::remove(&self.scope, name)?;
        link::create(&guest)?;
        guests.push(guest.clone());
        firewall::apply(&self.scope, &self.config, &guests)?;
        virsh::run(&["start", guest.domain.as_str()])?;
        Ok(guest.to_machine(MachineState::Running))
    }

    fn stop(&self, name: &MachineName) -> Result<(), ProviderError> {
        virsh::shut_down(&DomainName::new(&self.scope, name))
    }

    fn destroy(&self, name: &MachineName) -> Result<(), ProviderError> {
        // The shutdown is slow, so it happens without the lock.
        self.stop(name)?;
        let _lock = self.scope.lock()?;
        legacy::remove(&self.scope, name)?;
        let guests = self.guests()?;
        let guest = guests.iter().find(|guest| guest.name == *name);
        let directory = match guest {
            Some(guest) => {
                virsh::kill(&guest.domain)?;
                guest.directory.clone()
            }
            None => self.storage()?.join(name.as_str()),
        };
        self.remove_from_host(name, &directory)?;
        if guests.iter().all(|other| other.name == *name) {
            self.remove_shared_resources()?;
        }
        if let Some(guest) = guest {
            virsh::run(&[
                "undefine",
                guest.domain.as_str(),
                "--nvram",
                "--managed-save",
                "--snapshots-metadata",
            ])?;
        }
        Ok(())
    }

    fn list(&self) -> Result<Vec<Machine>, ProviderError> {
        let _lock = self.scope.lock()?;
        let guests = self.guests()?;
        if !guests.is_empty() {
            // The section or the host's addresses may have changed, or a reload of the host's firewall may have flushed the rules.
            firewall::apply(&self.scope, &self.config, &guests)?;
        }
        let active = virsh::names(&["list"])?;
        let mut machines = Vec::new();
        for guest in &guests {
            let is_active = active.iter().any(|domain| domain == guest.domain.as_str());
            machines.push(guest.to_machine(if is_active {
                MachineState::Running
            } else {
                MachineState::Stopped
            }));
        }
        machines.extend(
            legacy::machines(&self.scope)?
                .iter()
                .map(LegacyMachine::to_machine),
        );
        machines.sort_by(|a, b| a.name.cmp(&b.name));
        machines.dedup_by(|a, b| a.name == b.name); // after an interrupted adoption
        Ok(machines)
    }

    fn console(&self, name: &MachineName) -> Result<String, ProviderError> {
        files::read_console(&DomainName::new(&self.scope, name)).map(|output| console_tail(&output))
    }
}
