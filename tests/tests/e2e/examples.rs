//! The stack files in `examples/` deploy unmodified and behave as `examples/README.md` describes.

use std::path::Path;

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root};

/// Deploys the stack file in `examples/NAME` as the stack `name`.
fn deploy_example(cluster: &TestCluster, name: &str) {
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples");
    let file = examples.join(name).join("docker-compose.yml");
    let file = file.canonicalize().expect("the example exists");
    let mut command = cluster.binary("bulkhead");
    command.args(["stack", "deploy", "-c"]).arg(file).arg(name);
    CommandOutput::run(&mut command, b"").success();
}

/// Waits until the examples' published port responds to `path` with `expected`.
fn wait_for_response(cluster: &TestCluster, path: &str, expected: &str) {
    eventually(&format!("{path} responds with '{expected}'"), || {
        let response = cluster.get("worker-1", 8080, path).unwrap_or_else(|error| error);
        (response.trim() == expected).then_some(()).ok_or(response)
    });
}

#[test]
fn example_stacks_deploy_and_serve_requests() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");

    deploy_example(&cluster, "hello");
    cluster.until_running("hello_web", 3);
    wait_for_response(&cluster, "/health", "ok");
    cluster.ok("stack rm hello");

    deploy_example(&cluster, "shop");
    wait_for_response(&cluster, "/call/api:80/health", "ok");
    wait_for_response(&cluster, "/call/api:80/call/db:80/health", "ok");
    wait_for_response(&cluster, "/call/db:80/health", "no such name");
}

#[test]
fn example_program_deploys_a_stack_with_the_client_library() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/hello/docker-compose.yml");
    let mut command = cluster.binary("bulkhead-example-deploy");
    // Without a PATH, the program cannot use the `bulkhead` command.
    command.env_remove("PATH").arg(file).arg("hello");
    let output = CommandOutput::run(&mut command, b"").assert_contains(r#""subject":"hello_web.3""#);

    let parse = |line: &str| serde_json::from_str::<serde_json::Value>(line).expect("a line of JSON");
    let values = Vec::from_iter(output.success().lines().map(parse));
    assert_eq!(values[0]["services"][0]["action"], "create");
    assert_eq!(values[1]["service_names"][0], "hello_web");
    assert_eq!(cluster.running("hello_web").len(), 3);
}

#[test]
fn guide_quotes_the_example_program_verbatim() {
    let guide = include_str!("../../../docs/how-to/deploy-from-a-program.md");
    let quoted = guide.split("```").find_map(|block| block.strip_prefix("rust\n"));
    assert!(
        include_str!("../../../examples/deploy-stack/src/main.rs")
            .contains(quoted.expect("the guide has Rust code"))
    );
}
