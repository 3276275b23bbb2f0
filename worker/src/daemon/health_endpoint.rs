//! The node's health check for external load balancers: `GET /health` over plain HTTP.
//!
//! The endpoint exists only with `--health-address`. It needs no authentication, so it reveals only whether the
//! node should receive traffic. A worker that loses its managers keeps its last answer, because its tasks and
//! published ports keep working.

use crate::agent::AgentStateSummary;
use crate::daemon::{NodeContext, WorkerError};
use bulkhead_platform::http_server::{self, text_response};
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_proto::wire::Availability;
use http::StatusCode;
use std::future::ready;
use std::time::Duration;
use tokio::sync::watch;

/// Time within which a client must send its request and read the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The worker state from which the node's HTTP health endpoint computes its response.
#[derive(Debug, Clone)]
pub(super) struct NodeHealth {
    /// The node's availability. It is unspecified until the first heartbeat from a manager arrives.
    pub(super) availability: watch::Receiver<Availability>,
    /// Whether the published ports have opened since the worker started.
    pub(super) serves_published_ports: watch::Receiver<bool>,
    pub(super) agent_summary: watch::Receiver<AgentStateSummary>,
}

impl NodeHealth {
    /// Returns the status and the body of the response to a request.
    fn respond(&self, path: &str) -> (StatusCode, &'static str) {
        if path != "/health" {
            return (StatusCode::NOT_FOUND, "not found; use /health\n");
        }
        if self.agent_summary.borrow().host_shutting_down {
            return (StatusCode::SERVICE_UNAVAILABLE, "shutting down\n");
        }
        let serves_published_ports = *self.serves_published_ports.borrow();
        match *self.availability.borrow() {
            Availability::Active | Availability::Pause if serves_published_ports => (StatusCode::OK, "ok\n"),
            Availability::Drain => (StatusCode::SERVICE_UNAVAILABLE, "drained\n"),
            Availability::Unspecified | Availability::Active | Availability::Pause => {
                (StatusCode::SERVICE_UNAVAILABLE, "starting\n")
            }
        }
    }
}

/// Listens on the worker's `--health-address`. Returns `None` if the flag is not set.
pub(super) async fn bind(node: &NodeContext) -> Result<Option<LimitedListener>, WorkerError> {
    let Some(address) = node.config.health_address else {
        return Ok(None);
    };
    let listener = http_server::bind("health checks", address).await;
    listener
        .map(Some)
        .map_err(|error| WorkerError::HealthAddress(address, error))
}

/// Answers health checks until the worker exits.
pub(super) async fn serve(listener: LimitedListener, health: NodeHealth) {
    http_server::serve(listener, REQUEST_TIMEOUT, move |request| {
        let (status, body) = health.respond(request.uri.path());
        ready(text_response(status, body))
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(availability: Availability, host_shutting_down: bool) -> NodeHealth {
        let summary = AgentStateSummary {
            host_shutting_down,
            ..Default::default()
        };
        NodeHealth {
            availability: watch::channel(availability).1,
            serves_published_ports: watch::channel(true).1,
            agent_summary: watch::channel(summary).1,
        }
    }

    #[test]
    fn node_health_check_fails_until_the_published_ports_are_open() {
        let (serves_published_ports, receiver) = watch::channel(false);
        let health = NodeHealth {
            serves_published_ports: receiver,
            ..health(Availability::Active, false)
        };
        assert_eq!(health.respond("/health").1, "starting\n");
        serves_published_ports.send_replace(true);
        assert_eq!(health.respond("/health").0, 200);
    }

    #[test]
    fn node_health_check_fails_while_the_node_is_starting_drained_or_shutting_down() {
        for (availability, host_shutting_down, expected) in [
            (Availability::Active, false, 200),
            (Availability::Pause, false, 200),
            (Availability::Drain, false, 503),
            (Availability::Unspecified, false, 503),
            (Availability::Active, true, 503),
        ] {
            let (status, _) = health(availability, host_shutting_down).respond("/health");
            assert_eq!(status, expected, "{availability:?} {host_shutting_down}");
        }
        let active = health(Availability::Active, false);
        assert_eq!(active.respond("/").0, 404);
    }
}
