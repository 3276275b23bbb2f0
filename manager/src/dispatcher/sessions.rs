//! The table of the workers that have a session with this manager, and of the log and exec streams that were requested from them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bulkhead_proto::wire::{
    Cluster, LogRequest, LogUp, Managers, Node, Published, Role, ServesWorkerRequest, Task, Volume,
    session_down::Message as Down,
};
use bulkhead_proto::{KeyId, NodeId, TaskId};
use bulkhead_raft::Replica;
use bulkhead_raft::state::{Difference, State};
use futures::stream::BoxStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::assignments::wanted;
use super::calls;
use super::execs::{Waiting, holding};
use super::intake::Allowances;
use super::published::Publishing;
use super::sole::{ON_ITS_WAY, SIGN};
use crate::ca::{manager_addresses, trust};
use crate::looks::follow;
use crate::peers::Peers;

/// Parts of a log that wait for their reader. A slow reader slows the worker's sending, nothing else.
const PARTS: usize = 8;
/// Messages beside assignments that wait for a session.
const ASIDE: usize = 64;
/// While it is found out whether a worker goes on with a session, it is looked this often.
const LOOK: Duration = Duration::from_millis(25);
/// Logs read through this manager at once.
const LOGS: usize = 1_024;

/// The sessions of this manager. Clones share them.
#[derive(Clone, Default)]
pub struct Sessions(Arc<Inner>);

#[derive(Default)]
struct Inner {
    next: AtomicU64,
    open: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    logs: Mutex<BTreeMap<u64, Log>>,
    execs: Mutex<BTreeMap<u64, Waiting>>,
    allowances: Mutex<Allowances>,
    peers: OnceLock<Peers>,
    managers: Mutex<Option<Arc<Managers>>>,
    publishing: Mutex<Publishing>,
}

/// What a session has in common with those who reach it from outside.
pub(super) struct Link {
    /// Something that the worker has to hear of has changed.
    pub(super) wake: Notify,
    /// The worker opened another session.
    pub(super) replaced: CancellationToken,
    aside: mpsc::Sender<Down>,
    heard: Mutex<Instant>,
}

struct Log {
    node: NodeId,
    task: TaskId,
    parts: mpsc::Sender<LogUp>,
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions")
            .field("open", &self.open().len())
            .finish_non_exhaustive()
    }
}

/// A session's end of its entry; dropping it takes the entry away.
pub(super) struct Entry {
    sessions: Sessions,
    node: NodeId,
    pub(super) link: Arc<Link>,
    pub(super) aside: mpsc::Receiver<Down>,
}

impl Entry {
    /// The worker said something.
    pub(super) fn heard(&self) {
        *locked(&self.link.heard) = Instant::now();
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let mut open = self.sessions.open();
        if open.get(&self.node).is_some_and(|it| Arc::ptr_eq(it, &self.link)) {
            open.remove(&self.node);
            drop(open);
            // Nobody will answer these any more.
            locked(&self.sessions.0.logs).retain(|_, log| log.node != self.node);
        }
    }
}

impl Sessions {
    /// Enters a worker. Its former session ends: a worker keeps one stream.
    pub(super) fn enter(&self, node: NodeId) -> Entry {
        let (sender, aside) = mpsc::channel(ASIDE);
        let link = Arc::new(Link {
            wake: Notify::new(),
            replaced: CancellationToken::new(),
            aside: sender,
            heard: Mutex::new(Instant::now()),
        });
        if let Some(former) = self.open().insert(node, link.clone()) {
            former.replaced.cancel();
        }
        Entry {
            sessions: self.clone(),
            node,
            link,
            aside,
        }
    }

    /// Asks these for sessions that end at another manager, from now on.
    pub(crate) fn ask(&self, peers: Peers) {
        let first = self.0.peers.set(peers);
        debug_assert!(first.is_ok(), "a manager has one set of peers");
    }

    /// Whether the worker has a session here and goes on with it. One that moved is gone from here at once, or silent.
    pub async fn goes_on(&self, node: NodeId) -> bool {
        let begun = Instant::now();
        loop {
            let heard = self.open().get(&node).map(|it| *locked(&it.heard));
            let Some(heard) = heard else { return false };
            if heard > begun + ON_ITS_WAY {
                return true;
            }
            if begun.elapsed() > ON_ITS_WAY + SIGN {
                return false;
            }
            sleep(LOOK).await;
        }
    }

    /// Whether that manager says the same of a session of its own. One that does not answer serves nobody.
    pub(super) async fn goes_on_at(&self, member: u64, node: NodeId) -> bool {
        let client = self.0.peers.get().and_then(|peers| peers.client(member));
        let Some(mut client) = client else { return false };
        let request = ServesWorkerRequest {
            node_id: node.to_wire(),
        };
        let answer = timeout(2 * (ON_ITS_WAY + SIGN), client.serves_worker(request)).await;
        matches!(answer, Ok(Ok(answer)) if answer.get_ref().serves)
    }

    /// Whether the worker's stream ends here.
    pub fn has(&self, node: NodeId) -> bool {
        self.open().contains_key(&node)
    }

