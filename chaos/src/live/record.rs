//! The record of a run in progress: the client history and the watchers' observations.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_platform::environment::SystemClock;
use serde::Serialize;
use tokio::time::Instant;

use super::cluster::TargetClusterNode;
use crate::history::SharedClientHistory;

/// A request that a test client sent to a deployed service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ServiceRequestRecord {
    /// The index of the node that got the request, or `None` if the service had no running task.
    pub(super) node: Option<usize>,
    pub(super) at_us: u64,
    pub(super) done_us: u64,
    pub(super) answered: bool,
}

/// A task of one of the deployed services, and the times at which it was seen running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ObservedTask {
    pub(super) service: String,
    /// The name of the task's node.
    pub(super) node: String,
    /// The last time at which the task was known not to have started yet.
    pub(super) absent_us: u64,
    /// When the task was last seen running.
    pub(super) seen_us: u64,
    /// When the task was first seen to have stopped.
    pub(super) gone_us: Option<u64>,
}

/// A kind of event on the timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub(super) enum ChaosRunEventKind {
    /// A node's daemon started.
    Started { node: usize },
    /// A node's daemon exited or was killed.
    Exited { node: usize, reason: String },
    /// A manager reports that it is the leader.
    BecameLeader { node: usize, term: u64 },
    /// A manager is no longer the leader.
    LostLeadership { node: usize },
    /// A new root CA, identified by its key ID, started to issue certificates.
    IssuerChanged { root: String },
    /// The number of running tasks on a worker changed.
    TaskCountChanged { node: usize, count: usize },
    /// A TLS handshake between two nodes failed certificate verification.
    HandshakeFailed { node: usize, with: String },
    /// All injected faults have been reverted.
    FaultsReverted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct ChaosRunEvent {
    pub(super) at_us: u64,
    #[serde(flatten)]
    pub(super) what: ChaosRunEventKind,
}

/// A sample of a node's resource usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct ResourceUsageSample {
    pub(super) at_us: u64,
    pub(super) resident_kib: u64,
    pub(super) descriptors: u64,
    pub(super) threads: u64,
}

/// Everything observed about the cluster during a run.
#[derive(Debug, Default)]
pub(super) struct ClusterObservations {
    pub(super) requests: Vec<ServiceRequestRecord>,
    /// Tasks, by ID.
    pub(super) runs: BTreeMap<Vec<u8>, ObservedTask>,
    /// The IDs of the tasks that the leader has evicted to spread a crowded service.
    pub(super) spread_tasks: BTreeSet<Vec<u8>>,
    /// When the latest successful request for the list of tasks was sent.
    pub(super) tasks_requested_us: u64,
    pub(super) events: Vec<ChaosRunEvent>,
    /// The Raft members that were reported as leader, by term.
    pub(super) leaders: BTreeMap<u64, BTreeSet<u64>>,
    /// The hashes that managers reported, by audit log sequence number.
    pub(super) audit: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    /// Resource usage, by node.
    pub(super) samples: BTreeMap<usize, Vec<ResourceUsageSample>>,
    /// The nodes on which each service last had running tasks.
    pub(super) backends: BTreeMap<String, Vec<usize>>,
    /// Each node's current address. A container's address can change.
    pub(super) addresses: Vec<Ipv4Addr>,
    /// The time of the latest response from any manager.
    pub(super) last_response_us: u64,
    /// The leader's node index and term.
    pub(super) leader: Option<(usize, u64)>,
}

/// The record of a run, shared by all its clients and watchers.
#[derive(Debug)]
pub(super) struct ChaosRunRecorder {
    /// When the run began.
    pub(super) start: Instant,
    /// The nodes at the start of the run.
    pub(super) nodes: Vec<TargetClusterNode>,
    /// The operations of the control API clients.
    pub(super) history: SharedClientHistory,
    observed: Mutex<ClusterObservations>,
}

impl ChaosRunRecorder {
    pub(super) fn begin(nodes: &[TargetClusterNode]) -> Self {
        let seen = ClusterObservations {
            addresses: nodes.iter().map(|node| node.address).collect(),
            ..ClusterObservations::default()
        };
        Self {
            nodes: nodes.to_vec(),
            start: Instant::now(),
            history: SharedClientHistory::new(Arc::new(SystemClock::start())),
            observed: Mutex::new(seen),
        }
    }

    /// Microseconds since the run began.
    pub(super) fn now_us(&self) -> u64 {
        self.history.now_us()
    }

    pub(super) fn observations(&self) -> MutexGuard<'_, ClusterObservations> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn event(&self, what: ChaosRunEventKind) {
        let at_us = self.now_us();
        self.observations().events.push(ChaosRunEvent { at_us, what });
    }
}
