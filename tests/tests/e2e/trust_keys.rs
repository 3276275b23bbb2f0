//! Key holders take over the trust repository, share it, and rotate its keys.

use bulkhead_tests::{CommandOutput, TestCluster, has_root, text};

#[test]
fn tuf_keys_can_be_created_shared_and_rotated_without_restarting_tasks() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    cluster.pack("web:1");
    cluster.ok("service create --name web --constraint node.hostname==worker-1 web:1");
    let pids = cluster.pids("web");
    // Each person has a machine of their own, with their own keys and pin.
    let credential = cluster.ok("context export");
    let run_as = |person: &str, line: &str| {
        let mut command = cluster.command(line);
        command.env("XDG_CONFIG_HOME", cluster.directory().join(person));
        command
            .env("BULKHEAD_CREDENTIAL", &credential)
            .env("BULKHEAD_PASSPHRASE", person);
        CommandOutput::run(&mut command, b"")
    };
    let pending = || {
        let status = cluster.json("trust status");
        text(&status["pending"][0], "id")
    };

    run_as("alice", "trust init").assert_error(2, "BH-E0130");
    run_as("alice", "trust init -y")
        .assert_contains("image: web:1")
        .success();
    assert_eq!(cluster.json("trust status")["level"], "services");
    cluster.ok("trust check");
    run_as("mallory", "service update -y --env-add A=b web").assert_error(8, "BH-E0311");

    for person in ["bob", "carol"] {
        let key = run_as(person, "trust keygen").success();
        std::fs::write(cluster.directory().join(format!("{person}.pub")), key).expect("write the public key");
    }
    run_as("alice", "trust signer add -y bob.pub carol.pub --threshold 2").success();
    // The credential is older than 'trust init', so only the managers have told Bob the root.
    let approve = format!("trust approve -y {}", pending());
    run_as("bob", &approve).assert_contains("confirmed trust root");
    let pin = run_as("alice", "trust pin").success();
    std::fs::write(cluster.directory().join("trust.pin"), pin).expect("write the trust file");
    run_as("bob", "trust pin --import trust.pin").success();
    run_as("bob", &approve).success();

    run_as("alice", "trust signer add -y --threshold 4").assert_error(2, "BH-E0002");

    // The part of a join token with the root CA's digest now also pins the trust root.
    for role in ["worker", "manager"] {
        let token = cluster.ok(&format!("cluster join-token {role}"));
        assert_eq!(token.split('-').nth(2).map(str::len), Some(116), "{role}");
    }
    // A login token pins only a confirmed root.
    let unpinned = cluster.ok("user create dave --role admin");
    assert_eq!(unpinned.split('-').nth(2).map(str::len), Some(52));
    let login_token = run_as("alice", "user token dave").success();
    assert_eq!(login_token.split('-').nth(2).map(str::len), Some(116));
    run_as("dave", &format!("login --export {login_token}")).success();

    cluster.ok("dev kill worker-2");
    for _ in 0..5 {
        let keys = run_as("alice", "trust signer ls -q --filter role=root").success();
        let oldest = keys.lines().next().expect("a root key");
        run_as("alice", &format!("trust rotate -y root --replace {oldest}")).success();
    }
    assert_eq!(cluster.json("trust status")["root_version"], 7);
    cluster.ok("dev start worker-2");
    cluster.until("worker-2", "ready");

    let create = "service create -y --name late --env MODE=late --constraint node.hostname==worker-2 web:1";
    run_as("alice", create).assert_error(4, "BH-E0312");
    let change = pending();
    run_as("alice", create)
        .assert_error(4, "BH-E0312")
        .assert_contains(&change[..12]);
    run_as("alice", &format!("trust approve -y {change}")).assert_error(8, "BH-E0311");
    run_as("alice", &format!("trust approve {change} --output change.json")).success();
    run_as("carol", "trust approve -y --file change.json")
        .assert_contains("MODE=late")
        .success();
    cluster.ok("trust import change.json");
    run_as("alice", create).success();

    assert_eq!(cluster.pids("web"), pids, "no task was restarted");

    // After a reset, the managers present a root of their own. Alice's credential pins none, but her machine does.
    let socket = cluster.socket("manager-1");
    cluster.ok(&format!("trust reset -y --socket {}", socket.display()));
    let rejected = run_as("alice", "service create -y -d --name forged web:1");
    assert_ne!(rejected.assert_contains("trust metadata").code, 0);
}
