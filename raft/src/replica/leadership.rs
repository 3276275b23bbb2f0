//! Decides whether this replica may act as the leader. To be elected is not enough: it must have applied an entry of its own
//! term, so that its state holds everything committed before, and it must have heard from a quorum lately.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::{WatchReceiver as _, WatchSender as _};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::Replica;
use crate::TypeConfig;
use crate::runtime::watch::Sender;
use bulkhead_proto::planted::{Bug, planted};

/// How often the disk's free space is asked for.
const DISK_CHECK: Duration = Duration::from_secs(1);
/// A leader without disk space hands over at most this often: where every disk is full, leading must not circle.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(30);

/// Who leads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    /// The newest term that this replica knows.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<u64>,
    /// Some while this replica may act as the leader of this term: it applied an entry of its own in it, and a quorum
    /// answered it lately.
    pub leading: Option<u64>,
}

/// What decides [`Leadership`].
#[derive(Clone, Copy, Debug)]
struct Facts {
    term: u64,
    leader: Option<u64>,
    is_leader: bool,
    /// Term of the last entry applied.
    applied_term: Option<u64>,
    /// Whether a quorum answered lately; the only voter is its own quorum.
    quorum: bool,
}

fn decide(facts: Facts) -> Leadership {
    let applied = facts.applied_term == Some(facts.term) || planted(Bug::LeadsBeforeApplied);
    let leading = facts.is_leader && facts.quorum && applied;
    Leadership {
        term: facts.term,
        leader: facts.leader,
        leading: leading.then_some(facts.term),
    }
}

impl Replica {
    /// Keeps leadership and free space up to date, and the log from growing too heavy. Ends when consensus does.
    pub(super) async fn watch(self, published: Sender<Leadership>, tick: Duration) {
        let mut metrics = self.0.raft.metrics();
        let mut applied = self.applied();
        // A quorum that fell silent makes no event: the tick finds it.
        let mut tick = interval(tick);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut disk_checked: Option<Instant> = None;
        let mut handed_over: Option<Instant> = None;
        loop {
            // All three are cancel-safe. Biased, so that a simulation's order follows from its seed.
            tokio::select! {
                biased;
                changed = metrics.changed() => {
                    if changed.is_err() {
                        published.send_replace(Leadership::default());
                        return;
                    }
                }
                Ok(()) = applied.changed() => {} // this replica keeps the sender
                _ = tick.tick() => {}
            }
            let leadership = decide(self.facts());
            published.send_if_modified(|old| std::mem::replace(old, leadership) != leadership);
            if let Err(error) = self.lighten().await {
                tracing::debug!(%error, "no snapshot: consensus stopped");
            }
            if disk_checked.is_none_or(|at| at.elapsed() >= DISK_CHECK) {
                disk_checked = Some(Instant::now());
                let has_room = self.0.keeper.store.has_room();
                self.0.has_room.store(has_room, Ordering::Relaxed);
                let due = handed_over.is_none_or(|at| at.elapsed() >= HAND_OVER_PAUSE);
                if !has_room && leadership.leading.is_some() && due {
                    tracing::error!("the disk is nearly full: no more changes here; handing over");
                    handed_over = Some(Instant::now());
                    self.hand_over(None).await;
                }
            }
        }
    }

    /// Consensus asks for snapshots, and purges, by the number of entries; this does the same by their weight.
    async fn lighten(&self) -> Result<(), openraft::errors::Fatal<TypeConfig>> {
        if self.0.keeper.overdue.load(Ordering::Relaxed) {
            self.0.raft.trigger().snapshot().await?;
        }
        if let index @ 1.. = self.0.keeper.spare.swap(0, Ordering::Relaxed) {
            self.0.raft.trigger().purge_log(index).await?;
        }
        Ok(())
    }

    fn facts(&self) -> Facts {
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow_watched();
        let only_voter = metrics.membership_config.voter_ids().eq([self.0.member]);
        Facts {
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
    fn only_a_leader_with_a_quorum_and_an_own_entry_applied_is_leading() {
        let leads = Facts {
            term: 3,
            leader: Some(1),
            is_leader: true,
            applied_term: Some(3),
            quorum: true,
        };
        let table = [
            (leads, Some(3)),
            (
                Facts {
                    is_leader: false,
                    ..leads
                },
                None,
            ),
            (
                Facts {
                    quorum: false,
                    ..leads
                },
                None,
            ),
            (
                Facts {
                    applied_term: Some(2),
                    ..leads
                },
                None,
            ),
            (
                Facts {
                    applied_term: None,
                    ..leads
                },
                None,
            ),
        ];
        for (facts, leading) in table {
            let decided = decide(facts);
            assert_eq!(
                (decided.leading, decided.term, decided.leader),
                (leading, 3, Some(1)),
                "{facts:?}"
            );
        }
    }
}
