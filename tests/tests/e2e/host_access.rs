//! Tests host allowlists, custom resources and log forwarding.

use std::io::Read as _;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use bulkhead_tests::{TestCluster, eventually, has_root, text};

/// Starts a syslog receiver that appends everything it receives to one string.
fn receiver() -> (u16, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let taken = Arc::new(Mutex::new(String::new()));
    let kept = taken.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, kept) = (stream.expect("a connection"), kept.clone());
            std::thread::spawn(move || {
                let mut part = [0; 4_096];
                while let Ok(count @ 1..) = stream.read(&mut part) {
                    let text = String::from_utf8_lossy(&part[..count]);
                    kept.lock().expect("the lock is not poisoned").push_str(&text);
                }
            });
        }
    });
    (port, taken)
}

#[test]
fn higher_priority_task_gets_scarce_host_resources_and_task_logs_are_forwarded_to_syslog() {
    if !has_root() {
        return;
    }
    let (port, taken) = receiver();
    let cluster = TestCluster::empty();
    let allowlist = cluster.directory().join("allowlist");
    std::fs::write(&allowlist, "seat=1\nnetwork\n").expect("write the allowlist");
    cluster.ok(&format!(
        "dev up --managers 1 --workers 2 --allowlist {} --send-logs syslog+tcp://127.0.0.1:{port}",
        allowlist.display()
    ));
    cluster.pack("web:1");
    cluster.ok("service create -d --name low --replicas 2 --resource seat=1 --priority -1 web:1");
    cluster.until_running("low", 2);
    cluster.ok("service create -d --name alike --resource seat=1 --priority -1 web:1");
    eventually("a task of equal priority waits for a seat", || {
        let output = cluster.run("service scale alike=1 --wait-timeout 2s");
        let text = output.assert_error(4, "BH-E0100").describe();
        text.contains("seat: 1 requested, 0 free")
            .then_some(())
            .ok_or(text)
    });
    cluster.ok("service rm alike");
    cluster
        .ok("service create --name high --resource seat=1 --mode job --entrypoint /bin/bulkhead-probe web:1 lines 8 3");
    let ended = cluster.list("service ps low --filter desired=shutdown");
    assert!(
        ended
            .iter()
            .any(|task| text(task, "reason").contains("preempted by high")),
        "{ended:?}"
    );
    cluster.until_running("low", 2);

    let seen = |words: &str| {
        taken
            .lock()
            .expect("the lock is not poisoned")
            .matches(words)
            .count()
    };
    eventually("the log is forwarded", || match seen(" high.1 ") {
        3 => Ok(()),
        other => Err(format!("{other} lines")),
    });
    // A restarted worker does not resend the lines that it has already forwarded.
    for worker in ["worker-1", "worker-2"] {
        cluster.ok(&format!("dev kill {worker} --agent-only"));
    }
    cluster.ok("service create --name last --resource seat=1 --priority 1 --mode job --entrypoint /bin/bulkhead-probe web:1 lines 8 1");
    eventually("the next log is forwarded", || {
        (seen(" last.1 ") > 0)
            .then_some(())
            .ok_or("not received yet".into())
    });
    assert_eq!(seen(" high.1 "), 3);

    cluster
        .run("service create --name beside --host-network web:1")
        .assert_error(8, "BH-E0045")
        .assert_contains("bulkhead grant create host-network --service beside");
    cluster.ok("grant create host-network --service beside");
    cluster.ok("service create --name beside --host-network --mode job --entrypoint /bin/bulkhead-probe web:1 inspect");
    let inside = cluster.ok("service logs beside");
    let host = std::fs::read_link("/proc/thread-self/ns/net").expect("the host's network namespace");
    assert!(inside.contains(&*host.to_string_lossy()), "{inside}");
}
