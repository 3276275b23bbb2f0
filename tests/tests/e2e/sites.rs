//! HTTPS sites with certificates from the local CA, and curl as the client. `tests/ingress` covers ACME, load and failures.

use std::process::Command;

use bulkhead_proto::Code;
use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root, has_tool};

const STACK: &str = r#"
services:
  web:
    image: web:1
    hostname: web
    x-ingress: ["shop.localhost:80"]
    deploy: {placement: {constraints: [node.labels.runs == web]}}
  api:
    image: web:1
    secrets: [motto]
    x-ingress: ["shop.localhost/secret:80"]
    deploy: {placement: {constraints: [node.labels.runs == api]}}
secrets:
  motto: {file: motto}
"#;

/// Checks that curl, with these arguments and connected to `node`, prints `expected` in its response or its error.
fn curl_prints(cluster: &TestCluster, node: &str, arguments: &str, expected: &str) -> Result<(), String> {
    let mut curl = Command::new("curl");
    curl.current_dir(cluster.directory())
        .args("-sSi --max-time 20 --noproxy * --cacert ca.pem --connect-to".split(' '))
        .arg(format!("::{}:", cluster.address(node)))
        .args(arguments.split(' '));
    let output = CommandOutput::run(&mut curl, b"");
    let text = output.out + &output.err;
    text.contains(expected)
        .then_some(())
        .ok_or(format!("{arguments} on {node}: {text}"))
}

#[test]
fn every_worker_serves_a_site_and_a_route_change_replaces_no_task() {
    if !has_root() || !has_tool("curl") {
        return;
    }
    let cluster = TestCluster::up(1, 3);
    let write =
        |name, text: &str| std::fs::write(cluster.directory().join(name), text).expect("write a file");
    cluster.pack("web:1");
    cluster.ok("node update --label-add runs=web worker-1");
    cluster.ok("node update --label-add runs=api worker-2");
    write("stack.yml", STACK);
    write("motto", "least privilege");
    cluster.ok("stack deploy -c stack.yml shop");
    write("ca.pem", &cluster.ok("ingress ca"));

    for node in ["worker-1", "worker-2", "worker-3"] {
        for (arguments, expected) in [
            ("--http1.1 https://shop.localhost/", "hello from web"),
            ("https://shop.localhost/secret/motto", "least privilege"),
            ("-H Host:blog.localhost https://shop.localhost/", "HTTP/2 421"),
            ("http://shop.localhost/a?b", ": https://shop.localhost/a?b"),
            ("https://blog.localhost/", "unrecognized name"),
        ] {
            curl_prints(&cluster, node, arguments, expected)
                .expect("the deployment has waited for the routes");
        }
    }

    let tasks = cluster.pids("shop_web");
    cluster.ok("service update --ingress-add blog.localhost:80 shop_web");
    curl_prints(&cluster, "worker-3", "https://blog.localhost/", "hello from web")
        .expect("the update has waited for the route");
    let mut wrong_port = cluster
        .command("service update --ingress-rm blog.localhost --ingress-add blog.localhost:81 shop_web");
    CommandOutput::run(&mut wrong_port, b"")
        .assert_error(Code::Invalid.exit() as i32, Code::Invalid.as_str())
        .assert_contains("to port 81 of shop_web");
    curl_prints(&cluster, "worker-3", "https://blog.localhost/", "hello from web")
        .expect("the route has kept its port");
    assert_eq!(cluster.pids("shop_web"), tasks);

    cluster.ok("stack rm -y shop");
    // Exit code 7: curl cannot connect, because the port has closed with the last route.
    eventually("the port closes", || {
        curl_prints(&cluster, "worker-3", "https://shop.localhost/", "curl: (7)")
    });
}
