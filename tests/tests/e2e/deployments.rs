//! Plans that are applied later, and the wait for a deployment.

use std::time::{Duration, Instant};
use std::{fs, thread};

use bulkhead_client::stack::{LoadOptions, LoadedStack, PlanOptions};
use bulkhead_client::{Client, ClientConfig, Unattended};
use bulkhead_proto::wire::{Service, UpdateState};
use bulkhead_tests::{DEFAULT_TIMEOUT, TestCluster, bin_dir, eventually, has_root, has_tool, text};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Writes a stack file with the service `web`.
pub(crate) fn write_stack(cluster: &TestCluster, service: &str) {
    let content = format!("services: {{web: {{{service}}}}}");
    fs::write(cluster.directory().join("compose.yaml"), content).expect("write the stack file");
}

/// Stores a new version of the image `web:1`.
pub(crate) fn pack_version(cluster: &TestCluster, version: u32) {
    let probe = bin_dir().join("bulkhead-probe");
    cluster.ok(&format!(
        "image pack {} -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint serve --env VERSION={version}",
        probe.display()
    ));
}

/// Plans the stack `shop`, and returns the value for `--if-index` that the command suggests.
pub(crate) fn plan_id(cluster: &TestCluster) -> String {
    let plan = cluster.run("stack plan shop");
    let mut words = plan
        .err
        .split_whitespace()
        .skip_while(|word| *word != "--if-index");
    let id = words.nth(1).unwrap_or_else(|| panic!("{}", plan.describe()));
    id.trim_end_matches('\'').to_owned()
}

pub(crate) fn assert_conflict(cluster: &TestCluster, id: &str) {
    let conflict = bulkhead_proto::Code::Conflict;
    let deployment = cluster.run(&format!("stack deploy -d --if-index {id} shop"));
    deployment.assert_error(conflict.exit() as i32, conflict.as_str());
}

#[test]
fn plan_and_deployment_are_printed_as_json() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    write_stack(&cluster, "image: 'web:1', environment: [TOKEN=sesame]");
    let output = cluster.run("--format json stack plan shop");
    assert_eq!(output.code, 11, "{}", output.describe());
    assert!(!output.out.contains("sesame"), "{}", output.out);
    let plan: serde_json::Value = serde_json::from_str(&output.out).expect("one JSON document");
    assert_eq!(plan["services"][0]["name"], "shop_web");
    assert_eq!(plan["services"][0]["action"], "create");

    let id = text(&plan, "id");
    assert_conflict(
        &cluster,
        &format!("99999999-{}", id.split_once('-').expect("INDEX-HASH").1),
    );
    let deployment = cluster.json(&format!("stack deploy -d --if-index {} shop", text(&plan, "id")));
    assert_eq!(
        text(&deployment["services"][0], "image_digest"),
        text(&plan["images"][0], "digest")
    );
    assert_eq!(cluster.json("stack plan shop")["has_changes"], false);
}

#[test]
fn reviewed_deployment_fails_if_a_tag_has_moved_in_the_cluster() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    write_stack(&cluster, "image: 'web:1'");
    pack_version(&cluster, 1);
    let id = plan_id(&cluster);
    pack_version(&cluster, 2);
    let index = |id: &str| id.split('-').next().expect("an index").to_owned();
    assert_conflict(&cluster, &id);
    assert_conflict(&cluster, &index(&id));
    assert!(cluster.list("service ls").is_empty());
    cluster.ok(&format!(
        "stack deploy -d --if-index {} shop",
        index(&plan_id(&cluster))
    ));
}

#[test]
fn wait_times_out_only_without_progress() {
    const TIMEOUT: Duration = Duration::from_secs(10);
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let deploy = |version: u32, delay: &str| {
        let policy = format!("replicas: 6, update_config: {{monitor: 100ms, delay: {delay}}}");
        write_stack(
            &cluster,
            &format!("image: 'web:1', environment: [V={version}], deploy: {{{policy}}}"),
        );
        cluster.run(&format!(
            "stack deploy --wait-timeout {}s shop",
            TIMEOUT.as_secs()
        ))
    };
    deploy(1, "0s").success();
    let started = Instant::now();
    deploy(2, "2500ms").success();
    assert!(started.elapsed() > TIMEOUT, "the update must outlast the timeout");

    let stalled = bulkhead_proto::Code::NotConverged;
    deploy(3, "10m")
        .assert_error(stalled.exit() as i32, stalled.as_str())
        .assert_contains("without progress; shop_web.");
}

