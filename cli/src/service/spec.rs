//! From the flags of `service create` and `service update` to a spec. The lists of a spec are here, since each command has other flags
//! for them; the flags that both commands share are in `settings`.

use std::path::PathBuf;

use bulkhead_proto::port::HostPort;
use bulkhead_proto::wire::{
    Call, ConfigReference, Constraint, Egress, Label, NetworkMember, RestartCondition, RestartPolicy,
    SecretReference, ServiceSpec, UpdatePolicy,
};
use bulkhead_proto::{constraint, limits, policy};
use clap::Args;

use super::settings::Settings;
use super::{Waiting, given, value};
use crate::command::{image_name, variable};
use crate::field::{self, flag};
use crate::input;
use crate::mount::{self, Mount};
use crate::quantity::in_millis;
use crate::refusal::{Code, Refusal};
use crate::secret::name;

/// Flags of `service create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The image to run. It is pulled from its registry unless 'bulkhead image ls' lists it
    #[arg(value_parser = image_name)]
    image: String,
    /// Its name
    #[arg(long, value_parser = name)]
    name: String,
    /// How many replicas run
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=i64::from(limits::REPLICAS)))]
    replicas: u32,
    /// Sets an environment variable in each task
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = variable)]
    env: Vec<String>,
    /// A file of NAME=value lines; --env wins over it
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Gives the tasks a secret as the file /run/secrets/NAME. ',target=/PATH' chooses another path, and ',uid=33,gid=33,mode=0440' another owner
    /// and mode. With ',tls=443' the secret is a certificate with its key (PEM), with which the cluster terminates TLS at the published port 443:
    /// the program receives plain text, and never sees the key
    #[arg(long, value_name = "NAME[,target=PATH][,tls=PORT]", value_parser = given::secret)]
    secret: Vec<SecretReference>,
    /// Gives the tasks a config as the file /NAME. ',target=/PATH' chooses another path
    #[arg(long, value_name = "NAME[,target=PATH]", value_parser = given::config)]
    config: Vec<ConfigReference>,
    /// Opens a port on every worker, and forwards it to a port of the replicas, wherever they run: 80:8080, 53:53/udp,
    /// 6000-6002:5000-5002, or 127.0.0.1:8080:80 for programs of the worker alone. With published=PORT,target=TASK_PORT,mode=host
    /// only workers that run a replica open it, and forward to that replica
    #[arg(short, long, value_name = "PORT:TASK_PORT", value_parser = flag(field::published_ports))]
    publish: Vec<value::Ports>,
    /// Services that its programs call, by name: 'api' on any port, 'db:5432' on this one, 'database=db:5432' by another name,
    /// too. Each has to name this service in its own --allow-from
    #[arg(long, value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',', value_parser = value::call)]
    calls: Vec<Call>,
    /// Other services that may call this one. Published ports are not limited by it: whoever reaches a worker can call them
    #[arg(long, value_name = "SERVICE", value_delimiter = ',', value_parser = field::member_name)]
    allow_from: Vec<String>,
    /// Gives its programs certificates of their own, to speak mutual TLS themselves: SPIFFE's Workload API is where their
    /// variable SPIFFE_ENDPOINT_SOCKET says
    #[arg(long)]
    workload_api: bool,
    /// Lets its programs look at the cluster: Docker's API, at http://cluster.internal:2375 as their variable DOCKER_HOST says, shows them its
    /// services, tasks, nodes and networks. For reverse proxies and monitoring
    #[arg(long)]
    cluster_api: bool,
    /// Hosts outside of the cluster that its programs may call: api.example.com:443, '*.debian.org:443', 10.1.2.0/24:5432, or 'any'.
    /// All others are refused
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value::egress)]
    egress: Vec<Egress>,
    /// A placement constraint that a node must meet: node.labels.zone==eu, !=, 'node.labels.zone in eu,us', 'node.labels.ssd exists', node.labels.cores>=8
    #[arg(long, value_name = "KEY==VALUE", value_parser = flag(field::constraint))]
    constraint: Vec<Constraint>,
    /// Joins a network that 'bulkhead network ls' lists; its services may call each other. ',alias=NAME' gives this service a further
    /// name in it
    #[arg(long, value_name = "NAME[,alias=NAME]", value_parser = value::network)]
    network: Vec<NetworkMember>,
    /// 'replicated' runs as many replicas as --replicas says, 'global' one on each node. A job is not started again once it has succeeded
    #[arg(long, value_name = "replicated|global|job|global-job", value_parser = mode)]
    mode: Option<Mode>,
    /// A label, key=value
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = field::label_value)]
    label: Vec<Label>,
    #[command(flatten)]
    settings: Settings,
    /// A volume, which outlives its tasks: NAME:/path, or NAME:/path:ro to only read it. It is created if it does not exist; with
    /// {{.Task.Slot}} in its name each replica has its own. /srv/media:/media is a folder of the host, which needs an offer of
    /// the host and a grant ('bulkhead grant --help')
    #[arg(short, long, value_name = "NAME:/PATH", value_parser = flag(mount::volume))]
    volume: Vec<Mount>,
    /// The same in full: type=volume,source=NAME,target=/path[,readonly], type=tmpfs,target=/path[,tmpfs-size=64m] or
    /// type=bind,source=/path,target=/path[,readonly]
    #[arg(long, value_name = "type=…,target=…", value_parser = flag(mount::mount))]
    mount: Vec<Mount>,
    /// A device of the host, like /dev/ttyUSB0, or a folder of them; ':PATH' gives it another place in /dev, ':r' lets tasks only read it. It needs an
    /// offer and a grant as a folder does
    #[arg(long, value_name = "DEVICE[:PATH][:r]", value_parser = mount::device)]
    device: Vec<Mount>,
    /// A writable folder in memory, PATH or PATH:size=64m
    #[arg(long, value_name = "PATH", value_parser = flag(mount::tmpfs))]
    tmpfs: Vec<Mount>,
    #[command(flatten)]
    pub(super) waiting: Waiting,
    /// The command to run in place of the image's entrypoint and command. If it begins with an option, like -c fast=on, it is passed to the entrypoint
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// Flags of `service update` that change the spec.
#[derive(Debug, Args)]
pub(crate) struct Changes {
    /// Another image
    #[arg(long, value_parser = image_name)]
    pub(super) image: Option<String>,
    /// How many replicas run
    #[arg(long, value_parser = clap::value_parser!(u32).range(..=i64::from(limits::REPLICAS)))]
    replicas: Option<u32>,
    /// Sets NAME=value
    #[arg(long, value_name = "NAME=VALUE", value_parser = variable)]
    env_add: Vec<String>,
    /// Removes a variable
    #[arg(long, value_name = "NAME")]
    env_rm: Vec<String>,
    /// Sets a label, key=value
    #[arg(long, value_name = "KEY=VALUE", value_parser = field::label_value)]
    label_add: Vec<Label>,
    /// Removes a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Gives the tasks a secret, as --secret of 'service create' does
    #[arg(long, value_name = "NAME[,target=PATH][,tls=PORT]", value_parser = given::secret)]
    secret_add: Vec<SecretReference>,
    /// Takes a secret from the tasks
    #[arg(long, value_name = "NAME")]
    secret_rm: Vec<String>,
    /// Gives the tasks a config, as --config of 'service create' does
    #[arg(long, value_name = "NAME[,target=PATH]", value_parser = given::config)]
    config_add: Vec<ConfigReference>,
    /// Takes a config from the tasks
    #[arg(long, value_name = "NAME")]
    config_rm: Vec<String>,
    /// Adds a volume or folder of the host, as --volume of 'service create', in place of what is at that path
    #[arg(long, value_name = "NAME:/PATH", value_parser = flag(mount::volume))]
    volume_add: Vec<Mount>,
    /// Removes the volume or folder of the host at this path of the tasks; it stays as it is
    #[arg(long, value_name = "PATH", visible_alias = "device-rm")]
    volume_rm: Vec<String>,
    /// Adds a device, as --device of 'service create'
    #[arg(long, value_name = "DEVICE[:PATH][:r]", value_parser = mount::device)]
    device_add: Vec<Mount>,
    /// Adds a constraint, as --constraint of 'service create'
    #[arg(long, value_name = "KEY==VALUE", value_parser = flag(field::constraint))]
    constraint_add: Vec<Constraint>,
    /// Removes a constraint
    #[arg(long, value_name = "KEY==VALUE", value_parser = flag(field::constraint))]
    constraint_rm: Vec<Constraint>,
    /// Adds a writable folder in memory, in place of the one at that path
    #[arg(long, value_name = "PATH", value_parser = flag(mount::tmpfs))]
    tmpfs_add: Vec<Mount>,
    /// Removes the tmpfs mount at this path
    #[arg(long, value_name = "PATH")]
    tmpfs_rm: Vec<String>,
    /// Puts it into a network, as --network of 'service create'. Its tasks run on
    #[arg(long, value_name = "NAME[,alias=NAME]", value_parser = value::network)]
    network_add: Vec<NetworkMember>,
    /// Takes it out of a network
    #[arg(long, value_name = "NAME")]
    network_rm: Vec<String>,
    /// Replaces the tasks even if nothing else changes
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    settings: Settings,
    /// Publishes a port as --publish of 'service create' does, and replaces what that port of the workers was forwarded to
    #[arg(long, value_name = "PORT:TASK_PORT", value_parser = flag(field::published_ports))]
    publish_add: Vec<value::Ports>,
    /// No longer publishes this port of the workers, like 80 or 53/udp
    #[arg(long, value_name = "PORT", value_parser = field::host_port)]
    publish_rm: Vec<HostPort>,
    /// Lets its programs call a service, as --calls of 'service create' does
    #[arg(long, value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',', value_parser = value::call)]
    calls_add: Vec<Call>,
    /// Takes a service, or one port of it, off --calls
    #[arg(long, value_name = "[ALIAS=]SERVICE[:PORT]", value_delimiter = ',')]
    calls_rm: Vec<String>,
    /// Lets a service call this one. Its tasks run on
    #[arg(long, value_name = "SERVICE", value_delimiter = ',', value_parser = field::member_name)]
    allow_from_add: Vec<String>,
    /// Takes a service off --allow-from, and ends its connections. If a permission of the policy names that service, it can still send
    /// the requests that the permission allows
    #[arg(long, value_name = "SERVICE", value_delimiter = ',')]
    allow_from_rm: Vec<String>,
    /// Whether its programs get certificates of their own, as with --workload-api of 'service create'
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    workload_api: Option<bool>,
    /// Whether they may look at the cluster, as with --cluster-api of 'service create'
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    cluster_api: Option<bool>,
    /// Lets its programs call a place outside of the cluster
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value::egress)]
    egress_add: Vec<Egress>,
    /// Takes a host off --egress
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = value::egress)]
    egress_rm: Vec<Egress>,
}

