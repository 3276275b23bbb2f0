//! Translates Docker's description of a service into a stack file with this one service. So the rules of stack files hold for it, and it is refused
//! with the same messages.

use bulkhead_docker::{named, view};
use bulkhead_proto::wire::{PublishedPort, ServiceSpec};
use serde_json::{Map, Value, json};

use crate::service::set_image;
use crate::stack::{self, without_empty};

/// A service that Docker described.
pub(super) struct Described {
    pub(super) spec: ServiceSpec,
    /// What is not as it was asked for.
    pub(super) notes: Vec<String>,
}

/// Reads a service. `networks` are those of the cluster, which it may name by their ids.
pub(super) fn read(spec: &Value, networks: &[Value]) -> Result<Described, String> {
    let name = spec["Name"].as_str().unwrap_or_default();
    let stack = spec["Labels"][view::STACK].as_str().unwrap_or_default();
    let (mut read, notes) = stack::service_of(&document(name, spec, networks)?)?;
    stack.clone_into(&mut read.stack);
    read.forced = spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or(0);
    Ok(Described { spec: read, notes })
}

/// The service as it is, but for what somebody changed in what Docker's API shows of it: that has no word for much of what a service has here.
pub(super) fn changed(
    current: &ServiceSpec,
    shown: &Value,
    asked: &Value,
    networks: &[Value],
) -> Result<Described, String> {
    let (mut shown, mut asked) = (shown.clone(), asked.clone());
    forget_equal(&mut shown, &mut asked, &["Name", "Labels", "TaskTemplate"]);
    for part in ["/TaskTemplate", "/TaskTemplate/ContainerSpec"] {
        if let (Some(shown), Some(asked)) = (shown.pointer_mut(part), asked.pointer_mut(part)) {
            forget_equal(shown, asked, &["ContainerSpec", "Image"]);
        }
    }
    let before = read(&shown, networks)?.spec;
    let Described { spec: after, notes } = read(&asked, networks)?;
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
        shm_bytes capabilities_added capabilities_dropped networks global most_per_node forced spread host_folders resources host_network);
    keep_unsaid(current, &mut spec);
    if after.image_name != before.image_name {
        set_image(&mut spec, &after.image_name);
    }
    Ok(Described { spec, notes })
}

/// What Docker has no word for in what it did change: certificates at ports, addresses of ports, and that lost work is not done again.
fn keep_unsaid(current: &ServiceSpec, spec: &mut ServiceSpec) {
    if spec.secrets != current.secrets {
        let sites = current.secrets.iter().filter(|it| it.tls_port != 0);
        spec.secrets.extend(sites.cloned());
    }
    if spec.ports != current.ports {
        let mut known: Vec<&PublishedPort> = current.ports.iter().collect();
        for port in &mut spec.ports {
            let same = |it: &&PublishedPort| (it.host, it.udp) == (port.host, port.udp);
            let found = known.iter().position(same).map(|at| known.remove(at));
            if let Some(address) = found.and_then(PublishedPort::at) {
                *port = port.clone().on(address);
            }
        }
        let is_published = |at: u32| spec.ports.iter().any(|port| port.host == at);
        spec.secrets
            .retain(|it| it.tls_port == 0 || is_published(it.tls_port));
    }
    if let Some((restart, known)) = spec.restart.as_mut().zip(current.restart) {
        restart.once = known.once;
    }
}

