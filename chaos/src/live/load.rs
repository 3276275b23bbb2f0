//! Clients of the services that run in the cluster.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::http_client::send_request;
use http::header::{CONNECTION, HOST, USER_AGENT};
use http::{HeaderValue, Request, StatusCode};
use http_body_util::BodyExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::record::{ChaosRunRecorder, ServiceRequestRecord};
use super::scenario::ScenarioService;
use crate::client::RPC_TIMEOUT;
use crate::counts::ChaosEventKind;

/// The delay between one client's requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const MAX_HEADER_BYTES: usize = 64 << 10;
/// The number of bytes of a response body after which the rest is ignored.
const MAX_BODY_BYTES: usize = 1 << 20;

/// Sends HTTP requests to a service until the future is dropped. The requests go round-robin to the nodes on
/// which the service was last seen running.
pub(super) async fn send_requests(
    service: ScenarioService,
    port: u16,
    min_timeout: Duration,
    record: Arc<ChaosRunRecorder>,
) {
    let time_limit = RPC_TIMEOUT.max(min_timeout);
    for turn in 0.. {
        let at_us = record.now_us();
        let backends = record.observations().backends.get(&service.name).cloned();
        // `None` until the task watcher has polled once.
        if let Some(backends) = backends {
            let node = backends.get(turn % backends.len().max(1)).copied();
            let answered = match node.map(|node| record.observations().addresses[node]) {
                Some(address) => is_served(address, port, &service.path, time_limit).await,
                None => false,
            };
            record.history.count(ChaosEventKind::Requests);
            if !answered {
                record.history.count(ChaosEventKind::FailedRequests);
            }
            let request = ServiceRequestRecord {
                node,
                at_us,
                done_us: record.now_us(),
                answered,
            };
            record.observations().requests.push(request);
        }
        sleep(REQUEST_INTERVAL).await;
    }
}

/// Returns whether an HTTP GET returns a 2xx status.
pub(super) async fn is_served(address: Ipv4Addr, port: u16, path: &str, time_limit: Duration) -> bool {
    let get = async {
        let stream = TcpStream::connect((address, port)).await?;
        let request = Request::get(path).header(HOST, address.to_string());
        exchange(stream, request.body(String::new())?).await
    };
    matches!(timeout(time_limit, get).await, Ok(Ok(status)) if status.is_success())
}

/// Sends a request over `stream`, reads the response and returns its status. A truncated body is an error.
pub(super) async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    mut request: Request<String>,
) -> anyhow::Result<StatusCode> {
    for (name, default) in [(USER_AGENT, "bulkhead-chaos"), (CONNECTION, "close")] {
        request
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(default));
    }
    let (mut response, _connection) = send_request(stream, request, MAX_HEADER_BYTES).await?;
    let mut received = 0;
    while received < MAX_BODY_BYTES
        && let Some(frame) = response.body_mut().frame().await
    {
        received += frame?.data_ref().map_or(0, bytes::Bytes::len);
    }
    Ok(response.status())
}
