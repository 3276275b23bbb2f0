//! The life cycle of services at the trust level `services`.

use std::fs;

use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, eventually, has_root, text};

use crate::backups::write_backup_with_volume;
use crate::disaster_recovery::{empty_dir, restore};

/// Runs `bulkhead` with the passphrase of the signing keys. Any other command cannot sign.
pub(crate) fn sign(cluster: &TestCluster, line: &str) {
    let mut command = cluster.command(line);
    CommandOutput::run(command.env("BULKHEAD_PASSPHRASE", "correct horse"), b"").success();
}

pub(crate) fn until_running_on(cluster: &TestCluster, service: &str, node: &str) {
    eventually(&format!("{service} runs only on {node}"), || {
        let tasks = cluster.running(service);
        let has_moved = !tasks.is_empty() && tasks.iter().all(|task| text(task, "node") == node);
        has_moved
            .then_some(())
            .ok_or_else(|| cluster.ok(&format!("service ps {service}")))
    });
}

#[test]
fn scaling_draining_restarting_rotating_a_secret_and_rolling_back_need_no_signature() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.secret("password", b"first");
    sign(&cluster, "trust init -y");
    sign(
        &cluster,
        "service create -y --name web --secret password --publish 8080:80 web:1",
    );
    sign(&cluster, "service update -y --env-add RELEASE=2 web");
    fs::remove_dir_all(cluster.directory().join("config/bulkhead/signing-keys")).expect("the keys exist");
    cluster
        .run("service update -y --env-add RELEASE=3 web")
        .assert_error(8, "BH-E0311");

    cluster.ok("service rollback web");
    cluster.ok("service scale web=2");
    cluster.ok("service restart web");
    cluster.ok("node drain worker-1");
    until_running_on(&cluster, "web", "worker-2");
    cluster
        .run_with_input("secret rotate password -", b"second")
        .success();
    eventually("the service has the new secret", || {
        let value = cluster.get("worker-2", 8080, "/secret/password")?;
        (value == "second").then_some(()).ok_or(value)
    });
    cluster.until_running("web", 2);
}

#[test]
fn revoked_image_is_neither_signed_nor_started_until_the_revocation_is_undone() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    sign(&cluster, "trust init -y");
    sign(&cluster, "service create -y --name web --mode global web:1");
    cluster
        .run("exec web /bin/bulkhead-probe env")
        .assert_error(8, "BH-E0331")
        .assert_contains("--allow-exec");

    sign(&cluster, "trust revoke -y --stop web:1");
    cluster.until_running("web", 0);
    // These commands have no passphrase, so they would fail with another code if they tried to sign.
    for line in ["trust sign -y web:1", "service create -y --name other web:1"] {
        cluster.run(line).assert_error(8, "BH-E0331");
    }

    sign(&cluster, "trust revoke -y --undo web:1");
    cluster.ok("service scale web=1");
}

#[test]
fn definition_is_not_signed_if_the_managers_would_deny_its_image() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    cluster.pack("registry.example/acme/web:1");
    sign(&cluster, "trust init -y");
    let mut keygen = cluster.command("trust keygen");
    let key = CommandOutput::run(keygen.env("BULKHEAD_PASSPHRASE", "correct horse"), b"").success();
    fs::write(cluster.directory().join("publisher.pub"), key).expect("write the public key");
    sign(
        &cluster,
        "trust publisher add -y registry.example/acme/* --key publisher.pub",
    );
    // The command has no passphrase, so it would fail with another code if it tried to sign.
    cluster
        .run("service create -y -d --name web registry.example/acme/web:1")
        .assert_error(8, "BH-E0330")
        .assert_contains("trusted publisher");
}

#[test]
fn signature_for_replication_is_withdrawn_if_no_volume_needs_it() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    sign(&cluster, "trust init -y");
    // The second attempt has to sign again.
    for _ in 0..2 {
        let mut create = cluster.command("volume create -y data --size 16m --replicas 2");
        CommandOutput::run(create.env("BULKHEAD_PASSPHRASE", "correct horse"), b"")
            .assert_error(1, "BH-E0452")
            .assert_contains("for two copies");
    }
}

