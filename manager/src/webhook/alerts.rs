//! Decides when alerts begin and end, without I/O.
//!
//! The stored alerts are both the open problems and the delivery queue. A condition has at most one alert, which is removed
//! only when the receiver has acknowledged its end. Conditions for which there is no room share one alert for each code.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bulkhead_proto::stack_name;
use bulkhead_proto::wire::{Alert, Condition, HostCertificate, Kind, Severity};
use bulkhead_raft::state::State;

use crate::{health, sites};

// Times are counted in checks, so that neither a step of the clock nor a time without a leader ends an alert.

/// Number of checks that must find a problem before its alert begins.
const CHECKS_TO_BEGIN: u32 = 2;
/// Number of consecutive checks without the condition after which its alert ends.
const CHECKS_TO_END: u32 = 4;
/// A condition that returns within this many checks is flapping, and must then be absent for as many to end.
const FLAPPING_CHECKS: u32 = 60;

/// Maximum number of named alerts of one stack. Outside the stacks, it applies to each code.
const MAX_ALERTS_PER_OWNER: usize = 16;
/// Maximum number of named alerts in each [`AlertClass`].
const MAX_ALERTS_PER_CLASS: usize = 64;
const MAX_ALERTS_PER_REQUEST: usize = 20;

/// The alerts that compete for room, in the order of their delivery. Deployers can cause only those of workloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AlertClass {
    Infrastructure,
    Workload,
}

impl AlertClass {
    fn of(alert: &Alert) -> Self {
        if [Kind::Cluster, Kind::Node, Kind::Group, Kind::User].contains(&alert.kind()) {
            Self::Infrastructure
        } else {
            Self::Workload
        }
    }
}

/// The identity of an alert.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AlertKey {
    code: String,
    /// The object's name, or `None` for the objects without room.
    name: Option<String>,
}

impl AlertKey {
    fn of(alert: &Alert) -> Self {
        Self {
            code: alert.code.clone(),
            name: (alert.omitted == 0).then(|| alert.name.clone()),
        }
    }

    fn of_condition(condition: &Condition) -> Self {
        Self {
            code: condition.code.clone(),
            name: Some(condition.name.clone()),
        }
    }
}

/// What this leader has recently seen of one condition.
#[derive(Debug, Default)]
struct ConditionHistory {
    checks_present: u32,
    checks_absent: u32,
    /// Whether this leader has ended an alert for it.
    has_ended: bool,
}

/// A leader's memory of recent checks. A new leader starts without any, so it ends only what it has itself seen to be absent.
#[derive(Debug, Default)]
pub(super) struct AlertPlanner {
    history: BTreeMap<AlertKey, ConditionHistory>,
    /// The stack of each host name, which is empty outside the stacks.
    site_stacks: BTreeMap<String, String>,
}

impl AlertPlanner {
    /// Notes the stacks of the sites in `state`. A removed site stays charged to its stack while it has one of `alerts`.
    pub(super) fn observe_sites(&mut self, state: &State, alerts: &[Alert]) {
        self.site_stacks
            .retain(|host, _| alerts.iter().any(|alert| alert.name == *host));
        for record in state.all::<HostCertificate>() {
            self.site_stacks.insert(record.host.clone(), record.stack.clone());
        }
        for site in sites::effective(state).values() {
            self.site_stacks
                .insert(site.host.to_owned(), site.stack.to_owned());
        }
    }

    /// Applies one check, which has found `conditions` at the Raft log index `index`, to `alerts`.
    pub(super) fn update(
        &mut self,
        alerts: &mut Vec<Alert>,
        conditions: &[Condition],
        index: u64,
        now_ms: i64,
    ) {
        self.history.retain(|_, history| {
            history.checks_absent += 1;
            history.checks_absent <= FLAPPING_CHECKS
        });
        let mut overflows: BTreeMap<&str, Alert> = BTreeMap::new();
        for problem in self.confirm_problems(conditions) {
            let new = new_alert(problem, index, now_ms);
            if self.has_room(alerts, &new) {
                raise(alerts, new);
            } else {
                overflows.entry(&problem.code).or_insert(new).omitted += 1;
            }
        }
        for overflow in overflows.into_values().map(describe_overflow) {
            self.history
                .entry(AlertKey::of(&overflow))
                .or_default()
                .checks_absent = 0;
            raise(alerts, overflow);
        }
        self.end_absent(alerts, conditions, now_ms);
    }

    /// Returns the stack that an alert is charged to, or its code outside the stacks.
    fn owner<'a>(&'a self, alert: &'a Alert) -> &'a str {
        let stack = if alert.kind() == Kind::HostCertificate {
            self.site_stacks.get(&alert.name).map(String::as_str)
        } else {
            stack_name::prefix(&alert.name)
        };
        stack.filter(|stack| !stack.is_empty()).unwrap_or(&alert.code)
    }

