//! The keys of a service.

use bulkhead_proto::grant::is_device;
use bulkhead_proto::signal;
use bulkhead_proto::spec::validate::{DEFAULT_CAPABILITIES, is_available_capability};
use bulkhead_proto::wire::{
    BindMount, Dependency, DependencyState, HealthCheck, NetworkMember, RestartCondition, Sysctl, Ulimit,
};
use serde_json::{Map, Value as Json, json};

use crate::error::ComposeError;
use crate::finding::StackFileFindingKind;
use crate::json::without_empty;
use crate::model::ServiceDefinition;
use crate::schema::builder::ServiceBuilder;
use crate::schema::deploy::DEPLOY;
use crate::schema::field::ComposeSchemaField::{
    Bool, DefaultedTime, Number, Pairs, Size, Text, Texts, Time, Word,
};
use crate::schema::field::cpus_json;
use crate::schema::host_access::{DEVICE_NOTE, GPU_HINT, GRANT_DEVICE, report_host_network};
use crate::schema::key::{SchemaKey, exported};
use crate::schema::reader::StackFileReader;
use crate::schema::{environment, mount, names, port, route};
use crate::syntax::yaml::YamlNode;
use crate::value::keyword::{OVERLAP, RESTART_CONDITION, SANDBOX};
use crate::value::mount::ServiceMount;
use crate::value::pull_policy::PullPolicy;
use crate::value::quantity::{millis, nonzero};
use crate::value::service as value;

const NODE_MANAGED_NOTE: &str = "managed by the node";

