//! Sends HTTP requests to the user's application throughout a run.
//!
//! Requests start at a fixed rate and do not wait for earlier ones. A client that waited would send almost nothing
//! while the application hangs, and so hide the outage.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::net::dial;
use http::Uri;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::live::load;
use crate::live::load_balancer::LoadBalancer;
use crate::live::record::ChaosRunRecorder;
use crate::live::scenario::ScenarioExpectations;

/// The interval between the requests to one URL.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const MAX_PROBES: usize = 8;
/// The longest timeout of a request, which limits the number of open connections.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of consecutive successful requests after which a URL counts as available.
const SUCCESSES_UNTIL_READY: usize = 10;

/// An `http://` URL that is requested repeatedly during a run, to measure the stack's availability.
#[derive(Clone, Debug)]
pub(crate) struct ProbeUrl {
    uri: Uri,
    host: String,
    port: u16,
}

impl FromStr for ProbeUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected a URL like http://localhost:8080/health; https is not supported";
        let uri: Uri = text.parse().map_err(|_| EXPECTED)?;
        let authority = uri
            .authority()
            .filter(|_| uri.scheme_str() == Some("http"))
            .ok_or(EXPECTED)?;
        if authority.as_str().contains('@') {
            return Err("a probe's URL cannot contain a user name or password");
        }
        let host = authority.host().to_owned();
        let port = match authority.port_u16() {
            Some(port) => port,
            None if authority.as_str() == host => 80,
            None => return Err("the port must be between 1 and 65535"),
        };
        Ok(Self { uri, host, port })
    }
}

impl fmt::Display for ProbeUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.uri)
    }
}

/// Validates the probe URLs and their timeout. Also rejects thresholds on requests if the run would send no
/// requests.
pub(super) fn validate(
    probes: &[ProbeUrl],
    time_limit: Duration,
    expect: &ScenarioExpectations,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        probes.len() <= MAX_PROBES,
        "too many probes: the limit is {MAX_PROBES}"
    );
    anyhow::ensure!(
        !time_limit.is_zero() && time_limit <= MAX_TIMEOUT,
        "--probe-timeout must be above 0s and at most {}s",
        MAX_TIMEOUT.as_secs()
    );
    anyhow::ensure!(
        !probes.is_empty() || !expect.limits_requests(),
        "a threshold for downtime, latency or success rate needs requests: add --probe URL"
    );
    Ok(())
}

/// A finished HTTP request to one of the URLs that a run probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProbeRequest {
    /// The index of the requested URL in the list of probed URLs.
    pub(super) probe: usize,
    /// The time at which the request was sent. Requests that are sent to all URLs together have the same
    /// value.
    pub(super) sent_us: u64,
    pub(super) latency_us: u64,
    /// The reason why the request failed, if it did.
    pub(super) error: Option<String>,
}

/// The state shared by all HTTP requests with which a run probes the stack.
struct ProbeClient {
    urls: Vec<ProbeUrl>,
    time_limit: Duration,
    balancer: Arc<LoadBalancer>,
    /// The stack's published ports. A request to one of them on localhost goes to the workers directly, so
    /// that it cannot reach another process that listens on that port on this machine.
    ports: BTreeSet<u16>,
    record: Arc<ChaosRunRecorder>,
    /// The requests, in the order in which they finished.
    finished: watch::Sender<Vec<ProbeRequest>>,
}

