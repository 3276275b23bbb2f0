//! Stacks deploy completely or not at all, discover each other, and roll back when a new version fails.

use bulkhead_tests::{TestCluster, eventually, has_root};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const SHOP: &str = r#"
services:
  front:
    image: web:1
    ports: ["8080:80", "80"]
    networks: [default, meeting, spine]
    depends_on: [api]
    secrets: [key]
    deploy: {update_config: {monitor: 100ms}}
  api:
    image: web:1
    entrypoint: ["/bin/bulkhead-probe", "serve"]
    deploy:
      replicas: 2
      update_config: {order: start-first, failure_action: rollback, monitor: 1s}
networks:
  meeting: {external: true}
  spine: {name: spine}
secrets:
  key: {file: key.txt}
"#;

const LATE: &str = r#"
services:
  stock:
    image: web:1
    networks: [meeting]
  migrate:
    image: web:1
    entrypoint: ""
    command: /bin/bulkhead-probe exit 0
networks:
  meeting: {external: true}
"#;

const BROKEN: &str = r#"
services:
  agent:
    image: web:1
    usre: nobody
    ports: ["8080:80"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock", "/srv/reports:/reports:ro"]
  other:
    image: web:1
    ports: ["8080:80"]
    secrets: [absent]
    volumes: ["rows:/data"]
volumes:
  rows: {external: true}
secrets:
  absent: {external: true}
"#;

/// Waits until the `front` service of the `shop` stack gets the expected response from `target`.
fn wait_for_response(cluster: &TestCluster, target: &str, expected: &str) {
    eventually(&format!("{target} responds with '{expected}'"), || {
        let response = cluster.get("worker-1", 8080, &format!("/call/{target}"));
        let response = response.unwrap_or_else(|error| error);
        (response.trim() == expected).then_some(()).ok_or(response)
    });
}

#[test]
fn stacks_are_deployed_atomically_and_their_services_can_connect_and_roll_back() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    let write =
        |name: &str, content: &str| std::fs::write(cluster.directory().join(name), content).expect("written");
    write("shop.yml", SHOP);
    write("late.yml", LATE);
    write("key.txt", "one");

    // One run reports the problems in the file, and those that only the managers know.
    write("broken.yml", BROKEN);
    let mut plan = cluster
        .run("stack plan -c broken.yml broken")
        .assert_error(2, "BH-E0066");
    for problem in [
        "did you mean user?",
        "engine's socket",
        "bulkhead grant create bind-mount /srv/reports --stack broken --read-only\n",
        "already publishes port 8080",
        "bulkhead secret create absent",
        "bulkhead volume create rows",
    ] {
        plan = plan.assert_contains(problem);
    }

    // The network is missing, so nothing is deployed.
    cluster
        .run("stack deploy -c shop.yml shop")
        .assert_error(3, "BH-E0065")
        .assert_contains("meeting");
    assert_eq!(cluster.ok("service ls -q"), "");
    cluster.ok("network create meeting");
    let deployed = cluster.ok("stack deploy -c shop.yml shop");
    let assigned = deployed
        .lines()
        .find_map(|line| line.split_once("assigned port ")?.1.parse().ok());
    let assigned = assigned.expect(&deployed);
    eventually("the assigned port responds", || {
        cluster.get("worker-2", assigned, "/health")
    });
    cluster.ok("stack plan -c shop.yml shop"); // a nonzero exit code would mean pending changes
    wait_for_response(&cluster, "api:80/health", "ok");
    wait_for_response(&cluster, "late_stock:80/health", "no such name");
    cluster
        .run("stack plan -c late.yml late")
        .assert_contains("x-egress: connections to external hosts are denied");
    // Without a restart policy, the migration runs once.
    cluster.ok("stack deploy -c late.yml late");
    assert_eq!(cluster.list("service ps late_migrate").len(), 1);
    wait_for_response(&cluster, "late_stock:80/health", "ok");
    wait_for_response(&cluster, "stock.late:80/health", "ok");

    // A new secret value replaces the tasks that use the old one, which is then removed.
    let has = |value: &str| {
        eventually(&format!("the secret is '{value}'"), || {
            let key = cluster.get("worker-1", 8080, "/secret/key");
            let key = key.unwrap_or_else(|error| error);
            (key.trim() == value).then_some(()).ok_or(key)
        });
    };
    has("one");
    write("key.txt", "two");
    cluster.ok("stack deploy -c shop.yml shop");
    has("two");
    write("key.txt", "three");
    cluster.ok("secret rotate shop_key key.txt");
    has("three");
    eventually("the older values are gone", || {
        match cluster.ok("secret ls -q").lines().count() {
            1 => Ok(()),
            more => Err(format!("{more} secrets")),
        }
    });

    write(
        "shop.yml",
        &SHOP.replace(r#", "serve"]"#, r#", "no-such-command"]"#),
    );
    let answer = cluster.run("stack deploy -c shop.yml shop");
    assert_eq!(answer.code, 6, "{}", answer.describe());
    wait_for_response(&cluster, "api:80/health", "ok");
    cluster.until_running("shop_api", 2);

    cluster.ok("stack rm shop late");
    assert_eq!(cluster.ok("service ls -q"), "");
}

#[test]
fn redeploying_a_stack_updates_mounted_configuration_but_keeps_volume_data() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    let write = |name: &str, content: &str| {
        let path = cluster.directory().join(name);
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("create the directory");
        std::fs::write(path, content).expect("written");
    };
    let in_task = |command: &str| cluster.ok(&format!("exec shop_db -- /bin/bulkhead-probe {command}"));
    write(
        "shop.yml",
        r#"
services:
  db:
    image: web:1
    user: "0"
    volumes: ["./data:/data", "./conf:/etc/app"]
    deploy: {placement: {constraints: [node.name == worker-2]}, update_config: {monitor: 100ms}}
"#,
    );
    write("data/kept", "seed\n");
    write("conf/db.conf", "first");
    let plan = cluster.run("stack plan -c shop.yml shop");
    plan.assert_contains("+ volume shop_local.data");
    cluster.ok("stack deploy -c shop.yml shop");
    assert!(in_task("keep /data row").contains("seed row"));

    write("data/added", "later");
    write("conf/db.conf", "second");
    cluster.ok("stack deploy -c shop.yml shop");
    assert!(in_task("show /etc/app/db.conf").contains("second"));
    assert!(in_task("show /data/added").contains("later"));

    // The task has appended to this file.
    write("data/kept", "edited\n");
    let (conflict, invalid) = (
        cluster.run("stack deploy -c shop.yml shop"),
        bulkhead_proto::Code::Invalid,
    );
    conflict.assert_error(invalid.exit() as i32, invalid.as_str());
    assert!(in_task("keep /data").contains("seed row"));
    write("data/kept", "seed\n");

    // A rollback would delete this file.
    write("data/more/kept", "seed\n");
    cluster.ok("stack deploy -c shop.yml shop");
    assert!(in_task("keep /data/more row").contains("seed row"));
    for rollback in ["stack rollback -y shop", "service rollback shop_db"] {
        let conflict = cluster.run(rollback).assert_contains("more/kept");
        conflict.assert_error(invalid.exit() as i32, invalid.as_str());
    }

    write(
        "file.yml",
        "services: {db: {image: 'web:1', volumes: ['./conf/db.conf:/db.conf']}}",
    );
    cluster
        .run("stack plan --progress none -c file.yml other")
        .assert_contains("is mounted read-only");

    cluster.ok("stack rm shop");
    let deployment = cluster.ok("stack deploy -c shop.yml shop");
    assert!(deployment.contains("./data on worker-2"), "{deployment}");
    assert!(in_task("keep /data").contains("seed row"));
}