#[test]
fn pipeline_fills_a_volume_and_signs_its_own_image_but_not_that_of_another_deployer() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    sign(&cluster, "trust init -y");
    let mut add_key = cluster.command("trust signer add -y --stack shop --generate");
    let key = CommandOutput::run(add_key.env("BULKHEAD_PASSPHRASE", "correct horse"), b"").success();
    let token = cluster.ok("user create ci --role deployer --stack shop");
    let exported = cluster.ok(&format!("login --export {token}"));
    let run_on = |machine: &str, credential: &str, line: &str| {
        let mut command = cluster.command(line);
        command
            .env("XDG_CONFIG_HOME", cluster.directory().join(machine))
            .env("BULKHEAD_CREDENTIAL", credential)
            .env("BULKHEAD_SIGNING_KEY", &key);
        CommandOutput::run(&mut command, b"")
    };
    let credential = run_on("job", &exported, "context export").success();
    let pack = |machine: &str, verb: &str| {
        let probe = bin_dir().join("bulkhead-probe");
        let flags = format!("--stack shop -t web:1 --entrypoint /bin/bulkhead-probe --entrypoint {verb}");
        run_on(
            machine,
            &credential,
            &format!("image pack {} {flags}", probe.display()),
        )
        .success()
    };
    fs::create_dir_all(cluster.directory().join("shop/state")).expect("create the directory");
    fs::write(cluster.directory().join("shop/state/table"), "signed rows").expect("write the file");
    let mount = "{type: bind, source: ./state, target: /state, x-persist: true}";
    let stack = format!("services: {{web: {{image: 'web:1', volumes: [{mount}]}}}}");
    fs::write(cluster.directory().join("shop/compose.yml"), stack).expect("write the stack file");
    let deploy = || run_on("job", &credential, "stack deploy -c shop/compose.yml shop");

    pack("job", "serve");
    deploy().assert_contains("stacks/shop/volumes/").success();
    let pids = cluster.pids("shop_web");
    let volume = text(&cluster.list("volume ls")[0], "name");
    assert!(
        cluster
            .ok(&format!("volume export {volume}"))
            .contains("signed rows")
    );

    cluster.ok("volume create --stack blog uploads");
    cluster.ok("stack share volume blog_uploads --with shop");
    let mount_shared = || {
        let line = "service create -y --name shop_reader --volume blog_uploads:/data web:1";
        run_on("job", &credential, line)
    };
    mount_shared()
        .assert_error(8, "BH-E0330")
        .assert_contains("trust sign --volume blog_uploads --stack shop");
    sign(&cluster, "trust sign -y --volume blog_uploads --stack shop");
    mount_shared().success();
    cluster.until_running("shop_reader", 1);

    pack("thief", "sleep");
    deploy().assert_error(8, "BH-E0330").assert_contains("stack pin");
    run_on("job", &credential, "trust sign -y --stack shop web:1").assert_error(8, "BH-E0330");
    assert_eq!(cluster.pids("shop_web"), pids);

    // Once the tag is signed for a newer image, the job's old upload does not count, although the managers offer it again.
    let create = "service create -y -d --replicas 0 --name shop_newer web:1";
    run_on("thief", &credential, create).success();
    pack("other", "serve");
    deploy().assert_error(8, "BH-E0330").assert_contains("stack pin");

    // The pipeline signs a key holder's image only if it can verify the tag, or has signed the same image before.
    cluster.pack("shared:1");
    sign(&cluster, "trust sign -y shared:1");
    let deploy_shared = |service: &str, release: u8| {
        let stack =
            format!("services: {{{service}: {{image: 'shared:1', environment: {{RELEASE: '{release}'}}}}}}");
        fs::write(cluster.directory().join("shop/compose.yml"), stack).expect("write the stack file");
        run_on("job", &credential, "stack deploy -d -c shop/compose.yml shop")
    };
    deploy_shared("web", 1).success();
    sign(
        &cluster,
        "service create -y -d --name hidden --replicas 0 shared:1",
    );
    deploy_shared("web", 2).success();
    deploy_shared("other", 2)
        .assert_error(8, "BH-E0330")
        .assert_contains("stack pin");

    // The machine that has uploaded a cluster-wide image also needs the role `cluster`, which could list the stack's own.
    // It is not the key holder's machine, which has stored that role.
    let probe = bin_dir().join("bulkhead-probe");
    let upload = format!("image pack {} -t shared:2", probe.display());
    run_on("uploader", &cluster.ok("context export"), &upload).success();
    sign(&cluster, "trust sign -y shared:2");
    let stack = "services: {other: {image: 'shared:2'}}";
    fs::write(cluster.directory().join("shop/compose.yml"), stack).expect("write the stack file");
    run_on(
        "uploader",
        &credential,
        "stack deploy -d -c shop/compose.yml shop",
    )
    .assert_error(8, "BH-E0330")
    .assert_contains("stack pin");
}

