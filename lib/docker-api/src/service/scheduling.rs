//! The fields that name a service, and that say how many tasks run, where, and how they are replaced.

use std::time::Duration;

use bulkhead_proto::constraint::{self, PlacementConstraint};
use bulkhead_proto::restart::change_condition;
use bulkhead_proto::wire::{
    FailureAction, GenericResource, Job, Resources, RestartCondition, RestartPolicy, ServiceSpec,
    UpdatePolicy,
};
use bulkhead_proto::{limits, platform};
use serde_json::{Value, json};

use super::{Field, Written, at, at_mut, millis, nanos, set};
use crate::shape::Shape::{self, Amount, Choice, Count, Limit, List, Object, Pairs, Ratio, Text};
use crate::shape::{amount, count, entries, items, labels, nonzero, sparse, text};
use crate::{STACK_LABEL, view};

const PREFERENCES: &str = "TaskTemplate.Placement.Preferences";

pub(super) const FIELDS: &[Field] = &[
    // Swarm and DNS ignore the case of a name.
    Field::new(
        "Name",
        Text,
        &["name", "stack"],
        |spec| json!(spec.name),
        |value, spec| set(&mut spec.name, text(value).to_ascii_lowercase()),
    ),
    Field::new(
        "Labels",
        Pairs,
        &["labels"],
        |spec| json!(view::labels(&spec.labels, &spec.stack)),
        write_labels,
    )
    .always_reported(),
    Field::new("Mode", MODE, &["replicas"], read_mode, write_mode).always_reported(),
    Field::new(
        "UpdateConfig",
        UPDATE,
        &["update"],
        |spec| spec.update.filter(is_reported).map(read_update).into(),
        write_update,
    ),
    Field::new(
        "RollbackConfig",
        UPDATE,
        &["rollback"],
        |spec| {
            spec.rollback
                .or(spec.update)
                .filter(is_reported)
                .map(read_update)
                .into()
        },
        write_rollback,
    ),
    Field::new(
        "TaskTemplate.ForceUpdate",
        Amount,
        &[],
        |spec| spec.force_update.into(),
        |value, spec| set(&mut spec.force_update, amount(value)),
    )
    .always_reported(),
    Field::new(
        "TaskTemplate.RestartPolicy",
        RESTART,
        &["restart"],
        |spec| spec.restart.map(read_restart).into(),
        write_restart,
    ),
    Field::new(
        "TaskTemplate.Resources.Limits",
        Object(&[("NanoCPUs", Amount), ("MemoryBytes", Amount), ("Pids", Limit)]),
        &["limit"],
        |spec| read_resources(spec.limit, &[]),
        |value, spec| set(&mut spec.limit, resources(value)),
    ),
    Field::new(
        "TaskTemplate.Resources.Reservations",
        Object(&[
            ("NanoCPUs", Amount),
            ("MemoryBytes", Amount),
            ("GenericResources", List(&GENERIC)),
        ]),
        &["reservation", "resources"],
        |spec| read_resources(spec.reservation, &spec.resources),
        write_reservations,
    ),
    Field::new(
        "TaskTemplate.Placement.Constraints",
        List(&Text),
        &["constraints"],
        |spec| nonzero(Value::from_iter(spec.constraints.iter().map(constraint::text))),
        write_constraints,
    ),
    Field::new(
        PREFERENCES,
        List(&Object(&[("Spread", Object(&[("SpreadDescriptor", Text)]))])),
        &["spread"],
        read_preferences,
        write_preferences,
    ),
    Field::new(
        "TaskTemplate.Placement.MaxReplicas",
        Count,
        &[],
        |spec| nonzero(spec.max_replicas_per_node),
        |value, spec| set(&mut spec.max_replicas_per_node, count(value)),
    ),
    Field::new(
        "TaskTemplate.Placement.Platforms",
        List(&Object(&[("Architecture", Text), ("OS", Text)])),
        &["platform"],
        read_platforms,
        write_platforms,
    ),
];

const MODE: Shape = Object(&[
    ("Replicated", Object(&[("Replicas", Count)])),
    ("Global", Object(&[])),
    (
        "ReplicatedJob",
        Object(&[("MaxConcurrent", Count), ("TotalCompletions", Count)]),
    ),
    ("GlobalJob", Object(&[])),
]);

