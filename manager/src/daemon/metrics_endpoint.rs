//! The manager's metrics over plain HTTP, without authentication. The endpoint exists only with `--metrics-address`, and
//! responds in every lifecycle stage, so that monitoring can tell a locked manager from a stopped one.

use std::net::SocketAddr;
use std::sync::Arc;

use bulkhead_platform::environment::blocking;
use bulkhead_platform::{http_server, metrics};

use super::stage::DaemonStage;
use super::{DaemonError, ManagerDaemon};
use crate::metrics::{scrape_daemon, scrape_member};

/// Listens at `address`, and serves the metrics until the daemon stops.
pub(super) async fn start(daemon: &Arc<ManagerDaemon>, address: SocketAddr) -> Result<(), DaemonError> {
    let listener = http_server::bind("metrics", address).await;
    let listener = listener.map_err(|error| DaemonError::MetricsAddress(address, error))?;
    tracing::info!(%address, "serving metrics without authentication");
    let scraped = daemon.clone();
    let serving = metrics::serve(listener, move || {
        let daemon = scraped.clone();
        // The task fails only while the runtime shuts down.
        async move { blocking(move || scrape(&daemon)).await.unwrap_or_default() }
    });
    daemon
        .work
        .spawn(daemon.stop.clone().run_until_cancelled_owned(serving));
    Ok(())
}

fn scrape(daemon: &ManagerDaemon) -> String {
    let stage = match daemon.stage() {
        DaemonStage::Member(member) => return scrape_member(&member.context, member.ca.signers()).encode(),
        DaemonStage::Empty(_) => "empty",
        DaemonStage::Entering(_) => "entering",
        DaemonStage::Locked(_) => "locked",
        DaemonStage::Standby(_) => "standby",
    };
    scrape_daemon(stage, &daemon.environment.data).encode()
}
