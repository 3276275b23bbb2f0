//! The record of a run in progress: what clients did, and what the watchers saw of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bulkhead_identity::seam::SystemClock;
use serde::Serialize;
use tokio::time::Instant;

use super::cluster::Node;
use crate::history::History;

/// A request to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Request {
    /// The node that was asked, by number; nobody: the service ran nowhere.
    pub(super) node: Option<usize>,
    pub(super) at_us: u64,
    pub(super) answered: bool,
}

/// A task of one of the run's services, and until when it was seen to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TaskRun {
    pub(super) service: String,
    /// The name of its node.
    pub(super) node: String,
    /// Last seen.
    pub(super) seen_us: u64,
    /// When it was seen to run no more.
    pub(super) gone_us: Option<u64>,
}

/// What happened that a picture shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub(super) enum What {
    /// A node's program runs.
    Runs { node: usize },
    /// It does not: it was ended, or ended by itself.
    Ends { node: usize, how: String },
    /// A manager says that it leads.
    Leads { node: usize, term: u64 },
    /// It does not any more.
    Follows { node: usize },
    /// A root signs, by the key's id.
    Issuer { root: String },
    /// So many tasks run on a worker.
    Tasks { node: usize, count: usize },
    /// A manager and whoever came from this address did not believe each other.
    HandshakeFailed { node: usize, with: String },
    /// All faults are taken back.
    AllIsWell,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Event {
    pub(super) at_us: u64,
    #[serde(flatten)]
    pub(super) what: What,
}

/// What a process takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Sample {
    pub(super) at_us: u64,
    pub(super) resident_kib: u64,
    pub(super) descriptors: u64,
    pub(super) threads: u64,
}

/// All of it.
#[derive(Debug, Default)]
pub(super) struct Seen {
    pub(super) requests: Vec<Request>,
    /// Tasks, by their ids.
    pub(super) runs: BTreeMap<Vec<u8>, TaskRun>,
    pub(super) events: Vec<Event>,
    /// Of each term, the members that were said to lead it.
    pub(super) leaders: BTreeMap<u64, BTreeSet<u64>>,
    /// Of each place in the audit log, the hashes that managers had there.
    pub(super) audit: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    /// Of each node, what its processes took.
    pub(super) samples: BTreeMap<usize, Vec<Sample>>,
    /// Of each service, the nodes on which tasks of it were seen to run last.
    pub(super) places: BTreeMap<String, Vec<usize>>,
    /// Where each node is now: a container may get another address.
    pub(super) addresses: Vec<Ipv4Addr>,
    /// When a manager answered last.
    pub(super) answered_us: u64,
    /// The manager that leads, by number, and its term.
    pub(super) leader: Option<(usize, u64)>,
}

/// The record of a run, which all that run in it share.
#[derive(Debug)]
pub(super) struct Record {
    /// When the run began.
    pub(super) start: Instant,
    /// The nodes as they were then.
    pub(super) nodes: Vec<Node>,
    /// What clients of the cluster did.
    pub(super) history: History,
    seen: Mutex<Seen>,
}

impl Record {
    pub(super) fn begin(nodes: &[Node]) -> Self {
        let seen = Seen {
            addresses: nodes.iter().map(|node| node.address).collect(),
            ..Seen::default()
        };
        Self {
            nodes: nodes.to_vec(),
            start: Instant::now(),
            history: History::new(Arc::new(SystemClock::start())),
            seen: Mutex::new(seen),
        }
    }

    /// Microseconds since the run began.
    pub(super) fn now_us(&self) -> u64 {
        self.history.now_us()
    }

    pub(super) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn event(&self, what: What) {
        let at_us = self.now_us();
        self.seen().events.push(Event { at_us, what });
    }
}
