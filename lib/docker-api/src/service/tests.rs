use std::net::Ipv4Addr;

use bulkhead_proto::spec::task_template;
use bulkhead_proto::wire::{
    Config, HealthCheck, HttpCheck, Network, Secret, SecretReference, Service, ServiceVersion, UpdatePolicy,
    VolumeMount,
};

use super::*;
use crate::shape::{entries, items};
use crate::view::id;

/// The values that only read back: they are annotations in Docker too, or true of every task.
const WITHOUT_EFFECT: [&str; 10] = [
    "/Mounts/3/VolumeOptions/NoCopy",
    "/Privileges/",
    "/Isolation",
    "/Runtime",
    "/Consistency",
    "/Propagation",
    "/DriverOpts",
    "/Ports/0/Name",
    "/DriverConfig/Name",
    "/Mounts/3/Source",
];

fn parse(body: &Value) -> Result<ServiceRequest, ApiError> {
    let catalog = Catalog {
        secrets: vec![Secret {
            id: vec![0; 16],
            name: "key".into(),
            ..Default::default()
        }],
        configs: vec![Config {
            id: vec![0; 16],
            name: "site".into(),
            ..Default::default()
        }],
        networks: vec![Network {
            id: vec![0; 16],
            name: "front".into(),
            ..Default::default()
        }],
    };
    ServiceRequest::parse(body, "unnamed", &catalog)
}

fn create(body: &Value) -> Result<ServiceSpec, ApiError> {
    let request = parse(body)?;
    let mut spec = request.to_spec()?;
    request.record_notation(&mut spec);
    Ok(spec)
}

fn update(current: &ServiceSpec, path: &str, value: Value) -> Result<ServiceSpec, ApiError> {
    let mut body = report(current);
    *at_mut(&mut body, path) = value;
    parse(&body)?.apply_to(current)
}

/// Returns a request that sets every supported field, in a notation that is not ours.
fn example() -> Value {
    serde_json::from_str(include_str!("example.json")).expect("valid JSON")
}

fn example_spec() -> ServiceSpec {
    create(&example()).expect("the example is valid")
}

fn effect(spec: ServiceSpec) -> ServiceSpec {
    ServiceSpec {
        docker_notation: Vec::new(),
        ..spec
    }
}

/// Returns the JSON pointer and the shape of each place that `shape` describes in `value`, including absent fields.
fn places(pointer: String, shape: Shape, value: &Value) -> Vec<(String, Shape)> {
    let mut all: Vec<(String, Shape)> = match shape {
        Shape::List(entry) => items(value)
            .enumerate()
            .flat_map(|(index, item)| places(format!("{pointer}/{index}"), *entry, item))
            .collect(),
        Shape::Object(fields) if value.is_object() => fields
            .iter()
            .flat_map(|(key, shape)| places(format!("{pointer}/{key}"), *shape, &value[key]))
            .collect(),
        _ => Vec::new(),
    };
    all.push((pointer, shape));
    all
}

/// Returns the values to try in a place that has `old`.
fn other_values(shape: Shape, old: &Value) -> Vec<Value> {
    let mut values = match shape {
        Shape::Text => vec![format!("{}1", text(old)).into()],
        Shape::Flag => vec![(old.as_bool() != Some(true)).into()],
        Shape::Count | Shape::Limit => vec![(amount(old) + 1).into()],
        Shape::Amount => vec![(amount(old) + NANOS_PER_MILLI).into()],
        Shape::Ratio => vec![json!(0.9)],
        Shape::Word(words) | Shape::Choice(words) => words
            .iter()
            .map(|word| json!(word))
            .chain([json!("other")])
            .collect(),
        Shape::Pairs | Shape::Object(_) | Shape::Unsupported(_) => vec![json!({ "other": "1" })],
        Shape::List(_) => Vec::new(),
    };
    values.push(json!(-2.5));
    values.retain(|value| value != old);
    values
}

