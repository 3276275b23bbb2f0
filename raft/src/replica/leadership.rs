//! Decides whether this replica may act as the leader. Winning the election is not enough: the replica must
//! have applied an entry of its own term, so that its state includes everything committed earlier, and a
//! quorum must have acknowledged it recently.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::{WatchReceiver as _, WatchSender as _};
use openraft::{Instant as _, ServerState};
use tokio::time::{Instant, sleep};

use super::RaftReplica;
use crate::TypeConfig;
use crate::runtime::watch::DeterministicWatchSender;
use bulkhead_proto::mutants::{Bug, is_injected};

/// Interval between checks of the free disk space.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between leadership transfers caused by a full disk, so that leadership does not flap if
/// all disks are full.
const MIN_TRANSFER_INTERVAL: Duration = Duration::from_secs(30);

/// This Raft replica's view of the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LeadershipStatus {
    /// The latest term that this Raft replica has seen.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<u64>,
    /// The current term, set only while this Raft replica may act as its leader: it has applied an entry of this term,
    /// and a quorum has acknowledged it recently.
    pub leading: Option<u64>,
}

/// The inputs from which [`LeadershipStatus`] is computed.
#[derive(Clone, Copy, Debug)]
struct LeadershipStatusInputs {
    term: u64,
    leader: Option<u64>,
    is_leader: bool,
    /// Term of the last entry applied.
    applied_term: Option<u64>,
    /// Whether a quorum has responded recently. A sole voter is its own quorum.
    quorum: bool,
}

fn compute_leadership(inputs: LeadershipStatusInputs) -> LeadershipStatus {
    let applied = inputs.applied_term == Some(inputs.term) || is_injected(Bug::LeadsBeforeApplied);
    let leading = inputs.is_leader && inputs.quorum && applied;
    LeadershipStatus {
        term: inputs.term,
        leader: inputs.leader,
        leading: leading.then_some(inputs.term),
    }
}

impl RaftReplica {
    /// Tracks leadership and free disk space, and compacts the log by size. Returns when Raft stops.
    pub(super) async fn watch(self, published: DeterministicWatchSender<LeadershipStatus>) {
        let mut metrics = self.0.raft.metrics();
        let mut applied = self.applied();
        // Losing quorum produces no event, so a timer has to detect it.
        let mut timer = pin!(sleep(Duration::ZERO));
        let mut disk_checked: Option<Instant> = None;
        let mut handed_over: Option<Instant> = None;
        // The latest term whose leader this replica has known.
        let mut led_term: Option<u64> = None;
        loop {
            // All three branches are cancel-safe. Biased, so that simulations are deterministic.
            tokio::select! {
                biased;
                changed = metrics.changed() => {
                    if changed.is_err() {
                        published.send_replace(LeadershipStatus::default());
                        return;
                    }
                }
                Ok(()) = applied.changed() => {} // this replica keeps the sender
                () = &mut timer => timer.as_mut().reset(Instant::now() + self.time_until_check()),
            }
            let leadership = compute_leadership(self.leadership_inputs());
            if leadership.leader.is_some()
                && led_term
                    .replace(leadership.term)
                    .is_some_and(|term| term != leadership.term)
            {
                self.0.metrics.leader_changes.inc();
            }
            published.send_if_modified(|old| std::mem::replace(old, leadership) != leadership);
            if let Err(error) = self.compact_by_size().await {
                tracing::debug!(%error, "cannot trigger a snapshot: Raft has stopped");
            }
            if disk_checked.is_none_or(|at| at.elapsed() >= DISK_CHECK_INTERVAL) {
                disk_checked = Some(Instant::now());
                let has_room = self.0.snapshots.store.has_disk_space();
                self.0.has_disk_space.store(has_room, Ordering::Relaxed);
                let due = handed_over.is_none_or(|at| at.elapsed() >= MIN_TRANSFER_INTERVAL);
                if !has_room && leadership.leading.is_some() && due {
                    tracing::error!(
                        "the disk is nearly full; rejecting new objects and transferring leadership"
                    );
                    handed_over = Some(Instant::now());
                    self.transfer_leadership(None).await;
                }
            }
        }
    }

    /// Returns the time until the quorum's latest acknowledgment expires, or until the next check of the disk.
    fn time_until_check(&self) -> Duration {
        // A zero delay would spin at the last instant at which the acknowledgment is still recent.
        const MIN_DELAY: Duration = Duration::from_millis(1);
        let timeout = self.0.election_timeout;
        let acknowledged = self.0.raft.metrics().borrow_watched().last_quorum_acked;
        let remaining = acknowledged.and_then(|at| timeout.checked_sub((*at).elapsed()));
        remaining.unwrap_or(timeout).clamp(MIN_DELAY, DISK_CHECK_INTERVAL)
    }

    /// Triggers snapshots and purges based on the size of the entries. openraft only does so based on their
    /// number.
    async fn compact_by_size(&self) -> Result<(), openraft::errors::Fatal<TypeConfig>> {
        if self.0.snapshots.overdue.load(Ordering::Relaxed) {
            self.0.raft.trigger().snapshot().await?;
        }
        if let index @ 1.. = self.0.snapshots.purge_up_to.swap(0, Ordering::Relaxed) {
            self.0.raft.trigger().purge_log(index).await?;
        }
        Ok(())
    }

    fn leadership_inputs(&self) -> LeadershipStatusInputs {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let only_voter = metrics.membership_config.voter_ids().eq([self.0.member]);
        LeadershipStatusInputs {
            term: metrics.current_term,
            leader: metrics.current_leader,
            is_leader: metrics.running_state.is_ok() && metrics.state == ServerState::Leader,
            applied_term: self.0.view.now().last.map(|id| id.committed_leader_id().term),
            quorum: only_voter || metrics.last_quorum_acked.is_some_and(|at| self.is_recent(&*at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_leader_acts_only_with_a_quorum_and_after_applying_an_entry_from_its_own_term() {
        let leads = LeadershipStatusInputs {
            term: 3,
            leader: Some(1),
            is_leader: true,
            applied_term: Some(3),
            quorum: true,
        };
        let table = [
            (leads, Some(3)),
            (
                LeadershipStatusInputs {
                    is_leader: false,
                    ..leads
                },
                None,
            ),
            (
                LeadershipStatusInputs {
                    quorum: false,
                    ..leads
                },
                None,
            ),
            (
                LeadershipStatusInputs {
                    applied_term: Some(2),
                    ..leads
                },
                None,
            ),
            (
                LeadershipStatusInputs {
                    applied_term: None,
                    ..leads
                },
                None,
            ),
        ];
        for (inputs, leading) in table {
            let decided = compute_leadership(inputs);
            assert_eq!(
                (decided.leading, decided.term, decided.leader),
                (leading, 3, Some(1)),
                "{inputs:?}"
            );
        }
    }
}
