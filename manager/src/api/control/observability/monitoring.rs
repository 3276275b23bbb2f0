//! The cluster's health, and the metrics and the latest log lines of the managers and the workers. A manager relays
//! requests about the others.
//!
//! These methods also work without a quorum, because that is when they are needed most. The caller is then authorized
//! from the last state that this manager knows.

use std::time::Duration;

use bulkhead_platform::logging;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::permission::UserAccess;
use bulkhead_proto::text::printable_lines;
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{
    AuditAction, ClusterHealth, DaemonLog, DaemonLogsQuery, GetDaemonLogsRequest, GetDaemonLogsResponse,
    GetMetricsRequest, GetMetricsResponse, ListMetricsTargetsResponse, MetricsQuery, MetricsTarget, Node,
    NodeQuery,
};
use bulkhead_proto::{Code, Method, NodeId, limits};
use bulkhead_raft::state::State;
use tokio::time::timeout;
use tonic::Status;

use crate::api::control::object::{companion, find};
use crate::api::control::{ControlService, check};
use crate::auth::authz::Principal;
use crate::auth::users;
use crate::ca::external_signer::SignerClient;
use crate::context::ManagerContext;
use crate::health::{self, Observation};
use crate::metrics::scrape_member;
use crate::queries;
use crate::status_error::failed_precondition;

/// Time for which a request for daemon logs waits for its audit record to be committed.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The detail of that record. It does not name the daemon, so that a support bundle causes one record per manager at most.
const AUDIT_DETAIL: &str = "daemon logs";
/// Time limit for the response of another manager.
const RELAY_TIMEOUT: Duration = Duration::from_secs(4);
/// The daemons whose logs a worker may report.
const WORKER_DAEMONS: [&str; 2] = ["worker", "proxy"];
/// Maximum length of the reason that a worker gives for a failure.
const MAX_REASON_CHARS: usize = 200;

impl ControlService {
    /// Returns the conditions that the caller may see.
    pub(crate) async fn read_health(&self, caller: &Principal) -> Result<ClusterHealth, Status> {
        let (signers, forwarding) = health::survey_managers(&self.context, &self.ca, &self.peers).await;
        let scan = self.cpu.acquire(&caller.access).await;
        let access = self.authorize_again(caller, Method::ControlGetHealth)?;
        let observed = Observation::read(&self.context, signers).with_audit_forwarding(forwarding);
        scan.run(move || Ok(health::evaluate(&observed, &access))).await
    }

    /// Returns the metrics of the daemon that the request selects.
    pub(crate) async fn read_metrics(
        &self,
        caller: &Principal,
        request: GetMetricsRequest,
    ) -> Result<GetMetricsResponse, Status> {
        self.authorize_again(caller, Method::ControlGetMetrics)?;
        let GetMetricsRequest { worker, manager_id } = request;
        let query = Query::Metrics(MetricsQuery {});
        let text = if selects_worker(&worker, &manager_id)? {
            self.ask_worker(&worker, query, validate_metrics).await?
        } else if let Report::Metrics(text) = self.ask_manager(caller, &manager_id, query).await? {
            text
        } else {
            return Err(manager_error("it sent a different report"));
        };
        Ok(GetMetricsResponse { text, manager_id })
    }

    /// Returns the latest log lines of the daemon that the request selects.
    pub(crate) async fn read_daemon_logs(
        &self,
        caller: &Principal,
        request: GetDaemonLogsRequest,
    ) -> Result<GetDaemonLogsResponse, Status> {
        self.authorize_again(caller, Method::ControlGetDaemonLogs)?;
        self.audit_daemon_logs(caller).await;
        let GetDaemonLogsRequest { worker, manager_id } = request;
        let query = Query::DaemonLogs(DaemonLogsQuery {});
        let logs = if selects_worker(&worker, &manager_id)? {
            self.ask_worker(&worker, query, validate_logs).await?
        } else if let Report::DaemonLogs(report) = self.ask_manager(caller, &manager_id, query).await? {
            report.logs
        } else {
            return Err(manager_error("it sent a different report"));
        };
        Ok(GetDaemonLogsResponse { logs, manager_id })
    }

