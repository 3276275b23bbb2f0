//! The keys of a service.

use bulkhead_docker::view::{health_test, ulimit};
use bulkhead_proto::grant::is_device;
use bulkhead_proto::signal;
use bulkhead_proto::wire::{
    Dependency, DependencyState, HealthCheck, HostFolder, NetworkMember, Resources, RestartCondition,
    ServiceSpec, Sysctl, Ulimit,
};
use serde_json::{Map, Value as Json, json};

use super::deploy::DEPLOY;
use super::field::Field::{Number, Pairs, Shown, Size, Text, Texts, Time, Truth, UsualTime};
use super::finding::Kind;
use super::key::{Key, Pair, Reader, exported, without_empty};
use super::model::{self, Service};
use super::yaml::{Node, Place};
use super::{environment, mount, port};
use crate::field::{self, RESTART_CONDITION};
use crate::mount::Mount;
use crate::quantity::above_0;
use crate::service::{defaults, value};

/// A service's spec while it is read, with the parts that are put into it at the end.
#[derive(Debug, Default)]
pub(super) struct Draft {
    /// Everything that it names is called as in the file.
    pub(super) spec: ServiceSpec,
    pub(super) labels: model::Texts,
    sysctls: model::Texts,
    /// Of two variables with one name the later one counts.
    pub(super) environment: Vec<Pair>,
    /// What is shown of everything in the tasks' tree of files.
    pub(super) mounts: Vec<Json>,
    pub(super) depends_on: Vec<(String, Place)>,
}

const OF_NODE: &str = "what a node does itself";
const LOOKED_UP: &str = "names are looked up by the cluster";

pub(super) const DEVICE: &str = "a task sees no device of its host unless it is granted";
const GRANT_DEVICE: &str = "let the host offer it, and 'bulkhead grant create device'";
pub(super) const GPU: &str = "let the hosts offer its devices, and count them: write them under devices, and gpu under generic_resources";

/// What root of a task has unless it is taken: `cap_drop: [ALL]` often stands beside some of these.
const BASELINE: &[&str] = &[
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "NET_BIND_SERVICE",
    "SYS_CHROOT",
];