const UPDATE: Shape = Object(&[
    ("Parallelism", Count),
    ("Delay", Amount),
    ("FailureAction", Choice(&["pause", "continue", "rollback"])),
    ("Monitor", Amount),
    ("MaxFailureRatio", Ratio),
    ("Order", Choice(&["stop-first", "start-first"])),
]);

const RESTART: Shape = Object(&[
    ("Condition", Choice(&["any", "on-failure", "none"])),
    ("Delay", Amount),
    ("MaxAttempts", Count),
    ("Window", Amount),
]);

const GENERIC: Shape = Object(&[
    (
        "DiscreteResourceSpec",
        Object(&[("Kind", Text), ("Value", Amount)]),
    ),
    ("NamedResourceSpec", Object(&[("Kind", Text), ("Value", Text)])),
]);

fn write_labels(value: &Value, spec: &mut ServiceSpec) -> Written {
    spec.labels = labels(value);
    spec.labels.retain(|label| label.key != STACK_LABEL);
    set(&mut spec.stack, text(&value[STACK_LABEL]).to_owned())
}

fn read_mode(spec: &ServiceSpec) -> Value {
    match (spec.global, spec.job) {
        (false, None) => json!({ "Replicated": { "Replicas": spec.replicas } }),
        (true, None) => json!({ "Global": {} }),
        (false, Some(job)) => {
            json!({ "ReplicatedJob": { "MaxConcurrent": job.max_concurrent, "TotalCompletions": spec.replicas } })
        }
        (true, Some(_)) => json!({ "GlobalJob": {} }),
    }
}

fn write_mode(value: &Value, spec: &mut ServiceSpec) -> Written {
    if entries(value).count() > 1 {
        return Err("expected only one mode".to_owned());
    }
    let (mode, options) = entries(value)
        .next()
        .map_or(("Replicated", &Value::Null), |(mode, options)| {
            (mode.as_str(), options)
        });
    let option = |key: &str, default: u32| options.get(key).map_or(default, count);
    let iteration = spec.job.map_or(0, |job| job.iteration);
    let job = |max_concurrent| {
        Some(Job {
            max_concurrent,
            iteration,
        })
    };
    (spec.global, spec.replicas, spec.job) = match (mode, option("MaxConcurrent", 1)) {
        ("Global", _) => (true, 0, None),
        ("GlobalJob", _) => (true, 0, job(0)),
        ("ReplicatedJob", 0) if option("TotalCompletions", 0) > 0 => {
            return Err("MaxConcurrent must be at least 1".to_owned());
        }
        ("ReplicatedJob", limit) => (false, option("TotalCompletions", limit), job(limit)),
        _ => (false, option("Replicas", 1), None),
    };
    Ok(())
}

fn in_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Returns whether `policy` sets anything. Docker's defaults are another pace than none, so they cannot stand for an empty one.
fn is_reported(policy: &UpdatePolicy) -> bool {
    *policy != UpdatePolicy::default()
}

/// Gives each reported policy whose batches can grow the parallelism that it is reported with.
///
/// Docker has no notation for growing batches, and takes an omitted parallelism as unlimited. A client that sends the reported
/// number back may mean it as a limit, so it must take effect.
pub(super) fn adopt_reported_parallelism(spec: &mut ServiceSpec) {
    for policy in spec.update.iter_mut().chain(&mut spec.rollback) {
        if is_reported(policy) && (policy.parallelism, policy.monitor_ms, policy.delay_ms) == (0, 0, 0) {
            policy.parallelism = limits::UPDATE_PARALLELISM;
        }
    }
}

fn read_update(policy: UpdatePolicy) -> Value {
    let parallelism = match policy.parallelism {
        0 => limits::UPDATE_PARALLELISM,
        limits::MAX_REPLICAS => 0,
        other => other,
    };
    let failure_action = match policy.failure_action() {
        FailureAction::Unspecified => "pause",
        FailureAction::Continue => "continue",
        FailureAction::Rollback => "rollback",
    };
    json!({
        "Parallelism": parallelism,
        "Delay": nanos(policy.delay_ms),
        "FailureAction": failure_action,
        "Monitor": nanos(policy.monitor_ms),
        "MaxFailureRatio": f64::from(policy.max_failure_permille) / 1_000.0,
        "Order": if policy.start_first { "start-first" } else { "stop-first" },
    })
}

