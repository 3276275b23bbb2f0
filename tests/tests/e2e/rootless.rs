//! Tests a cluster that runs as a non-root user.

use std::io::Read as _;
use std::net::TcpStream;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use bulkhead_harness::system::status_field;
use bulkhead_tests::{CommandOutput, DEFAULT_TIMEOUT, TestCluster, eventually, has_root, has_tool};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::signed_services::sign;

#[test]
fn rootless_cluster_runs_tasks_and_reports_which_features_are_unavailable() {
    // Root is needed to create the non-root user.
    if !has_root() || !has_tool("newuidmap") {
        return;
    }
    let cluster = TestCluster::up_rootless(1, 2);
    cluster.pack("web:1");
    cluster.secret("password", b"correct horse");
    cluster.ok("service create --name web --secret password --volume data:/data --publish 8080:80 web:1");
    let node = bulkhead_tests::text(&cluster.list("service ps web")[0], "node");
    assert_eq!(
        cluster.get(&node, 8080, "/secret/password"),
        Ok("correct horse".into())
    );
    cluster.ok("exec web -- /bin/bulkhead-probe keep /data one");

    // After the launcher is killed, its successor adopts the task and can exec into it.
    let before = cluster.pids("web");
    let launcher = cluster.pid(&node, "bulkhead-launcher");
    kill(Pid::from_raw(launcher), Signal::SIGKILL).expect("root can kill the launcher");
    eventually("the task is adopted", || {
        let output = cluster.run("exec web -- /bin/bulkhead-probe keep /data two");
        let kept = output.out.contains("one two");
        kept.then_some(()).ok_or_else(|| output.describe())
    });
    assert_eq!(cluster.pids("web"), before);

    // Kill the node with all its tasks.
    cluster.ok(&format!("dev kill {node}"));
    let pid = before.values().next().expect("one task");
    assert!(!std::path::Path::new(&format!("/proc/{pid}/root/bin")).exists());
    cluster.ok(&format!("dev start {node}"));
    eventually("the volume's data survives", || {
        let output = cluster.run("exec web -- /bin/bulkhead-probe keep /data three");
        let kept = output.out.contains("one two three");
        kept.then_some(()).ok_or_else(|| output.describe())
    });

    for (flags, why) in [
        (
            "--publish 80:80",
            "a rootless node can only publish ports 1024 and above",
        ),
        ("--limit-memory 64m", "the node cannot enforce a memory limit"),
        (
            "--ulimit nofile=-1",
            "ulimit nofile: unlimited requested, at most ",
        ),
    ] {
        let rejected = cluster.run(&format!("service create --name asks {flags} web:1"));
        rejected.assert_error(7, "BH-E0102").assert_contains(why);
        cluster.ok("service rm asks");
    }
    replicas_reach_each_other_and_no_other_service(&cluster);
}

fn replicas_reach_each_other_and_no_other_service(cluster: &TestCluster) {
    let stack = "services: {peer: {image: 'web:1', hostname: 'peer{{.Task.Slot}}', deploy: {replicas: 2, \
                 placement: {max_replicas_per_node: 1}}}}";
    std::fs::write(cluster.directory().join("compose.yaml"), stack).expect("write the stack file");
    cluster.ok("stack deploy -c compose.yaml ring");
    let call = |from: &str, target: &str| {
        let output = cluster.run(&format!("exec {from} -- /bin/bulkhead-probe call {target}"));
        output.out.trim_start_matches(target).to_owned()
    };
    for (from, target, expected) in [
        ("ring_peer.1", "peer2:80", "hello from peer2"),
        ("ring_peer.2", "peer1:80", "hello from peer1"),
        ("ring_peer.1", "udp:peer2:80", " from 10."),
        ("ring_peer.1", "peer2:81", "connection refused"),
        ("ring_peer.1", "127.0.0.1:80", "hello from peer1"),
    ] {
        eventually(target, || {
            let response = call(from, target);
            response.contains(expected).then_some(()).ok_or(response)
        });
    }
    let address = call("ring_peer.1", "resolve:peer2");
    assert_eq!(
        call("web", &format!("{}:80", address.trim())).trim(),
        "connection refused"
    );
}

