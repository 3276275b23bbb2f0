//! Generates the trials of a search from a stack's model and a seed, and states what their faults may cause. It does no I/O.

use std::fmt;
use std::time::Duration;

use bulkhead_proto::wire::FaultKind;
use serde_json::Value;

use super::model::StackModel;
use crate::live::fault::{FaultAction, FaultSettings, FaultTarget, LiveFault, ScheduledFault};
use crate::live::scenario::{Percent, ScenarioDuration, ScenarioExpectations};
use crate::rng::SimRng;

/// The time before the first fault of a trial, and after its last one.
const MARGIN: Duration = Duration::from_secs(1);
/// The duration of a fault. One that silences a service lasts longer by the probes' timeout, so that a hang shows.
const FAULT_DURATION: Duration = Duration::from_secs(3);
/// The duration to which a reduction tries to shorten a fault.
const SHORT_DURATION: Duration = Duration::from_secs(1);
const TRAFFIC_DELAY: Duration = Duration::from_millis(500);
const MAX_COMBINED_FAULTS: usize = 3;
/// The faults of a combination start up to this many steps apart, so that some overlap and some meet a recovery.
const MAX_OFFSET_STEPS: usize = 12;
const OFFSET_STEP: Duration = Duration::from_millis(500);

/// The faults of one run of the stack.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Trial {
    /// The faults, sorted by time.
    pub(super) faults: Vec<ScheduledFault>,
    pub(super) length: Duration,
}

impl Trial {
    /// Returns the shortest trial in which the faults have the same distances in time.
    pub(super) fn new(mut faults: Vec<ScheduledFault>) -> Self {
        faults.sort_by_key(|fault| fault.at);
        let first = faults.first().map(|fault| fault.at).unwrap_or_default();
        for fault in &mut faults {
            fault.at = fault.at.saturating_sub(first) + MARGIN;
        }
        let end = faults.iter().map(|fault| fault.at + fault.lasts).max();
        Self {
            faults,
            length: end.unwrap_or(MARGIN) + MARGIN,
        }
    }

    /// Returns the trials that lack one fault, and then those in which one fault is short.
    pub(super) fn simplifications(&self) -> Vec<Self> {
        let (mut fewer, mut shorter) = (Vec::new(), Vec::new());
        for (at, fault) in self.faults.iter().enumerate() {
            if self.faults.len() > 1 {
                let mut faults = self.faults.clone();
                faults.remove(at);
                fewer.push(Self::new(faults));
            }
            if fault.lasts > SHORT_DURATION {
                let mut faults = self.faults.clone();
                faults[at].lasts = SHORT_DURATION;
                shorter.push(Self::new(faults));
            }
        }
        fewer.extend(shorter);
        fewer
    }

    /// Returns the user's thresholds with the rules of the search: any number of requests may fail, but none may hang
    /// unless a fault excuses that. Every scenario also requires the recovery and the check.
    pub(super) fn expectations(
        &self,
        model: &StackModel,
        thresholds: ScenarioExpectations,
    ) -> ScenarioExpectations {
        if !model.has_probes {
            return thresholds;
        }
        let may_hang = self.faults.iter().any(|fault| excuses_hangs(fault, model));
        ScenarioExpectations {
            // Without a success rate, the default limit on downtime would apply.
            success_rate: thresholds.success_rate.or(Some(Percent::ZERO)),
            hangs: (!may_hang).then_some(0),
            ..thresholds
        }
    }

    /// Returns the text of the trial's scenario file. `name` must need no quotes.
    pub(super) fn scenario_file(&self, name: &str, expect: &ScenarioExpectations) -> String {
        let faults = self
            .faults
            .iter()
            .map(|fault| format!("  - {}\n", fault_entry(fault)));
        let expect = serde_json::to_value(expect).expect("thresholds are strings and numbers");
        let thresholds = expect
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(_, value)| !value.is_null());
        let thresholds = thresholds.map(|(key, value)| format!("  {key}: {value}\n"));

        let mut text = format!("name: {name}\nlength: {}\n", ScenarioDuration(self.length));
        for (heading, lines) in [
            ("faults:\n", String::from_iter(faults)),
            ("expect:\n", String::from_iter(thresholds)),
        ] {
            if !lines.is_empty() {
                text.push_str(heading);
                text.push_str(&lines);
            }
        }
        text
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.faults.is_empty() {
            return f.write_str("no faults");
        }
        f.write_str(&Vec::from_iter(self.faults.iter().map(fault_entry)).join(", "))
    }
}