pub(crate) const SERVICE: &[SchemaKey<ServiceBuilder>] = &[
    SchemaKey::<ServiceBuilder>::field("image", Text(|object| &mut object.spec.image_name))
        .note("each deployment pins the tag to a digest, which all replicas run"),
    SchemaKey::custom("pull_policy", pull_policy)
        .note("by default, each deployment checks whether the tag of a pulled image has moved")
        .export(|object| json!(object.spec.pull_policy)),
    SchemaKey::unread("pull_refresh_after").unsupported("write pull_policy: every_DURATION"),
    SchemaKey::custom("platform", platform)
        .note("its tasks run only on nodes of this platform, like linux/arm64")
        .export(|object| json!(object.spec.platform)),
    SchemaKey::<ServiceBuilder>::custom("entrypoint", |reader, node, to| {
        to.spec.command = words(reader, "entrypoint", node).map_or_else(Vec::new, value::explicit_entrypoint)
    })
    .export(|object| json!(object.spec.command)),
    SchemaKey::<ServiceBuilder>::custom("command", |reader, node, to| {
        to.spec.arguments = words(reader, "command", node).unwrap_or_default()
    })
    .export(|object| json!(object.spec.arguments)),
    SchemaKey::<ServiceBuilder>::custom("environment", |reader, node, to| {
        to.environment = reader.pairs(node)
    })
    .note("placeholders such as {{.Task.Slot}} are expanded; put passwords in secrets")
    .export(|object| json!(object.spec.environment)),
    SchemaKey::custom("env_file", environment::env_file),
    SchemaKey::custom("label_file", environment::label_file),
    SchemaKey::<ServiceBuilder>::field("labels", Pairs(|object| &mut object.labels))
        .note("merged with deploy.labels"),
    SchemaKey::custom("ports", port::read)
        .note("published on every node unless mode is host; the managers assign a host port that is omitted or a range")
        .export(|object| object.spec.ports.iter().map(port::exported).collect()),
    SchemaKey::custom("x-ingress", route::read).note("HTTPS routes, as `HOST[/PATH]:PORT`; changing them replaces no task"),
    SchemaKey::custom("volumes", mount::volumes)
        .note("volumes, and files next to the stack file; bind mounts need a grant"),
    SchemaKey::custom("tmpfs", mount::tmpfs),
    SchemaKey::custom("secrets", mount::secrets),
    SchemaKey::custom("configs", mount::configs),
    SchemaKey::custom("networks", networks).note("services in the same network may connect to each other"),
    SchemaKey::custom("network_mode", network_mode)
        .note("none, or the default; host needs a grant, and service:NAME is denied")
        .export(|object| object.spec.host_network.then_some("host").into()),
    SchemaKey::custom("depends_on", depends_on).note("orders every deployment"),
    SchemaKey::<ServiceBuilder>::custom("cpu_period", |reader, node, to| to.cpu_period_us = reader.quantity(node, microseconds))
        .note("the period of cpu_quota; the default is 100ms"),
    SchemaKey::custom("cpu_quota", cpu_quota).note("divided by cpu_period, it is the CPU limit, unless cpus sets one"),
    SchemaKey::alias("cpus", "as deploy.resources.limits.cpus"),
    SchemaKey::alias("mem_limit", "as deploy.resources.limits.memory"),
    SchemaKey::alias("mem_reservation", "as deploy.resources.reservations.memory"),
    SchemaKey::alias("pids_limit", "as deploy.resources.limits.pids"),
    SchemaKey::custom("restart", restart).note("used unless deploy.restart_policy has a condition; the default is no, or always with a deploy section"),
    SchemaKey::<ServiceBuilder>::custom("deploy", |reader, node, to| reader.fields(node, DEPLOY, to))
        .export(|object| exported(DEPLOY, object)),
    SchemaKey::alias("scale", "as deploy.replicas"),
    SchemaKey::<ServiceBuilder>::custom("healthcheck", |reader, node, to| {
        reader.part("health", node, HEALTH, to.spec.health.get_or_insert_default());
    })
    .export(|object| exported(HEALTH, object.spec.health.get_or_insert_default())),
    SchemaKey::field("user", Text(|object| &mut object.spec.user)),
    SchemaKey::field("group_add", Texts(|object| &mut object.spec.groups)),
    SchemaKey::<ServiceBuilder>::field("hostname", Text(|object| &mut object.spec.hostname))
        .note("placeholders such as {{.Task.Slot}} are expanded; other services resolve it; the default is STACK-SERVICE-SLOT"),
    SchemaKey::field("domainname", Text(|object| &mut object.spec.domainname)),
    SchemaKey::<ServiceBuilder>::field("container_name", Text(|object| &mut object.container_name))
        .note("a DNS alias in all networks of the service; commands still name a task NAME.SLOT"),
    SchemaKey::custom("links", names::links).note("DNS aliases for this service only; the services must share a network"),
    SchemaKey::field("working_dir", Text(|object| &mut object.spec.working_dir)),
    SchemaKey::field("init", Bool(|object| &mut object.spec.init)),
    SchemaKey::field("tty", Bool(|object| &mut object.spec.tty)),
    SchemaKey::field("stdin_open", Bool(|object| &mut object.spec.open_stdin)),
    SchemaKey::<ServiceBuilder>::field(
        "read_only",
        Bool(|object| object.spec.read_only.get_or_insert_default()),
    )
    .export(|object| object.spec.read_only.into()),
    SchemaKey::<ServiceBuilder>::custom("stop_signal", |reader, node, to| {
        let Some(text) = reader.text(node) else { return };
        match signal::number(&text) {
            Some(number) => to.spec.stop_signal = number,
            None => reader.deploy_error(format!("'{text}' is not a valid signal; write one like SIGINT")),
        }
        reader.show("stop_signal", text);
    })
    .export(|object| nonzero(object.spec.stop_signal).into()),
    SchemaKey::field(
        "stop_grace_period",
        DefaultedTime(|object| &mut object.spec.stop_grace_ms),
    ),
    SchemaKey::field("shm_size", Size(|object| &mut object.spec.shm_bytes)),
    SchemaKey::custom("ulimits", ulimits).export(|object| ulimits_json(&object.spec.ulimits)),
    SchemaKey::<ServiceBuilder>::field("sysctls", Pairs(|object| &mut object.sysctls))
        .note("namespaced parameters only"),
    SchemaKey::<ServiceBuilder>::field("dns", Texts(|object| &mut object.spec.dns))
        .note("the DNS servers for external names; x-egress must allow their port 53"),
    SchemaKey::field("dns_search", Texts(|object| &mut object.spec.dns_search)),
    SchemaKey::field("dns_opt", Texts(|object| &mut object.spec.dns_options)),
    SchemaKey::custom("extra_hosts", names::extra_hosts)
        .note("entries of /etc/hosts; x-egress must allow their addresses")
        .export(|object| object.spec.extra_hosts.iter().map(value::extra_host_text).collect()),
    SchemaKey::unread("extends"),
    SchemaKey::unread("profiles").note("a service with a profile is skipped unless --profile enables it"),
    SchemaKey::unread("build").note("'stack deploy' builds the image with docker or buildah"),
    SchemaKey::field("cap_drop", Texts(|object| &mut object.spec.capabilities_dropped)),
    SchemaKey::<ServiceBuilder>::custom("x-egress", |reader, node, to| {
        let destinations = reader.plain_texts(node);
        for location in &destinations {
            match value::egress(location) {
                Ok(location) => to.spec.egress.push(location),
                Err(why) => reader.deploy_error(format!("x-egress: {why}")),
            }
        }
        reader.show("egress", destinations);
    })
    .note("the only external destinations that it may connect to, like api.example.com:443 or any")
    .export(|object| object.spec.egress.iter().map(value::egress_text).collect()),
    SchemaKey::custom("x-allow-from", names::allow_from)
        .note("limits other services in its networks to some of its ports, like web:5432"),
    SchemaKey::custom("x-policy", super::policy::read)
        .note("limits clients to some requests: a list of permissions with method, resource, port and allow"),
    SchemaKey::<ServiceBuilder>::field(
        "x-schedule",
        Text(|object| &mut object.spec.schedule.get_or_insert_default().cron),
    )
    .note("a cron schedule on which its tasks run to completion, like 0 3 * * * Europe/Berlin"),
    SchemaKey::<ServiceBuilder>::field(
        "x-schedule-overlap",
        Word(OVERLAP, |object| &mut object.spec.schedule.get_or_insert_default().overlap),
    )
    .note("skip, wait or replace: the action if the previous run is still in progress"),
    SchemaKey::<ServiceBuilder>::field(
        "x-schedule-deadline",
        Time(|object| &mut object.spec.schedule.get_or_insert_default().deadline_ms),
    )
    .note("a run that could not start within this time is skipped"),
    SchemaKey::<ServiceBuilder>::field("x-sandbox", Word(SANDBOX, |object| &mut object.spec.sandbox))
        .note("restricted or baseline; the default is baseline if the image starts as root"),
    SchemaKey::<ServiceBuilder>::field("x-workload-api", Bool(|object| &mut object.spec.workload_api))
        .note("gives its tasks their certificates through the SPIFFE Workload API"),
    SchemaKey::<ServiceBuilder>::custom("x-priority", |reader, node, to| {
        let priority = reader.parse(node, "a number from -1000 to 1000", |text| text.parse().ok());
        to.spec.priority = priority.unwrap_or(0);
        reader.show("priority", priority);
    })
    .note("from -1000 to 1000: if no node has capacity, tasks of lower priority are preempted")
    .export(|object| {
        Some(object.spec.priority)
            .filter(|priority| *priority != 0)
            .into()
    }),
    SchemaKey::<ServiceBuilder>::field("x-pack", Bool(|object| &mut object.spec.pack))
        .note("whether its replicas are bin-packed instead of spread"),
    SchemaKey::<ServiceBuilder>::field("x-cluster-api", Bool(|object| &mut object.spec.cluster_api)).note(
        "lets it read services, tasks, nodes and networks through the Docker API at \
         tcp://cluster.internal:2375",
    ),
    SchemaKey::<ServiceBuilder>::field("x-allow-exec", Bool(|object| &mut object.spec.allow_exec))
        .note("at the trust level services, allows exec, cp into its tasks and imports into its volumes"),
    SchemaKey::custom("privileged", privileged).denied("every task runs in a sandbox"),
    SchemaKey::custom("cap_add", cap_add)
        .denied("except NET_RAW, and those that tasks have by default")
        .export(|object| json!(object.spec.capabilities_added)),
    SchemaKey::custom("devices", devices)
        .denied("unless they are granted")
        .export(devices_json),
    SchemaKey::custom("gpus", |reader, node, _| {
        reader.add(StackFileFindingKind::Device, &node.location, DEVICE_NOTE, GPU_HINT);
    })
    .denied(GPU_HINT),
    SchemaKey::custom("security_opt", security).denied("if it disables part of the sandbox; custom profiles are not supported"),
    SchemaKey::custom("pid ipc", host_namespace).denied("if it is host or service:NAME"),
    SchemaKey::custom("uts userns_mode cgroup", host_namespace).denied("if it is host"),
    SchemaKey::custom("use_api_socket", |reader, node, _| {
        if reader.boolean(node) == Some(true) {
            mount::report_docker_socket(reader, &node.location);
        }
    })
    .denied(""),
    SchemaKey::custom("external_links", external_links)
        .ignored_with_warning("services in the same network find each other by name; an alias is an error"),
    SchemaKey::unread("expose")
        .ignored_with_warning("services in the same network can reach all of each other's ports"),
    SchemaKey::custom("logging", logging)
        .note("the driver none discards the output; json-file, local and options are ignored with a warning; another driver is an error")
        .export(|object| object.spec.discard_logs.then(|| json!({ "driver": "none" })).into()),
    SchemaKey::unread("develop").ignored_with_warning("it only applies to development machines"),
    SchemaKey::unread("mac_address").unsupported("a task has no network interface of its own"),
    SchemaKey::unread("oom_kill_disable")
        .ignored_with_warning("as under Docker with cgroup v2, a task that exceeds its memory limit is killed"),
    SchemaKey::unread("cpu_shares")
        .unsupported("reserve CPUs with deploy.resources.reservations.cpus"),
    SchemaKey::unread("cpu_count cpu_percent")
        .ignored_with_warning("for Windows; limit CPUs with deploy.resources.limits.cpus"),
    SchemaKey::unread("mem_swappiness memswap_limit").ignored_with_warning("tasks run as on a host without swap"),
    SchemaKey::unread("oom_score_adj").unsupported("protect a task with deploy.resources.reservations.memory"),
    SchemaKey::unread("cpu_rt_runtime cpu_rt_period").unsupported("tasks cannot use real-time scheduling"),
    SchemaKey::unread("cpuset").unsupported("tasks are not pinned to CPUs; limit them with cpus"),
    SchemaKey::unread("cgroup_parent blkio_config").unsupported(NODE_MANAGED_NOTE),
    SchemaKey::unread("storage_opt").unsupported("use a volume with a size instead"),
    SchemaKey::unread("annotations").ignored_with_warning("for other tools"),
    SchemaKey::unread("attach").ignored_with_warning("for 'docker compose up'"),
    SchemaKey::unread("isolation").ignored_with_warning("for Windows"),
    SchemaKey::unread("device_cgroup_rules").unsupported(DEVICE_NOTE),
    SchemaKey::unread("volumes_from").unsupported("name the volumes in both services"),
    SchemaKey::custom("runtime", runtime).note("runc, or the default; every task runs in the cluster's own sandbox"),
    SchemaKey::unread("credential_spec").unsupported("it is for Windows"),
    SchemaKey::unread("provider").unsupported("run what it provides as a service"),
    SchemaKey::unread("models").unsupported("run the model as a service, and connect to that"),
    SchemaKey::unread("pre_start").unsupported(
        "run it as a service, and depend on that with condition: service_completed_successfully",
    ),
    SchemaKey::unread("post_start").unsupported("do it in the image's entrypoint script"),
    SchemaKey::unread("pre_stop").unsupported("do it in the application when it receives the stop signal"),
];

