//! The last step of the wait for a service with routes or published ports: the workers must confirm that they serve them.

use std::time::Duration;

use bulkhead_proto::Code;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::limits::ROUTE_TIMEOUT;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{CheckRoutesRequest, CheckRoutesResponse, ServiceSpec};
use tokio::time::Instant;

use crate::Frontend;
use crate::connection::{ApiConnection, Control};
use crate::error::ClientError;

/// The bounds of the time between two checks, which grows with the wait.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_secs(3);
/// Time after which the reason for the wait is shown.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// Returns whether the service has routes or published ports for the workers to confirm.
pub(super) fn is_exposed(spec: &ServiceSpec) -> bool {
    spec.replicas > 0 && !(spec.ingress.is_empty() && spec.ports.is_empty())
}

/// The wait for the routes and published ports of a service whose replicas have converged.
pub(super) struct RouteWait {
    since: Instant,
    pub(super) next_check: Instant,
    /// The progress line of the latest check.
    pub(super) line: String,
}

impl RouteWait {
    pub(super) fn starting_at(now: Instant) -> Self {
        Self {
            since: now,
            next_check: now,
            line: String::new(),
        }
    }

    /// Checks the routes and ports of the service `name` if that is due, and returns whether the wait is over.
    ///
    /// # Errors
    /// Fails if, after [`ROUTE_TIMEOUT`], no node of a replica serves them or a worker cannot open a port.
    pub(super) async fn poll(
        &mut self,
        name: &str,
        connection: &mut ApiConnection,
        frontend: &mut dyn Frontend,
    ) -> Result<bool, ClientError> {
        if Instant::now() < self.next_check {
            return Ok(false);
        }
        let (subject, waited) = (format!("service {name}"), self.since.elapsed());
        let request = CheckRoutesRequest {
            service: name.to_owned(),
        };
        let check = connection.query(&subject, request, Control::check_routes).await;
        // A manager of release 0.1 does not know the request.
        if check.is_err() {
            let status = Box::pin(connection.status()).await?;
            if !GatedFeature::IngressRoutes.is_enabled(status.feature_version) {
                return Ok(true);
            }
        }
        let check = check?;
        self.next_check = Instant::now() + (waited / 4).clamp(MIN_INTERVAL, MAX_INTERVAL);
        let problem = printable(&check.problem);
        self.line = format!("waiting for its routes or ports: {problem}");
        let is_over = is_over(&subject, &check, waited)?;
        if is_over && !check.problem.is_empty() {
            frontend.warn(&format!(
                "{subject}: not every worker has confirmed its routes or ports: {problem}"
            ));
        } else if !is_over && waited >= REPORT_DELAY {
            frontend.progress(name, &self.line);
        }
        Ok(is_over)
    }
}

/// Decides whether the wait ends. A worker that does not respond can prolong it, but cannot make it fail.
fn is_over(subject: &str, check: &CheckRoutesResponse, waited: Duration) -> Result<bool, ClientError> {
    if waited < ROUTE_TIMEOUT {
        return Ok(check.is_served && !check.is_pending);
    }
    if check.is_served {
        return Ok(true);
    }
    Err(ClientError::new(
        Code::NotConverged,
        subject.to_owned(),
        format!(
            "its tasks run, but its routes or ports do not work on every worker: {}",
            printable(&check.problem)
        ),
        "the change stays in effect; see 'bulkhead status', and give an application that starts slowly a health check",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_succeeds_only_with_a_confirmation_and_never_outlasts_the_timeout() {
        for (is_served, is_pending, expected) in [
            (true, false, [Some(true), Some(true)]),
            (true, true, [Some(false), Some(true)]),
            (false, true, [Some(false), None]),
            (false, false, [Some(false), None]),
        ] {
            let check = CheckRoutesResponse {
                is_served,
                is_pending,
                ..Default::default()
            };
            let results = [ROUTE_TIMEOUT / 2, ROUTE_TIMEOUT].map(|waited| is_over("", &check, waited).ok());
            assert_eq!(results, expected, "{check:?}");
        }
    }
}
