//! Tracks the machines of the managers across restores and recoveries.
//!
//! Managers that are switched off for a restore look like a power cut, so the provider starts them. It takes that back once it
//! hears from the next epoch, because the old managers would keep the workers from returning.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// What a provider stores about the managers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManagerMachines {
    epoch: u64,
    /// The machines that the provider starts if the cluster has no quorum.
    pub(super) current: Vec<String>,
    /// The machines that it has started for that reason, with the last epoch in which each was a manager.
    started: BTreeMap<String, u64>,
}

impl ManagerMachines {
    /// Records the machines that the managers of `epoch` have named.
    pub(super) fn update(&mut self, epoch: u64, names: &[String]) {
        self.started.retain(|name, last_epoch| {
            let is_manager = names.contains(name);
            if is_manager {
                *last_epoch = epoch;
            }
            is_manager || *last_epoch < epoch
        });
        (self.epoch, self.current) = (epoch, names.to_vec());
    }

    pub(super) fn record_start(&mut self, name: &str) {
        self.started.insert(name.to_owned(), self.epoch);
    }

    /// Returns the machines that the provider has started, and whose managers a later epoch has replaced.
    pub(super) fn replaced(&self) -> Vec<String> {
        let replaced = self.started.iter().filter(|(_, epoch)| **epoch < self.epoch);
        replaced.map(|(name, _)| name.clone()).collect()
    }

    /// Leaves a replaced machine to the administrator, who may start it to copy its data.
    pub(super) fn forget(&mut self, name: &str) {
        self.started.remove(name);
    }
}

/// Returns whether one of the managers' `addresses` is on the machine with the address `ip`.
pub(super) fn hosts_manager(ip: Option<IpAddr>, addresses: &[String]) -> bool {
    addresses.iter().any(|address| {
        address
            .parse::<SocketAddr>()
            .is_ok_and(|address| Some(address.ip()) == ip)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn only_a_later_epoch_replaces_the_managers_that_the_provider_has_started() {
        for (event, epoch, current, replaced) in [
            ("power cut", 2, "a b c", ""),
            ("rolling update", 2, "d e f", ""),
            ("restore", 3, "", "a b"),
            ("recovery", 3, "a", "b"),
            ("old manager", 1, "x", ""),
        ] {
            let mut managers = ManagerMachines::default();
            managers.update(2, &words("a b c"));
            managers.record_start("a");
            managers.record_start("b");
            for _ in 0..2 {
                managers.update(epoch, &words(current));
                assert_eq!(managers.replaced(), words(replaced), "{event}");
            }
        }
    }

    #[test]
    fn machine_on_which_the_backup_was_restored_is_recognized() {
        let addresses = words("manager.example:7443 192.0.2.10:7443");
        assert!(hosts_manager("192.0.2.10".parse().ok(), &addresses));
        assert!(!hosts_manager("192.0.2.1".parse().ok(), &addresses));
        assert!(!hosts_manager(None, &addresses));
    }
}
