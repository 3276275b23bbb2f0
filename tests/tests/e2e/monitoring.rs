//! The Prometheus exporter, the alert rules and the support bundle. `make test-full ONLY=monitoring` tests them with Prometheus.

use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;

use bulkhead_tests::{CommandOutput, CommandOutputReader, TestCluster, eventually, has_root};
use serde_json::Value;

const RULES: &str = include_str!("../../../examples/prometheus/alerts.yml");
const RULE_TESTS: &str = include_str!("../../monitoring/alerts.test.yml");
const METRICS_REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");
const RUNBOOKS: &str = include_str!("../../../docs/how-to/respond-to-alerts.md");
/// The text that the test puts wherever users put secrets.
const PLANTED: &str = "planted7c2e5b90";

/// Returns each metric in the rules, and the text that follows its name.
fn selectors() -> Vec<(&'static str, &'static str)> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "_:".contains(c);
    let lines = RULES.lines().map(str::trim);
    let lines = lines.filter(|line| !line.starts_with('#') && !line.starts_with("- record:"));
    let words = lines.flat_map(|line| {
        let starts = (0..line.len()).filter(move |&at| !line[..at].ends_with(is_name));
        starts.map(move |at| line[at..].split_at(line[at..].find(|c| !is_name(c)).unwrap_or(line.len() - at)))
    });
    words
        .filter(|(name, _)| *name == "up" || name.contains("bulkhead_"))
        .collect()
}

#[test]
fn alert_rules_use_only_documented_metrics() {
    let selectors = selectors();
    assert!(!selectors.is_empty());
    for (name, _) in selectors {
        let is_documented = METRICS_REFERENCE.contains(&format!("`{}`", name.trim_end_matches("_bucket")));
        assert!(
            is_documented || name == "up" || RULES.contains(&format!("- record: {name}\n")),
            "{name}"
        );
    }
}

#[test]
fn every_selector_in_the_alert_rules_names_the_role_that_may_report_the_metric() {
    for (name, rest) in selectors() {
        let matchers = rest.strip_prefix('{').and_then(|rest| rest.split('}').next());
        let mut matchers = matchers.unwrap_or_default().split(", ");
        assert!(
            matchers.any(|matcher| matcher.starts_with("role=")),
            "{name}{rest}"
        );
    }
}

#[test]
fn every_alert_has_a_runbook_and_a_unit_test() {
    let alerts = Vec::from_iter(RULES.split("- alert: ").skip(1));
    assert_eq!(alerts.len(), RUNBOOKS.matches("\n### ").count());
    for alert in alerts {
        let name = alert.lines().next().expect("a name");
        let section = match name {
            "BulkheadCondition" => "{{ $labels.code | toLower }}".to_owned(),
            name => name.to_lowercase(),
        };
        let link = format!("/user/runbooks.html#{section}\"\n");
        assert!(alert.contains(&link), "{name} has no link to its runbook");
        assert!(
            RUNBOOKS.contains(&format!("\n### {name}\n")),
            "{name} has no runbook"
        );
        assert!(
            RULE_TESTS.contains(&format!("- alertname: {name}\n")),
            "{name} has no unit test"
        );
    }
}

#[test]
fn exporter_and_support_bundle_report_dead_nodes_and_reveal_no_secret() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(2, 1);
    cluster.ok("cluster update --node-timeout 2m"); // only managers fail here
    cluster.pack("web:1");
    cluster.secret("password", PLANTED.as_bytes());
    cluster
        .run_with_input("config create settings -", PLANTED.as_bytes())
        .success();
    cluster.ok(&format!(
        "service create --name web --secret password --config settings --env PASSWORD={PLANTED} --label auth={PLANTED} web:1"
    ));
    let login_token = cluster.ok("user create prometheus --role metrics");
    let join_token = cluster.ok("cluster join-token create --role worker -q");

    let (directory, output) = unpacked_bundle(&cluster, "healthy", "");
    let read = |path: &str| std::fs::read_to_string(directory.join(path)).expect(path);
    assert_eq!(read("missing.txt"), "", "{}", output.describe());
    assert!(read("objects/services.jsonl").contains("PASSWORD=[redacted]"));
    assert!(read("objects/nodes.jsonl").contains("binary_version"));
    assert!(read("events.jsonl").contains("\"name\":\"password\""));
    for node in ["managers/manager-1", "managers/manager-2", "workers/worker-1"] {
        assert!(read(&format!("{node}/metrics.txt")).contains("bulkhead_build_info"));
        assert!(read(&format!("{node}/daemons.log")).contains("INFO"));
    }
    // Bytes are written in base 32.
    let encoded = data_encoding::BASE32_NOPAD.encode(PLANTED.as_bytes());
    for secret in [PLANTED, &encoded, &login_token, &join_token] {
        let found = CommandOutput::run(Command::new("grep").args(["-riF", secret]).arg(&directory), b"");
        assert_eq!(found.code, 1, "{}", found.describe());
    }

    let exporter = Exporter::start(&cluster, &login_token);
    // A web page can reach the exporter through DNS rebinding, and another user directly, but neither has the token.
    assert_eq!(exporter.request("/targets", "attacker.example", "unknown").0, 401);
    assert_eq!(
        exporter
            .request("/metrics/manager/manager-1", &exporter.address, "")
            .0,
        401
    );
    let mut plain = Command::new("curl");
    plain.args([
        "-sS",
        "--noproxy",
        "*",
        &format!("http://{}/targets", exporter.address),
    ]);
    assert_ne!(
        CommandOutput::run(&mut plain, b"").code,
        0,
        "a response without TLS"
    );
    cluster.ok("ca rotate");
    exporter.until("/metrics/manager/manager-2", "bulkhead_manager_has_quorum 1");
    exporter.until("/metrics/worker/worker-1", "bulkhead_worker_session_connected 1");

    cluster.ok("dev kill manager-2");
    assert_eq!(exporter.get("/metrics/manager/manager-2").0, 502);
    exporter.until("/metrics/manager/manager-1", "bulkhead_manager_has_quorum 0");
    let targets: Value = serde_json::from_str(&exporter.get("/targets").1).expect("JSON");
    assert_eq!(targets.as_array().map(Vec::len), Some(3), "{targets}");

    let (directory, output) = unpacked_bundle(&cluster, "without-quorum", "");
    output.assert_contains("the bundle is incomplete");
    let read = |path: &str| std::fs::read_to_string(directory.join(path)).expect(path);
    assert!(read("missing.txt").contains("managers/manager-2/daemons.log: "));
    assert!(read("managers/manager-1/daemons.log").contains("INFO"));
    assert!(read("managers/manager-1/status.json").contains("\"stale\": true"));
}