/// How many tasks there are, and whether they end.
#[derive(Debug, Clone, Copy, Default)]
struct Mode {
    global: bool,
    job: bool,
}

fn mode(text: &str) -> Result<Mode, String> {
    let (global, job) = match text {
        "replicated" => (false, false),
        "global" => (true, false),
        "job" | "replicated-job" => (false, true),
        "global-job" => (true, true),
        _ => return Err("write replicated, global, job or global-job".into()),
    };
    Ok(Mode { global, job })
}

/// What holds where nothing else is said.
pub(crate) fn defaults() -> ServiceSpec {
    ServiceSpec {
        restart: Some(RestartPolicy {
            condition: RestartCondition::Any.into(),
            delay_ms: in_millis(limits::RESTART_DELAY),
            ..Default::default()
        }),
        update: Some(UpdatePolicy {
            parallelism: limits::UPDATE_PARALLELISM,
            monitor_ms: in_millis(limits::UPDATE_MONITOR),
            ..Default::default()
        }),
        stop_grace_ms: in_millis(limits::STOP_GRACE),
        ..Default::default()
    }
}

impl Create {
    /// The spec that these flags ask for; what they do not say is left to the cluster's defaults.
    pub(super) fn spec(self) -> Result<ServiceSpec, Refusal> {
        let mode = self.mode.unwrap_or_default();
        let mut spec = ServiceSpec {
            name: self.name,
            labels: self.label,
            // The cluster counts those of a global service.
            replicas: if mode.global { 0 } else { self.replicas },
            global: mode.global,
            image_name: self.image,
            arguments: self.command,
            secrets: self.secret,
            configs: self.config,
            constraints: self.constraint,
            networks: self.network,
            ports: self.publish.concat(),
            calls: self.calls,
            callers: self.allow_from,
            egress: self.egress,
            workload_api: self.workload_api,
            sees_cluster: self.cluster_api,
            ..defaults()
        };
        for path in &self.env_file {
            let content = input::needed(path, field::ENVIRONMENT_FILE_BYTES)?;
            set_variables(&mut spec, &field::environment_file(&content)?);
        }
        set_variables(&mut spec, &self.env);
        if mode.job {
            spec.restart.get_or_insert_default().condition = RestartCondition::OnFailure.into();
        }
        self.settings.apply(&mut spec);
        // No program is called like an option: these are for the image's entrypoint.
        let program = spec.arguments.first().is_some_and(|it| !it.starts_with('-'));
        if program && spec.command.is_empty() {
            spec.command = std::mem::take(&mut spec.arguments);
        }
        for mount in [self.volume, self.tmpfs, self.mount, self.device].concat() {
            mount.add_to(&mut spec);
        }
        Ok(spec)
    }
}