/// A handle to the async task that sends HTTP requests to the probed URLs.
pub(super) struct HttpProber {
    client: Arc<ProbeClient>,
    shutdown: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl HttpProber {
    /// Starts sending HTTP requests to the probed URLs in the background.
    pub(super) fn start(
        urls: &[ProbeUrl],
        time_limit: Duration,
        balancer: Arc<LoadBalancer>,
        ports: BTreeSet<u16>,
        record: Arc<ChaosRunRecorder>,
    ) -> Self {
        let client = Arc::new(ProbeClient {
            urls: urls.to_vec(),
            time_limit,
            balancer,
            ports,
            record,
            finished: watch::Sender::default(),
        });
        let shutdown = CancellationToken::new();
        let task = AbortOnDropHandle::new(tokio::spawn(client.clone().run(shutdown.clone())));
        Self {
            client,
            shutdown,
            task,
        }
    }

    /// Returns why a URL is not available, or `None` if the latest requests since `since_us` succeeded for all URLs.
    pub(super) fn problem(&self, since_us: u64) -> Option<String> {
        let finished = self.client.finished.borrow();
        self.client.urls.iter().enumerate().find_map(|(probe, url)| {
            let recent = finished.iter().rev();
            let recent = recent.filter(|request| request.probe == probe && request.sent_us >= since_us);
            let latest: Vec<&ProbeRequest> = recent.take(SUCCESSES_UNTIL_READY).collect();
            match latest.iter().find_map(|request| request.error.as_ref()) {
                Some(error) => Some(format!("{url} fails: {error}")),
                None => (latest.len() < SUCCESSES_UNTIL_READY).then(|| format!("{url} does not respond")),
            }
        })
    }

    /// Waits for the requests in progress, and returns all requests in the order in which they started.
    pub(super) async fn finish(self) -> anyhow::Result<Vec<ProbeRequest>> {
        self.shutdown.cancel();
        self.task.await?;
        let mut requests = self.client.finished.send_replace(Vec::new());
        requests.sort_by_key(|request| (request.sent_us, request.probe));
        Ok(requests)
    }
}

impl ProbeClient {
    async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut ticks = interval(REQUEST_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut requests = JoinSet::new();
        while shutdown.run_until_cancelled(ticks.tick()).await.is_some() {
            while requests.try_join_next().is_some() {}
            let sent_us = self.record.now_us();
            for probe in 0..self.urls.len() {
                requests.spawn(self.clone().measure(probe, sent_us));
            }
        }
        requests.join_all().await;
    }

    async fn measure(self: Arc<Self>, probe: usize, sent_us: u64) {
        let error = match timeout(self.time_limit, self.send(&self.urls[probe])).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.root_cause().to_string()),
            Err(_) => Some(format!("no response within {:?}", self.time_limit)),
        };
        let request = ProbeRequest {
            probe,
            sent_us,
            latency_us: self.record.now_us().saturating_sub(sent_us),
            error,
        };
        self.finished.send_modify(|finished| finished.push(request));
    }

    /// Sends one request. Like a health check, it succeeds with a status from 200 to 399.
    async fn send(&self, url: &ProbeUrl) -> anyhow::Result<()> {
        let host = url.uri.authority().map_or("", |authority| authority.as_str());
        let query = url.uri.query().map(|query| format!("?{query}"));
        let path = format!("{}{}", url.uri.path(), query.unwrap_or_default());
        let is_local = ["localhost", "127.0.0.1", "[::1]"].contains(&url.host.as_str());
        let status = if is_local && self.ports.contains(&url.port) {
            load::get(self.balancer.connect(url.port).await?, host, &path).await?
        } else {
            let address = format!("{}:{}", url.host, url.port);
            load::get(dial::connect_tcp(&address).await?, host, &path).await?
        };
        anyhow::ensure!(status.is_success() || status.is_redirection(), "HTTP {status}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::live::ScenarioDuration;

    #[test]
    fn probe_url_must_be_plain_http_without_credentials() {
        for (text, expected) in [
            ("http://localhost:8080/health?full=1", Some(("localhost", 8080))),
            ("http://127.0.0.1", Some(("127.0.0.1", 80))),
            ("http://localhost:80800/", None),
            ("https://localhost/", None),
            ("localhost:8080", None),
            ("http://admin:secret@localhost/", None),
        ] {
            let url = text.parse::<ProbeUrl>().ok();
            assert_eq!(
                url.as_ref().map(|url| (url.host.as_str(), url.port)),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn downtime_threshold_is_rejected_if_no_probe_url_is_given() {
        let second = Duration::from_secs(1);
        let mut expect = ScenarioExpectations::default();
        validate(&[], second, &expect).expect("a run may have only a check");
        expect.downtime = Some(ScenarioDuration(second));
        validate(&[], second, &expect).expect_err("nothing measures the downtime");
    }
}
