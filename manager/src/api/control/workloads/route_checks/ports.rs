//! Decides whom to ask about the published ports of a service, and what their reports prove.

use std::collections::BTreeMap;

use bulkhead_proto::NodeId;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{
    CheckRoutesResponse, PublishMode, PublishedPort, RouteReadiness, Service, SiteQuery, SiteReport, Task,
};
use bulkhead_raft::state::{State, current_spec};

use super::{NO_REPLICA, Reports, has_closed_port, is_pending, ready_workers};
use crate::queries::feature_version;
use crate::sites::target_ports::current_tasks;
use crate::workers::published::is_published;
use crate::workers::site_reports::reporting_node;

/// The queries for the published ports of one service.
#[derive(Default)]
pub(super) struct PortSurvey {
    pub(super) queries: Vec<(NodeId, SiteQuery)>,
    ports: Vec<PublishedPort>,
    /// The nodes with a replica, and its status message, which explains a closed port to the user.
    replicas: BTreeMap<NodeId, String>,
}

/// Returns whether only the worker with the port's listen address opens it. That worker needs no replica.
fn follows_address(port: &PublishedPort) -> bool {
    port.mode() == PublishMode::Unspecified && port.listen_address().is_some()
}

impl PortSurvey {
    /// Selects the nodes to ask, those with a replica first. Fails with the reason if no node can confirm the ports.
    pub(super) fn plan(state: &State, service: &Service) -> Result<Self, String> {
        // Workers of release 0.1 do not know the query.
        let can_ask = GatedFeature::IngressRoutes.is_enabled(feature_version(state));
        let Some(spec) = current_spec(service).filter(|spec| can_ask && !spec.ports.is_empty()) else {
            return Ok(Self::default());
        };
        let tasks = current_tasks(state, service);
        // A shortened list of endpoints still has the lowest id. Without a task, as after a job, no port is meant to be open.
        let Some(listed) = tasks.iter().copied().min_by(|a, b| a.id.cmp(&b.id)) else {
            return Ok(Self::default());
        };
        let local: BTreeMap<NodeId, &Task> = tasks
            .into_iter()
            .filter_map(|task| Some((reporting_node(state, task)?, task)))
            .collect();
        if local.is_empty() {
            return Err(NO_REPLICA.to_owned());
        }
        let mut nodes = Vec::from_iter(local.keys().copied());
        if is_published(spec) {
            nodes.extend(ready_workers(state).filter(|node| !local.contains_key(node)));
        }
        let query = |node: NodeId| {
            let own = local.get(&node).copied();
            let ports = spec
                .ports
                .iter()
                .filter(|port| own.is_some() || port.mode() == PublishMode::Unspecified);
            SiteQuery {
                service: spec.name.clone(),
                task_ids: vec![own.unwrap_or(listed).id.clone()],
                ports: ports.map(|port| port.on_host().number()).collect(),
                ..Default::default()
            }
        };
        let message = |task: &Task| {
            task.status
                .as_ref()
                .map(|status| status.message.clone())
                .unwrap_or_default()
        };
        Ok(Self {
            queries: nodes.into_iter().map(|node| (node, query(node))).collect(),
            ports: spec.ports.clone(),
            replicas: local
                .into_iter()
                .map(|(node, task)| (node, message(task)))
                .collect(),
        })
    }

    /// Adds the result to `response`. Each port must be open on the node of a replica, or on one that has its listen address,
    /// and closed on no worker.
    pub(super) fn evaluate(
        &self,
        reports: &Reports,
        name: impl Fn(&NodeId) -> String,
        response: &mut CheckRoutesResponse,
    ) {
        let is_open = |port: &PublishedPort| {
            reports.iter().any(|(node, report)| {
                (follows_address(port) || self.replicas.contains_key(node))
                    && report
                        .as_ref()
                        .is_ok_and(|report| report.open_ports.contains(&port.on_host().number()))
            })
        };
        if let Some(port) = self.ports.iter().find(|port| !is_open(port)) {
            response.is_served = false;
            response.problem = format!(
                "no worker that responds has the listen address of host port {}",
                port.on_host()
            );
        }
        let problems = self.queries.iter().filter_map(|(node, query)| {
            let report = reports.get(node)?;
            let problem = match report {
                Ok(report) => self.describe(*node, query, report)?,
                Err(reason) => reason.clone(),
            };
            Some((has_closed_port(report), node, problem))
        });
        if let Some((is_closed, node, problem)) = problems.min_by_key(|(is_closed, ..)| !is_closed) {
            response.is_served &= !is_closed;
            response.problem = format!("node {}: {problem:.200}", name(node));
        }
        response.is_pending |= reports.values().any(is_pending);
    }

