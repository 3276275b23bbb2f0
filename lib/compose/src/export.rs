//! Exports a running stack as a stack file. Most keys come from the key tables; this module handles those
//! that refer to other parts of the file.

use std::collections::BTreeMap;

use bulkhead_proto::Digest;
use bulkhead_proto::grant::is_device;
use bulkhead_proto::mount::{may_use, size_argument};
use bulkhead_proto::nfs;
use bulkhead_proto::text::is_alphanumeric_or;
use bulkhead_proto::wire::{
    BackupKind, ConfigReference, Dependency, DependencyState, FileOwner, Kind, NetworkMember, ServiceSpec,
    Upstream, Volume, VolumeMount,
};
use serde_json::{Value, json};

use crate::json::{is_empty, without_empty};
use crate::model::BackupDefinition;
use crate::schema::backup::BACKUP;
use crate::schema::builder::ServiceBuilder;
use crate::schema::key::exported;
use crate::schema::policy;
use crate::schema::service::SERVICE;
use crate::value::mount::SLOT;
use crate::value::quantity::nonzero;
use crate::value::tmpfs::short_syntax;

/// A map from the kinds and ids of secrets and configs to their names.
pub type NamesById = BTreeMap<(Kind, Vec<u8>), String>;

/// Returns the stack file for these services, and a list of the settings that it cannot express.
pub fn document(stack: &str, services: &[ServiceSpec], names: &NamesById) -> (Value, Vec<String>) {
    let mut export = StackExporter {
        prefix: format!("{stack}_"),
        names,
        document: json!({ "services": {} }),
    };
    let mut omitted = Vec::new();
    for spec in services.iter().filter(|spec| spec.backup.is_none()) {
        let name = export.short(&spec.name);
        export.document["services"][name] = export.service(spec);
        omitted.extend(unexportable_settings(spec).map(|what| format!("{}: {what}", spec.name)));
    }
    for spec in services.iter().filter(|spec| spec.backup.is_some()) {
        export.backup(spec, services);
        if !spec.constraints.is_empty() || !spec.labels.is_empty() {
            omitted.push(format!("{}: its constraints and labels", spec.name));
        }
    }
    (export.document, omitted)
}

/// Adds `x-size` and `x-replicas` to the volumes of an exported `document`. The volumes of replicas get the size of the largest, because none can shrink.
pub fn add_volume_sizes(document: &mut Value, stack: &str, volumes: &[Volume]) {
    let definitions = document.get_mut("volumes").and_then(Value::as_object_mut);
    for (key, definition) in definitions.into_iter().flatten() {
        let name = definition["name"].as_str();
        let mount = VolumeMount {
            source: name.map_or_else(|| format!("{stack}_{key}"), str::to_owned),
            ..VolumeMount::default()
        };
        let mut mounted = volumes.iter().filter(|volume| may_use(&mount, &volume.name));
        let sizes = Vec::from_iter(mounted.clone().map(|volume| volume.size_bytes));
        if let Some(&bytes) = sizes.iter().max().filter(|_| !sizes.contains(&0)) {
            definition["x-size"] = size_argument(bytes).into();
            if definition["external"] != true
                && let Some(volume) = mounted.find(|volume| volume.replicas > 1)
            {
                definition["x-replicas"] = volume.replicas.into();
            }
        }
    }
}

/// Returns the settings of a service that no stack file key can express.
fn unexportable_settings(spec: &ServiceSpec) -> impl Iterator<Item = &'static str> {
    let prefix = format!("{}_", spec.stack);
    let has_calls = !spec.upstreams.iter().all(|upstream| is_link(spec, upstream))
        || !spec.allow_from.iter().all(|client| client.starts_with(&prefix));
    let all = [
        (!spec.files_id.is_empty()).then_some("files that were uploaded with its stack file"),
        spec.tmpfs
            .iter()
            .any(|mount| mount.has_access_options() && short_syntax(mount).is_none())
            .then_some("the options of a tmpfs whose path has a colon"),
        has_calls.then_some("its upstreams and allowed clients (--upstream, --allow-from)"),
        (spec.policy.is_some() && policy::export(spec).is_none())
            .then_some("its policy ('bulkhead policy show')"),
    ];
    all.into_iter().flatten()
}

/// Returns whether the Compose key `links` can express an upstream, which requires an alias for all ports of
/// a service in the same stack.
fn is_link(spec: &ServiceSpec, upstream: &Upstream) -> bool {
    upstream.port == 0
        && !upstream.alias.is_empty()
        && upstream.service.starts_with(&format!("{}_", spec.stack))
}

struct StackExporter<'a> {
    prefix: String,
    names: &'a NamesById,
    document: Value,
}

