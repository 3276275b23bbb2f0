//! Tests that read complete stack files and check the result.

use std::fs;
use std::path::Path;

use bulkhead_proto::wire::{RestartCondition, ServiceSpec};
use serde_json::{Value, json};

use crate::{LoadOptions, load};

/// Writes `files` to a directory and returns the `stack config` output. The first file is the stack file.
fn config(files: &[(&str, &str)], options: LoadOptions) -> Value {
    let directory = tempfile::tempdir().expect("a directory");
    for (name, content) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().expect("below the directory")).expect("create directories");
        fs::write(path, content).expect("the file is writable");
    }
    let below = |path: &Path| directory.path().join(path);
    let named = options.files.iter().map(|path| below(path));
    let files = [below(Path::new(files[0].0))].into_iter().chain(named).collect();
    let (application, _) = load(&LoadOptions { files, ..options });
    serde_json::to_value(application.into_config()).expect("all keys are strings")
}

/// Formats each error or warning in a list as `kind file:line key`.
fn findings(config: &Value, list: &str) -> Vec<String> {
    let all = config[list].as_array().expect("a list");
    let one = |finding: &Value| {
        let text = |field: &str| finding[field].as_str().unwrap_or_default().to_owned();
        format!(
            "{} {}:{} {}",
            text("kind"),
            text("file"),
            finding["line"],
            text("key")
        )
    };
    all.iter().map(one).collect()
}

#[track_caller]
fn check(text: &str, list: &str, expected: &[&str]) {
    let config = config(&[("stack.yml", text)], LoadOptions::default());
    assert_eq!(findings(&config, list), expected, "{text}");
}

#[test]
fn misspelled_and_misplaced_extension_keys_are_errors() {
    for (entry, key) in [
        ("x-ingres: []", Some("services.a.x-ingres")),
        ("deploy: {x-ingress: []}", Some("services.a.deploy.x-ingress")),
        ("x-at-most-once: true", Some("services.a.x-at-most-once")),
        ("x-ingress-notes: []", None),
    ] {
        let text = format!("x-ingress: []\nservices:\n  a:\n    image: a:1\n    {entry}\n");
        let config = config(&[("stack.yml", text.as_str())], LoadOptions::default());
        assert_eq!(config["errors"][0]["key"].as_str(), key, "{entry}");
    }
}

#[test]
fn custom_seccomp_and_apparmor_profiles_are_errors() {
    let options = "['seccomp=./strict.json', 'apparmor:mine', 'apparmor=docker-default', 'seccomp=builtin']";
    let text = format!("services:\n  a:\n    image: a:1\n    security_opt: {options}\n");
    let expected = [
        "unsupported :4 services.a.security_opt[0]",
        "unsupported :4 services.a.security_opt[1]",
    ];
    check(&text, "errors", &expected);
}

/// Returns the spec of the only service in `file`, unless the file has an error.
fn service_of(file: &Value) -> Option<bulkhead_proto::wire::ServiceSpec> {
    let application = crate::loader::read_document(&file.to_string());
    let mut specs = crate::build_specs("shop", &application);
    specs
        .services
        .pop()
        .filter(|_| application.errors.is_empty() && specs.errors.is_empty())
}

#[test]
fn nocopy_reaches_the_spec_in_both_syntaxes() {
    let long = json!({ "type": "volume", "source": "v", "target": "/b", "volume": { "nocopy": true } });
    let service = json!({ "image": "a:1", "volumes": ["v:/a:ro,nocopy", long, "v:/c"] });
    let file = json!({ "services": { "a": service }, "volumes": { "v": {} } });
    let spec = service_of(&file).expect("a valid service");
    assert_eq!(
        Vec::from_iter(spec.volumes.iter().map(|mount| mount.no_copy)),
        [true, true, false]
    );
}

#[test]
fn unset_variable_as_volume_source_is_an_error() {
    let text = "services:\n  db:\n    image: db:1\n    volumes: [\"${PGDATA}:/data\"]\n";
    check(text, "errors", &["undefined-volume :4 services.db.volumes[0]"]);
}

