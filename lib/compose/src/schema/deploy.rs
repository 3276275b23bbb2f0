//! The keys under a service's `deploy`: replicas, placement, resources, and how tasks are replaced.

use bulkhead_proto::constraint::{self, PlacementConstraint};
use bulkhead_proto::wire::{
    GenericResource, Resources, RestartCondition, RestartPolicy, ServiceSpec, UpdatePolicy,
};
use serde_json::{Value, json};

use crate::finding::StackFileFindingKind;
use crate::schema::builder::ServiceBuilder;
use crate::schema::field::ComposeSchemaField::{
    Bool, Cpus, DefaultedTime, Limit, Number, Order, Pairs, Parallelism, Ratio, Size, Text, Time, Word,
};
use crate::schema::host_access::{DEVICE_NOTE, GPU_HINT};
use crate::schema::key::{SchemaKey, exported};
use crate::schema::reader::StackFileReader;
use crate::syntax::yaml::YamlNode;
use crate::value::keyword::{FAILURE_ACTION, RESTART_CONDITION};
use crate::value::quantity::{millis_or_never, millis_or_never_text};
use crate::value::service::{self as value, defaults};

pub(crate) const DEPLOY: &[SchemaKey<ServiceBuilder>] = &[
    SchemaKey::<ServiceBuilder>::custom("mode", |reader, node, to| {
        let mode = reader.word(node, &["replicated", "global", "replicated-job", "global-job"]);
        to.spec.global = mode.is_some_and(|mode| mode.starts_with("global"));
        reader.show("mode", mode);
    })
    .note("replicated, global, replicated-job or global-job")
    .export(|object| {
        match (
            object.spec.global,
            bulkhead_proto::restart::has_job_mode(&object.spec),
        ) {
            (false, false) => Value::Null,
            (true, false) => "global".into(),
            (false, true) => "replicated-job".into(),
            (true, true) => "global-job".into(),
        }
    }),
    SchemaKey::custom("replicas", replicas)
        .export(|object| (!object.spec.global).then_some(object.spec.replicas).into()),
    SchemaKey::<ServiceBuilder>::field("labels", Pairs(|object| &mut object.labels))
        .note("merged with the service's own labels")
        .export(|_| Value::Null),
    SchemaKey::<ServiceBuilder>::custom("endpoint_mode", |reader, node, to| {
        let mode = reader.word(node, &["vip", "dnsrr"]);
        to.spec.dns_round_robin = mode == Some("dnsrr");
        reader.show("endpoint_mode", mode);
    })
    .note("vip, or dnsrr for a name with the address of each replica")
    .export(|object| object.spec.dns_round_robin.then_some("dnsrr").into()),
    SchemaKey::<ServiceBuilder>::custom("placement", |reader, node, to| {
        reader.fields(node, PLACEMENT, &mut to.spec)
    })
    .export(|object| exported(PLACEMENT, &mut object.spec)),
    SchemaKey::custom("resources", resources).export(|object| exported(RESOURCES, &mut object.spec)),
    SchemaKey::<ServiceBuilder>::custom("restart_policy", |reader, node, to| {
        // Only a condition of its own overrides the key `restart`.
        if node.get("condition").is_some() {
            reader.service.shown.remove("restart");
            to.spec.restart = defaults().restart;
        }
        reader.part("restart", node, RESTART, to.spec.restart.get_or_insert_default());
    })
    .export(|object| exported(RESTART, object.spec.restart.get_or_insert_default())),
    SchemaKey::<ServiceBuilder>::custom("update_config", |reader, node, to| {
        reader.part("update", node, UPDATE, to.spec.update.get_or_insert_default());
    })
    .export(|object| exported(UPDATE, object.spec.update.get_or_insert_default())),
    SchemaKey::<ServiceBuilder>::custom("rollback_config", |reader, node, to| {
        let mut policy = UpdatePolicy::default();
        reader.part("rollback", node, UPDATE, &mut policy);
        to.spec.rollback = reader.service.shown.contains_key("rollback").then_some(policy);
    })
    .export(|object| exported(UPDATE, object.spec.rollback.get_or_insert_default())),
];

