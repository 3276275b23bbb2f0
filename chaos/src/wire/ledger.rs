//! Checks each state that the managers commit against the rules. The checks share no code with the scheduler that made the
//! decisions.

use bulkhead_identity::Certificate;
use bulkhead_manager::ca::trust;
use bulkhead_proto::NodeId;
use bulkhead_proto::wire::{Availability, Constraint, Kind, Node, Service, ServiceSpec, Task, TaskState};
use bulkhead_raft::state::{Key, State, Stored as _};

use crate::counts::Tried;
use crate::rules::Rule;
use crate::sim::record::Record;

/// Looks at all that changed since an older state.
pub(super) fn check(older: &State, state: &State, record: &Record) {
    for change in state.since(older) {
        if let Some((old, Some(task))) = change.of::<Task>()
            && old.is_none_or(|old| old.node_id.is_empty())
            && let Some(node) = Key::parse(Kind::Node, &task.node_id).and_then(|key| state.one::<Node>(key))
        {
            record.count(Tried::Placed);
            // One that changed since says nothing of how it was.
            if node.version() <= older.index()
                && let Some(why) = unfit(state, task, node)
            {
                let why = format!("slot {} is given to {}, which {why}", task.slot, node.name);
                record.violation(Rule::PlacedWhereItMay, why);
            }
        }
        if let Some((old, Some(node))) = change.of::<Node>()
            && is_of_a_dropped_root((older, old), (state, node))
        {
            let why = format!("a certificate of a dropped root was committed for {}", node.name);
            record.violation(Rule::NothingOfADroppedRoot, why);
        }
    }
}

/// Whether a node was given a certificate that no root stands behind which the cluster has, or had just before.
fn is_of_a_dropped_root((older, old): (&State, Option<&Node>), (state, node): (&State, &Node)) -> bool {
    let Some(newest) = node.keys.last() else {
        return false;
    };
    if old.is_some_and(|old| old.keys.iter().any(|it| it.key_id == newest.key_id)) {
        return false;
    }
    let certificate = Certificate::from_der(&newest.certificate).expect("managers sign by the profile");
    let mut clusters = [older, state].into_iter().filter_map(State::cluster);
    clusters.all(|cluster| trust::used(cluster, &certificate).is_empty())
}

/// Why the node is none for this task, if it is none.
fn unfit(state: &State, task: &Task, node: &Node) -> Option<String> {
    if node.availability() != Availability::Active {
        return Some("takes no tasks".into());
    }
    let id = NodeId::try_from(node.id.as_slice()).ok()?.to_string();
    // The services of a run name a node, or none.
    let elsewhere = |it: &Constraint| it.key == "node.id" && it.value != id;
    if spec_of(state, task)?.constraints.iter().any(elsewhere) {
        return Some("is not the one that its service names".into());
    }
    let tasks = state.users::<Task>(node.key()?);
    let has_ended = |task: &Task| {
        task.status
            .as_ref()
            .is_some_and(|it| it.state() >= TaskState::Complete)
    };
    let live = tasks.filter(|it| !has_ended(it));
    let reserved = live.filter_map(|it| Some(spec_of(state, it)?.reservation?.memory_bytes));
    let (reserved, has) = (reserved.sum::<u64>(), node.description.as_ref()?.memory_bytes);
    (reserved > has).then(|| format!("has {has} bytes of memory, of which {reserved} are reserved"))
}

fn spec_of<'a>(state: &'a State, task: &Task) -> Option<&'a ServiceSpec> {
    let service = state.one::<Service>(Key::parse(Kind::Service, &task.service_id)?)?;
    let mut versions = service.versions.iter();
    versions.find(|it| it.number == task.spec_version)?.spec.as_ref()
}
