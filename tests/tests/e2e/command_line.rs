//! The conventions that all commands share: JSON results, names instead of IDs, and old spellings.

use std::fs;

use bulkhead_tests::{TestCluster, bin_dir, has_root, text};
use serde_json::{Value, json};

const POLICY: &str =
    r#"[{"permission": {"method": "GET", "resource": "/user", "port": 80}, "allow": ["web"]}]"#;
const STACK_FILE: &str = "services:\n  app:\n    image: web:1\n";

#[test]
fn commands_print_json_names_and_the_same_result_under_their_old_spelling() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    for (name, content) in [
        ("policy.json", POLICY),
        ("compose.yml", STACK_FILE),
        ("first", "1"),
        ("second", "2"),
    ] {
        fs::write(cluster.directory().join(name), content).expect("the directory is writable");
    }
    cluster.pack("web:1");
    results_are_json(&cluster);
    streams_are_json_lines_and_raw_output_rejects_a_format(&cluster);
    old_spellings_print_the_same(&cluster);
    removals_are_json(&cluster);
    changed_objects_are_printed_by_name(&cluster);
}

/// Runs each command with `--format json`, and asserts the value at a JSON pointer. `null` accepts any other value.
fn assert_results(cluster: &TestCluster, cases: &[(&str, &str, Value)]) {
    for (line, pointer, expected) in cases {
        let result = cluster.json(line);
        let found = result.pointer(pointer).filter(|found| !found.is_null());
        let is_expected = found.is_some_and(|found| expected.is_null() || found == expected);
        assert!(is_expected, "{line}: {pointer} is not {expected} in {result}");
    }
}

fn results_are_json(cluster: &TestCluster) {
    const ANY: Value = Value::Null;
    let pack = format!(
        "image pack {} -t spare:1",
        bin_dir().join("bulkhead-probe").display()
    );
    let create_key = format!(
        "--socket {} backup key create -o recovery.key",
        cluster.socket("manager-1").display()
    );
    assert_results(
        cluster,
        &[
            ("version", "/version", ANY),
            (&format!("{pack} -o spare.tar"), "/digest", ANY),
            ("image load spare.tar", "/0/name", json!("spare:1")),
            ("secret create password first", "/name", json!("password")),
            ("secret rotate password second", "/id", ANY),
            ("config create settings first", "/id", ANY),
            ("config rotate settings second", "/name", json!("settings")),
            ("config show settings", "/content", json!("2")),
            ("network create front", "/name", json!("front")),
            ("volume create data", "/name", json!("data")),
            (
                "stack share secret password --with shop",
                "/name",
                json!("password"),
            ),
            ("grant create host-port 5432 --stack shop", "/id", ANY),
            ("service create --name web web:1", "/name", json!("web")),
            ("service create -d --name api --replicas 0 web:1", "/id", ANY),
            ("service update -d api --env-add A=1", "/id", ANY),
            ("service diff api --from 1 --to 1", "/changes", json!([])),
            ("service rollback -d api", "/name", json!("api")),
            ("service scale -d api=0 web=1", "/1/name", json!("web")),
            ("service restart -d api", "/0/id", ANY),
            ("service rebalance", "", json!([])),
            ("service ls", "/0/name", json!("api")),
            ("explain web", "/subject", json!("service web")),
            ("policy set api policy.json", "/name", json!("api")),
            ("policy show api", "/0/allow", json!(["web"])),
            (
                "policy check --file policy.json web GET /user",
                "/allowed",
                json!(true),
            ),
            (
                "node update worker-1 --label-add zone=eu",
                "/name",
                json!("worker-1"),
            ),
            ("node activate worker-1", "/0/name", json!("worker-1")),
            ("cluster update --lost-after 1m", "/id", ANY),
            ("cluster join-token create --role worker", "/token", ANY),
            ("ca roots", "/0/pem", ANY),
            (&create_key, "/path", json!("recovery.key")),
            ("backup create -o cluster.backup", "/cluster_id", ANY),
            ("user create alice --role viewer", "/token", ANY),
            ("user create bob --role viewer", "/token", ANY),
            ("user update alice --role-add logs", "/name", json!("alice")),
            ("user can-i deploy", "/allowed", json!(true)),
            ("context use dev", "", json!({ "name": "dev" })),
            ("context export", "/credential", ANY),
            ("metrics config", "/discovery_url", ANY),
            ("audit --verify -q", "/head", ANY),
            ("trust export repository", "/path", json!("repository")),
            ("stack config -c compose.yml", "/services", ANY),
            ("stack validate -c compose.yml", "/findings", json!([])),
            ("stack deploy -d -c compose.yml shop", "/services/0", ANY),
            ("stack export shop", "/services/app", ANY),
            (
                "debug object ls network --filter name=front",
                "/0/name",
                json!("front"),
            ),
            ("cp first web:/tmp", "", json!({})),
            ("cluster update --autolock on", "/unlock_key", ANY),
            ("cluster unlock-key show", "/generation", json!(1)),
        ],
    );
    assert_eq!(cluster.ok("node pause worker-1 --format {{.Name}}!"), "worker-1!");
}