/// Parses a number of microseconds, or a duration with a unit.
fn microseconds(text: &str) -> Result<u64, ComposeError> {
    let number = text.strip_suffix("us").unwrap_or(text).parse();
    number.or_else(|_| millis(text).map(|ms| ms.saturating_mul(1_000)))
}

/// Reads `cpu_quota` as a CPU limit. A quota of 0 or -1 sets none.
fn cpu_quota(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    const DEFAULT_PERIOD_US: u64 = 100_000;
    if node.text() == Some("-1") {
        return;
    }
    let Some(quota_us) = reader.quantity(node, microseconds).filter(|quota| *quota > 0) else {
        return;
    };
    let period_us = to
        .cpu_period_us
        .filter(|period| *period > 0)
        .unwrap_or(DEFAULT_PERIOD_US);
    let cpu_millis = quota_us.saturating_mul(1_000).div_ceil(period_us);
    to.spec.limit.get_or_insert_default().cpu_millis = cpu_millis;
    reader.show(
        "resources",
        json!({ "limits": { "cpus": cpus_json(cpu_millis) } }),
    );
}

pub(crate) const HEALTH: &[SchemaKey<HealthCheck>] = &[
    SchemaKey::<HealthCheck>::custom("test", |reader, node, to| {
        let test = match node.text() {
            Some(text) => vec!["CMD-SHELL".to_owned(), text.to_owned()],
            None => reader.plain_texts(node),
        };
        match test.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [] => return,
            ["NONE", ..] => to.none = true,
            ["CMD", ..] => to.command = test[1..].to_vec(),
            ["CMD-SHELL", ..] => to.command = value::shell_command(&test[1..].join(" ")),
            _ => {
                let help = "begin the list with CMD, CMD-SHELL or NONE";
                return reader.bad_value(
                    &node.location,
                    "the health check's 'test' list does not begin with a valid keyword",
                    help,
                );
            }
        }
        reader.show("test", test);
    })
    .export(|object| object.docker_test().into()),
    SchemaKey::<HealthCheck>::custom("x-http", |reader, node, to| {
        to.http = reader.parse(node, "a port and a path, like 8080/ready", |text| {
            value::health_http(text).ok()
        });
        reader.show("http", node.text());
    })
    .note("instead of test: an HTTP request that must succeed, like 8080/ready")
    .export(|object| {
        object
            .http
            .as_ref()
            .map(|http| format!("{}{}", http.port, http.path))
            .into()
    }),
    SchemaKey::<HealthCheck>::field("x-tcp", Number(|object| &mut object.tcp_port))
        .note("instead of test: a port that must accept connections"),
    SchemaKey::custom("disable", |reader, node, to| {
        if reader.boolean(node) == Some(true) {
            (to.none, to.command, to.http, to.tcp_port) = (true, Vec::new(), None, 0);
            reader.show("test", ["NONE"].as_slice());
        }
    }),
    SchemaKey::field("interval", Time(|object| &mut object.interval_ms)),
    SchemaKey::field("timeout", Time(|object| &mut object.timeout_ms)),
    SchemaKey::field("retries", Number(|object| &mut object.retries)),
    SchemaKey::field("start_period", Time(|object| &mut object.start_period_ms)),
    SchemaKey::field("start_interval", Time(|object| &mut object.start_interval_ms)),
];