#[test]
fn wait_of_the_library_fails_after_a_rollback_that_has_already_finished() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let write_with_entrypoint = |entrypoint: &str| {
        let policy = "update_config: {order: start-first, failure_action: rollback, monitor: 1s}";
        write_stack(
            &cluster,
            &format!("image: 'web:1', entrypoint: [{entrypoint}], deploy: {{{policy}}}"),
        );
    };
    write_with_entrypoint("/bin/bulkhead-probe, serve");
    cluster.ok("stack deploy shop");

    write_with_entrypoint("/bin/no-such-file");
    let stack = LoadedStack::read(&LoadOptions {
        files: vec![cluster.directory().join("compose.yaml")],
        name: Some("shop".to_owned()),
        ..LoadOptions::default()
    });
    let config = ClientConfig {
        directory: cluster.directory().join("config/bulkhead"),
        signing_key_files: Vec::new(),
    };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let _entered = runtime.enter();
    let mut frontend = Unattended;
    let mut client = Client::new(config, Some("dev"), &frontend).expect("the context exists");
    let plan = runtime.block_on(Box::pin(client.plan(
        stack,
        PlanOptions::default(),
        &mut frontend,
    )));
    let deployment = runtime.block_on(Box::pin(client.deploy(plan.expect("a plan"), &mut frontend)));
    let deployment = deployment.expect("the deployment is committed");

    eventually("the rollback has finished", || {
        let service = runtime.block_on(Box::pin(client.connection.get::<Service>("shop_web")));
        match service.map_err(|error| error.one_line())?.update_state() {
            UpdateState::RolledBack => Ok(()),
            state => Err(format!("{state:?}")),
        }
    });
    let waited = runtime.block_on(Box::pin(client.wait(
        &deployment,
        Some(DEFAULT_TIMEOUT),
        &mut frontend,
    )));
    assert_eq!(
        waited.map_err(|error| error.code()),
        Err(bulkhead_proto::Code::RolledBack)
    );
}

