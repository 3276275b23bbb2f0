//! The conditions of nodes, of pending joins and of node groups.

use std::time::Duration;

use bulkhead_platform::environment::millis;
use bulkhead_proto::describe::{self, relative_time};
use bulkhead_proto::limits;
use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::Severity::{Critical, Notice, Warning};
use bulkhead_proto::wire::{Availability, Group, Instance, InstancePhase, Node, NodeStatus, UpdateState};

use super::{Condition, ConditionCode as Code, MINUTE_MS, Observation, created_at};
use crate::ca::takeover;
use crate::queries;
use crate::recovery::new_epoch;

/// Time for which a node may be in transition, such as between its join and its first session.
const NODE_GRACE_MS: i64 = 5 * MINUTE_MS;
/// Time for which a group may wait, such as for a provider or a drain, without any instance changing its phase.
const GROUP_GRACE_MS: i64 = 30 * MINUTE_MS;
/// Time for which a provider may fail to create a machine, such as during an election.
const PROVIDER_GRACE_MS: i64 = MINUTE_MS;
/// A renewal is overdue once less than `validity / divisor` remains. Nodes renew while a fifth remains.
const OVERDUE_CERTIFICATE_DIVISOR: i64 = 10;

pub(super) fn conditions(observed: &Observation) -> Vec<Condition> {
    let state = &observed.state;
    let mut conditions = Vec::new();
    for node in queries::machines(state) {
        let found = [
            clone_alarm(node),
            availability(observed, node),
            failed_boot_checks(node),
            low_disk(node),
            closed_health_port(node),
            closed_ports(node),
            skewed_clock(node),
            rejected_address(node),
            overdue_certificate(observed, node),
        ];
        conditions.extend(found.into_iter().flatten().map(|found| found.about(&node.name)));
    }
    let tokens = state
        .join_tokens()
        .filter(|token| token.expires_at > observed.now_ms);
    conditions.extend(tokens.flat_map(|token| &token.pending_joins).map(|join| {
        Condition::new(
            Code::JoinPending,
            Notice,
            format!("node {} waits for approval", join.name),
        )
        .about(&join.name)
        .since(join.since)
        .because("compare its key with the one that its machine has printed, before you approve it")
        .suggest("node ls")
    }));
    conditions.extend(state.all::<Group>().filter_map(|group| {
        let condition = group_progress(observed, group)?.about(&group.name);
        Some(condition.suggest(&format!("group inspect {}", group.name)))
    }));
    conditions
}

fn clone_alarm(node: &Node) -> Option<Condition> {
    let (alarm, name) = (node.clone_alarm.as_ref()?, &node.name);
    let from = match alarm.address.as_str() {
        "" => "an unknown address",
        address => address,
    };
    let own = match node.address.as_str() {
        "" => "an unknown address",
        address => address,
    };
    let next = match (node.quarantined_at, node.clone_seen_at) {
        (0, 0) => "managers are not quarantined automatically",
        (0, _) if node.role().runs_tasks() => {
            "before the node renews its key, switch off the machine that you do not keep; to keep the rejected one, \
             then run `sudo bulkhead join` on it with a `--for-node` token"
        }
        (0, _) => "switch the clone off before the node renews its key",
        _ => "the node is quarantined; join the machine that you trust with a new `--for-node` token",
    };
    let evidence = if alarm.key_id.is_empty() {
        "an outdated copy of the node's disk"
    } else {
        "an old key of the node"
    };
    // A worker runs its tasks without a manager, so the machine that the managers saw last need not have the newest data.
    let cause = if node.role().runs_tasks() {
        format!(
            "the disks at {own} (connected first) and {from} (rejected) have diverged; either may be the original, and \
             both may have data that the other lacks, so delete neither and compare their volumes; {next}"
        )
    } else {
        format!(
            "the clone at {from} is rejected because it has {evidence}; the node was last seen at {own}; {next}"
        )
    };
    let condition = Condition::new(Code::NodeCloned, Critical, format!("node {name} has a clone"))
        .since(alarm.at)
        .because(&cause)
        .suggest(&format!("node inspect --exposure {name}"));
    Some(condition)
}

