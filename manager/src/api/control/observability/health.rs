//! The gRPC health service. A manager reports that it is serving while its Raft replica is up to date.

use std::time::Duration;

use bulkhead_raft::RaftReplica;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::{HealthReporter, health_reporter};

use crate::replication::freshness::FreshnessMonitor;
use crate::ticker::Ticker;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The gRPC services of a manager. The empty name stands for the whole server.
const SERVICES: [&str; 6] = [
    "",
    "bulkhead.v1.Control",
    "bulkhead.v1.Dispatcher",
    "bulkhead.v1.Enrollment",
    "bulkhead.v1.Peer",
    "bulkhead.v1.Raft",
];

/// Returns the health service, and a future that keeps its status up to date until `stop` is cancelled.
pub(crate) fn health(
    fresh: FreshnessMonitor,
    replica: RaftReplica,
    stop: CancellationToken,
) -> (HealthServer<impl Health>, impl Future<Output = ()>) {
    let (reporter, service) = health_reporter();
    let follow = async move {
        let mut ticker = Ticker::new(CHECK_INTERVAL, &replica, &stop);
        let mut reported = None;
        while ticker.next().await {
            let status = if fresh.is_fresh() {
                ServingStatus::Serving
            } else {
                ServingStatus::NotServing
            };
            if reported.replace(status) != Some(status) {
                set_status(&reporter, status).await;
            }
        }
        set_status(&reporter, ServingStatus::NotServing).await;
    };
    (service, follow)
}

async fn set_status(reporter: &HealthReporter, status: ServingStatus) {
    for service in SERVICES {
        reporter.set_service_status(service, status).await;
    }
}
