//! `stack deploy` builds images with a real builder. The test uses Buildah, which needs no daemon.

use std::fs;

use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, has_root, has_tool};

const STACK: &str = r#"
name: shop
services:
  web:
    build:
      context: app
      target: server
      args: {GREETING: "${GREETING}"}
      dockerfile_inline: |
        FROM scratch AS server
        COPY probe /bin/probe
        ARG GREETING
        COPY page /$$GREETING
        ENTRYPOINT ["/bin/probe", "serve"]
        FROM scratch
        COPY missing /
    deploy: {update_config: {monitor: 100ms}}
"#;

#[test]
#[ignore = "runs in `make test-full ONLY=interop`"]
fn stack_deploy_builds_the_image_and_restarts_tasks_only_if_the_image_changed() {
    if !has_root() || !has_tool("buildah") {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let directory = cluster.directory();
    let write = |name: &str, content: &str| fs::write(directory.join(name), content).expect("written");
    fs::create_dir(directory.join("app")).expect("created");
    fs::copy(bin_dir().join("bulkhead-probe"), directory.join("app/probe")).expect("copied");
    let storage = directory.join("buildah").display().to_string();
    let settings = format!("[storage]\ndriver = 'vfs'\ngraphroot = '{storage}'\nrunroot = '{storage}/run'\n");
    write("app/page", "text");
    write("storage.conf", &settings);
    write("compose.yaml", STACK);
    let run = |line: &str, greeting: &str| {
        let mut command = cluster.command(line);
        command
            .env("GREETING", greeting)
            .env("BULKHEAD_PASSPHRASE", "correct horse")
            .env("DOCKER_HOST", "unix:///nonexistent")
            .env("CONTAINERS_STORAGE_CONF", directory.join("storage.conf"));
        CommandOutput::run(&mut command, b"")
    };

    let plan = run("stack plan", "hello").assert_contains("image shop-web");
    assert_eq!(plan.code, 11, "{}", plan.describe());
    assert!(
        !directory.join("buildah").exists(),
        "plan does not run the builder"
    );

    run("stack deploy", "hello").success();
    let first = cluster.pids("shop_web");
    assert_eq!(first.len(), 1);
    run("stack deploy", "hello").success();
    assert_eq!(cluster.pids("shop_web"), first);

    run("stack deploy", "welcome").success();
    let second = cluster.pids("shop_web");
    assert_ne!(second, first);

    write("compose.yaml", &STACK.replace("target: server", ""));
    run("stack deploy", "hello").assert_error(1, "BH-E0029");
    assert_eq!(cluster.pids("shop_web"), second);

    // One deployment signs everything, so repeating it needs no confirmation.
    write("compose.yaml", STACK);
    run("trust init -y", "signed").success();
    run("stack deploy -y", "signed").success();
    run("stack deploy", "signed").success();
}
