//! Tests `bulkhead chaos run` with a user's stack on a local cluster.

use std::process::{Command, Stdio};

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root};
use nix::sys::signal::Signal;

/// Returns a `chaos run` command for a scenario with one fault.
fn chaos_run(cluster: &TestCluster, port: u16, length: &str, fault: &str) -> Command {
    let scenario = format!("name: own\nlength: {length}\nfaults: [{{at: 1s, {fault}}}]\n");
    std::fs::write(cluster.directory().join("scenario.yml"), scenario).expect("write the scenario");
    cluster.command(&format!(
        "chaos run -c stack.yml --probe http://localhost:{port}/health scenario.yml"
    ))
}

#[test]
fn chaos_test_of_a_stack_measures_downtime_and_reverts_its_faults() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    cluster.pack("web:1");
    let port = cluster.localhost_port();
    let stack = format!(
        "name: shop\nvolumes: {{data: {{}}}}\n\
         services: {{db: {{image: 'web:1', ports: ['{port}:80'], volumes: ['data:/data']}}}}\n"
    );
    std::fs::write(cluster.directory().join("stack.yml"), stack).expect("write the stack file");
    let report = cluster.directory().join("chaos-report.html");

    // A fault that the cluster cannot inject is an error, and nothing is deployed.
    let rejected = CommandOutput::run(
        &mut chaos_run(&cluster, port, "3s", "fault: latency, for: 1s"),
        b"",
    );
    assert_eq!(rejected.code, 3, "{}", rejected.describe());
    assert!(
        rejected.err.contains("cannot inject the fault latency"),
        "{}",
        rejected.err
    );
    assert_eq!(cluster.ok("service ls -q").trim(), "");

    // The only worker reboots, so requests fail. The check passes, and reaches the stack on localhost.
    let mut command = chaos_run(&cluster, port, "3s", "fault: stop, target: each-worker, for: 2s");
    let check = format!("echo \"<$BULKHEAD_STACK>\" $(curl -sf http://localhost:{port}/health)");
    let failed = CommandOutput::run(command.args(["--max-downtime", "0s", "--check", &check]), b"");
    assert_eq!(failed.code, 1, "{}", failed.describe());
    for line in ["failed: longest downtime", "ok: recovery", "ok: check"] {
        assert!(failed.out.contains(line), "{line}: {}", failed.describe());
    }
    let page = std::fs::read_to_string(&report).expect("the report exists");
    for part in [
        "db has one replica and its volume is on the stopped node worker-1",
        "&lt;shop&gt; ok",
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    for (extension, part) in [("json", r#""has_passed":false"#), ("xml", r#"failures="1""#)] {
        let text = std::fs::read_to_string(report.with_extension(extension)).expect("the report exists");
        assert!(text.contains(part), "{part}: {text}");
    }

    let mut command = chaos_run(&cluster, port, "2s", "fault: rotate-root");
    CommandOutput::run(command.args(["--min-success-rate", "50%"]), b"").success();

    // Without a probe, the same scenario requests the published port.
    let output = cluster.ok("chaos run -c stack.yml --min-success-rate 50% scenario.yml");
    let probing = format!("probing http://localhost:{port}/;");
    assert!(output.contains(&probing), "{output}");

    // Ctrl-C restarts the killed worker.
    let mut command = chaos_run(&cluster, port, "5m", "fault: kill, target: worker, for: 4m");
    let mut child = command.stdout(Stdio::null()).spawn().expect("start the run");
    cluster.until("worker-1", "killed");
    bulkhead_harness::send_signal(child.id(), Signal::SIGINT);
    let status = eventually("the run exits", || {
        let status = child.try_wait().expect("wait for the run");
        status.ok_or_else(|| "it still runs".to_owned())
    });
    assert_eq!(status.code(), Some(3));
    cluster.until("worker-1", "ready");
}

#[test]
fn replicated_stack_serves_every_request_while_the_leader_fails_over_with_the_default_timeouts() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 2);
    cluster.pack("web:1");
    let port = cluster.localhost_port();
    let stack = format!(
        "name: shop\nservices: {{web: {{image: 'web:1', ports: ['{port}:80'], deploy: {{replicas: 2}}}}}}\n"
    );
    std::fs::write(cluster.directory().join("stack.yml"), stack).expect("write the stack file");
    let term = || cluster.json("cluster status")["term"].as_u64().expect("a term");
    let before = term();

    let mut command = chaos_run(&cluster, port, "8s", "fault: kill, target: leader, for: 4s");
    CommandOutput::run(command.args(["--min-success-rate", "100%"]), b"").success();

    assert!(term() > before, "no leader was elected");
    cluster.secret("after", b"the new leader commits");
}

/// The run never ends a fault of a service itself, so the recovery shows that the workers do.
#[test]
fn each_fault_of_a_service_fails_requests_and_ends_by_itself() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    if cluster
        .ok("node inspect worker-1")
        .contains("volumes cannot have a size limit")
    {
        return;
    }
    cluster.pack("web:1");
    let port = cluster.localhost_port();
    let stack = format!(
        "
name: shop
volumes: {{data: {{driver_opts: {{size: 64m}}}}}}
services:
  web: {{image: 'web:1', ports: ['{port}:80']}}
  db: {{image: 'web:1', restart: always, volumes: ['data:/data']}}
"
    );
    let scenario = "
name: services
length: 12s
faults:
  - {at: 0s, fault: delay-traffic, service: web, destination: db, delay: 2s, for: 1s}
  - {at: 2s, fault: reset-traffic, service: web, destination: db, for: 1s}
  - {at: 3500ms, fault: cut-traffic, service: web, destination: db, for: 2s}
  - {at: 6s, fault: pause-tasks, service: db, for: 2s}
  - {at: 9s, fault: fill-volumes, service: db, for: 1s}
  - {at: 11s, fault: redeploy, service: web}
  - {at: 11s, fault: kill-tasks, service: db}
";
    std::fs::write(cluster.directory().join("stack.yml"), stack).expect("write the stack file");
    std::fs::write(cluster.directory().join("scenario.yml"), scenario).expect("write the scenario");
    cluster.ok("stack deploy -c stack.yml");
    let before = ["shop_web", "shop_db"].map(|service| (service, cluster.pids(service)));

    let mut command =
        cluster.command("chaos run -c stack.yml --probe-timeout 1s --min-success-rate 0% scenario.yml");
    let probe = format!("{{url: 'http://localhost:{port}/relay/db:80/append', method: POST}}");
    CommandOutput::run(command.args(["--probe", &probe]), b"").success();

    let report = std::fs::read(cluster.directory().join("chaos-report.json")).expect("the report exists");
    let report: serde_json::Value = serde_json::from_slice(&report).expect("the report is JSON");
    for fault in &report["faults"].as_array().expect("a list of faults")[..5] {
        assert!(fault["requests"]["failed"].as_u64() > Some(0), "{fault}");
    }
    for (service, pids) in before {
        assert_ne!(
            cluster.pids(service),
            pids,
            "the task of {service} was not replaced"
        );
    }
    let audit = cluster.ok("audit --format json");
    assert!(
        audit.contains("cut the traffic to shop_db for 2000 ms"),
        "{audit}"
    );
}
