//! The rate of small HTTP/1.1 requests on keep-alive connections, measured with `wrk`.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Endpoint, TcpServer};

pub(crate) const WEB_PORT: u16 = 8080;
const RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 3\r\n\r\nok\n";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a server that sends the same response to every request. It does not parse the requests, which leaves
/// most of the CPU to the proxy. Requests must not have a body.
pub(crate) fn start_web_server(endpoint: &Endpoint) -> anyhow::Result<TcpServer> {
    TcpServer::start(endpoint, WEB_PORT, |stream| async move {
        let mut stream = BufReader::new(stream);
        let mut line = Vec::new();
        while stream.read_until(b'\n', &mut line).await? > 0 {
            if line == b"\r\n" {
                stream.write_all(RESPONSE).await?;
            }
            line.clear();
        }
        Ok(())
    })
}

/// Sends one GET request, and returns the status code of the response.
pub(crate) async fn response_status(address: SocketAddr, path: &str) -> Option<u16> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.ok()?;
        let status_line = BufReader::new(stream).lines().next_line().await.ok()??;
        status_line.split(' ').nth(1)?.parse().ok()
    };
    timeout(RESPONSE_TIMEOUT, exchange).await.ok()?
}

/// Sends GET requests on 64 connections for one second. Returns the requests per second, or an error if any
/// request failed.
pub(crate) async fn measure_request_rate(wrk: &Path, address: SocketAddr, path: &str) -> anyhow::Result<f64> {
    let url = format!("http://{address}{path}");
    let arguments = ["--threads", "1", "--connections", "64", "--duration", "1s", &url];
    let report = bulkhead_harness::tool::output(&[wrk.to_string_lossy()], &arguments).await?;
    parse_request_rate(&report).with_context(|| format!("requests to {url} failed: {report}"))
}

fn parse_request_rate(report: &str) -> Option<f64> {
    if report.contains("Socket errors") || report.contains("Non-2xx") {
        return None;
    }
    let rate = report
        .lines()
        .find_map(|line| line.strip_prefix("Requests/sec:"))?;
    rate.trim().parse().ok().filter(|rate| *rate > 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_rate_counts_only_if_every_request_succeeded() {
        for (report, rate) in [
            ("Requests/sec:  1200.50\nTransfer/sec: 1MB\n", Some(1200.5)),
            ("  Non-2xx or 3xx responses: 4\nRequests/sec:  1200.50\n", None),
            (
                "  Socket errors: connect 0, read 1\nRequests/sec:  1200.50\n",
                None,
            ),
            ("Requests/sec:      0.00\n", None),
        ] {
            assert_eq!(parse_request_rate(report), rate, "{report}");
        }
    }
}
