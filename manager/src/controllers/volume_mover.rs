//! The leader's loop that moves the volumes whose `move` field is set, by `bulkhead volume move` or by a node group. It
//! creates a replacement on the destination, copies the files, and then replaces the original. The volumes of one task form a batch, whose
//! originals are replaced in one transaction.
//!
//! The original is unchanged until the last step, and the destination has synced the copy to its disk by then. Only that
//! step lets the source delete its data. An attempt does not outlive the leader's term. The loop removes every replacement
//! that no attempt fills, whether its attempt failed, was canceled, or ran on an earlier leader.
//!
//! A replicated volume moves by a handover instead: see [`super::volume_replication`].
//!
//! The loop also creates the volumes with a size that [new replicas](per_replica) wait for.

mod copy;
mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::random;
use bulkhead_platform::logging::reconcile_span;
use bulkhead_proto::wire::{RejectionCode, Volume};
use bulkhead_raft::state::State;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::Instrument as _;

use self::plan::{MoveAttempt, obstacle};
pub(crate) use self::plan::{check_nodes_are_up, check_not_being_restored, is_moved_by_group};
use crate::auth::authz::stale_replica_error;
use crate::context::{MAX_CONFLICT_ATTEMPTS, ManagerContext};
use crate::plan::AtomicChangeSet;
use crate::queries::id_text;
use crate::replication::peers::PeerManagers;
use crate::replication::proposer::propose_error_status;
use crate::status_error::{contention_error, internal};
use crate::ticker::Ticker;
use crate::volumes::{self, NewVolumeEncryptionKey, per_replica};

/// Interval at which the leader looks for due moves, and at which an attempt checks whether it is still wanted.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Moves volumes while this manager is the leader, until `stop` is canceled.
pub(crate) async fn run(context: Arc<ManagerContext>, peers: PeerManagers, stop: CancellationToken) {
    let mut ticker = Ticker::new(POLL_INTERVAL, &context.replica, &stop);
    while ticker.next().await {
        if let Some(term) = context.leading() {
            let (context, peers) = (context.clone(), peers.clone());
            stop.run_until_cancelled(VolumeMover { context, peers, term }.lead(&mut ticker))
                .await;
        }
    }
}

/// The handles with which a leader moves volumes during one term.
#[derive(Debug, Clone)]
struct VolumeMover {
    context: Arc<ManagerContext>,
    peers: PeerManagers,
    term: u64,
}

impl VolumeMover {
    /// Starts attempts and removes abandoned replacements until the term ends, which aborts the running attempts.
    async fn lead(&self, ticker: &mut Ticker) {
        let mut running: Vec<(Vec<MoveAttempt>, AbortOnDropHandle<()>)> = Vec::new();
        // The number of attempts for each volume.
        let mut counts: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
        while ticker.next().await && self.context.leading() == Some(self.term) {
            running.retain(|(_, task)| !task.is_finished());
            let attempts: Vec<&MoveAttempt> = running.iter().flat_map(|(batch, _)| batch).collect();
            let removal = self.commit(|state| Ok(plan::discard_abandoned(state, &attempts)));
            if let Err(error) = removal.await {
                tracing::warn!(
                    error = error.message(),
                    "could not remove the unfinished copy of a volume; will retry"
                );
            }
            for volume in per_replica::awaited(&self.context.replica.state()) {
                if let Err(error) = self.create_for_replica(volume).await {
                    tracing::warn!(
                        error = error.message(),
                        "could not create the volume of a replica; will retry"
                    );
                }
            }
            let state = self.context.replica.state();
            counts.retain(|id, _| {
                attempts.iter().any(|attempt| attempt.volume_id == *id) || plan::is_being_retried(&state, id)
            });
            for volume in plan::due_volumes(&state, &attempts, self.context.now_ms()) {
                let start = |volume: &Volume| {
                    let replacement_id = random(&*self.context.entropy).ok()?;
                    let count = counts.entry(volume.id.clone()).or_default();
                    let attempt = MoveAttempt::new(volume, replacement_id, *count);
                    *count = attempt.number;
                    Some(attempt)
                };
                let batch: Option<Vec<MoveAttempt>> =
                    plan::batch_of(&state, volume).into_iter().map(start).collect();
                let Some(batch) = batch else {
                    break; // the next pass tries again
                };
                let span = reconcile_span("volume mover", Some(self.term));
                span.record("object.id", id_text(&volume.id));
                let task = self.clone().run_batch(batch.clone());
                running.push((batch, AbortOnDropHandle::new(tokio::spawn(task.instrument(span)))));
            }
        }
    }