pub(crate) const PLACEMENT: &[SchemaKey<ServiceSpec>] = &[
    SchemaKey::custom("constraints", constraints)
        .export(|object| object.constraints.iter().map(constraint::text).collect()),
    SchemaKey::<ServiceSpec>::custom("preferences", |reader, node, to| {
        let mut all = Vec::new();
        for item in reader.items(node, "write - spread: node.labels.NAME") {
            let spread = reader.item(item, PREFERENCE, String::new());
            match value::spread(&spread) {
                Ok(key) => to.spread.push(key),
                Err(why) => reader.deploy_error(format!("'{spread}': {why}")),
            }
            all.push(spread);
        }
        reader.show("spread", all);
    })
    .note("spread: node.labels.NAME")
    .export(|object| {
        let spread = |key| json!({ "spread": format!("node.labels.{key}") });
        object.spread.iter().map(spread).collect()
    }),
    SchemaKey::field(
        "max_replicas_per_node",
        Number(|object| &mut object.max_replicas_per_node),
    ),
];

const PREFERENCE: &[SchemaKey<String>] = &[SchemaKey::field("spread", Text(|object| object))];

const RESOURCES: &[SchemaKey<ServiceSpec>] = &[
    SchemaKey::<ServiceSpec>::custom("limits", |reader, node, to| {
        let mut limits = (to.limit.unwrap_or_default(), Vec::new());
        reader.part("limits", node, AMOUNTS, &mut limits);
        if !limits.1.is_empty() {
            reader.bad_value(
                &node.location,
                "generic resources have no limit",
                "move generic_resources to reservations",
            );
        }
        to.limit = Some(limits.0);
    })
    .export(|object| exported(AMOUNTS, &mut (object.limit.unwrap_or_default(), Vec::new()))),
    SchemaKey::<ServiceSpec>::custom("reservations", |reader, node, to| {
        let mut reserved = reserved(to);
        reader.part("reservations", node, AMOUNTS, &mut reserved);
        if reserved.0.pids > 0 {
            reader.bad_value(
                &node.location,
                "processes cannot be reserved",
                "move pids to limits",
            );
        }
        (to.reservation, to.resources) = (Some(reserved.0), reserved.1);
    })
    .export(|object| exported(AMOUNTS, &mut reserved(object))),
];

/// The resource limits or reservations of a task, with its user-defined resources such as GPUs.
type ResourceAmounts = (Resources, Vec<GenericResource>);

fn reserved(spec: &ServiceSpec) -> ResourceAmounts {
    (spec.reservation.unwrap_or_default(), spec.resources.clone())
}

pub(crate) const AMOUNTS: &[SchemaKey<ResourceAmounts>] = &[
    SchemaKey::field("cpus", Cpus(|object| &mut object.0.cpu_millis)),
    SchemaKey::field("memory", Size(|object| &mut object.0.memory_bytes)),
    SchemaKey::<ResourceAmounts>::field("pids", Limit(|object| &mut object.0.pids)).note("only under limits"),
    SchemaKey::custom("devices", |reader, node, _| {
        for item in node.items() {
            reader.add(
                StackFileFindingKind::Device,
                &item.location,
                DEVICE_NOTE,
                GPU_HINT,
            );
        }
    })
    .denied(GPU_HINT),
    SchemaKey::<ResourceAmounts>::custom("generic_resources", |reader, node, to| {
        for item in reader.items(node, "write - discrete_resource_spec: {kind: gpu, value: 1}") {
            reader.fields(item, GENERIC, &mut to.1);
        }
        let shown = to.1.iter().map(|resource| (&*resource.name, resource.amount));
        reader.show("generic", shown.collect::<Value>());
    })
    .note("only under reservations: countable resources that each node's administrator declares")
    .export(|object| object.1.iter().map(generic_json).collect()),
];

const GENERIC: &[SchemaKey<Vec<GenericResource>>] = &[
    SchemaKey::custom("discrete_resource_spec", |reader, node, to| {
        to.push(reader.item(node, DISCRETE_RESOURCE, GenericResource::default()));
    }),
    SchemaKey::custom("named_resource_spec", |reader, node, to| {
        let (kind, unit) = reader.item(node, NAMED_RESOURCE, Default::default());
        to.push(GenericResource::named(&kind, &unit));
    }),
];

const NAMED_RESOURCE: &[SchemaKey<(String, String)>] = &[
    SchemaKey::field("kind", Text(|object| &mut object.0)),
    SchemaKey::field("value", Text(|object| &mut object.1)),
];

const DISCRETE_RESOURCE: &[SchemaKey<GenericResource>] = &[
    SchemaKey::field("kind", Text(|object| &mut object.name)),
    SchemaKey::custom("value", |reader, node, to| {
        to.amount = reader.number(node).unwrap_or(0).into()
    }),
];