fn streams_are_json_lines_and_raw_output_rejects_a_format(cluster: &TestCluster) {
    for (line, key) in [("events --no-follow", "action"), ("service logs web", "text")] {
        let output = cluster.ok(&format!("--format json {line}"));
        assert!(!output.is_empty(), "{line} printed nothing");
        for entry in output.lines() {
            let entry: Value = serde_json::from_str(entry).expect(line);
            assert!(entry[key].is_string(), "{line}: {entry}");
        }
    }
    for line in [
        "exec web -- /bin/bulkhead-probe",
        "volume export data",
        "backup create -o -",
        "node logs worker-1",
        "dev logs worker-1",
        "traffic --dot",
        "chaos run --probe http://localhost:8080/ failover",
        "completion bash",
        "help",
    ] {
        let rejected = cluster.run(&format!("--format json {line}"));
        assert_eq!(
            (rejected.code, &*rejected.out),
            (2, ""),
            "{}",
            rejected.describe()
        );
        rejected.assert_contains("omit --format");
    }
}

fn old_spellings_print_the_same(cluster: &TestCluster) {
    let task = text(&cluster.running("web")[0], "id");
    for (old, new) in [
        ("service explain web", "explain web"),
        (&format!("task explain {task}"), &format!("explain {task}")),
        ("service explain missing", "explain missing"),
        ("node doctor worker-1", "doctor worker-1"),
        ("cluster ca roots", "ca roots"),
        ("cluster recovery-key show", "backup key show"),
        (
            "cluster backup inspect cluster.backup",
            "backup inspect cluster.backup",
        ),
        (
            "volume restore cluster.backup data --recovery-key recovery.key",
            "backup restore cluster.backup --volume data --recovery-key recovery.key",
        ),
        (
            "cluster restore cluster.backup --recovery-key recovery.key",
            "backup restore cluster.backup --recovery-key recovery.key",
        ),
        (
            "policy test policy.json web GET /admin",
            "policy check --file policy.json web GET /admin",
        ),
        (
            "policy why web api GET /user",
            "policy check --service api web GET /user",
        ),
        ("auth can-i deploy", "user can-i deploy"),
        (
            "object inspect network front",
            "debug object inspect network front",
        ),
        ("support-bundle -o first", "debug bundle -o first"),
    ] {
        let [old, new] = [old, new].map(|line| cluster.run(&format!("--format json {line}")));
        assert!(!old.err.contains("Usage:"), "{}", old.describe());
        assert_eq!((old.code, old.out, old.err), (new.code, new.out, new.err));
    }
}

fn removals_are_json(cluster: &TestCluster) {
    assert_results(
        cluster,
        &[
            ("policy rm api", "/0/name", json!("api")),
            ("stack rm -d shop", "/0/name", json!("shop_app")),
            ("user rm -y alice bob", "/1/name", json!("bob")),
            ("cluster join-token revoke -y --all", "/0/id", Value::Null),
            ("volume prune -y", "/0/name", json!("data")),
            ("volume prune -y", "", json!([])),
        ],
    );
    // What was removed before a failure is still reported.
    let failed = cluster.run("--format json network rm front missing");
    let removed: Value = serde_json::from_str(&failed.out).expect("one document");
    assert_eq!((failed.code, &removed[0]["name"]), (3, &json!("front")));
}

fn changed_objects_are_printed_by_name(cluster: &TestCluster) {
    let node = text(&cluster.list("node inspect worker-1")[0], "id");
    let web = text(&cluster.list("service inspect web")[0], "id");
    for (line, expected) in [
        (&*format!("node activate {node}"), "worker-1"),
        ("node activate worker-1 -q", &node),
        ("volume create logs", "logs"),
        ("secret rotate password first", "password"),
        ("secret rm password", "password"),
        ("config rm settings", "settings"),
        ("image rm spare:1", "spare:1"),
        (&format!("service rm -d api {web}"), "api\nweb"),
    ] {
        assert_eq!(cluster.ok(line), expected, "{line}");
    }
    let id = cluster.ok("network create back");
    assert_eq!(id, text(&cluster.list("network inspect back")[0], "id"));
}

#[test]
fn exit_code_of_an_error_survives_a_closed_stderr() {
    let config = tempfile::tempdir().expect("a directory");
    let exit_code = |stderr: std::process::Stdio| {
        let mut command = std::process::Command::new(bulkhead_tests::bin_dir().join("bulkhead"));
        command.env_clear().env("XDG_CONFIG_HOME", config.path());
        command
            .args(["--context", "missing", "node", "ls"])
            .stderr(stderr);
        command.status().expect("the command starts").code()
    };
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let expected = exit_code(std::process::Stdio::null());
    assert_ne!(expected, Some(0));
    assert_eq!(exit_code(writer.into()), expected);
}