impl StackExporter<'_> {
    /// Returns a name without the stack's prefix.
    fn short(&self, name: &str) -> String {
        name.strip_prefix(&self.prefix).unwrap_or(name).to_owned()
    }

    /// Declares a network, volume, config or secret in the exported stack file, and returns its key in that file.
    fn resource(&mut self, kind: &str, name: &str, is_own: bool) -> String {
        let short = self.short(name).replace(SLOT, "slot");
        let short = short.replace(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c), "-");
        let is_plain = format!("{}{short}", self.prefix) == name;
        self.document[kind][&short] = match (is_own, is_plain) {
            (true, true) => json!({}),
            (true, false) => json!({ "name": name }),
            (false, _) => json!({ "external": true, "name": name }),
        };
        short
    }

    fn service(&mut self, spec: &ServiceSpec) -> Value {
        let mut service = exported(SERVICE, &mut ServiceBuilder::from_spec(spec.clone()));
        service["networks"] = spec.networks.iter().map(|member| self.network(member)).collect();
        service["depends_on"] = spec
            .depends_on
            .iter()
            .map(|dependency| self.dependency(dependency))
            .collect();
        let links = spec.upstreams.iter().filter(|upstream| is_link(spec, upstream));
        service["links"] = links
            .map(|link| format!("{}:{}", self.short(&link.service), link.alias))
            .collect();
        let clients = spec.allow_from.iter();
        service["x-allow-from"] = clients
            .filter_map(|client| client.strip_prefix(&self.prefix))
            .collect();
        service["x-policy"] = policy::export(spec).into();
        service["volumes"] = self.volumes(spec);
        service["tmpfs"] = spec.tmpfs.iter().filter_map(short_syntax).collect();
        service["configs"] = spec.configs.iter().map(|config| self.config(config)).collect();
        service["secrets"] = self.secrets(spec);
        service["x-ingress"] = self.routes(spec);
        without_empty(service)
    }

    /// Adds `x-backup` to the volume that the job `spec` backs up, with the settings of its pruning job among `services`.
    fn backup(&mut self, spec: &ServiceSpec, services: &[ServiceSpec]) {
        let Some(job) = spec
            .backup
            .as_ref()
            .filter(|job| job.kind() == BackupKind::Volume)
        else {
            return;
        };
        let limit = spec.limit.unwrap_or_default();
        let mut backup = BackupDefinition {
            repository: job.repository.clone(),
            secret: self.job_secret(spec),
            schedule: spec.schedule.clone().unwrap_or_default().cron,
            memory_bytes: limit.memory_bytes,
            cpu_millis: limit.cpu_millis,
            ..BackupDefinition::default()
        };
        let mut is_mounted = false;
        for other in services {
            match &other.backup {
                None => is_mounted |= other.volumes.iter().any(|mount| mount.source == job.volume),
                Some(pruning) if pruning.kind() == BackupKind::Prune && pruning.volume == job.volume => {
                    backup.keep_ms = pruning.keep_ms;
                    if pruning.avoids_volume_node {
                        backup.prune_secret = self.job_secret(other);
                    }
                }
                Some(_) => {}
            }
        }
        let key = self.resource("volumes", &job.volume, is_mounted);
        self.document["volumes"][key]["x-backup"] = exported(BACKUP, &mut backup);
    }

    /// Declares the only secret of a backup job, and returns its key.
    fn job_secret(&mut self, spec: &ServiceSpec) -> String {
        self.secrets(spec)[0]["source"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    }

    fn network(&mut self, network: &NetworkMember) -> (String, Value) {
        let is_own = network.create || network.name.starts_with(&self.prefix);
        let short = self.resource("networks", &network.name, is_own);
        (short, without_empty(json!({ "aliases": network.aliases })))
    }

    fn dependency(&self, dependency: &Dependency) -> (String, Value) {
        let condition = match dependency.state() {
            DependencyState::Started => "service_started",
            DependencyState::Unspecified => "service_healthy",
            DependencyState::Completed => "service_completed_successfully",
        };
        (self.short(&dependency.service), json!({ "condition": condition }))
    }

    fn volumes(&mut self, spec: &ServiceSpec) -> Value {
        let mut all = Vec::new();
        for mount in &spec.volumes {
            let source = (!mount.source.is_empty()).then(|| self.resource("volumes", &mount.source, true));
            let read_only = mount.read_only.then_some(true);
            all.push(json!({
                "type": "volume",
                "source": source,
                "target": mount.path,
                "read_only": read_only,
                "volume": mount.no_copy.then(|| json!({ "nocopy": true })),
            }));
        }
        for mount in spec.tmpfs.iter().filter(|mount| short_syntax(mount).is_none()) {
            let options = nonzero(mount.size_bytes).map(|size| json!({ "size": format!("{size}b") }));
            all.push(json!({ "type": "tmpfs", "target": mount.path, "tmpfs": options }));
        }
        for mount in spec.bind_mounts.iter().filter(|bind| !is_device(&bind.source)) {
            let read_only = mount.read_only.then_some(true);
            let (kind, source) = match self.nfs_volume(&mount.source) {
                Some(key) => ("volume", key),
                None => ("bind", mount.source.clone()),
            };
            all.push(json!({ "type": kind, "source": source, "target": mount.path, "read_only": read_only }));
        }
        all.into_iter().map(without_empty).collect()
    }

    /// Declares the source of a bind mount as Docker's NFS volume, if it is one, and returns its key. The cluster does not
    /// store the original key.
    fn nfs_volume(&mut self, source: &str) -> Option<String> {
        let (options, device) = nfs::docker_options(source)?;
        let hash = Digest::of(source.as_bytes()).hex();
        let key = format!("nfs-{hash:.12}");
        self.document["volumes"][&key] =
            json!({ "driver_opts": { "type": "nfs", "o": options, "device": device } });
        Some(key)
    }

    fn config(&mut self, config: &ConfigReference) -> Value {
        let name = self
            .names
            .get(&(Kind::Config, config.config_id.clone()))
            .unwrap_or(&config.name);
        file(&self.resource("configs", name, false), &config.path, config.owner)
    }

    fn routes(&mut self, spec: &ServiceSpec) -> Value {
        let mut routes = spec.ingress.clone();
        for route in routes.iter_mut().filter(|route| !route.certificate.is_empty()) {
            route.certificate = self.resource("secrets", &route.certificate, false);
        }
        routes.iter().map(crate::schema::route::exported).collect()
    }

    fn secrets(&mut self, spec: &ServiceSpec) -> Value {
        let mut all = Vec::new();
        for secret in &spec.secrets {
            let source = if secret.source.is_empty() {
                &secret.name
            } else {
                &secret.source
            };
            let name = self
                .names
                .get(&(Kind::Secret, secret.secret_id.clone()))
                .unwrap_or(source);
            let path = if secret.path.is_empty() {
                &secret.name
            } else {
                &secret.path
            };
            let mut entry = file(&self.resource("secrets", name, false), path, secret.owner);
            entry["x-tls"] = nonzero(secret.tls_port).into();
            all.push(without_empty(entry));
        }
        all.into()
    }
}

