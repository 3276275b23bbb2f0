//! Runs the protocol of [`bulkhead_replication`] for each copy of a replicated volume on this node.
//!
//! The loops outlive a session, but the orders are not stored: a restarted worker leaves its copies as they are until a
//! manager has sent current orders.

mod copy;
mod launcher;
mod revocation;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_launcher_client::{LauncherClient, RuntimeError};
use bulkhead_launcher_protocol::message::{LauncherError, Request};
use bulkhead_launcher_protocol::replica::ReplicaChange;
use bulkhead_platform::environment::Clock;
use bulkhead_proto::VolumeId;
use bulkhead_proto::wire::{CopyOrder, CopyReport, CopyRole, HeldVolume};
use bulkhead_replication::{Step, is_restored};
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::agent::UsedVolumes;
use crate::agent::assignment::volume;
use crate::agent::trust::WorkerTrustStore;
use copy::{CopyDriver, HUNG_DISK_TIMEOUT};

/// The interval at which a copy is observed. A new order or the end of a step does not wait for it.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of orders that are carried out. It leaves room for former copies, which are not attached.
const MAX_ORDERS: usize = 4 * bulkhead_proto::limits::MAX_COPIES_PER_NODE;

/// The component that carries out the managers' orders for this node's copies.
#[derive(Debug)]
pub(crate) struct Replicator {
    pub(crate) node_id: Vec<u8>,
    /// The address on which the tunnel listens.
    pub(crate) listen_address: IpAddr,
    pub(crate) runtime: LauncherClient,
    pub(crate) trust: WorkerTrustStore,
    pub(crate) used_volumes: UsedVolumes,
    pub(crate) clock: Arc<dyn Clock>,
    /// The session's queue. It may drop a report, because each is repeated.
    pub(crate) reports: mpsc::Sender<CopyReport>,
    /// Publishes for each copy whether tasks can mount it.
    pub(crate) mountable: watch::Sender<BTreeMap<VolumeId, bool>>,
}

/// A request to the launcher, if one is running.
type Running<'a> = Option<BoxFuture<'a, Result<(), RuntimeError>>>;

impl Replicator {
    /// Carries out `orders` until the worker exits.
    pub(crate) async fn run(self, mut orders: watch::Receiver<Vec<CopyOrder>>) {
        // During an upgrade, the old launcher may start the new worker.
        let Some(support) = self.runtime.probe().await.ok().and_then(|host| host.replication) else {
            return std::future::pending().await;
        };
        if support.is_ok()
            && let Err(error) = self.find_primaries().await
        {
            tracing::warn!(%error, "could not list the copies of replicated volumes");
        }
        let mut copies: BTreeMap<VolumeId, watch::Sender<CopyOrder>> = BTreeMap::new();
        let mut loops = FuturesUnordered::new();
        if support.is_ok() {
            loops.push(self.seal_unsigned_copies().boxed());
        }
        loop {
            tokio::select! {
                biased;
                Ok(()) = orders.changed() => {}
                Some(()) = loops.next() => continue,
                // The session has ended, and its own result says why.
                else => return std::future::pending().await,
            }
            let mut unlisted = std::mem::take(&mut copies);
            for order in orders.borrow_and_update().iter().take(MAX_ORDERS) {
                let Ok(id) = VolumeId::try_from(&order.volume_id[..]) else {
                    continue;
                };
                let sender = unlisted.remove(&id).unwrap_or_else(|| {
                    let (sender, receiver) = watch::channel(order.clone());
                    loops.push(self.run_copy(id, receiver).boxed());
                    sender
                });
                if epoch(order) >= epoch(&sender.borrow()) {
                    sender.send_replace(order.clone());
                }
                copies.insert(id, sender);
            }
            self.mountable
                .send_modify(|all| all.retain(|id, _| copies.contains_key(id)));
        }
    }

