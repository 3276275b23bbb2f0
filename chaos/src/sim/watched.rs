//! Clients that watch. They follow the changes at one replica or another, and list all objects again only when told to.

use std::collections::BTreeMap;
use std::sync::Arc;

use bulkhead_proto::wire::{Kind, Secret};
use bulkhead_raft::Replica;
use bulkhead_raft::state::{Changed, Event, State, Stored as _};
use tokio::time::sleep;

use super::cluster::Cluster;
use super::dice::Dice;
use super::record::{Id, Record};
use crate::counts::Tried;
use crate::rules::Rule;

/// The version that a deleted object counts as having.
const GONE: u64 = u64::MAX;

/// One client that watches. It goes on until its task is aborted.
pub(super) async fn watch(cluster: Arc<Cluster>, dice: Dice) {
    // The member that it watches at, and the state up to which it was told.
    let mut member = None;
    let mut known = None::<State>;
    loop {
        // Sometimes it is so slow that what it has not seen is kept no more.
        sleep(dice.micros(1_000, 300_000)).await;
        let same = member
            .and_then(|id| cluster.program(id))
            .filter(|_| !dice.percent(10));
        let program = same.or_else(|| dice.pick(&cluster.programs()));
        member = program.as_ref().map(|it| it.life.member);
        let Some(program) = program.filter(|it| !it.gate.is_closed()) else {
            continue;
        };
        let state = program.replica.state();
        if known.as_ref().is_some_and(|known| known.index() >= state.index()) {
            continue;
        }
        if let Some(before) = known.replace(state.clone())
            && let Err(why) = follow(&program.replica, &before, &state, &cluster.record)
        {
            let why = format!("m{}: {why}", program.life.member);
            cluster.record.violation(Rule::WatchesTellAll, why);
        }
    }
}

/// Checks that the events of a replica lead from an earlier state to its present one, unless it says to list again.
fn follow(replica: &Replica, before: &State, state: &State, record: &Record) -> Result<(), String> {
    let from = before.index();
    let to = state.index();
    let Ok(events) = replica.events_since(from) else {
        record.count(Tried::Compacted);
        return Ok(());
    };
    let mut last = from + 1;
    for event in &events {
        if !(last..=to).contains(&event.index) {
            return Err(format!(
                "a change at {} is told after {from}, at {to}",
                event.index
            ));
        }
        last = event.index;
    }
    let changes: Vec<_> = events.iter().filter_map(|event| changed(event)).collect();
    record.told(from, to, &changes);
    let mut known = versions(before);
    let listed = versions(state);
    known.extend(changes.into_iter().map(|(_, id, version)| (id, version)));
    known.retain(|_, version| *version != GONE);
    if listed != known {
        let missed = listed
            .iter()
            .find(|(id, version)| known.get(*id) != Some(*version));
        return Err(format!("from {from} to {to} no change told of {missed:02x?}"));
    }
    Ok(())
}

/// The version of each object of the kind that clients write.
fn versions(state: &State) -> BTreeMap<Id, u64> {
    let secrets = state.secrets();
    secrets
        .filter_map(|it| Some((*it.key()?.id(), it.version())))
        .collect()
}

/// Index, id and version of a change of such an object.
fn changed(event: &Event) -> Option<(u64, Id, u64)> {
    let version = match &event.change {
        Changed::Put(_, object) => Secret::of(object)?.version(),
        Changed::Deleted(key) => (key.kind() == Kind::Secret).then_some(GONE)?,
    };
    Some((event.index, *event.key().id(), version))
}
