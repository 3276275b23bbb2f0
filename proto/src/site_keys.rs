//! Lists the encrypted keys of the ingress, for redaction, re-encryption and the state machine's checks.

use crate::wire::{Cluster, HostCertificate, Sealed};

impl Cluster {
    /// Returns the keys of the ACME accounts and of the local CA.
    pub fn ingress_keys(&self) -> impl Iterator<Item = &Option<Sealed>> {
        self.ingress.iter().flat_map(|ingress| {
            let accounts = ingress.accounts.iter().flat_map(|account| &account.key);
            let local = ingress.local_ca.iter().flat_map(|ca| &ca.key);
            accounts.chain(local).map(|key| &key.pkcs8)
        })
    }

    /// Returns the same keys as [`Self::ingress_keys`].
    pub fn ingress_keys_mut(&mut self) -> impl Iterator<Item = &mut Option<Sealed>> {
        self.ingress.iter_mut().flat_map(|ingress| {
            let accounts = ingress.accounts.iter_mut().flat_map(|account| &mut account.key);
            let local = ingress.local_ca.iter_mut().flat_map(|ca| &mut ca.key);
            accounts.chain(local).map(|key| &mut key.pkcs8)
        })
    }
}

impl HostCertificate {
    /// Returns the keys of the current certificate and of the order in progress.
    pub fn sealed_keys(&self) -> impl Iterator<Item = &Option<Sealed>> {
        let current = self.current.iter().flat_map(|current| &current.key);
        let order = self.issuance.iter().flat_map(|issuance| &issuance.order);
        current
            .chain(order.flat_map(|order| &order.key))
            .map(|key| &key.pkcs8)
    }

    /// Returns the same keys as [`Self::sealed_keys`].
    pub fn sealed_keys_mut(&mut self) -> impl Iterator<Item = &mut Option<Sealed>> {
        let current = self.current.iter_mut().flat_map(|current| &mut current.key);
        let order = self.issuance.iter_mut().flat_map(|issuance| &mut issuance.order);
        current
            .chain(order.flat_map(|order| &mut order.key))
            .map(|key| &mut key.pkcs8)
    }
}
