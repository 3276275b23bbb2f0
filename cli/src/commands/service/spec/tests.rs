use bulkhead_client::spec::spec_json;

use super::*;
use clap::Parser;
use serde_json::json;

#[derive(Debug, Parser)]
struct ServiceCreateTestParser {
    #[command(flatten)]
    create: CreateServiceArgs,
}

#[derive(Debug, Parser)]
struct ServiceUpdateTestParser {
    #[command(flatten)]
    changes: ServiceSpecUpdateFlags,
}

fn parsed(line: &str) -> Result<CreateServiceArgs, String> {
    let words = shlex::split(&format!("create {line}")).expect("balanced quotes");
    let line = ServiceCreateTestParser::try_parse_from(words).map_err(|e| e.to_string())?;
    Ok(line.create)
}

fn created(line: &str) -> Result<ServiceSpec, String> {
    parsed(line)?.spec().map_err(|e| e.to_string())
}

fn updated(before: &ServiceSpec, line: &str) -> Result<ServiceSpec, String> {
    let words = shlex::split(&format!("update {line}")).expect("balanced quotes");
    let line = ServiceUpdateTestParser::try_parse_from(words).map_err(|e| e.to_string())?;
    let mut spec = before.clone();
    line.changes.apply(&mut spec).map_err(|e| e.to_string())?;
    Ok(spec)
}

#[test]
fn every_create_flag_is_applied_to_the_spec() {
    let spec = created(
        "--name web --replicas 3 --env A=1 -e A=2 --secret db-password --secret site,tls=8080 --publish 8080:80 \
         --constraint node.role==worker --reserve-cpu 0.5 --reserve-memory 64m --limit-cpu 1 --limit-memory 128m \
         --limit-pids 9 --restart-condition on-failure --restart-delay 1s --restart-max-attempts 3 --label a=b \
         --upstream api,db:5432 --allow-from proxy --egress *.A.org:443,any --user 1000 --tmpfs /cache --stop-grace-period 3s web:1 /bin/x --flag -d",
    )
    .expect("the command line is valid");
    let json = spec_json(&spec);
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
        ("/upstreams", json!(["api", "db:5432"])),
        ("/allow_from", json!(["proxy"])),
        ("/tmpfs/0/path", json!("/cache")),
        ("/stop_grace_ms", json!(3000)),
        ("/arguments", json!(["/bin/x", "--flag", "-d"])),
    ] {
        assert_eq!(json.pointer(pointer), Some(&want), "{pointer}");
    }
}

#[test]
fn duration_flag_set_to_zero_is_not_replaced_by_its_default() {
    let spec = created("--name web --stop-grace-period 0s --update-monitor 0s web:1")
        .expect("the command line is valid");
    assert_eq!(
        (spec.stop_grace_ms, spec.update.map(|update| update.monitor_ms)),
        (1, Some(1))
    );
}

#[test]
fn arguments_after_the_image_name_are_passed_to_the_entrypoint() {
    let cases: [(&str, &[&str], &[&str]); 8] = [
        ("web:1", &[], &[]),
        ("web:1 sh -c 'a b'", &[], &["sh", "-c", "a b"]),
        ("web:1 -p 80 --help", &[], &["-p", "80", "--help"]),
        ("web:1 -- sh -- x", &[], &["sh", "--", "x"]),
        ("-- web:1 -v", &[], &["-v"]),
        ("--entrypoint /a web:1 c", &["/a"], &["c"]),
        ("--entrypoint \"sh -c 'a b'\" web:1", &["sh", "-c", "a b"], &[]),
        ("--entrypoint '' web:1 /bin/x", &[""], &["/bin/x"]),
    ];
    for (line, entrypoint, arguments) in cases {
        let spec = created(&format!("--name web {line}")).expect(line);
        assert_eq!(spec.image_name, "web:1", "{line}");
        assert_eq!(spec.command, entrypoint, "{line}");
        assert_eq!(spec.arguments, arguments, "{line}");
    }
}

