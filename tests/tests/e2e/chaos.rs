//! Tests `bulkhead-chaos` against real clusters: a short campaign, a killed driver, and clusters that do not
//! allow faults.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use bulkhead_harness::namespace::NetworkNamespace;
use bulkhead_tests::{CommandOutput, SpawnedManager, TestCluster, bin_dir, eventually, has_root, within};

/// Returns a `bulkhead-chaos` command with its own state directory, and without a selected context.
fn chaos(directory: &std::path::Path, line: &str) -> Command {
    let mut command = Command::new(bin_dir().join("bulkhead-chaos"));
    command.args(line.split_whitespace());
    command.arg("--state").arg(directory.join("state"));
    command
        .env("XDG_CONFIG_HOME", directory)
        .env_remove("BULKHEAD_CONTEXT");
    command
}

fn campaign(directory: &std::path::Path, line: &str) -> Command {
    let mut command = chaos(directory, line);
    command
        .arg("--report")
        .arg(directory.join("report"))
        .arg("--dir")
        .arg(directory);
    command
}

#[test]
fn short_chaos_run_with_mixed_faults_passes_and_leaks_no_resources() {
    if !has_root() {
        return;
    }
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let line = "run --nodes 3+2 --minutes 0.6 --plan mixed --seed 3";
    let ran = CommandOutput::run(&mut campaign(directory.path(), line), b"");
    assert_eq!(ran.code, 0, "{}", ran.describe());
    let text = std::fs::read_to_string(directory.path().join("report/report.json")).expect("a report");
    let report: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(
        (&report["schema"], &report["verdict"]),
        (&2.into(), &"pass".into())
    );
    let status = |rule: &str| {
        let rules = report["rules"].as_array().expect("a list");
        rules
            .iter()
            .find(|entry| entry["rule"] == rule)
            .map(|entry| entry["status"].clone())
    };
    for rule in [
        "linearizable",
        "no-lost-writes",
        "tasks-keep-running",
        "no-resource-leaks",
        "no-secret-leaks",
    ] {
        assert_eq!(status(rule), Some("pass".into()), "{rule}: {text}");
    }
    let left: Vec<_> = std::fs::read_dir(directory.path())
        .expect("ours")
        .flatten()
        .map(|entry| entry.file_name())
        .collect();
    assert_eq!(
        left.len(),
        2,
        "expected only the report and the empty journal directory: {left:?}"
    );
}

#[test]
fn minor_faults_cause_no_leader_election_and_no_task_restart() {
    if !has_root() {
        return;
    }
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let scenario = directory.path().join("scenario.yml");
    std::fs::write(
        &scenario,
        "name: tolerated\nlength: 14s\ntimeouts: production\n\
         services: [{name: web, image: probe, replicas: 2, publish: 8080}]\n\
         faults: [{at: 1s, fault: pause, target: manager-1, for: 500ms}, {at: 3s, fault: latency, for: 5s},\n  \
         {at: 9s, fault: isolate, target: worker, for: 4s}]\n",
    )
    .expect("written");
    let line = format!("run {}", scenario.display());
    let ran = CommandOutput::run(&mut campaign(directory.path(), &line), b"");
    assert_eq!(ran.code, 0, "{}", ran.describe());
    let text = std::fs::read_to_string(directory.path().join("report/report.json")).expect("a report");
    let report: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    let rules = report["rules"].as_array().expect("a list");
    for rule in [
        "no-needless-election",
        "no-needless-failures",
        "no-lost-writes",
        "tasks-keep-running",
    ] {
        let has_passed = |entry: &serde_json::Value| entry["rule"] == rule && entry["status"] == "pass";
        assert!(rules.iter().any(has_passed), "{rule}: {text}");
    }
}

