//! Writes a running stack as a stack file again. Most keys come from their tables; here are those that name other things in the file.

use std::collections::BTreeMap;

use bulkhead_proto::grant::is_device;
use bulkhead_proto::text::is_made_of;
use bulkhead_proto::wire::{
    ConfigReference, Dependency, DependencyState, FileOwner, NetworkMember, ServiceSpec,
};
use serde_json::{Value, json};

use super::key::{exported, is_empty, without_empty};
use super::service::{Draft, SERVICE};
use crate::mount::SLOT;
use crate::quantity::above_0;

/// Names of secrets and configs, by their ids.
pub(super) type Names = BTreeMap<Vec<u8>, String>;

/// The stack file of these services, and what of them it has no key for.
pub(super) fn document(stack: &str, services: &[ServiceSpec], names: &Names) -> (Value, Vec<String>) {
    let mut export = Export {
        prefix: format!("{stack}_"),
        names,
        document: json!({ "services": {} }),
    };
    let mut lost = Vec::new();
    for spec in services {
        let name = export.short(&spec.name);
        export.document["services"][name] = export.service(spec);
        lost.extend(without_key(spec).map(|what| format!("{}: {what}", spec.name)));
    }
    (export.document, lost)
}

/// What a service has, and no stack file can say.
fn without_key(spec: &ServiceSpec) -> impl Iterator<Item = &'static str> {
    let health = spec.health.clone().unwrap_or_default();
    let schedule = spec.schedule.clone().unwrap_or_default();
    let has_calls = !spec.calls.is_empty() || !spec.callers.is_empty();
    let has_tls = spec.secrets.iter().any(|it| it.tls_port != 0);
    let is_once = spec.restart.unwrap_or_default().once;
    let all = [
        (!spec.files_id.is_empty()).then_some("files that were uploaded with its stack file"),
        has_calls.then_some("whom it may call, and who may call it (--calls, --allow-from)"),
        spec.policy
            .as_ref()
            .map(|_| "its policy ('bulkhead policy show')"),
        spec.workload_api
            .then_some("certificates for its programs (--workload-api)"),
        (spec.sandbox != 0).then_some("its sandbox (--sandbox)"),
        has_tls.then_some("certificates of its ports (--secret NAME,tls=PORT)"),
        (health.http.is_some() || health.tcp_port != 0).then_some("its health check by HTTP or TCP"),
        (schedule.overlap != 0 || schedule.deadline_ms != 0).then_some("how late runs are handled"),
        is_once.then_some("that lost work is not done again (--at-most-once)"),
    ];
    all.into_iter().flatten()
}

struct Export<'a> {
    prefix: String,
    names: &'a Names,
    document: Value,
}

