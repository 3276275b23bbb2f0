//! Explains why a task has no node: lists the filters that rejected each node, and suggests the smallest fix.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::wire::{self, Node, NodeVerdict, Placement};
use bulkhead_raft::state::{State, current_spec};

use super::filter::filter_reasons;
use super::filter_reason::NodeRejectionReason;
use super::node_info::NodeInfo;
use super::reservations::UncommittedReservations;
use super::volumes::VolumePlacements;
use super::{PlacementRequest, SchedulerCache};

/// Maximum number of lines, stored in a pending task, that explain why no node fits. Even large clusters have
/// few distinct reasons, and [`explain`] lists all of them.
const MAX_SUMMARY_LINES: usize = 8;
/// Maximum size of such a line. It quotes the spec's constraints, and tasks do not count toward the size of their stack.
const MAX_SUMMARY_LINE_BYTES: usize = 2_000;

/// Suffix for a message about insufficient resources that covers several nodes with different free amounts.
/// The message shows the largest amount, followed by this suffix.
pub(super) const AT_BEST: &str = ", at best";

/// Maximum number of eligible nodes that the output of a deployment dry run lists for a service.
const MAX_PLACEMENT_NODES: usize = 5;
/// Maximum number of lines with rejection reasons that a deployment dry run shows for a service.
const MAX_PLACEMENT_LINES: usize = 4;

/// The explanation of why a task is pending.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PendingTaskExplanation {
    /// Node names, grouped by the reasons why the scheduler rejects those nodes for the task. The group with
    /// no reasons holds the nodes that can run the task.
    pub(super) groups: Vec<(Vec<NodeRejectionReason>, Vec<String>)>,
    /// The smallest change that would let the task be placed now. `None` if a node would accept it, or if
    /// there is no simple fix.
    pub(crate) nearest_fix: Option<String>,
    /// Whether some node could run the task if that node were ready, available and running no other tasks. If
    /// none could, waiting will not get the task scheduled.
    pub(crate) schedulable_when_empty: bool,
}

/// Explains where a task with this spec could run, by applying the scheduler's filters to every worker.
/// `slot` optionally selects one replica. Returns `None` if the service id is malformed.
pub(crate) fn explain(
    cache: &SchedulerCache,
    service: &[u8],
    spec: &wire::ServiceSpec,
    slot: Option<u32>,
) -> Option<PendingTaskExplanation> {
    let mut request = PlacementRequest::new(cache.state(), service, spec)?;
    request.volumes = VolumePlacements::new(cache.state()).constraints(spec, slot);
    let mut reservations = UncommittedReservations::of(&cache.nodes);
    let infos = reservations.node_infos();
    let fits_when_empty = |info: &&NodeInfo| {
        filter_reasons(&info.without_tasks(), &request).all(|reason| reason.is_transient())
    };
    let groups = group(&infos, &request);
    Some(PendingTaskExplanation {
        nearest_fix: nearest_fix(&groups),
        schedulable_when_empty: infos.iter().any(fits_when_empty),
        groups,
    })
}

/// Returns the ids of the workers that could not take another task of `service` now, even if they had its volumes.
pub(crate) fn nodes_without_room(cache: &SchedulerCache, service: &wire::Service) -> Vec<Vec<u8>> {
    let Some(request) =
        current_spec(service).and_then(|spec| PlacementRequest::new(cache.state(), &service.id, spec))
    else {
        return Vec::new();
    };
    let mut reservations = UncommittedReservations::of(&cache.nodes);
    let infos = reservations.node_infos();
    let rejected = infos
        .iter()
        .filter(|info| filter_reasons(info, &request).next().is_some());
    rejected.map(|info| info.node().id.clone()).collect()
}

impl PendingTaskExplanation {
    /// Returns each node with its rejection reasons, for the table of `explain`.
    pub(crate) fn verdicts(&self, state: &State) -> Vec<NodeVerdict> {
        let verdict = |reasons: &[NodeRejectionReason], name: &str| {
            let texts = reasons.iter().map(|reason| reason.describe(name));
            let filter_reasons = texts.map(|wording| wire::FilterFailure {
                filter: wording.filter.to_owned(),
                reason: wording.reason,
                fix: wording.advice,
            });
            NodeVerdict {
                node_id: state
                    .named::<Node>(name)
                    .map_or_else(Vec::new, |node| node.id.clone()),
                node_name: name.to_owned(),
                failures: filter_reasons.collect(),
            }
        };
        let groups = self.groups.iter();
        let all = groups.flat_map(|(reasons, names)| names.iter().map(|name| verdict(reasons, name)));
        all.collect()
    }