#[test]
fn changes_of_killed_fault_injector_are_reverted_without_a_command() {
    if !has_root() {
        return;
    }
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let scenario = directory.path().join("scenario.yml");
    std::fs::write(
        &scenario,
        "name: killed\nlength: 5m\ncluster: {managers: 3, workers: 1}\n\
         services: [{name: web, image: probe, replicas: 2}]\n\
         faults: [{at: 1s, fault: pause, target: worker-1, for: 4m}]\n",
    )
    .expect("written");
    let mut driver = KillOnDrop(
        campaign(directory.path(), &format!("run {}", scenario.display()))
            .stdout(Stdio::null())
            .spawn()
            .expect("it starts"),
    );
    let text = directory.path().to_string_lossy().into_owned();
    let managers = || {
        let is_manager = |pid: &u32| {
            let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default(); // the process may have exited
            let line = String::from_utf8_lossy(&line).into_owned();
            line.contains("bulkhead-manager") && line.contains(&text)
        };
        bulkhead_harness::system::processes()
            .iter()
            .filter(|pid| is_manager(pid))
            .count()
    };
    // A stopped process does not handle a request to terminate.
    let is_stopped = |pid: &u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.contains("State:\tT")
    };
    let mut tasks = Vec::new();
    eventually("two tasks are paused", || {
        tasks = bulkhead_harness::supervisors(directory.path());
        match (tasks.len(), tasks.iter().all(is_stopped)) {
            (2, true) => Ok(()),
            _ => Err(format!("{tasks:?}")),
        }
    });
    assert_eq!(managers(), 3);
    driver.0.kill().expect("it runs");
    driver.0.wait().expect("it ended");
    eventually("nothing runs", || {
        let tasks = tasks
            .iter()
            .filter(|pid| bulkhead_harness::system::started(**pid).is_some());
        match (managers(), tasks.count()) {
            (0, 0) => Ok(()),
            left => Err(format!("still running: {left:?}")),
        }
    });
    // `cleanup` waits for the guard, and then finds nothing to do.
    let cleaned = CommandOutput::run(&mut chaos(directory.path(), "cleanup"), b"").success();
    assert!(cleaned.contains("0 journals done"), "{cleaned}");
    assert_eq!(
        bulkhead_harness::claims_of(directory.path()),
        Vec::<std::path::PathBuf>::new()
    );
}

#[test]
fn dev_cluster_in_network_namespaces_is_partitioned_repaired_and_removed() {
    if !has_root() {
        return;
    }
    TestCluster::empty().run_isolated(|cluster| {
        cluster.ok("dev up --driver netns --subnet 10.87.0 --managers 1 --workers 1");
        let description = std::fs::read(cluster.dev().join("cluster.json")).expect("a description");
        let description: serde_json::Value = serde_json::from_slice(&description).expect("JSON");
        let network = description["network"]["name"].as_str().expect("a name");
        cluster
            .run("dev --dir other up --context other --driver netns --subnet 10.87.0")
            .assert_contains("10.87.0.0/24");
        cluster.ok("dev kill worker-1");
        cluster.until("worker-1", "killed");
        cluster.ok("dev start worker-1");
        cluster.until("worker-1", "ready");
        assert_ne!(cluster.ok("dev logs worker-1"), "");

        let manager = cluster.pid("manager-1", "bulkhead-manager").cast_unsigned();
        let manager = NetworkNamespace::of(manager).expect("the manager runs");
        let health_check = SocketAddr::from(([10, 87, 0, 2], 7445));
        let connect = || manager.run(|| TcpStream::connect_timeout(&health_check, Duration::from_secs(1)));
        let until_connected = || {
            eventually("the manager reaches the worker", || {
                connect().map(drop).map_err(|e| e.to_string())
            });
        };
        until_connected();
        std::fs::write(
            cluster.directory().join("scenario.yml"),
            "name: partitioned\nlength: 5m\nservices: [{name: web, image: probe, replicas: 1}]\n\
             faults: [{at: 1s, fault: isolate, target: worker-1, for: 4m}]\n",
        )
        .expect("written");
        let mut run = cluster.binary("bulkhead-chaos");
        run.args(["run", "scenario.yml", "--state", "state", "--dir"])
            .arg(cluster.directory());
        let driver = KillOnDrop(run.stdout(Stdio::null()).spawn().expect("it starts"));
        within(
            Duration::from_secs(180),
            "the worker is isolated",
            || match connect() {
                Err(error) if error.kind() == ErrorKind::TimedOut => Ok(()),
                other => Err(format!("{other:?}")),
            },
        );
        // An `nft` that outlives the driver could add its rules after the cleanup.
        let worker = cluster.pid("worker-1", "bulkhead-launcher").cast_unsigned();
        let worker = NetworkNamespace::of(worker).expect("the worker runs");
        for node in [&manager, &worker] {
            eventually("the node has its rules", || {
                let listed = node.tool("nft list table inet bulkhead_chaos", "");
                listed.map_err(|e| e.to_string())
            });
        }
        drop(driver);
        CommandOutput::run(&mut chaos(cluster.directory(), "cleanup"), b"").success();
        until_connected();

        cluster.ok("dev down");
        for kind in ["link", "netns"] {
            let left = CommandOutput::run(Command::new("ip").arg(kind), b"").success();
            assert!(!left.contains(network), "{left}");
        }
    });
}

