//! Injects a fault into the tasks or the traffic of a service.
//!
//! The cluster must allow fault injection, and the audit log has a record before any worker receives the fault. Nothing else
//! is stored: a worker ends its part after the duration, so that depends on neither the client nor the managers.

use std::collections::BTreeMap;

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{
    AuditAction, FaultKind, FaultOrder, FaultReport, InjectFaultRequest, InjectFaultResponse, Node,
    NodeStatus, ObjectRef, Service, ServiceFault, Task, TaskState,
};
use bulkhead_proto::{Code, NodeId};
use bulkhead_raft::state::State;
use futures::{FutureExt as _, StreamExt as _, stream};
use tonic::Status;

use crate::api::control::change::cluster;
use crate::api::control::object::{StateObject as _, find};
use crate::api::control::{ControlService, check};
use crate::auth::authz::Principal;
use crate::status_error::failed_precondition;
use crate::workers::node_query::MAX_CONCURRENT_QUERIES;

/// Maximum length of a worker's error in a response.
const MAX_ERROR_CHARS: usize = 300;

/// The workers that receive a fault.
#[derive(Debug)]
struct FaultPlan<'a> {
    service: Option<ObjectRef>,
    orders: Vec<(&'a Node, FaultOrder)>,
}

impl ControlService {
    /// Audits a fault, and sends it to the workers.
    pub(crate) async fn run_fault(
        &self,
        caller: &Principal,
        request: InjectFaultRequest,
    ) -> Result<InjectFaultResponse, Status> {
        let (state, fault) = (self.view(caller), request.fault.unwrap_or_default());
        let FaultPlan { service, orders } = plan(&state, &fault)?;
        self.record(caller, AuditAction::Fault, service, describe(&fault))
            .await?;
        let mut queries = Vec::new();
        for (node, order) in orders {
            queries.push(async move { (node.name.clone(), self.send_fault(node, order).await) }.boxed());
        }
        let mut pending = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
        let mut reports = BTreeMap::new();
        while let Some((node, report)) = pending.next().await {
            reports.insert(node, report);
        }
        summarize(reports)
    }

    /// Returns a worker's report, or the reason why there is none.
    async fn send_fault(&self, node: &Node, order: FaultOrder) -> Result<FaultReport, String> {
        if node.status() == NodeStatus::Down {
            return Err("the node is down".into());
        }
        let id = NodeId::try_from(&node.id[..]).map_err(|error| error.to_string())?;
        match self.context.query_worker(id, Query::Fault(order)).await? {
            Report::Fault(report) => Ok(report),
            Report::Usage(_)
            | Report::Metrics(_)
            | Report::DaemonLogs(_)
            | Report::Sites(_)
            | Report::Uptime(_) => Err("the worker sent another kind of report".into()),
        }
    }
}

/// Checks a fault, and divides it among the workers. Every worker receives a traffic fault, so that it also affects the
/// tasks that start later.
fn plan<'a>(state: &'a State, fault: &ServiceFault) -> Result<FaultPlan<'a>, Status> {
    let cluster = cluster(state)?;
    if !cluster.allow_fault_injection {
        return Err(Code::Denied.to_status(
            "the cluster was not created with --allow-fault-injection",
            "select a test cluster, such as one from `bulkhead dev up`",
        ));
    }
    GatedFeature::ServiceFaults.require(cluster.feature_version)?;
    fault
        .validate()
        .map_err(|problem| check::invalid("fault", problem))?;
    // The proxies know services only by their names.
    let named = |name: &str| match find::<Service>(state, name)? {
        service if service.name() == Some(name) => Ok(service),
        _ => Err(check::invalid("fault", "specify a service by its name")),
    };
    if fault.kind().affects_traffic() {
        named(&fault.destination)?;
    }
    let service = match fault.kind() {
        FaultKind::EndAll => None,
        _ => Some(named(&fault.service)?),
    };
    let mut tasks: Vec<&Task> = Vec::new();
    if let Some(service) = service.filter(|_| fault.kind().affects_tasks()) {
        tasks.extend(
            state
                .users_of::<Task>(service)
                .filter(|task| task.state() == TaskState::Running && !task.is_one_off()),
        );
        tasks.sort_by_key(|task| task.slot);
        if fault.replicas > 0 {
            tasks.truncate(fault.replicas as usize);
        }
    }
    let mut orders = Vec::new();
    for node in state.all::<Node>().filter(|node| node.role().runs_tasks()) {
        let on_node = tasks.iter().filter(|task| task.node_id == node.id);
        let order = FaultOrder {
            fault: Some(fault.clone()),
            task_ids: on_node.map(|task| task.id.clone()).collect(),
        };
        if !order.task_ids.is_empty() || !fault.kind().affects_tasks() {
            orders.push((node, order));
        }
    }
    let service = service.map(|service| service.reference());
    Ok(FaultPlan { service, orders })
}

