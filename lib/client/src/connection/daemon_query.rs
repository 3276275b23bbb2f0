//! Asks one particular daemon about itself, for its metrics or its logs.

use std::pin::pin;
use std::time::Duration;

use bulkhead_proto::Code;
use bulkhead_proto::wire::{
    DaemonLog, GetDaemonLogsRequest, GetMetricsRequest, ListMetricsTargetsRequest,
    ListMetricsTargetsResponse, MetricsTarget, Role,
};
use futures::future::{Either, select};
use tokio::time::{sleep, timeout};
use tonic::{Response, Status};

use super::renewal::may_need_new_certificate;
use super::retry::root_cause;
use super::{ApiConnection, Control, RequestSideEffect, RequestTimeouts, endpoints};
use crate::error::{ClientError, from_status};
use crate::text;

/// Timeout of a query, with all retries. It is below the timeout of a Prometheus scrape, which is 10 seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);
/// Time after which a query that a manager has not answered directly is also sent through another manager.
const RELAY_DELAY: Duration = Duration::from_millis(250);
const STATUS_HINT: &str = "'bulkhead status' and 'bulkhead node ls' show which nodes are up";

impl ApiConnection {
    /// Lists the managers and the workers. This needs no quorum.
    pub async fn list_daemons(&mut self) -> Result<ListMetricsTargetsResponse, ClientError> {
        let request = ListMetricsTargetsRequest {};
        self.query("nodes", request, Control::list_metrics_targets).await
    }

    /// Returns a daemon's metrics in Prometheus's text format. A worker's text is untrusted.
    pub async fn daemon_metrics(&self, daemon: &MetricsTarget) -> Result<String, ClientError> {
        let (worker, manager_id) = selectors(daemon);
        let request = GetMetricsRequest { worker, manager_id };
        let response = self.query_daemon(daemon, request, Control::get_metrics, |response| {
            &response.manager_id
        });
        Ok(response.await?.text)
    }

    /// Returns the latest log lines of a manager, or of a worker and its proxy. A worker's text is untrusted.
    pub async fn daemon_logs(&self, daemon: &MetricsTarget) -> Result<Vec<DaemonLog>, ClientError> {
        let (worker, manager_id) = selectors(daemon);
        let request = GetDaemonLogsRequest { worker, manager_id };
        let response = self.query_daemon(daemon, request, Control::get_daemon_logs, |response| {
            &response.manager_id
        });
        Ok(response.await?.logs)
    }

    /// Queries a daemon through any manager. A manager is also queried directly, because it may be cut off from the
    /// others. `reporter` returns the manager that a response is about.
    async fn query_daemon<Q: Clone, R>(
        &self,
        daemon: &MetricsTarget,
        request: Q,
        method: impl AsyncFn(&mut Control, Q) -> Result<Response<R>, Status>,
        reporter: fn(&R) -> &[u8],
    ) -> Result<R, ClientError> {
        let subject = format!("{} {}", text::role(daemon.role()), daemon.node_name);
        let call = async |mut control| method(&mut control, request.clone()).await;
        let relay = async || {
            let timeouts = RequestTimeouts {
                attempt: QUERY_TIMEOUT,
                total: QUERY_TIMEOUT,
            };
            self.clone()
                .call(RequestSideEffect::Read, timeouts, &subject, &call)
                .await
        };
        let direct = async {
            let control = self.connect_to_manager(daemon, &subject).await?;
            let response = call(control)
                .await
                .map_err(|status| from_status(&status, &subject))?;
            Ok(response.into_inner())
        };
        let relayed = async {
            sleep(RELAY_DELAY).await;
            let response = relay().await?;
            if reporter(&response) != daemon.node_id {
                let reason = "it cannot be reached directly, and the responding manager is too old to relay the request";
                return Err(ClientError::new(Code::Unreachable, &subject, reason, STATUS_HINT));
            }
            Ok(response)
        };
        let query = async {
            if daemon.role() != Role::Manager {
                return relay().await;
            }
            match select(pin!(direct), pin!(relayed)).await {
                Either::Left((Ok(response), _)) | Either::Right((Ok(response), _)) => Ok(response),
                Either::Left((Err(_), relayed)) => relayed.await,
                Either::Right((Err(error), direct)) => direct.await.map_err(|_: ClientError| error),
            }
        };
        timeout(QUERY_TIMEOUT, Box::pin(query)).await.unwrap_or_else(|_| {
            let reason = format!("no response within {} s", QUERY_TIMEOUT.as_secs());
            Err(ClientError::new(Code::Unreachable, &subject, reason, STATUS_HINT))
        })
    }

    /// Opens a new connection to `manager`, and renews the user's certificate if the manager rejects it.
    async fn connect_to_manager(
        &self,
        manager: &MetricsTarget,
        subject: &str,
    ) -> Result<Control, ClientError> {
        let mut direct = self.clone();
        if let Some(credential) = &self.credential {
            direct.endpoints = endpoints(credential, vec![manager.address.clone()])?;
        }
        let mut status = direct.probe(0).await;
        if status.as_ref().is_err_and(may_need_new_certificate) && direct.renew(direct.addresses()).await? {
            status = direct.probe(0).await;
        }
        let address = &direct.endpoints[0].address;
        let (reason, help) = match status {
            Ok(status) if status.node_id == manager.node_id => return Ok(direct.client(0)),
            Ok(_) if self.credential.is_none() => (
                format!("{address} is the socket of another manager"),
                "use a context from 'bulkhead login', which reaches all managers",
            ),
            Ok(_) => (format!("another manager listens at {address}"), STATUS_HINT),
            Err(status) => (format!("{address}: {}", root_cause(&status)), STATUS_HINT),
        };
        Err(ClientError::new(Code::Unreachable, subject, reason, help))
    }
}

/// Returns the worker's selector and the manager's ID for a request about `daemon`. One of them is empty.
fn selectors(daemon: &MetricsTarget) -> (String, Vec<u8>) {
    if daemon.role() == Role::Manager {
        (String::new(), daemon.node_id.clone())
    } else {
        (text::id(&daemon.node_id), Vec::new())
    }
}
