//! Closed-loop clients: each sends its next request when the previous one completes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};
use tonic::Code;

/// A client for one kind of request over one connection. Clones share the connection.
pub(crate) trait RequestSender: Clone + Send + 'static {
    /// The type of the requests. Sending the same value again counts as a retry of that request.
    type Request: Clone + Send;

    /// Creates a new request.
    fn next(&self) -> anyhow::Result<Self::Request>;

    /// Sends a request and waits for the response.
    fn send(&mut self, request: Self::Request) -> impl Future<Output = Result<(), tonic::Status>> + Send;
}

/// The size of one round of a load benchmark: the numbers of clients, connections and requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct LoadParameters {
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    pub(crate) requests: usize,
}

/// The result of one round of a load benchmark.
#[derive(Debug)]
pub(crate) struct LoadRoundResult {
    pub(crate) took: Duration,
    /// The latency of each request, including retries.
    pub(crate) latencies: Vec<Duration>,
    /// The total number of retries.
    pub(crate) retries: usize,
    /// The distinct error messages that caused the retries.
    pub(crate) retry_reasons: BTreeSet<String>,
}

impl LoadRoundResult {
    pub(crate) fn per_second(&self) -> f64 {
        self.latencies.len() as f64 / self.took.as_secs_f64()
    }
}

/// The delay before retrying a request that failed with a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// The time limit for retrying one request, after which the round fails.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs one round of a load benchmark over established connections. Transient errors are retried and counted.
/// Any other error fails the round, because a request rate that includes failures is meaningless.
pub(crate) async fn round<S: RequestSender>(
    connections: &[S],
    load: LoadParameters,
) -> anyhow::Result<LoadRoundResult> {
    let left = Arc::new(AtomicUsize::new(load.requests));
    let start = Instant::now();
    let clients = (0..load.clients).map(|at| {
        let sender = connections[at % load.connections].clone();
        tokio::spawn(client(sender, left.clone()))
    });
    let clients = try_join_all(clients).await?;
    let mut round = LoadRoundResult {
        took: start.elapsed(),
        latencies: Vec::with_capacity(load.requests),
        retries: 0,
        retry_reasons: BTreeSet::new(),
    };
    for client in clients {
        let (latencies, errors) = client?;
        round.latencies.extend(latencies);
        round.retries += errors.len();
        round.retry_reasons.extend(errors);
    }
    Ok(round)
}

/// Sends requests until none is left. Returns their latencies, and the error message behind each retry.
async fn client<S: RequestSender>(
    mut sender: S,
    left: Arc<AtomicUsize>,
) -> anyhow::Result<(Vec<Duration>, Vec<String>)> {
    let (mut latencies, mut errors) = (Vec::new(), Vec::new());
    // `checked_sub` fails at zero, when no requests are left.
    while left
        .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
        .is_ok()
    {
        let request = sender.next()?;
        let start = Instant::now();
        while let Err(status) = sender.send(request.clone()).await {
            let retryable = matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
            if !retryable || start.elapsed() > RETRY_TIMEOUT {
                return Err(status.into());
            }
            errors.push(status.message().to_owned());
            sleep(RETRY_DELAY).await;
        }
        latencies.push(start.elapsed());
    }
    Ok((latencies, errors))
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    /// A sender that fails the n-th request, counted from 0, with the given status code.
    #[derive(Clone)]
    struct FailingRequestSender(Arc<AtomicUsize>, usize, Code);

    impl RequestSender for FailingRequestSender {
        type Request = ();

        fn next(&self) -> anyhow::Result<()> {
            Ok(())
        }

        async fn send(&mut self, (): ()) -> Result<(), Status> {
            tokio::task::yield_now().await;
            match self.0.fetch_add(1, Ordering::Relaxed) {
                sent if sent == self.1 => Err(Status::new(self.2, "no")),
                _ => Ok(()),
            }
        }
    }

    #[tokio::test]
    async fn benchmark_round_retries_transient_errors_and_aborts_on_others() {
        let load = LoadParameters {
            clients: 7,
            connections: 2,
            requests: 100,
        };
        for (code, ends) in [(Code::Unavailable, false), (Code::Aborted, true)] {
            let sent = Arc::new(AtomicUsize::new(0));
            let connections = [
                FailingRequestSender(sent.clone(), 50, code),
                FailingRequestSender(sent.clone(), 50, code),
            ];
            let done = round(&connections, load).await;
            match done {
                Ok(done) => {
                    assert!(!ends, "{code:?}");
                    assert_eq!((done.latencies.len(), done.retries), (100, 1));
                    assert_eq!(sent.load(Ordering::Relaxed), 101);
                }
                Err(_) => assert!(ends, "{code:?}"),
            }
        }
    }
}