pub(super) const SERVICE: &[Key<Draft>] = &[
    Key::<Draft>::field("image", Text(|it| &mut it.spec.image_name))
        .note("pulled once, and then the same for all replicas"),
    // An empty entrypoint leaves the command alone.
    Key::<Draft>::custom("entrypoint", |it, node, to| {
        to.spec.command = words(it, "entrypoint", node)
    })
    .export(|it| json!(it.spec.command)),
    Key::<Draft>::custom("command", |it, node, to| {
        to.spec.arguments = words(it, "command", node)
    })
    .export(|it| json!(it.spec.arguments)),
    Key::<Draft>::custom("environment", |it, node, to| to.environment = it.pairs(node))
        .note("with {{.Task.Slot}} and its like filled in; passwords belong into secrets")
        .export(|it| json!(it.spec.environment)),
    Key::custom("env_file", environment::env_file),
    Key::custom("label_file", environment::label_file),
    Key::<Draft>::field("labels", Pairs(|it| &mut it.labels)).note("together with deploy.labels"),
    Key::custom("ports", port::read)
        .note("published on every node unless mode is host")
        .export(|it| it.spec.ports.iter().map(port::exported).collect()),
    Key::custom("volumes", mount::volumes)
        .note("volumes, and files beside the stack file; folders of the host need a grant"),
    Key::custom("tmpfs", mount::tmpfs),
    Key::custom("secrets", mount::secrets),
    Key::custom("configs", mount::configs),
    Key::custom("networks", networks).note("services of one network may call each other"),
    Key::custom("network_mode", network_mode)
        .note("none, or the default; host needs a grant, and service:NAME is refused")
        .export(|it| it.spec.host_network.then_some("host").into()),
    Key::custom("depends_on", depends_on).note("at the first start of the stack"),
    Key::same("cpus", "as deploy.resources.limits.cpus"),
    Key::same("mem_limit", "as deploy.resources.limits.memory"),
    Key::same("mem_reservation", "as deploy.resources.reservations.memory"),
    Key::same("pids_limit", "as deploy.resources.limits.pids"),
    Key::custom("restart", restart).note("where deploy.restart_policy is missing"),
    Key::<Draft>::custom("deploy", |it, node, to| it.fields(node, DEPLOY, to))
        .export(|it| exported(DEPLOY, it)),
    Key::same("scale", "as deploy.replicas"),
    Key::<Draft>::custom("healthcheck", |it, node, to| {
        it.part("health", node, HEALTH, to.spec.health.get_or_insert_default());
    })
    .export(|it| exported(HEALTH, it.spec.health.get_or_insert_default())),
    Key::field("user", Text(|it| &mut it.spec.user)),
    Key::field("group_add", Shown(|it, node| it.plain_texts(node).into()))
        .later("name the group in user, as USER:GROUP"),
    Key::field("hostname", Shown(|it, node| it.text(node).into()))
        .later("tasks are called after their service and number"),
    Key::field("working_dir", Text(|it| &mut it.spec.working_dir)),
    Key::field("init", Truth(|it| &mut it.spec.init)),
    Key::<Draft>::field("read_only", Truth(|it| it.spec.read_only.get_or_insert_default()))
        .export(|it| it.spec.read_only.into()),
    Key::<Draft>::custom("stop_signal", |it, node, to| {
        let Some(text) = it.text(node) else { return };
        match signal::number(&text) {
            Some(number) => to.spec.stop_signal = number,
            None => it.mistake(format!("'{text}' is not a valid signal; write one like SIGINT")),
        }
        it.show("stop_signal", text);
    })
    .export(|it| above_0(it.spec.stop_signal).into()),
    Key::field("stop_grace_period", UsualTime(|it| &mut it.spec.stop_grace_ms)),
    Key::field("shm_size", Size(|it| &mut it.spec.shm_bytes)),
    Key::custom("ulimits", ulimits).export(|it| ulimits_json(&it.spec.ulimits)),
    Key::<Draft>::field("sysctls", Pairs(|it| &mut it.sysctls)).note("those of the task's own namespaces"),
    Key::field("dns", Shown(|it, node| it.plain_texts(node).into())).later(LOOKED_UP),
    Key::field("extra_hosts", Shown(|it, node| json!(it.plain_pairs(node)))).later(LOOKED_UP),
    Key::unread("extends"),
    Key::unread("profiles").note("a service of a profile is left out unless --profile names it"),
    Key::unread("build").note("an image is built elsewhere; beside 'image' it has no effect"),
    Key::field("cap_drop", Texts(|it| &mut it.spec.capabilities_dropped)),
    Key::<Draft>::custom("x-egress", |it, node, to| {
        let places = it.plain_texts(node);
        for place in &places {
            match value::egress(place) {
                Ok(place) => to.spec.egress.push(place),
                Err(why) => it.mistake(format!("x-egress: {why}")),
            }
        }
        it.show("egress", places);
    })
    .note("the only places outside of the cluster that it may call, like api.example.com:443 or any")
    .export(|it| it.spec.egress.iter().map(value::egress_text).collect()),
    Key::<Draft>::field(
        "x-schedule",
        Text(|it| &mut it.spec.schedule.get_or_insert_default().cron),
    )
    .note("when it runs, each task to its end, like 0 3 * * * Europe/Berlin"),
    Key::<Draft>::custom("x-priority", |it, node, to| {
        let priority = it.parse(node, "a number from -1000 to 1000", |it| it.parse().ok());
        to.spec.priority = priority.unwrap_or(0);
        it.show("priority", priority);
    })
    .note("from -1000 to 1000: where no node has room, tasks of lower priority are stopped for it")
    .export(|it| Some(it.spec.priority).filter(|it| *it != 0).into()),
    Key::<Draft>::field("x-pack", Truth(|it| &mut it.spec.pack))
        .note("whether its replicas fill nodes up one after the other"),
    Key::<Draft>::field("x-cluster-api", Truth(|it| &mut it.spec.sees_cluster)).note(
        "lets it read services, tasks, nodes and networks by Docker's API at tcp://cluster.internal:2375",
    ),
    Key::custom("privileged", privileged).refused("nothing here runs without a sandbox"),
    Key::custom("cap_add", cap_add)
        .refused("except those that tasks already have by default")
        .export(|it| json!(it.spec.capabilities_added)),
    Key::custom("devices", devices)
        .refused("unless they are granted")
        .export(devices_json),
    Key::custom("gpus", |it, node, _| {
        it.add(Kind::Device, &node.place, DEVICE, GPU);
    })
    .refused(GPU),
    Key::custom("security_opt", security).refused("where it turns a filter off"),
    Key::custom("pid ipc", host_namespace).refused("where it is host, or service:NAME"),
    Key::custom("uts userns_mode cgroup", host_namespace).refused("where it is host"),
    Key::custom("use_api_socket", |it, node, _| {
        if it.truth(node) == Some(true) {
            mount::docker_socket(it, &node.place);
        }
    })
    .refused(""),
    Key::unread("container_name").reported("tasks are named after their service: NAME.1"),
    Key::unread("links external_links").reported("services of one network find each other by their names"),
    Key::unread("expose").reported("services of one network reach every port of each other"),
    Key::unread("logging").reported("'bulkhead service logs' has the logs, which are kept within bounds"),
    Key::unread("pull_policy").reported("an image is pulled when the cluster does not have it"),
    Key::unread("platform").reported("images are of the cluster's own platform"),
    Key::unread("develop").reported("it only applies to development machines"),
    Key::unread("domainname").reported("names are the services' own"),
    Key::unread("mac_address").reported("a task has no network card"),
    Key::unread("dns_search dns_opt").reported("names are looked up as they are written"),
    Key::unread("oom_kill_disable").reported("a task over its limit of memory is ended"),
    Key::unread("cpu_shares").reported("reserve processors with deploy.resources.reservations.cpus"),
    Key::unread("cpu_quota cpu_period cpu_count cpu_percent")
        .reported("limit processors with deploy.resources.limits.cpus"),
    Key::unread("oom_score_adj mem_swappiness memswap_limit cpu_rt_runtime cpu_rt_period").reported(OF_NODE),
    Key::unread("cpuset cgroup_parent blkio_config").reported(OF_NODE),
    Key::unread("storage_opt").reported("give a volume a size in place of it"),
    Key::unread("annotations").accepted("for other programs"),
    Key::unread("attach").accepted("for 'docker compose up'"),
    Key::unread("stdin_open tty").accepted("a service has no terminal; 'bulkhead exec -it' gives one"),
    Key::unread("isolation").accepted("for Windows"),
    Key::unread("device_cgroup_rules").unsupported(DEVICE),
    Key::unread("volumes_from").unsupported("name the volumes in both services"),
    Key::unread("runtime").unsupported("every task runs in the cluster's own sandbox"),
    Key::unread("credential_spec").unsupported("it is for Windows"),
    Key::unread("provider").unsupported("run what it provides as a service"),
    Key::unread("models").unsupported("run the model as a service, and call that"),
    Key::unread("post_start").unsupported("let the image's start script do it"),
    Key::unread("pre_stop").unsupported("let the program do it when it is asked to stop"),
];