    /// Returns a short summary of where the service's tasks could run, for the output of a stack deployment
    /// dry run.
    pub(crate) fn placement(self) -> Placement {
        let (fitting, others): (Vec<_>, Vec<_>) =
            self.groups.into_iter().partition(|group| group.0.is_empty());
        let mut nodes: Vec<String> = fitting.into_iter().flat_map(|(_, names)| names).collect();
        nodes.sort_unstable();
        let lines = others
            .iter()
            .map(|(reasons, names)| line(names.len(), "", reasons));
        Placement {
            fitting: u32::try_from(nodes.len()).unwrap_or(u32::MAX),
            nodes: nodes.into_iter().take(MAX_PLACEMENT_NODES).collect(),
            pending_reasons: lines.take(MAX_PLACEMENT_LINES).collect(),
            nearest_fix: self.nearest_fix.unwrap_or_default(),
            schedulable_when_empty: self.schedulable_when_empty,
        }
    }
}

/// Formats a line that gives a node count and the reasons why those nodes were rejected.
fn line(count: usize, at_best: &str, reasons: &[NodeRejectionReason]) -> String {
    let reasons: Vec<String> = reasons.iter().map(NodeRejectionReason::to_string).collect();
    let noun = if count == 1 { "node" } else { "nodes" };
    // Several lines are joined with semicolons.
    format!("{count} {noun}{at_best}: {}", reasons.join(" and "))
}

/// Summarizes why no node can run a task, for storage in the task object. Nodes that lack the same resource
/// share one line, which shows only the largest free amount. Per-node amounts would change whenever any task
/// starts or stops, forcing updates of thousands of pending tasks.
pub(super) fn summary(infos: &[&NodeInfo], request: &PlacementRequest<'_>) -> Vec<String> {
    let mut groups: BTreeMap<Vec<NodeRejectionReason>, (BTreeSet<Vec<NodeRejectionReason>>, usize)> =
        BTreeMap::new();
    for info in infos {
        let reasons: Vec<_> = filter_reasons(info, request).collect();
        let kind = reasons.iter().map(NodeRejectionReason::kind).collect();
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
        let mut text = line(*count, at_best, all.last().map_or(&[], Vec::as_slice));
        if text.len() > MAX_SUMMARY_LINE_BYTES {
            text.truncate(text.floor_char_boundary(MAX_SUMMARY_LINE_BYTES));
            text.push_str("...");
        }
        text
    });
    lines.take(MAX_SUMMARY_LINES).collect()
}

/// Groups the nodes by the reasons why the scheduler rejects them. The groups are sorted by size, then by
/// reasons, so that the order is deterministic.
fn group(
    infos: &[&NodeInfo],
    request: &PlacementRequest<'_>,
) -> Vec<(Vec<NodeRejectionReason>, Vec<String>)> {
    let mut groups: BTreeMap<Vec<NodeRejectionReason>, Vec<String>> = BTreeMap::new();
    for info in infos {
        let nodes = groups.entry(filter_reasons(info, request).collect()).or_default();
        nodes.push(info.node().name.clone());
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));
    groups
}

/// Returns the smallest change that would let some node accept the task now.
fn nearest_fix(groups: &[(Vec<NodeRejectionReason>, Vec<String>)]) -> Option<String> {
    if groups.is_empty() {
        return Some(
            "would fit once a worker has joined: bulkhead cluster join-token create --role worker".to_owned(),
        );
    }
    if groups.iter().any(|(reasons, _)| reasons.is_empty()) {
        return None;
    }
    let fixes = groups.iter().filter_map(|(reasons, nodes)| {
        let node = nodes.first()?;
        let fixes = reasons.iter().map(|reason| reason.describe(node).fix);
        fixes.collect::<Option<Vec<_>>>()
    });
    let nearest = fixes.min_by_key(|steps| {
        let effort: u32 = steps.iter().map(|fix| fix.effort).sum();
        let free_amount = steps.iter().map(|fix| fix.spec_change.unwrap_or(0)).max();
        (effort, std::cmp::Reverse(free_amount))
    })?;
    let join_steps = |changes_spec: bool| {
        let steps = nearest
            .iter()
            .filter(|fix| fix.spec_change.is_some() == changes_spec);
        steps.map(|fix| &fix.text[..]).collect::<Vec<_>>().join(" and ")
    };
    let parts = [("if ", join_steps(true)), ("after ", join_steps(false))];
    let parts = parts.iter().filter(|(_, text)| !text.is_empty());
    let parts: Vec<_> = parts
        .map(|(conjunction, text)| format!("{conjunction}{text}"))
        .collect();
    Some(format!("would fit {}", parts.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::{NodeRejectionReason, line};

    #[test]
    fn reasons_of_one_line_do_not_look_like_several_lines() {
        let reasons = [NodeRejectionReason::NotReady, NodeRejectionReason::Paused];
        assert_eq!(line(1, "", &reasons), "1 node: not ready and paused");
    }
}