#[test]
fn failed_migration_keeps_the_old_version_and_a_rollback_restores_a_revision() {
    if !has_root() || !has_tool("busybox") {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.ok("image pack /bin/busybox -t busybox:1");
    let deploy = |version: u32, exit_code: u32| {
        let common = format!(
            "image: 'busybox:1', environment: [V={version}], stop_grace_period: 1s, restart: 'no', \
             deploy: {{update_config: {{monitor: 100ms}}}}"
        );
        let content = format!(
            "services:
  migrate: {{{common}, entrypoint: [/bin/busybox, sh, -c, 'echo schema {version}; /bin/busybox sleep 1; exit {exit_code}']}}
  app: {{{common}, entrypoint: [/bin/busybox, sleep, 1d], depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}
"
        );
        fs::write(cluster.directory().join("compose.yaml"), content).expect("write the stack file");
        cluster.run("stack deploy shop")
    };
    let runs = |version: &str| {
        cluster
            .ok("exec shop_app /bin/busybox env")
            .lines()
            .any(|line| line == version)
    };
    let failed = bulkhead_proto::Code::CrashLoop;
    deploy(0, 1).assert_error(failed.exit() as i32, failed.as_str());
    cluster
        .run("stack ps shop")
        .assert_contains("shop_app.1")
        .assert_contains("not started")
        .success();
    deploy(1, 0).success();

    let rolled_back = bulkhead_proto::Code::RolledBack;
    deploy(2, 1)
        .assert_error(rolled_back.exit() as i32, rolled_back.as_str())
        .assert_contains("schema 2");
    assert_eq!(cluster.list("service ps shop_app").len(), 1);
    assert!(runs("V=1"));

    deploy(3, 0).success();
    assert!(runs("V=3"));
    let migrations = cluster.list("service ps shop_migrate").len();
    cluster.ok("stack rollback -y shop");
    assert!(runs("V=1"));
    assert_eq!(cluster.list("service ps shop_migrate").len(), migrations);
    let history = cluster.list("stack history shop");
    let results = Vec::from_iter(history.iter().map(|revision| text(revision, "result")));
    assert_eq!(
        results,
        ["succeeded", "succeeded", "rolled_back", "succeeded", "failed"]
    );

    write_stack(
        &cluster,
        "image: 'busybox:1', entrypoint: [/bin/busybox, sleep, 1d], deploy: {update_config: {monitor: 100ms}}",
    );
    cluster.ok("stack deploy --prune shop");
    assert_eq!(cluster.list("service ls").len(), 1);
}

#[test]
fn crash_of_an_added_service_after_the_success_rolls_back_the_stack() {
    if !has_root() || !has_tool("busybox") {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.ok("image pack /bin/busybox -t busybox:1");
    let common = "image: 'busybox:1', entrypoint: [/bin/busybox, sleep, 1d], stop_grace_period: 1s, restart: always, \
                  healthcheck: {test: [CMD, /bin/busybox, 'true'], interval: 1s}";
    write_stack(&cluster, common);
    cluster.ok("stack deploy shop");
    let content = format!("services: {{web: {{{common}, environment: [V=2]}}, added: {{{common}}}}}");
    fs::write(cluster.directory().join("compose.yaml"), content).expect("write the stack file");
    cluster.ok("stack deploy shop");

    let pid = cluster.pids("shop_added").into_values().next().expect("a task");
    kill(Pid::from_raw(i32::try_from(pid).expect("a pid")), Signal::SIGKILL).expect("the task runs");
    eventually("the status reports both services", || {
        let status = cluster.run("--format json status").out;
        let codes = ["ServiceUpdatePaused", "ServiceRolledBack"];
        codes
            .iter()
            .all(|code| status.contains(code))
            .then_some(())
            .ok_or(status)
    });
}

#[test]
fn hung_worker_does_not_hide_a_crash_in_a_monitor_period() {
    commands_fail_for_a_crash_while_stopped("bulkhead-worker");
}

#[test]
fn hung_launcher_does_not_hide_a_crash_in_a_monitor_period() {
    commands_fail_for_a_crash_while_stopped("bulkhead-launcher");
}

fn commands_fail_for_a_crash_while_stopped(binary: &str) {
    const MONITOR: Duration = Duration::from_secs(8);
    if !has_root() {
        return;
    }
    let cluster = &TestCluster::up(1, 1);
    cluster.pack("web:1");
    let create = "service create --restart-condition none --update-monitor";
    cluster.ok(&format!("{create} 100ms --name updated web:1"));
    let old = cluster.pids("updated");
    let monitor = format!("{}s", MONITOR.as_secs());
    write_stack(
        cluster,
        &format!("image: 'web:1', restart: 'no', deploy: {{update_config: {{monitor: {monitor}}}}}"),
    );
    let commands = [
        format!("{create} {monitor} --name created web:1"),
        format!("service update --update-monitor {monitor} --env-add V=2 updated"),
        "stack deploy shop".to_owned(),
    ];
    let daemon = Pid::from_raw(cluster.pid("worker-1", binary));
    let results = thread::scope(|scope| {
        let running = commands.map(|command| scope.spawn(move || cluster.run(&command)));
        let pids = ["created", "shop_web", "updated"].map(|service| {
            eventually("the new task runs", || {
                let exists = cluster.run(&format!("service inspect {service}")).code == 0;
                let pids = exists.then(|| cluster.pids(service)).filter(|pids| *pids != old);
                pids.and_then(|pids| pids.into_values().next())
                    .ok_or_else(|| service.to_owned())
            })
        });
        kill(daemon, Signal::SIGSTOP).expect("the daemon runs");
        for pid in pids {
            kill(Pid::from_raw(i32::try_from(pid).expect("a pid")), Signal::SIGKILL).expect("the task runs");
        }
        thread::sleep(MONITOR + Duration::from_secs(1));
        kill(daemon, Signal::SIGCONT).expect("the daemon runs");
        running.map(|command| command.join().expect("no panic"))
    });
    let report = results.each_ref().map(|result| result.describe()).join("\n");
    assert!(
        results
            .iter()
            .all(|result| result.code != 0 && result.err.contains("signal 9")),
        "{report}"
    );
}

#[test]
fn rotation_succeeds_only_when_the_services_run_with_the_new_value() {
    if !has_root() || !has_tool("busybox") {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.ok("image pack /bin/busybox -t busybox:1");
    let store = |command: &str, value: &str| {
        cluster.run_with_input(&format!("secret {command} password -"), value.as_bytes())
    };
    // The secret is the task's script.
    store("create", "sleep 1d").success();
    cluster.ok(
        "service create --name web --secret password --stop-grace-period 1s --update-order start-first \
         --update-failure-action rollback --update-monitor 2s busybox:1 sh /run/secrets/password",
    );

    let rolled_back = bulkhead_proto::Code::RolledBack;
    // The second rotation changes nothing, and the third replaces a value that the service has never kept.
    for value in ["exit 1", "exit 1", "exit 2"] {
        store("rotate", value).assert_error(rolled_back.exit() as i32, rolled_back.as_str());
    }
    for _ in 0..2 {
        store("rotate", "sleep 2d").success();
        assert_eq!(
            cluster
                .ok("exec web /bin/busybox cat /run/secrets/password")
                .trim(),
            "sleep 2d"
        );
    }
}