#[test]
fn key_holder_moves_and_restores_a_volume_without_a_service_that_allows_exec() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    sign(&cluster, "trust init -y");
    cluster.ok("volume create data --node worker-1");
    let append = |word: &str| {
        let flags = "--restart-condition none --volume data:/data --entrypoint /bin/bulkhead-probe";
        sign(
            &cluster,
            &format!("service create -y -d --name {word} {flags} web:1 keep /data {word}"),
        );
        let log = eventually("the probe lists the volume", || {
            let log = cluster.ok(&format!("service logs {word}"));
            log.contains("kept ").then_some(log.clone()).ok_or(log)
        });
        eventually("the task has ended", || {
            let state = text(&cluster.list(&format!("service ps {word}"))[0], "state");
            (state == "complete").then_some(()).ok_or(state)
        });
        log
    };
    append("one");
    let socket = cluster.socket("manager-1");
    cluster.ok(&format!(
        "--socket {} backup key create -o recovery.key",
        socket.display()
    ));
    write_backup_with_volume(&cluster, "one.backup", "data");

    sign(&cluster, "volume move -y data worker-2");
    assert_eq!(text(&cluster.list("volume inspect data")[0], "node"), "worker-2");
    let moved = append("two");
    assert!(moved.contains(" one two"), "{moved}");

    sign(
        &cluster,
        "backup restore -y one.backup --volume data --recovery-key recovery.key",
    );
    let restored = append("three");
    assert!(
        restored.contains(" one three") && !restored.contains(" two"),
        "{restored}"
    );
}

#[test]
fn restored_cluster_fails_over_and_deploys_although_services_were_signed_after_the_backup() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(1, 2);
    cluster.pack("web:1");
    sign(&cluster, "trust init -y");
    cluster.ok("node drain worker-2");
    sign(&cluster, "service create -y --name web web:1");
    cluster.ok("node activate worker-2");
    let socket = cluster.socket("manager-1");
    cluster.ok(&format!(
        "--socket {} backup key create -o recovery.key",
        socket.display()
    ));
    cluster.ok("backup create -o before.backup");
    // worker-2 accepts a newer role than the backup has, and has never run web.
    let create_later = "service create -y --name later --constraint node.hostname==worker-2 web:1";
    sign(&cluster, create_later);
    let pids = cluster.pids("web");

    cluster.ok("dev kill manager-1");
    empty_dir(&cluster.data("manager-1"));
    cluster.ok("dev start manager-1");
    cluster.ok(&restore(&cluster, "before.backup", "recovery.key"));
    eventually("the workers are ready", || {
        let ready = cluster.ok("node ls -q --filter role=worker --filter state=ready");
        (ready.lines().count() == 2).then_some(()).ok_or(ready)
    });
    assert_eq!(cluster.pids("web"), pids, "no task was restarted");

    cluster.ok("dev kill worker-1");
    until_running_on(&cluster, "web", "worker-2");

    sign(&cluster, "trust renew -y");
    sign(&cluster, create_later);
}
