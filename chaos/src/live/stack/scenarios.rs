//! The built-in scenarios of `bulkhead chaos run`, and the expansion of a scenario into rounds.

use std::path::Path;

use crate::live::cluster::TargetClusterNode;
use crate::live::fault::{FaultTarget, ScheduledFault};
use crate::live::scenario::{ChaosScenario, Workload};

/// The name and the file of each built-in scenario.
const BUILT_IN: [(&str, &str); 7] = [
    ("failover", include_str!("../../../scenarios/stack/failover.yml")),
    (
        "lose-leader",
        include_str!("../../../scenarios/stack/lose-leader.yml"),
    ),
    (
        "lose-worker",
        include_str!("../../../scenarios/stack/lose-worker.yml"),
    ),
    (
        "partition",
        include_str!("../../../scenarios/stack/partition.yml"),
    ),
    (
        "slow-network",
        include_str!("../../../scenarios/stack/slow-network.yml"),
    ),
    (
        "rotate-root",
        include_str!("../../../scenarios/stack/rotate-root.yml"),
    ),
    (
        "rolling-reboot",
        include_str!("../../../scenarios/stack/rolling-reboot.yml"),
    ),
];

/// Returns whether `name` is a built-in scenario for a stack.
pub(crate) fn is_stack_scenario(name: &str) -> bool {
    BUILT_IN.iter().any(|(known, _)| *known == name)
}

/// Returns the built-in scenario with this name, or reads the scenario file with this path.
pub(crate) fn load_scenario(name: &str) -> anyhow::Result<ChaosScenario> {
    let path = Path::new(name);
    let scenario = match BUILT_IN.iter().find(|(known, _)| *known == name) {
        Some((_, text)) => ChaosScenario::parse_for(Workload::Stack, text, path)?,
        None if path.exists() => ChaosScenario::read(path, Workload::Stack)?,
        None => anyhow::bail!(
            "unknown scenario '{name}': expected a scenario file or one of {}",
            BUILT_IN.map(|(known, _)| known).join(", ")
        ),
    };
    anyhow::ensure!(
        !scenario.schedule.is_empty(),
        "{name}: the scenario injects no fault"
    );
    Ok(scenario)
}

/// Expands a fault schedule that targets `each-worker` or `each-node` into one copy per node, with that node
/// as the target. Any other schedule is returned as the only copy.
pub(super) fn rounds(schedule: &[ScheduledFault], nodes: &[TargetClusterNode]) -> Vec<Vec<ScheduledFault>> {
    let mut targets = schedule.iter().map(|scheduled| &scheduled.target);
    let Some(each) = targets.find(|target| matches!(target, FaultTarget::EachWorker | FaultTarget::EachNode))
    else {
        return vec![schedule.to_vec()];
    };
    let round = |node: &TargetClusterNode| {
        let mut round = schedule.to_vec();
        for scheduled in round.iter_mut().filter(|scheduled| scheduled.target == *each) {
            scheduled.target = FaultTarget::Node(node.name.clone());
        }
        round
    };
    let nodes = nodes
        .iter()
        .filter(|node| !node.manager || *each == FaultTarget::EachNode);
    nodes.map(round).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::live::stack::result::tests::nodes;

    #[test]
    fn built_in_chaos_scenarios_are_valid_and_have_unique_names() {
        for (name, _) in BUILT_IN {
            assert_eq!(load_scenario(name).expect(name).name, name);
        }
    }

    #[test]
    fn error_for_an_unknown_chaos_scenario_lists_the_built_in_scenarios() {
        let error = load_scenario("failvoer").expect_err("no such scenario");
        assert!(error.to_string().contains("failover, lose-leader"), "{error}");
    }

    #[test]
    fn chaos_scenario_runs_once_for_each_target_node() {
        for (name, expected) in [
            ("lose-leader", "leader"),
            ("failover", "leader worker-1, leader worker-2"),
            ("rolling-reboot", "manager-1, worker-1, worker-2"),
        ] {
            let describe = |round: &Vec<ScheduledFault>| {
                Vec::from_iter(round.iter().map(|scheduled| scheduled.target.to_string())).join(" ")
            };
            let rounds = rounds(&load_scenario(name).expect(name).schedule, &nodes());
            assert_eq!(Vec::from_iter(rounds.iter().map(describe)).join(", "), expected);
        }
    }
}