pub(super) const HEALTH: &[Key<HealthCheck>] = &[
    Key::<HealthCheck>::custom("test", |it, node, to| {
        let test = match node.text() {
            Some(text) => vec!["CMD-SHELL".to_owned(), text.to_owned()],
            None => it.plain_texts(node),
        };
        match test.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["NONE", ..] => to.none = true,
            ["CMD", ..] => to.command = test[1..].to_vec(),
            ["CMD-SHELL", ..] => to.command = value::by_shell(&test[1..].join(" ")),
            _ => {
                let help = "begin it with CMD, CMD-SHELL or NONE";
                return it.bad(&node.place, "the list does not say how to run the test", help);
            }
        }
        it.show("test", test);
    })
    .export(|it| health_test(it).into()),
    Key::custom("disable", |it, node, to| {
        if it.truth(node) == Some(true) {
            (to.none, to.command) = (true, Vec::new());
            it.show("test", ["NONE"].as_slice());
        }
    }),
    Key::field("interval", Time(|it| &mut it.interval_ms)),
    Key::field("timeout", Time(|it| &mut it.timeout_ms)),
    Key::field("retries", Number(|it| &mut it.retries)),
    Key::field("start_period", Time(|it| &mut it.start_period_ms)),
    Key::field("start_interval", Time(|it| &mut it.start_interval_ms)),
];