/// Reads a service's command line. It is recorded for the output of `stack config` even if it is empty.
fn words(reader: &mut StackFileReader<'_>, name: &str, node: &YamlNode) -> Option<Vec<String>> {
    let words = reader.command(node);
    let shown = words.as_ref().map(|words| (name.to_owned(), json!(words)));
    reader.service.shown.extend(shown);
    words
}

fn pull_policy(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let with_text = |text: &str| Some((PullPolicy::parse(text)?, text.to_owned()));
    if let Some((policy, text)) = reader.parse(node, PullPolicy::EXPECTED, with_text) {
        reader.service.pull_policy = Some(policy);
        to.spec.pull_policy = text;
    }
    reader.show("pull_policy", node.text());
}

fn platform(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    // An empty value usually comes from a variable that is not set.
    let Some(text) = reader.text(node).filter(|text| !text.is_empty()) else {
        return;
    };
    match bulkhead_proto::platform::parse(&text) {
        Ok(platform) => to.spec.platform = platform,
        Err(error) => reader.deploy_error(format!("platform: {error}")),
    }
    reader.show("platform", text);
}

fn privileged(reader: &mut StackFileReader<'_>, node: &YamlNode, _: &mut ServiceBuilder) {
    if reader.boolean(node) == Some(true) {
        let what = "a privileged task has root access to its host";
        let help = "remove 'privileged', and request only the access that the application needs: \
            devices, bind mounts or the host's network";
        reader.add(StackFileFindingKind::Privileged, &node.location, what, help);
    }
}

