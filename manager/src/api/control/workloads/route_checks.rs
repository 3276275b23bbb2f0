//! The checks of routes and published ports that need evidence from the workers.

mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bulkhead_proto::wire::{
    Change, CheckRoutesResponse, NodeStatus, RouteReadiness, Service, SiteQuery, SiteReport,
};
use bulkhead_proto::{Code, NodeId};
use bulkhead_raft::state::{State, StateObject as _, current_spec};
use futures::StreamExt as _;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use self::ports::PortSurvey;
use crate::api::control::ControlService;
use crate::api::control::object::find;
use crate::auth::authz::Principal;
use crate::plan::written;
use crate::queries::node_name;
use crate::sites::target_ports::{self, NewTargets};
use crate::status_error::failed_precondition;
use crate::workers::site_reports::{self, reporting_node};
use crate::workers::sites::table;

/// Maximum number of tasks of one service on which a new port is tried.
const MAX_PROBED_TASKS: usize = 4;
/// Time for which one check repeats its query to the nodes that have not applied a change. They are usually only milliseconds
/// behind, which is far less than a client's interval.
const REPEAT_PERIOD: Duration = Duration::from_millis(100);
/// Minimum time between two queries to a node.
const REPEAT_INTERVAL: Duration = Duration::from_millis(5);
/// Time limit for the reports of all nodes. It is shorter than a client's, so that a silent worker cannot fail the request.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
const NO_RESPONSE: &str = "the worker did not respond in time";
const NO_REPLICA: &str = "no replica runs on a node that responds";

/// Each node's report, or the reason why it is missing.
type Reports = BTreeMap<NodeId, Result<SiteReport, String>>;

impl ControlService {
    /// Fails if `changes` would send the requests of a site to a port on which the running tasks do not listen. `state` must be
    /// the unfiltered state.
    pub(crate) async fn check_new_ports(&self, state: &State, changes: &[Change]) -> Result<(), Status> {
        let services: Vec<&Service> = written::<Service>(changes).collect();
        for service in services {
            let Some(mut targets) = target_ports::find_new(state, service) else {
                continue;
            };
            let mut reason = "the nodes of its tasks do not respond".to_owned();
            let mut reports = site_reports::ask(&self.context, plan_probes(state, &targets));
            while !targets.routes.is_empty()
                && let Some((node, report)) = reports.next().await
            {
                reason = match report {
                    Ok(report) => {
                        targets.routes.retain(|port, _| !report.open_ports.contains(port));
                        "nothing listens on that port".to_owned()
                    }
                    Err(error) => format!("node {}: {error:.200}", node_name(state, node.as_bytes())),
                };
            }
            if let Some((port, route)) = targets.routes.pop_first() {
                let name = service.name().unwrap_or_default();
                return Err(failed_precondition(
                    Code::Invalid,
                    format!(
                        "cannot route {}{} to port {port} of {name}: {reason}",
                        route.host, route.path
                    ),
                    "nothing was changed; route to the application's port, or set the update's failure action to 'continue'",
                ));
            }
        }
        Ok(())
    }

    /// Asks the workers whether they serve the routes and the published ports of the service that `selector` names.
    pub(crate) async fn confirm_routes(
        &self,
        caller: &Principal,
        selector: String,
    ) -> Result<CheckRoutesResponse, Status> {
        let scan = self.cpu.acquire(&caller.access).await;
        let (view, mut response) = (self.view(caller), CheckRoutesResponse::default());
        response.index = view.index();
        let state = view.clone();
        let planned = scan.run(move || {
            let (service, all) = (find::<Service>(&state, &selector)?, state.unrestricted());
            Ok((plan_survey(all, service), PortSurvey::plan(all, service)))
        });
        match planned.await? {
            (Err(problem), _) | (_, Err(problem)) => response.problem = problem,
            (Ok(routes), Ok(ports)) => {
                let (of_routes, of_ports) = futures::future::join(
                    self.collect_readiness(&routes.queries),
                    self.collect_readiness(&ports.queries),
                )
                .await;
                let name = |node: &NodeId| node_name(&view, node.as_bytes());
                routes.evaluate(&of_routes, name, &mut response);
                if response.is_served {
                    ports.evaluate(&of_ports, name, &mut response);
                }
            }
        }
        Ok(response)
    }

    /// Sends the queries, and repeats those with a pending result for [`REPEAT_PERIOD`].
    async fn collect_readiness(&self, queries: &[(NodeId, SiteQuery)]) -> Reports {
        let (started_at, mut pending) = (Instant::now(), queries.to_vec());
        let mut reports = Reports::from_iter(
            queries
                .iter()
                .map(|(node, _)| (*node, Err(NO_RESPONSE.to_owned()))),
        );
        loop {
            let asked = site_reports::ask(&self.context, pending.clone());
            let latest: Reports = asked
                .take_until(sleep_until(started_at + SURVEY_TIMEOUT))
                .collect()
                .await;
            reports.extend(latest);
            pending.retain(|(node, _)| reports.get(node).is_none_or(is_pending));
            if pending.is_empty() || started_at.elapsed() >= REPEAT_PERIOD {
                return reports;
            }
            sleep(REPEAT_INTERVAL.max(started_at.elapsed() / 2)).await;
        }
    }
}

/// Returns whether the node has yet to apply a change, or to respond.
fn is_pending(report: &Result<SiteReport, String>) -> bool {
    !matches!(
        report.as_ref().map(SiteReport::readiness),
        Ok(RouteReadiness::Served | RouteReadiness::PortClosed)
    )
}