/// Takes out of both what is the same in both, but for these keys.
fn forget_equal(one: &mut Value, other: &mut Value, kept: &[&str]) {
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

/// What Docker has in nanoseconds.
const TIMES: [&str; 7] = [
    "Delay",
    "Monitor",
    "Window",
    "Interval",
    "Timeout",
    "StartPeriod",
    "StartInterval",
];

/// The same in the words of stack files, which are mostly Docker's: `StartPeriod` is `start_period`.
fn plain(of: &Value) -> Value {
    let entry = |(name, value): (&String, &Value)| {
        let is_time = TIMES.contains(&&**name);
        let mut plain = String::new();
        for letter in name.chars() {
            if letter.is_ascii_uppercase() && !plain.is_empty() {
                plain.push('_');
            }
            plain.push(letter.to_ascii_lowercase());
        }
        (plain, if is_time { time(value) } else { value.clone() })
    };
    without_empty(of.as_object().into_iter().flatten().map(entry).collect())
}

/// Nanoseconds as a duration; nothing where there are none.
fn time(nanos: &Value) -> Value {
    let nanos = nanos.as_u64().filter(|it| *it > 0);
    nanos.map(|it| format!("{}ms", it / 1_000_000)).into()
}

/// A number that stands for something, which 0 does not.
fn number(value: &Value) -> Value {
    value.as_u64().filter(|it| *it > 0).into()
}

fn each(list: &Value, one: impl FnMut(&Value) -> Value) -> Value {
    list.as_array().into_iter().flatten().map(one).collect()
}

fn amounts(amounts: &Value) -> Value {
    let cpus = amounts["NanoCPUs"].as_f64().filter(|it| *it > 0.0);
    let counted = |it: &Value| json!({ "discrete_resource_spec": plain(&it["DiscreteResourceSpec"]) });
    without_empty(json!({
        "cpus": cpus.map(|it| format!("{:.3}", it / 1e9)),
        "memory": amounts["MemoryBytes"],
        "pids": amounts["Pids"],
        "generic_resources": each(&amounts["GenericResources"], counted),
    }))
}

/// The labels that are not Docker's own, also those without a value.
fn labels(labels: &Value) -> Map<String, Value> {
    let mut own = labels.as_object().cloned().unwrap_or_default();
    own.retain(|key, _| !key.starts_with("com.docker.stack."));
    own
}

fn deploy(spec: &Value) -> Value {
    let template = &spec["TaskTemplate"];
    let mode = spec["Mode"].as_object().and_then(|it| it.iter().next());
    let (mode, replicas) = match mode.map(|(mode, about)| (mode.as_str(), about)) {
        Some(("Global", _)) => ("global", &Value::Null),
        Some(("GlobalJob", _)) => ("global-job", &Value::Null),
        Some(("ReplicatedJob", about)) => ("replicated-job", &about["TotalCompletions"]),
        Some((_, about)) => ("replicated", &about["Replicas"]),
        None => ("replicated", &Value::Null),
    };
    let (resources, placement) = (&template["Resources"], &template["Placement"]);
    let spread = |it: &Value| without_empty(json!({ "spread": it["Spread"]["SpreadDescriptor"] }));
    without_empty(json!({
        "mode": mode,
        "replicas": replicas,
        "labels": labels(&spec["Labels"]),
        "endpoint_mode": spec["EndpointSpec"]["Mode"],
        "placement": without_empty(json!({
            "constraints": placement["Constraints"],
            "preferences": each(&placement["Preferences"], spread),
            "max_replicas_per_node": placement["MaxReplicas"],
        })),
        "resources": without_empty(json!({ "limits": amounts(&resources["Limits"]), "reservations": amounts(&resources["Reservations"]) })),
        "restart_policy": plain(&template["RestartPolicy"]),
        "update_config": plain(&spec["UpdateConfig"]),
        "rollback_config": plain(&spec["RollbackConfig"]),
    }))
}

/// A secret or config, which is added to those that are `known` to the stack file under its id. `ids` are the keys that can name it.
fn file(it: &Value, ids: [&str; 2], known: &mut Value) -> Value {
    let mut said = ids.iter().filter_map(|id| it[id].as_str());
    let id = said.find(|id| !id.is_empty()).unwrap_or_default();
    known[id] = json!({ "external": true, "name": id });
    let file = &it["File"];
    let mode = file["Mode"].as_u64().map(|mode| format!("{mode:04o}"));
    without_empty(
        json!({ "source": id, "target": file["Name"], "uid": file["UID"], "gid": file["GID"], "mode": mode }),
    )
}

/// A mount, whose volume is added to those that are `known` to the stack file.
fn mount(it: &Value, known: &mut Value) -> Value {
    let source = it["Source"].as_str().unwrap_or_default();
    let options = &it["VolumeOptions"];
    if !source.is_empty() && it["Type"] != "bind" && it["Type"] != "tmpfs" {
        let driver = &options["DriverConfig"];
        known[source] = without_empty(
            json!({ "driver": driver["Name"], "driver_opts": driver["Options"], "name": source }),
        );
    }
    without_empty(json!({
        "type": it["Type"],
        "source": it["Source"],
        "target": it["Target"],
        "read_only": it["ReadOnly"],
        "volume": without_empty(json!({ "nocopy": options["NoCopy"] })),
        "tmpfs": without_empty(json!({ "size": number(&it["TmpfsOptions"]["SizeBytes"]) })),
    }))
}

fn port(it: &Value) -> Value {
    without_empty(json!({
        "target": it["TargetPort"],
        "published": number(&it["PublishedPort"]),
        "protocol": it["Protocol"],
        "mode": it["PublishMode"],
    }))
}

/// What of the sandbox it wants to be turned off.
fn security(privileges: &Value) -> Vec<&'static str> {
    let off = [
        (privileges["Seccomp"]["Mode"] == "unconfined").then_some("seccomp=unconfined"),
        (privileges["AppArmor"]["Mode"] == "disabled").then_some("apparmor=unconfined"),
        (privileges["SELinuxContext"]["Disable"] == true).then_some("label=disable"),
    ];
    off.into_iter().flatten().collect()
}