#[test]
fn every_value_takes_effect_and_reads_back_or_is_rejected_by_name() {
    let (example, before) = (example(), example_spec());
    assert_eq!(report(&before), example);
    for field in fields() {
        let written = at(&example, field.path);
        let needs_example = !matches!(field.shape, Shape::Unsupported(_)) && field.path != "Networks";
        assert_eq!(!written.is_null(), needs_example, "{}", field.path);
        for (pointer, shape) in places(format!("/{}", field.path.replace('.', "/")), field.shape, written) {
            for value in other_values(shape, example.pointer(&pointer).unwrap_or(&Value::Null)) {
                let case = format!("{pointer} = {value}");
                let mut body = example.clone();
                let (parent, key) = pointer.rsplit_once('/').expect("a pointer");
                let parent = body.pointer_mut(parent).expect("in the example");
                match key.parse::<usize>() {
                    Ok(index) => parent[index] = value,
                    Err(_) => parent[key] = value,
                }
                let updated = parse(&body).and_then(|request| request.apply_to(&before));
                match create(&body) {
                    Ok(created) => {
                        assert_eq!(report(&created), body, "{case}");
                        let created = effect(created);
                        assert_eq!(updated.map(effect).as_ref(), Ok(&created), "{case}");
                        let is_annotation = WITHOUT_EFFECT.iter().any(|part| pointer.contains(part));
                        assert_eq!(created == effect(before.clone()), is_annotation, "{case}");
                    }
                    Err(error) => {
                        assert!(error.to_string().contains(field.path), "{case}: {error}");
                        assert!(updated.is_err(), "{case}");
                    }
                }
            }
        }
    }
}

#[test]
fn unknown_field_is_rejected_at_every_level() {
    for path in [
        "Color",
        "TaskTemplate.Color",
        "TaskTemplate.Placement.Color",
        "TaskTemplate.ContainerSpec.Color",
    ] {
        assert_eq!(
            update(&example_spec(), path, json!(0)),
            Err(ApiError::field(path, "unknown field"))
        );
    }
}

#[test]
fn update_of_a_tmpfs_keeps_the_options_that_the_api_lacks() {
    let mounts = |mode: u32| json!([{ "Type": "tmpfs", "Target": "/a", "TmpfsOptions": { "Mode": mode } }]);
    let path = "TaskTemplate.ContainerSpec.Mounts";
    let mut spec = update(&example_spec(), path, mounts(0o1777)).expect("valid");
    assert_eq!(spec.tmpfs[0].mode, None);
    (spec.tmpfs[0].uid, spec.tmpfs[0].exec) = (5, true);
    let mount = &update(&spec, path, mounts(0o700)).expect("valid").tmpfs[0];
    assert_eq!((mount.mode, mount.uid, mount.exec), (Some(0o700), 5, true));
}

#[test]
fn values_have_dockers_meaning() {
    let spec = example_spec();
    assert_eq!(
        (&*spec.name, &*spec.stack, &*spec.platform),
        ("my_web", "", "linux/amd64")
    );
    assert_eq!(
        (spec.stop_signal, spec.stop_grace_ms, spec.shm_bytes),
        (3, 1, 1 << 20)
    );
    assert_eq!(spec.health.expect("a check").command, ["/bin/sh", "-c", "true"]);
    assert_eq!(
        spec.update.expect("a policy").parallelism,
        bulkhead_proto::limits::MAX_REPLICAS
    );
    assert_eq!(spec.limit.expect("a limit").cpu_millis, 500);
    assert_eq!(
        (&*spec.secrets[0].name, &*spec.configs[0].path),
        ("token", "/site.conf")
    );
    assert_eq!(spec.bind_mounts[1].source, "nfs://files/export?nfsvers=4");
}

#[test]
fn mode_is_read_without_regard_to_case_and_cannot_change() {
    for (written, expected) in [
        (json!({ "global": {} }), json!({ "Global": {} })),
        (json!({ "globaljob": {} }), json!({ "GlobalJob": {} })),
        (
            json!({ "replicatedJob": { "maxconcurrent": 2 } }),
            json!({ "ReplicatedJob": { "MaxConcurrent": 2, "TotalCompletions": 2 } }),
        ),
    ] {
        let body = json!({ "mode": written, "tasktemplate": { "containerspec": { "image": "web:1" } } });
        let spec = create(&body).expect("valid");
        assert_eq!(report(&spec)["Mode"], expected);
        assert!(update(&spec, "Mode", Value::Null).is_err());
        let again = update(&spec, "Labels", Value::Null).expect("valid");
        assert_eq!(task_template(&again) != task_template(&spec), spec.job.is_some());
    }
}

