//! Chooses the addresses of machines.
//!
//! Addresses are handed out in a cycle, so that a new machine does not receive the traffic for one that was just destroyed.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use ipnet::Ipv4Net;

use crate::ProviderError;
use crate::error::{IoErrorContext, if_exists};
use crate::scope::{ProviderScope, write_private_file};

/// The addresses of a subnet. Its user must hold the scope's lock.
#[derive(Debug)]
pub(crate) struct AddressPool {
    subnet: Ipv4Net,
    /// The file with the address that was allocated last.
    cursor: PathBuf,
}

impl AddressPool {
    pub(crate) fn new(subnet: Ipv4Net, scope: &ProviderScope) -> Self {
        let cursor = scope.directory.join("last-address");
        Self { subnet, cursor }
    }

    /// Returns the subnet's first address, which belongs to the host.
    pub(crate) fn host_address(&self) -> Ipv4Addr {
        self.subnet.hosts().next().expect("every subnet has an address")
    }

    /// Returns an address that is not in `used`.
    pub(crate) fn allocate(&self, used: &[Ipv4Addr]) -> Result<Ipv4Addr, ProviderError> {
        let last = if_exists(fs::read_to_string(&self.cursor)).context("read", &self.cursor)?;
        let last = last.and_then(|text| text.parse().ok());
        let address = next_address(self.subnet, used, last).ok_or(ProviderError::SubnetFull(self.subnet))?;
        write_private_file(&self.cursor, address.to_string().as_bytes())?;
        Ok(address)
    }

    /// Removes the pool's file.
    pub(crate) fn remove(&self) -> Result<(), ProviderError> {
        if_exists(fs::remove_file(&self.cursor))
            .map(drop)
            .context("remove", &self.cursor)
    }
}

/// Returns the first free address after `last`, or else the first free address. The host's address is never free.
fn next_address(subnet: Ipv4Net, used: &[Ipv4Addr], last: Option<Ipv4Addr>) -> Option<Ipv4Addr> {
    let free = || subnet.hosts().skip(1).filter(|address| !used.contains(address));
    free()
        .find(|address| Some(*address) > last)
        .or_else(|| free().next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_address_is_reused_only_after_all_others() {
        let subnet = "192.0.2.0/29".parse().expect("subnet");
        let address = |host: u8| Ipv4Addr::new(192, 0, 2, host);
        let cases: [(&[u8], Option<u8>, Option<u8>); 6] = [
            (&[], None, Some(2)),
            (&[], Some(2), Some(3)),
            (&[4], Some(3), Some(5)),
            (&[2], Some(6), Some(3)),
            (&[], Some(200), Some(2)),
            (&[2, 3, 4, 5, 6], Some(4), None),
        ];
        for (used, last, expected) in cases {
            let used: Vec<_> = used.iter().copied().map(address).collect();
            assert_eq!(
                next_address(subnet, &used, last.map(address)),
                expected.map(address)
            );
        }
    }
}
