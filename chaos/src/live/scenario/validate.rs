//! Validation of scenario files. Each function returns all the errors that it finds.

use std::collections::BTreeSet;
use std::time::Duration;

use bulkhead_proto::wire::FaultKind;

use super::{ChaosScenario, ScenarioFaultEntry, ScenarioService, Workload};
use crate::live::fault::{FaultAction, FaultScope, FaultTarget, TARGETS};

const MAX_LENGTH: Duration = Duration::from_secs(24 * 60 * 60);
/// The longest round trip between nodes.
const MAX_LATENCY: Duration = Duration::from_secs(10);
const MAX_FAULT_ENTRIES: usize = 1_000;
const MAX_OCCURRENCES: u128 = 100_000;
const MAX_SERVICES: usize = 32;
const MAX_REPLICAS: u32 = 1_000;
const MANAGER_RANGE: std::ops::RangeInclusive<u8> = 1..=9;
const WORKER_RANGE: std::ops::RangeInclusive<u8> = 0..=32;

pub(super) fn validate(file: &ChaosScenario) -> Vec<String> {
    let mut all = Vec::new();
    let length = file.length.0;
    if length < Duration::from_secs(1) || length > MAX_LENGTH {
        all.push("length: must be between 1s and 24h".to_owned());
    }
    if !MANAGER_RANGE.contains(&file.cluster.managers) {
        all.push(format!(
            "cluster: must have {} to {} managers",
            MANAGER_RANGE.start(),
            MANAGER_RANGE.end()
        ));
    }
    if !WORKER_RANGE.contains(&file.cluster.workers) {
        all.push(format!("cluster: at most {} workers", WORKER_RANGE.end()));
    }
    if file.services.len() > MAX_SERVICES {
        all.push(format!("services: at most {}", MAX_SERVICES));
    }
    if file.faults.len() > MAX_FAULT_ENTRIES {
        all.push(format!("faults: at most {}", MAX_FAULT_ENTRIES));
    }
    let occurrences = |entry: &ScenarioFaultEntry| {
        entry
            .every
            .map_or(1, |every| length.as_nanos() / every.0.as_nanos().max(1))
    };
    if file.faults.iter().map(occurrences).sum::<u128>() > MAX_OCCURRENCES {
        all.push(format!("faults: at most {MAX_OCCURRENCES} occurrences in total"));
    }
    all.extend(validate_services(&file.services));
    for (number, entry) in (1..).zip(&file.faults) {
        let wrong = |what: String| format!("faults: number {number}, {}: {what}", entry.fault);
        all.extend(validate_fault(entry, length).into_iter().map(wrong));
    }
    all
}

pub(super) fn validate_workload(file: &ChaosScenario, workload: Workload) -> Vec<String> {
    let has_target = |target: FaultTarget| {
        file.faults
            .iter()
            .any(|entry| entry.target.as_ref() == Some(&target))
    };
    let (each_worker, each_node) = (
        has_target(FaultTarget::EachWorker),
        has_target(FaultTarget::EachNode),
    );
    let expect = &file.expect;
    let rules = match workload {
        Workload::Services => vec![
            (
                file.faults
                    .iter()
                    .any(|entry| entry.fault.scope == FaultScope::Service),
                "faults: the faults of services apply only to a stack; name its file with -c",
            ),
            (
                expect.success_rate.is_some()
                    && file.services.iter().all(|service| service.publish.is_none()),
                "expect: success_rate counts requests to published ports, and no service publishes one",
            ),
            (
                expect.downtime.is_some() || expect.latency.is_some() || expect.hangs.is_some(),
                "expect: downtime, latency and hangs apply only to a stack; name its file with -c",
            ),
            (
                each_worker || each_node,
                "faults: the targets each-worker and each-node apply only to a stack; name its file with -c",
            ),
        ],
        Workload::Stack => vec![
            (
                !file.services.is_empty(),
                "services: remove this key, because the services come from the stack file",
            ),
            (
                each_worker && each_node,
                "faults: use either each-worker or each-node, but not both",
            ),
        ],
    };
    let broken = rules.into_iter().filter(|(is_broken, _)| *is_broken);
    broken.map(|(_, error)| error.to_owned()).collect()
}