/// Reads a command line, and shows it even if it is empty.
fn words(it: &mut Reader<'_>, name: &str, node: &Node) -> Vec<String> {
    let words = it.command(node);
    let shown = words.as_ref().map(|words| (name.to_owned(), json!(words)));
    it.service.shown.extend(shown);
    words.unwrap_or_default()
}

fn privileged(it: &mut Reader<'_>, node: &Node, _: &mut Draft) {
    if it.truth(node) == Some(true) {
        let what = "a task without a sandbox is root of its host";
        let help = "take it out: what programs mostly need it for can be granted alone, as devices, folders or the host's network";
        it.add(Kind::Privileged, &node.place, what, help);
    }
}

fn cap_add(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    let mut usual = Vec::new();
    for (place, name) in it.texts(node) {
        let name = value::capability_name(&name);
        if BASELINE.contains(&&*name) {
            usual.push(name);
            continue;
        }
        let what = format!("the capability {name} lets a program do things that the sandbox forbids");
        let help = "try it without: many files ask for more than their programs use";
        it.add(Kind::Capability, &place, what, help);
    }
    it.show("cap_add", usual.as_slice());
    // Where none is dropped, its programs have them.
    if !to.spec.capabilities_dropped.is_empty() {
        to.spec.capabilities_added = usual;
    }
}

fn devices(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    const DEVICE_KEYS: &[Key<[String; 3]>] = &[
        Key::field("source", Text(|it| &mut it[0])),
        Key::field("target", Text(|it| &mut it[1])),
        Key::field("permissions", Text(|it| &mut it[2])),
    ];
    let mut all = Vec::new();
    for item in it.items(node, mount::LIST) {
        let mut parts = match item.text() {
            Some(text) => vec![text.to_owned()],
            None => it.item(item, DEVICE_KEYS, Default::default()).to_vec(),
        };
        parts.retain(|it| !it.is_empty());
        let text = parts.join(":");
        it.add(Kind::Device, &item.place, DEVICE, GRANT_DEVICE);
        if let Ok(Mount::Host(device)) = crate::mount::device(&text) {
            it.findings.grantable(Kind::Device, &item.place);
            to.spec.host_folders.push(device);
            all.push(text);
        }
    }
    it.show("devices", all);
}

fn devices_json(of: &mut Draft) -> Json {
    let one = |it: &HostFolder| {
        let rights = if it.read_only { "r" } else { "rwm" };
        format!("{}:{}:{rights}", it.source, it.path)
    };
    let devices = of.spec.host_folders.iter().filter(|it| is_device(&it.source));
    devices.map(one).collect()
}

fn security(it: &mut Reader<'_>, node: &Node, _: &mut Draft) {
    for (place, text) in it.texts(node) {
        let (name, value) = text.split_once(['=', ':']).unwrap_or((&text, "true"));
        let is_off = value.contains("unconfined")
            || value == "disable"
            || (name, value) == ("no-new-privileges", "false");
        if is_off {
            let what = format!("'{text}' turns a part of the sandbox off");
            let help = "leave it out: the sandbox lets ordinary programs do their work";
            it.add(Kind::Unconfined, &place, what, help);
        } else if name != "no-new-privileges" {
            let what = format!("'{text}' has no effect");
            let help = "every task has the cluster's own sandbox, which is stricter than most";
            it.add(Kind::Ignored, &place, what, help);
        }
    }
}