#[test]
fn docker_flags_that_behave_differently_in_bulkhead_print_a_note() {
    for (line, expected) in [
        ("web:1 --read-only=true", Some("--read-only follows the image")),
        ("web:1 -- --read-only", None),
        ("web:1 --appendonly yes", None),
        ("--log-opt max-size=1m web:1", Some("--log-opt")),
        ("--log-driver none web:1", None),
        ("--mode job --restart-condition any web:1", Some("on-failure")),
        ("--mode job web:1", None),
        ("--restart-condition any web:1", None),
        ("--with-registry-auth web:1", Some("registry login")),
        ("--detach=false --endpoint-mode vip web:1", None),
    ] {
        let notes = parsed(&format!("--name web {line}")).expect(line).notes();
        assert_eq!(notes.len(), usize::from(expected.is_some()), "{line}: {notes:?}");
        assert!(
            notes.concat().contains(expected.unwrap_or_default()),
            "{line}: {notes:?}"
        );
    }
}

#[test]
fn update_makes_a_service_a_job_or_a_server_but_never_global() {
    use RestartCondition::{Any, None as Never, OnFailure};
    for (before, line, expected) in [
        ("", "--mode job", Ok((OnFailure, Some(true)))),
        ("", "--mode replicated", Ok((Any, None))),
        ("--restart-condition none", "--mode job", Ok((Never, Some(true)))),
        ("--mode job", "--mode replicated", Ok((OnFailure, Some(false)))),
        ("--mode job", "--force", Ok((OnFailure, Some(true)))),
        ("--mode global", "--mode global-job", Ok((OnFailure, Some(true)))),
        ("--mode global", "--mode job", Err("is global")),
        ("", "--mode global", Err("is replicated")),
        ("--schedule @daily", "--mode replicated", Err("schedule")),
    ] {
        let before = created(&format!("--name web {before} web:1")).expect(before);
        match (updated(&before, line), expected) {
            (Ok(spec), Ok(expected)) => {
                let policy = spec.restart.expect("a policy");
                assert_eq!((restart::condition(&policy), policy.is_job), expected, "{line}");
            }
            (Err(error), Err(expected)) => assert!(error.contains(expected), "{line}: {error}"),
            (found, _) => panic!("{line}: {found:?}"),
        }
    }
}

#[test]
fn only_a_forced_update_of_a_server_has_an_effect_without_its_stored_mode() {
    for (line, expected) in [
        ("--restart-condition none", false),
        ("--mode replicated --force", false),
        ("--mode replicated --replicas 2", true),
        ("--mode job --force", true),
    ] {
        let parsed = ServiceUpdateTestParser::parse_from(format!("update {line}").split(' '));
        assert_eq!(parsed.changes.needs_stored_mode(), expected, "{line}");
    }
}

#[test]
fn endpoint_mode_is_vip_or_dnsrr() {
    for (mode, expected) in [("vip", false), ("dnsrr", true)] {
        let spec = created(&format!("--name web --endpoint-mode {mode} web:1")).expect(mode);
        assert_eq!(spec.dns_round_robin, expected);
    }
    assert!(parsed("--name web --endpoint-mode other web:1").is_err());
}

#[test]
fn service_update_add_and_rm_flags_change_individual_list_entries() {
    let spec = |flags: &str| created(&format!("--name web {flags}")).expect(flags);
    for (before, change, after) in [
        ("web:1 a", "--args \"-c 'b c'\"", "web:1 -c 'b c'"),
        ("web:1 a", "--args ''", "web:1"),
        (
            "--ulimit core=0 web:1",
            "--ulimit-add nofile=9",
            "--ulimit core=0 --ulimit nofile=9 web:1",
        ),
        ("--ulimit core=0 web:1", "--ulimit-rm core", "web:1"),
        (
            "--sysctl net.a=1 --sysctl net.b=1 web:1",
            "--sysctl-rm net.a --sysctl-add net.b=2",
            "--sysctl net.b=2 web:1",
        ),
        (
            "--cap-drop KILL --cap-drop CHOWN web:1",
            "--cap-add KILL",
            "--cap-drop CHOWN --cap-add KILL web:1",
        ),
        (
            "--tmpfs /a web:1",
            "--mount-rm /a --mount-add src=b,dst=/b",
            "-v b:/b web:1",
        ),
        (
            "--placement-pref spread=node.labels.a web:1",
            "--placement-pref-rm a --placement-pref-add b",
            "--spread b web:1",
        ),
        (
            "--generic-resource gpu=1 web:1",
            "--generic-resource-rm gpu",
            "web:1",
        ),
        ("-p 8080:80 -p 81:81 web:1", "--publish-rm 80", "-p 81:81 web:1"),
        ("-p 8080:80 -p 80:81 web:1", "--publish-rm 80", "-p 8080:80 web:1"),
        ("--limit-pids 9 web:1", "--limit-pids 0", "web:1"),
        (
            "web:1",
            "--update-parallelism 0",
            "--update-parallelism 100000 web:1",
        ),
    ] {
        assert_eq!(updated(&spec(before), change), Ok(spec(after)), "{change}");
    }
}