/// The networks of a service with its aliases in each. They are added to those that are `known` to the stack file.
fn networks(spec: &Value, all: &[Value], known: &mut Value) -> Value {
    let mut member = json!({});
    let targets = [&spec["TaskTemplate"]["Networks"], &spec["Networks"]];
    for wanted in targets.iter().filter_map(|it| it.as_array()).flatten() {
        let target = wanted["Target"].as_str().unwrap_or_default();
        let found = named(all.to_vec(), target).unwrap_or_default();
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
    // What a name stands for is fixed by the cluster itself.
    let image = match image.split_once('@') {
        Some((name, _)) if name.rsplit('/').next().is_some_and(|it| it.contains(':')) => name,
        _ => image,
    };
    let mut document = json!({});
    let ulimits = container["Ulimits"].as_array().into_iter().flatten();
    let ulimits = ulimits.map(|it| {
        let limits = json!({ "soft": it["Soft"], "hard": it["Hard"] });
        (it["Name"].as_str().unwrap_or_default(), limits)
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
        "stop_grace_period": time(&container["StopGracePeriod"]),
        "dns": container["DNSConfig"]["Nameservers"],
        "sysctls": container["Sysctls"],
        "cap_add": container["CapabilityAdd"],
        "cap_drop": container["CapabilityDrop"],
        "ulimits": ulimits.collect::<Value>(),
        "security_opt": security(&container["Privileges"]),
        "credential_spec": container["Privileges"]["CredentialSpec"],
        "logging": template["LogDriver"],
        "healthcheck": plain(&container["Healthcheck"]),
        "volumes": each(&container["Mounts"], |it| mount(it, &mut document["volumes"])),
        "secrets": each(&container["Secrets"], |it| file(it, ["SecretID", "SecretName"], &mut document["secrets"])),
        "configs": each(&container["Configs"], |it| file(it, ["ConfigID", "ConfigName"], &mut document["configs"])),
        "networks": networks(spec, all_networks, &mut document["networks"]),
        "ports": each(&spec["EndpointSpec"]["Ports"], port),
        "deploy": deploy(spec),
    }));
    Ok(without_empty(document))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::object::IntoObject as _;
    use bulkhead_proto::wire::{Listed, SecretReference, Service, ServiceVersion};

    use super::*;

    fn shown(spec: &ServiceSpec) -> Value {
        let version = ServiceVersion {
            number: 1,
            spec: Some(spec.clone()),
            created_at: 0,
        };
        let service = Service {
            versions: vec![version],
            ..Default::default()
        };
        let summary = Listed {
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
    fn a_service_of_docker_s_becomes_a_spec() {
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
        assert_eq!(spec.limit.expect("said").cpu_millis, 500);
        assert_eq!(spec.health.expect("said").interval_ms, 2_000);
        assert_eq!(
            (&*spec.networks[0].name, &spec.networks[0].aliases[..]),
            ("front", &["web".to_owned()][..])
        );
    }

    #[test]
    fn what_no_sandbox_gives_is_refused_with_the_words_of_stack_files() {
        let mut spec = web();
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{ "Type": "bind", "Source": "/var/run/docker.sock", "Target": "/x" }]);
        let refused = read(&spec, &[]).err().expect("the engine's socket");
        assert!(refused.contains("is root of its host"), "{refused}");
    }

    #[test]
    fn an_update_changes_what_the_client_changed_and_nothing_else() {
        let networks = [json!({ "Id": "n1", "Name": "front" })];
        let mut current = ServiceSpec {
            callers: vec!["proxy".into()],
            capabilities_added: vec!["NET_RAW".into()],
            workload_api: true,
            ..read(&web(), &networks).unwrap_or_else(|why| panic!("{why}")).spec
        };
        // On this machine only, and with TLS that ends there.
        current.ports[0] = current.ports[0].clone().on(std::net::Ipv4Addr::LOCALHOST.into());
        current.secrets.push(SecretReference {
            name: "site".into(),
            tls_port: 8080,
            ..Default::default()
        });
        let shown = shown(&current);
        let same = changed(&current, &shown, &shown, &networks).unwrap_or_else(|why| panic!("{why}"));
        assert_eq!(same.spec, current);
        let mut asked = shown.clone();
        asked["Mode"]["Replicated"]["Replicas"] = 5.into();
        let port =
            json!({ "Protocol": "tcp", "TargetPort": 81, "PublishedPort": 8081, "PublishMode": "ingress" });
        let ports = asked["EndpointSpec"]["Ports"].as_array_mut().expect("it has one");
        ports.push(port);
        asked["TaskTemplate"]["ContainerSpec"]["Image"] = "web:2".into();
        let spec = changed(&current, &shown, &asked, &networks)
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