/// Returns the detail of a fault's audit record.
fn describe(fault: &ServiceFault) -> String {
    let (to, duration_ms) = (&fault.destination, fault.duration_ms);
    let tasks = match fault.replicas {
        0 => "all tasks".to_owned(),
        count => format!("up to {count} of the tasks"),
    };
    match fault.kind() {
        FaultKind::Kill => format!("kill {tasks}"),
        FaultKind::Pause => format!("pause {tasks} for {duration_ms} ms"),
        FaultKind::FillVolumes => format!("fill the volumes of {tasks} for {duration_ms} ms"),
        FaultKind::Delay => format!(
            "delay the traffic to {to} by {} ms for {duration_ms} ms",
            fault.delay_ms
        ),
        FaultKind::Reset => format!("reset the connections to {to} for {duration_ms} ms"),
        FaultKind::Cut => format!("cut the traffic to {to} for {duration_ms} ms"),
        FaultKind::EndAll | FaultKind::Unspecified => "end all faults of a run".to_owned(),
    }
}

/// Combines the workers' reports. Fails if one has rejected the fault, or if none has applied it.
fn summarize(reports: BTreeMap<String, Result<FaultReport, String>>) -> Result<InjectFaultResponse, Status> {
    let shown = |node: &str, error: &str| printable(&format!("{node}: {error:.MAX_ERROR_CHARS$}"));
    let mut response = InjectFaultResponse::default();
    for (node, report) in reports {
        match report {
            Ok(report) if !report.error.is_empty() => {
                let hint = "on other workers, the fault may be in effect until its duration ends";
                return Err(failed_precondition(
                    Code::Unsupported,
                    shown(&node, &report.error),
                    hint,
                ));
            }
            Ok(report) => response.nodes.extend(report.is_applied.then_some(node)),
            Err(reason) => response.unreachable.push(shown(&node, &reason)),
        }
    }
    if response.nodes.is_empty() {
        let reason = response
            .unreachable
            .first()
            .map_or("the service has no running task", String::as_str);
        return Err(failed_precondition(
            Code::NotReady,
            format!("no worker has confirmed the fault: {reason}"),
            "`bulkhead status` shows the state of the services and the nodes",
        ));
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::Role;

    use super::*;
    use crate::api::control::change::PlannedTransaction;
    use crate::api::control::testing::{apply_plan, assert_error, image, node, service, state, task};

    fn fixture(allow_fault_injection: bool) -> State {
        let running = |id: u8, slot: u32, node: u8| {
            task(id, 9, |task| {
                (task.slot, task.node_id) = (slot, vec![node; 16]);
                task.status.get_or_insert_default().set_state(TaskState::Running);
            })
        };
        let mut state = state([
            node(4, "one", Role::Worker),
            node(5, "two", Role::Worker),
            image(1, "web:1"),
            service(8, "db", 0, |spec| spec.image_id = vec![1; 16]),
            service(9, "web", 2, |spec| spec.image_id = vec![1; 16]),
            running(20, 2, 4),
            running(21, 1, 5),
        ]);
        if allow_fault_injection {
            let allow = PlannedTransaction::edit(cluster(&state).expect("a cluster"), |cluster| {
                cluster.allow_fault_injection = true;
            });
            apply_plan(&mut state, &[1; 16], allow);
        }
        state
    }

    fn kill(replicas: u32) -> ServiceFault {
        ServiceFault {
            kind: FaultKind::Kill.into(),
            service: "web".into(),
            replicas,
            ..Default::default()
        }
    }

    #[test]
    fn fault_is_denied_unless_the_cluster_allows_fault_injection() {
        let error = plan(&fixture(false), &kill(0)).expect_err("not allowed");
        assert_error(&error, Code::Denied, "--allow-fault-injection", "test cluster");
    }

    #[test]
    fn task_fault_reaches_the_lowest_slots_and_traffic_fault_reaches_every_worker() {
        let state = fixture(true);
        let workers = |fault: ServiceFault| {
            let orders = plan(&state, &fault).expect("a valid fault").orders;
            Vec::from_iter(
                orders
                    .iter()
                    .map(|(node, order)| format!("{}:{}", node.name, order.task_ids.len())),
            )
        };
        assert_eq!(workers(kill(0)), ["one:1", "two:1"]);
        assert_eq!(workers(kill(1)), ["two:1"]);
        let cut = |destination: &str| ServiceFault {
            kind: FaultKind::Cut.into(),
            service: "db".into(),
            destination: destination.into(),
            duration_ms: 1_000,
            ..Default::default()
        };
        assert_eq!(workers(cut("web")), ["one:0", "two:0"]);
        plan(&state, &cut("missing")).expect_err("no such service");
    }

    #[test]
    fn fault_fails_if_a_worker_rejects_it_or_none_applies_it() {
        let report = |is_applied, error: &str| {
            let error = error.to_owned();
            Ok(FaultReport { is_applied, error })
        };
        let both = |one, two| summarize([("one".to_owned(), one), ("two".to_owned(), two)].into());
        let response = both(report(true, ""), Err("down".to_owned())).expect("one worker has applied it");
        assert_eq!(response.nodes, ["one"]);
        assert_eq!(response.unreachable, ["two: down"]);
        both(report(true, ""), report(false, "no volume")).expect_err("rejected");
        both(report(false, ""), Err("down".to_owned())).expect_err("applied nowhere");
    }
}