#[test]
fn local_files_that_a_failed_deployment_has_left_are_noticed() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let data = cluster.directory().join("data");
    // The local directory has only `file`. The first job exits with `code`, and no service depends on the second.
    let run = |verb: &str, file: &str, code: u8| {
        let _ = std::fs::remove_dir_all(&data);
        std::fs::create_dir(&data).expect("create the directory");
        std::fs::write(data.join(file), "text").expect("written");
        let [first, second] = [code, 0].map(|code| {
            format!("image: 'web:1', restart: 'no', entrypoint: [/bin/bulkhead-probe, exit, '{code}']")
        });
        let after = "depends_on: {first: {condition: service_completed_successfully}}";
        let stack = format!(
            "services: {{first: {{{first}}}, second: {{{second}, {after}, volumes: ['./data:/data']}}}}"
        );
        std::fs::write(cluster.directory().join("compose.yaml"), stack).expect("written");
        cluster.run(&format!("stack {verb} shop"))
    };
    let export = || {
        let archive = cluster.command("volume export shop_local.data").output();
        archive.expect("it runs").stdout
    };
    let has_entry = |archive: &[u8], name: &[u8]| archive.chunks(512).any(|block| block.starts_with(name));
    let until_complete = || {
        eventually("the job has completed", || {
            let tasks = cluster.list("service ps shop_second");
            let is_done = tasks.iter().all(|task| task["state"] == "complete");
            is_done.then_some(()).ok_or_else(|| format!("{tasks:?}"))
        });
    };

    // The directory is copied, but no task mounts the volume.
    run("deploy", "one", 1).assert_contains("revision 1 failed");
    // Like the leader's next check, an empty import makes the provisional copy permanent.
    cluster
        .run_with_input("volume import shop_local.data", &[0; 1_024])
        .success();
    run("deploy", "two", 0).success();
    until_complete();
    let archive = export();
    assert!(has_entry(&archive, b"two\0") && !has_entry(&archive, b"one\0"));

    // The volume returns to other files than those of the finished job.
    run("deploy", "three", 0).success();
    until_complete();
    cluster
        .run_with_input("volume import --replace --yes shop_local.data", &archive)
        .success();
    let invalid = bulkhead_proto::Code::Invalid;
    run("deploy", "three", 0)
        .assert_error(invalid.exit() as i32, invalid.as_str())
        .assert_contains("no task would apply");
    run("deploy", "four", 0).success();
    until_complete();
    let archive = export();
    assert!(has_entry(&archive, b"four\0") && !has_entry(&archive, b"two\0"));

    run("deploy", "five", 1).assert_contains("revision 5 failed");
    cluster.ok("dev kill worker-1");
    run("plan", "four", 0).assert_contains("cannot compare it with ./data after revision 5");
}