#[test]
fn client_that_reaches_one_manager_gets_the_metrics_and_logs_of_the_others() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(2, 0);
    let flags = format!("--socket {}", cluster.socket("manager-1").display());
    let (directory, output) = unpacked_bundle(&cluster, "relayed", &flags);
    let read = |path: &str| std::fs::read_to_string(directory.join(path)).expect(path);
    let missing = read("missing.txt");
    assert!(
        !missing.contains("metrics.txt") && !missing.contains("daemons.log"),
        "{}",
        output.describe()
    );
    for (node, is_relayed) in [("manager-1", false), ("manager-2", true)] {
        let log = read(&format!("managers/{node}/daemons.log"));
        assert!(
            cluster.log(node).contains(log.lines().nth(1).expect("a line")),
            "{node}: {log}"
        );
        // Only the second manager has served the requests for the first bundle as a peer.
        let (directory, _) = unpacked_bundle(&cluster, node, &flags);
        let metrics = std::fs::read_to_string(directory.join(format!("managers/{node}/metrics.txt")));
        assert_eq!(
            metrics.expect("metrics").contains("Peer/QueryManager"),
            is_relayed,
            "{node}"
        );
    }
}

/// Creates a support bundle, and unpacks it into the directory `name`.
fn unpacked_bundle(cluster: &TestCluster, name: &str, flags: &str) -> (PathBuf, CommandOutput) {
    let directory = cluster.directory().join(name);
    let archive = directory.with_extension("tar.gz");
    let output = cluster.run(&format!("debug bundle {flags} -o {}", archive.display()));
    assert_eq!(output.code, 0, "{}", output.describe());
    assert_eq!(
        archive
            .metadata()
            .expect("the archive exists")
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    std::fs::create_dir(&directory).expect("create the directory");
    let mut tar = Command::new("tar");
    tar.args(["--strip-components=1", "-xzf"])
        .arg(archive)
        .current_dir(&directory);
    CommandOutput::run(&mut tar, b"").success();
    (directory, output)
}

/// A running `bulkhead metrics serve`.
pub(crate) struct Exporter {
    _process: CommandOutputReader,
    address: String,
    token: String,
    certificate: PathBuf,
}

impl Exporter {
    pub(crate) fn start(cluster: &TestCluster, login_token: &str) -> Self {
        let (config, address) = (
            cluster.directory().join("exporter"),
            format!("{}.200:9743", cluster.network()),
        );
        std::fs::write(cluster.directory().join("login.token"), login_token).expect("write the token");
        let mut command = cluster.command(&format!(
            "metrics serve --listen {address} --login-token-file login.token"
        ));
        let process = CommandOutputReader::start(command.env("XDG_CONFIG_HOME", &config));
        eventually("the exporter listens", || {
            TcpStream::connect(&address).map_err(|error| error.to_string())
        });
        let token = std::fs::read_to_string(config.join("bulkhead/metrics.token")).expect("a token");
        let mut configure = cluster.command("metrics config");
        CommandOutput::run(configure.env("XDG_CONFIG_HOME", &config), b"").success();
        let exporter = Self {
            _process: process,
            address,
            token,
            certificate: config.join("bulkhead/metrics.token.crt"),
        };
        exporter.until("/targets", "/metrics/worker/worker-1");
        exporter
    }

    /// Waits until `path` responds with `text`.
    pub(crate) fn until(&self, path: &str, text: &str) {
        eventually(&format!("{path} contains {text}"), || match self.get(path) {
            (200, body) if body.contains(text) => Ok(()),
            (status, body) => Err(format!("{status}: {body}")),
        });
    }

    fn get(&self, path: &str) -> (u16, String) {
        self.request(path, &self.address, &self.token)
    }

    /// Returns the status and the body of the response.
    fn request(&self, path: &str, host: &str, token: &str) -> (u16, String) {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--write-out", "\n%{http_code}"])
            .args(["--connect-to", &format!("::{}", self.address)])
            .args(["--header", &format!("Host: {host}")])
            .args(["--header", &format!("Authorization: Bearer {token}")])
            .arg("--cacert")
            .arg(&self.certificate)
            .arg(format!("https://bulkhead-exporter{path}"));
        let response = CommandOutput::run(&mut curl, b"");
        assert_eq!(response.code, 0, "{}", response.describe());
        let (body, status) = response.out.rsplit_once('\n').expect("a status");
        (status.parse().expect("a number"), body.to_owned())
    }
}