fn has_closed_port(report: &Result<SiteReport, String>) -> bool {
    matches!(report, Ok(report) if report.readiness() == RouteReadiness::PortClosed)
}

/// Returns the workers that can be expected to respond.
fn ready_workers(state: &State) -> impl Iterator<Item = NodeId> {
    state
        .nodes()
        .filter(|node| {
            node.role().runs_tasks() && node.status() == NodeStatus::Ready && node.quarantined_at == 0
        })
        .filter_map(|node| NodeId::try_from(&node.id[..]).ok())
}

fn plan_probes(state: &State, targets: &NewTargets<'_>) -> Vec<(NodeId, SiteQuery)> {
    let queries = targets.tasks.iter().filter_map(|task| {
        let query = SiteQuery {
            task_ids: vec![task.id.clone()],
            ports: targets.routes.keys().copied().collect(),
            ..Default::default()
        };
        Some((reporting_node(state, task)?, query))
    });
    queries.take(MAX_PROBED_TASKS).collect()
}

/// The queries for the routes of one service.
#[derive(Default)]
struct RouteSurvey {
    queries: Vec<(NodeId, SiteQuery)>,
    replica_nodes: BTreeSet<NodeId>,
}

/// Selects the nodes to ask, those with a replica first. Fails with the reason if no node can serve the routes.
fn plan_survey(state: &State, service: &Service) -> Result<RouteSurvey, String> {
    let spec = current_spec(service).ok_or("it has no spec")?;
    if spec.ingress.is_empty() {
        return Ok(RouteSurvey::default());
    }
    if let Some(closed) = target_ports::find_closed(state, service) {
        return Err(closed.description);
    }
    let tasks = target_ports::current_tasks(state, service).into_iter();
    let replica_nodes = BTreeSet::from_iter(tasks.filter_map(|task| reporting_node(state, task)));
    if replica_nodes.is_empty() {
        return Err(NO_REPLICA.to_owned());
    }
    let sites = table(state).unwrap_or_default();
    let mut missing = BTreeSet::from_iter(spec.ingress.iter().map(|route| route.location()));
    for site in &sites.sites {
        for route in site.routes.iter().filter(|route| route.service == spec.name) {
            missing.remove(&(site.host.as_str(), route.path.as_str()));
        }
    }
    if let Some((host, path)) = missing.first() {
        return Err(format!("another service gets the requests for {host}{path}"));
    }
    let query = SiteQuery {
        service: spec.name.clone(),
        routes_digest: sites.digest_of(&spec.name),
        ..Default::default()
    };
    let others = ready_workers(state).filter(|node| !replica_nodes.contains(node));
    let nodes = replica_nodes.iter().copied().chain(others);
    let queries = nodes.map(|node| (node, query.clone())).collect();
    Ok(RouteSurvey {
        queries,
        replica_nodes,
    })
}

impl RouteSurvey {
    /// Stores the result in `response`. The node of a replica must serve the routes, and no node may have their ports closed.
    fn evaluate(
        &self,
        reports: &Reports,
        name: impl Fn(&NodeId) -> String,
        response: &mut CheckRoutesResponse,
    ) {
        let serves = |node: &NodeId| matches!(reports.get(node), Some(Ok(report)) if report.readiness() == RouteReadiness::Served);
        let is_confirmed = self.queries.is_empty() || self.replica_nodes.iter().any(serves);
        response.is_served = is_confirmed && !reports.values().any(has_closed_port);
        response.is_pending = reports.values().any(is_pending);
        let problems = reports.iter().filter_map(|(node, report)| {
            let problem = match report.as_ref().map(SiteReport::readiness) {
                Ok(RouteReadiness::Served) => return None,
                Ok(RouteReadiness::PortClosed) => "it cannot open port 80 or 443",
                Ok(RouteReadiness::Unspecified) => "it has not applied the routes",
                Ok(RouteReadiness::NoCertificate) => "it has no certificate for the site",
                Err(reason) => reason.as_str(),
            };
            Some((is_pending(report), node, problem))
        });
        // A closed port comes first, because waiting does not solve it.
        if let Some((_, node, problem)) = problems.min() {
            response.problem = format!("node {}: {problem:.200}", name(node));
        }
    }
}

#[cfg(test)]
mod tests {
    use RouteReadiness::{PortClosed, Served, Unspecified};

    use super::*;

    #[test]
    fn routes_need_a_confirmation_from_a_replica_and_no_closed_port() {
        let nodes = [1, 2, 3].map(|n: u8| NodeId::try_from(&[n; 16][..]).expect("an id"));
        let survey = RouteSurvey {
            queries: nodes.map(|node| (node, SiteQuery::default())).into(),
            replica_nodes: [nodes[0]].into(),
        };
        let behind = "node w: it has not applied the routes";
        let closed = "node w: it cannot open port 80 or 443";
        for (sent, expected) in [
            ([Served, Served, Served], (true, false, "")),
            ([Served, Unspecified, Served], (true, true, behind)),
            ([Unspecified, Served, Served], (false, true, behind)),
            ([Served, Served, PortClosed], (false, false, closed)),
            ([Served, Unspecified, PortClosed], (false, true, closed)),
        ] {
            let reports = sent.map(|readiness| {
                Ok(SiteReport {
                    readiness: readiness.into(),
                    ..Default::default()
                })
            });
            let reports: Reports = nodes.into_iter().zip(reports).collect();
            let mut response = CheckRoutesResponse::default();
            survey.evaluate(&reports, |_| "w".to_owned(), &mut response);
            assert_eq!(
                (response.is_served, response.is_pending, response.problem.as_str()),
                expected
            );
        }
    }
}