    /// Returns the managers and the workers. Standbys have no API through which they could be scraped.
    pub(crate) fn read_metrics_targets(
        &self,
        caller: &Principal,
    ) -> Result<ListMetricsTargetsResponse, Status> {
        self.authorize_again(caller, Method::ControlListMetricsTargets)?;
        let state = self.state();
        let nodes = state
            .nodes()
            .filter(|node| node.role().is_raft_member() || node.role().runs_tasks());
        let targets = nodes.map(|node| MetricsTarget {
            node_id: node.id.clone(),
            node_name: node.name.clone(),
            role: node.role,
            address: if node.role().is_raft_member() {
                node.address.clone()
            } else {
                String::new()
            },
        });
        Ok(ListMetricsTargetsResponse {
            index: state.index(),
            stale: !self.context.fresh.is_fresh(),
            targets: targets.collect(),
        })
    }

    /// Checks the caller's credential and permission again, now that the request's body has arrived. The authorization
    /// layer does that only for the methods that need a quorum, and a client can withhold the body until it is revoked.
    /// Returns the caller's current permissions.
    pub(crate) fn authorize_again(&self, caller: &Principal, method: Method) -> Result<UserAccess, Status> {
        let Some(certificate) = &caller.certificate else {
            return Ok(caller.access.clone()); // the kernel has authenticated a caller on the local socket
        };
        let state = self.state();
        let authenticated = users::authenticate(
            &state,
            certificate.subject().node,
            certificate.key_id(),
            self.now(),
        );
        let (user, _) = authenticated.map_err(|error| error.status())?;
        let access = users::access(user);
        method.permission().check(&access)?;
        Ok(access)
    }

    /// Writes the audit record of a request for daemon logs. Without a quorum, the record waits in memory for one.
    async fn audit_daemon_logs(&self, caller: &Principal) {
        let recording = self.record(caller, AuditAction::Read, None, AUDIT_DETAIL.to_owned());
        let is_recorded =
            self.context.fresh.is_fresh() && matches!(timeout(AUDIT_TIMEOUT, recording).await, Ok(Ok(())));
        if !is_recorded {
            tracing::info!(target: "audit", actor = caller.actor, "a client read daemon logs before its audit record was committed");
            self.context
                .notes
                .record_read(&caller.actor, caller.ip(), AUDIT_DETAIL);
        }
    }

    /// Returns the report of the manager with this id, or of this manager if the id is empty.
    async fn ask_manager(&self, caller: &Principal, id: &[u8], query: Query) -> Result<Report, Status> {
        if id.is_empty() || id == self.context.node.as_bytes() {
            let (scan, context) = (self.cpu.acquire(&caller.access).await, self.context.clone());
            let ca = self.ca.clone();
            return scan
                .run(move || own_report(&context, ca.signers(), Some(&query)))
                .await;
        }
        let state = self.state();
        GatedFeature::ManagerRelay.require(queries::feature_version(&state))?;
        let manager = queries::managers(&state).find(|manager| manager.id == id);
        let client = manager.and_then(|manager| self.peers.client(manager.member_id));
        drop(state);
        let mut client = client.ok_or_else(|| manager_error("it is not a Raft member"))?;
        let response = Box::pin(client.query_manager(NodeQuery { query: Some(query) }));
        let response = timeout(RELAY_TIMEOUT, response).await;
        let response = response.map_err(|_| manager_error("it did not respond in time"))?;
        let report = response
            .map_err(|status| manager_error(status.message()))?
            .into_inner()
            .report;
        report.ok_or_else(|| manager_error("it sent no report"))
    }

    /// Sends `query` to the worker that `selector` names, and returns the part of its report that `validate` accepts.
    async fn ask_worker<T>(
        &self,
        selector: &str,
        query: Query,
        validate: fn(Report) -> Result<T, String>,
    ) -> Result<T, Status> {
        let (id, name) = find_worker(&self.state(), selector)?;
        let report = self.context.query_worker(id, query).await.and_then(validate);
        report.map_err(|reason| {
            let reason: String = reason.chars().take(MAX_REASON_CHARS).collect();
            failed_precondition(
                Code::NotReady,
                format!("cannot query worker {name}: {reason}"),
                "`bulkhead node ls` shows whether the worker is connected",
            )
        })
    }
}

/// Returns the metrics or the logs of this manager. Metrics scan the cluster state, so call this on a blocking thread.
pub(crate) fn own_report(
    context: &ManagerContext,
    signers: &SignerClient,
    query: Option<&Query>,
) -> Result<Report, Status> {
    match query {
        Some(Query::Metrics(_)) => Ok(Report::Metrics(scrape_member(context, signers).encode())),
        Some(Query::DaemonLogs(_)) => Ok(Report::DaemonLogs(GetDaemonLogsResponse {
            logs: vec![DaemonLog {
                daemon: "manager".to_owned(),
                text: logging::recent_lines(),
            }],
            ..Default::default()
        })),
        Some(Query::Usage(_) | Query::Sites(_) | Query::Uptime(_) | Query::Fault(_)) | None => Err(
            check::invalid("query", "a manager reports only its metrics and its logs"),
        ),
    }
}