fn update_policy(value: &Value) -> Option<UpdatePolicy> {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the ratio is from 0 to 1"
    )]
    let max_failure_permille =
        (value["MaxFailureRatio"].as_f64().unwrap_or_default() * 1_000.0).round() as u32;
    let failure_action = match text(&value["FailureAction"]) {
        "continue" => FailureAction::Continue,
        "rollback" => FailureAction::Rollback,
        _ => FailureAction::Unspecified,
    };
    value.is_object().then(|| UpdatePolicy {
        parallelism: match count(&value["Parallelism"]) {
            0 => limits::MAX_REPLICAS,
            other => other,
        },
        monitor_ms: millis(&value["Monitor"]),
        delay_ms: millis(&value["Delay"]),
        failure_action: failure_action.into(),
        start_first: value["Order"] == "start-first",
        max_failure_permille,
    })
}

fn write_update(value: &Value, spec: &mut ServiceSpec) -> Written {
    if spec.job.is_some() && value.is_object() {
        return Err("a job cannot have this policy".to_owned());
    }
    // Without a policy of its own, a rollback would change too.
    spec.rollback = Some(spec.rollback.or(spec.update).unwrap_or_default());
    set(&mut spec.update, update_policy(value))
}

fn write_rollback(value: &Value, spec: &mut ServiceSpec) -> Written {
    set(&mut spec.rollback, Some(update_policy(value).unwrap_or_default()))
}

fn default_restart() -> RestartPolicy {
    RestartPolicy {
        delay_ms: in_millis(limits::RESTART_DELAY),
        ..RestartPolicy::default()
    }
}

fn read_restart(policy: RestartPolicy) -> Value {
    let condition = match policy.condition() {
        RestartCondition::None => "none",
        RestartCondition::OnFailure => "on-failure",
        RestartCondition::Any | RestartCondition::Unspecified => "any",
    };
    json!({
        "Condition": condition,
        "Delay": nanos(policy.delay_ms),
        "MaxAttempts": policy.max_attempts,
        "Window": nanos(policy.window_ms),
    })
}

fn write_restart(value: &Value, spec: &mut ServiceSpec) -> Written {
    let policy = spec.restart.get_or_insert_default();
    change_condition(
        policy,
        match text(&value["Condition"]) {
            "none" => RestartCondition::None,
            "on-failure" => RestartCondition::OnFailure,
            // As in Docker, a job never restarts a task that has completed.
            _ if spec.job.is_some() || spec.schedule.is_some() => RestartCondition::OnFailure,
            _ => RestartCondition::Any,
        },
    );
    policy.delay_ms = value.get("Delay").map_or(default_restart().delay_ms, millis);
    policy.max_attempts = count(&value["MaxAttempts"]);
    set(&mut policy.window_ms, millis(&value["Window"]))
}

/// Fills in the policies that a reported spec omits.
pub(crate) fn insert_defaults(document: &mut Value) {
    let is_job = entries(&document["Mode"]).any(|(mode, _)| mode.ends_with("Job"));
    let policy = UpdatePolicy {
        monitor_ms: in_millis(limits::UPDATE_MONITOR),
        ..UpdatePolicy::default()
    };
    let policy = Value::from((!is_job).then(|| read_update(policy)));
    for (path, default) in [
        ("UpdateConfig", policy.clone()),
        ("RollbackConfig", policy),
        ("TaskTemplate.RestartPolicy", read_restart(default_restart())),
        (
            "TaskTemplate.ContainerSpec.StopGracePeriod",
            nanos(in_millis(limits::STOP_GRACE)).into(),
        ),
    ] {
        if at(document, path).is_null() {
            *at_mut(document, path) = default;
        }
    }
}

