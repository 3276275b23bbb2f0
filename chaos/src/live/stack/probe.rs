//! Sends HTTP requests to the user's application, or runs commands against it, throughout a run. One run of a command
//! counts as a request.
//!
//! Requests start at a fixed rate and do not wait for earlier ones. A client that waited would send almost nothing
//! while the application hangs, and so hide the outage.

mod definition;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::external_tls;
use bulkhead_platform::net::{Stream, dial};
use bulkhead_platform::sync::lock;
use http::Request;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::check;
use crate::live::load;
use crate::live::load_balancer::LoadBalancer;
use crate::live::record::ChaosRunRecorder;
use crate::live::scenario::ScenarioExpectations;
use definition::HttpProbe;
pub(crate) use definition::Probe;

/// The interval between the requests to one URL.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// The number of request intervals between the starts of a command.
const INTERVALS_PER_COMMAND: usize = 10;
pub(super) const MAX_PROBES: usize = 8;
/// The longest timeout of a request, which limits the number of open connections and of running commands.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum length of the output that explains a failed command.
const MAX_ERROR_CHARS: usize = 200;
/// The start of the error of a request that has timed out.
pub(super) const NO_RESPONSE: &str = "no response within";

impl Probe {
    /// Returns whether the probe starts a request in the interval with this number.
    fn is_due(&self, tick: usize) -> bool {
        match self {
            Self::Http(_) => true,
            Self::Command(_) => tick.is_multiple_of(INTERVALS_PER_COMMAND),
        }
    }

    /// Returns the number of consecutive successful requests after which the probe counts as available.
    fn successes_until_ready(&self) -> usize {
        match self {
            Self::Http(_) => 10,
            Self::Command(_) => 2,
        }
    }

    /// Returns why the probe is not available, or `None` if enough consecutive `requests` have succeeded since `since_us` and
    /// since the last failure. A request in progress interrupts a series, because it may hang.
    fn problem(&self, requests: &[Option<ProbeRequest>], since_us: u64) -> Option<String> {
        let mut successes = 0;
        for request in requests.iter().rev() {
            match request {
                None => successes = 0,
                Some(request) if request.sent_us < since_us => break,
                Some(ProbeRequest {
                    error: Some(error), ..
                }) => return Some(format!("{self} fails: {error}")),
                Some(_) => successes += 1,
            }
            if successes == self.successes_until_ready() {
                return None;
            }
        }
        Some(format!("{self} does not respond"))
    }
}

/// Validates the probes and their timeout. Also rejects thresholds on requests if the run would send no
/// requests.
pub(super) fn validate(
    probes: &[Probe],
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
        "a threshold for downtime, latency, hangs or success rate needs requests: add --probe URL"
    );
    Ok(())
}

/// A finished request of one of the probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProbeRequest {
    /// The index of the probe.
    pub(super) probe: usize,
    /// The time at which the request was sent.
    pub(super) sent_us: u64,
    pub(super) latency_us: u64,
    /// The reason why the request failed, if it did.
    pub(super) error: Option<String>,
}

impl ProbeRequest {
    /// Returns whether the request got neither a response nor an error within its timeout.
    pub(super) fn has_hung(&self) -> bool {
        self.error
            .as_ref()
            .is_some_and(|error| error.starts_with(NO_RESPONSE))
    }
}