fn host_namespace(it: &mut Reader<'_>, node: &Node, _: &mut Draft) {
    let Some(text) = it.text(node) else { return };
    if text == "host" || text.contains(':') {
        let what = format!("with '{text}' the task would share a namespace with its host or another service");
        let help = "leave it out; to see a node's resources, use 'bulkhead node inspect'";
        it.add(Kind::HostNamespace, &node.place, what, help);
    }
}

fn networks(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    const NETWORK: &[Key<Vec<String>>] = &[
        Key::field("aliases", Texts(|it| it)),
        Key::unread("ipv4_address ipv6_address")
            .reported("a service has one stable address, which the cluster chooses: use its name"),
        Key::unread("link_local_ips mac_address").reported("a task has no network card"),
        Key::unread("interface_name priority gw_priority driver_opts").accepted(""),
    ];
    let mut shown = Map::new();
    for (name, value) in it.named(node, "write networks: [NAME]").entries() {
        let aliases = it.item(value, NETWORK, Vec::new());
        shown.insert(name.to_string(), json!(aliases));
        it.refer(Kind::UndefinedNetwork, name, &value.place);
        to.spec.networks.push(NetworkMember {
            name: name.to_string(),
            aliases: aliases.iter().map(|it| it.to_lowercase()).collect(),
            ..NetworkMember::default()
        });
    }
    it.show("networks", shown);
}

fn network_mode(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    let Some(mode) = it.text(node) else { return };
    match mode.as_str() {
        "bridge" | "default" => return,
        "none" => {}
        "host" => {
            super::host_network(it, &node.place);
            to.spec.host_network = true;
        }
        other if other.starts_with("service:") || other.starts_with("container:") => {
            let what = "services cannot share a network namespace here";
            let help = "give both services one network: they find each other by their names";
            it.add(Kind::SharedNetwork, &node.place, what, help);
        }
        other => {
            let what = format!("there is no network mode '{other}'");
            it.bad(&node.place, what, "write none, or leave it out");
        }
    }
    it.show("network_mode", mode);
}

fn depends_on(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    const CONDITIONS: &[&str] = &[
        "service_started",
        "service_healthy",
        "service_completed_successfully",
    ];
    /// What it waits for, and whether that has to be in the file.
    const DEPENDENCY: &[Key<(Option<&str>, bool)>] = &[
        Key::custom("condition", |it, node, to| to.0 = it.word(node, CONDITIONS)),
        Key::field("required", Truth(|it| &mut it.1)),
        Key::unread("restart").reported("a service is not started again because another one is"),
    ];
    let mut shown = Map::new();
    for (name, value) in it.named(node, "write depends_on: [NAME]").entries() {
        let (condition, is_required) = it.item(value, DEPENDENCY, (None, true));
        if is_required {
            it.refer(Kind::UndefinedService, name, &value.place);
        }
        let (word, state) = match condition {
            Some("service_completed_successfully") => ("completed", DependencyState::Completed),
            // A task counts as running once its health check passed.
            Some("service_healthy") => ("healthy", DependencyState::Unspecified),
            _ => ("started", DependencyState::Unspecified),
        };
        let service = name.to_string();
        let state = state.into();
        shown.insert(service.clone(), word.into());
        to.depends_on.push((service.clone(), value.place.clone()));
        to.spec.depends_on.push(Dependency { service, state });
    }
    it.show("depends_on", shown);
}

fn restart(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    let Some(text) = it.text(node) else { return };
    let (condition, attempts) = text.split_once(':').unwrap_or((&text, ""));
    let condition = match condition {
        "no" | "false" => RestartCondition::None,
        "always" | "unless-stopped" => RestartCondition::Any,
        "on-failure" => RestartCondition::OnFailure,
        _ => {
            let help = "write no, always, on-failure or unless-stopped";
            return it.bad(&node.place, format!("'{text}' is not a valid condition"), help);
        }
    };
    let attempts: Option<u32> = attempts.parse().ok();
    let policy = to.spec.restart.get_or_insert_default();
    policy.condition = condition.into();
    policy.max_attempts = attempts.unwrap_or(0);
    let shown = json!({ "condition": RESTART_CONDITION.word(policy.condition), "max_attempts": attempts });
    it.show("restart", without_empty(shown));
}

