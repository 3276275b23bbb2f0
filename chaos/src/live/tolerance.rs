//! Finds the elections, stopped tasks and failed requests of a run that no fault requires.
//!
//! A fault requires a disruption only if it makes a node crash, or keeps a node silent for longer than the
//! cluster's timeouts tolerate. Latency, CPU load and short pauses require nothing.

use bulkhead_proto::limits;
use bulkhead_proto::timeouts::HeartbeatTimeouts;

use super::fault::FaultImpactOnNode;
use super::judge::ChaosRunResult;
use super::micros;
use super::record::{ChaosRunEventKind, ObservedTask, ServiceRequestRecord};
use super::scenario::ScenarioService;
use crate::history::FailedApiRequest;
use crate::rules::{InvariantRule, InvariantViolation};

/// The time that the cluster may take to notice that a node has left or returned. It covers the interval
/// between heartbeats, TCP's retransmission backoff and a new connection.
const REACTION_US: u64 = 5_000_000;
/// The additional time that a crashed node may take to start its daemons.
const BOOT_US: u64 = 5_000_000;

/// A period in which a fault made one node unavailable.
#[derive(Clone, Copy, Debug)]
struct NodeOutage {
    node: usize,
    /// Whether the node lost its processes. Otherwise it was only unreachable.
    crashed: bool,
    start_us: u64,
    end_us: u64,
}

impl NodeOutage {
    /// Returns the time by which the node must work normally again.
    fn recovered_us(&self) -> u64 {
        let boot_us = if self.crashed { BOOT_US } else { 0 };
        self.end_us.saturating_add(REACTION_US + boot_us)
    }

    /// Returns whether the outage, or the recovery from it, overlaps a period.
    fn overlaps(&self, from_us: u64, to_us: u64) -> bool {
        self.start_us <= to_us && from_us <= self.recovered_us()
    }
}

/// A change of the Raft leader and term that was observed during a run.
#[derive(Clone, Copy, Debug)]
struct ObservedLeaderChange {
    node: usize,
    term: u64,
    since_us: u64,
}

/// The disruptions that are expected from the faults injected in a finished run. Any other disruption is a
/// violation.
pub(super) struct ExpectedFaultEffects<'a> {
    run: &'a ChaosRunResult,
    timeouts: HeartbeatTimeouts,
    /// All node outages, except for periods in which a manager was unreachable too briefly to affect Raft.
    outages: Vec<NodeOutage>,
    /// The leaders, in the order of their terms.
    leaders: Vec<ObservedLeaderChange>,
}

impl<'a> ExpectedFaultEffects<'a> {
    pub(super) fn of(run: &'a ChaosRunResult, timeouts: HeartbeatTimeouts) -> Self {
        // An election can start before the full timeout, and TCP's backoff prolongs a silence.
        let tolerated_silence_us = micros(timeouts.election / 3);
        let mut outages = Vec::new();
        for fault in run.injected() {
            let crashed = match fault.fault.action.effect() {
                FaultImpactOnNode::Tolerated => continue,
                FaultImpactOnNode::Silence => false,
                FaultImpactOnNode::Crash => true,
            };
            let is_short = !crashed && fault.end_us - fault.start_us < tolerated_silence_us;
            for (node, about) in run.nodes.iter().enumerate() {
                if fault.affected.contains(&about.name) && !(about.manager && is_short) {
                    outages.push(NodeOutage {
                        node,
                        crashed,
                        start_us: fault.start_us,
                        end_us: fault.end_us,
                    });
                }
            }
        }
        let mut leaders: Vec<ObservedLeaderChange> = Vec::new();
        for event in &run.observed.events {
            if let ChaosRunEventKind::BecameLeader { node, term } = event.what
                && leaders.last().is_none_or(|last| last.term < term)
            {
                let since_us = event.at_us;
                leaders.push(ObservedLeaderChange { node, term, since_us });
            }
        }
        Self {
            run,
            timeouts,
            outages,
            leaders,
        }
    }

    /// Returns a violation for each task that stopped although no injected fault explains it. The leader may also
    /// move a replica off a crowded node.
    pub(super) fn needless_task_stops(&self) -> Vec<InvariantViolation> {
        let violation = |task: &ObservedTask| {
            let gone_us = task
                .gone_us
                .filter(|gone_us| !self.requires_stop(task, *gone_us))?;
            let evidence = format!("a task of {} on {} stopped", task.service, task.node);
            let rule = InvariantRule::TasksKeepRunning;
            Some(InvariantViolation::new(rule, gone_us, evidence))
        };
        let observed = &self.run.observed;
        let unmoved = observed
            .runs
            .iter()
            .filter(|(id, _)| !observed.spread_tasks.contains(*id));
        unmoved.map(|(_, task)| task).filter_map(violation).collect()
    }

    /// Returns a violation for each election that no injected fault explains.
    pub(super) fn needless_elections(&self) -> Vec<InvariantViolation> {
        let name = |leader: ObservedLeaderChange| &self.run.nodes[leader.node].name;
        let violation = |pair: &[ObservedLeaderChange]| {
            let (old, new) = (pair[0], pair[1]);
            let from_us = new.since_us.saturating_sub(micros(self.timeouts.election));
            let lost_leader = |outage: &NodeOutage| outage.overlaps(from_us, new.since_us);
            if self.outages_of(old.node).any(lost_leader) || self.lacks_quorum(from_us, new.since_us) {
                return None;
            }
            let evidence = format!(
                "{} replaced {} as the leader in term {}",
                name(new),
                name(old),
                new.term
            );
            let rule = InvariantRule::NoNeedlessElection;
            Some(InvariantViolation::new(rule, new.since_us, evidence))
        };
        self.leaders.windows(2).filter_map(violation).collect()
    }