impl Changes {
    /// Services that were taken off --allow-from, and can still call since a permission names them.
    pub(super) fn still_named(&self, spec: &ServiceSpec) -> impl Iterator<Item = &String> {
        let is_named = |name: &&String| policy::callers(spec).any(|it| it == *name);
        self.allow_from_rm.iter().filter(is_named)
    }

    /// Changes a spec as the flags say. What a flag removes is gone before its twin adds anything.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), Refusal> {
        if let Some(image) = &self.image {
            set_image(spec, image);
        }
        spec.replicas = self.replicas.unwrap_or(spec.replicas);
        spec.forced += u64::from(self.force);
        spec.workload_api = self.workload_api.unwrap_or(spec.workload_api);
        spec.sees_cluster = self.cluster_api.unwrap_or(spec.sees_cluster);
        self.settings.apply(spec);

        let is_variable = |entry: &String, name: &String| variable_name(entry) == name;
        remove(&mut spec.environment, &self.env_rm, is_variable)
            .map_err(|name| missing("--env-rm", format!("has no variable '{name}'")))?;
        set_variables(spec, &self.env_add);
        spec.labels.retain(|label| !self.label_rm.contains(&label.key));
        replace(&mut spec.labels, &self.label_add, |it| it.key.clone());
        remove(&mut spec.secrets, &self.secret_rm, |it, name| it.name == *name)
            .map_err(|name| missing("--secret-rm", format!("has no secret '{name}'")))?;
        let place = |it: &SecretReference| (it.name.clone(), it.path.clone(), it.tls_port);
        replace(&mut spec.secrets, &self.secret_add, place);
        remove(&mut spec.configs, &self.config_rm, |it, name| it.name == *name)
            .map_err(|name| missing("--config-rm", format!("has no config '{name}'")))?;
        replace(&mut spec.configs, &self.config_add, |it| it.path.clone());
        for path in self.volume_rm.chunks(1) {
            remove(&mut spec.host_folders, path, |it, path| it.path == *path)
                .or_else(|_| remove(&mut spec.volumes, path, |it, path| it.path == *path))
                .map_err(|path| missing("--volume-rm", format!("has no volume at '{path}'")))?;
        }
        for volume in self.volume_add.iter().chain(&self.device_add) {
            volume.clone().add_to(spec);
        }
        remove(&mut spec.constraints, &self.constraint_rm, Constraint::eq)
            .map_err(constraint::text)
            .map_err(|text| missing("--constraint-rm", format!("has no constraint {text}")))?;
        replace(&mut spec.constraints, &self.constraint_add, Constraint::clone);
        remove(&mut spec.tmpfs, &self.tmpfs_rm, |it, path| it.path == *path)
            .map_err(|path| missing("--tmpfs-rm", format!("has no folder in memory at '{path}'")))?;
        self.tmpfs_add.iter().for_each(|it| it.clone().add_to(spec));
        remove(&mut spec.networks, &self.network_rm, |it, name| it.name == *name)
            .map_err(|name| missing("--network-rm", format!("is not in the network '{name}'")))?;
        replace(&mut spec.networks, &self.network_add, |it| it.name.clone());