/// A guard that kills the `bulkhead-chaos` process if the test fails before killing it.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill(); // it may have exited already
        let _ = self.0.wait();
    }
}

#[test]
fn scenario_runs_against_existing_test_cluster() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 1);
    let at = |line: &str| {
        let mut command = cluster.binary("bulkhead-chaos");
        command.args(line.split_whitespace());
        for (name, directory) in [("--state", "state"), ("--report", "report")] {
            command.arg(name).arg(cluster.directory().join(directory));
        }
        CommandOutput::run(&mut command, b"")
    };
    let unknown = at("run --context missing-name --minutes 0.3");
    assert_eq!(unknown.code, 3);
    assert!(
        unknown.describe().contains("context 'missing-name' not found"),
        "{}",
        unknown.describe()
    );
    let scenario = cluster.directory().join("scenario.yml");
    std::fs::write(
        &scenario,
        "name: own\nlength: 4s\nservices: [{name: web, image: probe, replicas: 2, publish: 8080}]\n\
         faults: [{at: 1s, fault: pause, target: worker, for: 1s}, {at: 2s, fault: rotate-root}]\n\
         expect: {success_rate: 10%, restarts: 0}\n",
    )
    .expect("written");
    let context = cluster.ok("context ls -q");
    let held = at(&format!(
        "run {} --context {}",
        scenario.display(),
        context.trim()
    ));
    assert_eq!(held.code, 0, "{}", held.describe());
    eventually("the run removed its services", || {
        let left = cluster.ok("service ls -q");
        left.trim().is_empty().then_some(()).ok_or(left)
    });
    assert_eq!(
        cluster.ok("secret ls -q").trim(),
        "",
        "the run removed its secrets"
    );
    let network = at(&format!(
        "run --context {} --plan partition --minutes 0.3",
        context.trim()
    ));
    assert_ne!(
        network.code,
        1,
        "unsupported faults must not cause a violation: {}",
        network.describe()
    );
}

#[test]
fn first_chaos_run_on_a_machine_starts_a_temporary_cluster_and_removes_it() {
    if !has_root() {
        return;
    }
    let machine = TestCluster::empty();
    let directory = machine.directory();
    std::fs::write(
        directory.join("scenario.yml"),
        "name: own\nlength: 4s\nservices: [{name: web, image: probe, replicas: 2, publish: 8080}]\n\
         faults: [{at: 1s, fault: pause, target: worker, for: 1s}, {at: 2s, fault: rotate-root}]\n\
         expect: {success_rate: 10%, restarts: 0}\n",
    )
    .expect("written");

    machine.ok(&format!(
        "chaos run --driver loopback --nodes 1+1 --state state --dir {} scenario.yml",
        directory.display()
    ));

    assert!(directory.join("chaos-report/report.md").is_file());
    assert_eq!(machine.ok("context ls -q").trim(), "");
    for entry in std::fs::read_dir(directory).expect("ours").flatten() {
        let name = entry.file_name();
        assert!(!name.to_string_lossy().starts_with("bulkhead-chaos."), "{name:?}");
    }
    assert_eq!(
        bulkhead_harness::system::processes_with_path(directory).count(),
        0
    );
}

#[test]
fn chaos_run_rejects_cluster_that_does_not_allow_fault_injection() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::empty();
    let manager = SpawnedManager::manager(&cluster, "own");
    let address = format!("{}.9:7443", cluster.network());
    cluster.ok(&format!(
        "init --socket {} --listen {address} --advertise {address} --name own",
        manager.socket().display()
    ));
    let context = cluster.ok("context ls -q");
    let mut command = cluster.binary("bulkhead-chaos");
    command.args([
        "run",
        "--plan",
        "rotation",
        "--minutes",
        "0.3",
        "--context",
        context.trim(),
    ]);
    command.arg("--state").arg(cluster.directory().join("state"));
    let rejected = CommandOutput::run(&mut command, b"");
    assert_eq!(rejected.code, 8);
    assert!(
        rejected
            .describe()
            .contains("was not created with --allow-fault-injection"),
        "{}",
        rejected.describe()
    );
    let denied = cluster.run("chaos run --check true rotate-root");
    assert_eq!(denied.code, 8, "{}", denied.describe());
    let audit = cluster.ok("audit");
    assert!(
        !audit.contains("rotate") && cluster.ok("service ls -q").trim().is_empty(),
        "the cluster must be unchanged: {audit}"
    );
}

