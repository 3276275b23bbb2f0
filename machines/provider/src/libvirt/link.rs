//! A guest's link to its bridge.
//!
//! ```text
//! QEMU -- tap ==(tc redirects)== gate ==(veth pair)== port -- bridge
//! ```
//!
//! The gate drops all frames until the firewall has installed its tc filter. That filter reads a mark from nftables, so the tap device
//! cannot be the gate: nftables runs before tc only on egress.
//!
//! libvirt does not create the tap device, so only the driver can start a guest after the host has booted.
//! The caller holds the scope's lock.

use std::path::Path;

use super::domain::{DomainName, Guest};
use super::virsh::{run_program, run_with_input};
use crate::ProviderError;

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
    run_with_input(
        "sh",
        &["-s", &tap, &gate, &port, &port_mac, bridge],
        include_str!("link.sh"),
    )
    .map(drop)
}

/// Replaces the filter of a gate atomically.
pub(super) fn set_filter(domain: &DomainName, bytecode: &str) -> Result<(), ProviderError> {
    let gate = domain.gate();
    // The qdisc is missing if the link's creation was interrupted.
    let commands = format!(
        "qdisc replace dev {gate} clsact
         filter replace dev {gate} egress protocol all pref 1 handle 1 bpf direct-action bytecode '{bytecode}'\n"
    );
    run_with_input("tc", &["-batch", "-"], &commands).map(drop)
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
