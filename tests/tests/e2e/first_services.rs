//! What a new user meets with a first service: an image made for Docker, a service that does not fit, and an unsigned image.

use std::path::Path;
use std::process::Command;

use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, eventually, has_root, has_tool};

#[test]
fn image_that_starts_as_root_switches_its_user_and_keeps_its_volume_across_a_reboot() {
    if !has_root() || !has_tool("busybox") {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("conventional-image.sh");
    let archive = cluster.directory().join("shop.tar");
    CommandOutput::run(Command::new("bash").arg(script).arg(archive), b"").success();
    cluster.ok("image load shop.tar");
    cluster.ok("service create --name shop --volume goods:/data --publish 8080:8080 shop:1");

    let mut write = cluster.command("exec -u shop shop -- sh -c");
    write.arg("id -u; echo 'twelve apples' >/data/index.html");
    assert_eq!(CommandOutput::run(&mut write, b"").success(), "1000");

    cluster.ok("dev kill worker-1");
    cluster.ok("dev start worker-1");
    let page = eventually("the shop responds", || cluster.get("worker-1", 8080, "/"));
    assert_eq!(page, "twelve apples\n");

    // The image's VOLUME needs no mount to survive an update.
    let deploy = |version: u32| {
        let stack = format!("services: {{web: {{image: 'shop:1', environment: [VERSION={version}]}}}}");
        std::fs::write(cluster.directory().join("plain.yml"), stack).expect("write the stack file");
        cluster
            .run("stack deploy -c plain.yml plain")
            .assert_contains("ties each replica")
            .success();
    };
    deploy(1);
    cluster.ok("exec -u shop plain_web -- busybox touch /data/kept");
    deploy(2);
    cluster.ok("exec -u shop plain_web -- busybox ls /data/kept");
    cluster.ok("stack plan -c plain.yml plain");
}

#[test]
fn service_that_fits_no_node_fails_with_the_reason() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    cluster
        .run("service create --name big --reserve-memory 900g web:1")
        .assert_error(7, "BH-E0102")
        .assert_contains("memory");
    // Neither is a schedule accepted that would never start a run.
    let create = |schedule: &str| {
        let mut command = cluster.command("service create -d --name job --schedule");
        CommandOutput::run(command.args([schedule, "web:1"]), b"")
    };
    assert_eq!(create("0 0 31 2 *").assert_contains("no date matches").code, 2);
    create("0 0 29 2 *").success();
}

#[test]
fn image_of_a_deployer_runs_only_after_a_key_holder_has_deployed_it() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let as_key_holder = |line: &str| {
        let mut command = cluster.command(line);
        CommandOutput::run(command.env("BULKHEAD_PASSPHRASE", "passphrase"), b"").success()
    };
    // Another configuration directory, so that the deployer has no signing keys.
    let as_deployer = |line: &str| {
        let mut command = cluster.command(line);
        let directory = cluster.directory().join("deployer");
        CommandOutput::run(command.env("XDG_CONFIG_HOME", directory), b"")
    };
    as_key_holder("trust init --yes --level images");
    let token = cluster.ok("user create deployer --role deployer --stack reports");
    as_deployer(&format!("login {token}")).success();
    let probe = bin_dir().join("bulkhead-probe");
    as_deployer(&format!(
        "image pack {} --stack reports -t report:1 --entrypoint /bin/bulkhead-probe --entrypoint sleep",
        probe.display()
    ))
    .success();
    let stack = "services: {daily: {image: 'report:1'}}";
    std::fs::write(cluster.directory().join("reports.yml"), stack).expect("write the stack file");

    // Only the managers' denial names the digest, so the CLI has sent the request.
    let denied = as_deployer("stack deploy -c reports.yml reports")
        .assert_contains("image report:1 (sha256:")
        .assert_contains("is not signed");
    assert_ne!(denied.code, 0);
    assert_eq!(cluster.ok("service ls -q"), "");

    // --yes does not vouch for an image that someone else has stored.
    let deploy = "stack deploy --yes -c reports.yml reports";
    cluster
        .run(deploy)
        .assert_error(8, "BH-E0330")
        .assert_contains("stack pin");
    cluster.ok("stack pin -c reports.yml reports");
    as_key_holder(deploy);
    cluster.until_running("reports_daily", 1);
}