#[test]
fn recorded_notation_is_reported_only_while_it_is_true() {
    let other = ServiceSpec {
        name: "db".into(),
        image_name: "db:1".into(),
        ..Default::default()
    };
    let stale = ServiceSpec {
        docker_notation: example_spec().docker_notation,
        ..other.clone()
    };
    for field in fields().filter(|field| !(field.read)(&example_spec()).is_null()) {
        assert_eq!(field.report(&stale), field.report(&other), "{}", field.path);
        let mut hiding = effect(example_spec());
        hiding.docker_notation.push(DockerNotation {
            field: field.path.into(),
            json: "null".into(),
        });
        assert_eq!(field.report(&hiding), (field.read)(&hiding), "{}", field.path);
    }
    assert!(!format!("{:?}", stale.docker_notation).contains("PASSWORD"));
}

#[test]
fn update_keeps_what_docker_cannot_express() {
    let mut current = effect(example_spec());
    let http = Some(HttpCheck {
        port: 80,
        path: "/".into(),
    });
    current.health = Some(HealthCheck {
        http,
        retries: 2,
        ..Default::default()
    });
    current.allow_from.push("proxy".into());
    current
        .ingress
        .push("shop.localhost:80".parse().expect("a route"));
    current.restart.get_or_insert_default().lost_after_ms = Some(1);
    current.ports[0] = current.ports[0]
        .clone()
        .with_listen_address(Ipv4Addr::LOCALHOST.into());
    current.secrets.push(SecretReference {
        name: "site".into(),
        tls_port: 8080,
        ..Default::default()
    });
    let native = |spec: &ServiceSpec| {
        let probe = spec.health.clone().and_then(|check| check.http);
        let lost_after = spec.restart.and_then(|policy| policy.lost_after_ms);
        (
            probe,
            lost_after,
            spec.allow_from.clone(),
            spec.ingress.clone(),
            spec.ports[0].listen_address(),
            spec.secrets.last().cloned(),
        )
    };
    assert_eq!(
        parse(&report(&current))
            .and_then(|same| same.apply_to(&current))
            .as_ref(),
        Ok(&current)
    );
    let edits = [
        ("TaskTemplate.ContainerSpec.Healthcheck.Retries", json!(5)),
        ("TaskTemplate.ContainerSpec.Healthcheck.Test", json!(["NONE"])),
        (
            "EndpointSpec.Ports",
            json!([{ "PublishedPort": 8080, "TargetPort": 81 }]),
        ),
    ];
    let mut rejected = Vec::new();
    for (path, value) in fields().map(|field| (field.path, Value::Null)).chain(edits) {
        match update(&current, path, value) {
            Ok(updated) => assert_eq!(native(&updated), native(&current), "{path}"),
            Err(_) => rejected.extend(path.rsplit('.').next()),
        }
    }
    assert_eq!(rejected, ["Image", "Ports", "Test"]);
}

/// Returns a spec from a native client, with `policy` for updates and rollbacks.
fn with_policies(policy: UpdatePolicy) -> ServiceSpec {
    ServiceSpec {
        update: Some(policy),
        rollback: Some(policy),
        ..effect(example_spec())
    }
}

#[test]
fn dockers_default_pace_takes_effect_on_a_policy_without_a_pace() {
    for (order, start_first) in [("stop-first", false), ("start-first", true)] {
        let unpaced = UpdatePolicy {
            start_first,
            ..Default::default()
        };
        let current = with_policies(unpaced);
        for monitor_ms in [0, 5_000] {
            let written = json!({ "Parallelism": 1, "Monitor": nanos(monitor_ms), "Order": order });
            let updated = |path: &str| update(&current, path, written.clone()).expect("valid");
            let expected = Some(UpdatePolicy {
                parallelism: 1,
                monitor_ms,
                ..unpaced
            });
            assert_eq!(updated("UpdateConfig").update, expected, "{written}");
            assert_eq!(updated("RollbackConfig").rollback, expected, "{written}");
        }
    }
}

