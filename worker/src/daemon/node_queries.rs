//! Answers the queries for this node's usage, metrics and daemon logs, from a manager or from `--metrics-address`.
//! A manager also sends injected faults as queries.

use crate::agent::trust::WorkerTrustStore;
use crate::agent::{TaskInventory, connect_to_task};
use crate::daemon::member::JoinedWorker;
use crate::daemon::{NodeContext, WorkerError, faults, proxy_client};
use crate::metrics::{self, DaemonHealth};
use crate::session::PendingQuery;
use crate::usage::UsageReader;
use bulkhead_platform::hardening::DaemonKind;
use bulkhead_platform::metrics::Scrape;
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_platform::{http_server, logging};
use bulkhead_proto::wire::node_query::Query;
use bulkhead_proto::wire::node_report::Report;
use bulkhead_proto::wire::{
    DaemonLog, DaemonLogsQuery, GetDaemonLogsResponse, MetricsQuery, ProxyConfig, SiteQuery, SiteReport,
    UptimeQuery, UptimeReport,
};
use bulkhead_proto::{TaskId, limits};
use futures::StreamExt as _;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

/// Maximum number of queries that are answered concurrently.
const MAX_CONCURRENT_QUERIES: usize = 8;
/// Time limit for the connections of one query for open ports.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The sources of this node's reports.
#[derive(Debug)]
pub(super) struct NodeReporter {
    pub(super) member: Arc<JoinedWorker>,
    pub(super) trust: WorkerTrustStore,
    pub(super) usage: UsageReader,
    pub(super) inventory: watch::Receiver<TaskInventory>,
    pub(super) proxy_config: watch::Receiver<Option<Arc<ProxyConfig>>>,
}

impl NodeReporter {
    /// Answers the managers' queries until the session exits.
    pub(super) async fn serve_queries(self: Arc<Self>, queries: mpsc::Receiver<PendingQuery>) {
        let answer = |(query, reply): PendingQuery| {
            let reporter = self.clone();
            async move { drop(reply.send(reporter.report(query).await)) } // the session may have closed
        };
        ReceiverStream::new(queries)
            .for_each_concurrent(MAX_CONCURRENT_QUERIES, answer)
            .await;
    }

    /// Answers scrapes on `--metrics-address` until the worker exits.
    pub(super) async fn serve_metrics(self: Arc<Self>, listener: LimitedListener) {
        let scrape = move || {
            let reporter = self.clone();
            async move { reporter.metrics().await }
        };
        bulkhead_platform::metrics::serve(listener, scrape).await;
    }

    async fn report(&self, query: Query) -> Result<Report, String> {
        match query {
            Query::Usage(query) => {
                self.usage.refresh().await?;
                Ok(Report::Usage(self.usage.read(|usage| usage.report(&query))))
            }
            Query::Metrics(_) => match self.metrics().await {
                text if text.len() <= limits::MAX_NODE_METRICS_BYTES => Ok(Report::Metrics(text)),
                _ => Err(format!(
                    "the node's metrics exceed {} bytes; scrape the worker's --metrics-address instead",
                    limits::MAX_NODE_METRICS_BYTES
                )),
            },
            Query::DaemonLogs(_) => Ok(Report::DaemonLogs(self.daemon_logs().await)),
            Query::Sites(query) if query.service.is_empty() && !query.ports.is_empty() => {
                timeout(PROBE_TIMEOUT, self.probe_ports(&query))
                    .await
                    .map(Report::Sites)
                    .map_err(|_| "a connection to the task has timed out".to_owned())
            }
            query @ Query::Sites(_) => proxy_client::query(&self.member, query)
                .await
                .ok_or_else(|| "its proxy did not respond".to_owned()),
            Query::Uptime(query) => self.confirm_uptime(query).await.map(Report::Uptime),
            Query::Fault(order) => faults::inject(&self.member, &self.trust, order, self.needs_proxy())
                .await
                .map(Report::Fault),
        }
    }