#[test]
fn rootless_cluster_enforces_roles_stack_limits_the_budget_of_the_proxy_and_signatures() {
    if !has_root() || !has_tool("newuidmap") || !has_tool("prlimit") {
        return;
    }
    let cluster = TestCluster::up_rootless(1, 1);
    cluster.pack("web:1");
    cluster.add_user("ci", "--role deployer --stack shop");
    cluster.ok("stack limit shop --replicas 1");
    let stack = "services: {web: {image: 'web:1'}}";
    std::fs::write(cluster.directory().join("compose.yaml"), stack).expect("write the stack file");
    let ci = |line: &str| cluster.run(&format!("--context ci {line}"));
    ci("stack deploy -c compose.yaml shop").success();
    ci("service scale shop_web=2").assert_error(8, "BH-E0240");
    ci("stack deploy -c compose.yaml billing").assert_error(8, "BH-E0045");
    ci("stack rm --yes shop").success();

    sign(&cluster, "trust init -y");
    sign(&cluster, "service create -y --name web --publish 8080:80 web:1");
    let idle = "--publish 8081:11 --entrypoint /bin/bulkhead-probe web:1 accept";
    sign(&cluster, &format!("service create -y --name idle {idle}"));
    flood_closes_only_connections_to_its_own_port(&cluster);

    cluster
        .run("exec web /bin/bulkhead-probe env")
        .assert_error(8, "BH-E0331");
    sign(&cluster, "trust revoke -y --stop web:1");
    cluster.until_running("web", 0);
}

/// Opens more connections to port 8081 than the proxy has descriptors for, and checks that port 8080 still responds.
fn flood_closes_only_connections_to_its_own_port(cluster: &TestCluster) {
    const DESCRIPTORS: usize = 512;
    // The proxy derives its budget at startup, from the hard limit that it inherits from the launcher.
    let launcher = cluster.pid("worker-1", "bulkhead-launcher").cast_unsigned();
    let id = |name: &str| status_field::<u32>(launcher, name).expect("the launcher runs");
    let mut prlimit = Command::new("prlimit");
    prlimit.args([format!("--pid={launcher}"), format!("--nofile={DESCRIPTORS}")]);
    CommandOutput::run(prlimit.uid(id("Uid:")).gid(id("Gid:")), b"").success();
    let old_proxy = cluster.pid("worker-1", "bulkhead-proxy");
    kill(Pid::from_raw(old_proxy), Signal::SIGKILL).expect("root can kill the proxy");

    let address = format!("{}:8081", cluster.address("worker-1"));
    let greet = || -> std::io::Result<TcpStream> {
        let mut connection = TcpStream::connect(&address)?;
        connection.set_read_timeout(Some(DEFAULT_TIMEOUT))?;
        connection.read_exact(&mut [0])?;
        Ok(connection)
    };
    let proxy = eventually("a new proxy serves both ports", || {
        let proxy = cluster.pid("worker-1", "bulkhead-proxy");
        cluster.get("worker-1", 8080, "/health")?;
        greet().map_err(|error| error.to_string())?;
        (proxy != old_proxy)
            .then_some(proxy)
            .ok_or_else(|| "the old proxy runs".to_owned())
    });
    // Each connection takes two descriptors.
    let flood = Vec::from_iter((0..DESCRIPTORS / 2).map_while(|_| greet().ok()));
    let is_open = |mut connection: &TcpStream| {
        connection.set_nonblocking(true).expect("a socket");
        let read = connection.read(&mut [0]).map_err(|error| error.kind());
        read == Err(std::io::ErrorKind::WouldBlock)
    };
    let kept = flood.iter().filter(|connection| is_open(connection)).count();
    assert!(
        (DESCRIPTORS / 4..DESCRIPTORS / 2).contains(&kept),
        "{kept} connections are open"
    );
    cluster
        .get("worker-1", 8080, "/health")
        .expect("the other port responds");
    assert_eq!(cluster.pid("worker-1", "bulkhead-proxy"), proxy);
}
