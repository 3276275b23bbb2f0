//! Commits the reports of [`crate::ca::clone_detection`], and quarantines the cloned nodes.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::wire::{CloneAlarm, Node, Role as WireRole};
use bulkhead_raft::state::{State, replace, unchanged};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::ca::clone_detection::{ClonedNodeReport, is_clone, superseded};
use crate::context::ManagerContext;
use crate::controllers::orchestrator::removal;
use crate::plan::AtomicChangeSet;

/// Number of attempts to commit the record that a node was cloned. The attempts span more time than a leader
/// election, which takes less than a second.
const MAX_ATTEMPTS: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Commits the queued reports of cloned nodes to the cluster state, until `stop` is cancelled.
pub(crate) async fn watch(context: Arc<ManagerContext>, stop: CancellationToken) {
    let alarms = &context.notes.clones;
    let process_queue = async {
        loop {
            commit_alarm(&context, &alarms.next().await).await;
        }
    };
    stop.run_until_cancelled(process_queue).await;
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
                    tracing::error!(target: "audit", %node, %key, ?address, "a client presented a node's old key after a newer key replaced it; the key may \
                         have been copied");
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

/// Returns the transaction that records that a node was cloned. The transaction also quarantines the node,
/// unless the node is a manager. Returns `None` if the cluster state does not confirm the report. Also
/// returns `None` if a clone of this node is already recorded, so that repeated requests produce only one
/// record.
pub(crate) fn alarm(state: &State, report: &ClonedNodeReport, now_ms: i64) -> Option<AtomicChangeSet> {
    let record = state.node(report.node)?;
    let key = superseded(record, report.key)?;
    if record.clone_alarm.is_some() || !is_clone(key, report.opened_ms) {
        return None;
    }
    let flagged = Node {
        clone_alarm: Some(CloneAlarm {
            at: now_ms,
            key_id: report.key.to_wire(),
            address: report.address.map_or_else(String::new, |ip| ip.to_string()),
        }),
        ..record.clone()
    };
    let changes = match record.role() {
        WireRole::Worker | WireRole::Standby if record.quarantined_at == 0 => {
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