pub(crate) const RESTART: &[SchemaKey<RestartPolicy>] = &[
    SchemaKey::<RestartPolicy>::custom("condition", |reader, node, to| {
        let condition = match node.text() {
            Some("always" | "unless-stopped") => Some(RestartCondition::Any.into()),
            Some("no") => Some(RestartCondition::None.into()),
            _ => reader.one_of(node, RESTART_CONDITION),
        };
        to.condition = condition.unwrap_or(to.condition);
        reader.show(
            "condition",
            condition.map(|number| RESTART_CONDITION.word(number)),
        );
    })
    .note("none, on-failure or any; as under Compose, also no, always and unless-stopped")
    .export(|object| {
        (object.condition != 0)
            .then(|| RESTART_CONDITION.word(object.condition))
            .into()
    }),
    SchemaKey::field("delay", Time(|object| &mut object.delay_ms)),
    SchemaKey::field("max_attempts", Number(|object| &mut object.max_attempts)),
    SchemaKey::<RestartPolicy>::field("window", Time(|object| &mut object.window_ms))
        .note("the attempt count is reset once a task has run for this long"),
    SchemaKey::<RestartPolicy>::field("x-at-most-once", Bool(|object| &mut object.once))
        .note("a task that the cluster has stopped, or whose node was lost, is not replaced"),
    SchemaKey::<RestartPolicy>::custom("x-lost-after", |reader, node, to| {
        to.lost_after_ms = reader.quantity(node, millis_or_never);
        reader.show("lost_after", to.lost_after_ms.map(millis_or_never_text));
    })
    .note("how long a node must be down before its tasks are replaced: a duration, or never")
    .export(|object| object.lost_after_ms.map(millis_or_never_text).into()),
];

pub(crate) const UPDATE: &[SchemaKey<UpdatePolicy>] = &[
    SchemaKey::<UpdatePolicy>::field("parallelism", Parallelism(|object| &mut object.parallelism))
        .note("0: all at once"),
    SchemaKey::field("delay", Time(|object| &mut object.delay_ms)),
    SchemaKey::<UpdatePolicy>::field("order", Order(|object| &mut object.start_first))
        .note("stop-first or start-first; always stop-first with a writable volume, the host network or max_replicas_per_node"),
    SchemaKey::<UpdatePolicy>::field(
        "failure_action",
        Word(FAILURE_ACTION, |object| &mut object.failure_action),
    )
    .note("pause, continue or rollback"),
    SchemaKey::field("monitor", DefaultedTime(|object| &mut object.monitor_ms)),
    SchemaKey::field(
        "max_failure_ratio",
        Ratio(|object| &mut object.max_failure_permille),
    ),
];

fn generic_json(resource: &GenericResource) -> Value {
    match resource.as_named() {
        Some((kind, unit)) => json!({ "named_resource_spec": { "kind": kind, "value": unit } }),
        None => json!({ "discrete_resource_spec": { "kind": resource.name, "value": resource.amount } }),
    }
}

fn resources(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    reader.part("resources", node, RESOURCES, &mut to.spec);
}

fn replicas(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let Some(replicas) = reader.number(node) else {
        return;
    };
    to.spec.replicas = replicas;
    if to.spec.global {
        let what = "a global service runs one replica on each node, so 'replicas' cannot be set";
        reader.bad_value(
            &node.location,
            what,
            "remove either 'replicas' or the global mode",
        );
    }
}

fn constraints(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceSpec) {
    let mut all = Vec::new();
    for (location, text) in reader.texts(node) {
        let first = text.find("==").into_iter().chain(text.find("!=")).min();
        let text = match (first, text.parse::<PlacementConstraint>()) {
            (Some(at), _) => [text[..at].trim(), &text[at..at + 2], text[at + 2..].trim()].concat(),
            (None, Ok(constraint)) => constraint.to_string(),
            (None, Err(error)) => {
                reader.bad_value(&location, error.to_string(), "write node.labels.NAME == VALUE");
                continue;
            }
        };
        let parsed = value::constraint(match &*text {
            // Nodes have no engine labels, but this one has an equivalent.
            "engine.labels.operatingsystem==linux" => "node.platform.os==linux",
            text => text,
        });
        match parsed {
            Ok(constraint) => to.constraints.push(constraint),
            Err(error) => reader.deploy_error(error.one_line()),
        }
        all.push(text);
    }
    reader.show("constraints", all);
}
