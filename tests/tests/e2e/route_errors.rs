//! Updates of a site whose new version runs, but answers with server errors.

use std::process::Command;

use bulkhead_proto::Code;
use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root, has_tool};

/// The probe responds to this with 200 if it has the secret `answer`, and with 502 otherwise.
const URL: &str = "https://errors.internal/relay/localhost:80/secret/answer";

/// Sends 20 requests, and returns their bodies.
fn send_requests(address: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args("-sk --max-time 20 --noproxy * --connect-to".split(' '))
        .arg(format!("::{address}:"))
        .args([URL; 20]);
    CommandOutput::run(&mut curl, b"").out
}

#[test]
fn update_with_more_server_errors_is_rolled_back_although_the_only_replica_has_moved() {
    if !has_root() || !has_tool("curl") {
        return;
    }
    let cluster = TestCluster::up(2, 2);
    cluster.pack("web:1");
    cluster.secret("answer", b"ok");
    cluster.ok("node update --label-add runs=old worker-1");
    cluster.ok("node update --label-add runs=new worker-2");
    cluster.ok("service create --name web --secret answer --ingress errors.internal:80 --constraint node.labels.runs==old web:1");
    let address = cluster.address("worker-1");
    let until_site_works = || {
        eventually("the site works", || {
            let bodies = send_requests(&address);
            (bodies == "ok\n".repeat(20)).then_some(()).ok_or(bodies)
        });
    };
    until_site_works();

    // The update fails long before its monitor period ends.
    let mut update = cluster.command(
        "service update --secret-rm answer --constraint-rm node.labels.runs==old --constraint-add node.labels.runs==new \
         --update-monitor 5m --update-failure-action rollback --rollback-monitor 0s web",
    );
    let update = std::thread::spawn(move || CommandOutput::run(&mut update, b""));
    while !update.is_finished() {
        send_requests(&address);
    }
    update
        .join()
        .expect("the command ends")
        .assert_error(Code::RolledBack.exit() as i32, Code::RolledBack.as_str())
        .assert_contains("the new version answered 100.0%");
    until_site_works();
    cluster.ok("service update --force --update-monitor 0s web");
}
