//! Selects the manager that requests are sent to, and renews the user's certificate on the way.

use std::time::Duration;

use bulkhead_proto::Code;
use bulkhead_proto::wire::{ClusterStatus, GetClusterStatusRequest};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;
use tonic::Status;

use super::clock_skew::is_validity_error;
use super::retry::{RetryDecision, retry_decision, root_cause};
use super::{ApiConnection, PROBE_TIMEOUT, endpoints, renewal};
use crate::context::reorder;
use crate::error::{ClientError, from_status};

/// Time after which the client also tries the next manager in parallel, so that an unresponsive manager delays a
/// command only briefly.
const NEXT_PROBE_DELAY: Duration = Duration::from_millis(250);
/// Timeout for renewing a certificate, so that an unresponsive manager does not use up the timeout of the
/// whole request.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

impl ApiConnection {
    /// Returns the index of the manager that requests are sent to. If none is selected yet, selects the first
    /// manager whose state is up to date. If there is no such manager, selects one whose state may be
    /// outdated.
    pub(super) async fn choose(&mut self) -> Result<usize, ClientError> {
        if let Some(at) = self.chosen {
            return Ok(at);
        }
        let mut results = self.probe_in_turn().await;
        let candidates = renewal::managers_to_ask(&results).into_iter();
        let addresses = Vec::from_iter(candidates.map(|at| self.endpoints[at].address.clone()));
        if !addresses.is_empty() && self.renew(addresses).await? {
            results = self.probe_in_turn().await;
        }
        self.find_manager(results).await
    }

    /// Renews the user's certificate through one of the managers at `addresses`, and reconnects with it.
    /// Returns whether the certificate was renewed.
    pub(super) async fn renew(&mut self, addresses: Vec<String>) -> Result<bool, ClientError> {
        let Some(credential) = self.credential.clone() else {
            return Ok(false);
        };
        let is_renewed = timeout(RENEWAL_TIMEOUT, credential.renew(&addresses))
            .await
            .unwrap_or(Ok(false))?;
        if is_renewed {
            self.endpoints = endpoints(&credential, self.addresses())?;
        }
        Ok(is_renewed)
    }

    /// Requests the status of the managers one after another, and returns the results in the order of their
    /// arrival. Stops at the first manager whose state is up to date or that denies the request.
    async fn probe_in_turn(&self) -> Vec<(usize, Result<ClusterStatus, Status>)> {
        let count = self.endpoints.len();
        let mut untried = (0..count).map(|step| (self.next + step) % count);
        let (mut probes, mut results) = (FuturesUnordered::new(), Vec::new());
        loop {
            probes.extend(untried.next().map(|at| async move { (at, self.probe(at).await) }));
            match timeout(NEXT_PROBE_DELAY, probes.next()).await {
                Err(_elapsed) => {}
                Ok(None) => return results,
                Ok(Some((at, result))) => {
                    let is_final = match &result {
                        Ok(status) => !status.stale,
                        Err(status) => retry_decision(status) == RetryDecision::Fail,
                    };
                    results.push((at, result));
                    if is_final {
                        return results;
                    }
                }
            }
        }
    }

    /// Selects a manager from the responses to the status requests, or returns an error that explains why
    /// none is usable.
    async fn find_manager(
        &mut self,
        results: Vec<(usize, Result<ClusterStatus, Status>)>,
    ) -> Result<usize, ClientError> {
        let (mut stale, mut reasons) = (None, Vec::new());
        for (at, result) in results {
            let address = &self.endpoints[at].address;
            match result {
                Ok(status) if status.stale => stale = stale.or(Some(at)),
                Ok(status) => return Ok(self.select_manager(at, &status).await),
                // A denial is final: every other manager would respond the same way.
                Err(status) if retry_decision(&status) == RetryDecision::Fail => {
                    return Err(from_status(&status, address));
                }
                Err(status) => reasons.push(format!("{address}: {}", root_cause(&status))),
            }
        }
        if let Some(at) = stale {
            (self.chosen, self.is_chosen_current) = (Some(at), false);
            return Ok(at);
        }
        let reason = if reasons.is_empty() {
            "the context contains no manager address".to_owned()
        } else {
            reasons.join("; ")
        };
        if is_validity_error(&reason)
            && let Some(error) = Box::pin(self.diagnose_clock_skew(&reason)).await
        {
            return Err(error);
        }
        let help = "check that the managers are running and that their ports are reachable from this machine; a \
             locked manager refuses connections until 'bulkhead cluster unlock' runs on its host; if their \
             addresses have changed, run 'bulkhead context update NAME --manager ADDRESS'";
        Err(ClientError::new(Code::Unreachable, "managers", reason, help))
    }

    /// Selects an up-to-date manager, saves the managers' addresses, and renews the certificate if that is due.
    async fn select_manager(&mut self, at: usize, status: &ClusterStatus) -> usize {
        (self.chosen, self.is_chosen_current) = (Some(at), true);
        let Some(credential) = self.credential.clone() else {
            return at;
        };
        let members = Vec::from_iter(status.members.iter().map(|member| member.address.clone()));
        if let Some(list) = reorder(&self.addresses(), at, &members) {
            credential.cache_managers(&list);
        }
        if credential.review(status) {
            let address = self.endpoints[at].address.clone();
            // The current certificate still works, and the next command tries again.
            let _ = self.renew(vec![address]).await;
        }
        at
    }

    /// Requests one manager's status, with a short timeout and no retry.
    pub(super) async fn probe(&self, at: usize) -> Result<ClusterStatus, Status> {
        let mut control = self.client(at);
        let response = timeout(
            PROBE_TIMEOUT,
            control.get_cluster_status(GetClusterStatusRequest {}),
        )
        .await;
        let timed_out =
            |_| Status::deadline_exceeded(format!("no response within {} s", PROBE_TIMEOUT.as_secs()));
        Ok(response.map_err(timed_out)??.into_inner())
    }
}

/// Prepares a long-lived connection for its next poll, so that it outlives every manager. The next request selects a
/// manager again, which updates the managers' addresses, the root CAs and the certificate.
pub fn follow_managers(connection: &mut ApiConnection) -> Result<(), ClientError> {
    match connection.credential() {
        Some(credential) if credential.managers()? != connection.addresses() => {
            *connection = ApiConnection::with_credential(credential)?;
        }
        _ => connection.reset_endpoint(),
    }
    Ok(())
}
