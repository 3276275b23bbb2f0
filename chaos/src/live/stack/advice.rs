//! Derives advice from a run: the weaknesses of the stack that the faults exposed, and how to fix each. The advice
//! uses the nodes on which the tasks actually ran, and does not affect the exit code.

use std::collections::BTreeSet;

use bulkhead_proto::wire::{FaultKind, RestartCondition, ServiceSpec};
use serde::Serialize;

use super::result::{RequestStats, StackRunResult, duration_text};
use crate::live::fault::{FaultAction, FaultScope};
use crate::live::judge::FaultRecord;
use crate::live::{latency, micros};

/// The increase in request latency above which the report gives advice about a slow network.
const NOTABLE_SLOWDOWN_US: u64 = 500_000;

/// A weakness of the user's stack that a fault injection run has revealed.
#[derive(Debug, Serialize)]
pub(super) struct StackResilienceAdvice {
    pub(super) finding: String,
    /// The effect of the weakness in this run.
    pub(super) effect: String,
    pub(super) fix: &'static str,
}

/// Returns the advice for a run. Services that stayed down come first, and then those with the longest downtime.
pub(super) fn advise(result: &StackRunResult) -> Vec<StackResilienceAdvice> {
    let downtime_us = |fault: &FaultRecord| result.stats_during(fault).downtime_us;
    let mut outages = Vec::new();
    let mut explained = BTreeSet::new();
    for service in &result.services {
        let faults = result.live.faults.iter();
        let fatal: Vec<&FaultRecord> = faults
            .filter(|fault| hit_all_replicas(result, service, fault))
            .collect();
        explained.extend(fatal.iter().map(|fault| fault.number));
        // `max_by_key` returns the last of equal elements, and the first fault is the more useful one.
        if let Some(worst) = fatal.into_iter().rev().max_by_key(|fault| downtime_us(fault)) {
            outages.push((
                downtime_us(worst),
                single_point_of_failure(result, service, worst),
            ));
        }
    }
    outages.sort_by_key(|(downtime_us, _)| std::cmp::Reverse(*downtime_us));
    let mut all = Vec::from_iter(
        result
            .services
            .iter()
            .filter_map(|service| not_restarted(result, service)),
    );
    all.extend(outages.into_iter().map(|(_, advice)| advice));

    let unexplained = result
        .live
        .faults
        .iter()
        .filter(|fault| !explained.contains(&fault.number) && fault.fault.scope != FaultScope::Service);
    let worst = unexplained.max_by_key(|fault| downtime_us(fault));
    all.extend(worst.filter(|fault| downtime_us(fault) > 0).map(|fault| StackResilienceAdvice {
        finding: "Requests failed although every service kept a replica".to_owned(),
        effect: effect(result, fault),
        fix: "Requests in progress on a failed node are lost, and a silent node receives connections for about 3 s. \
              Give the connections between services a timeout, and retry requests that are safe to repeat. Add a \
              `healthcheck`, so that a new task receives requests only when it is ready.",
    }));
    let mut findings = BTreeSet::new();
    let harmful = result.live.faults.iter().filter(|fault| downtime_us(fault) > 0);
    let of_services = harmful.filter_map(|fault| service_failure(result, fault));
    all.extend(of_services.filter(|advice| findings.insert(advice.finding.clone())));
    all.extend(slowdown(result));
    all.extend(lost_state(result));
    all
}

/// Returns the word with which the report describes a node whose tasks this fault makes unavailable, or
/// `None` if the tasks stay available.
fn unavailable_as(fault: &FaultRecord) -> Option<&'static str> {
    match fault.fault.action {
        FaultAction::Kill => Some("killed"),
        FaultAction::Stop => Some("stopped"),
        FaultAction::Pause => Some("paused"),
        FaultAction::Drain => Some("drained"),
        // A partition without a target degrades the whole network.
        FaultAction::Disconnect | FaultAction::Partition(_) => {
            (!fault.nodes.is_empty()).then_some("unreachable")
        }
        FaultAction::LoseStore
        | FaultAction::KillAgent
        | FaultAction::Impair(_)
        | FaultAction::AddLatency
        | FaultAction::SaturateCpus
        | FaultAction::FillDisk
        | FaultAction::SkewClock(_)
        | FaultAction::ExhaustDescriptors
        | FaultAction::Starve
        | FaultAction::Service(_)
        | FaultAction::Redeploy
        | FaultAction::RotateRoot => None,
    }
}