    /// Returns a violation for each failed request, to a manager or to one of `services`, that no injected
    /// fault explains.
    pub(super) fn needless_failures(
        &self,
        api_requests: &[FailedApiRequest],
        services: &[ScenarioService],
    ) -> Vec<InvariantViolation> {
        let name = |node: usize| &self.run.nodes[node].name;
        let to_managers = api_requests
            .iter()
            .filter(|request| !self.requires_api_failure(request))
            .map(|request| {
                let evidence = format!("a request to {} failed: {}", name(request.manager), request.error);
                (request.sent_us, evidence)
            });
        let to_services = (self.run.observed.requests.iter())
            .filter(|request| !request.answered && !self.requires_service_failure(request, services))
            .map(|request| {
                let evidence = match request.node {
                    Some(node) => format!("a request to a published port on {} failed", name(node)),
                    None => "a service had no running task".to_owned(),
                };
                (request.at_us, evidence)
            });
        let violation =
            |(at_us, evidence)| InvariantViolation::new(InvariantRule::NoNeedlessFailures, at_us, evidence);
        to_managers.chain(to_services).map(violation).collect()
    }

    fn outages_of(&self, node: usize) -> impl Iterator<Item = &NodeOutage> {
        self.outages.iter().filter(move |outage| outage.node == node)
    }

    /// Returns whether an injected fault explains why the task stopped. A worker's crash stops the tasks that
    /// it had at that time. An unreachable worker's tasks stop only once the outage has lasted for the node
    /// timeout.
    fn requires_stop(&self, task: &ObservedTask, gone_us: u64) -> bool {
        let Some(node) = self.run.nodes.iter().position(|node| node.name == task.node) else {
            return false;
        };
        // Outages add up if the worker had no time to reconnect between them.
        let (mut silent_since_us, mut recovered_us) = (0, None);
        self.outages_of(node).any(|outage| {
            if recovered_us.is_none_or(|recovered_us| recovered_us < outage.start_us) {
                silent_since_us = outage.start_us;
            }
            recovered_us = recovered_us.max(Some(outage.recovered_us()));
            if outage.crashed {
                return task.absent_us <= outage.end_us && outage.start_us <= gone_us;
            }
            // The last heartbeat precedes the silence, and the next one follows it.
            let may_be_down_us = micros(self.timeouts.node).saturating_sub(REACTION_US);
            let down_us = silent_since_us.saturating_add(may_be_down_us);
            let stopped_by_us = outage
                .end_us
                .saturating_add(micros(limits::WORKER_RECONNECT_GRACE));
            down_us <= outage.end_us.min(gone_us)
                && task.absent_us <= outage.recovered_us()
                && task.seen_us <= stopped_by_us
        })
    }

    /// Returns whether at least half of the managers had an outage during the given period.
    fn lacks_quorum(&self, from_us: u64, to_us: u64) -> bool {
        let managers = self.run.nodes.iter().filter(|node| node.manager).count();
        let is_out = |node: &usize| {
            self.outages_of(*node)
                .any(|outage| outage.overlaps(from_us, to_us))
        };
        (0..managers).filter(is_out).count() * 2 >= managers
    }

    /// Returns whether an injected fault explains a failed request to a manager. A manager may fail a request
    /// during its own outage, without a quorum, and until a lost leader is replaced.
    fn requires_api_failure(&self, request: &FailedApiRequest) -> bool {
        let (from_us, to_us) = (request.sent_us, request.done_us);
        let is_failing_over = |outage: &NodeOutage| {
            let leader = self
                .leaders
                .iter()
                .rfind(|leader| leader.since_us <= outage.start_us);
            let replaced_us = outage.start_us + micros(self.timeouts.election) + REACTION_US;
            leader.is_some_and(|leader| leader.node == outage.node) && from_us <= replaced_us
        };
        let mut outages = self
            .outages
            .iter()
            .filter(|outage| outage.overlaps(from_us, to_us));
        outages.any(|outage| outage.node == request.manager || is_failing_over(outage))
            || self.lacks_quorum(from_us, to_us)
    }

    /// Returns whether an injected fault explains a failed request to a service. The request may fail during
    /// an outage of the worker that receives it. During an outage of another worker, it may fail until
    /// traffic avoids that worker, or if no other worker has a replica.
    fn requires_service_failure(&self, request: &ServiceRequestRecord, services: &[ScenarioService]) -> bool {
        let mut outages = self.outages.iter().filter(|outage| {
            !self.run.nodes[outage.node].manager && outage.overlaps(request.at_us, request.done_us)
        });
        outages.any(|outage| {
            request.node == Some(outage.node)
                || request.at_us <= outage.start_us + REACTION_US
                || services
                    .iter()
                    .any(|service| self.loses_all_replicas(service, outage))
        })
    }

    /// Returns whether a service that receives test requests had all of its tasks on the worker that the
    /// outage affected.
    fn loses_all_replicas(&self, service: &ScenarioService, outage: &NodeOutage) -> bool {
        let was_running = |task: &&ObservedTask| {
            task.service == service.name
                && task.absent_us <= outage.start_us
                && task.gone_us.is_none_or(|gone_us| gone_us > outage.start_us)
        };
        let mut tasks = self.run.observed.runs.values().filter(was_running);
        let receives_requests = service.publish.is_some() || !service.allow_from.is_empty();
        receives_requests && tasks.all(|task| task.node == self.run.nodes[outage.node].name)
    }
}

#[cfg(test)]
mod tests;
