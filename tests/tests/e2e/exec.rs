//! Tests `exec`, `run`, `port-forward` and `cp` through any manager, and health checks.

use bulkhead_tests::{CommandOutputReader, TestCluster, eventually, get, has_root};

#[test]
fn exec_and_cp_work_through_any_manager() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(2, 1);
    cluster.pack("web:1");
    cluster.ok("service create --name web --env COLOR=blue --entrypoint /bin/bulkhead-probe web:1 sleep");
    // The worker has its session with one manager, and the other manager forwards to that one.
    for manager in ["manager-1", "manager-2"] {
        let socket = cluster.data(manager).join("manager.sock");
        let exec = format!("--socket {} exec", socket.display());
        let input: Vec<u8> = (0..3_000_000_u32).map(|n| b'a' + (n % 23) as u8).collect();
        let copied = cluster.run_with_input(&format!("{exec} web -- /bin/bulkhead-probe copy"), &input);
        assert_eq!(copied.success().as_bytes(), input);
        let variables = cluster.ok(&format!("{exec} -e SIZE=7 web.1 /bin/bulkhead-probe env"));
        assert!(
            variables.contains("COLOR=blue") && variables.contains("SIZE=7"),
            "{variables}"
        );
        assert_eq!(
            cluster
                .run(&format!("{exec} web /bin/bulkhead-probe exit 7"))
                .code,
            7
        );
    }
    cluster
        .run("exec web nothing")
        .assert_error(1, "BH-E0107")
        .assert_contains("nothing");
    cluster
        .run("exec web.2 /bin/bulkhead-probe env")
        .assert_error(1, "BH-E0106");
    cluster
        .run("exec -t web /bin/bulkhead-probe env")
        .assert_error(2, "BH-E0002");

    // Files are copied in, owned by the task's user, and copied out again.
    let (there, back) = (
        cluster.directory().join("there"),
        cluster.directory().join("back"),
    );
    std::fs::create_dir(&there).expect("create the source directory");
    std::fs::write(there.join("file"), "content").expect("write the source file");
    cluster.ok(&format!("cp {} web:/tmp/new", there.display()));
    cluster.ok(&format!("cp web:/tmp/new {}", back.display()));
    assert_eq!(
        std::fs::read(back.join("file")).expect("read the copied file"),
        b"content"
    );
    cluster
        .run(&format!("cp {} web:/etc/new", there.display()))
        .assert_error(1, "BH-E0010");
    cluster
        .run(&format!("cp web:/nothing {}", there.display()))
        .assert_error(1, "BH-E0010");

    eventually("the exec is in the audit log", || {
        let log = cluster.ok("audit");
        let recorded =
            log.contains("exec") && log.contains("/bin/bulkhead-probe in task web.1 on node worker-1");
        recorded.then_some(()).ok_or(log)
    });
}

#[test]
fn run_works_without_a_replica_and_removes_its_task() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(2, 1);
    cluster.pack("web:1");
    // The health check could never pass.
    cluster.ok(
        "service create --name web --replicas 0 --env COLOR=blue --health-http 81/ \
         --volume own-{{.Task.Slot}}:/own --entrypoint /bin/bulkhead-probe web:1 sleep",
    );
    for manager in ["manager-1", "manager-2"] {
        let socket = cluster.data(manager).join("manager.sock");
        let run = format!("--socket {} run web --", socket.display());
        assert!(cluster.ok(&format!("{run} env")).contains("COLOR=blue"));
        assert_eq!(cluster.run(&format!("{run} exit 7")).code, 7);
    }
    assert_eq!(
        cluster.run_with_input("run web copy", b"input").success(),
        "input"
    );
    cluster.ok("service create --name job --replicas 0 --entrypoint /bin/bulkhead-probe web:1 exit 9");
    assert_eq!(cluster.run("run job").code, 9);
    cluster.ok("service update --no-healthcheck --replicas 1 web");
    assert_eq!(cluster.run("run web exit 8").code, 8);
    eventually("only the replica is left", || {
        let tasks = cluster.ok("task ls --all");
        (tasks.contains("web.1") && !tasks.contains("web.0"))
            .then_some(())
            .ok_or(tasks)
    });
    eventually("the command is in the audit log", || {
        let log = cluster.ok("audit");
        log.contains("exit in a one-off task of service web")
            .then_some(())
            .ok_or(log)
    });
}

#[test]
fn port_forward_reaches_an_unpublished_port_and_fails_if_nothing_listens() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    cluster.ok("service create --name web --health-http 80/ --health-interval 500ms web:1");
    cluster
        .run("port-forward web 0:81")
        .assert_error(1, "BH-E0106")
        .assert_contains("refused");
    let port = cluster.localhost_port();
    let line = format!("port-forward web {port}:80");
    let _forwarding = CommandOutputReader::start(&mut cluster.command(&line));
    eventually("the task responds", || get(&format!("127.0.0.1:{port}"), "/"));
    eventually("the connection is in the audit log", || {
        let log = cluster.ok("audit");
        log.contains("connecting to port 80 in task web.1")
            .then_some(())
            .ok_or(log)
    });
}

#[test]
fn task_is_reported_as_running_only_after_its_health_check_passes() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let check = |port: u16| format!("--health-http {port}/ --health-interval 500ms --health-retries 2");
    cluster.ok(&format!("service create --name well {} web:1", check(80)));
    // Nothing listens on port 81.
    cluster
        .run(&format!("service create --name ill {} web:1", check(81)))
        .assert_error(4, "BH-E0105")
        .assert_contains("its health check failed");
    cluster.ok("service update --no-healthcheck ill");
    cluster.until_running("ill", 1);
}