/// Returns every fault that applies to the stack. Those of connections come first, because they find the most and cause no
/// restarts. The seed decides the order within both groups.
pub(super) fn single_faults(model: &StackModel, probe_timeout: Duration, seed: u64) -> Vec<ScheduledFault> {
    let silence = probe_timeout + FAULT_DURATION;
    let (mut of_connections, mut of_services) = (Vec::new(), Vec::new());
    for (client, server) in &model.connections {
        for (name, lasts, delay) in [
            ("cut-traffic", silence, None),
            ("reset-traffic", FAULT_DURATION, None),
            (
                "delay-traffic",
                FAULT_DURATION,
                Some(ScenarioDuration(TRAFFIC_DELAY)),
            ),
        ] {
            let mut fault = service_fault(name, client, lasts);
            (fault.settings.destination, fault.settings.delay) = (Some(server.clone()), delay);
            of_connections.push(fault);
        }
    }
    for (service, model) in &model.services {
        for (name, lasts, replicas, applies) in [
            ("kill-tasks", Duration::ZERO, None, model.is_restarted),
            (
                "kill-tasks",
                Duration::ZERO,
                Some(1),
                model.is_restarted && model.is_replicated,
            ),
            ("pause-tasks", silence, None, true),
            ("pause-tasks", silence, Some(1), model.is_replicated),
            ("fill-volumes", FAULT_DURATION, None, model.has_limited_volume),
            ("redeploy", Duration::ZERO, None, true),
        ] {
            let mut fault = service_fault(name, service, lasts);
            fault.settings.replicas = replicas;
            of_services.extend(applies.then_some(fault));
        }
    }
    let rng = SimRng::new(seed, 0);
    rng.shuffle(&mut of_connections);
    rng.shuffle(&mut of_services);
    of_connections.extend(of_services);
    of_connections
}

/// Returns an endless sequence of trials that combine some of `singles`. A trial has at most one fault in the tasks of each
/// service, because a second one might find no running task.
pub(super) fn combinations(singles: &[ScheduledFault], seed: u64) -> impl Iterator<Item = Trial> {
    let rng = SimRng::new(seed, 1);
    let mut candidates = singles.to_vec();
    std::iter::repeat_with(move || {
        rng.shuffle(&mut candidates);
        let count = 2 + rng.below(MAX_COMBINED_FAULTS - 1);
        let mut faults: Vec<ScheduledFault> = Vec::new();
        for candidate in &candidates {
            if faults.len() < count && !faults.iter().any(|other| share_tasks(candidate, other)) {
                let steps = u32::try_from(rng.below(MAX_OFFSET_STEPS + 1)).expect("the limit is small");
                faults.push(ScheduledFault {
                    at: OFFSET_STEP * steps,
                    ..candidate.clone()
                });
            }
        }
        Trial::new(faults)
    })
}

fn service_fault(name: &str, service: &str, lasts: Duration) -> ScheduledFault {
    ScheduledFault {
        at: Duration::ZERO,
        fault: LiveFault::named(name).expect("the fault is in the table"),
        target: FaultTarget::default(),
        lasts,
        settings: FaultSettings {
            service: Some(service.to_owned()),
            ..FaultSettings::default()
        },
    }
}

/// Returns the service in whose tasks a fault is injected, or `None` for a fault of a connection.
fn affected_tasks(fault: &ScheduledFault) -> Option<&str> {
    let settings = &fault.settings;
    settings
        .service
        .as_deref()
        .filter(|_| settings.destination.is_none())
}

fn share_tasks(one: &ScheduledFault, other: &ScheduledFault) -> bool {
    affected_tasks(one).is_some_and(|service| affected_tasks(other) == Some(service))
}

/// Returns whether a correct application may leave a request unanswered during a fault. Delays add up over the round trips
/// of a request, and nothing answers for an entry point that is frozen or starting.
fn excuses_hangs(fault: &ScheduledFault, model: &StackModel) -> bool {
    let service = affected_tasks(fault).and_then(|name| model.services.get(name));
    matches!(fault.fault.action, FaultAction::Service(FaultKind::Delay))
        || service.is_some_and(|service| service.is_entry_point)
}