    /// Returns the problem in a node's report, if it has one.
    fn describe(&self, node: NodeId, query: &SiteQuery, report: &SiteReport) -> Option<String> {
        match report.readiness() {
            RouteReadiness::Served => None,
            RouteReadiness::Unspecified | RouteReadiness::NoCertificate => {
                Some("it has not applied the ports".to_owned())
            }
            RouteReadiness::PortClosed => {
                let port = query
                    .ports
                    .iter()
                    .find(|port| !report.open_ports.contains(port))?;
                let message = self
                    .replicas
                    .get(&node)
                    .filter(|message| !message.is_empty())
                    .cloned();
                Some(message.unwrap_or_else(|| {
                    format!("host port {} cannot be opened", HostPort::from_number(*port))
                }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{Cluster, Node, NodeStatus, Role, TaskState};
    use bulkhead_raft::state::create;

    use super::*;
    use crate::workers::endpoints::testing::{commit, node, service, task};

    /// Plans for a task on node 1. Node 2 is ready too, and node 3 is down.
    fn survey(feature_version: u32, mode: PublishMode, address: u32, task_state: TaskState) -> PortSurvey {
        let mut web = service(11, "web", &[], &[]);
        web.versions[0].spec.as_mut().expect("a spec").ports = vec![PublishedPort {
            host: 8_080,
            mode: mode.into(),
            address,
            ..Default::default()
        }];
        let worker = |n: u8, status: NodeStatus| {
            create(Node {
                role: Role::Worker.into(),
                status: status.into(),
                ..node(n)
            })
        };
        let changes = vec![
            create(Cluster {
                id: vec![9; 16],
                feature_version,
                ..Default::default()
            }),
            worker(1, NodeStatus::Ready),
            worker(2, NodeStatus::Ready),
            worker(3, NodeStatus::Down),
            create(web.clone()),
            create(task(21, 11, 1, task_state)),
        ];
        let mut state = State::default();
        commit(&mut state, changes);
        PortSurvey::plan(&state, &web).expect("a replica responds")
    }

    #[test]
    fn only_workers_that_should_listen_and_can_respond_are_asked() {
        for (version, mode, state, asked) in [
            (2, PublishMode::Unspecified, TaskState::Running, 2),
            (2, PublishMode::Host, TaskState::Running, 1),
            (2, PublishMode::Unspecified, TaskState::Complete, 0),
            (1, PublishMode::Unspecified, TaskState::Running, 0),
        ] {
            assert_eq!(
                survey(version, mode, 0, state).queries.len(),
                asked,
                "{version} {mode:?} {state:?}"
            );
        }
    }

    #[test]
    fn port_must_be_open_on_one_node_and_closed_on_none() {
        let report = |readiness: RouteReadiness, open_ports: Vec<u32>| SiteReport {
            readiness: readiness.into(),
            open_ports,
            ..Default::default()
        };
        let open = &report(RouteReadiness::Served, vec![8_080]);
        let foreign = &report(RouteReadiness::Served, vec![]);
        let closed = &report(RouteReadiness::PortClosed, vec![]);
        let behind = &SiteReport::default();
        let taken = "node w: host port 8080 cannot be opened";
        let nowhere = "no worker that responds has the listen address of host port 8080";
        for (address, sent, expected) in [
            (0, [open, open], (true, false, "")),
            (0, [open, closed], (false, false, taken)),
            (0, [behind, closed], (false, true, taken)),
            (1, [closed, open], (false, false, taken)),
            (0, [closed, open], (false, false, taken)),
            (
                0,
                [open, behind],
                (true, true, "node w: it has not applied the ports"),
            ),
            (1, [foreign, open], (true, false, "")),
            (1, [foreign, closed], (false, false, taken)),
            (1, [foreign, foreign], (false, false, nowhere)),
        ] {
            let survey = survey(2, PublishMode::Unspecified, address, TaskState::Running);
            let pairs = survey.queries.iter().zip(sent);
            let reports: Reports = pairs
                .map(|((node, _), report)| (*node, Ok(report.clone())))
                .collect();
            let mut response = CheckRoutesResponse {
                is_served: true,
                ..Default::default()
            };
            survey.evaluate(&reports, |_| "w".to_owned(), &mut response);
            assert_eq!(
                (response.is_served, response.is_pending, response.problem.as_str()),
                expected
            );
        }
    }
}
