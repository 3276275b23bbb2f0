//! The conditions of the paths between workers, from the probes that the workers report.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use bulkhead_proto::wire::Severity::Warning;
use bulkhead_proto::wire::{self, Node, NodeStatus, Service, Task, UpstreamCheck};
use bulkhead_raft::state::State;

use super::{Condition, ConditionCode as Code, Observation};
use crate::workers::endpoints::mesh_address;

/// Time for which a report must be stored, and both nodes must be ready. Meanwhile, the leader can notice that a node is
/// lost, and a worker that has returned can correct its report.
const GRACE_MS: u64 = 5_000;
/// Maximum number of workers, ports or paths that a condition lists. More unreachable workers than this share one condition.
const MAX_LISTED: usize = 3;

/// A worker's report that it cannot connect to another worker.
#[derive(Debug)]
struct BlockedPath<'a> {
    source: &'a Node,
    target: &'a Node,
    address: SocketAddr,
    since_ms: i64,
}

pub(super) fn conditions(observed: &Observation) -> Vec<Condition> {
    let mut paths = blocked_paths(&observed.state);
    paths.retain(|path| {
        // A time in the future must not hide a fault after the clocks have been corrected.
        let times = [path.since_ms, path.source.status_since, path.target.status_since];
        times
            .iter()
            .all(|time| observed.now_ms.abs_diff(*time) >= GRACE_MS)
    });
    aggregate(paths)
}

/// Returns the conditions of the paths that lead to the tasks of `service`, or from them to the tasks of its `upstreams`.
/// `view` is the part of the state that the caller may read.
pub(crate) fn of_service(
    view: &State,
    service: &Service,
    upstreams: &[UpstreamCheck],
) -> Vec<wire::Condition> {
    let mut paths = blocked_paths(view.unrestricted());
    if paths.is_empty() {
        return Vec::new();
    }
    let own_nodes = nodes_of(view, service);
    let mut upstream_nodes = BTreeSet::new();
    for upstream in upstreams
        .iter()
        .filter_map(|check| view.named::<Service>(&check.service))
    {
        upstream_nodes.extend(nodes_of(view, upstream));
    }
    paths.retain(|path| {
        let (source, target) = (path.source.id.as_slice(), path.target.id.as_slice());
        own_nodes.contains(target) || (own_nodes.contains(source) && upstream_nodes.contains(target))
    });
    aggregate(paths).into_iter().map(Condition::into_wire).collect()
}

fn nodes_of<'a>(state: &'a State, service: &'a Service) -> BTreeSet<&'a [u8]> {
    let live = state.users_of::<Task>(service).filter(|task| task.is_live());
    live.map(|task| task.node_id.as_slice()).collect()
}

/// Returns the reported paths between workers that should both be able to carry traffic.
fn blocked_paths(state: &State) -> Vec<BlockedPath<'_>> {
    let workers = Vec::from_iter(state.nodes().filter(|node| carries_traffic(node)));
    let by_address: BTreeMap<SocketAddr, &Node> = workers
        .iter()
        .filter_map(|node| Some((mesh_address(node)?, *node)))
        .collect();
    let mut paths = Vec::new();
    for source in workers {
        for peer in &source.unreachable_peers {
            if let Ok(address) = peer.address.parse::<SocketAddr>()
                && let Some(&target) = by_address.get(&address)
                && target.id != source.id
            {
                paths.push(BlockedPath {
                    source,
                    target,
                    address,
                    since_ms: peer.since,
                });
            }
        }
    }
    paths
}

fn carries_traffic(node: &Node) -> bool {
    let is_restarting = node.session.as_ref().is_some_and(|session| session.restarting);
    let is_simulated = node.description.as_ref().is_some_and(|about| about.simulated);
    let is_ready = node.status() == NodeStatus::Ready && node.quarantined_at == 0;
    node.role().runs_tasks() && is_ready && !is_restarting && !is_simulated
}

/// Returns one condition for each unreachable worker, or one for all of them if there are many.
fn aggregate(mut paths: Vec<BlockedPath<'_>>) -> Vec<Condition> {
    paths.sort_by(|one, other| one.target.name.cmp(&other.target.name));
    let by_target = Vec::from_iter(paths.chunk_by(|one, other| one.target.id == other.target.id));
    if by_target.len() > MAX_LISTED {
        let pairs = paths
            .iter()
            .map(|path| format!("{} to {}", path.source.name, path.target.name));
        let cause = format!(
            "a firewall is the likely cause; allow that TCP port between all workers, and run 'sudo bulkhead doctor' on \
             their hosts. Blocked: {}",
            abbreviate(pairs.collect())
        );
        return vec![summarize(&paths).because(&cause).suggest("node ls")];
    }
    let mut conditions = Vec::new();
    for paths in by_target {
        let (name, address) = (&paths[0].target.name, paths[0].address);
        let cause = format!(
            "a firewall is the likely cause; allow TCP from the other workers to {address}, and run 'sudo bulkhead \
             doctor' on {name}. Otherwise that address is wrong, or the proxy of {name} does not run"
        );
        let condition = summarize(paths).about(name).because(&cause);
        conditions.push(condition.suggest(&format!("node inspect {name}")));
    }
    conditions
}

fn summarize(paths: &[BlockedPath<'_>]) -> Condition {
    let workers = |names: BTreeSet<String>| match names.len() {
        1 => format!("worker {}", abbreviate(names)),
        _ => format!("workers {}", abbreviate(names)),
    };
    let summary = format!(
        "{} cannot reach port {} of {}",
        workers(paths.iter().map(|path| path.source.name.clone()).collect()),
        abbreviate(paths.iter().map(|path| path.address.port().to_string()).collect()),
        workers(paths.iter().map(|path| path.target.name.clone()).collect())
    );
    let since_ms = paths.iter().map(|path| path.since_ms).min();
    Condition::new(Code::NodePortUnreachable, Warning, summary).since(since_ms.unwrap_or(0))
}

/// Lists the first items, and counts the others.
fn abbreviate(items: BTreeSet<String>) -> String {
    let omitted = items.len().saturating_sub(MAX_LISTED);
    let listed = Vec::from_iter(items.into_iter().take(MAX_LISTED)).join(", ");
    match omitted {
        0 => listed,
        _ => format!("{listed} and {omitted} more"),
    }
}
