//! The description of this node that managers show and schedule by. No decision about access depends on it.

use bulkhead_launcher::message::{NodeFacts, Offer, Resource};
use bulkhead_proto::wire;

/// The highest command level that this program supports.
const LEVEL: u32 = 1;

/// The node as the launcher has found it.
pub(crate) fn description(facts: &NodeFacts) -> wire::NodeDescription {
    let has = |controller: &str| facts.controllers.iter().any(|it| it == controller);
    wire::NodeDescription {
        hostname: host_name(),
        architecture: std::env::consts::ARCH.into(),
        operating_system: std::env::consts::OS.into(),
        kernel: facts.kernel.clone(),
        cpu_millis: facts.cpu_millis,
        memory_bytes: facts.memory_bytes,
        features: features(facts),
        program_version: env!("CARGO_PKG_VERSION").into(),
        level: LEVEL,
        first_port: facts.first_port.into(),
        no_cpu_limit: !has("cpu"),
        no_memory_limit: !has("memory"),
        no_pids_limit: !has("pids"),
        no_volume_size: !facts.volume_sizes,
        no_calls: !facts.calls,
        offers: facts.offers.iter().map(offer).collect(),
        offers_network: facts.offers_network,
        sandbox_error: facts.sandbox_error.clone().unwrap_or_default(),
        resources: facts.resources.iter().map(resource).collect(),
        ..Default::default()
    }
}

fn offer(it: &Offer) -> wire::Offer {
    wire::Offer {
        path: it.path.clone(),
        read_only: it.read_only,
    }
}

fn resource(it: &Resource) -> wire::GenericResource {
    wire::GenericResource {
        name: it.name.clone(),
        amount: it.amount,
    }
}

/// The host's name, the wish for the node's own.
pub(crate) fn host_name() -> String {
    let names = rustix::system::uname();
    names.nodename().to_string_lossy().into_owned()
}

fn features(facts: &NodeFacts) -> Vec<wire::Feature> {
    let feature = |name: &str, state: String| wire::Feature {
        name: name.into(),
        state,
    };
    let present = |is: bool| if is { "present" } else { "absent" }.to_owned();
    let landlock = match facts.landlock_abi {
        0 => present(false),
        abi => format!("version {abi}"),
    };
    let mut all = vec![
        feature("cgroup", facts.cgroup.clone()),
        feature("controllers", facts.controllers.join(" ")),
        feature("landlock", landlock),
        feature("tmpfs-noswap", present(facts.tmpfs_noswap)),
    ];
    let fallbacks = facts.fallbacks.iter().cloned();
    all.extend(fallbacks.map(|text| feature("fallback", text)));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_absent_is_said() {
        let facts = NodeFacts {
            kernel: "6.1.0".into(),
            landlock_abi: 0,
            cgroup: "v2".into(),
            controllers: vec!["memory".into(), "pids".into()],
            tmpfs_noswap: false,
            memory_bytes: 1,
            cpu_millis: 2_000,
            fallbacks: vec!["no tmpfs noswap: secrets are kept in a sealed ramfs".into()],
            first_port: 1_024,
            volume_sizes: false,
            calls: false,
            ..NodeFacts::default()
        };
        let said = description(&facts);
        let shown: Vec<_> = said
            .features
            .iter()
            .map(|f| format!("{}={}", f.name, f.state))
            .collect();
        assert_eq!(
            shown,
            [
                "cgroup=v2",
                "controllers=memory pids",
                "landlock=absent",
                "tmpfs-noswap=absent",
                "fallback=no tmpfs noswap: secrets are kept in a sealed ramfs",
            ]
        );
        assert_eq!(
            (said.kernel.as_str(), said.cpu_millis, said.level),
            ("6.1.0", 2_000, 1)
        );
        assert!(said.no_cpu_limit && !said.no_memory_limit && !said.no_pids_limit);
        assert_eq!((said.first_port, said.no_volume_size), (1_024, true));
    }
}