#[test]
fn copy_of_an_interrupted_deployment_is_provisional_until_the_next_one_is_committed() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let directory = cluster.directory();
    let file = r#"services: {db: {image: "web:1", user: "0", volumes: ["./data:/data"]}}"#;
    std::fs::write(directory.join("shop.yml"), file).expect("written");
    std::fs::create_dir(directory.join("data")).expect("created");
    std::fs::write(directory.join("data/kept"), "seed\n").expect("written");
    let expiries = || {
        let volumes = cluster.list("volume ls").into_iter();
        let kept = volumes.filter(|volume| volume["state"] != "removing");
        Vec::from_iter(kept.map(|volume| !volume["expires_at"].is_null()))
    };

    // The copy cannot finish while the worker is paused.
    let worker = Pid::from_raw(cluster.pid("worker-1", "bulkhead-worker"));
    kill(worker, Signal::SIGSTOP).expect("it runs");
    let mut deployment = cluster
        .command("stack deploy -c shop.yml shop")
        .spawn()
        .expect("started");
    eventually("the deployment has created the volume and its copy", || {
        (expiries().len() == 2)
            .then_some(())
            .ok_or_else(|| cluster.ok("volume ls"))
    });
    assert_eq!(expiries(), [true, true]);
    deployment
        .kill()
        .and_then(|()| deployment.wait())
        .expect("killed");
    kill(worker, Signal::SIGCONT).expect("it is paused");
    // The manager removes the copy only if its transfer had begun. Otherwise the copy expires with the volume.
    let left = expiries();
    assert!(matches!(left[..], [true] | [true, true]), "{left:?}");

    cluster.until_all_ready();
    cluster.ok("stack deploy -c shop.yml shop");
    assert_eq!(expiries(), [false]);
    assert!(
        cluster
            .ok("exec shop_db -- /bin/bulkhead-probe keep /data")
            .contains("seed")
    );
}