/// Returns the advice for a fault of a service during which requests failed, or `None` for any other fault.
fn service_failure(result: &StackRunResult, fault: &FaultRecord) -> Option<StackResilienceAdvice> {
    let services = fault.settings.describe_services()?;
    let fix = match fault.fault.action {
        FaultAction::Service(FaultKind::Kill | FaultKind::Reset) => {
            "Make the clients reconnect, and retry the requests that are safe to repeat."
        }
        FaultAction::Service(FaultKind::Pause | FaultKind::Delay | FaultKind::Cut) => {
            "Give the clients a timeout for connecting and for each request, and a response for when it expires."
        }
        FaultAction::Service(FaultKind::FillVolumes) => {
            "Check that the service rejects the writes that it cannot store, and recovers without a restart."
        }
        FaultAction::Redeploy => {
            "Add a `healthcheck`, finish open requests on SIGTERM, and run two replicas or set \
             `deploy.update_config.order: start-first`."
        }
        _ => return None,
    };
    Some(StackResilienceAdvice {
        finding: format!("Requests failed after {} of {services}", fault.fault),
        effect: effect(result, fault),
        fix,
    })
}

/// Returns the nodes on which a service had tasks when a fault started.
fn nodes_of<'a>(result: &'a StackRunResult, service: &ServiceSpec, fault: &FaultRecord) -> BTreeSet<&'a str> {
    let runs = result
        .live
        .observed
        .runs
        .values()
        .filter(|run| run.service == service.name);
    let at_us = fault.start_us;
    let running = runs.filter(|run| run.absent_us < at_us && run.gone_us.is_none_or(|gone| gone > at_us));
    running.map(|run| run.node.as_str()).collect()
}

fn hit_all_replicas(result: &StackRunResult, service: &ServiceSpec, fault: &FaultRecord) -> bool {
    let nodes = nodes_of(result, service, fault);
    unavailable_as(fault).is_some()
        && !nodes.is_empty()
        && nodes.iter().all(|node| fault.affected.contains(*node))
}

fn single_point_of_failure(
    result: &StackRunResult,
    service: &ServiceSpec,
    fault: &FaultRecord,
) -> StackResilienceAdvice {
    let (name, replicas) = (result.short_name(&service.name), service.replicas);
    let nodes = Vec::from_iter(nodes_of(result, service, fault)).join(", ");
    let place = format!("the {} node {nodes}", unavailable_as(fault).unwrap_or("failed"));
    let (finding, fix) = match (replicas > 1, service.volumes.is_empty()) {
        (false, false) => (
            format!("{name} has one replica and its volume is on {place}"),
            "A volume stays on its node, so the service cannot restart elsewhere, unless the volume has `x-replicas: 2`. \
             If the software replicates its data, \
             run several replicas with a volume each (`name: \"data-{{.Task.Slot}}\"`) and set \
             `deploy.placement.max_replicas_per_node: 1`. Otherwise, make its clients tolerate the outage.",
        ),
        (true, false) => (
            format!("All {replicas} replicas of {name} and their volumes are on {place}"),
            "Replicas run on the node that has their volume. Give each replica its own volume \
             (`name: \"data-{{.Task.Slot}}\"`), and set `deploy.placement.max_replicas_per_node: 1`.",
        ),
        (false, true) => (
            format!("{name} has one replica, which ran on {place}"),
            "A task is replaced only after its node has been silent for the node timeout. If the service keeps no \
             state, set `deploy.replicas: 2` and `deploy.placement.max_replicas_per_node: 1`.",
        ),
        (true, true) if !service.constraints.is_empty() => (
            format!("All {replicas} replicas of {name} ran on {place}"),
            "Check that more than one node satisfies `deploy.placement.constraints`, and set \
             `deploy.placement.max_replicas_per_node`.",
        ),
        (true, true) => (
            format!("All {replicas} replicas of {name} ran on {place}"),
            "Replicas that leave a failed node spread out only a minute after it returns. Set \
             `deploy.placement.max_replicas_per_node`, or run `bulkhead service rebalance` after an outage.",
        ),
    };
    StackResilienceAdvice {
        finding,
        effect: effect(result, fault),
        fix,
    }
}