/// The state shared by all requests with which a run probes the stack.
struct ProbeClient {
    probes: Vec<Probe>,
    /// The variables of a command, which select the cluster under test.
    environment: Vec<(&'static str, String)>,
    time_limit: Duration,
    balancer: Arc<LoadBalancer>,
    /// The stack's published ports. A request to one of them on localhost goes to the workers directly, so
    /// that it cannot reach another process that listens on that port on this machine.
    ports: BTreeSet<u16>,
    record: Arc<ChaosRunRecorder>,
    /// The requests of each probe, in the order in which they started. One that is in progress is `None`.
    requests: Mutex<Vec<Vec<Option<ProbeRequest>>>>,
}

/// A handle to the async task that sends the requests of the probes.
pub(super) struct Prober {
    client: Arc<ProbeClient>,
    shutdown: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Prober {
    /// Starts sending the requests of the probes in the background.
    pub(super) fn start(
        probes: &[Probe],
        environment: Vec<(&'static str, String)>,
        time_limit: Duration,
        balancer: Arc<LoadBalancer>,
        ports: BTreeSet<u16>,
        record: Arc<ChaosRunRecorder>,
    ) -> Self {
        let client = Arc::new(ProbeClient {
            probes: probes.to_vec(),
            environment,
            time_limit,
            balancer,
            ports,
            record,
            requests: Mutex::new(vec![Vec::new(); probes.len()]),
        });
        let shutdown = CancellationToken::new();
        let task = AbortOnDropHandle::new(tokio::spawn(client.clone().run(shutdown.clone())));
        Self {
            client,
            shutdown,
            task,
        }
    }

    /// Returns why a probe is not available, or `None` if the latest requests since `since_us` succeeded for all probes.
    pub(super) fn problem(&self, since_us: u64) -> Option<String> {
        let requests = lock(&self.client.requests);
        let mut probes = self.client.probes.iter().zip(requests.iter());
        probes.find_map(|(probe, requests)| probe.problem(requests, since_us))
    }

    /// Waits for the requests in progress, and returns all requests in the order in which they started.
    pub(super) async fn finish(self) -> anyhow::Result<Vec<ProbeRequest>> {
        self.shutdown.cancel();
        self.task.await?;
        let of_probes = std::mem::take(&mut *lock(&self.client.requests));
        let mut requests = Vec::from_iter(of_probes.into_iter().flatten().flatten());
        requests.sort_by_key(|request| (request.sent_us, request.probe));
        Ok(requests)
    }
}

impl ProbeClient {
    async fn run(self: Arc<Self>, shutdown: CancellationToken) {
        let mut ticks = interval(REQUEST_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut requests = JoinSet::new();
        let mut tick = 0;
        while shutdown.run_until_cancelled(ticks.tick()).await.is_some() {
            while requests.try_join_next().is_some() {}
            let sent_us = self.record.now_us();
            for probe in (0..self.probes.len()).filter(|at| self.probes[*at].is_due(tick)) {
                requests.spawn(self.clone().measure(probe, self.reserve(probe), sent_us));
            }
            tick += 1;
        }
        requests.join_all().await;
    }

    /// Records that a request of a probe is in progress, and returns its index.
    fn reserve(&self, probe: usize) -> usize {
        let mut requests = lock(&self.requests);
        requests[probe].push(None);
        requests[probe].len() - 1
    }

    async fn measure(self: Arc<Self>, probe: usize, index: usize, sent_us: u64) {
        let attempt = async {
            match &self.probes[probe] {
                Probe::Http(request) => Box::pin(self.send(request)).await,
                Probe::Command(command) => self.execute(command).await,
            }
        };
        let error = match timeout(self.time_limit, attempt).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.root_cause().to_string()),
            Err(_) => Some(format!("{NO_RESPONSE} {:?}", self.time_limit)),
        };
        let request = ProbeRequest {
            probe,
            sent_us,
            latency_us: self.record.now_us().saturating_sub(sent_us),
            error,
        };
        lock(&self.requests)[probe][index] = Some(request);
    }

    /// Sends one request. Like a health check, it succeeds with a status from 200 to 399.
    async fn send(&self, probe: &HttpProbe) -> anyhow::Result<()> {
        let is_local = ["localhost", "127.0.0.1", "[::1]"].contains(&probe.host.as_str());
        let mut stream: Stream = if is_local && self.ports.contains(&probe.port) {
            Box::new(self.balancer.connect(probe.port).await?)
        } else {
            dial::connect_tcp(&format!("{}:{}", probe.host, probe.port)).await?
        };
        if let Some((server, anchor)) = &probe.tls {
            stream = Box::new(external_tls::handshake(stream, server, anchor, None).await?);
        }
        let query = probe.uri.query().map(|query| format!("?{query}"));
        let path = format!("{}{}", probe.uri.path(), query.unwrap_or_default());
        let request = Request::builder().method(probe.method.clone()).uri(path);
        let mut request = request.body(probe.body.clone())?;
        request.headers_mut().clone_from(&probe.headers);
        let status = load::exchange(stream, request).await?;
        anyhow::ensure!(status.is_success() || status.is_redirection(), "HTTP {status}");
        Ok(())
    }

    /// Runs a command once. The error has the last line of its output.
    async fn execute(&self, command: &str) -> anyhow::Result<()> {
        let result = check::execute(command, &self.environment).await?;
        match result.output.lines().last() {
            _ if result.has_passed => Ok(()),
            Some(line) => anyhow::bail!("{}: {line:.MAX_ERROR_CHARS$}", result.status),
            None => anyhow::bail!("{}", result.status),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::live::ScenarioDuration;

    fn client() -> ProbeClient {
        ProbeClient {
            probes: Vec::new(),
            environment: vec![("BULKHEAD_STACK", "shop".to_owned())],
            time_limit: MAX_TIMEOUT,
            balancer: Arc::default(),
            ports: BTreeSet::new(),
            record: Arc::new(ChaosRunRecorder::begin(&[])),
            requests: Mutex::default(),
        }
    }

    #[tokio::test]
    async fn probe_sends_its_method_headers_and_body() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let text =
            format!("{{url: 'http://{address}/votes?a=1', method: PUT, headers: {{X-Id: b}}, body: cats}}");
        let Ok(Probe::Http(probe)) = text.parse::<Probe>() else {
            panic!("{text} is no HTTP probe");
        };
        let server = async {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\ncats") {
                request.push(stream.read_u8().await.expect("the request has its body"));
            }
            let response = b"HTTP/1.1 204 No Content\r\n\r\n";
            stream.write_all(response).await.expect("the client waits");
            String::from_utf8(request).expect("text")
        };
        let client = client();
        let (sent, request) = tokio::join!(Box::pin(client.send(&probe)), server);
        sent.expect("the request succeeds");
        assert!(request.starts_with("PUT /votes?a=1 HTTP/1.1"), "{request}");
        assert!(request.contains("x-id: b\r\n"), "{request}");
    }

    #[tokio::test]
    async fn command_probe_fails_with_its_exit_code_and_its_last_line() {
        let client = client();
        client.execute("echo fine").await.expect("it exits with 0");
        let failed = client.execute("echo one; echo $BULKHEAD_STACK; exit 2").await;
        assert_eq!(
            failed.expect_err("it exits with 2").to_string(),
            "exit status: 2: shop"
        );
    }

    #[test]
    fn probe_is_available_after_consecutive_successes_with_no_hanging_request_between_them() {
        let probe = Probe::Command("true".to_owned());
        // Each character is a request, which has succeeded (+), has failed (-), or is in progress (?).
        for (history, since_us, is_available) in [
            ("-++", 0, true),
            ("++?+?", 0, true),
            ("+?+?+?+", 0, false),
            ("++-+", 0, false),
            ("+++", 2, false),
        ] {
            let requests = (0..).zip(history.chars()).map(|(sent_us, state)| {
                (state != '?').then(|| ProbeRequest {
                    probe: 0,
                    sent_us,
                    latency_us: 1,
                    error: (state == '-').then(|| "refused".to_owned()),
                })
            });
            let problem = probe.problem(&Vec::from_iter(requests), since_us);
            assert_eq!(problem.is_none(), is_available, "{history}");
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
