//! Selects the cluster of a run: that of a context, or a temporary one.

use bulkhead_client::context::{self, ContextStore};
use bulkhead_client::environment::config_directory;
use bulkhead_harness::namespace::NetworkBridge;
use bulkhead_harness::{TestNetworkKind, tool};
use bulkhead_local_cluster::Driver;

use super::{ClusterDirectoryArgs, nodes};
use crate::live::{
    ChaosScenario, ClusterKind, ClusterSize, NodeDeploymentKind, TemporaryCluster, TimeoutPreset, Workload,
    progress, validate_targets,
};

/// The size of a manager's disk in disk-full faults.
const DISK_BYTES: u64 = 256 << 20;

#[derive(Debug, clap::Args)]
pub(super) struct ClusterArgs {
    /// Use the cluster of this context, which must allow fault injection [default: the selected context; without
    /// one, a temporary cluster]
    #[arg(long, alias = "target", value_name = "NAME", conflicts_with_all = ["driver", "nodes"])]
    context: Option<String>,
    /// Start a temporary cluster with this driver [default: one that can inject the scenario's faults]
    #[arg(long, value_enum)]
    driver: Option<Driver>,
    /// Start a temporary cluster with this many managers and workers, such as 3+3 [default: as in the scenario]
    #[arg(long, value_name = "M+W", value_parser = nodes)]
    nodes: Option<(u8, u8)>,
    #[command(flatten)]
    pub(super) directories: ClusterDirectoryArgs,
}

impl ClusterArgs {
    /// Returns the cluster for `scenario`, and adds the choices that the arguments left open to `replay`.
    ///
    /// With the driver netns, this moves the process into its own network namespace. It must be called before any
    /// threads start, because they would stay in the old namespace.
    pub(super) fn select(
        &self,
        scenario: &ChaosScenario,
        workload: Workload,
        replay: &mut Vec<String>,
    ) -> anyhow::Result<ClusterKind> {
        let cli_binary = self.directories.bin_dir()?.join("bulkhead");
        if let Some(name) = self.context_name() {
            let name = context::name(&name).map_err(|error| anyhow::anyhow!("context '{name}': {error}"))?;
            if self.context.is_none() {
                replay.push(format!("--context={name}"));
            }
            progress(&format!("using the cluster of the context '{name}'"));
            return Ok(ClusterKind::Context {
                directory: config_directory().join("contexts").join(name),
                cli_binary,
            });
        }

        let (managers, workers) = self
            .nodes
            .unwrap_or((scenario.cluster.managers, scenario.cluster.workers));
        let managers_names = (1..=managers).map(|number| format!("manager-{number}"));
        let workers_names = (1..=workers).map(|number| format!("worker-{number}"));
        validate_targets(
            &scenario.schedule,
            &Vec::from_iter(managers_names.chain(workers_names)),
        )?;
        let nodes = ClusterSize { managers, workers };
        let driver = self.driver.unwrap_or_else(|| {
            let is_root = nix::unistd::geteuid().is_root();
            let has_docker = || tool::run(tool::command(&["docker", "version"]), "").is_ok();
            default_driver(scenario, workload, is_root, has_docker)
        });
        if self.driver.is_none() {
            replay.push(format!("--driver={}", driver.name()));
        }
        progress(&format!(
            "using a temporary cluster with the driver {}",
            driver.name()
        ));
        let timeouts = match (workload, driver) {
            (Workload::Stack, Driver::Netns) => {
                anyhow::bail!(
                    "the driver netns has no access to a stack's images: use --driver compose or loopback"
                )
            }
            // An application should see the outages that it would see in production.
            (Workload::Stack, Driver::Loopback | Driver::Compose) => TimeoutPreset::Production,
            (Workload::Services, _) => scenario.timeouts,
        };
        if driver != Driver::Netns {
            return Ok(ClusterKind::Temporary(TemporaryCluster {
                driver,
                nodes,
                timeouts,
                cli_binary,
                parent_dir: self.directories.parent_dir(),
            }));
        }
        let network = TestNetworkKind::Namespaces(NetworkBridge::create()?);
        let mut config = self.directories.cluster_config("cluster.", network)?;
        let fills_disk = scenario
            .schedule
            .iter()
            .any(|scheduled| scheduled.fault.fills_disk());
        config.disk = fills_disk.then_some(DISK_BYTES);
        config.timeouts = timeouts.values();
        Ok(ClusterKind::Namespaces { config, nodes })
    }

    /// Returns the context that the flag names or that the CLI has selected, unless a flag asks for a new cluster.
    fn context_name(&self) -> Option<String> {
        if self.driver.is_some() || self.nodes.is_some() {
            return None;
        }
        let variable = || {
            Some(
                std::env::var_os("BULKHEAD_CONTEXT")?
                    .to_string_lossy()
                    .into_owned(),
            )
        };
        let current = || ContextStore::under(&config_directory()).current();
        self.context.clone().or_else(variable).or_else(current)
    }
}

/// Returns the driver for a temporary cluster: the one with the fewest requirements that can inject the faults. Without
/// root, containers come first, because rootless workers lack features that a stack may need.
fn default_driver(
    scenario: &ChaosScenario,
    workload: Workload,
    is_root: bool,
    has_docker: impl FnOnce() -> bool,
) -> Driver {
    let can_inject = |driver: Driver| {
        let hosting = NodeDeploymentKind::of(driver, is_root);
        let mut faults = scenario.schedule.iter();
        faults.all(|scheduled| hosting.unsupported_reason(scheduled.fault).is_none())
    };
    match workload {
        Workload::Services if is_root => Driver::Netns,
        _ if !can_inject(Driver::Loopback) => Driver::Compose,
        _ if !is_root && can_inject(Driver::Compose) && has_docker() => Driver::Compose,
        _ => Driver::Loopback,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::live::stack::load_scenario;

    #[test]
    fn default_driver_needs_docker_only_for_network_faults() {
        for (name, workload, is_root, has_docker, expected) in [
            ("failover", Workload::Stack, true, true, Driver::Loopback),
            ("failover", Workload::Stack, false, false, Driver::Loopback),
            ("failover", Workload::Stack, false, true, Driver::Compose),
            ("partition", Workload::Stack, true, false, Driver::Compose),
            ("partition", Workload::Services, true, true, Driver::Netns),
        ] {
            let scenario = load_scenario(name).expect(name);
            let driver = default_driver(&scenario, workload, is_root, || has_docker);
            assert_eq!(driver, expected, "{name} {workload:?} {is_root} {has_docker}");
        }
    }
}
