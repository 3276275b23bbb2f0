//! Translates a Docker service spec into a stack file with that one service, so that the same validation
//! rules and error messages apply.

use bulkhead_compose::{service_of, without_empty};
use bulkhead_docker_api::{find_by_selector, view};
use bulkhead_proto::wire::{PublishedPort, ServiceSpec};
use serde_json::{Map, Value, json};

use crate::commands::service::set_image;

/// A service spec translated from Docker's format.
pub(super) struct TranslatedSpec {
    pub(super) spec: ServiceSpec,
    /// Warnings about settings that were not applied as requested.
    pub(super) notes: Vec<String>,
}

/// Translates a service spec. `networks` are the cluster's networks, which the spec may refer to by id.
pub(super) fn read(spec: &Value, networks: &[Value]) -> Result<TranslatedSpec, String> {
    let name = spec["Name"].as_str().unwrap_or_default();
    let stack = spec["Labels"][view::STACK_LABEL].as_str().unwrap_or_default();
    let (mut read, notes) = service_of(&document(name, spec, networks)?)?;
    stack.clone_into(&mut read.stack);
    read.force_update = spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or(0);
    Ok(TranslatedSpec { spec: read, notes })
}

/// Applies to `current` only the differences between `shown` and `requested`, because Docker's API cannot
/// express many of a service's settings.
pub(super) fn apply_changes(
    current: &ServiceSpec,
    shown: &Value,
    requested: &Value,
    networks: &[Value],
) -> Result<TranslatedSpec, String> {
    let (mut shown, mut requested) = (shown.clone(), requested.clone());
    remove_equal_entries(&mut shown, &mut requested, &["Name", "Labels", "TaskTemplate"]);
    for part in ["/TaskTemplate", "/TaskTemplate/ContainerSpec"] {
        if let (Some(shown), Some(requested)) = (shown.pointer_mut(part), requested.pointer_mut(part)) {
            remove_equal_entries(shown, requested, &["ContainerSpec", "Image"]);
        }
    }
    let before = read(&shown, networks)?.spec;
    let TranslatedSpec { spec: after, notes } = read(&requested, networks)?;
    let mut spec = current.clone();
    macro_rules! take {
        ($($field:ident)*) => {
            $(if after.$field != before.$field {
                spec.$field = after.$field;
            })*
        };
    }
    take!(labels replicas command arguments environment user tmpfs secrets configs ports constraints reservation
        limit restart update rollback stop_grace_ms read_only volumes health working_dir stop_signal init ulimits sysctls
        shm_bytes capabilities_added capabilities_dropped networks global max_replicas_per_node force_update spread bind_mounts resources host_network);
    preserve_native_settings(current, &mut spec);
    if after.image_name != before.image_name {
        set_image(&mut spec, &after.image_name);
    }
    Ok(TranslatedSpec { spec, notes })
}

/// Preserves settings that Docker cannot express within the changed fields: TLS certificates and addresses of
/// ports, and run-at-most-once.
fn preserve_native_settings(current: &ServiceSpec, spec: &mut ServiceSpec) {
    if spec.secrets != current.secrets {
        let sites = current.secrets.iter().filter(|secret| secret.tls_port != 0);
        spec.secrets.extend(sites.cloned());
    }
    if spec.ports != current.ports {
        let mut known: Vec<&PublishedPort> = current.ports.iter().collect();
        for port in &mut spec.ports {
            let same = |old: &&PublishedPort| (old.host, old.udp) == (port.host, port.udp);
            let found = known.iter().position(same).map(|at| known.remove(at));
            if let Some(address) = found.and_then(PublishedPort::listen_address) {
                *port = port.clone().with_listen_address(address);
            }
        }
        let is_published = |at: u32| spec.ports.iter().any(|port| port.host == at);
        spec.secrets
            .retain(|secret| secret.tls_port == 0 || is_published(secret.tls_port));
    }
    if let Some((restart, known)) = spec.restart.as_mut().zip(current.restart) {
        restart.once = known.once;
    }
}

/// Removes from both objects the entries that are equal in both, except for the keys in `kept`.
fn remove_equal_entries(one: &mut Value, other: &mut Value, kept: &[&str]) {
    let (Some(one), Some(other)) = (one.as_object_mut(), other.as_object_mut()) else {
        return;
    };
    one.retain(|key, value| {
        let is_forgotten = other.get(key) == Some(value) && !kept.contains(&&**key);
        if is_forgotten {
            other.remove(key);
        }
        !is_forgotten
    });
}

/// Keys whose values Docker gives in nanoseconds.
const DURATION_KEYS: [&str; 7] = [
    "Delay",
    "Monitor",
    "Window",
    "Interval",
    "Timeout",
    "StartPeriod",
    "StartInterval",
];

