//! Carries calls from and to tasks. Each task that calls others has a listener in its own network, and the
//! kernel redirects the task's connections to that listener.
//!
//! Who calls is known by whose listener it is, never by an address. The called service names those that may call it; this node judges for
//! its callers, and the called task's node once more. Between nodes both tasks prove themselves with certificates of their own. What comes in
//! by a published port goes the same way to tasks of other nodes.

pub(crate) mod address;
mod between;
pub(crate) mod datagrams;
mod entered;
pub(crate) mod handover;
mod http;
mod identities;
pub(crate) mod inside;
mod local_task;
mod lookout;
mod names;
mod outside;
mod ready;
mod seen;
pub(crate) mod spread;
pub(crate) mod table;
pub mod way_out;
mod workload_api;

use crate::link::Worker;
use crate::proxy::balancer::Balancer;
use crate::runtime::{Runtime, RuntimeError, launched};
use crate::{chain, lock, tell};
use bulkhead_identity::workload;
use bulkhead_launcher::message::{Destination, RefusalCode, Request};
use bulkhead_proto::wire::{Carried, SeenCall};
use bulkhead_proto::{ClusterId, NodeId, TaskId};
use futures::future::join_all;
use handover::Listeners;
use identities::{Caller, Identities};
use local_task::LocalTask;
use lookout::Lookout;
use ready::Ready;
use seen::Seen;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use table::{Meant, Table};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::net::Listener;
use tokio_util::task::AbortOnDropHandle;
use way_out::WayOut;

/// What did not work is tried again after this time.
const AGAIN: Duration = Duration::from_secs(1);
/// Connections to other nodes that nothing uses are looked for this often.
const LOOK: Duration = Duration::from_secs(60);
/// Tasks tell within this time what they called in vain.
const ANSWER: Duration = Duration::from_secs(1);
/// After a failed accept, which is almost always a lack of descriptors: give connections time to end.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What calls of one node are carried by.
pub(crate) struct Calls {
    runtime: Runtime,
    pub(crate) listeners: Listeners,
    sockets: Ready,
    identities: Identities,
    /// Who calls whom.
    pub(crate) table: watch::Sender<Arc<Table>>,
    lookout: Lookout,
    /// Changes with the managers' issuer.
    pub(crate) key_ring: watch::Sender<u32>,
    balancers: Mutex<BTreeMap<String, Arc<Mutex<Balancer>>>>,
    pool: between::Pool,
    seen: Seen,
    way_out: WayOut,
}

impl Calls {
    /// Those of one node. By way of the `worker` managers vouch for tasks, and tell what those may see.
    pub(crate) fn new(runtime: Runtime, cluster: ClusterId, worker: Worker, way_out: WayOut) -> Arc<Self> {
        Arc::new(Self {
            runtime,
            listeners: Listeners::default(),
            sockets: Ready::default(),
            identities: Identities::new(cluster, worker.clone()),
            table: watch::Sender::default(),
            lookout: Lookout::new(worker),
            key_ring: watch::Sender::default(),
            balancers: Mutex::default(),
            pool: between::Pool::default(),
            seen: Seen::default(),
            way_out,
        })
    }

    /// Goes by what the worker told last.
    pub(crate) fn update(&self, carried: &Carried) {
        let before = self.table();
        let now = Arc::new(before.next(carried));
        tell(&self.table, now.clone());
        now.judging_anew(&before).for_each(|it| self.seen.judged_anew(it));
    }

    /// What was called here since this program began.
    pub(crate) async fn seen(&self) -> Vec<SeenCall> {
        self.look().await;
        self.seen.told()
    }

    fn table(&self) -> Arc<Table> {
        self.table.borrow().clone()
    }

    /// Hears of what the kernel refused to the tasks of this node.
    async fn look(&self) {
        let table = self.table();
        let asked = table.parties.iter().map(async |(task, party)| {
            // One that ended, or began without a network of its own, has nothing to tell. One that could not be asked tells all of it later: what
            // is known of it stays, or it would count twice.
            if let Ok(refused) = self.runtime.refused_calls(launched(*task)).await {
                self.seen.in_vain(*task, party, &refused);
            }
        });
        let _ = timeout(ANSWER, join_all(asked)).await; // what one does not tell now it tells later
        self.seen.retain(|task| table.parties.contains_key(&task));
    }

