//! The metrics of a Raft replica. No decision reads them, so they do not affect a simulation.

use bulkhead_platform::metrics::{Scrape, latency_histogram};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use crate::RaftReplica;

/// The counters and histograms that a replica has kept since it started.
#[derive(Debug)]
pub(crate) struct ReplicaMetrics {
    pub(crate) leader_changes: Counter,
    pub(crate) failed_proposals: Counter,
    pub(crate) commit_duration: Histogram,
    fsync_duration: Histogram,
}

impl ReplicaMetrics {
    /// Creates the metrics of a replica whose log writer updates `fsync_duration`.
    pub(crate) fn new(fsync_duration: Histogram) -> Self {
        Self {
            leader_changes: Counter::default(),
            failed_proposals: Counter::default(),
            commit_duration: latency_histogram(),
            fsync_duration,
        }
    }
}

impl RaftReplica {
    /// Adds this replica's metrics to `scrape`.
    pub fn collect_metrics(&self, scrape: &mut Scrape) {
        let (kept, members, state) = (self.metrics(), self.members(), self.state());
        scrape.gauge(
            "bulkhead_raft_is_leader",
            "1 if this manager is the leader and a quorum has responded to it recently",
            self.leadership().borrow().leading.is_some(),
        );
        scrape.gauge("bulkhead_raft_term", "The current Raft term", members.term);
        scrape.gauge(
            "bulkhead_raft_voters",
            "Number of managers that vote",
            members.voters.len(),
        );
        scrape.counter(
            "bulkhead_raft_leader_changes_total",
            "Number of elections whose winner this manager has seen since it first had a leader",
            kept.leader_changes.get(),
        );
        scrape.gauge(
            "bulkhead_raft_applied_index",
            "Index of the last log entry that this manager has applied",
            state.index(),
        );
        let followers = members.matched.iter().filter(|(id, _)| **id != self.member());
        scrape.gauges(
            "bulkhead_raft_follower_lag_entries",
            "Number of the leader's log entries that a follower has not acknowledged. Only the leader reports it",
            ["peer"],
            followers.filter_map(|(id, matched)| {
                let node = state.node(members.nodes.get(id)?.node)?;
                let lag = members.last_log?.saturating_sub(matched.unwrap_or(0));
                Some(([&node.name], lag))
            }),
        );
        scrape.gauge(
            "bulkhead_raft_proposals_pending",
            "Number of proposals that wait to be committed",
            self.pending_proposals(),
        );
        scrape.counter(
            "bulkhead_raft_proposals_failed_total",
            "Number of proposals that Raft did not accept, or whose outcome is unknown",
            kept.failed_proposals.get(),
        );
        scrape.register(
            "bulkhead_raft_commit_duration_seconds",
            "Time from a proposal until the leader has committed and applied it",
            &[],
            kept.commit_duration.clone(),
        );
        scrape.register(
            "bulkhead_raft_fsync_duration_seconds",
            "Time to write a batch of log entries and flush it to disk",
            &[],
            kept.fsync_duration.clone(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_system::SimFileSystem;
    use crate::store::tests::{me, secret, start, store, wait_until_leading};

    #[tokio::test(start_paused = true)]
    async fn raft_metrics_count_commits_and_failed_proposals_and_are_documented() {
        let replica = start(&store(&SimFileSystem::new(), "/raft", 1, 1)).await;
        replica.propose(secret(1)).await.expect_err("there is no leader");
        replica.initialize(me()).await.expect("initialized");
        wait_until_leading(&replica).await;
        for n in 1..=3 {
            replica.propose(secret(n)).await.expect("committed");
        }
        let mut scrape = Scrape::default();
        replica.collect_metrics(&mut scrape);
        let text = scrape.encode();
        for expected in [
            "bulkhead_raft_is_leader 1",
            "bulkhead_raft_voters 1",
            "bulkhead_raft_leader_changes_total 0",
            "bulkhead_raft_proposals_pending 0",
            "bulkhead_raft_proposals_failed_total 1",
            "bulkhead_raft_commit_duration_seconds_count 3",
        ] {
            assert!(text.lines().any(|line| line == expected), "{expected}\n{text}");
        }
        assert!(
            !text.contains("bulkhead_raft_fsync_duration_seconds_count 0"),
            "{text}"
        );
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/metrics.md");
        scrape.check_reference(page, "raft").expect("a current page");
    }
}
