//! The description of this node, which managers display and use for scheduling. No authorization decision
//! depends on it.

use crate::host::host_name;
use bulkhead_launcher_protocol::message::{AllowedPath, GenericHostResource, HostInfo};
use bulkhead_proto::backup::RESTIC_FEATURE;
use bulkhead_proto::wire;

/// Builds the node's description from the facts that the launcher detected.
pub(crate) fn describe_node(facts: &HostInfo) -> wire::NodeDescription {
    let has = |controller: &str| facts.controllers.iter().any(|name| name == controller);
    wire::NodeDescription {
        hostname: host_name(),
        architecture: std::env::consts::ARCH.into(),
        operating_system: std::env::consts::OS.into(),
        kernel: facts.kernel.clone(),
        cpu_millis: facts.cpu_millis,
        memory_bytes: facts.memory_bytes,
        features: features(facts),
        min_published_port: facts.first_port.into(),
        no_cpu_limit: !has("cpu"),
        no_memory_limit: !has("memory"),
        no_pids_limit: !has("pids"),
        no_volume_size: !facts.volume_sizes,
        can_replicate: facts.replication == Some(Ok(())),
        replication_error: facts
            .replication
            .clone()
            .and_then(Result::err)
            .unwrap_or_default(),
        no_mesh: !facts.supports_mesh,
        allowed_paths: facts.allowed_paths.iter().map(allowlist_entry).collect(),
        allows_host_network: facts.allows_host_network,
        sandbox_error: facts.sandbox_error.clone().unwrap_or_default(),
        resources: facts.resources.iter().map(resource).collect(),
        ..wire::NodeDescription::of_this_release()
    }
}

/// Returns whether the launcher has reported its highest ulimits. The number of open files always has one.
pub(crate) fn has_max_ulimits(description: &wire::NodeDescription) -> bool {
    let name = wire::Feature::max_ulimit("nofile", 0).name;
    description.features.iter().any(|feature| feature.name == name)
}

fn allowlist_entry(entry: &AllowedPath) -> wire::AllowedPath {
    wire::AllowedPath {
        path: entry.path.clone(),
        read_only: entry.read_only,
    }
}

fn resource(resource: &GenericHostResource) -> wire::GenericResource {
    wire::GenericResource {
        name: resource.name.clone(),
        amount: resource.amount,
    }
}

fn features(facts: &HostInfo) -> Vec<wire::Feature> {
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
        feature(RESTIC_FEATURE, present(facts.has_restic)),
    ];
    let max_ulimits = facts.max_ulimits.iter();
    all.extend(max_ulimits.map(|(name, max)| wire::Feature::max_ulimit(name, *max)));
    let fallbacks = facts.fallbacks.iter().cloned();
    all.extend(fallbacks.map(|text| feature("fallback", text)));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_description_reports_missing_host_features() {
        let facts = HostInfo {
            kernel: "6.1.0".into(),
            landlock_abi: 0,
            cgroup: "v2".into(),
            controllers: vec!["memory".into(), "pids".into()],
            tmpfs_noswap: false,
            memory_bytes: 1,
            cpu_millis: 2_000,
            fallbacks: vec![
                "tmpfs lacks the noswap option: secrets are kept in a read-only ramfs instead".into(),
            ],
            first_port: 1_024,
            volume_sizes: false,
            supports_mesh: false,
            ..HostInfo::default()
        };
        let node = describe_node(&facts);
        let summary: Vec<_> = node
            .features
            .iter()
            .map(|f| format!("{}={}", f.name, f.state))
            .collect();
        assert_eq!(
            summary,
            [
                "cgroup=v2",
                "controllers=memory pids",
                "landlock=absent",
                "tmpfs-noswap=absent",
                "restic=absent",
                "fallback=tmpfs lacks the noswap option: secrets are kept in a read-only ramfs instead",
            ]
        );
        assert_eq!(
            (node.kernel.as_str(), node.cpu_millis, node.feature_version),
            ("6.1.0", 2_000, bulkhead_proto::feature::FEATURE_VERSION)
        );
        assert!(node.no_cpu_limit && !node.no_memory_limit && !node.no_pids_limit);
        assert_eq!((node.min_published_port, node.no_volume_size), (1_024, true));
    }
}