#[test]
fn interrupted_chaos_run_reverts_its_faults() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    let scenario = cluster.directory().join("scenario.yml");
    std::fs::write(
        &scenario,
        "name: long\nlength: 5m\nservices: [{name: web, image: probe, replicas: 2}]\n\
         faults: [{at: 1s, fault: drain, target: worker-1, for: 4m}, {at: 1s, fault: pause, target: worker-2, for: 4m}]\n",
    )
    .expect("written");
    let context = cluster.ok("context ls -q");
    let mut command = cluster.binary("bulkhead-chaos");
    command
        .arg("run")
        .arg(&scenario)
        .arg("--context")
        .arg(context.trim());
    command.arg("--state").arg(cluster.directory().join("state"));
    let mut driver = KillOnDrop(
        command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("it starts"),
    );
    let availability = || cluster.json("node inspect worker-1")[0]["availability"].to_string();
    eventually("a worker is drained", || {
        let is = availability();
        is.contains("drain").then_some(()).ok_or(is)
    });
    bulkhead_harness::send_signal(driver.0.id(), nix::sys::signal::Signal::SIGINT);
    let ended = driver.0.wait().expect("it ends");
    assert_eq!(ended.code(), Some(3), "an interrupted run has no verdict");
    assert!(availability().contains("active"), "{}", availability());
    assert_eq!(cluster.ok("secret ls -q").trim(), "");
    eventually("the services are removed and both workers are ready", || {
        let (services, ready) = (
            cluster.ok("service ls -q"),
            cluster.ok("node ls -q --filter role=worker --filter state=ready"),
        );
        (services.trim().is_empty() && ready.lines().count() == 2)
            .then_some(())
            .ok_or(format!("{services} {ready}"))
    });
}

#[test]
fn invalid_scenario_reports_all_errors() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path().join("wrong.yml");
    let cases: [(&str, &[&str]); 3] = [
        (
            "faults: [{at: 9s, fault: kill}]",
            &[
                "after the end",
                "requires `for`",
                "requires a target",
                "wrong.yml",
            ],
        ),
        (
            "services: [{name: a, image: {archive: none.tar}}, {name: b, image: {binary: nothing}}]",
            &[
                "the image of a was not found",
                "none.tar",
                "the image of b was not found",
            ],
        ),
        (
            "faults: [{at: 1s, fault: kill, target: worker-7, for: 1s}, {at: 2s, fault: kill, target: me, for: 1s}]",
            &["unknown target me, worker-7", "the nodes are manager-1"],
        ),
    ];
    for (text, parts) in cases {
        std::fs::write(&path, format!("name: x\nlength: 5s\n{text}\n")).expect("written");
        let line = format!("run {}", path.display());
        let rejected = CommandOutput::run(&mut campaign(directory.path(), &line), b"");
        assert_eq!(rejected.code, 3, "an invalid scenario is a harness error");
        for part in parts {
            assert!(
                rejected.describe().contains(part),
                "{part}: {}",
                rejected.describe()
            );
        }
        assert!(
            !rejected.describe().contains("starting the cluster"),
            "{}",
            rejected.describe()
        );
    }
}

#[test]
fn simulation_replay_prints_daemon_logs() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    for level in ["core", "wire"] {
        let mut command = Command::new(bin_dir().join("bulkhead-sim"));
        let line = format!("run --level {level} --replay 0 --log info");
        command.args(line.split_whitespace());
        command.arg("--report").arg(directory.path().join(level));
        let ran = CommandOutput::run(&mut command, b"");
        assert_eq!(ran.code, 0, "{level}: {}", ran.describe());
        assert!(ran.describe().contains(" INFO "), "{level}: {}", ran.describe());
    }
}
