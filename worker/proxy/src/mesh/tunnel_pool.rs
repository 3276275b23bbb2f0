//! The pool of open tunnels to other nodes and their tasks.

use crate::identity::SourceTask;
use crate::tunnel::TunnelStreamOpener;
use bulkhead_identity::x509::workload;
use bulkhead_platform::sync::lock;
use bulkhead_proto::{NodeId, TaskId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// A tunnel is removed from the pool if no stream was opened in it for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A shared slot for one mTLS tunnel to a task on another node, with the certificate that established the tunnel. It is
/// `None` while there is no tunnel.
pub(crate) type TunnelSlot =
    Arc<tokio::sync::Mutex<Option<(Arc<workload::SpiffeCredentials>, TunnelStreamOpener)>>>;

/// The destination of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TunnelTarget {
    Task(TaskId),
    /// A node, for the sites of one owner. See [`bulkhead_proto::stack_name::owner`].
    Sites(NodeId, String),
}

impl From<TaskId> for TunnelTarget {
    fn from(task: TaskId) -> Self {
        Self::Task(task)
    }
}

/// The tunnel to one destination, and the time at which its last stream was opened.
struct PooledConnection {
    slot: TunnelSlot,
    last_used: Instant,
    created: Instant,
}

/// Tunnels to other nodes, keyed by source and destination.
#[derive(Default)]
pub(crate) struct TunnelPool(Mutex<BTreeMap<(SourceTask, TunnelTarget), PooledConnection>>);

impl TunnelPool {
    /// Removes tunnels that are idle or whose source or destination task is gone. Their open streams run to
    /// completion.
    pub(crate) fn retain(&self, both_exist: impl Fn(SourceTask, &TunnelTarget) -> bool) {
        let mut pool = lock(&self.0);
        pool.retain(|(source, destination), entry| {
            entry.last_used.elapsed() < IDLE_TIMEOUT && both_exist(*source, destination)
        });
    }

    /// Removes a tunnel if it was created before the time `before`. Its open streams run to completion.
    pub(crate) fn evict(&self, source: SourceTask, destination: TaskId, before: Instant) {
        let mut pool = lock(&self.0);
        let key = (source, TunnelTarget::Task(destination));
        if pool.get(&key).is_some_and(|entry| entry.created < before) {
            pool.remove(&key);
        }
    }

    pub(crate) fn slot_for(&self, source: SourceTask, destination: TunnelTarget) -> TunnelSlot {
        let mut pool = lock(&self.0);
        let entry = pool
            .entry((source, destination))
            .or_insert_with(|| PooledConnection {
                slot: TunnelSlot::default(),
                last_used: Instant::now(),
                created: Instant::now(),
            });
        entry.last_used = Instant::now();
        entry.slot.clone()
    }
}
