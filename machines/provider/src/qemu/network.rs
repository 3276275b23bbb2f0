//! The bridge of the guests, and their tap devices. The caller holds the scope's lock.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use bulkhead_platform::secret_variables::child_command;
use ipnet::Ipv4Net;
use nix::errno::Errno;
use nix::net::if_::if_nametoindex;

use crate::command::BoundedCommand;
use crate::error::{IoErrorContext, if_exists};
use crate::scope::{ProviderScope, short_hash, write_private_file};
use crate::{MachineName, ProviderError};

const IP_TIMEOUT: Duration = Duration::from_secs(60);

/// The network of one provider's guests.
#[derive(Debug)]
pub(super) struct GuestNetwork {
    scope_id: String,
    bridge: String,
    host: Ipv4Net,
    /// The file that exists if the driver has created the bridge. The driver never changes or removes another bridge.
    owner_marker: PathBuf,
}

impl GuestNetwork {
    pub(super) fn new(scope: &ProviderScope, bridge: Option<String>, host: Ipv4Net) -> Self {
        let bridge = bridge.unwrap_or_else(|| format!("bhb{}", scope.id));
        Self {
            scope_id: scope.id.clone(),
            owner_marker: scope.directory.join(format!("owns-{bridge}")),
            bridge,
            host,
        }
    }

    fn tap_name(&self, machine: &MachineName) -> String {
        format!("bht{}", short_hash(&format!("{}/{machine}", self.scope_id)))
    }

    /// Creates a machine's tap device on the bridge, and returns its name.
    pub(super) fn attach(&self, machine: &MachineName) -> Result<String, ProviderError> {
        let bridge = self.bridge.as_str();
        if !link_exists(bridge)? {
            write_private_file(&self.owner_marker, b"")?;
            // Without its own MAC address, a bridge takes that of a port, and loses it when that machine is destroyed.
            let [a, b, c, d] = self.host.addr().octets();
            let mac = format!("52:55:{a:02x}:{b:02x}:{c:02x}:{d:02x}");
            ip(&["link", "add", "name", bridge, "address", &mac, "type", "bridge"])?;
        }
        if self.owner_marker.exists() {
            ip(&["address", "replace", &self.host.to_string(), "dev", bridge])?;
            ip(&["link", "set", "dev", bridge, "up"])?;
        }
        let tap = self.tap_name(machine);
        if !link_exists(&tap)? {
            ip(&["tuntap", "add", "dev", &tap, "mode", "tap"])?;
        }
        ip(&["link", "set", "dev", &tap, "master", bridge, "up"])?;
        Ok(tap)
    }

    /// Removes a machine's tap device.
    pub(super) fn detach(&self, machine: &MachineName) -> Result<(), ProviderError> {
        let tap = self.tap_name(machine);
        if link_exists(&tap)? {
            ip(&["link", "delete", "dev", &tap])?;
        }
        Ok(())
    }

    /// Removes the bridge if the driver has created it, and it has no other ports.
    pub(super) fn remove_bridge(&self) -> Result<(), ProviderError> {
        let bridge = self.bridge.as_str();
        if self.owner_marker.exists()
            && link_exists(bridge)?
            && ip(&["link", "show", "master", bridge])?.is_empty()
        {
            ip(&["link", "delete", "dev", bridge])?;
        }
        if_exists(fs::remove_file(&self.owner_marker))
            .map(drop)
            .context("remove", &self.owner_marker)
    }
}

fn link_exists(name: &str) -> Result<bool, ProviderError> {
    match if_nametoindex(name) {
        Err(Errno::ENODEV) => Ok(false),
        result => result
            .map(|_| true)
            .context("look up the network interface", name),
    }
}

fn ip(arguments: &[&str]) -> Result<Vec<u8>, ProviderError> {
    let mut command = child_command("ip");
    command.args(arguments);
    BoundedCommand::new(command, IP_TIMEOUT).run()
}