    /// Runs one attempt for each volume of a batch. If one fails, none is moved, and each stores the reason.
    async fn run_batch(self, batch: Vec<MoveAttempt>) {
        let volume = Vec::from_iter(batch.iter().map(|attempt| id_text(&attempt.volume_id))).join(" ");
        let Err(error) = Box::pin(self.move_batch(&batch)).await else {
            tracing::info!(target: "audit", volume, "moved a volume to another worker");
            return;
        };
        tracing::warn!(volume, error = error.message(), "could not move a volume");
        let stored = self.commit(|state| {
            let mut step = AtomicChangeSet::default();
            for attempt in &batch {
                step.append(plan::record_failure(
                    state,
                    attempt,
                    &error,
                    self.context.now_ms(),
                ));
            }
            Ok(step)
        });
        if let Err(error) = stored.await {
            tracing::debug!(
                volume,
                error = error.message(),
                "could not store why a volume was not moved"
            );
        }
    }

    async fn move_batch(&self, batch: &[MoveAttempt]) -> Result<(), Status> {
        plan::check_batch_is_complete(&self.context.replica.state(), batch)?;
        for attempt in batch {
            self.fill_replacement(attempt).await?;
        }
        let actor = self.context.proposer.own_actor();
        self.commit(|state| plan::finish_batch(state, batch, actor)).await
    }

    async fn fill_replacement(&self, attempt: &MoveAttempt) -> Result<(), Status> {
        let context = &self.context;
        let actor = context.proposer.own_actor();
        let key = NewVolumeEncryptionKey::generate(&*context.entropy)?;
        self.commit(|state| {
            let cluster = state.cluster().ok_or_else(stale_replica_error)?;
            plan::begin(state, attempt, actor, |name| {
                key.seal(name, cluster, &context.key_ring)
            })
        })
        .await?;
        tokio::select! {
            biased;
            copied = copy::copy_volume(context, &self.peers, attempt) => copied?,
            reason = self.wait_until_obsolete(attempt) => return Err(reason),
        }
        Ok(())
    }

    /// Creates a volume that a new replica waits for, with its id and its key.
    async fn create_for_replica(&self, mut volume: Volume) -> Result<(), Status> {
        let context = &self.context;
        let id: [u8; 16] =
            random(&*context.entropy).map_err(|error| internal("cannot get random bytes", &error))?;
        volume.id = id.to_vec();
        let key = NewVolumeEncryptionKey::generate(&*context.entropy)?;
        self.commit(|state| {
            let cluster = state.cluster().ok_or_else(stale_replica_error)?;
            volumes::create(state, volume.clone(), || {
                key.seal(&volume.name, cluster, &context.key_ring)
            })
        })
        .await
    }

    /// Waits until a copy can no longer replace its original, and returns the reason.
    async fn wait_until_obsolete(&self, attempt: &MoveAttempt) -> Status {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        loop {
            ticks.tick().await;
            if let Err(reason) = plan::check_copying(&self.context.replica.state(), attempt) {
                return reason;
            }
        }
    }

    /// Commits the changes that `decide` plans, and waits until they are applied. Plans again after a conflict.
    async fn commit(&self, decide: impl Fn(&State) -> Result<AtomicChangeSet, Status>) -> Result<(), Status> {
        let ManagerContext {
            replica, proposer, ..
        } = &*self.context;
        for _ in 0..MAX_CONFLICT_ATTEMPTS {
            let Some(step) = decide(&replica.state())?.if_any() else {
                return Ok(());
            };
            let outcome = proposer.propose_in_term(self.term, step).await;
            let outcome = outcome.map_err(|error| propose_error_status(&error))?;
            replica.wait_applied(outcome.index).await;
            match outcome.rejection {
                None => return Ok(()),
                Some(rejection) if rejection.code() == RejectionCode::Stale => {}
                Some(rejection) => return Err(obstacle(rejection.detail)),
            }
        }
        Err(contention_error())
    }
}