/// Converts an object's keys and durations to stack file syntax: `StartPeriod` becomes `start_period`.
fn to_stack_syntax(of: &Value) -> Value {
    let entry = |(name, value): (&String, &Value)| {
        let is_time = DURATION_KEYS.contains(&&**name);
        let mut plain = String::new();
        for letter in name.chars() {
            if letter.is_ascii_uppercase() && !plain.is_empty() {
                plain.push('_');
            }
            plain.push(letter.to_ascii_lowercase());
        }
        (
            plain,
            if is_time {
                to_duration(value)
            } else {
                value.clone()
            },
        )
    };
    without_empty(of.as_object().into_iter().flatten().map(entry).collect())
}

/// Formats nanoseconds as a duration, or returns null for zero.
fn to_duration(nanos: &Value) -> Value {
    let nanos = nanos.as_u64().filter(|nanos| *nanos > 0);
    nanos.map(|nanos| format!("{}ms", nanos / 1_000_000)).into()
}

/// Returns the number, or null for 0, which means unset.
fn nonzero(value: &Value) -> Value {
    value.as_u64().filter(|number| *number > 0).into()
}

fn map_array(list: &Value, one: impl FnMut(&Value) -> Value) -> Value {
    list.as_array().into_iter().flatten().map(one).collect()
}

fn resource_amounts(amounts: &Value) -> Value {
    let cpus = amounts["NanoCPUs"].as_f64().filter(|nanos| *nanos > 0.0);
    let counted = |resource: &Value| json!({ "discrete_resource_spec": to_stack_syntax(&resource["DiscreteResourceSpec"]) });
    without_empty(json!({
        "cpus": cpus.map(|nanos| format!("{:.3}", nanos / 1e9)),
        "memory": amounts["MemoryBytes"],
        "pids": amounts["Pids"],
        "generic_resources": map_array(&amounts["GenericResources"], counted),
    }))
}

/// Returns all labels except Docker's stack labels, including those without a value.
fn labels(labels: &Value) -> Map<String, Value> {
    let mut own = labels.as_object().cloned().unwrap_or_default();
    own.retain(|key, _| !key.starts_with("com.docker.stack."));
    own
}

fn deploy(spec: &Value) -> Value {
    let template = &spec["TaskTemplate"];
    let mode = spec["Mode"].as_object().and_then(|modes| modes.iter().next());
    let (mode, replicas) = match mode.map(|(mode, about)| (mode.as_str(), about)) {
        Some(("Global", _)) => ("global", &Value::Null),
        Some(("GlobalJob", _)) => ("global-job", &Value::Null),
        Some(("ReplicatedJob", about)) => ("replicated-job", &about["TotalCompletions"]),
        Some((_, about)) => ("replicated", &about["Replicas"]),
        None => ("replicated", &Value::Null),
    };
    let (resources, placement) = (&template["Resources"], &template["Placement"]);
    let spread =
        |preference: &Value| without_empty(json!({ "spread": preference["Spread"]["SpreadDescriptor"] }));
    without_empty(json!({
        "mode": mode,
        "replicas": replicas,
        "labels": labels(&spec["Labels"]),
        "endpoint_mode": spec["EndpointSpec"]["Mode"],
        "placement": without_empty(json!({
            "constraints": placement["Constraints"],
            "preferences": map_array(&placement["Preferences"], spread),
            "max_replicas_per_node": placement["MaxReplicas"],
        })),
        "resources": without_empty(json!({ "limits": resource_amounts(&resources["Limits"]), "reservations": resource_amounts(&resources["Reservations"]) })),
        "restart_policy": to_stack_syntax(&template["RestartPolicy"]),
        "update_config": to_stack_syntax(&spec["UpdateConfig"]),
        "rollback_config": to_stack_syntax(&spec["RollbackConfig"]),
    }))
}

/// Translates a secret or config reference and declares it in `known` under its id. `ids` are the keys that
/// can identify it.
fn file(reference: &Value, ids: [&str; 2], known: &mut Value) -> Value {
    let mut candidates = ids.iter().filter_map(|id| reference[id].as_str());
    let id = candidates.find(|id| !id.is_empty()).unwrap_or_default();
    known[id] = json!({ "external": true, "name": id });
    let file = &reference["File"];
    let mode = file["Mode"].as_u64().map(|mode| format!("{mode:04o}"));
    without_empty(
        json!({ "source": id, "target": file["Name"], "uid": file["UID"], "gid": file["GID"], "mode": mode }),
    )
}

