//! The cluster's CA as an intermediate of a company's CA, with OpenSSL and with cfssl as that CA.

use std::process::Command;

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root, has_tool};

use crate::ca_rotation::{issuer, managers};
use crate::openssl::{presented, verifies};

/// Runs a script in the cluster's directory.
fn shell(cluster: &TestCluster, script: &str) {
    let mut command = Command::new("bash");
    command
        .current_dir(cluster.directory())
        .args(["-e", "-o", "pipefail", "-c", script]);
    CommandOutput::run(&mut command, b"").success();
}

/// Writes the cluster's signing request to `cluster.csr`.
fn request(cluster: &TestCluster) {
    let csr = cluster.ok("ca csr --subject /C=DE/O=Example/CN=production");
    std::fs::write(cluster.directory().join("cluster.csr"), csr + "\n").expect("write the request");
}

/// Rotates to `ca.pem`, and waits until OpenSSL verifies each manager's certificate against the company's `root.pem`.
fn rotate(cluster: &TestCluster, flags: &str) {
    shell(cluster, "cat ca.pem root.pem > chain.pem");
    cluster.ok(&format!("ca rotate --ca-cert chain.pem {flags}"));
    let path = |name: &str| cluster.directory().join(name).display().to_string();
    let (root, own) = (path("root.pem"), path("ca.pem"));
    for node in managers(cluster) {
        eventually(
            &format!("the certificate of {node} chains to the company's root"),
            || {
                let (leaf, cross) = presented(cluster, &node, "h2");
                (cross.is_none() && verifies(&root, Some(own.as_str()), &leaf))
                    .then_some(())
                    .ok_or_else(String::new)
            },
        );
    }
    cluster.until_all_ready();
}

#[test]
#[ignore = "runs in `make test-full ONLY=rotation`"]
fn openssl_signs_and_renews_the_intermediate_and_the_cluster_returns_to_a_self_signed_root() {
    if !has_root() || !has_tool("openssl") {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.add_user("idle", "--role viewer");
    cluster.ok("cluster join-token create --role worker -q");
    shell(
        &cluster,
        "openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /O=Example/CN=Root -keyout root.key -out root.pem
         printf '%s\\n' basicConstraints=critical,CA:TRUE,pathlen:0 keyUsage=critical,keyCertSign,cRLSign > ca.ext",
    );
    let sign = "openssl x509 -req -in cluster.csr -CA root.pem -CAkey root.key -days 365 -extfile ca.ext -out ca.pem";
    request(&cluster);
    shell(&cluster, sign);

    let before = issuer(&cluster);
    let preview = cluster.json("ca rotate --ca-cert ca.pem --compromised --dry-run");
    for kind in ["nodes", "users", "join_tokens"] {
        assert!(preview[kind][0]["name"].is_string(), "{preview}");
    }
    assert!(cluster.ok("ca rotate --dry-run").contains("worker-1"));
    assert!(cluster.json("ca status")["phase"].is_null() && issuer(&cluster) == before);
    rotate(&cluster, "");

    // The renewal has the same subject.
    request(&cluster);
    shell(&cluster, sign);
    rotate(&cluster, "");

    // The company creates the key, and the subject has only a common name.
    shell(
        &cluster,
        "openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own -keyout ca.key -out cluster.csr",
    );
    shell(&cluster, sign);
    rotate(&cluster, "--ca-key ca.key");
    assert!(cluster.ok("--context idle node ls").contains("worker-1"));
    cluster.add_user("late", "--role viewer");

    let unconfirmed = cluster.run("ca rotate");
    assert!(
        unconfirmed.code != 0 && unconfirmed.err.contains("CN=own"),
        "{}",
        unconfirmed.describe()
    );
    cluster.ok("ca rotate -y");
    let status = cluster.json("ca status");
    assert!(
        status["intermediate_subject"].is_null() && status["is_automatic"] == true,
        "{status}"
    );
    assert!(cluster.ok("--context late node ls").contains("worker-1"));
    cluster.until_all_ready();
}

#[test]
#[ignore = "runs in `make test-full ONLY=rotation`"]
fn cfssl_signs_the_intermediate_and_removing_a_manager_replaces_it() {
    if !has_root() || !has_tool("openssl") || !has_tool("cfssl") {
        return;
    }
    let cluster = TestCluster::up(3, 1);
    request(&cluster);
    shell(
        &cluster,
        r#"echo '{"CN": "Root", "key": {"algo": "ecdsa", "size": 384}}' > root.json
           echo '{"signing": {"default": {"expiry": "8760h", "usages": ["cert sign", "crl sign", "digital signature"],
               "crl_url": "http://pki.example.com/root.crl", "issuer_urls": ["http://pki.example.com/root.crt"],
               "ca_constraint": {"is_ca": true, "max_path_len": 0, "max_path_len_zero": true}}}}' > signing.json
           cfssl gencert -initca root.json | cfssljson -bare root
           cfssl sign -ca root.pem -ca-key root-key.pem -config signing.json cluster.csr | cfssljson -bare ca"#,
    );
    rotate(&cluster, "");

    let leader = cluster.leader();
    let follower = managers(&cluster).into_iter().find(|node| *node != leader);
    let (follower, socket) = (follower.expect("a follower"), cluster.socket(&leader));
    eventually("the manager is removed", || {
        let gone = cluster.run(&format!(
            "node rm -y --force {follower} --socket {}",
            socket.display()
        ));
        (gone.code == 0).then_some(()).ok_or_else(|| gone.describe())
    });
    cluster.ok(&format!("dev kill {follower}"));
    eventually(
        "the cluster reports that it has replaced the intermediate",
        || {
            let status = cluster.run("--format json status").out;
            status
                .contains("IntermediateCaReplaced")
                .then_some(())
                .ok_or(status)
        },
    );
    assert!(cluster.json("ca status")["intermediate_subject"].is_null());
}