/// Rejects the aliases in `external_links`. A link without one changes nothing, as under Docker.
fn external_links(reader: &mut StackFileReader<'_>, node: &YamlNode, _: &mut ServiceBuilder) {
    for (location, link) in reader.texts(node) {
        if let Some((name, alias)) = link.split_once(':').filter(|(name, alias)| name != alias) {
            let what = format!("an alias for the external service {name} is not supported");
            let help = format!("add {alias} to that service's aliases in a network that both services use");
            reader.add(StackFileFindingKind::Unsupported, &location, what, help);
        }
    }
}

/// Reads `logging`. A driver that would send the logs elsewhere is an error.
fn logging(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let driver = node.get("driver").and_then(|driver| reader.text(driver));
    match driver.as_deref().unwrap_or_default() {
        "none" => {
            to.spec.discard_logs = true;
            reader.show("log_driver", "none");
        }
        "" | "json-file" | "local" => {
            let help = "use 'bulkhead service logs'; logs are limited in size";
            reader.add(
                StackFileFindingKind::Ignored,
                &node.location,
                "logging has no effect",
                help,
            );
        }
        name => {
            let what = format!("the logging driver {name} is not supported");
            let help = "remove the key; each node keeps the logs of its tasks, and can forward them";
            reader.add(StackFileFindingKind::Unsupported, &node.location, what, help);
        }
    }
}

