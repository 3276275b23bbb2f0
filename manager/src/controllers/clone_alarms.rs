//! Commits the reports of cloned nodes, and quarantines a node whose key is outdated. Also commits the workers' disk
//! generations, and ends the alarms of clones that are gone.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::wire::{CloneAlarm, Node, NodeKey, Role as WireRole};
use bulkhead_raft::state::{State, replace, unchanged};
use futures::{StreamExt as _, stream};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::ca::clone_detection::{ClonedNodeReport, is_clone, superseded};
use crate::context::ManagerContext;
use crate::controllers::orchestrator::removal;
use crate::plan::AtomicChangeSet;
use crate::queries;
use crate::ticker::Ticker;
use crate::workers::disk_generations;

/// Number of attempts to commit the record that a node was cloned. The attempts span more time than a leader
/// election, which takes less than a second.
const MAX_ATTEMPTS: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Minimum time between two commits that record that a clone still connects.
const REFRESH_INTERVAL_MS: u64 = 15_000;
/// Time without a connection after which a clone counts as gone. It covers a refresh, the clone's delay between its
/// attempts, and the difference between the managers' clocks.
const GONE_AFTER_MS: u64 = 60_000;
/// Interval at which the leader looks for clones that are gone.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the queued disk generations are committed.
const GENERATION_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CONCURRENT_COMMITS: usize = 16;

/// Commits the queued reports and disk generations, and ends alarms, until `stop` is cancelled.
pub(crate) async fn watch(context: Arc<ManagerContext>, stop: CancellationToken) {
    let all = async {
        tokio::join!(
            Box::pin(commit_alarms(&context)),
            Box::pin(commit_generations(&context, &stop)),
            Box::pin(end_alarms(&context, &stop)),
        );
    };
    stop.run_until_cancelled(all).await;
}

async fn commit_alarms(context: &ManagerContext) {
    loop {
        commit_alarm(context, &context.notes.clones.next().await).await;
    }
}

/// Commits an alarm about a cloned node, unless another manager has already done so. The clone might never connect
/// again, so a failed commit is retried a few times.
async fn commit_alarm(context: &ManagerContext, report: &ClonedNodeReport) {
    let actor = format!("manager/{}", context.node);
    let decide = |state: &State| Ok(alarm(state, report, context.now_ms()));
    let node = report.node;
    let key = report.key;
    let address = report.address;
    for _ in 0..MAX_ATTEMPTS {
        if let Some(request) = context.request_id() {
            match context.change(&actor, request, decide).await {
                Ok(None) => return,
                Ok(Some(_)) => {
                    tracing::error!(target: "audit", %node, ?key, ?address, "a second machine has connected as a node, with an old key or a diverged disk");
                    return;
                }
                Err(error) => {
                    tracing::warn!(%node, %error, "could not record the alarm that two machines use one node's key; retrying")
                }
            }
        }
        sleep(RETRY_DELAY).await;
    }
    tracing::error!(%node, "failed to record that a node's key was copied; giving up");
}

async fn commit_generations(context: &ManagerContext, stop: &CancellationToken) {
    let mut ticker = Ticker::new(GENERATION_INTERVAL, &context.replica, stop);
    while ticker.next().await {
        let commit = |(node, generation): (NodeId, u64)| commit_generation(context, node, generation);
        let queued = stream::iter(context.sessions.generations().take());
        queued.for_each_concurrent(MAX_CONCURRENT_COMMITS, commit).await;
    }
}

/// Tries once to store a worker's disk generation, and queues it again if that fails.
async fn commit_generation(context: &ManagerContext, node: NodeId, generation: u64) {
    let Some(step) = disk_generations::plan_raise(&context.replica.state(), node, generation) else {
        return;
    };
    let is_committed = context.fresh.is_fresh() && {
        let proposed = context.proposer.propose_own(step).await;
        proposed.is_ok_and(|outcome| outcome.rejection.is_none())
    };
    if !is_committed {
        context.sessions.generations().push(node, generation);
    }
}

async fn end_alarms(context: &ManagerContext, stop: &CancellationToken) {
    let mut ticker = Ticker::new(EXPIRY_INTERVAL, &context.replica, stop);
    while ticker.next().await {
        if context.leading().is_none() {
            continue;
        }
        for step in ended_alarms(&context.replica.state(), context.now_ms()) {
            if let Err(error) = context.proposer.propose_own(step).await {
                tracing::debug!(%error, "could not end the alarm about a clone; will retry");
            }
        }
    }
}

/// Returns the transaction that records that a node was cloned, or that its clone still connects. Returns `None` if
/// the cluster state does not confirm the report, or if the record is recent.
///
/// A client with an old key may be the real node, whose key a thief has renewed first. A worker or a standby is then
/// quarantined, and the alarm stays. A manager never is, because an attacker with one old key could destroy the quorum.
pub(crate) fn alarm(state: &State, report: &ClonedNodeReport, now_ms: i64) -> Option<AtomicChangeSet> {
    let record = state.node(report.node)?;
    let has_generations = GatedFeature::DiskGenerations.is_enabled(queries::feature_version(state));
    let is_key_outdated = match report.key {
        Some(key) if is_clone(superseded(record, key)?, report.opened_ms) => true,
        // A thief that has locked the real worker out must not keep its place by never renewing.
        None if has_generations => {
            let is_superseded = |key: &NodeKey| record.superseded.iter().any(|old| old.key_id == key.key_id);
            let in_use = record.keys.iter().find(|key| !is_superseded(key));
            record.role().runs_tasks() && in_use.is_some_and(|key| key.not_after < now_ms)
        }
        Some(_) | None => return None,
    };
    if record.clone_alarm.is_some() {
        if record.clone_seen_at == 0 {
            return None;
        }
        if !is_key_outdated {
            let is_due = now_ms.abs_diff(record.clone_seen_at) >= REFRESH_INTERVAL_MS;
            return is_due.then(|| AtomicChangeSet::editing(record, |new| new.clone_seen_at = now_ms));
        }
    }
    let flagged = Node {
        clone_alarm: Some(CloneAlarm {
            at: now_ms,
            key_id: report.key.map_or_else(Vec::new, |key| key.to_wire()),
            address: report.address.map_or_else(String::new, |ip| ip.to_string()),
        }),
        clone_seen_at: if is_key_outdated { 0 } else { now_ms },
        ..record.clone()
    };
    let changes = match record.role() {
        WireRole::Worker | WireRole::Standby if is_key_outdated && record.quarantined_at == 0 => {
            removal::quarantine(state, report.node, &flagged, now_ms)
        }
        WireRole::Worker | WireRole::Standby | WireRole::Manager => vec![replace(flagged)],
        WireRole::User | WireRole::Unspecified => return None,
    };
    Some(AtomicChangeSet {
        preconditions: vec![unchanged(record)],
        changes,
    })
}

/// Returns the transactions that end the alarms about clones that no longer connect. A time in the future counts too, so
/// that a wrong clock cannot keep an alarm.
pub(crate) fn ended_alarms(state: &State, now_ms: i64) -> Vec<AtomicChangeSet> {
    let mut steps = Vec::new();
    for record in state.nodes() {
        if record.clone_seen_at != 0 && now_ms.abs_diff(record.clone_seen_at) >= GONE_AFTER_MS {
            steps.push(AtomicChangeSet::editing(record, |new| {
                new.clone_alarm = None;
                new.clone_seen_at = 0;
            }));
        }
    }
    steps
}
