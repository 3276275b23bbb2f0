//! Runs the uptime checks that the leader's plans ask for, one at a time for each worker.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::NodeId;
use bulkhead_raft::state::State;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::context::ManagerContext;
use crate::workers::node_query::MAX_CONCURRENT_QUERIES;
use crate::workers::uptime::{UptimeCheck, Uptimes};

/// Delay before a worker that has confirmed nothing is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The checks in flight. Dropping this cancels them.
pub(super) struct UptimeChecks {
    context: Arc<ManagerContext>,
    running: JoinSet<(NodeId, Uptimes)>,
    busy: BTreeSet<NodeId>,
    permits: Arc<Semaphore>,
}

impl UptimeChecks {
    pub(super) fn new(context: Arc<ManagerContext>) -> Self {
        Self {
            context,
            running: JoinSet::new(),
            busy: BTreeSet::new(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES)),
        }
    }

    /// Starts the checks that a plan from `state` wants. It skips the workers that have one in flight, whose end causes
    /// another plan.
    pub(super) fn start(&mut self, state: &State, wanted: Uptimes) {
        for (node, check) in UptimeCheck::by_node(state, wanted) {
            if self.busy.insert(node) {
                let (context, permits) = (self.context.clone(), self.permits.clone());
                self.running.spawn(async move {
                    let permit = permits.acquire().await;
                    let confirmed = Box::pin(check.run(&context, node)).await;
                    drop(permit);
                    if confirmed.is_empty() {
                        sleep(RETRY_DELAY).await;
                    }
                    (node, confirmed)
                });
            }
        }
    }

    /// Waits for a check to end, and returns what it has confirmed, or `None` if there is no check. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Uptimes> {
        let (node, confirmed) = self.running.join_next().await?.ok()?;
        self.busy.remove(&node);
        Some(confirmed)
    }
}