fn runtime(reader: &mut StackFileReader<'_>, node: &YamlNode, _: &mut ServiceBuilder) {
    let is_default = |name: &String| matches!(&**name, "" | "runc" | "io.containerd.runc.v2");
    if let Some(name) = reader.text(node).filter(|name| !is_default(name)) {
        let what = format!("the runtime {name} would replace the cluster's sandbox");
        let help =
            "remove the key; for WebAssembly, use a Linux image that contains the module and its runtime";
        reader.add(StackFileFindingKind::Unsupported, &node.location, what, help);
    }
}

fn cap_add(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let mut added = Vec::new();
    for (location, name) in reader.texts(node) {
        let name = value::capability_name(&name);
        if is_available_capability(&name) {
            added.push(name);
            continue;
        }
        let what = format!("the capability {name} allows operations that the sandbox forbids");
        let help = "remove the capability and test the service: many Compose files request more than the \
            application needs";
        reader.add(StackFileFindingKind::Capability, &location, what, help);
    }
    reader.show("cap_add", added.as_slice());
    // If nothing is dropped, the task already has the default capabilities.
    if to.spec.capabilities_dropped.is_empty() {
        added.retain(|name| !DEFAULT_CAPABILITIES.contains(&name.as_str()));
    }
    to.spec.capabilities_added = added;
}

fn devices(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    const DEVICE_KEYS: &[SchemaKey<[String; 3]>] = &[
        SchemaKey::field("source", Text(|fields| &mut fields[0])),
        SchemaKey::field("target", Text(|fields| &mut fields[1])),
        SchemaKey::field("permissions", Text(|fields| &mut fields[2])),
    ];
    let mut all = Vec::new();
    for item in reader.items(node, mount::LIST_HINT) {
        let mut parts = match item.text() {
            Some(text) => vec![text.to_owned()],
            None => reader.item(item, DEVICE_KEYS, Default::default()).to_vec(),
        };
        parts.retain(|part| !part.is_empty());
        let text = parts.join(":");
        reader.add(
            StackFileFindingKind::Device,
            &item.location,
            DEVICE_NOTE,
            GRANT_DEVICE,
        );
        if let Ok(ServiceMount::Host(device)) = crate::value::mount::device(&text) {
            reader
                .findings
                .mark_grantable(StackFileFindingKind::Device, &item.location);
            // An override file may replace a device.
            to.spec.bind_mounts.retain(|known| known.path != device.path);
            to.spec.bind_mounts.push(device);
            all.push(text);
        }
    }
    reader.show("devices", all);
}

fn devices_json(of: &mut ServiceBuilder) -> Json {
    let one = |device: &BindMount| {
        let permissions = if device.read_only { "r" } else { "rwm" };
        format!("{}:{}:{permissions}", device.source, device.path)
    };
    let devices = of
        .spec
        .bind_mounts
        .iter()
        .filter(|mount| is_device(&mount.source));
    devices.map(one).collect()
}

fn security(reader: &mut StackFileReader<'_>, node: &YamlNode, _: &mut ServiceBuilder) {
    for (location, text) in reader.texts(node) {
        let (name, value) = text.split_once(['=', ':']).unwrap_or((&text, "true"));
        let is_off = value.contains("unconfined")
            || value == "disable"
            || (name, value) == ("no-new-privileges", "false");
        if is_off {
            let what = format!("'{text}' disables part of the sandbox");
            let help = "remove the option: ordinary applications work in the sandbox";
            reader.add(StackFileFindingKind::Unconfined, &location, what, help);
        } else if matches!(name, "seccomp" | "apparmor") && !matches!(value, "builtin" | "docker-default") {
            let what = format!("'{text}' selects a custom profile, which is not supported");
            let help =
                "remove the option: every task has the cluster's own seccomp filter and Landlock rules";
            reader.add(StackFileFindingKind::Unsupported, &location, what, help);
        } else if name != "no-new-privileges" {
            let what = format!("'{text}' has no effect");
            let help = "every task has the cluster's own sandbox, which is stricter than most";
            reader.add(StackFileFindingKind::Ignored, &location, what, help);
        }
    }
}