    /// Lets the tasks of promoted copies restart while no manager is reachable.
    async fn find_primaries(&self) -> Result<(), RuntimeError> {
        for stored in self.runtime.volumes().await? {
            if let Ok(id) = stored.as_str().parse::<VolumeId>()
                && let Some(attached) = self.runtime.observe_replica(stored).await?.attached
            {
                self.set_mountable(id, attached.is_primary);
            }
        }
        Ok(())
    }

    fn set_mountable(&self, id: VolumeId, is_mountable: bool) {
        self.mountable
            .send_if_modified(|all| all.insert(id, is_mountable) != Some(is_mountable));
    }

    /// Drives one copy until it has no order.
    async fn run_copy(&self, id: VolumeId, mut orders: watch::Receiver<CopyOrder>) {
        let mut driver = CopyDriver::new(self.node_id.clone());
        let (mut step, mut growth): (Running<'_>, Running<'_>) = (None, None);
        loop {
            // The order is read before the observation.
            let order = orders.borrow_and_update().clone();
            let status = timeout(HUNG_DISK_TIMEOUT, self.runtime.observe_replica(volume(id))).await;
            if orders.has_changed().is_err() {
                return;
            }
            let mut status = status.ok().and_then(Result::ok);
            if let Some(status) = &mut status
                && order.record.as_ref().is_some_and(is_restored)
            {
                status.last_session = self.used_volumes.last_session(id);
            }
            // An obsolete copy is only deleted, and the check would record its name again.
            let (guard, denial) = if order.role() == CopyRole::Obsolete {
                (None, None)
            } else {
                let guard = self.trust.guard_volume_name(id);
                let permission = self.trust.check_replication(id, &order.name, self.clock.now_ms());
                (Some(guard), permission.err().map(|denial| denial.message()))
            };
            let actions = driver.decide(&order, status.as_ref(), denial, Instant::now());
            self.set_mountable(id, actions.is_mountable);
            if let Some(report) = actions.report {
                drop(self.reports.try_send(report));
            }
            if let Some(bytes) = actions.grow_to_bytes {
                growth =
                    Some(async move { self.runtime.grow_volume(volume(id), bytes).await.map(drop) }.boxed());
            }
            match actions.step {
                Some(next) => {
                    step = Some(
                        self.execute(id, order, next)
                            .inspect(move |_| drop(guard))
                            .boxed(),
                    )
                }
                None => drop(guard),
            }
            tokio::select! {
                biased;
                Some(result) = OptionFuture::from(step.as_mut()) => {
                    step = None;
                    driver.finish_step(result.err().map(|error| error.to_string()), Instant::now());
                }
                Some(result) = OptionFuture::from(growth.as_mut()) => {
                    growth = None;
                    driver.finish_growth(result.err().map(|error| error.to_string()), Instant::now());
                }
                _ = orders.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    async fn execute(&self, id: VolumeId, order: CopyOrder, step: Step) -> Result<(), RuntimeError> {
        if step == Step::Delete {
            self.trust.remove_volume(&self.runtime, id).await?;
            self.used_volumes.forget(id);
            return Ok(());
        }
        if matches!(step, Step::Connect { .. }) {
            self.note_session(id, &order).await.map_err(|error| {
                LauncherError::busy(format!("could not note the copy's session: {error}"))
            })?;
        }
        let change = ReplicaChange {
            volume: volume(id),
            epoch: epoch(&order),
            operation: launcher::operation(step, &order, self.listen_address)?,
        };
        self.runtime.execute(Request::ChangeReplica(change)).await
    }

    /// Records what a restored cluster must learn about a copy, even if no task ever uses it.
    async fn note_session(&self, id: VolumeId, order: &CopyOrder) -> std::io::Result<()> {
        let used_volumes = self.used_volumes.clone();
        let session = order.record.as_ref().map_or(0, |record| record.session);
        let held = HeldVolume {
            id: id.to_wire(),
            name: order.name.clone(),
            has_size: true,
        };
        let write = move || {
            used_volumes.record_import(&held);
            used_volumes.note_session(id, session)
        };
        tokio::task::spawn_blocking(write).await?
    }
}

fn epoch(order: &CopyOrder) -> u64 {
    order.record.as_ref().map_or(0, |record| record.epoch)
}
