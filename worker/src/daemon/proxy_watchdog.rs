//! Has the launcher kill a proxy that does not respond to pings, so that a new one replaces it.
//!
//! The watchdog counts missed pings instead of measuring time, and only those after which the launcher has responded. A
//! paused host or a stalled launcher therefore costs one ping. Each kill doubles the limit, so that a proxy that is merely
//! slow on an overloaded host is not killed again and again.

use bulkhead_launcher_client::LauncherClient;
use bulkhead_launcher_protocol::message::Request;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::sleep;

pub(super) const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive missed pings after which the proxy is killed for the first time.
const MAX_MISSED_PINGS: u32 = 10;
const MAX_DOUBLINGS: u32 = 5;
/// The number of responses after which the limit returns to [`MAX_MISSED_PINGS`]. They take an hour.
const STABLE_PINGS: u32 = 1_800;

/// The state of the watchdog, which outlasts each proxy process.
#[derive(Debug, Default)]
pub(crate) struct ProxyWatchdog {
    has_responded: AtomicBool,
    recent_kills: AtomicU32,
    kills: AtomicU64,
}

impl ProxyWatchdog {
    /// Records the response to a ping.
    pub(super) fn record_response(&self) {
        self.has_responded.store(true, Ordering::Relaxed);
    }

    /// Returns the number of proxies that were killed since the worker started.
    pub(super) fn kills(&self) -> u64 {
        self.kills.load(Ordering::Relaxed)
    }

    /// Watches the proxy, from the request for a connection to it until the future is dropped.
    pub(super) async fn watch(&self, launcher: &LauncherClient) -> Infallible {
        let (mut missed, mut answered) = (0_u32, 0_u32);
        loop {
            sleep(PING_INTERVAL).await;
            if self.has_responded.swap(false, Ordering::Relaxed) {
                (missed, answered) = (0, answered.saturating_add(1));
                if answered >= STABLE_PINGS {
                    self.recent_kills.store(0, Ordering::Relaxed);
                }
                continue;
            }
            // The proxy cannot connect to this worker while the launcher is stalled.
            if launcher.probe().await.is_err() {
                continue;
            }
            missed += 1;
            let doublings = self.recent_kills.load(Ordering::Relaxed);
            if missed < MAX_MISSED_PINGS << doublings {
                continue;
            }
            tracing::error!(missed_pings = missed, "the proxy does not respond; replacing it");
            self.kills.fetch_add(1, Ordering::Relaxed);
            self.recent_kills
                .store(MAX_DOUBLINGS.min(doublings + 1), Ordering::Relaxed);
            (missed, answered) = (0, 0);
            if let Err(error) = launcher.execute(Request::KillHungProxy).await {
                tracing::warn!(%error, "could not kill the proxy");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_launcher_client::LauncherConnection;
    use bulkhead_launcher_protocol::message::{HostInfo, LauncherReply};

    /// Runs `script` next to a watchdog whose launcher responds only after `stall`.
    async fn run_watchdog(stall: Duration, script: impl AsyncFnOnce(&ProxyWatchdog)) {
        let launcher = LauncherConnection::in_process(move |mut calls, _events| async move {
            sleep(stall).await;
            while let Some(call) = calls.recv().await {
                let reply = match call.request {
                    Request::Probe => LauncherReply::Node(HostInfo::default()),
                    Request::KillHungProxy => LauncherReply::Done,
                    other => panic!("unexpected request: {other:?}"),
                };
                drop(call.respond_to.send(Ok((reply, Vec::new()))));
            }
            Ok(())
        });
        tokio::spawn(launcher.driver);
        let watchdog = ProxyWatchdog::default();
        tokio::select! {
            never = watchdog.watch(&launcher.runtime) => match never {},
            () = script(&watchdog) => {}
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hung_proxy_is_killed_and_each_kill_doubles_the_limit() {
        run_watchdog(Duration::ZERO, async |watchdog| {
            for (seconds, kills) in [(19, 0), (2, 1), (38, 1), (2, 2), (78, 2), (2, 3)] {
                sleep(Duration::from_secs(seconds)).await;
                assert_eq!(watchdog.kills(), kills);
            }
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn proxy_is_not_killed_for_slow_responses_or_a_paused_host() {
        run_watchdog(Duration::ZERO, async |watchdog| {
            for _ in 0..10 {
                tokio::time::advance(Duration::from_secs(3_600)).await;
                sleep(5 * PING_INTERVAL).await;
                watchdog.record_response();
            }
            assert_eq!(watchdog.kills(), 0);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn proxy_is_not_killed_for_a_stalled_launcher() {
        let stall = Duration::from_secs(3_600);
        run_watchdog(stall, async |watchdog| {
            sleep(stall + 5 * PING_INTERVAL).await;
            assert_eq!(watchdog.kills(), 0);
        })
        .await;
    }
}