    fn has_room(&self, alerts: &[Alert], new: &Alert) -> bool {
        let (class, new_owner) = (AlertClass::of(new), self.owner(new));
        let rivals = || {
            alerts
                .iter()
                .filter(|alert| alert.omitted == 0 && AlertClass::of(alert) == class)
        };
        rivals().any(|alert| is_same(alert, new))
            || (rivals().count() < MAX_ALERTS_PER_CLASS
                && rivals().filter(|alert| self.owner(alert) == new_owner).count() < MAX_ALERTS_PER_OWNER)
    }

    /// Notes the problems in `conditions`, and returns those that have been seen often enough, the most urgent first.
    fn confirm_problems<'a>(&mut self, conditions: &'a [Condition]) -> Vec<&'a Condition> {
        let mut problems = Vec::from_iter(conditions.iter().filter(|found| found.is_problem()));
        problems.sort_by_key(|problem| Reverse(problem.urgency()));
        let mut seen = BTreeSet::new();
        problems.retain(|problem| seen.insert(AlertKey::of_condition(problem)));
        problems.retain(|problem| {
            let history = self.history.entry(AlertKey::of_condition(problem)).or_default();
            history.checks_absent = 0;
            history.checks_present = history.checks_present.saturating_add(1);
            history.checks_present >= CHECKS_TO_BEGIN
        });
        problems
    }

    fn end_absent(&mut self, alerts: &mut [Alert], conditions: &[Condition], now_ms: i64) {
        // A problem that has become a notice, such as a down node that was drained, is not over.
        let present = conditions
            .iter()
            .filter(|found| found.urgency() >= Severity::Notice);
        let present = BTreeSet::from_iter(present.map(AlertKey::of_condition));
        let outages = conditions.iter().filter(|found| health::is_node_outage(found));
        let silent_nodes = BTreeSet::from_iter(outages.map(|outage| &outage.name));
        for alert in alerts.iter_mut().filter(|alert| alert.ended_at == 0) {
            let key = AlertKey::of(alert);
            let may_hold =
                present.contains(&key) || (alert.kind() == Kind::Node && silent_nodes.contains(&alert.name));
            let history = self.history.entry(key).or_default();
            let checks_to_end = if history.has_ended {
                FLAPPING_CHECKS
            } else {
                CHECKS_TO_END
            };
            if may_hold {
                history.checks_absent = 0;
            } else if history.checks_absent >= checks_to_end {
                history.has_ended = true;
                alert.ended_at = now_ms;
            }
        }
    }
}

fn new_alert(problem: &Condition, revision: u64, now_ms: i64) -> Alert {
    Alert {
        code: problem.code.clone(),
        kind: problem.kind,
        name: problem.name.clone(),
        is_critical: problem.urgency() == Severity::Critical,
        summary: problem.summary.clone(),
        cause: problem.cause.clone(),
        command: problem.command.clone(),
        since: if problem.since == 0 { now_ms } else { problem.since },
        occurrences: 1,
        revision,
        ..Default::default()
    }
}

/// Turns the alert of the first object without room into the one for all of them.
fn describe_overflow(first: Alert) -> Alert {
    Alert {
        name: String::new(),
        summary: format!(
            "objects with the condition {} that are not listed: {}",
            first.code, first.omitted
        ),
        cause: String::new(),
        command: "bulkhead status".to_owned(),
        ..first
    }
}

fn is_same(one: &Alert, other: &Alert) -> bool {
    one.name == other.name && one.code == other.code && (one.omitted == 0) == (other.omitted == 0)
}

/// Adds `new`. An existing alert for its condition is announced again if it had ended or has become worse.
fn raise(alerts: &mut Vec<Alert>, new: Alert) {
    let Some(old) = alerts.iter_mut().find(|old| is_same(old, &new)) else {
        alerts.push(new);
        return;
    };
    let has_returned = old.ended_at != 0;
    if has_returned || (new.is_critical && !old.is_critical) || new.omitted > old.omitted {
        *old = Alert {
            since: old.since,
            is_critical: old.is_critical || new.is_critical,
            occurrences: old.occurrences.saturating_add(has_returned.into()),
            ..new
        };
    }
}

/// Returns the alerts whose events the next request carries.
pub(super) fn next_batch(alerts: &[Alert]) -> Vec<&Alert> {
    let mut due = Vec::from_iter(
        alerts
            .iter()
            .filter(|alert| !alert.is_announced || alert.ended_at != 0),
    );
    due.sort_by_key(|alert| (AlertClass::of(alert), alert.revision));
    due.truncate(MAX_ALERTS_PER_REQUEST);
    due
}

/// Notes that the receiver has accepted the events of `batch`.
pub(super) fn acknowledge(alerts: &mut Vec<Alert>, batch: &[&Alert]) {
    alerts.retain_mut(|alert| {
        let is_delivered = batch.iter().any(|sent| **sent == *alert);
        alert.is_announced |= is_delivered;
        !is_delivered || alert.ended_at == 0
    });
}