#[test]
fn copy_of_a_local_directory_briefly_waits_for_a_node() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let directory = cluster.directory();
    let file = r#"services: {db: {image: "web:1", volumes: ["./data:/data"]}}"#;
    std::fs::write(directory.join("shop.yml"), file).expect("written");
    std::fs::create_dir(directory.join("data")).expect("created");
    std::fs::write(directory.join("data/kept"), "seed\n").expect("written");
    cluster.ok("node pause worker-1");
    cluster
        .run("stack deploy -c shop.yml shop")
        .assert_error(2, "BH-E0066")
        .assert_contains("no node was found");

    let progress_path = directory.join("progress");
    let progress = || std::fs::read_to_string(&progress_path).expect("readable");
    let mut deployment = cluster
        .command("stack deploy -c shop.yml shop")
        .stderr(std::fs::File::create(&progress_path).expect("created"))
        .spawn()
        .expect("started");
    eventually("the deployment has found no node", || {
        let output = progress();
        output.contains("copy ./data").then_some(()).ok_or(output)
    });
    cluster.ok("node activate worker-1");
    assert!(deployment.wait().expect("it ends").success(), "{}", progress());
}

#[test]
fn deployer_stays_within_the_limits_of_its_stack_and_a_rejected_deployment_changes_nothing() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    cluster.add_user("ci", "--role deployer --stack shop");
    let ci = |line: &str| cluster.run(&format!("--context ci {line}"));
    let write =
        |name: &str, content: &str| std::fs::write(cluster.directory().join(name), content).expect("written");
    let write_stack = |replicas: u32, value: &str| {
        let service =
            format!("image: 'web:1', secrets: [key], configs: [page], deploy: {{replicas: {replicas}}}");
        let values = "secrets: {key: {file: value.txt}}\nconfigs: {page: {file: value.txt}}";
        write(
            "compose.yaml",
            &format!("services: {{web: {{{service}}}}}\n{values}\n"),
        );
        write("value.txt", value);
    };
    ci("stack limit shop --replicas 9").assert_error(8, "BH-E0045");
    cluster.ok("stack limit shop --replicas 3");
    write_stack(3, "one");
    ci("stack plan shop")
        .assert_contains("reads the file ./value.txt")
        .assert_contains("+ secret shop_key")
        .assert_contains("the local files of shop_web");
    ci("stack deploy shop").success();

    let objects = || ["secret", "image"].map(|kind| cluster.ok(&format!("{kind} ls -q")));
    let before = objects();
    write_stack(4, "two");
    ci("stack deploy shop")
        .assert_error(8, "BH-E0240")
        .assert_contains("'replicas'");
    ci("service scale shop_web=4").assert_error(8, "BH-E0240");
    assert_eq!(objects(), before);

    cluster
        .run("stack limit shop --replicas 1")
        .assert_contains("no task was stopped");
    ci("stack limit shop").assert_contains("1 (3 in use)");
    ci("service scale shop_web=2").success();
    ci("stack ps shop").success();
    ci("stack rm shop").success();
    eventually("the stack's secret is removed", || {
        match cluster.ok("secret ls -q") {
            ids if ids.is_empty() => Ok(()),
            ids => Err(ids),
        }
    });
}

#[test]
fn stack_validate_applies_the_managers_rules_without_a_cluster() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::empty();
    let validate = |limit: &str| {
        let file = format!(
            "name: shop
services:
  web:
    image: web:1
    deploy: {{resources: {{limits: {{memory: {limit}}}, reservations: {{memory: 64m}}}}}}
"
        );
        std::fs::write(cluster.directory().join("shop.yml"), file).expect("written");
        cluster.run("stack validate -c shop.yml")
    };
    validate("64m").success();
    validate("32m")
        .assert_error(2, "BH-E0002")
        .assert_contains("shop_web: limit.memory: the limit 33554432 is below the reservation");
    let output = cluster.run("--format json stack validate -c shop.yml");
    let result: serde_json::Value = serde_json::from_str(&output.out).expect("one JSON document");
    assert_eq!((output.code, &result["valid"]), (2, &false.into()), "{result}");
    assert_eq!(result["problems"][0]["code"], "BH-E0002", "{result}");
}
