//! `stack deploy` builds images with a real builder. The test uses Buildah, which needs no daemon.

use std::fs;
use std::process::Command;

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

/// Returns a command of the CLI that builds with Buildah, which stores its images in the cluster's directory.
fn with_buildah(cluster: &TestCluster, line: &str) -> Command {
    let storage = cluster.directory().join("buildah").display().to_string();
    let settings = format!("[storage]\ndriver = 'vfs'\ngraphroot = '{storage}'\nrunroot = '{storage}/run'\n");
    let path = cluster.directory().join("storage.conf");
    fs::write(&path, settings).expect("written");
    let mut command = cluster.command(line);
    command
        .env("DOCKER_HOST", "unix:///nonexistent")
        .env("CONTAINERS_STORAGE_CONF", path);
    command
}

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
    write("app/page", "text");
    write("compose.yaml", STACK);
    let run = |line: &str, greeting: &str| {
        let mut command = with_buildah(&cluster, line);
        command
            .env("GREETING", greeting)
            .env("BULKHEAD_PASSPHRASE", "correct horse");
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

#[test]
#[ignore = "runs in `make test-full ONLY=interop`"]
fn dockerfile_cannot_make_buildah_read_a_file_outside_the_build_contexts() {
    if !has_root() || !has_tool("buildah") || !has_tool("busybox") {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    let directory = cluster.directory();
    let setup = "mkdir -p stack private && echo key | tee private/key >stack/key && cp /bin/busybox stack \
        && tar -cf private/backup.tar -C private key \
        && ln -s \"$PWD/private\" stack/link";
    CommandOutput::run(Command::new("sh").args(["-c", setup]).current_dir(directory), b"").success();
    let stack =
        "services: {web: {build: {context: ., network: none}, command: [/busybox], deploy: {replicas: 0}}}";
    fs::write(directory.join("stack/compose.yaml"), stack).expect("written");
    let build = |instructions: &str| {
        let dockerfile = format!("FROM scratch AS base\nCOPY busybox /busybox\n{instructions}\n");
        fs::write(directory.join("stack/Dockerfile"), dockerfile).expect("written");
        let mut command = with_buildah(&cluster, "stack deploy -d -c stack/compose.yaml shop");
        // The CLI must not pass on this setting, with which Buildah would bypass the check of its mounts.
        CommandOutput::run(command.env("BUILDAH_ISOLATION", "chroot"), b"")
    };
    let copy = r#"["/busybox", "cp", "/m/key", "/key"]"#;
    let (private, up) = (directory.join("private").display().to_string(), "../".repeat(16));

    build(&format!(
        "RUN --mount=type=bind,target=/m --mount=type=cache,target=/cache {copy}"
    ))
    .success();
    for attack in [
        format!("COPY --from=tarball:{private}/backup.tar key /key"),
        format!("FROM tarball:{private}/backup.tar"),
        format!("RUN --mount=type=bind,source=link,target=/m {copy}"),
        format!("RUN --mount=type=cache,id={up}{private},target=/m {copy}"),
        format!("ONBUILD RUN --mount=type=cache,id={up}{private},target=/m {copy}\nFROM base"),
    ] {
        build(&attack).assert_error(1, "BH-E0029");
    }

    // These paths exist in the sandbox. A fixed Buildah may give the instruction a harmless directory instead.
    let storage = directory.join("buildah").display().to_string();
    let touch = r#"["/busybox", "touch", "/m/canary"]"#;
    let link = format!(r#"RUN ["/busybox", "ln", "-s", "{storage}", "/link"]"#);
    for attack in [
        format!("RUN --mount=type=cache,id={up}{storage},target=/m {touch}"),
        format!("ONBUILD RUN --mount=type=cache,id={up}{storage},target=/m {touch}\nFROM base"),
        format!("{link}\nFROM base\nRUN --mount=type=bind,from=base,source=link,target=/m,rw {touch}"),
        format!("RUN --mount=type=bind,target=/m,rw,nosuid {touch}"),
    ] {
        build(&attack);
        for canary in ["buildah/canary", "stack/canary"] {
            assert!(!directory.join(canary).exists(), "{attack}");
        }
    }
}
