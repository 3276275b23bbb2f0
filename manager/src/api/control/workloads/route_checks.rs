//! The checks of routes that need evidence from the workers.

use bulkhead_proto::wire::{Change, Service, SiteQuery};
use bulkhead_proto::{Code, NodeId};
use bulkhead_raft::state::{State, StateObject as _};
use futures::StreamExt as _;
use tonic::Status;

use crate::api::control::ControlService;
use crate::plan::written;
use crate::queries::node_name;
use crate::sites::target_ports::{self, NewTargets};
use crate::status_error::failed_precondition;
use crate::workers::site_reports::{self, reporting_node};

/// Maximum number of tasks of one service on which a new port is tried.
const MAX_PROBED_TASKS: usize = 4;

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
