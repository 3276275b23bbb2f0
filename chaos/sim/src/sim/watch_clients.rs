//! Watch clients. They follow the changes at varying replicas, and list all objects again only after
//! compaction.

use std::collections::BTreeMap;
use std::sync::Arc;

use bulkhead_proto::wire::{Kind, Secret};
use bulkhead_raft::RaftReplica;
use bulkhead_raft::state::{ObjectChange, ObjectEvent, State, StateObject as _};
use tokio::time::sleep;

use super::cluster::SimRaftCluster;
use super::record::{Id, SimRecorder};
use super::rng::SimRng;
use crate::counts::ChaosEventKind;
use crate::rules::InvariantRule;

/// The version that stands for a deleted object.
const DELETED_VERSION: u64 = u64::MAX;

/// Runs a watch client until its task is aborted.
pub(super) async fn watch(cluster: Arc<SimRaftCluster>, rng: SimRng) {
    // The watched member, and the state up to which the client has received events.
    let mut member = None;
    let mut known = None::<State>;
    loop {
        // Sometimes the client is so slow that the events it missed have been compacted.
        sleep(rng.micros(1_000, 300_000)).await;
        let same = member
            .and_then(|id| cluster.process(id))
            .filter(|_| !rng.percent(10));
        let process = same.or_else(|| rng.pick(&cluster.processes()));
        member = process.as_ref().map(|process| process.incarnation.member);
        let Some(process) = process.filter(|process| !process.gate.is_closed()) else {
            continue;
        };
        let state = process.replica.state();
        if known.as_ref().is_some_and(|known| known.index() >= state.index()) {
            continue;
        }
        if let Some(before) = known.replace(state.clone())
            && let Err(why) = check_events(&process.replica, &before, &state, &cluster.record)
        {
            let why = format!("m{}: {why}", process.incarnation.member);
            cluster.record.violation(InvariantRule::NoMissedWatchEvents, why);
        }
    }
}

/// Checks that applying a Raft replica's watch events to `before` produces `state`. Skips the check if the
/// events have been compacted.
fn check_events(
    replica: &RaftReplica,
    before: &State,
    state: &State,
    record: &SimRecorder,
) -> Result<(), String> {
    let from = before.index();
    let to = state.index();
    let Ok(events) = replica.events_since(from) else {
        record.count(ChaosEventKind::WatchRelists);
        return Ok(());
    };
    let mut last = from + 1;
    for event in &events {
        if !(last..=to).contains(&event.index) {
            return Err(format!(
                "an event at index {} is out of order in the watch from {from} to {to}",
                event.index
            ));
        }
        last = event.index;
    }
    let changes: Vec<_> = events.iter().filter_map(|event| changed(event)).collect();
    record.record_watch_events(from, to, &changes);
    let mut known = versions(before);
    let listed = versions(state);
    known.extend(changes.into_iter().map(|(_, id, version)| (id, version)));
    known.retain(|_, version| *version != DELETED_VERSION);
    if listed != known {
        let missed = listed
            .iter()
            .find(|(id, version)| known.get(*id) != Some(*version));
        return Err(format!("the watch from {from} to {to} missed {missed:02x?}"));
    }
    Ok(())
}

/// Returns the version of each secret, the kind of object that clients write.
fn versions(state: &State) -> BTreeMap<Id, u64> {
    let secrets = state.secrets();
    secrets
        .filter_map(|secret| Some((*secret.key()?.id(), secret.version())))
        .collect()
}

/// Returns the index, object ID and version of an event, if it is for a secret.
fn changed(event: &ObjectEvent) -> Option<(u64, Id, u64)> {
    let version = match &event.change {
        ObjectChange::Put(_, object) => Secret::of(object)?.version(),
        ObjectChange::Deleted(key, _) => (key.kind() == Kind::Secret).then_some(DELETED_VERSION)?,
    };
    Some((event.index, *event.key().id(), version))
}