#[test]
fn omitted_service_create_flags_use_the_defaults_of_docker() {
    let spec = spec_json(&created("--name web web:1").expect("the command line is valid"));
    assert_eq!(
        spec["limit"]["memory_bytes"],
        json!({ "value": null, "default": true })
    );
    assert_eq!(spec["limit"]["pids"], json!({ "value": null, "default": true }));
    assert_eq!(spec["restart"]["condition"], "any");
    assert_eq!(spec["replicas"], 1);
}

#[test]
fn invalid_flags_are_named_in_the_error() {
    for (line, part) in [
        ("web:1", "--name"),
        ("--name Web web:1", "BH-E0002"),
        ("--name web --replicas 100001 web:1", "100001"),
        ("--name web --publish 80:0 web:1", "not a port"),
        ("--name web --limit-memory lots web:1", "BH-E0001"),
        ("--name web --upstream db:x web:1", "not a port"),
        ("--name web --egress a.org web:1", "has no port"),
        (
            "--name web --egress 127.0.0.1:80 web:1",
            "not a valid egress destination",
        ),
        ("--name web --restart-condition sometimes web:1", "on-failure"),
        ("--name web @web", "NAME:TAG"),
        ("--name web --isolation hyperv web:1", "Windows"),
        ("--name web --max-concurrent 2 web:1", "--replicas"),
        ("--name web --privileged web:1", "--privileged"),
        ("--name web --env-file /nonexistent web:1", "BH-E0010"),
    ] {
        let error = created(line).expect_err(line);
        assert!(error.contains(part), "{line}: {error}");
    }
}

#[test]
fn service_update_changes_only_the_given_fields() {
    let before = ServiceSpec {
        image_id: vec![1],
        image_digest: vec![2],
        ..created("--name web -e A=1 -e B=2 --label x=1 --limit-memory 64m web:1")
            .expect("the command line is valid")
    };
    let update = |line: &str| updated(&before, line);
    let replicas = update("--replicas 5").expect("the command line is valid");
    assert_eq!((replicas.replicas, &replicas.image_id), (5, &vec![1]));
    let image = update("--image web:2").expect("the command line is valid");
    assert_eq!(
        (
            image.image_name.as_str(),
            image.image_id.len(),
            image.image_digest.len()
        ),
        ("web:2", 0, 0)
    );
    let env = update("--env-add B=3 --env-add C=4 --env-rm A").expect("the command line is valid");
    assert_eq!(env.environment, ["B=3", "C=4"]);
    let secrets = update("--secret-add a --secret-add b").expect("the command line is valid");
    let names: Vec<&str> = secrets.secrets.iter().map(|secret| &*secret.name).collect();
    assert_eq!(names, ["a", "b"]);
    assert!(update("--secret-rm a").is_err());
    for wrong in ["a,443", "a,tls=0", "a,tls=70000", "a,", ",tls=443"] {
        assert!(update(&format!("--secret-add {wrong}")).is_err(), "{wrong}");
    }
    let limits = update("--limit-pids 7 --label-add x=2")
        .expect("the command line is valid")
        .limit
        .unwrap_or_default();
    assert_eq!((limits.pids, limits.memory_bytes), (7, 64 << 20));
    assert!(update("--env-rm Z").is_err());
    let connected =
        update("--upstream-add api,db:5432 --allow-from-add a,b").expect("the command line is valid");
    assert_eq!((connected.upstreams.len(), connected.allow_from.len()), (2, 2));
    assert!(update("--upstream-rm api").is_err() && update("--allow-from-rm a").is_err());
    let reach = update("--egress-add a.org:1,any --publish-add 80:1 --publish-add 80:2")
        .expect("the command line is valid");
    assert_eq!(
        (reach.egress.len(), reach.ports.len(), reach.ports[0].target),
        (2, 1, 2)
    );
    assert!(update("--egress-rm any").is_err() && update("--publish-rm 80").is_err());
    assert_eq!(
        update("").as_ref(),
        Ok(&before),
        "an empty update keeps the spec, which resumes a paused update"
    );
}