    /// Returns the tasks of the query that are still up. It asks the launcher, because the agent may not have seen an exit yet.
    async fn confirm_uptime(&self, query: UptimeQuery) -> Result<UptimeReport, String> {
        let launched = self
            .member
            .node
            .runtime
            .tasks()
            .await
            .map_err(|error| error.to_string())?;
        let alive = launched.iter().filter(|status| status.is_alive());
        let alive: BTreeSet<TaskId> = alive
            .filter_map(|status| status.task.as_str().parse().ok())
            .collect();
        let inventory = self.inventory.borrow();
        let up = query.runs.into_iter().filter(|run| {
            TaskId::try_from(&run.task_id[..])
                .is_ok_and(|task| alive.contains(&task) && inventory.is_up(task, run.restarts))
        });
        Ok(UptimeReport {
            task_ids: up.map(|run| run.task_id).collect(),
        })
    }

    /// Returns the ports of the query on which one of its tasks accepts a connection.
    async fn probe_ports(&self, query: &SiteQuery) -> SiteReport {
        let mut report = SiteReport::default();
        for id in &query.task_ids {
            let Ok(task) = TaskId::try_from(&id[..]) else {
                continue;
            };
            for &port in &query.ports {
                if connect_to_task(&self.member.node.runtime, task, port)
                    .await
                    .is_ok()
                {
                    report.open_ports.push(port);
                }
            }
        }
        report
    }

    fn needs_proxy(&self) -> bool {
        self.proxy_config
            .borrow()
            .as_deref()
            .is_some_and(|config| proxy_client::needs_proxy(&self.member.node.config, config))
    }

    /// Returns the metrics of the worker and the proxy in the text format.
    async fn metrics(&self) -> String {
        let proxy = proxy_client::query(&self.member, Query::Metrics(MetricsQuery {}));
        let (refreshed, proxy) = tokio::join!(self.usage.refresh(), proxy);
        if let Err(error) = refreshed {
            tracing::warn!(error, "the metrics of this node's usage are missing or outdated");
        }
        let proxy_text = match proxy {
            Some(Report::Metrics(text)) => Some(text),
            Some(
                Report::Usage(_)
                | Report::DaemonLogs(_)
                | Report::Sites(_)
                | Report::Uptime(_)
                | Report::Fault(_),
            )
            | None => None,
        };
        let health = DaemonHealth {
            has_session: self.member.connected.borrow().is_some(),
            certificate_expiry_ms: self
                .member
                .key_store
                .identity
                .current()
                .certificate
                .not_after_ms(),
            hung_proxies: self.member.proxy_watchdog.kills(),
            is_proxy_up: (self.needs_proxy() || proxy_text.is_some()).then_some(proxy_text.is_some()),
        };
        let mut scrape = Scrape::default();
        scrape.process(DaemonKind::Worker);
        self.usage
            .read(|usage| metrics::collect(&mut scrape, health, &self.inventory.borrow(), usage));
        scrape.encode() + &proxy_text.unwrap_or_default()
    }

    /// Returns the latest log lines of the worker, and of the proxy if it responds.
    async fn daemon_logs(&self) -> GetDaemonLogsResponse {
        let mut logs = vec![DaemonLog {
            daemon: DaemonKind::Worker.to_string(),
            text: logging::recent_lines(),
        }];
        let proxy = proxy_client::query(&self.member, Query::DaemonLogs(DaemonLogsQuery {})).await;
        if let Some(Report::DaemonLogs(proxy)) = proxy {
            logs.extend(proxy.logs.into_iter().take(1).map(|log| DaemonLog {
                daemon: DaemonKind::Proxy.to_string(),
                text: log.text,
            }));
        }
        GetDaemonLogsResponse {
            logs,
            ..Default::default()
        }
    }
}

/// Listens on the worker's `--metrics-address`. Returns `None` if the flag is not set.
pub(super) async fn bind(node: &NodeContext) -> Result<Option<LimitedListener>, WorkerError> {
    let Some(address) = node.config.metrics_address else {
        return Ok(None);
    };
    let listener = http_server::bind("metrics", address).await;
    listener
        .map(Some)
        .map_err(|error| WorkerError::MetricsAddress(address, error))
}
