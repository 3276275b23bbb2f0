//! Explains why a task has no node: it lists the filters that refused each node, and suggests the smallest
//! fix.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{self, Node, NodeVerdict, Placement};
use bulkhead_raft::state::State;

use super::draft::Draft;
use super::filter::refusals;
use super::refusal::Refusal;
use super::room::Room;
use super::volumes::Volumes;
use super::{Board, Request};

/// Lines that a task keeps. A cluster of many nodes refuses in few ways; the rest is for [`explain`].
const SUMMARY_LINES: usize = 8;

/// Stands in such a line where the nodes have not as much free as each other.
pub(super) const AT_BEST: &str = ", at best";

/// Nodes that a dry run names where a service could run, and lines in which it says why it could not run elsewhere.
const PLACEMENT_NODES: usize = 5;
const PLACEMENT_LINES: usize = 4;

/// The answer to "why is it pending".
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Explanation {
    /// Nodes that refuse for the same reasons, by name, with those reasons. No reasons: these nodes would take it.
    pub(super) groups: Vec<(Vec<Refusal>, Vec<String>)>,
    /// The least that would have to change for it to be placed now. None: some node would take it, or nothing simple
    /// helps.
    pub(crate) nearest_fix: Option<String>,
    /// Whether some node could take it once it is ready, available and empty. If not, waiting is in vain.
    pub(crate) ever: bool,
}

/// Asks every worker whether it would take a task of this spec, which is for this slot if one is given. None where the service's id is malformed.
pub(crate) fn explain(
    board: &Board,
    service: &[u8],
    spec: &wire::ServiceSpec,
    slot: Option<u32>,
) -> Option<Explanation> {
    let mut request = Request::new(board.state(), service, spec)?;
    request.held = Volumes::of(board.state()).held(spec, slot);
    let mut draft = Draft::of(&board.rooms);
    let rooms = draft.rooms();
    let ever = |room: &&Room| refusals(&room.emptied(), &request).all(|refusal| refusal.is_passing());
    let groups = group(&rooms, &request);
    Some(Explanation {
        nearest_fix: nearest_fix(&groups),
        ever: rooms.iter().any(ever),
        groups,
    })
}

impl Explanation {
    /// Each node with what stands against it: the table of `service explain`.
    pub(crate) fn verdicts(&self, state: &State) -> Vec<NodeVerdict> {
        let verdict = |reasons: &[Refusal], name: &str| {
            let words = reasons.iter().map(|it| it.words(name));
            let refusals = words.map(|it| wire::Refusal {
                filter: it.filter.to_owned(),
                reason: it.reason,
                fix: it.advice,
            });
            NodeVerdict {
                node_id: state
                    .named::<Node>(name)
                    .map_or_else(Vec::new, |it| it.id.clone()),
                node_name: name.to_owned(),
                refusals: refusals.collect(),
            }
        };
        let groups = self.groups.iter();
        let all = groups.flat_map(|(reasons, names)| names.iter().map(|name| verdict(reasons, name)));
        all.collect()
    }

    /// The same in short, for the dry run of a stack.
    pub(crate) fn placement(self) -> Placement {
        let (fitting, others): (Vec<_>, Vec<_>) = self.groups.into_iter().partition(|it| it.0.is_empty());
        let mut nodes: Vec<String> = fitting.into_iter().flat_map(|(_, names)| names).collect();
        nodes.sort_unstable();
        let lines = others
            .iter()
            .map(|(reasons, names)| line(names.len(), "", reasons));
        Placement {
            fitting: u32::try_from(nodes.len()).unwrap_or(u32::MAX),
            nodes: nodes.into_iter().take(PLACEMENT_NODES).collect(),
            refusals: lines.take(PLACEMENT_LINES).collect(),
            nearest_fix: self.nearest_fix.unwrap_or_default(),
            ever: self.ever,
        }
    }
}

/// So many nodes refuse for these reasons.
fn line(count: usize, at_best: &str, reasons: &[Refusal]) -> String {
    let reasons: Vec<String> = reasons.iter().map(Refusal::to_string).collect();
    let noun = if count == 1 { "node" } else { "nodes" };
    format!("{count} {noun}{at_best}: {}", reasons.join("; "))
}

/// Why no node takes a task, in a few lines for the task's own record. What is free changes with every task that starts or ends, and thousands may wait: so
/// nodes that lack the same are told of together, with the best of them.
pub(super) fn summary(rooms: &[&Room], request: &Request<'_>) -> Vec<String> {
    let mut groups: BTreeMap<Vec<Refusal>, (BTreeSet<Vec<Refusal>>, usize)> = BTreeMap::new();
    for room in rooms {
        let reasons: Vec<_> = refusals(room, request).collect();
        let kind = reasons.iter().map(Refusal::kind).collect();
        let (all, count) = groups.entry(kind).or_default();
        all.insert(reasons);
        *count += 1;
    }
    if groups.is_empty() {
        return vec!["the cluster has no worker".to_owned()];
    }
    let mut groups: Vec<_> = groups.into_values().collect();
    groups.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    let lines = groups.iter().map(|(all, count)| {
        let at_best = if all.len() > 1 { AT_BEST } else { "" };
        line(*count, at_best, all.last().map_or(&[], Vec::as_slice))
    });
    lines.take(SUMMARY_LINES).collect()
}

/// Largest group first, then by reasons: the order does not depend on how the state was built.
fn group(rooms: &[&Room], request: &Request<'_>) -> Vec<(Vec<Refusal>, Vec<String>)> {
    let mut groups: BTreeMap<Vec<Refusal>, Vec<String>> = BTreeMap::new();
    for room in rooms {
        let nodes = groups.entry(refusals(room, request).collect()).or_default();
        nodes.push(room.node().name.clone());
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));
    groups
}

/// The least that would have to change for some node to take the task now.
fn nearest_fix(groups: &[(Vec<Refusal>, Vec<String>)]) -> Option<String> {
    if groups.is_empty() {
        return Some(
            "would fit once a worker has joined: bulkhead cluster ticket create --role worker".to_owned(),
        );
    }
    if groups.iter().any(|(reasons, _)| reasons.is_empty()) {
        return None;
    }
    let fixes = groups.iter().filter_map(|(reasons, nodes)| {
        let node = nodes.first()?;
        let fixes = reasons.iter().map(|reason| reason.words(node).fix);
        fixes.collect::<Option<Vec<_>>>()
    });
    let nearest = fixes.min_by_key(|steps| {
        let effort: u32 = steps.iter().map(|fix| fix.effort).sum();
        let left = steps.iter().map(|fix| fix.asks.unwrap_or(0)).max();
        (effort, std::cmp::Reverse(left))
    })?;
    let told = |asks: bool| {
        let steps = nearest.iter().filter(|fix| fix.asks.is_some() == asks);
        steps.map(|fix| &fix.text[..]).collect::<Vec<_>>().join(" and ")
    };
    let parts = [("if ", told(true)), ("after ", told(false))];
    let parts = parts.iter().filter(|(_, text)| !text.is_empty());
    let parts: Vec<_> = parts.map(|(word, text)| format!("{word}{text}")).collect();
    Some(format!("would fit {}", parts.join(", ")))
}
