//! The keys under a service's `deploy`: replicas, placement, resources, and how tasks are replaced.

use bulkhead_proto::constraint::{self, Constraint};
use bulkhead_proto::wire::{GenericResource, Resources, RestartPolicy, ServiceSpec, UpdatePolicy};
use serde_json::{Value, json};

use super::field::Field::{
    AtOnce, Bound, Cpus, Number, Order, Pairs, Ratio, Shown, Size, Text, Time, UsualTime, Word,
};
use super::finding::Kind;
use super::key::{Key, Reader, exported};
use super::service::{DEVICE, Draft, GPU};
use super::yaml::Node;
use crate::field::{self, FAILURE_ACTION, RESTART_CONDITION};
use crate::service::{defaults, value};

pub(super) const DEPLOY: &[Key<Draft>] = &[
    Key::<Draft>::custom("mode", |it, node, to| {
        let mode = it.word(node, &["replicated", "global", "replicated-job", "global-job"]);
        to.spec.global = mode.is_some_and(|it| it.starts_with("global"));
        it.show("mode", mode);
    })
    .note("replicated, global, replicated-job or global-job")
    .export(|it| it.spec.global.then_some("global").into()),
    Key::custom("replicas", replicas).export(|it| (!it.spec.global).then_some(it.spec.replicas).into()),
    Key::<Draft>::field("labels", Pairs(|it| &mut it.labels))
        .note("together with the service's own")
        .export(|_| Value::Null),
    Key::field(
        "endpoint_mode",
        Shown(|it, node| it.word(node, &["vip", "dnsrr"]).into()),
    )
    .note("a service has one stable address either way; tasks.NAME resolves to the addresses of its tasks"),
    Key::<Draft>::custom("placement", |it, node, to| {
        it.fields(node, PLACEMENT, &mut to.spec)
    })
    .export(|it| exported(PLACEMENT, &mut it.spec)),
    Key::custom("resources", resources).export(|it| exported(RESOURCES, &mut it.spec)),
    Key::<Draft>::custom("restart_policy", |it, node, to| {
        it.service.shown.remove("restart");
        to.spec.restart = defaults().restart;
        it.part("restart", node, RESTART, to.spec.restart.get_or_insert_default());
    })
    .export(|it| exported(RESTART, it.spec.restart.get_or_insert_default())),
    Key::<Draft>::custom("update_config", |it, node, to| {
        it.part("update", node, UPDATE, to.spec.update.get_or_insert_default());
    })
    .export(|it| exported(UPDATE, it.spec.update.get_or_insert_default())),
    Key::<Draft>::custom("rollback_config", |it, node, to| {
        let mut policy = defaults().update.unwrap_or_default();
        it.part("rollback", node, UPDATE, &mut policy);
        to.spec.rollback = it.service.shown.contains_key("rollback").then_some(policy);
    })
    .export(|it| exported(UPDATE, it.spec.rollback.get_or_insert_default())),
];

pub(super) const PLACEMENT: &[Key<ServiceSpec>] = &[
    Key::custom("constraints", constraints)
        .export(|it| it.constraints.iter().map(constraint::text).collect()),
    Key::<ServiceSpec>::custom("preferences", |it, node, to| {
        let mut all = Vec::new();
        for item in it.items(node, "write - spread: node.labels.NAME") {
            let spread = it.item(item, PREFERENCE, String::new());
            match value::spread(&spread) {
                _ if spread.is_empty() => continue,
                Ok(key) => to.spread.push(key),
                Err(why) => it.mistake(format!("'{spread}': {why}")),
            }
            all.push(spread);
        }
        it.show("spread", all);
    })
    .note("spread: node.labels.NAME")
    .export(|it| {
        let spread = |key| json!({ "spread": format!("node.labels.{key}") });
        it.spread.iter().map(spread).collect()
    }),
    Key::field("max_replicas_per_node", Number(|it| &mut it.most_per_node)),
];

const PREFERENCE: &[Key<String>] = &[Key::field("spread", Text(|it| it))];

const RESOURCES: &[Key<ServiceSpec>] = &[
    Key::<ServiceSpec>::custom("limits", |it, node, to| {
        // Of what nodes count there is no more than is reserved.
        let mut limits = (to.limit.unwrap_or_default(), Vec::new());
        it.part("limits", node, AMOUNTS, &mut limits);
        to.limit = Some(limits.0);
    })
    .export(|it| exported(AMOUNTS, &mut (it.limit.unwrap_or_default(), Vec::new()))),
    Key::<ServiceSpec>::custom("reservations", |it, node, to| {
        let mut reserved = reserved(to);
        it.part("reservations", node, AMOUNTS, &mut reserved);
        (to.reservation, to.resources) = (Some(reserved.0), reserved.1);
    })
    .export(|it| exported(AMOUNTS, &mut reserved(it))),
];

