//! Explains the traffic that the proxies have denied.

use std::time::Duration;

use bulkhead_proto::wire::{GetTrafficStatsRequest, TrafficStats};

use crate::connection::{ApiConnection, Control};
use crate::spec::format_service_port;

/// Time limit for fetching the hints about denied traffic that other commands print in addition to their
/// result.
const HINTS_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of hints about denied traffic that a command prints.
const MAX_HINTS: usize = 10;

/// Returns hints on how to allow the denied traffic from `service`. Returns no hints if the traffic
/// statistics are unavailable.
pub async fn fetch_denial_hints(connection: &mut ApiConnection, service: &str) -> Vec<String> {
    let request = GetTrafficStatsRequest {
        service: service.into(),
    };
    let response = connection.query("traffic", request, Control::get_traffic_stats);
    let Ok(Ok(mut response)) = tokio::time::timeout(HINTS_TIMEOUT, response).await else {
        return Vec::new();
    };
    response.stats.retain(|stats| stats.source == service);
    format_hints(response.stats)
}

/// Formats the hints of the most recently denied traffic.
pub fn format_hints(mut entries: Vec<TrafficStats>) -> Vec<String> {
    entries.retain(|stats| !stats.hint.is_empty());
    entries.sort_by_key(|stats| stats.last_ms_ago);
    let format = |stats: &TrafficStats| {
        format!(
            "denied: {} -> {}: {}",
            stats.source,
            destination_label(stats),
            stats.hint
        )
    };
    entries.iter().take(MAX_HINTS).map(format).collect()
}

/// Formats the destination of traffic with its port. The port is omitted for a DNS query.
/// Returns the destination of traffic as `SERVICE:PORT`.
pub fn destination_label(stats: &TrafficStats) -> String {
    format_service_port(&stats.destination, stats.port)
}