fn file(source: &str, target: &str, owner: Option<FileOwner>) -> Value {
    let mut file = json!({ "source": source, "target": target });
    if let Some(FileOwner { uid, gid, mode }) = owner {
        file["uid"] = uid.to_string().into();
        file["gid"] = gid.to_string().into();
        file["mode"] = format!("{mode:04o}").into();
    }
    file
}

/// Returns the document as a stack file in JSON, in which `$` is escaped as in [`yaml`].
pub fn json(value: &Value) -> Value {
    match value {
        Value::Object(map) => map
            .iter()
            .map(|(key, value)| (escape(key), json(value)))
            .collect(),
        Value::Array(items) => items.iter().map(json).collect(),
        Value::String(text) => escape(text).into(),
        other => other.clone(),
    }
}

/// Escapes `$`, which would start a variable.
fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

/// Formats the document as YAML. Strings are JSON-quoted unless they are plain words.
pub fn yaml(value: &Value) -> String {
    let entry = |(key, value): (&String, &Value)| {
        let key = scalar(&key.as_str().into());
        if (value.is_object() || value.is_array()) && !is_empty(value) {
            format!("{key}:\n{}", indented(value))
        } else {
            format!("{key}: {}\n", scalar(value))
        }
    };
    let item = |value: &Value| format!("- {}", indented(value).trim_start());
    match value {
        Value::Object(map) => map.iter().map(entry).collect(),
        Value::Array(items) => items.iter().map(item).collect(),
        other => format!("{}\n", scalar(other)),
    }
}

fn indented(value: &Value) -> String {
    yaml(value).lines().map(|line| format!("  {line}\n")).collect()
}