fn ulimits(it: &mut Reader<'_>, node: &Node, to: &mut Draft) {
    const LIMIT: &[Key<[u64; 2]>] = &[
        Key::custom("soft", |it, node, to| to[0] = limit(it, node)),
        Key::custom("hard", |it, node, to| to[1] = limit(it, node)),
    ];
    fn limit(it: &mut Reader<'_>, node: &Node) -> u64 {
        let number = it.parse(node, "a whole number", |it| it.parse::<i64>().ok());
        number.and_then(|it| it.try_into().ok()).unwrap_or(u64::MAX) // -1: no limit
    }
    for (name, value) in it.entries(node) {
        let [soft, hard] = match value.text() {
            Some(_) => [limit(it, value); 2],
            None => it.item(value, LIMIT, [u64::MAX; 2]),
        };
        let name = name.to_string();
        to.spec.ulimits.push(Ulimit { name, soft, hard });
    }
    it.show("ulimits", ulimits_json(&to.spec.ulimits));
}

/// Limits as stack files have them.
fn ulimits_json(all: &[Ulimit]) -> Json {
    let limits = |it: &Ulimit| json!({ "soft": ulimit(it.soft), "hard": ulimit(it.hard) });
    all.iter().map(|it| (&*it.name, limits(it))).collect()
}

impl Draft {
    /// One that nothing was said of.
    pub(super) fn new() -> Self {
        Self::of(ServiceSpec {
            replicas: 1,
            // As 'service create' has them: a task is the same, whoever made its service.
            limit: Some(Resources::default()),
            reservation: Some(Resources::default()),
            ..defaults()
        })
    }

    /// A service that is there.
    pub(super) fn of(spec: ServiceSpec) -> Self {
        let (labels, sysctls) = (spec.labels.iter(), spec.sysctls.iter());
        Self {
            labels: labels.map(|it| (it.key.clone(), it.value.clone())).collect(),
            sysctls: sysctls.map(|it| (it.name.clone(), it.value.clone())).collect(),
            spec,
            ..Self::default()
        }
    }

    /// The service, when all of its keys are read.
    pub(super) fn finish(self, it: &mut Reader<'_>, name: &str) -> Service {
        let mut spec = self.spec;
        let is_shown = |it: &Reader<'_>, key: &str| it.service.shown.contains_key(key);
        if spec.global {
            spec.replicas = 0; // the cluster's to count
        } else {
            it.show("replicas", spec.replicas);
        }
        it.service.shown.entry("mode").or_insert("replicated".into());
        if !is_shown(it, "networks") && !is_shown(it, "network_mode") {
            it.show("networks", json!({ "default": [] }));
            spec.networks.push(NetworkMember {
                name: "default".to_owned(),
                ..NetworkMember::default()
            });
        }
        if spec.command.iter().all(String::is_empty) && is_shown(it, "entrypoint") {
            spec.command = std::mem::take(&mut spec.arguments);
            if spec.command.is_empty() {
                it.mistake("with an empty entrypoint it needs a command");
            }
        }
        spec.health.take_if(|it| *it == HealthCheck::default());
        for dropped in &mut spec.capabilities_dropped {
            *dropped = value::capability_name(dropped);
        }
        spec.labels = field::labels(&self.labels);
        let sysctl = |(name, value)| Sysctl { name, value };
        spec.sysctls = self.sysctls.into_iter().map(sysctl).collect();
        // Another order in the file is no other service.
        spec.networks.sort_by_key(|it| it.name.clone());
        spec.depends_on.sort_by_key(|it| it.service.clone());
        spec.ulimits.sort_by_key(|it| it.name.clone());
        spec.resources.sort_by_key(|it| it.name.clone());
        it.show("mounts", self.mounts);
        spec.environment = environment::finish(it, self.environment, name);
        Service {
            name: name.to_owned(),
            spec,
            ..std::mem::take(&mut it.service)
        }
    }
}
