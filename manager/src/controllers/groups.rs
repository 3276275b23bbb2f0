//! The leader's loop for node groups. It commits the steps of [`bulkhead_groups::plan`], which makes all decisions.
//!
//! The loop plans when a group, an instance, a node, a volume or the cluster object changes, and at the planner's
//! deadlines. While an instance starts or drains, it also polls, to see its tasks and the Raft membership. In a cluster
//! without groups, it never plans.

mod disk_space;
mod image_copy;
mod snapshot;
mod transaction;

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_groups::{GroupAction, GroupStep, due_at, is_outdated};
use bulkhead_platform::environment::random;
use bulkhead_platform::logging::reconcile_span;
use bulkhead_proto::wire::{Cluster, Group, GroupPlanStep, Instance, InstancePhase, Node, Volume};
use bulkhead_raft::RaftMembership;
use bulkhead_raft::state::State;
use futures::future::join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use self::disk_space::DiskSpaceCache;
use self::image_copy::ImageCopier;
use crate::context::ManagerContext;
use crate::images::ImageRegistry;
use crate::volumes::unknown;

/// Interval between passes while an instance starts or drains, or a group waits.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time between passes, because the wall clock may be adjusted during a sleep.
const MAX_SLEEP: Duration = Duration::from_secs(30);
/// Minimum time between passes. The changes that arrive in this time are planned together.
const PASS_DELAY: Duration = Duration::from_millis(50);

/// Returns the steps that the planner will take for `group`, which need not be committed yet.
pub(crate) fn preview(
    state: &State,
    group: &Group,
    raft: &RaftMembership,
    now_ms: i64,
) -> Vec<GroupPlanStep> {
    bulkhead_groups::preview(&snapshot::build(state, raft), group, now_ms)
}

/// Returns the ids of the nodes that their groups are about to replace.
pub(crate) fn retiring_nodes(state: &State, now_ms: i64) -> BTreeSet<&[u8]> {
    let is_retiring = |instance: &&Instance| {
        state.by_id::<Group>(&instance.group_id).is_some_and(|group| {
            is_outdated(group, instance) || due_at(group, instance).is_some_and(|at| at <= now_ms)
        })
    };
    state
        .all::<Instance>()
        .filter(is_retiring)
        .map(Instance::worker_id)
        .collect()
}