#[test]
fn wildcard_address_of_a_port_is_kept_unless_both_families_are_listed() {
    let ports = ["0.0.0.0:81:80", "[::]:82:80", "0.0.0.0:83:80", "[::]:83:80"];
    let file = json!({ "services": { "web": { "image": "web:1", "ports": ports } } });
    let spec = service_of(&file).expect("a valid service");
    let ports = spec.ports.iter().map(|port| (port.host, port.listen_address()));
    assert_eq!(
        format!("{:?}", Vec::from_iter(ports)),
        "[(81, Some(0.0.0.0)), (82, Some(::)), (83, None)]"
    );
}

#[test]
fn all_stack_file_errors_are_reported_together_with_locations() {
    let text = "\
services:
  web:
    image: web:1
    deploy:
      replica: 2
    image: web:2
    networks: [inner]
    volumes: [\"pages:/srv\", \"a:b:c:d\"]
    secrets: [key]
    configs: [conf]
    depends_on: [api, nosuch]
    ports: [\"80:http\"]
    stop_grace_period: soon
    runtime: fast
  api:
    image: ${REGISTRY:?which one}/api:1
    command: \"never 'closed\"
    depends_on: [web]
  none:
    user: nobody
";
    let expected = [
        "unknown-key :5 services.web.deploy.replica",
        "duplicate-key :6 services.web.image",
        "undefined-network :7 services.web.networks[0]",
        "undefined-volume :8 services.web.volumes[0]",
        "bad-value :8 services.web.volumes[1]",
        "undefined-secret :9 services.web.secrets[0]",
        "undefined-config :10 services.web.configs[0]",
        "dependency-cycle :11 services.web.depends_on[0]",
        "undefined-service :11 services.web.depends_on[1]",
        "bad-value :12 services.web.ports[0]",
        "bad-value :13 services.web.stop_grace_period",
        "unsupported :14 services.web.runtime",
        "required-variable :16 services.api.image",
        "bad-value :17 services.api.command",
        "no-image :19 services.none",
    ];
    check(text, "errors", &expected);
    let broken = config(&[("stack.yml", text)], LoadOptions::default());
    assert_eq!(
        (&broken["services"], &broken["warned"]),
        (&json!([]), &json!([])),
        "an invalid file yields no partial result"
    );
    let help = broken["errors"][0]["help"].as_str();
    assert_eq!(help, Some("did you mean replicas?"));
}

#[test]
fn malformed_and_hostile_stack_files_are_rejected_quickly() {
    for (text, expected) in [
        ("", "wrong-type :0 "),
        ("- web", "wrong-type :1 "),
        ("services:\n\tweb:\n", "syntax :2 "),
        ("services: {web: {image: a:1}}\n---\nb: 1\n", "unknown-key :3 b"),
        ("services:\n  web:\n    image: [a\n", "syntax :3 "),
        ("services: {}\n", "bad-value :1 "),
    ] {
        let config = config(&[("stack.yml", text)], LoadOptions::default());
        let first = findings(&config, "errors").into_iter().next().unwrap_or_default();
        assert_eq!(first, expected, "{text:?}");
    }
    let deep: String = (0..500).map(|level| " ".repeat(level) + "a:\n").collect();
    let bomb = (0..40).fold("x-0: &a0 [1]\n".to_owned(), |text, n| {
        text + &format!(
            "x-{}: &a{} [{}]\n",
            n + 1,
            n + 1,
            vec![format!("*a{n}"); 9].join(", ")
        )
    });
    let merges = format!(
        "services: {{a: &a {{{}}}}}\nx-b: [{}]\n",
        (0..20_000).map(|n| format!("x-{n}: 1, ")).collect::<String>(),
        "{<<: *a}, ".repeat(20_000)
    );
    let open = format!("services: {{a: {{image: '{}'}}}}\n", "${A:-".repeat(100_000));
    for text in [
        deep,
        merges,
        open,
        bomb + "services: {web: {image: 'a:1', command: *a40}}\n",
    ] {
        let config = config(&[("stack.yml", &text)], LoadOptions::default());
        assert!(config["services"].as_array().is_some_and(Vec::is_empty));
    }
    let windows = "\u{feff}services:\r\n  web:\r\n    image: web:1\r\n";
    let config = config(&[("stack.yml", windows)], LoadOptions::default());
    assert_eq!(config["services"][0]["image"], "web:1");
}

#[test]
fn every_stack_file_setting_that_would_weaken_the_sandbox_is_denied_and_listed() {
    let text = "\
services:
  a:
    image: a:1
    privileged: true
    pid: host
    cap_add: [NET_ADMIN, SYS_TIME]
    devices: [\"/dev/ttyUSB0:/dev/ttyUSB0\"]
    security_opt: [\"seccomp:unconfined\", \"no-new-privileges:true\"]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - /proc:/host/proc:ro
      - /proc:/other
      - ..:/up
      - store:/store
      - home:/home
  b: {image: \"b:1\", network_mode: host}
  c: {image: \"c:1\", network_mode: \"service:a\"}
  d: {image: \"d:1\", networks: [outer]}
networks: {outer: {external: true, name: host}}
volumes:
  store: {driver_opts: {type: nfs, device: \"nas:/x\"}}
  home: {driver_opts: {type: none, o: bind, device: /home}}
  unused: {driver_opts: {type: nfs, device: \":/x\"}}
";
    let expected = [
        "privileged :4 services.a.privileged",
        "host-namespace :5 services.a.pid",
        "capability :6 services.a.cap_add[0]",
        "capability :6 services.a.cap_add[1]",
        "device :7 services.a.devices[0]",
        "unconfined :8 services.a.security_opt[0]",
        "docker-socket :10 services.a.volumes[0]",
        "host-figures :11 services.a.volumes[1]",
        "bind-mount :12 services.a.volumes[2]",
        "bind-mount :13 services.a.volumes[3]",
        "host-network :16 services.b.network_mode",
        "shared-network :17 services.c.network_mode",
        "host-network :19 networks.outer",
        "network-file-system :21 volumes.store.driver_opts.type",
        "bind-mount :22 volumes.home.driver_opts.device",
    ];
    check(text, "denied", &expected);
}

#[test]
fn stack_file_warnings_are_reported_once_per_location() {
    let text = "\
x-both: &both
  image: web
  attach: false
  environment: {DB_PASSWORD: secret, NOTE: \"$NOSUCH\"}
services:
  a:
    <<: *both
    ports: [\"127.0.0.1:80:80\"]
    deploy: {placement: {constraints: [node.role == manager, node.labels.x != 1]}}
  b: *both
  c: {image: \"c:1\", profiles: [tools], links: [a]}
";
    let expected = [
        "latest :2 x-both.image",
        "ignored :3 x-both.attach",
        "password-in-environment :4 x-both.environment.DB_PASSWORD",
        "unset-variable :4 x-both.environment.NOTE",
        "loopback-port :8 services.a.ports[0]",
        "profile :11 services.c.profiles",
    ];
    check(text, "warned", &expected);
    let tools = LoadOptions {
        profiles: vec!["tools".into()],
        ..LoadOptions::default()
    };
    let config = config(&[("stack.yml", text)], tools);
    assert_eq!(config["services"].as_array().map(Vec::len), Some(3));
    assert_eq!(
        config["services"][0]["constraints"],
        json!(["node.role==manager", "node.labels.x!=1"])
    );
}

#[test]
fn placement_constraint_or_preference_is_applied_or_rejected() {
    let load = |placement: Value| {
        let web = json!({ "image": "web:1", "deploy": { "placement": placement } });
        service_of(&json!({ "services": { "web": web } }))
    };
    for (written, applied) in [
        ("node.role == manager", "node.role==manager"),
        ("node.role!=worker", "node.role!=worker"),
        ("node.platform.os == linux", "node.platform.os==linux"),
        (
            "engine.labels.operatingsystem == linux",
            "node.platform.os==linux",
        ),
        ("node.labels.zone in eu,us", "node.labels.zone in eu,us"),
    ] {
        let spec = load(json!({ "constraints": [written] })).expect(written);
        let texts = spec.constraints.iter().map(bulkhead_proto::constraint::text);
        assert_eq!(Vec::from_iter(texts), [applied]);
    }
    for placement in [
        json!({ "constraints": ["engine.labels.zone == eu"] }),
        json!({ "constraints": ["node.role = manager"] }),
        json!({ "constraints": [""] }),
        json!({ "preferences": [{ "spread": "" }] }),
        json!({ "preferences": [{}] }),
        json!({ "preferences": [{ "spread": "node.role" }] }),
    ] {
        assert!(load(placement.clone()).is_none(), "{placement}");
    }
}

#[test]
fn stack_file_is_merged_with_its_override_extended_and_included_files() {
    let stack = "\
include: [tools/compose.yml]
services:
  web:
    extends: {file: common.yml, service: base}
    command: run --fast \"two words\" ''
    environment: [LEVEL=high, EMPTY=, SHELL_ONLY, UNKNOWN]
    volumes: [\"./site:/site:ro\"]
  again:
    extends: web
    command: [other]
";
    let common = "\
services:
  base:
    image: web:${RELEASE}
    env_file: [base.env]
    environment: {LEVEL: low, KEPT: 'yes'}
    command: never
    ports: [\"8080:80\"]
";
    let over = "\
services:
  web:
    ports: !override [\"9090:80\"]
    environment: {KEPT: !reset null}
    deploy: {replicas: \"2\"}
";
    let files = [
        ("stack.yml", stack),
        ("common.yml", common),
        ("over.yml", over),
        ("base.env", "FROM_FILE=\"a b\"\nLEVEL=lowest\n"),
        (".env", "RELEASE=7\nSHELL_ONLY=no\n"),
        ("site/index.html", "hello"),
        (
            "tools/compose.yml",
            "services: {tool: {image: \"tool:1\", volumes: [\"./x:/x:ro\"]}}\n",
        ),
        ("tools/x", "y"),
    ];
    let options = LoadOptions {
        files: vec!["over.yml".into()],
        variables: vec![("SHELL_ONLY".into(), "wins".into())],
        ..LoadOptions::default()
    };
    let config = config(&files, options);
    assert_eq!(findings(&config, "errors"), [""; 0]);
    let service = |name: &str| {
        let mut all = config["services"].as_array().expect("a list").iter();
        all.find(|entry| entry["name"] == name)
            .cloned()
            .expect("it exists")
    };
    let web = service("web");
    for (pointer, expected) in [
        ("/image", json!("web:7")),
        ("/replicas", json!(2)),
        ("/command", json!(["run", "--fast", "two words", ""])),
        (
            "/environment",
            json!({ "EMPTY": "", "FROM_FILE": "a b", "LEVEL": "high", "SHELL_ONLY": "wins" }),
        ),
        (
            "/ports",
            json!([{ "published": 9090, "target": 80, "protocol": "tcp", "mode": "ingress" }]),
        ),
        (
            "/mounts",
            json!([{ "kind": "beside", "source": "site", "target": "/site", "read_only": true }]),
        ),
    ] {
        assert_eq!(web.pointer(pointer), Some(&expected), "{pointer}");
    }
    assert_eq!(service("again")["command"], json!(["other"]));
    assert_eq!(service("tool")["mounts"][0]["source"], "tools/x");
}

#[test]
fn all_syntax_forms_of_service_keys_are_parsed() {
    let text = "\
services:
  a:
    image: a:1
    restart: on-failure:3
    mem_limit: 64m
    healthcheck: {test: \"ping || exit 1\", interval: 1m30s}
    ulimits: {nofile: 1024, memlock: {soft: -1, hard: -1}}
    networks: {inner: {aliases: [db]}}
    ports: [\"6000-6001:5000-5001/udp\", {target: 53, published: 53, protocol: udp, mode: host}]
    volumes: [{type: volume, source: data, target: /data, volume: {nocopy: true}}, /anonymous, {type: tmpfs, target: /t, tmpfs: {size: 1m}}]
    secrets: [{source: key, target: other, uid: \"5\", mode: 0400}]
    configs: [conf]
    deploy:
      mode: global
      resources: {limits: {cpus: '0.50'}, reservations: {memory: 1.5G}}
      placement: {preferences: [{spread: node.labels.rack}], max_replicas_per_node: 1}
      update_config: {parallelism: 0, delay: 10s, order: start-first, failure_action: rollback}
networks: {inner: {internal: true}}
volumes: {data: }
secrets: {key: {external: true}}
configs: {conf: {content: x}}
";
    let config = config(&[("stack.yml", text)], LoadOptions::default());
    assert_eq!(findings(&config, "errors"), [""; 0]);
    let mut service = config["services"][0].clone();
    let file = |kind: &str, source: &str, target: &str, uid: &str, mode: &str| json!({ "kind": kind, "source": source, "target": target, "uid": uid, "gid": "0", "mode": mode });
    let port = |published: u16, target: u16, mode: &str| json!({ "published": published, "target": target, "protocol": "udp", "mode": mode });
    let expected = json!({
        "name": "a", "image": "a:1", "mode": "global", "max_replicas_per_node": 1, "spread": ["node.labels.rack"],
        "restart": { "condition": "on-failure", "max_attempts": 3 },
        "health": { "test": ["CMD-SHELL", "ping || exit 1"], "interval_ms": 90_000 },
        "ulimits": { "nofile": { "soft": 1024, "hard": 1024 }, "memlock": { "soft": -1, "hard": -1 } },
        "networks": { "inner": ["db"] },
        "ports": [port(6000, 5000, "ingress"), port(6001, 5001, "ingress"), port(53, 53, "host")],
        "mounts": [
            { "kind": "volume", "source": "data", "target": "/data", "read_only": false, "no_copy": true },
            { "kind": "volume", "target": "/anonymous", "read_only": false },
            { "kind": "tmpfs", "target": "/t", "size": 1 << 20 },
            file("secret", "key", "/run/secrets/other", "5", "0400"),
            file("config", "conf", "/conf", "0", "0444"),
        ],
        "resources": { "limits": { "cpus": 0.5, "memory": 64 << 20 }, "reservations": { "memory": 3_u64 << 29 } },
        "update": { "parallelism": 0, "delay_ms": 10_000, "order": "start-first", "failure_action": "rollback" },
    });
    for (key, value) in expected.as_object().expect("a map") {
        assert_eq!(
            service
                .as_object_mut()
                .and_then(|object| object.remove(key))
                .as_ref(),
            Some(value),
            "{key}"
        );
    }
    assert_eq!(service, json!({}), "no unexpected keys");
    assert_eq!(config["networks"], json!({ "inner": { "internal": true } }));
}

#[test]
fn dollar_sign_in_an_env_file_value_is_either_kept_literally_or_reported() {
    let files = [
        (
            "stack.yml",
            "services: {a: {image: \"a:1\", env_file: [plain.env, {path: raw.env, format: raw}]}}\n",
        ),
        ("plain.env", "GOOD='pa$word'\nBAD=pa$word\n"),
        ("raw.env", "HASH=$2y$10$abc\n"),
    ];
    let config = config(&files, LoadOptions::default());
    assert_eq!(findings(&config, "errors"), [""; 0]);
    let environment = &config["services"][0]["environment"];
    assert_eq!(environment["GOOD"], "pa$word");
    assert_eq!(environment["HASH"], "$2y$10$abc");
    assert_eq!(findings(&config, "warned"), ["unset-variable plain.env:2 "]);
}

#[test]
fn included_stack_file_resolves_paths_and_variables_in_its_own_scope() {
    let files = [
        ("stack.yml", "include: [{path: sub/stack.yml}]\n"),
        (
            "sub/stack.yml",
            "services: {a: {image: \"a:${TAG}\", secrets: [s]}}\nsecrets: {s: {file: s.txt}}\n",
        ),
        ("sub/.env", "TAG=7\n"),
        ("sub/s.txt", "secret"),
    ];
    let config = config(&files, LoadOptions::default());
    assert_eq!(findings(&config, "errors"), [""; 0]);
    assert_eq!(config["services"][0]["image"], "a:7");
    assert_eq!(config["secrets"]["s"]["file"], "sub/s.txt");
    check(
        "include: other.yml\nservices: {a: {image: \"a:1\"}}\n",
        "errors",
        &["wrong-type :1 include"],
    );
}

#[test]
fn override_files_merge_as_in_compose() {
    let base = "\
services:
  web: {image: \"a:1\", env_file: one.env, ports: [\"80:80\"], healthcheck: {test: [CMD, x]}}
  db: {image: \"b:1\"}
";
    let over = "\
x-off: &off {test: [CMD, y]}
services:
  web: {env_file: two.env, ports: [\"80:80\"], healthcheck: {disable: true, <<: *off}}
  db: !reset null
";
    let files = [
        ("stack.yml", base),
        ("over.yml", over),
        ("one.env", "A=1"),
        ("two.env", "B=2"),
    ];
    let options = LoadOptions {
        files: vec!["over.yml".into()],
        ..LoadOptions::default()
    };
    let config = config(&files, options);
    assert_eq!(findings(&config, "errors"), [""; 0]);
    let [web] = &config["services"].as_array().expect("a list")[..] else {
        panic!("one is left: {config}")
    };
    assert_eq!(web["environment"], json!({ "A": "1", "B": "2" }));
    assert_eq!(web["ports"].as_array().map(Vec::len), Some(1));
    assert_eq!(web["health"], json!({ "test": ["NONE"] }));
}

#[test]
fn stack_file_values_of_the_wrong_type_are_reported() {
    for (service, key) in [
        ("ulimits: [nofile=1]", "ulimits"),
        ("devices: /dev/sda", "devices"),
        (
            "deploy: {placement: {preferences: {spread: x}}}",
            "deploy.placement.preferences",
        ),
    ] {
        let text = format!("services:\n  a:\n    image: a:1\n    {service}\n");
        check(&text, "errors", &[&format!("wrong-type :4 services.a.{key}")]);
    }
    let text = "services: {a: {image: \"a:1\", deploy: {mode: global, replicas: 3}}}\n";
    check(text, "errors", &["bad-value :1 services.a.deploy.replicas"]);
    let text = "services: {a: {image: \"a:1\"}}\nvolumes: [c]\n";
    check(text, "errors", &["wrong-type :2 volumes"]);
    let text =
        "services: {a: {image: \"a:1\", cap_drop: [ALL], cap_add: [NET_BIND_SERVICE, CAP_NET_ADMIN]}}\n";
    check(text, "denied", &["capability :1 services.a.cap_add[1]"]);
}

#[test]
fn stack_file_without_a_restart_key_uses_the_docker_compose_default() {
    let text = "\
services:
  a-migrate: {image: \"a:1\", entrypoint: \"\", command: up}
  b-always: {image: \"a:1\", restart: always, depends_on: {e-awaited: {condition: service_completed_successfully}}}
  c-policy: {image: \"a:1\", entrypoint: null, deploy: {restart_policy: {delay: 1s}}}
  d-job: {image: \"a:1\", deploy: {mode: replicated-job}}
  e-awaited: {image: \"a:1\", deploy: {restart_policy: {max_attempts: 3}}}
";
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("stack.yml");
    fs::write(&path, text).expect("the file is writable");
    let (application, _) = load(&LoadOptions {
        files: vec![path],
        ..LoadOptions::default()
    });
    let specs = crate::build_specs("shop", &application);
    let condition = |spec: &ServiceSpec| spec.restart.expect("the value is present").condition();
    let conditions: Vec<_> = specs.services.iter().map(condition).collect();
    let (always, on_failure) = (RestartCondition::Any, RestartCondition::OnFailure);
    assert_eq!(
        conditions,
        [RestartCondition::None, always, always, on_failure, on_failure]
    );
    let modes = specs.services.iter().map(|spec| spec.restart?.is_job);
    assert_eq!(
        Vec::from_iter(modes),
        [Some(false), None, None, Some(true), Some(true)]
    );
    assert!(specs.services[2].command.is_empty());
    let migrate = &specs.services[0];
    assert_eq!(
        (&migrate.command[..], &migrate.arguments[..]),
        (&[String::new()][..], &["up".to_owned()][..])
    );
}

#[test]
fn service_with_a_deploy_section_restarts_as_under_swarm_unless_it_says_otherwise() {
    use RestartCondition::{Any, None as Never, OnFailure};
    let awaited = "depends_on: {a: {condition: service_completed_successfully}}";
    for (keys, of_other, expected) in [
        ("deploy: {replicas: 2}", "", Any),
        ("deploy: {}", "", Any),
        ("scale: 2, mem_limit: 64m", "", Never),
        ("restart: 'no', deploy: {replicas: 2}", "", Never),
        ("restart: 'no', deploy: {restart_policy: {delay: 1s}}", "", Never),
        (
            "restart: always, deploy: {restart_policy: {condition: none}}",
            "",
            Never,
        ),
        ("deploy: {mode: global-job}", "", OnFailure),
        ("restart: always, deploy: {mode: replicated-job}", "", OnFailure),
        ("deploy: {replicas: 1}", awaited, Never),
        ("deploy: {mode: replicated-job}", awaited, Never),
        ("deploy: {restart_policy: {delay: 1s}}", awaited, Never),
    ] {
        let text =
            format!("services:\n  a: {{image: 'a:1', {keys}}}\n  b:\n    image: a:1\n    {of_other}\n");
        let application = crate::loader::read_document(&text);
        assert_eq!(application.errors, [], "{text}");
        let specs = crate::build_specs("shop", &application);
        let policy = specs.services[0].restart.unwrap_or_default();
        assert_eq!(bulkhead_proto::restart::condition(&policy), expected, "{text}");
    }
}

#[test]
fn privileged_mode_is_reported_as_forbidden_even_if_the_service_also_has_a_bind_mount() {
    let text = "services:\n  a: &a {image: \"a:1\", volumes: [\"/srv:/srv\"], privileged: true}\n  b: *a\n";
    let application = crate::loader::read_document(text);
    let never: Vec<&str> = application
        .ungrantable_denials()
        .map(|finding| finding.kind.name())
        .collect();
    assert_eq!(never, ["privileged"]);
}

#[test]
fn stack_file_error_is_reported_despite_many_warnings() {
    let unset = ["$UNSET"; 300].join(", ");
    let text = format!("services:\n  a: {{image: \"a:1\", command: [{unset}], usre: x}}\n");
    check(&text, "errors", &["unknown-key :2 services.a.usre"]);
}

#[test]
fn size_of_a_mounted_volume_is_applied_or_rejected() {
    let text = "\
services:
  db: {image: \"a:1\", volumes: [\"a:/a\", \"b:/b\", \"c:/c\", \"d:/d\", \"e:/e\"]}
volumes:
  a: {driver_opts: {size: 1g}}
  b: {driver_opts: {o: \"size=2g\"}}
  c: {driver_opts: {size: large}}
  d: {driver_opts: {type: tmpfs, device: tmpfs, o: \"size=1m\"}}
  e: {}
  unused: {driver_opts: {size: 1g}}
";
    let specs = crate::build_specs("shop", &crate::loader::read_document(text));
    let sizes = specs
        .volumes
        .iter()
        .map(|volume| (volume.name.as_str(), volume.size_bytes));
    assert_eq!(Vec::from_iter(sizes), [("shop_a", 1 << 30), ("shop_b", 2 << 30)]);
    assert_eq!(specs.errors.len(), 1, "{:?}", specs.errors);
    assert!(specs.errors[0].starts_with("volume c: "), "{:?}", specs.errors);
    assert_eq!(specs.services[0].tmpfs[0].size_bytes, 1 << 20);
}

#[test]
fn nfs_volume_becomes_a_mount_that_needs_a_grant_and_is_no_volume_of_the_cluster() {
    let read = |mount: &str, options: &str| {
        crate::loader::read_document(&format!(
            "services: {{web: {{image: 'a:1', volumes: [{mount}]}}}}\nvolumes: {{up: {{driver_opts: {{{options}}}}}}}"
        ))
    };
    let options = "type: nfs4, o: 'addr=nas,ro,soft', device: ':/up'";
    let source = "nfs://nas/up?nfsvers=4&soft";
    let exported = format!("{{type: bind, source: '{source}', target: /up, read_only: true}}");
    for mount in ["'up:/up'", exported.as_str()] {
        let application = read(mount, options);
        assert_eq!((application.errors.len(), application.denied.len()), (0, 1));
        assert!(application.denied[0].is_grantable);
        let specs = crate::build_specs("shop", &application);
        assert!(specs.volumes.is_empty() && specs.services[0].volumes.is_empty());
        let mount = &specs.services[0].bind_mounts[0];
        assert_eq!(
            (&*mount.source, &*mount.path, mount.read_only),
            (source, "/up", true)
        );
        let (document, _) =
            crate::export::document("shop", &specs.services, &crate::export::NamesById::new());
        let text = crate::export::yaml(&document);
        assert!(text.contains("addr=nas,nfsvers=4,soft"), "{text}");
        let again = crate::build_specs("shop", &crate::loader::read_document(&text));
        assert_eq!(again.services[0].bind_mounts, specs.services[0].bind_mounts);
    }
    for options in [
        "type: nfs, device: ':/up'",
        "type: nfs, o: 'addr=nas,suid', device: ':/up'",
        "type: nfs, device: 'nas:/up', size: 1g",
    ] {
        assert_eq!(read("'up:/up'", options).errors.len(), 1, "{options}");
    }
}

#[test]
fn cpu_quota_sets_the_cpu_limit() {
    for (keys, cpu_millis) in [
        ("cpu_quota: 50000", 500),
        ("cpu_quota: 100ms, cpu_period: 50000, mem_limit: 64m", 2_000),
        ("cpu_quota: 50000, cpus: 3", 3_000),
        ("cpu_quota: -1", 0),
    ] {
        let application =
            crate::loader::read_document(&format!("services:\n  a: {{image: 'a:1', {keys}}}\n"));
        assert_eq!(application.errors, [], "{keys}");
        let limit = application.services[0].spec.limit.unwrap_or_default();
        assert_eq!(limit.cpu_millis, cpu_millis, "{keys}");
    }
}

#[test]
fn value_that_would_not_take_effect_is_rejected() {
    for (service, rest, key) in [
        (
            "deploy: {resources: {reservations: {pids: 9}}}",
            "",
            "services.a.deploy.resources.reservations",
        ),
        ("restart: 'on-failure:often'", "", "services.a.restart"),
        ("volumes: ['/srv:/srv:ro,rshared']", "", "services.a.volumes[0]"),
        ("tmpfs: ['/run:ro']", "", "services.a.tmpfs[0]"),
        (
            "",
            "volumes: {v: {driver_opts: {sise: 1g}}}",
            "volumes.v.driver_opts.sise",
        ),
        (
            "",
            "volumes: {v: {driver_opts: {o: 'size=1g,uid=5'}}}",
            "volumes.v.driver_opts.o",
        ),
        (
            "",
            "volumes: {v: {driver_opts: {device: /dev/sdb}}}",
            "volumes.v.driver_opts.device",
        ),
        (
            "",
            "volumes: {v: {driver_opts: {type: tmpfs, size: large}}}",
            "volumes.v.driver_opts",
        ),
        ("", "networks: {n: {driver: macvlan}}", "networks.n.driver"),
        (
            "",
            "networks: {n: {driver_opts: {parent: eth0}}}",
            "networks.n.driver_opts.parent",
        ),
    ] {
        let text = format!("services:\n  a:\n    image: a:1\n    {service}\n{rest}\n");
        let errors = crate::loader::read_document(&text).errors;
        assert_eq!(
            Vec::from_iter(errors.iter().map(|error| error.key.as_str())),
            [key],
            "{text}"
        );
    }
}

#[test]
fn key_and_its_alias_must_have_the_same_value() {
    for (keys, errors) in [
        ("mem_limit: 1g, deploy: {resources: {limits: {memory: 1024m}}}", 0),
        ("mem_limit: 2g, deploy: {resources: {limits: {memory: 1g}}}", 1),
        ("cpus: 0.5, deploy: {resources: {limits: {cpus: '0.50'}}}", 0),
        ("cpus: 0.5, deploy: {resources: {limits: {cpus: '0.25'}}}", 1),
        ("scale: 2, deploy: {replicas: 3}", 1),
    ] {
        let text = format!("services: {{a: {{image: 'a:1', {keys}}}}}");
        assert_eq!(crate::loader::read_document(&text).errors.len(), errors, "{keys}");
    }
}

#[test]
fn read_only_tmpfs_volume_and_labels_of_an_uploaded_config_are_reported() {
    let text = "\
services:
  a: {image: 'a:1', volumes: ['v:/v:ro'], configs: [c]}
volumes: {v: {driver_opts: {type: tmpfs}}}
configs: {c: {content: text, labels: {team: a}}}
";
    let specs = crate::build_specs("shop", &crate::loader::read_document(text));
    let mentions = |lines: &[String], text: &str| lines.iter().any(|line| line.contains(text));
    assert!(
        mentions(&specs.errors, "cannot be read-only"),
        "{:?}",
        specs.errors
    );
    assert!(
        mentions(&specs.notes, "labels of the config c"),
        "{:?}",
        specs.notes
    );
}