impl Export<'_> {
    /// What the file calls a thing of the stack.
    fn short(&self, name: &str) -> String {
        name.strip_prefix(&self.prefix).unwrap_or(name).to_owned()
    }

    /// Names a resource in the file, and answers what it is called there.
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
        let mut service = exported(SERVICE, &mut Draft::of(spec.clone()));
        service["networks"] = spec.networks.iter().map(|it| self.network(it)).collect();
        service["depends_on"] = spec.depends_on.iter().map(|it| self.dependency(it)).collect();
        service["volumes"] = self.volumes(spec);
        service["configs"] = spec.configs.iter().map(|it| self.config(it)).collect();
        service["secrets"] = self.secrets(spec);
        without_empty(service)
    }

    fn network(&mut self, network: &NetworkMember) -> (String, Value) {
        let is_own = network.name.starts_with(&self.prefix);
        let short = self.resource("networks", &network.name, is_own);
        (short, without_empty(json!({ "aliases": network.aliases })))
    }

    fn dependency(&self, it: &Dependency) -> (String, Value) {
        let condition = match it.state() {
            DependencyState::Unspecified => "service_started",
            DependencyState::Completed => "service_completed_successfully",
        };
        (self.short(&it.service), json!({ "condition": condition }))
    }

    fn volumes(&mut self, spec: &ServiceSpec) -> Value {
        let mut all = Vec::new();
        for it in &spec.volumes {
            let source = (!it.source.is_empty()).then(|| self.resource("volumes", &it.source, true));
            let read_only = it.read_only.then_some(true);
            all.push(
                json!({ "type": "volume", "source": source, "target": it.path, "read_only": read_only }),
            );
        }
        for it in &spec.tmpfs {
            let options = above_0(it.size_bytes).map(|size| json!({ "size": format!("{size}b") }));
            all.push(json!({ "type": "tmpfs", "target": it.path, "tmpfs": options }));
        }
        for it in spec.host_folders.iter().filter(|it| !is_device(&it.source)) {
            let read_only = it.read_only.then_some(true);
            all.push(
                json!({ "type": "bind", "source": it.source, "target": it.path, "read_only": read_only }),
            );
        }
        all.into_iter().map(without_empty).collect()
    }

    fn config(&mut self, config: &ConfigReference) -> Value {
        let name = self.names.get(&config.config_id).unwrap_or(&config.name);
        file(&self.resource("configs", name, false), &config.path, config.owner)
    }

    fn secrets(&mut self, spec: &ServiceSpec) -> Value {
        let mut all = Vec::new();
        for it in spec.secrets.iter().filter(|it| it.tls_port == 0) {
            let source = if it.source.is_empty() {
                &it.name
            } else {
                &it.source
            };
            let name = self.names.get(&it.secret_id).unwrap_or(source);
            let path = if it.path.is_empty() { &it.name } else { &it.path };
            all.push(file(&self.resource("secrets", name, false), path, it.owner));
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

/// The document as YAML. Texts are in quotes, as in JSON, unless they are plain words.
pub(super) fn yaml(value: &Value) -> String {
    let entry = |(key, value): (&String, &Value)| {
        let key = scalar(&key.as_str().into());
        match (value.is_object() || value.is_array()) && !is_empty(value) {
            true => format!("{key}:\n{}", indented(value)),
            false => format!("{key}: {}\n", scalar(value)),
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
            && is_made_of(text, "_-./")
            && !OTHERS.contains(&&*text.to_lowercase())
    };
    match value.as_str() {
        Some(text) if is_plain(text) => text.to_owned(),
        // Where a variable would begin.
        Some(text) => Value::from(text.replace('$', "$$")).to_string(),
        None => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::project::read_document;
    use super::super::spec::specs;
    use super::*;

    #[test]
    fn a_stack_file_comes_back_as_it_was_meant() {
        let text = r#"
services:
  web:
    image: web:1
    command: ["serve", "$$HOME", "yes", "a: b"]
    environment: {A: "1", B: "x=y"}
    labels: {traefik.enable: "true"}
    user: "1000:1000"
    init: true
    read_only: true
    shm_size: 128m
    stop_signal: SIGINT
    stop_grace_period: 3s
    ulimits: {nofile: 1024, memlock: {soft: -1, hard: -1}}
    sysctls: {net.core.somaxconn: 1024}
    healthcheck: {test: ["CMD", "/ok"], interval: 2s, retries: 4}
    ports: ["8080:80", "127.0.0.1:53:53/udp", {target: 81, published: "81", mode: host}]
    networks: {default: {aliases: [www]}, outer: }
    depends_on: {db: {condition: service_healthy}, job: {condition: service_completed_successfully}}
    volumes: ["data:/data:ro", "/cache", {type: tmpfs, target: /t, tmpfs: {size: 1m}}, "/srv/media:/media:ro"]
    secrets: [{source: key, target: other, uid: "5", mode: 0400}, key]
    configs: [{source: conf, target: /etc/conf}]
    x-egress: ["api.example.com:443"]
    x-cluster-api: true
    x-priority: -5
    x-pack: true
    devices: ["/dev/ttyUSB0:/dev/stick:r", /dev/dri]
    deploy:
      replicas: 3
      resources: {limits: {cpus: "0.5", memory: 64m, pids: 9}, reservations: {memory: 32m, generic_resources: [{discrete_resource_spec: {kind: gpu, value: 2}}]}}
      placement:
        constraints: [node.labels.zone==eu, "node.labels.cores>=8"]
        preferences: [{spread: node.labels.rack}]
        max_replicas_per_node: 2
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 3, window: 1m}
      update_config: {parallelism: 0, delay: 10s, order: start-first, failure_action: rollback, max_failure_ratio: 0.1}
      rollback_config: {parallelism: 2, monitor: 1s}
  db: {image: "db:1", volumes: ["shared:/x"]}
  job: {image: "job:1", x-schedule: "0 3 * * * Europe/Berlin"}
  local: {image: "local:1", network_mode: host}
  agent: {image: "agent:1", deploy: {mode: global}, healthcheck: {disable: true}}
networks: {outer: {external: true, name: edge}}
volumes: {data: , shared: {name: "x-{{.Task.Slot}}"}}
secrets: {key: {external: true, name: site-key}}
configs: {conf: {external: true}}
"#;
        let read = |text: &str| {
            let application = read_document(text);
            assert_eq!(application.errors, [], "{text}");
            let mut services = specs("shop", &application).services;
            services.sort_by(|a, b| a.name.cmp(&b.name));
            services
        };
        let before = read(text);
        let (document, lost) = document("shop", &before, &Names::new());
        assert_eq!(lost, [""; 0]);
        let exported = yaml(&document);
        for (after, before) in read(&exported).iter().zip(&before) {
            assert_eq!(after, before, "{exported}");
        }
    }
}
