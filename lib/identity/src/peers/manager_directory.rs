//! Tracks which managers a worker or standby currently trusts.
//!
//! While the node has a session, its manager sends it the list. After losing contact, the node queries a
//! majority of the managers that it knew ([`crate::peers::manager_discovery`]), because one of them may
//! have been removed in the meantime.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::ManagerAddress;
use tokio::time::Instant;

use crate::peers::manager_discovery::{self, DiscoveryError, ManagerDiscoveryQuorum};
use crate::tls::ExpectedServerIdentity;
use crate::{Credentials, PinnedKeys};

/// Time for which a node keeps trusting the list of managers that it received in its last session with a manager. A
/// failover to another manager takes less time. With a longer time, a worker would rejoin a restored cluster
/// only after its tasks were started elsewhere.
const SESSION_LIST_TTL: Duration = Duration::from_secs(2);
/// Time for which a node trusts a list of managers that it obtained by querying them. A shorter time causes more
/// queries while the cluster has no quorum.
const DISCOVERED_LIST_TTL: Duration = Duration::from_secs(30);

/// The managers to connect to, and how to verify them.
#[derive(Debug, Clone)]
pub struct TrustedManagers {
    /// The cluster's managers and their addresses.
    pub managers: Vec<ManagerAddress>,
    /// The identity that a server must prove.
    pub expect: ExpectedServerIdentity,
}

impl TrustedManagers {
    /// Returns a set that trusts no manager. A node uses it if it cannot determine the current managers.
    pub fn empty() -> Self {
        Self::of(Vec::new())
    }

    /// Creates a set that trusts each of these managers only if it presents a key that is listed for it.
    pub fn of(managers: Vec<ManagerAddress>) -> Self {
        Self {
            expect: ExpectedServerIdentity::Pinned(PinnedKeys::from_list(managers.clone())),
            managers,
        }
    }
}

/// A node's in-memory record of its last contact with the managers.
#[derive(Debug, Default)]
pub struct KnownManagersCache(Mutex<ManagerContactState>);

#[derive(Debug, Default)]
struct ManagerContactState {
    last_contact: Option<Instant>,
    discovered: Option<(Instant, Vec<ManagerAddress>)>,
    /// The managers that were queried to obtain the list in `discovered`. That list is discarded when their
    /// addresses change.
    queried: Vec<ManagerAddress>,
}

impl KnownManagersCache {
    /// Records that this node is currently in contact with a trusted manager.
    pub fn record_contact(&self) {
        *self.state() = ManagerContactState {
            last_contact: Some(Instant::now()),
            // An earlier discovery result is now outdated.
            discovered: None,
            queried: Vec::new(),
        };
    }

    /// Returns the managers to trust, given the last known list `managers`.
    ///
    /// If too few managers respond, and the node has reached a manager since its process started, the cluster
    /// must have been recovered or restored. The node then trusts any manager certificate from its current
    /// root CAs. A root that was retired earlier does not help an impostor. A node that was powered off
    /// cannot distinguish this case from an attack.
    ///
    /// # Errors
    /// Fails with [`DiscoveryError`].
    pub async fn trusted_managers(
        &self,
        current: &Credentials,
        managers: &[ManagerAddress],
    ) -> Result<TrustedManagers, DiscoveryError> {
        let any_manager = || TrustedManagers {
            managers: managers.to_vec(),
            expect: ExpectedServerIdentity::AnyManager,
        };
        // Saved by a version without key pinning; the first contact supplies the keys.
        if managers.iter().all(|manager| manager.keys.is_empty()) {
            return Ok(any_manager());
        }
        let had_contact = {
            let memory = self.state();
            if memory
                .last_contact
                .is_some_and(|at| at.elapsed() < SESSION_LIST_TTL)
            {
                return Ok(TrustedManagers::of(managers.to_vec()));
            }
            if let Some((at, introduced)) = &memory.discovered
                && at.elapsed() < DISCOVERED_LIST_TTL
                && memory.queried == managers
            {
                return Ok(TrustedManagers::of(introduced.clone()));
            }
            memory.last_contact.is_some()
        };
        let known = PinnedKeys::from_list(managers.to_vec());
        let responses =
            manager_discovery::query_managers(current, managers, &known, ManagerDiscoveryQuorum::Majority)
                .await;
        let own = current.certificate.subject().node;
        match manager_discovery::select_trusted(own, managers, &responses, ManagerDiscoveryQuorum::Majority) {
            Ok(introduced) => {
                let mut memory = self.state();
                memory.discovered = Some((Instant::now(), introduced.clone()));
                memory.queried = managers.to_vec();
                Ok(TrustedManagers::of(introduced))
            }
            Err(DiscoveryError::TooFewResponses { .. } | DiscoveryError::UntrustedRoot) if had_contact => {
                Ok(any_manager())
            }
            Err(error) => Err(error),
        }
    }

    fn state(&self) -> MutexGuard<'_, ManagerContactState> {
        lock(&self.0)
    }
}