fn host_namespace(reader: &mut StackFileReader<'_>, node: &YamlNode, _: &mut ServiceBuilder) {
    let Some(text) = reader.text(node) else { return };
    if text == "host" || text.contains(':') {
        let what = format!("with '{text}' the task would share a namespace with its host or another service");
        let help = "remove the setting; to see a node's resources, use 'bulkhead node inspect'";
        reader.add(StackFileFindingKind::HostNamespace, &node.location, what, help);
    } else if !matches!(&*text, "" | "private" | "shareable") {
        let what = format!("the namespace mode '{text}' is not supported");
        let help = "remove the setting; every task has its own namespaces";
        reader.add(StackFileFindingKind::Unsupported, &node.location, what, help);
    }
}

pub(crate) const NETWORK: &[SchemaKey<Vec<String>>] = &[
    SchemaKey::field("aliases", Texts(|list| list)),
    SchemaKey::unread("ipv4_address ipv6_address")
        .unsupported("a service has one stable address, which the cluster assigns: use its name"),
    SchemaKey::unread("link_local_ips mac_address interface_name driver_opts")
        .unsupported("a task has one network interface, which the cluster configures"),
    SchemaKey::unread("priority gw_priority")
        .ignored_with_warning("one interface serves all networks of a task"),
];

fn networks(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let mut shown = Map::new();
    for (name, value) in reader.named(node, "write networks: [NAME]").entries() {
        let aliases = reader.item(value, NETWORK, Vec::new());
        shown.insert(name.to_string(), json!(aliases));
        reader.refer(StackFileFindingKind::UndefinedNetwork, name, &value.location);
        to.spec.networks.push(NetworkMember {
            name: name.to_string(),
            aliases: aliases.iter().map(|alias| alias.to_lowercase()).collect(),
            ..NetworkMember::default()
        });
    }
    reader.show("networks", shown);
}

fn network_mode(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let Some(mode) = reader.text(node) else { return };
    match mode.as_str() {
        "" | "bridge" | "default" => return,
        "none" => {}
        "host" => {
            report_host_network(reader, &node.location);
            to.spec.host_network = true;
        }
        other if other.starts_with("service:") || other.starts_with("container:") => {
            let what = "services cannot share a network namespace";
            let help = "attach both services to one network, where they find each other by name";
            reader.add(StackFileFindingKind::SharedNetwork, &node.location, what, help);
        }
        other => {
            let what = format!("unknown network mode '{other}'");
            reader.bad_value(&node.location, what, "write network_mode: none, or omit the key");
        }
    }
    if matches!(&*mode, "none" | "host") && !to.spec.networks.is_empty() {
        let what = format!("a service with network_mode: {mode} cannot be attached to networks");
        reader.bad_value(&node.location, what, "remove either 'network_mode' or 'networks'");
    }
    reader.show("network_mode", mode);
}

const CONDITIONS: &[&str] = &[
    "service_started",
    "service_healthy",
    "service_completed_successfully",
];

/// The keys of a `depends_on` entry: the condition to wait for, and whether the file must define the dependency.
pub(crate) const DEPENDENCY: &[SchemaKey<(Option<&str>, bool)>] = &[
    SchemaKey::custom("condition", |reader, node, to| {
        to.0 = reader.word(node, CONDITIONS)
    }),
    SchemaKey::field("required", Bool(|object| &mut object.1)),
    SchemaKey::unread("restart")
        .ignored_with_warning("a service is not restarted when a dependency restarts"),
];

fn depends_on(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let mut shown = Map::new();
    for (name, value) in reader.named(node, "write depends_on: [NAME]").entries() {
        let (condition, is_required) = reader.item(value, DEPENDENCY, (None, true));
        if is_required {
            reader.refer(StackFileFindingKind::UndefinedService, name, &value.location);
        }
        let (word, state) = match condition {
            Some("service_completed_successfully") => ("completed", DependencyState::Completed),
            // A task counts as running once its health check passed.
            Some("service_healthy") => ("healthy", DependencyState::Unspecified),
            _ => ("started", DependencyState::Started),
        };
        let service = name.to_string();
        let state = state.into();
        shown.insert(service.clone(), word.into());
        to.depends_on.push((service.clone(), value.location.clone()));
        to.spec.depends_on.push(Dependency { service, state });
    }
    reader.show("depends_on", shown);
}