/// Runs the loop until `stop` is canceled. Acts only while this manager is the leader.
pub(crate) async fn run(context: Arc<ManagerContext>, registry: ImageRegistry, stop: CancellationToken) {
    let mut leadership = context.replica.leadership();
    loop {
        let leading = leadership.borrow_and_update().leading;
        let lead = async {
            match leading {
                Some(term) => lead(&context, &registry, term).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            changed = leadership.wait_for(|now| now.leading != leading) => if changed.is_err() { return },
            () = Box::pin(lead) => return,
        }
    }
}

/// Plans and commits for one term. Returns only if the replica stops.
async fn lead(context: &ManagerContext, registry: &ImageRegistry, term: u64) {
    let mut copier = ImageCopier::new(registry.clone(), context.replica.member());
    let mut disks = DiskSpaceCache::default();
    loop {
        let state = context.replica.state();
        let delay = match has_groups(&state) {
            true => {
                let pass = run_pass(context, term, &state, &mut copier, &mut disks);
                Some(pass.instrument(reconcile_span("groups", Some(term))).await)
            }
            false => None,
        };
        tokio::select! {
            biased;
            is_running = next_change(context, state) => if !is_running { return },
            () = copier.finished() => {}
            () = async { sleep(delay.unwrap_or_default()).await }, if delay.is_some() => {}
        }
        sleep(PASS_DELAY).await;
    }
}

/// Plans once, and commits at most one step. Returns the time until the next pass.
async fn run_pass(
    context: &ManagerContext,
    term: u64,
    state: &State,
    copier: &mut ImageCopier,
    disks: &mut DiskSpaceCache,
) -> Duration {
    let (raft, time) = (context.replica.members(), context.observed_time());
    let now_ms = time.now_ms;
    let Ok(seed) = random(&*context.entropy) else {
        tracing::warn!("cannot plan the node groups, because the entropy source has failed");
        return MAX_SLEEP;
    };
    let mut cluster = snapshot::build(state, &raft);
    cluster.missing_images = copier.check(state, &raft);
    let sole_log = context.replica.sole_member_log();
    let mut absent = Vec::new();
    if let Some(log) = &sole_log {
        absent = snapshot::unvouched_instances(state, log.last_index_at_start, |node| {
            context.sessions.has_accounted_session(node)
        });
        if let Some(changes) = unknown::request_reports(state, &absent)
            && let Ok(outcome) = context.proposer.propose_in_term(term, changes).await
            && outcome.rejection.is_none()
        {
            context.replica.wait_applied(outcome.index).await;
            return POLL_INTERVAL;
        }
        cluster.unreported_instances.extend(absent.iter().cloned());
    }
    // A machine is destroyed with its disk, so only the time that the managers have observed counts.
    cluster.steady_since_ms = time.steady_since_ms;
    let reached_at = |instance: &Instance| {
        let end_ms = due_at(state.by_id::<Group>(&instance.group_id)?, instance)?;
        let max_age_ms = end_ms.saturating_sub(instance.started_at);
        Some((instance.id.clone(), time.passes_at(end_ms, max_age_ms)))
    };
    cluster.max_age_reached_at = state.all::<Instance>().filter_map(reached_at).collect();
    disks.apply(state, &mut cluster);
    let output = bulkhead_groups::plan(&cluster, now_ms, seed);
    if output.lacks_disk_space && disks.is_empty() {
        disks.refresh(context, state).await;
        return Duration::ZERO;
    }
    for step in &output.steps {
        let is_safe = sole_log.is_none() || confirm_removals(context, state, step, &absent).await;
        if is_safe && execute(context, term, state, &raft, step).await {
            break;
        }
    }
    let is_busy =
        |instance: &Instance| [InstancePhase::Starting, InstancePhase::Draining].contains(&instance.phase());
    let is_waiting = cluster.groups.iter().any(|group| !group.waiting_for.is_empty());
    let must_poll = !output.steps.is_empty() || is_waiting || cluster.instances.iter().any(is_busy);
    let longest = if must_poll { POLL_INTERVAL } else { MAX_SLEEP };
    let until_deadline = output
        .wake_at_ms
        .map(|at_ms| Duration::from_millis(at_ms.abs_diff(now_ms)));
    until_deadline.map_or(longest, |delay| delay.min(longest))
}

/// Returns whether the sessions on which `step` relies to remove workers are still alive. It relies on none for the instances
/// in `absent`, whose machines are gone.
async fn confirm_removals(
    context: &ManagerContext,
    state: &State,
    step: &GroupStep,
    absent: &[Vec<u8>],
) -> bool {
    let mut confirmations = Vec::new();
    for action in &step.actions {
        if let GroupAction::RemoveWorker { node_id } = action
            && let Some(node) = state.by_id::<Node>(node_id)
            && !state
                .users_of::<Instance>(node)
                .any(|instance| absent.contains(&instance.id))
        {
            confirmations.push(context.sessions.confirm_accounted_session(node));
        }
    }
    !join_all(confirmations).await.contains(&false)
}

/// Executes a step. Returns whether it was committed. The next pass plans any other step again.
async fn execute(
    context: &ManagerContext,
    term: u64,
    state: &State,
    raft: &RaftMembership,
    step: &GroupStep,
) -> bool {
    let group = &step.group.name;
    if let [GroupAction::TransferLeadership { node_id }] = &step.actions[..] {
        if let Some(successor) = state.by_id::<Node>(node_id) {
            tracing::info!(
                group,
                to = successor.name,
                "transferring leadership before this manager is removed"
            );
            context
                .replica
                .transfer_leadership(Some(successor.member_id))
                .await;
            sleep(POLL_INTERVAL).await;
        }
        return false;
    }
    let Some(changes) = transaction::build(state, raft, step, context.now_ms()) else {
        return false;
    };
    match context.proposer.propose_in_term(term, changes).await {
        Ok(outcome) if outcome.rejection.is_none() => {
            context.replica.wait_applied(outcome.index).await;
            for action in &step.actions {
                if let GroupAction::CreateInstance(instance) | GroupAction::UpdateInstance(instance) = action
                {
                    let (phase, reason) = (instance.phase(), &instance.reason);
                    tracing::info!(
                        group,
                        instance = instance.name,
                        ?phase,
                        reason,
                        "an instance has changed"
                    );
                }
            }
            true
        }
        proposed => {
            tracing::debug!(
                group,
                ?proposed,
                "a step of a node group was not committed; will plan again"
            );
            false
        }
    }
}

/// Waits until the planner's input differs from `seen`. Returns `false` if the replica has stopped.
async fn next_change(context: &ManagerContext, mut seen: State) -> bool {
    let mut applied = context.replica.applied();
    loop {
        let state = context.replica.state();
        if affects_groups(&state, &seen) {
            return true;
        }
        seen = state;
        if applied.changed().await.is_err() {
            return false;
        }
    }
}

fn has_groups(state: &State) -> bool {
    state.all::<Group>().next().is_some()
}

fn affects_groups(state: &State, older: &State) -> bool {
    has_groups(state)
        && state.since(older).any(|changed| {
            changed.of::<Group>().is_some()
                || changed.of::<Instance>().is_some()
                || changed.of::<Node>().is_some()
                || changed.of::<Volume>().is_some()
                || changed.of::<Cluster>().is_some()
        })
}

#[cfg(test)]
mod tests;
