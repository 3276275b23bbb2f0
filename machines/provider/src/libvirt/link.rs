//! A guest's link to its bridge, which carries the guest's frames only while the firewall's rules exist.
//!
//! ```text
//! QEMU -- tap ==(tc redirects)== gate ==(veth pair)== port -- bridge
//! ```
//!
//! A tc filter, which `nft flush ruleset` does not remove, drops each frame that leaves the gate without [`FILTERED_MARK`]. Only the
//! firewall sets that mark. The tap device cannot be the gate, because nftables runs before tc only on egress.
//!
//! libvirt does not create the tap device, so only the driver can start a guest after the host has booted.
//! The caller holds the scope's lock.

use std::path::Path;

use super::domain::{DomainName, Guest};
use super::virsh::{run_program, run_with_input};
use crate::ProviderError;

/// The packet mark of a frame between the gate and the bridge. Its value is arbitrary.
pub(super) const FILTERED_MARK: u32 = 0x6268;

/// Creates or replaces the link of a stopped guest.
pub(super) fn create(guest: &Guest) -> Result<(), ProviderError> {
    let Guest { domain, bridge, .. } = guest;
    if !device_exists(bridge) {
        return Err(ProviderError::UnusableHost(format!(
            "the bridge {bridge} does not exist; create it, or start its libvirt network"
        )));
    }
    remove(domain)?;
    let (tap, gate, port) = (domain.tap(), domain.gate(), domain.port());
    // A bridge adopts the lowest MAC address of its ports.
    let port_mac = format!("fe{}", &guest.mac()[2..]);
    let mark = FILTERED_MARK.to_string();
    run_with_input(
        "sh",
        &["-s", &tap, &gate, &port, &port_mac, bridge, &mark],
        include_str!("link.sh"),
    )
    .map(drop)
}

pub(super) fn remove(domain: &DomainName) -> Result<(), ProviderError> {
    for device in [domain.tap(), domain.gate()] {
        if device_exists(&device) {
            run_program("ip", &["link", "delete", &device])?;
        }
    }
    Ok(())
}

pub(super) fn device_exists(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).exists()
}