fn effect(result: &StackRunResult, fault: &FaultRecord) -> String {
    let which = format!("fault {} ({})", fault.number, fault.fault);
    match result.stats_during(fault).downtime_us {
        0 => format!("No probe failed during {which}, but other clients may depend on this service."),
        downtime_us => format!(
            "Requests failed for {} after {which}.",
            duration_text(downtime_us)
        ),
    }
}

/// Returns advice for the user if a service ran during the test, but its restart policy then left it without
/// a task.
fn not_restarted(result: &StackRunResult, service: &ServiceSpec) -> Option<StackResilienceAdvice> {
    let policy = service.restart.as_ref()?;
    let gives_up = policy.condition() == RestartCondition::None || policy.max_attempts > 0;
    let runs = result.live.observed.runs.values();
    let mut runs = runs.filter(|run| run.service == service.name).peekable();
    let has_stopped = runs.peek().is_some() && runs.all(|run| run.gone_us.is_some());
    (gives_up && has_stopped).then(|| StackResilienceAdvice {
        finding: format!("{} stopped and was not restarted", result.short_name(&service.name)),
        effect: "Many applications exit when they lose the connection to another service.".to_owned(),
        fix: "Unless the service is a job, set `restart: always`, and do not limit `deploy.restart_policy.max_attempts`.",
    })
}

/// Returns advice for the user if added latency between the nodes slowed requests by several round trips.
fn slowdown(result: &StackRunResult) -> Option<StackResilienceAdvice> {
    let fault = result
        .live
        .faults
        .iter()
        .find(|fault| fault.fault.adds_latency())?;
    let until = |at_us: u64| result.requests.partition_point(|request| request.sent_us < at_us);
    let (start, end) = (until(fault.start_us), until(fault.end_us));
    let before_us = RequestStats::of(&result.requests[..start]).median_us?;
    let during_us = RequestStats::of(&result.requests[start..end]).p99_us?;
    (during_us > before_us + NOTABLE_SLOWDOWN_US).then(|| StackResilienceAdvice {
        finding: "Requests need several round trips between nodes".to_owned(),
        effect: format!(
            "With a round-trip time of {}, the latency rose from a median of {} to a p99 of {}.",
            duration_text(micros(latency::round_trip_delay(&fault.settings))),
            duration_text(before_us),
            duration_text(during_us)
        ),
        fix: "Reuse the connections between services, and combine consecutive queries.",
    })
}