fn read_resources(amounts: Option<Resources>, generic: &[GenericResource]) -> Value {
    let Resources {
        cpu_millis,
        memory_bytes,
        pids,
    } = amounts.unwrap_or_default();
    sparse(json!({
        "NanoCPUs": nanos(cpu_millis),
        "MemoryBytes": memory_bytes,
        "Pids": pids,
        "GenericResources": view::generic_resources(generic),
    }))
}

fn resources(value: &Value) -> Option<Resources> {
    let amounts = Resources {
        cpu_millis: millis(&value["NanoCPUs"]),
        memory_bytes: amount(&value["MemoryBytes"]),
        pids: count(&value["Pids"]),
    };
    (amounts != Resources::default()).then_some(amounts)
}

fn write_reservations(value: &Value, spec: &mut ServiceSpec) -> Written {
    let generic = items(&value["GenericResources"]).flat_map(entries);
    let generic = generic.map(|(form, resource)| match form.as_str() {
        "NamedResourceSpec" => GenericResource::named(text(&resource["Kind"]), text(&resource["Value"])),
        _ => GenericResource {
            name: text(&resource["Kind"]).to_owned(),
            amount: amount(&resource["Value"]),
        },
    });
    spec.resources = generic.collect();
    set(&mut spec.reservation, resources(value))
}

fn write_constraints(value: &Value, spec: &mut ServiceSpec) -> Written {
    spec.constraints.clear();
    for written in items(value) {
        let parsed = text(written)
            .parse::<PlacementConstraint>()
            .map_err(|error| error.to_string())?;
        spec.constraints.push((&parsed).into());
    }
    Ok(())
}

fn read_preferences(spec: &ServiceSpec) -> Value {
    let preference =
        |label: &String| json!({ "Spread": { "SpreadDescriptor": format!("node.labels.{label}") } });
    nonzero(Value::from_iter(spec.spread.iter().map(preference)))
}

fn descriptors(preferences: &Value) -> impl Iterator<Item = &str> {
    items(preferences).map(|preference| text(&preference["Spread"]["SpreadDescriptor"]))
}

fn label_after<'a>(prefix: &str, descriptor: &'a str) -> Option<&'a str> {
    let (start, label) = descriptor.split_at_checked(prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then_some(label)
}

/// Writes the preferences. Like Swarm's scheduler, it skips a descriptor that names no label.
fn write_preferences(value: &Value, spec: &mut ServiceSpec) -> Written {
    if descriptors(value)
        .any(|descriptor| descriptor.is_empty() || label_after("engine.labels.", descriptor).is_some())
    {
        return Err("expected node.labels.KEY as the SpreadDescriptor".to_owned());
    }
    let keys = descriptors(value).filter_map(|descriptor| label_after("node.labels.", descriptor));
    set(&mut spec.spread, keys.map(str::to_owned).collect())
}

pub(super) fn warnings(document: &Value) -> impl Iterator<Item = String> {
    descriptors(at(document, PREFERENCES))
        .filter(|descriptor| label_after("node.labels.", descriptor).is_none())
        .map(|descriptor| {
            format!("{PREFERENCES}: as in Swarm, {descriptor:?} spreads nothing; write node.labels.KEY")
        })
}

fn read_platforms(spec: &ServiceSpec) -> Value {
    let platform = spec.platform.split_once('/');
    platform
        .map(|(os, architecture)| json!([{ "Architecture": architecture, "OS": os }]))
        .into()
}

fn write_platforms(value: &Value, spec: &mut ServiceSpec) -> Written {
    let is_allowed = |architecture: &&str| {
        let linux = items(value).filter(|entry| ["", platform::OS].contains(&text(&entry["OS"])));
        let mut listed = linux.map(|entry| platform::normalize_architecture(text(&entry["Architecture"])));
        value.is_null() || listed.any(|listed| listed.is_empty() || listed == *architecture)
    };
    match Vec::from_iter(platform::ARCHITECTURES.into_iter().filter(is_allowed))[..] {
        [] => Err("no node can have such a platform; list linux with amd64 or arm64".to_owned()),
        [only] => set(&mut spec.platform, platform::linux(only)),
        _ => set(&mut spec.platform, String::new()),
    }
}