        remove(&mut spec.ports, &self.publish_rm, |it, at| it.on_host() == *at)
            .map_err(|port| missing("--publish-rm", format!("does not publish port {port}")))?;
        for port in self.publish_add.concat() {
            spec.ports.retain(|it| !it.overlaps(&port));
            spec.ports.push(port);
        }
        remove(&mut spec.calls, &self.calls_rm, is_call)
            .map_err(|name| missing("--calls-rm", format!("does not call '{name}'")))?;
        let callee = |it: &Call| (it.service.clone(), it.port);
        replace(&mut spec.calls, &self.calls_add, callee);
        remove(&mut spec.callers, &self.allow_from_rm, String::eq).map_err(|name| {
            missing(
                "--allow-from-rm",
                format!("does not have '{name}' in --allow-from"),
            )
        })?;
        add(&mut spec.callers, &self.allow_from_add);
        remove(&mut spec.egress, &self.egress_rm, Egress::eq)
            .map_err(value::egress_text)
            .map_err(|place| missing("--egress-rm", format!("may not call '{place}'")))?;
        add(&mut spec.egress, &self.egress_add);
        Ok(())
    }
}

/// Gives a spec another image. The manager resolves the name anew; a digest that stayed would pin the old image.
pub(crate) fn set_image(spec: &mut ServiceSpec, name: &str) {
    name.clone_into(&mut spec.image_name);
    spec.image_id.clear();
    spec.image_digest.clear();
}