/// Returns advice for the user if their check command failed and services without a volume were restarted,
/// and so may have lost state.
fn lost_state(result: &StackRunResult) -> Option<StackResilienceAdvice> {
    result.check.as_ref().filter(|check| !check.has_passed)?;
    let was_restarted = |service: &&ServiceSpec| {
        let mut runs = result.live.observed.runs.values();
        runs.any(|run| run.service == service.name && run.gone_us.is_some())
    };
    let stateless = result
        .services
        .iter()
        .filter(|service| service.volumes.is_empty());
    let names = Vec::from_iter(
        stateless
            .filter(was_restarted)
            .map(|service| result.short_name(&service.name)),
    );
    (!names.is_empty()).then(|| StackResilienceAdvice {
        finding: format!("The check failed, and services without a volume restarted: {}", names.join(", ")),
        effect: "A new task does not have the memory or the files of the task that it replaces.".to_owned(),
        fix: "If one of these services stores data, add a volume, and make the service write to it before it responds.",
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::wire::{RestartPolicy, VolumeMount};

    use super::*;
    use crate::live::record::ObservedTask;
    use crate::live::stack::check::CheckCommandResult;
    use crate::live::stack::result::tests::{SECOND, run};

    /// Adds a service named `db` to a test result. Each of its tasks is given as a node name, a start time
    /// and a stop time in seconds.
    fn add_db(
        result: &mut StackRunResult,
        replicas: u32,
        volumes: usize,
        tasks: &[(&str, u64, Option<u64>)],
    ) {
        result.services.push(ServiceSpec {
            name: "shop_db".to_owned(),
            replicas,
            volumes: vec![VolumeMount::default(); volumes],
            ..ServiceSpec::default()
        });
        for (id, (node, start, stop)) in (0..).zip(tasks) {
            let run = ObservedTask {
                service: "shop_db".to_owned(),
                node: (*node).to_owned(),
                absent_us: start * SECOND,
                seen_us: start * SECOND,
                gone_us: stop.map(|stop| stop * SECOND),
            };
            result.live.observed.runs.insert(vec![id], run);
        }
    }

    fn findings(result: &StackRunResult) -> Vec<String> {
        advise(result).into_iter().map(|advice| advice.finding).collect()
    }

    #[test]
    fn chaos_report_warns_if_all_replicas_of_a_service_ran_on_the_killed_node() {
        let (first, second) = (("worker-1", 0, None), ("worker-2", 0, None));
        for (replicas, volumes, tasks, expected) in [
            (
                1,
                1,
                vec![first],
                "db has one replica and its volume is on the killed node worker-1",
            ),
            (
                1,
                0,
                vec![first],
                "db has one replica, which ran on the killed node worker-1",
            ),
            (
                2,
                0,
                vec![first, first],
                "All 2 replicas of db ran on the killed node worker-1",
            ),
            (
                2,
                1,
                vec![first, first],
                "All 2 replicas of db and their volumes are on the killed node worker-1",
            ),
            (2, 1, vec![first, second], ""),
            (1, 1, vec![second], ""),
            (1, 0, vec![("worker-1", 0, Some(5)), ("worker-2", 5, None)], ""),
        ] {
            let mut result = run(&[("kill", "worker-1", 10..20)], 0..0);
            add_db(&mut result, replicas, volumes, &tasks);
            assert_eq!(findings(&result).join("\n"), expected);
        }
    }

    #[test]
    fn chaos_report_gives_general_advice_if_it_finds_no_cause_for_the_downtime() {
        let mut result = run(&[("kill-agent", "worker-1", 10..10)], 10..12);
        add_db(&mut result, 1, 1, &[("worker-1", 0, None)]);
        assert_eq!(
            findings(&result),
            ["Requests failed although every service kept a replica"]
        );
    }

    #[test]
    fn chaos_report_warns_about_a_stopped_service_only_if_its_restart_policy_will_not_restart_it() {
        for (condition, expected) in [
            (RestartCondition::None, "db stopped and was not restarted"),
            (RestartCondition::Any, ""),
        ] {
            let mut result = run(&[("kill", "worker-1", 10..20)], 0..0);
            add_db(&mut result, 1, 0, &[("worker-2", 0, Some(12))]);
            result.services[0].restart = Some(RestartPolicy {
                condition: condition.into(),
                ..RestartPolicy::default()
            });
            assert_eq!(findings(&result).join("\n"), expected);
        }
    }

    #[test]
    fn chaos_report_lists_restarted_services_without_volumes_if_the_users_check_command_fails() {
        let mut result = run(&[("kill", "worker-1", 10..20)], 0..0);
        add_db(
            &mut result,
            2,
            0,
            &[("worker-1", 0, Some(20)), ("worker-2", 0, None)],
        );
        assert_eq!(findings(&result), [""; 0]);
        result.check = Some(CheckCommandResult {
            command: "false".to_owned(),
            has_passed: false,
            status: String::new(),
            output: String::new(),
        });
        assert_eq!(
            findings(&result),
            ["The check failed, and services without a volume restarted: db"]
        );
    }
}