    /// Who takes a call: one of a service's replicas, or the one that is meant.
    fn balancer(&self, meant: &Meant<'_>) -> Arc<Mutex<Balancer>> {
        let Some(only) = meant.only else {
            return self.replicas(meant.service);
        };
        let mut balancer = Balancer::default();
        balancer.set(&[only]);
        Arc::new(Mutex::new(balancer))
    }

    fn replicas(&self, service: &str) -> Arc<Mutex<Balancer>> {
        lock(&self.balancers)
            .entry(service.to_owned())
            .or_default()
            .clone()
    }
}

/// A task whose calls are taken.
struct Calling {
    serving: AbortOnDropHandle<()>,
    /// What the kernel was told last; nothing where that is not sure.
    open: Option<Vec<Destination>>,
}

/// Carries the calls of this node, for ever. Those of other nodes arrive at the `door`.
pub(crate) async fn run(shared: Arc<Calls>, node: NodeId, door: SocketAddr) -> Infallible {
    let mut table = shared.table.subscribe();
    let mut key_ring = shared.key_ring.subscribe();
    let mut callers: BTreeMap<TaskId, Calling> = BTreeMap::new();
    let mut from_others = None;
    let mut looked = Instant::now();
    loop {
        let now = table.borrow_and_update().clone();
        let mut again = follow(&shared, &now, &mut callers).await.is_err();
        if looked.elapsed() >= LOOK {
            shared.look().await;
            looked = Instant::now();
        }
        let kept = tokio::select! {
            biased;
            kept = shared.identities.keep(proven(&now, node)) => kept,
            // A manager that is slow holds up no new task and no new replica.
            _ = table.changed() => continue,
        };
        match kept {
            Ok(all) => again |= !all,
            Err(error) => {
                tracing::warn!(error = %chain(&*error), "tasks have no certificates for calls to other nodes yet");
                again = true;
            }
        }
        if from_others.is_none() && now.parties.values().any(|it| now.is_called(it)) {
            match shared.listeners.bind_tcp(door).await {
                Ok((listener, registration)) => {
                    tokio::spawn(between::serve(listener, shared.clone()));
                    from_others = Some(registration);
                }
                Err(error) => {
                    tracing::error!(address = %door, %error, "calls from other nodes cannot be accepted: free the port, or choose another with --calls-port");
                    again = true;
                }
            }
        }
        let has_parties = now.leads_on || !now.parties.is_empty();
        let wake = wake(Instant::now(), again, has_parties, shared.identities.due());
        tokio::select! {
            biased;
            _ = table.changed() => {}
            Ok(()) = key_ring.changed() => shared.identities.outdate(),
            () = async { sleep_until(wake.unwrap_or_else(Instant::now)).await }, if wake.is_some() => {}
        }
    }
}

/// Who needs a certificate: tasks that call or are called, and callers of published ports where those lead to other nodes.
fn proven(table: &Table, node: NodeId) -> BTreeMap<Caller, workload::Party> {
    let parties = table.parties.iter();
    let proven = parties.filter(|(_, it)| !it.calls.is_empty() || table.is_called(it));
    let tasks = proven.map(|(task, party)| {
        let (service, task) = (party.service.clone(), *task);
        (Some(task), workload::Party::Task { service, task })
    });
    let entrance = table.leads_on.then_some((None, workload::Party::Ingress(node)));
    tasks.chain(entrance).collect()
}

/// When there is something to do though nothing was heard: what did not work, a certificate that is `due`, or connections to look after.
fn wake(now: Instant, again: bool, has_parties: bool, due: Option<Instant>) -> Option<Instant> {
    let soon = now + AGAIN;
    let look = has_parties.then_some(now + LOOK);
    let wake = due.into_iter().chain(look).chain(again.then_some(soon)).min();
    // Whatever is due, managers are not asked more often than this.
    wake.map(|at| at.max(soon))
}

