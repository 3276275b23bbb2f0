//! Clients of the services that run in the cluster.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::record::{ChaosRunRecorder, ServiceRequestRecord};
use super::scenario::ScenarioService;
use crate::client::RPC_TIMEOUT;
use crate::counts::RunEventCounter;

/// The delay between one client's requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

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
                Some(address) => get(address, port, &service.path, time_limit).await,
                None => false,
            };
            record.history.count(RunEventCounter::Requests);
            if !answered {
                record.history.count(RunEventCounter::FailedRequests);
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
async fn get(address: Ipv4Addr, port: u16, path: &str, time_limit: Duration) -> bool {
    let exchange = async {
        let mut stream = TcpStream::connect((address, port)).await?;
        let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut line = Vec::new();
        // Test responses are shorter than this. Longer ones are truncated.
        stream.take(1 << 16).read_to_end(&mut line).await?;
        std::io::Result::Ok(line)
    };
    match timeout(time_limit, exchange).await {
        Ok(Ok(response)) => response.starts_with(b"HTTP/1.") && response.get(9) == Some(&b'2'),
        _ => false,
    }
}