/// A limit or a reservation, with its generic resources.
type Amounts = (Resources, Vec<GenericResource>);

fn reserved(spec: &ServiceSpec) -> Amounts {
    (spec.reservation.unwrap_or_default(), spec.resources.clone())
}

pub(super) const AMOUNTS: &[Key<Amounts>] = &[
    Key::field("cpus", Cpus(|it| &mut it.0.cpu_millis)),
    Key::field("memory", Size(|it| &mut it.0.memory_bytes)),
    Key::field("pids", Bound(|it| &mut it.0.pids)),
    Key::custom("devices", |it, node, _| {
        for item in node.items() {
            it.add(Kind::Device, &item.place, DEVICE, GPU);
        }
    })
    .refused(GPU),
    Key::<Amounts>::custom("generic_resources", |it, node, to| {
        for item in it.items(node, "write - discrete_resource_spec: {kind: gpu, value: 1}") {
            to.1.push(it.item(item, GENERIC, GenericResource::default()));
        }
        let shown = to.1.iter().map(|it| (&*it.name, it.amount));
        it.show("generic", shown.collect::<Value>());
    })
    .note("countable resources that each node's administrator declares")
    .export(|it| it.1.iter().map(generic_json).collect()),
];

const GENERIC: &[Key<GenericResource>] = &[
    Key::custom("discrete_resource_spec", |it, node, to| {
        it.fields(node, COUNTED, to)
    }),
    Key::unread("named_resource_spec").unsupported("count them: discrete_resource_spec"),
];

const COUNTED: &[Key<GenericResource>] = &[
    Key::field("kind", Text(|it| &mut it.name)),
    Key::custom("value", |it, node, to| {
        to.amount = it.number(node).unwrap_or(0).into()
    }),
];

pub(super) const RESTART: &[Key<RestartPolicy>] = &[
    Key::<RestartPolicy>::field("condition", Word(RESTART_CONDITION, |it| &mut it.condition))
        .note("none, on-failure or any"),
    Key::field("delay", Time(|it| &mut it.delay_ms)),
    Key::field("max_attempts", Number(|it| &mut it.max_attempts)),
    Key::<RestartPolicy>::field("window", Time(|it| &mut it.window_ms))
        .note("a task that ran for so long started well: then attempts are counted anew"),
];

pub(super) const UPDATE: &[Key<UpdatePolicy>] = &[
    Key::<UpdatePolicy>::field("parallelism", AtOnce(|it| &mut it.parallelism)).note("0: all at once"),
    Key::field("delay", Time(|it| &mut it.delay_ms)),
    Key::<UpdatePolicy>::field("order", Order(|it| &mut it.start_first))
        .note("stop-first or start-first; always stop-first with a writable volume or max_replicas_per_node"),
    Key::<UpdatePolicy>::field(
        "failure_action",
        Word(FAILURE_ACTION, |it| &mut it.failure_action),
    )
    .note("pause, continue or rollback"),
    Key::field("monitor", UsualTime(|it| &mut it.monitor_ms)),
    Key::field("max_failure_ratio", Ratio(|it| &mut it.tolerated)),
];

fn generic_json(it: &GenericResource) -> Value {
    json!({ "discrete_resource_spec": { "kind": it.name, "value": it.amount } })
}

fn resources(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    it.part("resources", node, RESOURCES, &mut to.spec);
}

fn replicas(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    let Some(replicas) = it.number(node) else { return };
    to.spec.replicas = replicas;
    if to.spec.global {
        let what = "a global service has a replica on each node";
        it.bad(&node.place, what, "remove it, or the mode");
    }
}

fn constraints(it: &mut Reader<'_>, node: &Node, to: &mut ServiceSpec) {
    let mut all = Vec::new();
    for (place, text) in it.texts(node) {
        let first = text.find("==").into_iter().chain(text.find("!=")).min();
        let text = match (first, text.parse::<Constraint>()) {
            (Some(at), _) => [text[..at].trim(), &text[at..at + 2], text[at + 2..].trim()].concat(),
            (None, Ok(constraint)) => constraint.to_string(),
            (None, Err(error)) => {
                it.bad(&place, error.to_string(), "write node.labels.NAME == VALUE");
                continue;
            }
        };
        match &*text {
            "node.role==manager" | "node.role!=worker" => {
                let what = "managers run no tasks, so this constraint is left out";
                let help =
                    "a volume keeps a service on its node; otherwise give the node a label, and ask for that";
                it.add(Kind::ManagerOnly, &place, what, help);
                continue;
            }
            // Nodes are of no other kind.
            "node.platform.os==linux" | "engine.labels.operatingsystem==linux" => {}
            text => match field::constraint(text) {
                Ok(constraint) => to.constraints.push(constraint),
                Err(refusal) => it.mistake(refusal.one_line()),
            },
        }
        all.push(text);
    }
    it.show("constraints", all);
}