/// Takes the calls of every task that makes some, and tells the kernel which of them are answered.
async fn follow(
    shared: &Arc<Calls>,
    table: &Table,
    callers: &mut BTreeMap<TaskId, Calling>,
) -> Result<(), RuntimeError> {
    callers.retain(|task, caller| table.parties.contains_key(task) && !caller.serving.is_finished());
    shared.sockets.retain(|task| table.parties.contains_key(&task));
    let named = &table.services;
    shared.pool.retain(|caller, called| match caller {
        Some(caller) => {
            table.parties.contains_key(&caller) && named.values().any(|it| it.tasks.contains_key(&called))
        }
        None => table.leads_on,
    });
    lock(&shared.balancers).retain(|name, _| named.contains_key(name));
    for (name, called) in named {
        let tasks = called.tasks.iter().map(|(task, at)| table.backend(*task, *at));
        lock(&shared.replicas(name)).set(&tasks.collect::<Vec<_>>());
    }
    let mut failed = Ok(());
    for (task, party) in &table.parties {
        let open = party.open(&table.services);
        if callers.get(task).and_then(|it| it.open.as_ref()) == Some(&open) {
            continue;
        }
        let request = Request::Reach {
            task: launched(*task),
            open: open.clone(),
        };
        let told = shared.runtime.done(request).await;
        let open = told.is_ok().then_some(open);
        failed = failed.and(told);
        if let Some(known) = callers.get_mut(task) {
            known.open = open;
            continue;
        }
        let serving = match shared.runtime.calls(launched(*task)).await {
            Ok(sockets) => {
                let local = LocalTask::new(*task, shared.clone());
                tokio::spawn(async move {
                    if let Err(error) = local.serve(sockets).await {
                        tracing::warn!(task.id = %local.id, %error, "a task's calls are no longer accepted");
                    }
                })
            }
            // It began before it had a reason for a network; the next task in its place has one.
            Err(RuntimeError::Refused(refusal)) if refusal.code == RefusalCode::Unsupported => {
                tokio::spawn(std::future::pending())
            }
            Err(error) => {
                failed = Err(error);
                continue;
            }
        };
        let serving = AbortOnDropHandle::new(serving);
        callers.insert(*task, Calling { serving, open });
    }
    failed.inspect_err(|error| tracing::debug!(%error, "a task's calls cannot be accepted yet"))
}

/// Serves each connection that comes, for as long as it is awaited. Each has a permit of `most`; further ones wait in the kernel, where they cost
/// no memory here. When a successor takes over, the listener is dropped and the open connections continue.
pub(crate) async fn accept<L: Listener, F: Future<Output = ()> + Send + 'static>(
    listeners: &Listeners,
    mut listener: L,
    what: &'static str,
    most: usize,
    served: &mut JoinSet<()>,
    serve: impl Fn(L::Io, L::Addr, OwnedSemaphorePermit) -> F,
) {
    let room = Arc::new(Semaphore::new(most));
    let connections = &listeners.connections;
    let accepting = async move {
        while let Ok(permit) = room.clone().acquire_owned().await {
            while served.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((client, from)) => {
                    drop(served.spawn(connections.track_future(serve(client, from, permit))))
                }
                Err(error) => {
                    tracing::warn!(what, %error, "accepting failed");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    };
    // The loop is tracked too, so that a drain cannot finish between an accept and the spawn.
    connections
        .track_future(listeners.draining.run_until_cancelled(accepting))
        .await;
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_did_not_work_is_tried_soon_and_managers_are_never_asked_without_a_pause() {
        let now = Instant::now();
        let in_time = |time| Some(now + time);
        assert_eq!(wake(now, false, false, None), None, "a node without tasks rests");
        assert_eq!(wake(now, false, true, None), in_time(LOOK));
        assert_eq!(wake(now, false, true, in_time(LOOK / 2)), in_time(LOOK / 2));
        assert_eq!(wake(now, false, true, in_time(LOOK * 2)), in_time(LOOK));
        assert_eq!(wake(now, false, true, Some(now)), in_time(AGAIN), "overdue");
        assert_eq!(wake(now, true, false, in_time(LOOK)), in_time(AGAIN));
    }
}