fn validate_services(services: &[ScenarioService]) -> Vec<String> {
    let mut all = Vec::new();
    let (mut names, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for service in services {
        let name = &service.name;
        let mut wrong = |what: String| all.push(format!("services: {what}"));
        if !names.insert(name) {
            wrong(format!("duplicate name {name}"));
        }
        if name.starts_with("chaos-") {
            wrong(format!("{name} begins with chaos-, which is reserved"));
        }
        if service.publish.is_some_and(|port| !ports.insert(port)) {
            wrong(format!("{name} publishes a port that another service uses"));
        }
        if service.replicas == 0 || service.replicas > MAX_REPLICAS {
            wrong(format!("{name} must have 1 to {} replicas", MAX_REPLICAS));
        }
        if !service.path.starts_with('/') || service.path.contains(char::is_whitespace) {
            wrong(format!(
                "the path of {name} must begin with / and contain no spaces, like /health"
            ));
        }
        if service.environment.iter().any(|variable| !variable.contains('=')) {
            wrong(format!("the environment of {name} must be a list of NAME=value"));
        }
    }
    all
}

fn validate_fault(entry: &ScenarioFaultEntry, length: Duration) -> Vec<String> {
    let mut all = Vec::new();
    let mut wrong = |what: &str| all.push(what.to_owned());
    match (entry.at, entry.every) {
        (None, None) | (Some(_), Some(_)) => wrong("requires exactly one of `at` and `every`"),
        (Some(at), None) if at.0 >= length => wrong("`at` is after the end of the scenario"),
        (None, Some(every)) if every.0 < Duration::from_millis(100) => {
            wrong("`every` must be at least 100ms")
        }
        _ => {}
    }
    match (entry.from, entry.every) {
        (Some(_), None) => wrong("`from` requires `every`"),
        (from, Some(every)) if from.unwrap_or(every).0 >= length => {
            wrong("the first occurrence is after the end of the scenario")
        }
        _ => {}
    }
    match (entry.lasts, entry.fault.is_instantaneous()) {
        (Some(_), true) => wrong("is instantaneous and takes no `for`"),
        (None, false) => wrong("requires `for`"),
        (Some(lasts), false) if lasts.0 > length => wrong("`for` is longer than the scenario"),
        _ => {}
    }
    match (&entry.target, entry.fault.scope) {
        (Some(_), FaultScope::All) => wrong("affects the whole cluster and takes no target"),
        (Some(_), FaultScope::Service) => wrong("affects a service and takes no target"),
        (None, FaultScope::All | FaultScope::Service) => {}
        (None, _) => wrong(&format!("requires a target: {TARGETS}")),
        (
            Some(FaultTarget::Worker | FaultTarget::EachWorker | FaultTarget::EachNode),
            FaultScope::Manager,
        ) => {
            wrong("applies only to managers");
        }
        (Some(FaultTarget::Node(_) | FaultTarget::Worker | FaultTarget::EachWorker), _) => {}
        (Some(_), FaultScope::Worker) => wrong("applies only to workers"),
        (Some(FaultTarget::AllManagers), _) if entry.fault.is_network_fault() => {
            wrong("a network fault must target a single node");
        }
        (Some(FaultTarget::AllManagers), _) if matches!(entry.fault.action, FaultAction::LoseStore) => {
            wrong("must target a single manager: no cluster recovers from the loss of every store");
        }
        (Some(_), _) => {}
    }
    all.extend(validate_settings(entry));
    all
}

/// Checks the keys that only some faults take.
fn validate_settings(entry: &ScenarioFaultEntry) -> Vec<String> {
    let fault = entry.fault;
    let kind = match fault.action {
        FaultAction::Service(kind) => Some(kind),
        _ => None,
    };
    let is_of_service = fault.scope == FaultScope::Service;
    let keys = [
        ("service", entry.service.is_some(), is_of_service),
        (
            "destination",
            entry.destination.is_some(),
            kind.is_some_and(FaultKind::affects_traffic),
        ),
        (
            "replicas",
            entry.replicas.is_some(),
            kind.is_some_and(FaultKind::affects_tasks),
        ),
        (
            "delay",
            entry.delay.is_some(),
            fault.adds_latency() || kind == Some(FaultKind::Delay),
        ),
        ("loss", entry.loss.is_some(), fault.loses_packets()),
    ];
    let unexpected = keys
        .into_iter()
        .filter(|(_, is_set, applies)| *is_set && !applies);
    let mut all = Vec::from_iter(unexpected.map(|(key, ..)| format!("takes no `{key}`")));
    if entry.replicas == Some(0) {
        all.push("`replicas` must be at least 1".to_owned());
    }
    if fault.adds_latency() && entry.delay.is_some_and(|delay| delay.0 > MAX_LATENCY) {
        all.push("`delay` must be at most 10s".to_owned());
    }
    if is_of_service && entry.service.is_none() {
        all.push("requires a service".to_owned());
    }
    if let Some(kind) = kind.filter(|_| all.is_empty()) {
        let lasts = entry.lasts.unwrap_or_default().0;
        let problem = entry
            .settings()
            .to_service_fault(kind, lasts, "")
            .validate()
            .err();
        all.extend(problem.map(str::to_owned));
    }
    all
}