/// Whether the text names this call: by its service, with its port, or with its alias too.
fn is_call(call: &Call, text: &String) -> bool {
    call.service == *text
        || value::called(&call.service, call.port) == *text
        || value::call_text(call) == *text
}

/// Appends the entries that the list does not have yet.
fn add<T: Clone + PartialEq>(list: &mut Vec<T>, new: &[T]) {
    for it in new {
        if !list.contains(it) {
            list.push(it.clone());
        }
    }
}

/// Appends entries, and removes older ones that have the same key.
fn replace<T: Clone, K: PartialEq>(list: &mut Vec<T>, new: &[T], key: impl Fn(&T) -> K) {
    for it in new {
        list.retain(|known| key(known) != key(it));
        list.push(it.clone());
    }
}

/// Removes the entries that the names mean. The error is a name that means none, which is most likely a typing mistake.
fn remove<'a, T, N>(list: &mut Vec<T>, names: &'a [N], means: impl Fn(&T, &N) -> bool) -> Result<(), &'a N> {
    for name in names {
        if list.extract_if(.., |it| means(it, name)).count() == 0 {
            return Err(name);
        }
    }
    Ok(())
}

fn missing(flag: &str, what: String) -> Refusal {
    let help = "'bulkhead service inspect' shows what it has";
    Refusal::new(Code::NotFound, flag, format!("the service {what}"), help)
}

fn variable_name(entry: &str) -> &str {
    entry.split_once('=').map_or(entry, |(name, _)| name)
}