fn scalar(value: &Value) -> String {
    const OTHERS: [&str; 9] = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
    let is_plain = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphabetic())
            && is_alphanumeric_or(text, "_-./")
            && !OTHERS.contains(&&*text.to_lowercase())
    };
    match value.as_str() {
        Some(text) if is_plain(text) => text.to_owned(),
        Some(text) => Value::from(escape(text)).to_string(),
        None => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::loader::read_document;
    use crate::spec::build_specs;

    #[test]
    fn exported_stack_file_loads_to_the_same_service_specs() {
        let text = r#"
services:
  web:
    image: web:1
    pull_policy: every_12h
    command: ["serve", "$$HOME", "yes", "a: b"]
    environment: {A: "1", B: "x=y"}
    labels: {traefik.enable: "true"}
    user: "1000:1000"
    init: true
    tty: true
    stdin_open: true
    group_add: [audio, 44]
    hostname: "web{{.Task.Slot}}"
    domainname: lan
    container_name: front
    links: ["db:ledger"]
    extra_hosts: ["a.example.com:192.0.2.1"]
    dns: 127.0.0.11
    dns_search: [example.com]
    dns_opt: ["ndots:2"]
    read_only: true
    shm_size: 128m
    stop_signal: SIGINT
    stop_grace_period: 3s
    ulimits: {nofile: 1024, memlock: {soft: -1, hard: -1}}
    sysctls: {net.core.somaxconn: 1024}
    healthcheck: {test: ["CMD", "/ok"], interval: 2s, retries: 4}
    ports: ["8080:80", "3000", "9000-9009:90", "127.0.0.1:53:53/udp", {target: 81, published: "81", mode: host}]
    networks: {default: {aliases: [www]}, outer: , spine: }
    depends_on: {db: {condition: service_healthy}, job: {condition: service_completed_successfully}}
    volumes: ["data:/data:ro,nocopy", "saved:/saved", "/cache", {type: tmpfs, target: /t, tmpfs: {size: 1m}}, "/srv/media:/media:ro"]
    tmpfs: ["/u:mode=770,uid=1,gid=2,exec"]
    secrets: [{source: key, target: other, uid: "5", mode: 0400}, key, {source: key, x-tls: 8080}]
    configs: [{source: conf, target: /etc/conf}]
    x-ingress: ["A.test./api/:80", {host: "*.b.test", path: /rpc, port: 81, protocol: h2c, certificate: key}]
    x-egress: ["api.example.com:443"]
    x-allow-from: ["db:80", job]
    x-policy: [{method: GET, resource: /metrics, port: 81, allow: [db, "@outside"]}]
    x-cluster-api: true
    x-priority: -5
    x-pack: true
    x-sandbox: baseline
    x-workload-api: true
    cap_add: [NET_RAW]
    platform: linux/aarch64
    devices: ["/dev/ttyUSB0:/dev/stick:r", /dev/dri]
    deploy:
      replicas: 3
      resources: {limits: {cpus: "0.5", memory: 64m, pids: 9}, reservations: {memory: 32m, generic_resources: [{discrete_resource_spec: {kind: gpu, value: 2}}, {named_resource_spec: {kind: gpu, value: left}}]}}
      placement:
        constraints: [node.labels.zone==eu, "node.labels.cores>=8"]
        preferences: [{spread: node.labels.rack}]
        max_replicas_per_node: 2
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 3, window: 1m, x-lost-after: never, x-at-most-once: true}
      update_config: {parallelism: 0, delay: 10s, order: start-first, failure_action: rollback, max_failure_ratio: 0.1}
      rollback_config: {parallelism: 2, monitor: 1s}
  db: {image: "db:1", volumes: ["shared:/x"], healthcheck: {x-http: 80/ready}}
  job: {image: "job:1", x-schedule: "0 3 * * * Europe/Berlin", x-schedule-overlap: wait, x-schedule-deadline: 1m}
  local: {image: "local:1", network_mode: host, healthcheck: {x-tcp: 80}}
  seed: {image: "seed:1", deploy: {mode: replicated-job}}
  sweep: {image: "sweep:1", restart: "no", deploy: {mode: global-job}}
  agent: {image: "agent:1", deploy: {mode: global}, healthcheck: {disable: true}}
networks: {spine: {name: spine}, outer: {external: true, name: edge}}
volumes: {saved: {x-backup: {repository: "s3:a.test/b", secret: key, schedule: "0 * * * *", keep: 30d, prune_secret: admin, mem_limit: 1g, cpus: 0.5}},
  data: , shared: {name: "x-{{.Task.Slot}}"}}
secrets: {admin: {external: true}, key: {external: true, name: site-key}}
configs: {conf: {external: true}}
"#;
        let read = |text: &str| {
            let application = read_document(text);
            assert_eq!(application.errors, [], "{text}");
            let mut services = build_specs("shop", &application).services;
            services.sort_by(|a, b| a.name.cmp(&b.name));
            services
        };
        let before = read(text);
        let (document, omitted) = document("shop", &before, &NamesById::new());
        assert_eq!(omitted, [""; 0]);
        for exported in [yaml(&document), super::json(&document).to_string()] {
            assert_eq!(read(&exported), before, "{exported}");
        }
    }
}
