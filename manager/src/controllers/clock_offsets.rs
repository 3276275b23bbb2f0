//! Stores the measurements of the nodes' clocks in the nodes' records, for `node ls` and `node inspect`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_proto::wire::{Node, Outcome};
use bulkhead_proto::{NodeId, limits};
use bulkhead_raft::state::{ObjectKey, State};
use tokio_util::sync::CancellationToken;

use crate::context::ManagerContext;
use crate::plan::AtomicChangeSet;
use crate::ticker::Ticker;

/// Interval at which the measured clock offsets of nodes are compared with the offsets stored in their node
/// objects. A check that finds a difference writes a Raft log entry.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between updates of one node's stored clock offset, so that an erratic or malicious node cannot
/// cause more Raft log entries.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of node records whose clock offset is updated in one transaction.
const MAX_BATCH_RECORDS: usize = 64;

/// Periodically stores the measured clock offsets of nodes in their node objects, until `stop` is canceled.
pub(crate) async fn record_clock_offsets(context: Arc<ManagerContext>, stop: CancellationToken) {
    let mut ticker = Ticker::new(CHECK_INTERVAL, &context.replica, &stop);
    let mut conflicted = BTreeSet::new();
    while ticker.next().await {
        let clocks = context.fresh.clocks();
        let readings = clocks.readings(context.node, context.clock.monotonic());
        let step = plan(&context.replica.state(), &readings, &conflicted, context.now_ms());
        if step.changes.is_empty() {
            conflicted.clear();
        } else if context.fresh.is_fresh()
            && let Ok(outcome) = context.proposer.propose_own(step).await
        {
            track_conflicts(&mut conflicted, &outcome);
        }
        // If the outcome is unknown, the next tick plans again from the current state.
    }
}

/// Remembers the nodes whose clock offset update conflicted with another change. Those nodes are skipped
/// until the others are written, so that one frequently changing node object cannot block a whole batch.
fn track_conflicts(conflicted: &mut BTreeSet<NodeId>, outcome: &Outcome) {
    let rejection = outcome.rejection.as_ref();
    match rejection.map(|rejection| rejection.object.as_ref().and_then(ObjectKey::from_wire)) {
        None => conflicted.clear(),
        Some(object) => conflicted.extend(object.map(|key| NodeId::from_bytes(*key.id()))),
    }
}

/// Computes updates for the nodes whose stored clock offset differs from the measured one.
fn plan(
    state: &State,
    readings: &BTreeMap<NodeId, i64>,
    conflicted: &BTreeSet<NodeId>,
    now_ms: i64,
) -> AtomicChangeSet {
    let readings = readings.iter().filter(|(node, _)| !conflicted.contains(node));
    let outdated = readings.filter_map(|(node, ahead_ms)| {
        let record = state.node(*node)?;
        let drift = Duration::from_millis(record.clock_ahead_ms.abs_diff(*ahead_ms));
        let is_recent =
            (0..millis(MIN_UPDATE_INTERVAL)).contains(&now_ms.saturating_sub(record.clock_measured_at));
        let due = drift >= limits::CLOCK_UPDATE_THRESHOLD && !is_recent;
        (record.clock_measured_at == 0 || due).then_some((record, *ahead_ms))
    });
    let mut step = AtomicChangeSet::default();
    for (record, ahead_ms) in outdated.take(MAX_BATCH_RECORDS) {
        step.unless_changed(record);
        step.replace(Node {
            clock_ahead_ms: ahead_ms,
            clock_measured_at: now_ms,
            ..record.clone()
        });
    }
    step
}

#[cfg(test)]
mod tests {
    use super::*;
    use bulkhead_proto::wire::Transaction;
    use bulkhead_proto::wire::{Change, change::Change as ChangeKind, object::Object as Any};
    use prost::Message as _;

    const LATER: i64 = 100_000;

    fn node(n: u8) -> NodeId {
        NodeId::from_bytes([n; 16])
    }

    fn record(n: u8, ahead: i64, measured: i64) -> Node {
        Node {
            id: node(n).to_wire(),
            name: format!("node-{n}"),
            clock_ahead_ms: ahead,
            clock_measured_at: measured,
            ..Default::default()
        }
    }

    fn apply(state: &mut State, step: AtomicChangeSet) -> Outcome {
        let transaction = Transaction {
            feature_version: 1,
            preconditions: step.preconditions,
            changes: step.changes,
            ..Default::default()
        };
        let applied = state.apply(state.index() + 1, 1, &transaction.encode_to_vec());
        applied.expect("a supported feature version").outcome
    }

    fn state_with(records: impl IntoIterator<Item = Node>) -> State {
        let mut state = State::default();
        let mut step = AtomicChangeSet::default();
        records.into_iter().for_each(|node| step.create(node));
        assert_eq!(apply(&mut state, step).rejection, None);
        state
    }

    fn written(changes: Vec<Change>) -> Vec<(String, i64, i64)> {
        let node = |change: Change| match change.change? {
            ChangeKind::Replace(object) => match object.object? {
                Any::Node(node) => Some((node.name, node.clock_ahead_ms, node.clock_measured_at)),
                _ => None,
            },
            _ => None,
        };
        changes.into_iter().filter_map(node).collect()
    }

    #[test]
    fn clock_offset_of_a_node_is_stored_at_most_once_a_minute() {
        let check = |record: Node, reading: i64, expected: Option<i64>| {
            let state = state_with([record]);
            let readings = [(node(1), reading), (node(9), 60_000)].into();
            let step = plan(&state, &readings, &BTreeSet::new(), LATER);
            assert_eq!(step.preconditions.len(), step.changes.len());
            let expected = expected.map(|ahead| ("node-1".to_owned(), ahead, LATER));
            assert_eq!(written(step.changes), Vec::from_iter(expected), "{reading}");
        };
        check(record(1, 0, 0), 20, Some(20));
        check(record(1, 500, 7), 1_499, None);
        check(record(1, 500, 7), 1_500, Some(1_500));
        check(record(1, 500, 7), -500, Some(-500));
        check(record(1, 500, LATER - 59_999), -500, None);
        check(record(1, 500, LATER - 60_000), -500, Some(-500));
        // Written by a clock that was ahead.
        check(record(1, 500, LATER + 1), -500, Some(-500));
    }

    #[test]
    fn conflict_on_one_node_record_does_not_block_clock_offset_updates_of_others() {
        let mut state = state_with((1..=100).map(|n| record(n, 0, 0)));
        let readings: BTreeMap<NodeId, i64> = (1..=100).map(|n| (node(n), 2_000)).collect();
        let mut conflicted = BTreeSet::new();
        let busy = |n: u8| n == 1 || n == 2;
        for _ in 0..6 {
            let planned = plan(&state, &readings, &conflicted, LATER);
            for n in (1..=100).filter(|n| busy(*n)) {
                let changed = state.node(node(n)).expect("there").clone();
                let mut step = AtomicChangeSet::default();
                step.replace(changed);
                assert_eq!(apply(&mut state, step).rejection, None);
            }
            let outcome = apply(&mut state, planned);
            track_conflicts(&mut conflicted, &outcome);
        }
        let measured = |n: &u8| state.node(node(*n)).expect("there").clock_measured_at != 0;
        let kept: Vec<u8> = (1..=100).filter(measured).collect();
        assert_eq!(kept, (3..=100).collect::<Vec<_>>());
    }
}