/// Translates a mount and declares its volume in `known`.
fn mount(spec: &Value, known: &mut Value) -> Value {
    let source = spec["Source"].as_str().unwrap_or_default();
    let options = &spec["VolumeOptions"];
    if !source.is_empty() && spec["Type"] != "bind" && spec["Type"] != "tmpfs" {
        let driver = &options["DriverConfig"];
        known[source] = without_empty(
            json!({ "driver": driver["Name"], "driver_opts": driver["Options"], "name": source }),
        );
    }
    without_empty(json!({
        "type": spec["Type"],
        "source": spec["Source"],
        "target": spec["Target"],
        "read_only": spec["ReadOnly"],
        "volume": without_empty(json!({ "nocopy": options["NoCopy"] })),
        "tmpfs": without_empty(json!({ "size": nonzero(&spec["TmpfsOptions"]["SizeBytes"]) })),
    }))
}

fn port(spec: &Value) -> Value {
    without_empty(json!({
        "target": spec["TargetPort"],
        "published": nonzero(&spec["PublishedPort"]),
        "protocol": spec["Protocol"],
        "mode": spec["PublishMode"],
    }))
}

/// Returns the `security_opt` entries for the sandbox features that `privileges` disables.
fn security(privileges: &Value) -> Vec<&'static str> {
    let off = [
        (privileges["Seccomp"]["Mode"] == "unconfined").then_some("seccomp=unconfined"),
        (privileges["AppArmor"]["Mode"] == "disabled").then_some("apparmor=unconfined"),
        (privileges["SELinuxContext"]["Disable"] == true).then_some("label=disable"),
    ];
    off.into_iter().flatten().collect()
}

/// Returns a service's networks with its aliases in each, and declares the networks in `known`.
fn networks(spec: &Value, all: &[Value], known: &mut Value) -> Value {
    let mut member = json!({});
    let targets = [&spec["TaskTemplate"]["Networks"], &spec["Networks"]];
    for wanted in targets.iter().filter_map(|target| target.as_array()).flatten() {
        let target = wanted["Target"].as_str().unwrap_or_default();
        let found = find_by_selector(all.to_vec(), target).unwrap_or_default();
        let name = found["Name"].as_str().unwrap_or(target);
        known[name] = json!({ "external": true, "name": name });
        member[name] = without_empty(json!({ "aliases": wanted["Aliases"] }));
    }
    member
}