/// Returns the spec of the service with these keys, if a stack file can deploy it with the necessary grants.
fn from_stack_file(keys: &str) -> Option<ServiceSpec> {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("compose.yaml");
    let text = format!("services: {{web: {{image: 'web:1', restart: always, {keys}}}}}");
    std::fs::write(&path, text).expect("the file is writable");
    let (application, _) = bulkhead_compose::load(&bulkhead_compose::LoadOptions {
        files: vec![path],
        ..Default::default()
    });
    let mut specs = bulkhead_compose::build_specs("", &application);
    let is_denied = application.ungrantable_denials().next().is_some();
    let mut spec = specs.services.pop()?;
    // Only a stack has a default network.
    spec.networks.clear();
    (application.errors.is_empty() && specs.errors.is_empty() && !is_denied).then_some(spec)
}

#[test]
fn stack_file_and_flags_allow_the_same_values_with_the_same_meaning() {
    let is_valid = |spec: &ServiceSpec| bulkhead_proto::spec::validate::validate_spec(spec).is_ok();
    for (flags, keys, allowed, rejected) in [
        (
            "--cap-add=@",
            "cap_add: [@]",
            "NET_RAW cap_net_raw",
            "NET_ADMIN SYS_ADMIN IPC_LOCK ALL",
        ),
        (
            "--cap-drop=ALL --cap-add=@",
            "cap_drop: [ALL], cap_add: [@]",
            "CHOWN NET_RAW",
            "SYS_PTRACE",
        ),
        (
            "--publish=@",
            "ports: [@]",
            "80 0:80 53/udp 80-81 81:80 81-89:80 127.0.0.1::80",
            "0 80/sctp 1-2:3-5",
        ),
        (
            "--volume=@",
            "volumes: [@]",
            "/a /srv:/a /sys:/a:ro",
            "/run/docker.sock:/a /srv:/proc /{{.Task.Slot}}:/a",
        ),
        ("--device=@", "devices: [@]", "/dev/dri /dev/a:/dev/b:r", "/srv"),
        (
            "--tmpfs=@",
            "tmpfs: [@]",
            "/a /a:size=1m /dev/shm:mode=770,uid=1,gid=2,exec",
            "/proc /a:ro /a:uid=x",
        ),
        (
            "--env=@",
            "environment: [@]",
            "a.b=1 A={{.Task.Slot}} A={{.Level}}",
            "A={{.Service.Labels.a}}",
        ),
        ("--label=@", "labels: [@]", "a=b tls.domains[0].main=a", "=b"),
        (
            "--hostname=@",
            "hostname: @",
            "a{{.Task.Slot}}",
            "a/b {{.Node.Role}}",
        ),
        ("--user=@", "user: @", "1:1 nobody", "70000"),
        ("--sysctl=@", "sysctls: [@]", "net.core.somaxconn=9", ""),
        ("--ulimit=nofile=@", "ulimits: {nofile: @}", "1024 -1", "many"),
        ("--stop-signal=@", "stop_signal: @", "SIGINT 3", "SIGNONE"),
        ("--limit-memory=@", "mem_limit: @", "64m", "1k"),
        (
            "--egress=@",
            "x-egress: [@]",
            "any example.com:443",
            "127.0.0.1:80",
        ),
        ("--priority=@", "x-priority: @", "-5", "1001"),
        ("--sandbox=@", "x-sandbox: @", "restricted baseline", "none"),
        (
            "--health-http=@",
            "healthcheck: {x-http: @}",
            "80 80/ready",
            "/ready",
        ),
        ("--health-tcp=@", "healthcheck: {x-tcp: @}", "80", "70000"),
        ("--workload-api", "x-workload-api: @", "true", ""),
        ("--host-network", "network_mode: @", "host", ""),
    ] {
        for (values, is_allowed) in [(allowed, true), (rejected, false)] {
            for value in values.split_whitespace() {
                let [flags, keys] = [flags, keys].map(|text| text.replace('@', &format!("'{value}'")));
                let of_flags = created(&format!("--name web {flags} web:1"))
                    .ok()
                    .filter(is_valid);
                assert_eq!(of_flags.is_some(), is_allowed, "{flags}");
                assert_eq!(from_stack_file(&keys).filter(is_valid), of_flags, "{keys}");
            }
        }
    }
}
