//! The faults that each kind of cluster supports.

use bulkhead_harness::tool;
use bulkhead_local_cluster::Driver;

use super::fault::{FaultAction, LiveFault, ScheduledFault};

/// The way in which the nodes of a cluster run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeDeploymentKind {
    /// The nodes are child processes of this tool, each in its own network namespace.
    Namespaces,
    /// The nodes are the containers of a Compose project on this machine.
    Containers,
    /// Like `Containers`, but this tool is not root and can control the containers only through the Docker
    /// CLI.
    ContainersWithoutRoot,
    /// The nodes are the processes of `bulkhead dev`, which share this machine's network.
    LocalProcesses,
    /// The nodes are the processes of `bulkhead dev`, each in its own network namespace.
    LocalNamespaces,
    /// The nodes are other machines, which this tool reaches only through the cluster's API.
    Remote,
}

/// The access to a cluster that a fault needs.
#[derive(Clone, Copy)]
enum FaultInjectionPrerequisite {
    Api,
    /// The fault must be able to stop and start nodes.
    Power,
    /// The fault must be able to change the processes or files of a node.
    Processes,
    /// The fault must be able to change the network namespace of a node, or to put load on the machine that
    /// all nodes share.
    Network,
    /// The fault needs a size-limited disk for each manager.
    Disk,
}

impl NodeDeploymentKind {
    /// Returns how the nodes of a temporary cluster with this driver run.
    pub(crate) fn of(driver: Driver, is_root: bool) -> Self {
        match driver {
            Driver::Loopback => Self::LocalProcesses,
            Driver::Netns => Self::Namespaces,
            Driver::Compose if is_root => Self::Containers,
            Driver::Compose => Self::ContainersWithoutRoot,
        }
    }

    /// Fails unless every fault of `schedule` can be injected.
    pub(crate) fn check(self, schedule: &[ScheduledFault]) -> anyhow::Result<()> {
        for ScheduledFault { fault, .. } in schedule {
            if let Some(reason) = self.unsupported_reason(*fault) {
                anyhow::bail!("this cluster cannot inject the fault {fault}: {reason}");
            }
        }
        let is_partition =
            |scheduled: &ScheduledFault| matches!(scheduled.fault.action, FaultAction::Partition(_));
        if schedule.iter().any(is_partition) {
            check_nft()?;
        }
        Ok(())
    }

    /// Returns why `fault` cannot be injected, or `None` if it can.
    pub(crate) fn unsupported_reason(self, fault: LiveFault) -> Option<&'static str> {
        use FaultInjectionPrerequisite::{Api, Disk, Network, Power, Processes};
        let access = match fault.action {
            FaultAction::RotateRoot
            | FaultAction::Drain
            | FaultAction::Service(_)
            | FaultAction::Redeploy => Api,
            FaultAction::Kill | FaultAction::Stop => Power,
            FaultAction::LoseStore
            | FaultAction::KillAgent
            | FaultAction::Pause
            | FaultAction::Starve
            | FaultAction::SkewClock(_)
            | FaultAction::ExhaustDescriptors => Processes,
            FaultAction::Disconnect
            | FaultAction::Partition(_)
            | FaultAction::Impair(_)
            | FaultAction::AddLatency
            | FaultAction::SaturateCpus => Network,
            FaultAction::FillDisk => Disk,
        };
        match (self, access) {
            (Self::Namespaces, _)
            | (_, Api)
            | (Self::Containers | Self::LocalNamespaces, Power | Processes | Network)
            | (Self::ContainersWithoutRoot, Power)
            | (Self::LocalProcesses, Power | Processes) => None,
            (_, Disk) => Some("it needs a temporary cluster from --driver netns"),
            (Self::ContainersWithoutRoot, Processes | Network) => Some("it needs root"),
            (Self::LocalProcesses, Network) => Some(
                "the nodes of a loopback cluster share this machine's network; use \
                 --driver compose or netns, here or with `bulkhead dev up`",
            ),
            (Self::Remote, Power | Processes | Network) => Some(
                "the nodes are neither in the cluster of `bulkhead dev` (check BULKHEAD_DEV_DIR) nor in \
                 containers that `docker ps` lists, so only rotate-root, drain and the faults of services work",
            ),
        }
    }
}

/// Fails unless `nft` is installed.
pub(super) fn check_nft() -> anyhow::Result<()> {
    tool::run(tool::command(&["nft", "--version"]), "").map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_is_rejected_if_the_kind_of_test_cluster_cannot_inject_it() {
        for (hosting, expected) in [
            (
                NodeDeploymentKind::Namespaces,
                "drain stop pause isolate latency disk-full",
            ),
            (NodeDeploymentKind::Containers, "drain stop pause isolate latency"),
            (NodeDeploymentKind::ContainersWithoutRoot, "drain stop"),
            (NodeDeploymentKind::LocalProcesses, "drain stop pause"),
            (
                NodeDeploymentKind::LocalNamespaces,
                "drain stop pause isolate latency",
            ),
            (NodeDeploymentKind::Remote, "drain"),
        ] {
            let mut names = vec!["drain", "stop", "pause", "isolate", "latency", "disk-full"];
            names.retain(|name| {
                let fault = LiveFault::named(name).expect("the fault exists");
                hosting.unsupported_reason(fault).is_none()
            });
            assert_eq!(names.join(" "), expected, "{hosting:?}");
        }
    }
}