fn selects_worker(worker: &str, manager_id: &[u8]) -> Result<bool, Status> {
    if !worker.is_empty() && !manager_id.is_empty() {
        return Err(check::invalid("worker", "select either a worker or a manager"));
    }
    Ok(!worker.is_empty())
}

fn manager_error(reason: &str) -> Status {
    failed_precondition(
        Code::NotReady,
        format!("cannot relay the request to the manager: {reason}"),
        "`bulkhead node ls` shows whether the manager is reachable",
    )
}

/// Returns the id and the name of the worker on the machine that `selector` names.
fn find_worker(state: &State, selector: &str) -> Result<(NodeId, String), Status> {
    let node = find::<Node>(state, selector)?;
    let mut records = [Some(node), companion(state, node)].into_iter().flatten();
    let worker = records.find(|record| record.role().runs_tasks());
    let id = worker.and_then(|worker| NodeId::try_from(&worker.id[..]).ok());
    let id = id.ok_or_else(|| check::invalid("worker", &format!("node {} is not a worker", node.name)))?;
    Ok((id, node.name.clone()))
}

fn validate_metrics(report: Report) -> Result<String, String> {
    match report {
        Report::Metrics(text) if text.len() <= limits::MAX_NODE_METRICS_BYTES => Ok(text),
        Report::Metrics(_) => Err(format!(
            "its metrics exceed {} bytes",
            limits::MAX_NODE_METRICS_BYTES
        )),
        Report::Usage(_)
        | Report::DaemonLogs(_)
        | Report::Sites(_)
        | Report::Uptime(_)
        | Report::Fault(_) => Err("it sent a different report".to_owned()),
    }
}

/// Returns one log for each daemon that a worker may report about, with its control characters escaped.
fn validate_logs(report: Report) -> Result<Vec<DaemonLog>, String> {
    let Report::DaemonLogs(report) = report else {
        return Err("it sent a different report".to_owned());
    };
    if report
        .logs
        .iter()
        .any(|log| log.text.len() > limits::MAX_DAEMON_LOG_BYTES)
    {
        return Err(format!("a log exceeds {} bytes", limits::MAX_DAEMON_LOG_BYTES));
    }
    let logs = WORKER_DAEMONS.into_iter().filter_map(|daemon| {
        let log = report.logs.iter().find(|log| log.daemon == daemon)?;
        Some(DaemonLog {
            daemon: daemon.to_owned(),
            text: printable_lines(&log.text),
        })
    });
    Ok(logs.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logs(logs: &[(&str, &str)]) -> Vec<DaemonLog> {
        let log = |(daemon, text): &(&str, &str)| DaemonLog {
            daemon: (*daemon).to_owned(),
            text: (*text).to_owned(),
        };
        logs.iter().map(log).collect()
    }

    fn report(sent: &[(&str, &str)]) -> Report {
        Report::DaemonLogs(GetDaemonLogsResponse {
            logs: logs(sent),
            ..Default::default()
        })
    }

    #[test]
    fn worker_cannot_send_oversized_metrics_or_logs() {
        let metrics = |bytes| validate_metrics(Report::Metrics("x".repeat(bytes)));
        assert!(metrics(limits::MAX_NODE_METRICS_BYTES).is_ok());
        assert!(metrics(limits::MAX_NODE_METRICS_BYTES + 1).is_err());
        let log = |bytes| validate_logs(report(&[("worker", &"x".repeat(bytes))]));
        assert!(log(limits::MAX_DAEMON_LOG_BYTES).is_ok());
        assert!(log(limits::MAX_DAEMON_LOG_BYTES + 1).is_err());
        assert!(validate_metrics(report(&[])).is_err());
    }

    #[test]
    fn worker_cannot_forge_the_log_of_a_manager_or_send_terminal_escapes() {
        let sent = [
            ("manager", "forged"),
            ("../../etc/passwd", "forged"),
            ("worker", "one\n\u{1b}[2Jtwo\n"),
            ("worker", "again"),
        ];
        assert_eq!(
            validate_logs(report(&sent)),
            Ok(logs(&[("worker", "one\n\\u{1b}[2Jtwo\n")]))
        );
    }
}