#[test]
fn reported_policy_that_is_sent_back_changes_only_growing_batches() {
    let policy = |parallelism, delay_ms, start_first| UpdatePolicy {
        parallelism,
        delay_ms,
        start_first,
        ..Default::default()
    };
    for (before, after) in [
        (policy(0, 0, false), policy(0, 0, false)),
        (policy(0, 7, true), policy(0, 7, true)),
        (policy(2, 0, true), policy(2, 0, true)),
        (policy(0, 0, true), policy(1, 0, true)),
    ] {
        let (current, expected) = (with_policies(before), with_policies(after));
        let reported = report(&current);
        assert_eq!(report(&expected), reported);
        assert_eq!(
            parse(&reported).and_then(|same| same.apply_to(&current)),
            Ok(expected)
        );
    }
}

#[test]
fn volume_of_the_image_is_not_reported_and_stays_until_another_mount_takes_its_path() {
    const MOUNTS: &str = "TaskTemplate.ContainerSpec.Mounts";
    let mut body = json!({ "Name": "shop_db", "TaskTemplate": { "ContainerSpec": { "Image": "db:1" } } });
    let mut current = create(&body).expect("valid");
    current.volumes.push(VolumeMount {
        source: "shop_db-data-8c8cc69f.{{.Task.Slot}}".into(),
        path: "/data".into(),
        ..Default::default()
    });
    assert!(at(&report(&current), MOUNTS).is_null());
    let volumes_with = |mount: Value| update(&current, MOUNTS, json!([mount])).expect("valid").volumes;
    assert_eq!(
        volumes_with(json!({ "Type": "volume", "Source": "logs", "Target": "/logs" }))[1..],
        current.volumes[..]
    );
    assert!(volumes_with(json!({ "Type": "tmpfs", "Target": "/data" })).is_empty());
    let shared_memory =
        json!({ "Type": "tmpfs", "Target": "/dev/shm", "TmpfsOptions": { "SizeBytes": 1 << 20 } });
    assert!(update(&current, MOUNTS, json!([shared_memory, shared_memory])).is_err());

    *at_mut(&mut body, MOUNTS) = json!([{ "Type": "volume", "Target": "/data" }]);
    parse(&body).expect("valid").record_notation(&mut current);
    assert_eq!(at(&report(&current), MOUNTS), at(&body, MOUNTS));
    assert!(
        update(&current, MOUNTS, Value::Null)
            .expect("valid")
            .volumes
            .is_empty()
    );
}

#[test]
fn image_stays_pinned_unless_the_client_names_other_content() {
    let current = ServiceSpec {
        image_id: vec![1; 16],
        image_digest: vec![1],
        ..example_spec()
    };
    for (image, is_pinned) in [
        ("web:1", true),
        ("web:1@sha256:01", true),
        ("web:1@sha256:ab", false),
        ("web:2", false),
    ] {
        let spec = update(&current, container::IMAGE, image.into()).expect("valid");
        assert_eq!(!spec.image_id.is_empty(), is_pinned, "{image}");
    }
}

#[test]
fn request_that_would_weaken_the_sandbox_or_mount_something_else_is_rejected() {
    let cases = json!({
        "Mounts": [{ "Source": "/var/run/docker.sock", "Target": "/x" }],
        "CapabilityAdd": ["CAP_SYS_ADMIN"],
        "Privileges": { "Seccomp": { "Mode": "unconfined" } },
        "Secrets": [{ "SecretID": id(&[0; 16]), "SecretName": "other", "File": { "Name": "key" } }],
    });
    for (key, value) in entries(&cases) {
        let path = format!("TaskTemplate.ContainerSpec.{key}");
        let error = update(&example_spec(), &path, value.clone()).expect_err(key);
        assert!(error.to_string().starts_with(&path), "{error}");
    }
}

#[test]
fn rollback_undoes_the_last_update_or_fails() {
    let previous = |specs: [&ServiceSpec; 2]| {
        let versions = specs.map(|spec| ServiceVersion {
            spec: Some(spec.clone()),
            ..Default::default()
        });
        previous_spec(&Service {
            versions: versions.into(),
            ..Default::default()
        })
    };
    let first = example_spec();
    let mut second = ServiceSpec {
        image_name: "web:2".into(),
        replicas: 5,
        ..first.clone()
    };
    note_update(&mut second, &first);
    assert_eq!(previous([&first, &second]).as_ref(), Some(&first));
    let mut scaled = ServiceSpec {
        replicas: 6,
        ..second.clone()
    };
    note_update(&mut scaled, &second);
    assert_eq!(previous([&first, &scaled]), None);
}
