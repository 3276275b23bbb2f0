//! The gRPC health service: a manager serves while its replica is fresh.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::{HealthReporter, health_reporter};

use crate::freshness::Fresh;
use crate::looks::Looks;

const CHECK_INTERVAL: Duration = Duration::from_millis(150);

/// The services of a manager, and the program as a whole under the empty name.
const SERVICES: [&str; 6] = [
    "",
    "bulkhead.v1.Control",
    "bulkhead.v1.Dispatcher",
    "bulkhead.v1.Enrolment",
    "bulkhead.v1.Peer",
    "bulkhead.v1.Raft",
];

/// The health service, and what keeps it true until it is stopped.
pub(crate) fn health(
    fresh: Fresh,
    stop: CancellationToken,
) -> (HealthServer<impl Health>, impl Future<Output = ()>) {
    let (reporter, service) = health_reporter();
    let follow = async move {
        let mut looks = Looks::each(CHECK_INTERVAL, &stop);
        let mut said = None;
        while looks.next().await {
            let status = match fresh.is_fresh() {
                true => ServingStatus::Serving,
                false => ServingStatus::NotServing,
            };
            if said.replace(status) != Some(status) {
                say(&reporter, status).await;
            }
        }
        say(&reporter, ServingStatus::NotServing).await;
    };
    (service, follow)
}

async fn say(reporter: &HealthReporter, status: ServingStatus) {
    for service in SERVICES {
        reporter.set_service_status(service, status).await;
    }
}