fn restart(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    let Some(text) = reader.text(node) else { return };
    let (condition, attempts) = text.split_once(':').unwrap_or((&text, ""));
    let condition = match condition {
        "" => return,
        "no" | "false" => RestartCondition::None,
        "always" | "unless-stopped" => RestartCondition::Any,
        "on-failure" => RestartCondition::OnFailure,
        _ => {
            let help = "write no, always, on-failure or unless-stopped";
            return reader.bad_value(&node.location, format!("'{text}' is not a valid condition"), help);
        }
    };
    let attempts = match attempts.parse::<u32>() {
        Ok(attempts) => Some(attempts),
        Err(_) if attempts.is_empty() => None,
        Err(_) => {
            let what = format!("'{attempts}' is not a number of attempts");
            return reader.bad_value(&node.location, what, "write it like on-failure:3");
        }
    };
    let policy = to.spec.restart.get_or_insert_default();
    policy.condition = condition.into();
    policy.max_attempts = attempts.unwrap_or(0);
    let shown = json!({ "condition": RESTART_CONDITION.word(policy.condition), "max_attempts": attempts });
    reader.show("restart", without_empty(shown));
}

fn ulimits(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ServiceBuilder) {
    const LIMIT: &[SchemaKey<[u64; 2]>] = &[
        SchemaKey::custom("soft", |reader, node, to| to[0] = limit(reader, node)),
        SchemaKey::custom("hard", |reader, node, to| to[1] = limit(reader, node)),
    ];
    fn limit(reader: &mut StackFileReader<'_>, node: &YamlNode) -> u64 {
        let number = reader.parse(node, "a whole number", |text| text.parse::<i64>().ok());
        number
            .and_then(|number| number.try_into().ok())
            .unwrap_or(u64::MAX) // -1: no limit
    }
    for (name, value) in reader.entries(node) {
        let [soft, hard] = match value.text() {
            Some(_) => [limit(reader, value); 2],
            None => reader.item(value, LIMIT, [u64::MAX; 2]),
        };
        let name = name.to_string();
        to.spec.ulimits.push(Ulimit { name, soft, hard });
    }
    reader.show("ulimits", ulimits_json(&to.spec.ulimits));
}

/// Returns ulimits in stack file syntax, in which -1 means unlimited.
fn ulimits_json(all: &[Ulimit]) -> Json {
    let limits = |entry: &Ulimit| json!({ "soft": Ulimit::docker_value(entry.soft), "hard": Ulimit::docker_value(entry.hard) });
    all.iter().map(|entry| (&*entry.name, limits(entry))).collect()
}

impl ServiceBuilder {
    /// Builds the service once all of its keys have been read.
    pub(crate) fn finish(self, reader: &mut StackFileReader<'_>, name: &str) -> ServiceDefinition {
        let mut spec = self.spec;
        let is_shown = |state: &StackFileReader<'_>, key: &str| state.service.shown.contains_key(key);
        if spec.global {
            spec.replicas = 0; // computed by the cluster
        } else {
            reader.show("replicas", spec.replicas);
        }
        reader.service.shown.entry("mode").or_insert("replicated".into());
        if !is_shown(reader, "networks") && !is_shown(reader, "network_mode") {
            reader.show("networks", json!({ "default": [] }));
            spec.networks.push(NetworkMember {
                name: "default".to_owned(),
                ..NetworkMember::default()
            });
        }
        names::finish(reader, &mut spec, name, &self.container_name);
        spec.health.take_if(|health| *health == HealthCheck::default());
        for dropped in &mut spec.capabilities_dropped {
            *dropped = value::capability_name(dropped);
        }
        if spec.working_dir.len() > 1 && spec.working_dir.ends_with('/') {
            spec.working_dir.pop();
        }
        spec.labels = value::labels(&self.labels);
        let sysctl = |(name, value)| Sysctl { name, value };
        spec.sysctls = self.sysctls.into_iter().map(sysctl).collect();
        // Sort, so that reordering the file does not change the spec.
        spec.networks.sort_by_key(|network| network.name.clone());
        spec.depends_on
            .sort_by_key(|dependency| dependency.service.clone());
        spec.ulimits.sort_by_key(|limit| limit.name.clone());
        spec.resources.sort_by_key(|resource| resource.name.clone());
        reader.show("mounts", self.mounts);
        let local_mounts = self.local_mounts.into_iter();
        reader
            .local_mounts
            .extend(local_mounts.map(|mount| (name.to_owned(), mount)));
        spec.environment = environment::finish(reader, self.environment, name);
        ServiceDefinition {
            name: name.to_owned(),
            spec,
            ..std::mem::take(&mut reader.service)
        }
    }
}
