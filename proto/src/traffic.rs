//! The ages of the denials and failures in traffic statistics, and how a request for them is routed.
//!
//! A node of release 0.1 reports only when it last saw any traffic. No denial or failure is more recent than that.

use crate::wire::TrafficStats;

impl TrafficStats {
    /// Returns the milliseconds since the latest denial, or `None` if nothing was denied.
    pub fn ms_since_denial(&self) -> Option<u64> {
        (self.denied > 0).then(|| self.last_denied_ms_ago.unwrap_or(self.last_ms_ago))
    }

    /// Returns the milliseconds since the latest failure, or `None` if nothing has failed.
    pub fn ms_since_failure(&self) -> Option<u64> {
        (self.failed > 0).then(|| self.last_failed_ms_ago.unwrap_or(self.last_ms_ago))
    }
}

impl crate::wire::LogRequest {
    /// Returns whether the request names no task, so that it is routed by its node.
    pub fn is_about_node(&self) -> bool {
        self.query.is_some() || (self.traffic_stats && self.task_id.is_empty())
    }
}
