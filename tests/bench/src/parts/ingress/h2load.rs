//! The rate and the latency of small HTTPS requests on keep-alive connections, measured with `h2load`.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bulkhead_harness::{WAIT_TIMEOUT, tool};
use tokio::time::{Instant, sleep, timeout};

use crate::samples::SampleStatistics;

pub(super) const EXECUTABLE: &str = "h2load";
const ROUND_DURATION: &str = "--duration=2s";
/// The responses that count, in microseconds since the first request. Before, the connections are still being opened.
const MEASURED_MICROS: Range<u64> = 400_000..1_900_000;
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HttpVersion {
    Http1,
    Http2,
}

impl HttpVersion {
    pub(super) const ALL: [Self; 2] = [Self::Http1, Self::Http2];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Http1 => "HTTP/1.1",
            Self::Http2 => "HTTP/2",
        }
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct RoundResult {
    pub(super) requests_per_second: f64,
    pub(super) p99_millis: f64,
}

/// Waits until a request for `host` to `address` gets a 2xx response.
pub(super) async fn wait_for_site(address: SocketAddr, host: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let report = run(address, host, &["--requests=1"]).await?;
        if report.contains("status codes: 1 2xx") {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "{address} does not serve {host}: {report}"
        );
        sleep(RETRY_DELAY).await;
    }
}

/// Keeps 64 requests in flight for one round. Fails unless every response has a 2xx status.
pub(super) async fn measure(
    address: SocketAddr,
    host: &str,
    version: HttpVersion,
) -> anyhow::Result<RoundResult> {
    let (alpn, [clients, mode]) = match version {
        HttpVersion::Http1 => ("http/1.1", ["--clients=64", "--h1"]),
        HttpVersion::Http2 => ("h2", ["--clients=8", "--max-concurrent-streams=8"]),
    };
    let log = tempfile::NamedTempFile::new()?;
    let log_flag = format!("--log-file={}", log.path().display());
    let report = run(address, host, &[clients, mode, ROUND_DURATION, &log_flag]).await?;
    ensure!(
        report.contains(&format!("Application protocol: {alpn}\n")),
        "the server did not choose {alpn}: {report}"
    );
    ensure!(
        report.contains(" 0 failed, 0 errored, 0 timeout"),
        "requests have failed: {report}"
    );
    summarize(&std::fs::read_to_string(log.path())?)
}

async fn run(address: SocketAddr, host: &str, flags: &[&str]) -> anyhow::Result<String> {
    let command = [
        EXECUTABLE,
        "--tls13-ciphers=TLS_AES_128_GCM_SHA256",
        &format!("--connect-to={address}"),
        &format!("https://{host}/"),
    ];
    let report = timeout(WAIT_TIMEOUT, tool::output(&command, flags)).await;
    report
        .context("h2load hangs, as it does if its handshakes outlast the round; is the machine overloaded?")?
}

/// Summarizes a log whose lines have a request's start, its status and its duration. Times are in microseconds.
fn summarize(log: &str) -> anyhow::Result<RoundResult> {
    let mut requests = Vec::new();
    for line in log.lines() {
        let mut columns = line.split('\t').map(|column| column.parse::<u64>().ok());
        let [Some(start), Some(200..300), Some(duration)] = [(); 3].map(|()| columns.next().flatten()) else {
            bail!("a request has no 2xx response: {line}");
        };
        requests.push((start, duration));
    }
    let origin = requests.iter().map(|(start, _)| *start).min().unwrap_or(0);
    requests.retain(|(start, duration)| MEASURED_MICROS.contains(&(start + duration - origin)));
    let millis = SampleStatistics::of(requests.iter().map(|(_, duration)| *duration as f64 / 1e3));
    let millis = millis.context("no request has finished in the measured time")?;
    let measured = Duration::from_micros(MEASURED_MICROS.end - MEASURED_MICROS.start);
    Ok(RoundResult {
        requests_per_second: millis.n as f64 / measured.as_secs_f64(),
        p99_millis: millis.p99,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_excludes_the_warm_up_and_counts_only_if_every_status_is_2xx() {
        let log = "7\t200\t90000\n500000\t200\t1000\n600000\t204\t3000\n700000\t200\t2000\n";
        let expected = RoundResult {
            requests_per_second: 2.0,
            p99_millis: 3.0,
        };
        assert_eq!(summarize(log).expect("valid"), expected);
        for status in [308, 503, 0, -1] {
            assert!(summarize(&format!("{log}8\t{status}\t1\n")).is_err(), "{status}");
        }
        assert!(summarize("").is_err());
    }
}