fn document(name: &str, spec: &Value, all_networks: &[Value]) -> Result<Value, String> {
    let template = &spec["TaskTemplate"];
    let container = &template["ContainerSpec"];
    if !container.is_object() {
        return Err("only services of containers are supported, not plugins".to_owned());
    }
    let image = container["Image"].as_str().unwrap_or_default();
    // The cluster pins a tag to its digest itself.
    let image = match image.split_once('@') {
        Some((name, _)) if name.rsplit('/').next().is_some_and(|last| last.contains(':')) => name,
        _ => image,
    };
    let mut document = json!({});
    let ulimits = container["Ulimits"].as_array().into_iter().flatten();
    let ulimits = ulimits.map(|ulimit| {
        let limits = json!({ "soft": ulimit["Soft"], "hard": ulimit["Hard"] });
        (ulimit["Name"].as_str().unwrap_or_default(), limits)
    });
    document["services"][name] = without_empty(json!({
        "image": image,
        "entrypoint": container["Command"],
        "command": container["Args"],
        "environment": container["Env"],
        "labels": labels(&container["Labels"]),
        "working_dir": container["Dir"],
        "user": container["User"],
        "group_add": container["Groups"],
        "hostname": container["Hostname"],
        "init": container["Init"],
        "read_only": container["ReadOnly"],
        "stop_signal": container["StopSignal"],
        "stop_grace_period": to_duration(&container["StopGracePeriod"]),
        "dns": container["DNSConfig"]["Nameservers"],
        "sysctls": container["Sysctls"],
        "cap_add": container["CapabilityAdd"],
        "cap_drop": container["CapabilityDrop"],
        "ulimits": ulimits.collect::<Value>(),
        "security_opt": security(&container["Privileges"]),
        "credential_spec": container["Privileges"]["CredentialSpec"],
        "logging": template["LogDriver"],
        "healthcheck": to_stack_syntax(&container["Healthcheck"]),
        "volumes": map_array(&container["Mounts"], |entry| mount(entry, &mut document["volumes"])),
        "secrets": map_array(&container["Secrets"], |entry| file(entry, ["SecretID", "SecretName"], &mut document["secrets"])),
        "configs": map_array(&container["Configs"], |entry| file(entry, ["ConfigID", "ConfigName"], &mut document["configs"])),
        "networks": networks(spec, all_networks, &mut document["networks"]),
        "ports": map_array(&spec["EndpointSpec"]["Ports"], port),
        "deploy": deploy(spec),
    }));
    Ok(without_empty(document))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{ListItem, SecretReference, Service, ServiceVersion};

    use super::*;

    fn docker_view(spec: &ServiceSpec) -> Value {
        let version = ServiceVersion {
            number: 1,
            spec: Some(spec.clone()),
            created_at: 0,
        };
        let service = Service {
            versions: vec![version],
            ..Default::default()
        };
        let summary = ListItem {
            object: Some(service.into_object()),
            ..Default::default()
        };
        view::service(&summary, &())["Spec"].clone()
    }

    fn web() -> Value {
        json!({
            "Name": "shop_web",
            "Labels": { "com.docker.stack.namespace": "shop", "a": "$b" },
            "Mode": { "Replicated": { "Replicas": 2 } },
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": "web:1@sha256:ab",
                    "Args": ["serve", "$HOME"],
                    "Env": ["A=1=2"],
                    "Mounts": [{ "Type": "volume", "Source": "data", "Target": "/data" }],
                    "Secrets": [{ "File": { "Name": "key", "UID": "0", "GID": "0", "Mode": 292 }, "SecretID": "abc" }],
                    "Healthcheck": { "Test": ["CMD", "/ok"], "Interval": 2_000_000_000_u64 },
                },
                "Resources": { "Limits": { "NanoCPUs": 500_000_000 } },
                "Networks": [{ "Target": "n1", "Aliases": ["web"] }],
            },
            "EndpointSpec": { "Ports": [{ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080 }] },
        })
    }

    #[test]
    fn docker_service_is_translated_to_a_spec() {
        let networks = [json!({ "Id": "n1", "Name": "front" })];
        let spec = read(&web(), &networks).unwrap_or_else(|why| panic!("{why}")).spec;
        assert_eq!(
            (&*spec.name, &*spec.stack, &*spec.image_name, spec.replicas),
            ("shop_web", "shop", "web:1", 2)
        );
        assert_eq!(
            (&spec.arguments[1], &spec.labels[0].value),
            (&"$HOME".to_owned(), &"$b".to_owned())
        );
        assert_eq!(spec.environment, ["A=1=2"]);
        assert_eq!((&*spec.volumes[0].source, spec.ports[0].host), ("data", 8080));
        assert_eq!(
            (
                &*spec.secrets[0].source,
                &*spec.secrets[0].name,
                spec.secrets[0].owner
            ),
            ("abc", "key", None)
        );
        assert_eq!(spec.limit.expect("limit is set").cpu_millis, 500);
        assert_eq!(spec.health.expect("health check is set").interval_ms, 2_000);
        assert_eq!(
            (&*spec.networks[0].name, &spec.networks[0].aliases[..]),
            ("front", &["web".to_owned()][..])
        );
    }

    #[test]
    fn docker_socket_mount_is_rejected_with_stack_file_error() {
        let mut spec = web();
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{ "Type": "bind", "Source": "/var/run/docker.sock", "Target": "/x" }]);
        let error = read(&spec, &[]).err().expect("the engine's socket");
        assert!(error.contains("root access to its host"), "{error}");
    }

    #[test]
    fn update_applies_only_the_clients_changes() {
        let networks = [json!({ "Id": "n1", "Name": "front" })];
        let mut current = ServiceSpec {
            allow_from: vec!["proxy".into()],
            capabilities_added: vec!["NET_RAW".into()],
            workload_api: true,
            ..read(&web(), &networks).unwrap_or_else(|why| panic!("{why}")).spec
        };
        // Published on loopback only, with TLS termination.
        current.ports[0] = current.ports[0]
            .clone()
            .with_listen_address(std::net::Ipv4Addr::LOCALHOST.into());
        current.secrets.push(SecretReference {
            name: "site".into(),
            tls_port: 8080,
            ..Default::default()
        });
        let shown = docker_view(&current);
        let same = apply_changes(&current, &shown, &shown, &networks).unwrap_or_else(|why| panic!("{why}"));
        assert_eq!(same.spec, current);
        let mut requested = shown.clone();
        requested["Mode"]["Replicated"]["Replicas"] = 5.into();
        let port =
            json!({ "Protocol": "tcp", "TargetPort": 81, "PublishedPort": 8081, "PublishMode": "ingress" });
        let ports = requested["EndpointSpec"]["Ports"]
            .as_array_mut()
            .expect("ports are set");
        ports.push(port);
        requested["TaskTemplate"]["ContainerSpec"]["Image"] = "web:2".into();
        let spec = apply_changes(&current, &shown, &requested, &networks)
            .unwrap_or_else(|why| panic!("{why}"))
            .spec;
        let mut expected = ServiceSpec {
            replicas: 5,
            image_name: "web:2".into(),
            ..current
        };
        expected.ports.push(PublishedPort {
            host: 8081,
            target: 81,
            ..Default::default()
        });
        assert_eq!(spec, expected);
    }
}
