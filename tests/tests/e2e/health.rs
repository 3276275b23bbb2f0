//! The managers' conditions, as `status`, the dashboard and Prometheus show them.

use bulkhead_harness::namespace::NetworkNamespace;
use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, eventually, has_root, text};

use crate::dashboard::Dashboard;
use crate::monitoring::Exporter;

/// Waits until `status` has this exit code, and exactly these problems, each written as `CODE NAME`.
fn until_problems(cluster: &TestCluster, flags: &str, exit_code: i32, expected: &[&str]) {
    eventually(&format!("the problems are {expected:?}"), || {
        let output = cluster.run(&format!("status --format json {flags}"));
        let status: serde_json::Value = serde_json::from_str(&output.out).map_err(|_| output.describe())?;
        let conditions = status["conditions"].as_array().into_iter().flatten();
        let problems =
            conditions.filter(|found| found["severity"] == "warning" || found["severity"] == "critical");
        let problems =
            Vec::from_iter(problems.map(|found| format!("{} {}", text(found, "code"), text(found, "name"))));
        (problems == expected && output.code == exit_code)
            .then_some(())
            .ok_or_else(|| output.describe())
    });
}

#[test]
fn crash_loop_and_failing_job_are_reported_everywhere_until_they_are_fixed() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let probe = bin_dir().join("bulkhead-probe");
    cluster.ok(&format!(
        "image pack {} -t probe:1 --entrypoint /bin/bulkhead-probe",
        probe.display()
    ));
    cluster.ok("service create --name fine --replicas 2 probe:1 serve");
    until_problems(&cluster, "", 0, &[]);
    cluster.run("status").assert_contains("Advice:").success();

    // `exit` fails with the code that follows it. The job's schedule is not due during the test.
    cluster.ok("service create --detach --name web --restart-delay 100ms probe:1 exit 1");
    let mut create_job = cluster.command("service create --detach --name dump --schedule");
    create_job.args(["0 0 29 2 *", "probe:1", "exit", "1"]);
    CommandOutput::run(&mut create_job, b"").success();
    cluster.ok("service restart --detach dump");
    until_problems(&cluster, "", 13, &["ServiceCrashLooping web", "JobFailed dump"]);
    let status = cluster.run("status").assert_contains("0 of 1 replicas run");
    let status = status
        .assert_contains("exited with code 1")
        .assert_contains("bulkhead service logs dump");
    assert_eq!(status.code, 13, "{}", status.describe());
    // Scripts for release 0.1.0 rely on this exit code and this field.
    assert!(
        cluster.json("cluster status")["attention"]
            .to_string()
            .contains("job dump")
    );

    let dashboard = Dashboard::log_in(&cluster, "");
    let exporter = Exporter::start(&cluster, &cluster.ok("user create prometheus --role metrics"));
    for code in ["ServiceCrashLooping", "JobFailed"] {
        dashboard.until("", code);
        exporter.until(
            "/metrics/manager/manager-1",
            &format!("bulkhead_condition{{code=\"{code}\""),
        );
    }
    cluster.add_user("tenant", "--role viewer --stack shop");
    until_problems(&cluster, "--context tenant", 0, &[]);

    cluster.ok("service update --args serve web");
    until_problems(&cluster, "", 12, &["JobFailed dump"]);
    cluster.ok("service update --detach --args exit dump");
    cluster.ok("service restart --detach dump");
    until_problems(&cluster, "", 0, &[]);
    dashboard.until("", "The cluster is healthy.");
}

#[test]
fn reason_for_a_failing_health_check_is_shown_while_the_task_starts() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    // Nothing listens on port 81.
    cluster.ok("service create --detach --name web --health-http 81/ --health-start-period 1h web:1");
    for line in ["service ps web", "status"] {
        eventually(&format!("'{line}' shows the reason"), || {
            let output = cluster.ok(line);
            output
                .contains("its health check has not passed yet: ")
                .then_some(())
                .ok_or(output)
        });
    }
}

#[test]
fn worker_that_keeps_its_trust_root_after_a_reset_is_listed() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    // A running task shows that the worker has pinned the first root.
    cluster.ok("service create --name web web:1");
    assert!(!cluster.ok("status").contains("trust root"));
    cluster.ok(&format!(
        "trust reset -y --socket {}",
        cluster.socket("manager-1").display()
    ));
    for line in ["status", "trust status"] {
        eventually(&format!("'{line}' lists the worker"), || {
            let output = cluster.run(line);
            let is_listed = output
                .out
                .contains("worker worker-1 has not accepted the newest trust root");
            is_listed.then_some(()).ok_or_else(|| output.describe())
        });
    }
}

#[test]
#[ignore = "runs in `make test-full ONLY=chaos`"]
fn firewall_between_workers_is_reported_until_the_port_is_open() {
    if !has_root() {
        return;
    }
    TestCluster::empty().run_isolated(|cluster| {
        cluster.ok("dev up --driver netns --subnet 10.87.0 --managers 1 --workers 2");
        cluster.until_all_ready();
        let worker = cluster.pid("worker-1", "bulkhead-launcher").cast_unsigned();
        let worker = NetworkNamespace::of(worker).expect("the worker runs");
        let rules = "add table inet firewall\n\
                     add chain inet firewall input { type filter hook input priority 0; }\n\
                     add rule inet firewall input tcp dport 7444 drop\n";
        worker.tool("nft -f -", rules).expect("nft adds the rules");
        cluster.pack("web:1");
        cluster.ok("service create --name web --constraint node.name==worker-1 --publish 8080:80 web:1");

        // No client has connected yet.
        until_problems(cluster, "", 12, &["NodePortUnreachable worker-1"]);
        for line in ["cluster status", "service explain web"] {
            cluster
                .run(line)
                .assert_contains("worker worker-2 cannot reach port 7444 of worker worker-1");
        }
        assert!(cluster.get("worker-2", 8080, "/").is_err());
        eventually("the worker without tasks counts the failed client", || {
            let rows = cluster.list("traffic web");
            let is_counted = rows.iter().any(|row| row["failed"] == 1);
            is_counted.then_some(()).ok_or_else(|| format!("{rows:?}"))
        });

        worker
            .tool("nft delete table inet firewall", "")
            .expect("nft deletes the rules");
        until_problems(cluster, "", 0, &[]);
        eventually("the service responds", || cluster.get("worker-2", 8080, "/"));
    });
}