/// Sets each variable in its place, or at the end.
fn set_variables(spec: &mut ServiceSpec, entries: &[String]) {
    for entry in entries {
        let mut known = spec.environment.iter_mut();
        match known.find(|it| variable_name(it) == variable_name(entry)) {
            Some(known) => known.clone_from(entry),
            None => spec.environment.push(entry.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::settings::json;
    use super::*;
    use clap::Parser;
    use serde_json::json;

    #[derive(Debug, Parser)]
    struct CreateLine {
        #[command(flatten)]
        create: Create,
    }

    #[derive(Debug, Parser)]
    struct UpdateLine {
        #[command(flatten)]
        changes: Changes,
    }

    fn created(line: &str) -> Result<ServiceSpec, String> {
        let words = std::iter::once("create").chain(line.split_whitespace());
        let line = CreateLine::try_parse_from(words).map_err(|e| e.to_string())?;
        line.create.spec().map_err(|e| e.to_string())
    }

    #[test]
    fn every_flag_of_create_reaches_the_spec() {
        let spec = created(
            "--name web web:1 --replicas 3 --env A=1 -e A=2 --secret db-password --secret site,tls=8080 --publish 8080:80 \
             --constraint node.role==worker --reserve-cpu 0.5 --reserve-memory 64m --limit-cpu 1 --limit-memory 128m \
             --limit-pids 9 --restart-condition on-failure --restart-delay 1s --restart-max-attempts 3 --label a=b \
             --calls api,db:5432 --allow-from proxy --egress *.A.org:443,any --user 1000 --tmpfs /cache --stop-grace-period 3s -- /bin/x --flag -d",
        )
        .expect("a good line");
        let json = json(&spec);
        for (pointer, want) in [
            ("/name", json!("web")),
            ("/image", json!("web:1")),
            ("/replicas", json!(3)),
            ("/environment", json!(["A=2"])),
            ("/secrets/0/name", json!("db-password")),
            ("/secrets/0/tls_port", json!(null)),
            ("/secrets/1/name", json!("site")),
            ("/secrets/1/tls_port", json!(8080)),
            (
                "/ports/0",
                json!({ "host": 8080, "target": 80, "mode": "every-worker", "protocol": "tcp", "address": null }),
            ),
            ("/egress", json!(["*.a.org:443", "any"])),
            ("/constraints/0", json!("node.role==worker")),
            (
                "/reservation",
                json!({ "cpu_millis": 500, "memory_bytes": 64 << 20 }),
            ),
            ("/limit/cpu_millis", json!(1000)),
            ("/limit/memory_bytes/value", json!(128 << 20)),
            ("/limit/pids/value", json!(9)),
            ("/restart/condition", json!("on-failure")),
            ("/restart/delay_ms", json!(1000)),
            ("/restart/max_attempts", json!(3)),
            ("/labels/a", json!("b")),
            ("/user", json!("1000")),
            ("/calls", json!(["api", "db:5432"])),
            ("/allow_from", json!(["proxy"])),
            ("/tmpfs/0/path", json!("/cache")),
            ("/stop_grace_ms", json!(3000)),
            ("/command", json!(["/bin/x", "--flag", "-d"])),
        ] {
            assert_eq!(json.pointer(pointer), Some(&want), "{pointer}");
        }
    }

    #[test]
    fn who_says_no_time_gets_none_and_not_the_usual() {
        let spec =
            created("--name web web:1 --stop-grace-period 0s --update-monitor 0s").expect("a good line");
        assert_eq!(
            (spec.stop_grace_ms, spec.update.map(|it| it.monitor_ms)),
            (1, Some(1))
        );
    }

    #[test]
    fn what_stands_after_the_dashes_is_a_program_or_options_for_the_images_own() {
        for (line, command, arguments) in [
            ("-- /bin/sh -c x", "/bin/sh -c x", ""),
            ("-- -c fast=on", "", "-c fast=on"),
            ("--entrypoint /a --entrypoint b -- c", "/a b", "c"),
            ("", "", ""),
        ] {
            let spec = created(&format!("--name web web:1 {line}")).expect(line);
            assert_eq!(
                (spec.command.join(" "), spec.arguments.join(" ")),
                (command.into(), arguments.into())
            );
        }
    }

    #[test]
    fn what_is_not_said_is_the_safe_default() {
        let spec = json(&created("--name web web:1").expect("a short line"));
        assert_eq!(
            spec["limit"]["memory_bytes"],
            json!({ "value": 256 << 20, "default": true })
        );
        assert_eq!(spec["limit"]["pids"], json!({ "value": 512, "default": true }));
        assert_eq!(spec["restart"]["condition"], "any");
        assert_eq!(spec["replicas"], 1);
    }

    #[test]
    fn a_wrong_line_names_its_mistake() {
        for (line, part) in [
            ("web:1", "--name"),
            ("--name Web web:1", "BH-E0002"),
            ("--name web web:1 --replicas 100001", "100001"),
            ("--name web web:1 --publish 80:0", "not a port"),
            ("--name web web:1 --limit-memory lots", "BH-E0001"),
            ("--name web web:1 --calls db:x", "not a port"),
            ("--name web web:1 --egress a.org", "has no port"),
            ("--name web web:1 --egress 127.0.0.1:80", "not outside"),
            ("--name web web:1 --restart-condition sometimes", "on-failure"),
            ("--name web web:1 command", "unexpected"),
            ("--name web web:1 --privileged", "--privileged"),
            ("--name web web:1 --env-file /nonexistent", "BH-E0010"),
        ] {
            let refused = created(line).expect_err(line);
            assert!(refused.contains(part), "{line}: {refused}");
        }
    }

    #[test]
    fn an_update_changes_what_it_names_and_nothing_else() {
        let before = ServiceSpec {
            image_id: vec![1],
            image_digest: vec![2],
            ..created("--name web web:1 -e A=1 -e B=2 --label x=1 --limit-memory 64m").expect("a good line")
        };
        let update = |line: &str| {
            let words = std::iter::once("update").chain(line.split_whitespace());
            let line = UpdateLine::try_parse_from(words).map_err(|e| e.to_string())?;
            let mut spec = before.clone();
            line.changes.apply(&mut spec).map_err(|e| e.to_string())?;
            Ok::<_, String>(spec)
        };
        let replicas = update("--replicas 5").expect("a good line");
        assert_eq!((replicas.replicas, &replicas.image_id), (5, &vec![1]));
        let image = update("--image web:2").expect("a good line");
        assert_eq!(
            (
                image.image_name.as_str(),
                image.image_id.len(),
                image.image_digest.len()
            ),
            ("web:2", 0, 0)
        );
        let env = update("--env-add B=3 --env-add C=4 --env-rm A").expect("a good line");
        assert_eq!(env.environment, ["B=3", "C=4"]);
        let secrets = update("--secret-add a --secret-add b").expect("a good line");
        let names: Vec<&str> = secrets.secrets.iter().map(|it| &*it.name).collect();
        assert_eq!(names, ["a", "b"]);
        assert!(update("--secret-rm a").is_err());
        for wrong in ["a,443", "a,tls=0", "a,tls=70000", "a,", ",tls=443"] {
            assert!(update(&format!("--secret-add {wrong}")).is_err(), "{wrong}");
        }
        let limits = update("--limit-pids 7 --label-add x=2")
            .expect("a good line")
            .limit
            .unwrap_or_default();
        assert_eq!((limits.pids, limits.memory_bytes), (7, 64 << 20));
        assert!(update("--env-rm Z").is_err());
        let calls = update("--calls-add api,db:5432 --allow-from-add a,b").expect("a good line");
        assert_eq!((calls.calls.len(), calls.callers.len()), (2, 2));
        assert!(update("--calls-rm api").is_err() && update("--allow-from-rm a").is_err());
        let reach =
            update("--egress-add a.org:1,any --publish-add 80:1 --publish-add 80:2").expect("a good line");
        assert_eq!(
            (reach.egress.len(), reach.ports.len(), reach.ports[0].target),
            (2, 1, 2)
        );
        assert!(update("--egress-rm any").is_err() && update("--publish-rm 80").is_err());
        assert_eq!(
            update("").as_ref(),
            Ok(&before),
            "the same again: a paused update goes on"
        );
    }
}
