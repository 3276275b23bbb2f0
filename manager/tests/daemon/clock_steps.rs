//! Tests of a manager that restarts with a clock by which its certificate is not valid.

use std::sync::Arc;

use bulkhead_manager::daemon::ManagerEnvironment;
use bulkhead_platform::environment::Clock;

use super::*;

/// The system clock, with a wall time that is ahead by this many hours.
#[derive(Debug)]
struct ShiftedClock(SystemClock, i64);

impl Clock for ShiftedClock {
    fn wall_millis(&self) -> u64 {
        self.0.wall_millis().saturating_add_signed(self.1 * 3_600_000)
    }

    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }
}

/// Creates a cluster while the clock is wrong, restarts its manager with the correct clock, and waits for a new certificate.
async fn assert_renews_after_correction(ahead_hours: i64) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let environment = ManagerEnvironment {
        clock: Arc::new(ShiftedClock(SystemClock::start(), ahead_hours)),
        ..ManagerEnvironment::real(directory.path().to_owned())
    };
    let (config, stop) = (default_config(directory.path()), CancellationToken::new());
    let first = RunningManager {
        socket: config.socket.clone(),
        handle: tokio::spawn(daemon::run_on(environment, config, stop.clone())),
        stop,
    };
    first
        .wait_for_status(|status| status.phase() == Phase::Uninitialized)
        .await;
    first
        .client()
        .init(init(&free_address()))
        .await
        .expect("init succeeds");
    let before = first.wait_for_status(|status| status.ready).await;
    first.shut_down().await;

    let second = start(directory.path());
    let is_renewed =
        |status: &LocalStatus| status.ready && status.certificate_not_after != before.certificate_not_after;
    let after = second.wait_for_status(is_renewed).await;
    assert!(after.certificate_not_after > SystemClock::start().now_ms());
    second.shut_down().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_manager_renews_a_certificate_that_expired_years_ago() {
    assert_renews_after_correction(-3 * 365 * 24).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_manager_renews_a_certificate_from_the_future() {
    assert_renews_after_correction(8).await;
}
