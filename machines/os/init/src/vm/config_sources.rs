//! Finds the machine's configuration: in fw_cfg, on a NoCloud drive, at the cloud's metadata service, or on the data disk.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bulkhead_os_protocol::instance::{Enrollment, FW_CFG_NAME, InstanceConfig};

use super::metadata::CloudPlatform;
use super::network::{MachineNetwork, NetworkPlan, parse_network_config};
use super::{disks, mounts};
use crate::daemon::MachinePaths;
use crate::error::{ErrorContext, InitError};
use crate::logs::MachineLog;
use crate::{clock, config, state_file};

/// The time after which a member starts with its saved configuration.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(15);
const SAVED_PLAN_FILE: &str = "network.json";

pub(super) struct MachineSetup {
    pub config: InstanceConfig,
    pub plan: NetworkPlan,
}

impl MachineSetup {
    /// The key `network` takes precedence over the plan of the platform.
    pub(super) fn new(
        config: InstanceConfig,
        read_plan: impl FnOnce() -> Result<NetworkPlan, InitError>,
    ) -> Result<Self, InitError> {
        let plan = config
            .network
            .as_ref()
            .map_or_else(read_plan, |network| Ok(network.into()))?;
        Ok(Self { config, plan })
    }
}

pub(super) struct ConfigSources<'a> {
    cloud: Option<CloudPlatform>,
    paths: &'a MachinePaths,
    network: &'a MachineNetwork,
    log: &'a MachineLog,
    started_at: Duration,
}

impl<'a> ConfigSources<'a> {
    pub(super) fn new(
        cloud: Option<CloudPlatform>,
        paths: &'a MachinePaths,
        network: &'a MachineNetwork,
        log: &'a MachineLog,
    ) -> Self {
        if cloud.is_some() {
            network.configure(NetworkPlan::automatic());
        }
        Self {
            cloud,
            paths,
            network,
            log,
            started_at: clock::monotonic(),
        }
    }

    /// Tries each source once. An error says what is wrong and what to do.
    pub(super) fn read(&self) -> Result<MachineSetup, String> {
        let is_member = self.paths.enrolled_marker().exists();
        let found = match (
            read_devices(is_member && self.paths.is_encrypted, self.log),
            self.cloud,
        ) {
            (Err(InitError::NoConfig), Some(cloud)) => cloud.read_setup(),
            (found, _) => found,
        };
        let reason = match found {
            Ok(mut setup) => {
                if let Err(error) = self.save(&setup) {
                    self.log.info(error.with_cause());
                }
                if is_member {
                    setup.plan.awaited.clear();
                }
                return Ok(setup);
            }
            Err(error @ InitError::Metadata { .. }) => self.network.explain(&error),
            Err(error) => error.with_cause(),
        };
        if is_member
            && clock::monotonic() >= self.started_at + SOURCE_TIMEOUT
            && let Some(setup) = self.read_saved()
        {
            self.log.info(format!("using the saved configuration: {reason}"));
            return Ok(setup);
        }
        Err(reason)
    }

    fn save(&self, setup: &MachineSetup) -> Result<(), InitError> {
        let plan = serde_json::to_vec(&setup.plan).context("encode the network configuration")?;
        state_file::replace(&self.paths.data.join(SAVED_PLAN_FILE), &plan, None)?;
        config::save(&setup.config, &self.paths.data)
    }

    fn read_saved(&self) -> Option<MachineSetup> {
        Some(MachineSetup {
            config: config::read_saved(&self.paths.data).ok()??,
            plan: serde_json::from_slice(&fs::read(self.paths.data.join(SAVED_PLAN_FILE)).ok()?).ok()?,
        })
    }
}

/// Reads fw_cfg, or else the first NoCloud drive with a valid configuration. Only root can read either device.
fn read_devices(is_encrypted_member: bool, log: &MachineLog) -> Result<MachineSetup, InitError> {
    let item = format!("/sys/firmware/qemu_fw_cfg/by_name/{FW_CFG_NAME}/raw");
    if let Some(config) = config::read(Path::new(&item))? {
        return MachineSetup::new(config, || Ok(NetworkPlan::automatic()));
    }
    let mut result = Err(InitError::NoConfig);
    for disk in disks::list()? {
        if let disks::DiskContent::NoCloud { file_system } = disk.content {
            result = mounts::with_drive(&disk.device, file_system, read_drive);
            let Ok(setup) = &mut result else { continue };
            // Whoever can write to a disk can make it a NoCloud drive, and may have the key of a former root CA.
            if is_encrypted_member && disk.is_writable {
                setup.config.enrollment = Enrollment::JoinToken(String::new().into());
                log.info(format!(
                    "not using the join token on {}; to rejoin, attach that drive read-only",
                    disk.device
                ));
            }
            break;
        }
    }
    result
}

fn read_drive(directory: &Path) -> Result<MachineSetup, InitError> {
    let config = config::read(&directory.join("user-data"))?.ok_or(InitError::NoConfig)?;
    MachineSetup::new(config, || {
        match config::read_bytes(&directory.join("network-config"))? {
            Some(yaml) => parse_network_config(&yaml),
            None => Ok(NetworkPlan::automatic()),
        }
    })
}