/// Formats a fault as an entry of a scenario file.
fn fault_entry(fault: &ScheduledFault) -> String {
    let settings = &fault.settings;
    // YAML would not read a name such as `no` or `1` as a string.
    let quoted = |name: &str| Value::from(name).to_string();
    let keys = [
        ("at", Some(ScenarioDuration(fault.at).to_string())),
        ("fault", Some(fault.fault.to_string())),
        ("service", settings.service.as_deref().map(quoted)),
        ("destination", settings.destination.as_deref().map(quoted)),
        ("replicas", settings.replicas.map(|count| count.to_string())),
        ("delay", settings.delay.map(|delay| delay.to_string())),
        (
            "for",
            (!fault.fault.is_instantaneous()).then(|| ScenarioDuration(fault.lasts).to_string()),
        ),
    ];
    let present = keys
        .into_iter()
        .filter_map(|(key, value)| Some(format!("{key}: {}", value?)));
    format!("{{{}}}", Vec::from_iter(present).join(", "))
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use proptest::prelude::*;

    use super::*;
    use crate::live::scenario::{ChaosScenario, Workload};
    use crate::live::stack::explore::model::ServiceModel;

    const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

    /// Returns a stack in which the entry point `web` connects to `db`, which is not restarted.
    fn shop() -> StackModel {
        let web = ServiceModel {
            is_restarted: true,
            is_entry_point: true,
            ..ServiceModel::default()
        };
        StackModel {
            services: [
                ("web".to_owned(), web),
                ("db".to_owned(), ServiceModel::default()),
            ]
            .into(),
            connections: [("web".to_owned(), "db".to_owned())].into(),
            has_probes: true,
        }
    }

    /// Returns the first combination of a seed.
    pub(in crate::live::stack::explore) fn combination(seed: u64) -> Trial {
        let singles = single_faults(&shop(), PROBE_TIMEOUT, seed);
        let mut trials = combinations(&singles, seed);
        trials.next().expect("the sequence is endless")
    }

    #[test]
    fn connections_are_tried_first_and_only_delays_and_entry_points_excuse_a_hang() {
        let describe = |fault: ScheduledFault| {
            let services = fault.settings.describe_services().expect("a service");
            let text = format!("{} {services}", fault.fault);
            (
                text,
                Trial::new(vec![fault])
                    .expectations(&shop(), ScenarioExpectations::default())
                    .hangs,
            )
        };
        let mut faults = Vec::from_iter(single_faults(&shop(), PROBE_TIMEOUT, 1).into_iter().map(describe));
        faults[..3].sort();
        faults[3..].sort();
        let expected = [
            ("cut-traffic web to db", Some(0)),
            ("delay-traffic web to db", None),
            ("reset-traffic web to db", Some(0)),
            ("kill-tasks web", None),
            ("pause-tasks db", Some(0)),
            ("pause-tasks web", None),
            ("redeploy db", Some(0)),
            ("redeploy web", None),
        ];
        assert_eq!(faults, expected.map(|(text, hangs)| (text.to_owned(), hangs)));
    }

    #[test]
    fn seed_decides_the_trials() {
        assert_eq!(combination(1), combination(1));
        assert!((2..10).any(|seed| combination(seed) != combination(1)));
    }

    fn models() -> impl Strategy<Value = StackModel> {
        let names = prop::sample::select(vec!["web", "db", "no", "1", "null"]).prop_map(str::to_owned);
        let services = any::<[bool; 4]>().prop_map(|flags| ServiceModel {
            is_replicated: flags[0],
            is_restarted: flags[1],
            has_limited_volume: flags[2],
            is_entry_point: flags[3],
        });
        let services = prop::collection::btree_map(names, services, 1..4);
        (services, any::<bool>()).prop_map(|(services, has_probes)| {
            let connections = services
                .keys()
                .cloned()
                .zip(services.keys().skip(1).cloned())
                .collect();
            StackModel {
                services,
                connections,
                has_probes,
            }
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn every_trial_is_a_valid_scenario_file_with_the_same_faults(
            model in models(),
            timeout_ms in 1..=60_000_u64,
            seed in any::<u64>(),
        ) {
            let singles = single_faults(&model, Duration::from_millis(timeout_ms), seed);
            let mut trials = Vec::from_iter(combinations(&singles, seed).take(3));
            trials.extend(trials[0].simplifications());
            trials.extend(singles.iter().map(|fault| Trial::new(vec![fault.clone()])));
            trials.push(Trial::new(Vec::new()));
            for trial in trials {
                let expect = trial.expectations(&model, ScenarioExpectations::default());
                let text = trial.scenario_file("a trial", &expect);
                let scenario = ChaosScenario::parse_for(Workload::Stack, &text, Path::new("x.yml")).expect(&text);
                prop_assert_eq!(scenario.schedule, trial.faults);
                prop_assert_eq!(scenario.expect, expect);
                prop_assert_eq!(expect.limits_requests(), model.has_probes);
            }
        }

        #[test]
        fn combination_has_at_most_one_fault_in_the_tasks_of_a_service(seed in any::<u64>()) {
            let faults = combination(seed).faults;
            prop_assert!((2..=MAX_COMBINED_FAULTS).contains(&faults.len()));
            for service in ["web", "db"] {
                let count = faults.iter().filter(|fault| affected_tasks(fault) == Some(service)).count();
                prop_assert!(count <= 1);
            }
        }
    }
}