    /// Asks a worker for a task's log. Nothing where its stream does not end here, or too much is asked. The request's
    /// stream number is chosen here. Dropping what is returned tells the worker that nobody reads.
    pub(crate) fn logs(&self, node: NodeId, request: LogRequest) -> Option<BoxStream<'static, LogUp>> {
        let task = TaskId::try_from(request.task_id.as_slice()).ok()?;
        let (stream, asking) = self.begin_asking();
        let (parts, receiver) = mpsc::channel(PARTS);
        match locked(&self.0.logs) {
            logs if logs.len() >= LOGS => return None,
            mut logs => logs.insert(stream, Log { node, task, parts }),
        };
        let asked = self.tell(node, Down::Logs(LogRequest { stream, ..request }));
        asked.then(|| holding(ReceiverStream::new(receiver), asking))
    }

    /// A number for a stream that a worker is asked to open, and what forgets the question when it is dropped.
    pub(super) fn begin_asking(&self) -> (u64, Asking) {
        let stream = self.0.next.fetch_add(1, Ordering::Relaxed);
        (stream, Asking(self.clone(), stream))
    }

    /// Says something to a worker beside its assignments. Whether there was room, and a session at all.
    pub(super) fn tell(&self, node: NodeId, message: Down) -> bool {
        let open = self.open();
        open.get(&node)
            .is_some_and(|it| it.aside.try_send(message).is_ok())
    }

    /// Programs beside tasks whose workers have not come for them yet.
    pub(super) fn waiting(&self) -> MutexGuard<'_, BTreeMap<u64, Waiting>> {
        locked(&self.0.execs)
    }

    /// Of which task a worker was asked for this stream, if it was, and where its answer goes.
    pub(super) fn answered(&self, node: NodeId, stream: u64) -> Option<(TaskId, mpsc::Sender<LogUp>)> {
        let logs = locked(&self.0.logs);
        let log = logs.get(&stream).filter(|it| it.node == node)?;
        Some((log.task, log.parts.clone()))
    }

    /// The answer is complete: the reader sees its end.
    pub(super) fn ended(&self, stream: u64) {
        locked(&self.0.logs).remove(&stream);
    }

    /// What every worker is told of the managers and their roots; nothing before there are any.
    pub(super) fn managers(&self) -> Option<Arc<Managers>> {
        locked(&self.0.managers).clone()
    }

    /// What every worker is told of published ports.
    pub(super) fn published(&self, state: &State) -> Arc<Published> {
        let workers = self.open().len();
        locked(&self.0.publishing).list(state, workers)
    }

    /// Wakes the sessions whose worker a commit concerns, and keeps what all are told.
    pub async fn run(self, replica: Replica, stop: CancellationToken) {
        follow(&replica, &stop, |state, seen| self.follow(state, seen)).await;
    }

    fn follow(&self, state: &State, seen: &State) {
        if state.since(seen).any(|it| tells_of_managers(&it)) {
            *locked(&self.0.managers) = managers(state).map(Arc::new);
        }
        let open = self.open();
        let wake = |node: &NodeId| open.get(node).into_iter().for_each(|it| it.wake.notify_one());
        let mut called = BTreeSet::new();
        let mut publishing = locked(&self.0.publishing);
        for difference in state.since(seen) {
            let own = concerned(&difference).into_iter();
            own.filter_map(|node| NodeId::try_from(node).ok())
                .for_each(|node| wake(&node));
            called.extend(calls::concerned(state, &difference));
            publishing.note(state, &difference);
        }
        calls::nodes_of(state, &called).iter().for_each(wake);
    }

    /// What workers may bring into the log. It outlives their sessions: who comes again has no more than before.
    pub(super) fn allowances(&self) -> MutexGuard<'_, Allowances> {
        locked(&self.0.allowances)
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<NodeId, Arc<Link>>> {
        locked(&self.0.open)
    }
}

fn locked<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn managers(state: &State) -> Option<Managers> {
    let (cluster, managers) = (state.cluster()?, manager_addresses(state));
    let issuer = trust::key_id(trust::issuer(cluster).root);
    (!managers.is_empty()).then(|| Managers {
        managers,
        roots: trust::roots(cluster),
        issuer: issuer.map_or_else(|_| Vec::new(), KeyId::to_wire),
        key_ring: cluster.key_ring.last().map_or(0, |it| it.epoch),
    })
}

fn tells_of_managers(difference: &Difference<'_>) -> bool {
    let is_manager = |node: &Node| node.role() == Role::Manager;
    let of_node = difference.of::<Node>();
    of_node.is_some_and(|(old, new)| old.is_some_and(is_manager) || new.is_some_and(is_manager))
        || difference.of::<Cluster>().is_some()
}

/// The workers that have to hear of a change: its own reports tell nobody anything new.
fn concerned<'a>(difference: &Difference<'a>) -> Vec<&'a [u8]> {
    if let Some((old, new)) = difference.of::<Task>() {
        let moved = old.map(|it| &it.node_id) != new.map(|it| &it.node_id);
        return match (old, new) {
            (Some(old), Some(new)) if !moved && wanted(old) == wanted(new) => Vec::new(),
            (old, new) => old.into_iter().chain(new).map(|it| &it.node_id[..]).collect(),
        };
    }
    if let Some((_, Some(volume))) = difference.of::<Volume>() {
        return Vec::from_iter(volume.removing.then_some(&volume.node_id[..])); // it has to go
    }
    // Another session of it may count now.
    let node = difference.of::<Node>().and_then(|(old, new)| new.or(old));
    node.map(|it| &it.id[..]).into_iter().collect()
}

/// Somebody waits for the stream of this number, or reads it.
pub(super) struct Asking(Sessions, u64);

impl Drop for Asking {
    fn drop(&mut self) {
        self.0.waiting().remove(&self.1);
        self.0.ended(self.1); // whoever takes the worker's parts sees that nobody reads them, and ends its stream
    }
}