/// Returns why a worker or a standby is not ready. Raft decides whether a manager is.
fn availability(observed: &Observation, node: &Node) -> Option<Condition> {
    if node.role().is_raft_member() {
        return None;
    }
    let since = node.status_since.max(created_at(node));
    let (code, state, is_problem) = match node.status() {
        NodeStatus::Ready => return None,
        NodeStatus::Down => (Code::NodeDown, "down", true),
        NodeStatus::NotReady => (Code::NodeNotReady, "not ready", true),
        NodeStatus::Unspecified | NodeStatus::Unknown | NodeStatus::Suspect => (
            Code::NodeNotReady,
            "not ready",
            new_epoch::is_missing_since_restore(&observed.state, node)
                || observed.has_lasted(since, NODE_GRACE_MS),
        ),
    };
    // An administrator drains a worker before its maintenance.
    let is_expected = node.availability() == Availability::Drain && node.role().runs_tasks();
    let severity = if is_problem && !is_expected {
        Warning
    } else {
        Notice
    };
    let cause = match node.status_reason.as_str() {
        "" => "it has not connected yet",
        reason => reason,
    };
    let summary = format!("{} {} is {state}", describe::role(node.role()), node.name);
    let condition = Condition::new(code, severity, summary).since(since);
    let (state, name) = (&observed.state, &node.name);
    let can_rejoin = node.quarantined_at == 0 && takeover::is_away(state, node);
    let instance = state.users_of::<Instance>(node).next();
    let group = instance.and_then(|instance| state.by_id::<Group>(&instance.group_id));
    if let Some(group) = group.filter(|_| can_rejoin && node.machine_role().runs_tasks()) {
        let cause = format!(
            "{cause}; if the cluster was restored, or the machine has missed the replacement of all managers, this command \
             restarts it with a new join token"
        );
        return Some(
            condition
                .because(&cause)
                .suggest(&format!("group rejoin {} {name}", group.name)),
        );
    }
    if can_rejoin && instance.is_none() && new_epoch::is_missing_since_restore(&observed.state, node) {
        let cause = "it has not connected since the cluster was restored or recovered; if it is running, run `sudo bulkhead join \
                     TOKEN` on it, with a token from this command";
        let command = format!("cluster join-token create --role worker --for-node {}", node.name);
        return Some(condition.because(cause).suggest(&command));
    }
    Some(
        condition
            .because(cause)
            .suggest(&format!("node inspect {}", node.name)),
    )
}

fn failed_boot_checks(node: &Node) -> Option<Condition> {
    let report = node.description.as_ref()?.os.as_ref()?;
    let failed = report.checks.iter().filter(|check| !check.passed);
    let names = Vec::from_iter(failed.map(|check| &*check.name));
    // Both daemons of a machine send the same report.
    (node.holds_name() && !names.is_empty()).then(|| {
        Condition::new(
            Code::NodeBootCheckFailed,
            Warning,
            format!("{} is degraded", node.name),
        )
        .because(&format!("these checks failed: {}", names.join(", ")))
        .suggest(&format!("doctor {}", node.name))
    })
}

fn low_disk(node: &Node) -> Option<Condition> {
    (node.disk_low_since != 0 && node.status() != NodeStatus::Down).then(|| {
        let summary = format!("the disk of worker {} is nearly full", node.name);
        Condition::new(Code::NodeDiskLow, Warning, summary)
            .since(node.disk_low_since)
            .because("stacks that take more space are paused, and then stopped; free some space or enlarge the disk")
            .suggest("volume ls")
    })
}

fn closed_health_port(node: &Node) -> Option<Condition> {
    (node.health_port_closed_since != 0 && node.status() != NodeStatus::Down).then(|| {
        let summary = format!("worker {} cannot listen on its --health-address", node.name);
        Condition::new(Code::NodeHealthPortClosed, Warning, summary)
            .since(node.health_port_closed_since)
            .because("load balancers send it no traffic; choose a free port on an address of its host")
            .suggest(&format!("node logs {}", node.name))
    })
}

fn closed_ports(node: &Node) -> Option<Condition> {
    (!node.closed_ports.is_empty() && node.status() != NodeStatus::Down).then(|| {
        let ports = node.closed_ports.iter().map(|port| HostPort::from_number(*port).to_string());
        let summary = format!("worker {} cannot open host port {}", node.name, Vec::from_iter(ports).join(", "));
        Condition::new(Code::NodePortClosed, Warning, summary)
            .since(node.ports_closed_since)
            .because("another process has the port, the worker reserves it, or the worker runs without root; free the port, or publish another one")
            .suggest(&format!("node logs {}", node.name))
    })
}

