//! The built-in scenarios that test the cluster itself. Those for a user's stack are in `stack::scenarios`.

use std::path::Path;

use super::scenario::{ChaosScenario, Workload};

/// Returns the name and the text of each of these files in `chaos/scenarios`.
macro_rules! scenarios {
    ($($name:literal),*) => {
        [$(($name, include_str!(concat!("../../scenarios/", $name, ".yml")))),*]
    };
}

const BUILT_IN: [(&str, &str); 8] = scenarios![
    "distant-regions",
    "leader-crash",
    "rotation-under-partition",
    "rotation-with-manager-faults",
    "service-to-service",
    "short-outages",
    "stalled-leader",
    "worker-disconnect"
];

/// Returns the built-in scenario with this name, or reads the scenario file with this path.
pub(crate) fn load_cluster_scenario(name: &str) -> anyhow::Result<ChaosScenario> {
    let path = Path::new(name);
    match BUILT_IN.iter().find(|(known, _)| *known == name) {
        Some((_, text)) => ChaosScenario::parse(text, path),
        None if path.exists() => ChaosScenario::read(path, Workload::Services),
        None => anyhow::bail!(
            "unknown scenario '{name}': expected a scenario file, or a name from `bulkhead chaos run --help`"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shipped_scenario_is_built_in() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");
        for entry in std::fs::read_dir(directory).expect("list the scenarios") {
            let file = entry.expect("read the entry").file_name();
            if let Some(name) = file.to_string_lossy().strip_suffix(".yml") {
                load_cluster_scenario(name).expect(name);
            }
        }
    }
}
