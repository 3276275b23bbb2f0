//! The node's health check for external load balancers: `GET /health` over plain HTTP.
//!
//! The endpoint exists only with `--health-address`. It needs no authentication, so it reveals only whether the
//! node should receive traffic. A worker that loses its managers keeps its last answer, because its tasks and
//! published ports keep working.

use crate::agent::AgentStateSummary;
use crate::daemon::{NodeContext, WorkerError};
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_platform::net::{NetworkListener, Stream};
use bulkhead_proto::wire::Availability;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum number of open connections.
const MAX_CONNECTIONS: usize = 64;
/// Time within which a client must send its request and read the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a request's head. This is the lowest limit that hyper supports.
const MAX_REQUEST_BYTES: usize = 8 << 10;

/// The worker state from which the node's HTTP health endpoint computes its response.
#[derive(Debug, Clone)]
pub(super) struct NodeHealth {
    /// The node's availability. It is unspecified until the first heartbeat from a manager arrives.
    pub(super) availability: watch::Receiver<Availability>,
    pub(super) agent_summary: watch::Receiver<AgentStateSummary>,
}

impl NodeHealth {
    /// Returns the status and the body of the response to a request.
    fn respond(&self, method: &Method, path: &str) -> (StatusCode, &'static str) {
        if path != "/health" {
            return (StatusCode::NOT_FOUND, "not found; use /health\n");
        }
        // HAProxy sends OPTIONS by default.
        if ![Method::GET, Method::HEAD, Method::OPTIONS].contains(method) {
            return (StatusCode::METHOD_NOT_ALLOWED, "use GET\n");
        }
        if self.agent_summary.borrow().host_shutting_down {
            return (StatusCode::SERVICE_UNAVAILABLE, "shutting down\n");
        }
        match *self.availability.borrow() {
            Availability::Active | Availability::Pause => (StatusCode::OK, "ok\n"),
            Availability::Drain => (StatusCode::SERVICE_UNAVAILABLE, "drained\n"),
            Availability::Unspecified => (StatusCode::SERVICE_UNAVAILABLE, "starting\n"),
        }
    }
}

/// Listens on the worker's `--health-address`. Returns `None` if the flag is not set.
pub(super) async fn bind(node: &NodeContext) -> Result<Option<LimitedListener>, WorkerError> {
    let Some(address) = node.config.health_address else {
        return Ok(None);
    };
    let listener = NetworkListener::bind(&address.to_string()).await;
    let listener = listener.map_err(|error| WorkerError::HealthAddress(address, error))?;
    Ok(Some(LimitedListener::new(
        "health checks",
        listener,
        MAX_CONNECTIONS,
    )))
}

/// Answers health checks until the worker exits.
pub(super) async fn serve(listener: LimitedListener, health: NodeHealth) {
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await;
        while connections.try_join_next().is_some() {}
        connections.spawn(serve_connection(stream, health.clone()));
    }
}

/// Answers one request and closes the connection.
async fn serve_connection(stream: Stream, health: NodeHealth) {
    let service = service_fn(|request: Request<_>| {
        let (status, body) = health.respond(request.method(), request.uri().path());
        let mut response = Response::new(Full::new(Bytes::from_static(body.as_bytes())));
        *response.status_mut() = status;
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    // Errors are not logged, because any client could fill the log with them.
    drop(timeout(REQUEST_TIMEOUT, connection).await);
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    fn health(availability: Availability, host_shutting_down: bool) -> NodeHealth {
        let summary = AgentStateSummary {
            host_shutting_down,
            ..Default::default()
        };
        NodeHealth {
            availability: watch::channel(availability).1,
            agent_summary: watch::channel(summary).1,
        }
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
            let (status, _) = health(availability, host_shutting_down).respond(&Method::GET, "/health");
            assert_eq!(status, expected, "{availability:?} {host_shutting_down}");
        }
        let active = health(Availability::Active, false);
        assert_eq!(active.respond(&Method::GET, "/").0, 404);
        assert_eq!(active.respond(&Method::POST, "/health").0, 405);
    }

    #[tokio::test]
    async fn idle_clients_are_evicted_and_do_not_block_the_node_health_check() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let listener = LimitedListener::new("test", listener.into(), 1);
        let _idle_client = TcpStream::connect(address).await.expect("connected");
        let (mut idle, _) = listener.accept().await;
        let mut client = TcpStream::connect(address).await.expect("connected");
        client
            .write_all(b"GET /health HTTP/1.0\r\n\r\n")
            .await
            .expect("sent");
        serve_connection(listener.accept().await.0, health(Availability::Drain, false)).await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("a response");
        assert!(response.starts_with("HTTP/1.0 503"), "{response}");
        assert!(
            idle.write_all(b"x").await.is_err(),
            "the idle connection was closed"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn health_check_connection_without_a_request_is_closed() {
        let (mut client, server) = tokio::io::duplex(64);
        serve_connection(Box::new(server), health(Availability::Active, false)).await;
        assert_eq!(client.read(&mut [0]).await.expect("end of stream"), 0);
    }
}