fn skewed_clock(node: &Node) -> Option<Condition> {
    let skew = Duration::from_millis(node.clock_ahead_ms.unsigned_abs());
    // Both daemons of a machine have the same clock.
    let is_measured = node.holds_name() && node.status() != NodeStatus::Down;
    (is_measured && skew > limits::MAX_CLOCK_SKEW).then(|| {
        let direction = if node.clock_ahead_ms > 0 {
            "ahead of"
        } else {
            "behind"
        };
        let summary = format!(
            "the clock of {} is {} {direction} the managers' time",
            node.name,
            describe::rough_duration(skew)
        );
        Condition::new(Code::NodeClockSkewed, Warning, summary)
            .because(
                "a wrong clock rejects valid certificates and delays tasks; run an NTP client on every node",
            )
            .suggest("node ls")
    })
}

/// Returns a warning if the managers use a different address for a worker than the one that it advertises.
fn rejected_address(node: &Node) -> Option<Condition> {
    let advertised = &node.description.as_ref()?.advertise;
    (!advertised.is_empty() && *advertised != node.address).then(|| {
        let summary = format!("worker {} is listed at {}", node.name, node.address);
        Condition::new(Code::NodeAddressRejected, Warning, summary)
            .because(&format!(
                "its advertised address {advertised} belongs to another node or is not routable; correct the address or \
                 remove the other node, and restart the worker"
            ))
            .suggest("node ls")
    })
}

fn overdue_certificate(observed: &Observation, node: &Node) -> Option<Condition> {
    let can_renew = node.status() != NodeStatus::Down && node.quarantined_at == 0;
    let key = node.keys.last().filter(|_| can_renew)?;
    // The setting may have been raised since the certificate was issued.
    let configured_ms = millis(queries::node_certificate_validity(observed.state.cluster()?));
    let validity_ms = configured_ms.min(key.not_after.saturating_sub(key.not_before));
    let since = key
        .not_after
        .saturating_sub(validity_ms / OVERDUE_CERTIFICATE_DIVISOR);
    (observed.now_ms >= since).then(|| {
        let summary = format!(
            "{} {} has not renewed its certificate",
            describe::role(node.role()),
            node.name
        );
        Condition::new(Code::NodeCertificateExpiring, Warning, summary)
            .since(since)
            .because(&format!(
                "its validity ends {}",
                relative_time(key.not_after, observed.now_ms)
            ))
            .suggest(&format!("node inspect {}", node.name))
    })
}

/// Returns why a group does not make progress by itself.
fn group_progress(observed: &Observation, group: &Group) -> Option<Condition> {
    let name = &group.name;
    if let Some(update) = group
        .update
        .as_ref()
        .filter(|update| update.state() == UpdateState::Paused)
    {
        let condition = Condition::new(
            Code::GroupUpdatePaused,
            Warning,
            format!("group {name} is paused"),
        );
        return Some(condition.since(update.since).because(&update.message));
    }
    let last_error = group.last_error.lines().next().filter(|_| group.retry_at != 0);
    if let Some(error) = creation_error(observed, group).or(last_error) {
        let summary = match bulkhead_groups::has_given_up(group) {
            true => format!("group {name} creates no more machines until it is committed again"),
            false => format!("group {name} cannot start an instance"),
        };
        return Some(Condition::new(Code::GroupFailing, Warning, summary).because(error));
    }
    (!group.waiting_for.is_empty()).then(|| {
        let instances = observed.state.users_of::<Instance>(group);
        let since = instances.map(|instance| instance.phase_since).max();
        let since = since.unwrap_or_else(|| created_at(group));
        let is_stuck = group.suspended
            || observed
                .state
                .users_of::<Instance>(group)
                .any(bulkhead_groups::is_move_abandoned)
            || observed.has_lasted(since, GROUP_GRACE_MS);
        let severity = if is_stuck { Warning } else { Notice };
        Condition::new(Code::GroupWaiting, severity, format!("group {name} is waiting"))
            .because(&group.waiting_for)
    })
}

/// Returns why a provider has refused to create a machine, such as for an unsigned OS image. The instance then stays
/// pending and never times out, so its group counts no failure.
fn creation_error<'a>(observed: &'a Observation, group: &'a Group) -> Option<&'a str> {
    let instances = observed.state.users_of::<Instance>(group);
    instances
        .filter(|instance| {
            instance.phase() == InstancePhase::Pending
                && observed.has_lasted(instance.phase_since, PROVIDER_GRACE_MS)
        })
        .filter_map(|instance| Some(instance.machine.as_ref()?.error.as_str()))
        .find(|error| !error.is_empty())
}
