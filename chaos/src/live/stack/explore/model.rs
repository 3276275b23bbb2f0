//! Derives the services and the connections of a stack from a run without faults. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{
    GetTrafficStatsResponse, ListItem, RestartCondition, ServiceSpec, TrafficStats, Volume,
};

use crate::live::stack::Probe;
use crate::live::stack::result::StackRunResult;

/// The parts of a stack into which faults can be injected. Services have their names from the stack file.
#[derive(Clone, Debug, Default)]
pub(super) struct StackModel {
    /// The services that keep running, which excludes jobs.
    pub(super) services: BTreeMap<String, ServiceModel>,
    /// The client and the server of each connection.
    pub(super) connections: BTreeSet<(String, String)>,
    pub(super) has_probes: bool,
}

/// The properties of a service that decide which faults it gets, and what they may cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceModel {
    pub(super) is_replicated: bool,
    /// Whether the restart policy always replaces a killed task.
    pub(super) is_restarted: bool,
    /// Whether the service writes to a volume with a size and one copy.
    pub(super) has_limited_volume: bool,
    /// Whether a probe may reach the service directly, so that no other service can answer for it.
    pub(super) is_entry_point: bool,
}

impl StackModel {
    pub(super) fn new(
        run: &StackRunResult,
        probes: &[Probe],
        traffic: &GetTrafficStatsResponse,
        volumes: &[ListItem],
    ) -> Self {
        let is_running = |spec: &&ServiceSpec| {
            let mut tasks = run.live.observed.runs.values();
            tasks.any(|task| task.service == spec.name && task.gone_us.is_none())
        };
        let running = Vec::from_iter(run.services.iter().filter(is_running));
        let has_command = probes.iter().any(|probe| matches!(probe, Probe::Command(_)));

        let mut model = Self {
            has_probes: !probes.is_empty(),
            ..Self::default()
        };
        for client in &running {
            let name = run.short_name(&client.name);
            let restart = client.restart.unwrap_or_default();
            let service = ServiceModel {
                is_replicated: client.replicas > 1,
                is_restarted: restart.condition() != RestartCondition::None && restart.max_attempts == 0,
                has_limited_volume: volumes.iter().any(|item| is_limited_and_written_by(item, client)),
                is_entry_point: has_command || client.host_network || !client.ports.is_empty(),
            };
            model.services.insert(name.to_owned(), service);
            for server in running
                .iter()
                .filter(|server| connects_to(client, server, traffic))
            {
                let server = run.short_name(&server.name);
                model.connections.insert((name.to_owned(), server.to_owned()));
            }
        }
        model
    }
}

/// Returns whether a connection was observed or is declared. A shared network is no evidence, because all services have one.
/// Incomplete statistics rule out no connection between two services.
fn connects_to(client: &ServiceSpec, server: &ServiceSpec, traffic: &GetTrafficStatsResponse) -> bool {
    let is_incomplete = !traffic.missing.is_empty() || traffic.omitted > 0;
    let is_observed = |stats: &TrafficStats| {
        stats.source == client.name && stats.destination == server.name && stats.allowed > 0
    };
    (is_incomplete && client.name != server.name)
        || traffic.stats.iter().any(is_observed)
        || client
            .upstreams
            .iter()
            .any(|upstream| upstream.service == server.name)
        || client
            .depends_on
            .iter()
            .any(|dependency| dependency.service == server.name)
}

fn is_limited_and_written_by(item: &ListItem, spec: &ServiceSpec) -> bool {
    item.of::<Volume>().is_some_and(|volume| {
        let is_read_only = spec
            .volumes
            .iter()
            .any(|mount| mount.read_only && mount.source == volume.name);
        volume.size_bytes > 0 && volume.replicas < 2 && item.services.contains(&spec.name) && !is_read_only
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Dependency, PublishedPort, RestartPolicy};

    use super::*;
    use crate::live::record::ObservedTask;
    use crate::live::stack::result::tests::run;

    #[test]
    fn model_has_the_running_services_and_their_observed_and_declared_connections() {
        let mut result = run(&[], 0..0);
        for (name, gone_us) in [("web", None), ("db", None), ("cache", None), ("migrate", Some(1))] {
            let name = format!("shop_{name}");
            let task = ObservedTask {
                service: name.clone(),
                node: "worker-1".to_owned(),
                absent_us: 0,
                seen_us: 0,
                gone_us,
            };
            result.live.observed.runs.insert(name.clone().into_bytes(), task);
            result.services.push(ServiceSpec {
                name,
                ..ServiceSpec::default()
            });
        }
        let dependency = |service: &str| Dependency {
            service: service.to_owned(),
            ..Dependency::default()
        };
        result.services[0].depends_on = vec![dependency("shop_db"), dependency("shop_migrate")];
        result.services[0].ports.push(PublishedPort::default());
        result.services[2].restart = Some(RestartPolicy {
            condition: RestartCondition::None.into(),
            ..RestartPolicy::default()
        });
        let traffic = [
            ("shop_web", "shop_cache", 1),
            ("shop_db", "shop_web", 0),
            ("blog_web", "shop_db", 1),
        ];
        let traffic = traffic.map(|(source, destination, allowed)| TrafficStats {
            source: source.to_owned(),
            destination: destination.to_owned(),
            allowed,
            ..TrafficStats::default()
        });
        let mut traffic = GetTrafficStatsResponse {
            stats: traffic.into(),
            ..GetTrafficStatsResponse::default()
        };

        let model = StackModel::new(&result, &[], &traffic, &[]);
        let connections = model
            .connections
            .iter()
            .map(|(client, server)| format!("{client}>{server}"));
        assert_eq!(Vec::from_iter(connections), ["web>cache", "web>db"]);
        let services = model
            .services
            .iter()
            .map(|(name, service)| (name.as_str(), service.is_restarted, service.is_entry_point));
        assert_eq!(
            Vec::from_iter(services),
            [("cache", false, false), ("db", true, false), ("web", true, true)]
        );

        let model = StackModel::new(&result, &[Probe::Command("true".to_owned())], &traffic, &[]);
        assert!(model.services.values().all(|service| service.is_entry_point));

        traffic.missing.push("node worker-1: no response".to_owned());
        assert_eq!(StackModel::new(&result, &[], &traffic, &[]).connections.len(), 6);
    }
}
