//! Root rotation under load, and re-enrollment of nodes that were offline.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::thread;

use bulkhead_tests::{CommandOutputReader, TestCluster, eventually, has_root, text};
use serde_json::Value;

use crate::openssl::{accepts_client, key_file_of, openssl, pem, presented, verifies};

#[test]
fn root_ca_rotates_under_load_and_offline_nodes_rejoin() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 3);
    cluster.pack("web:1");
    cluster.ok("service create -d --name web --replicas 2 --publish 8080:80 web:1");
    cluster.until_running("web", 2);
    cluster.add_user("idle", "--role viewer");
    cert_expiry_is_configurable(&cluster);

    // A worker without tasks is offline during the rotation.
    let used: Vec<String> = cluster
        .running("web")
        .iter()
        .map(|task| text(task, "node"))
        .collect();
    let away = cluster
        .nodes()
        .into_iter()
        .find(|node| node.starts_with("worker") && !used.contains(node))
        .expect("a worker without a task");
    cluster.ok(&format!("dev kill {away}"));
    eventually("the worker is marked down", || {
        let down = cluster.list("node ls --filter state=down");
        (down.len() == 1)
            .then_some(())
            .ok_or_else(|| cluster.ok("node ls"))
    });
    let (pids, before) = (cluster.pids("web"), issuer(&cluster));
    let mut log = CommandOutputReader::start(&mut cluster.command("service logs -f web"));
    log.wait_for_line("listening on port 80");

    rotate_during_writes(&cluster, &used[0]);
    let after = issuer(&cluster);
    assert_ne!(before, after);
    assert_eq!(cluster.pids("web"), pids, "no task was restarted");
    eventually("the log stream continues in the workers' new sessions", || {
        // The path does not exist, but the probe logs the request.
        let _ = cluster.get(&used[0], 8080, "/after-the-rotation");
        log.saw("GET /after-the-rotation")
            .then_some(())
            .ok_or_else(String::new)
    });
    drop(log);
    // Only the offline worker still has a long-lived certificate.
    let nodes = cluster.ok("node ls");
    assert_eq!(nodes.matches("in 47h").count(), 5, "{nodes}");
    wait_until_only_new_root_is_presented(&cluster, &after);

    // The offline worker misses a second rotation.
    cluster.ok("ca rotate");
    let after = issuer(&cluster);
    wait_until_only_new_root_is_presented(&cluster, &after);

    // Both an idle user and the offline worker regain access.
    assert!(cluster.ok("--context idle node ls").contains("worker-1"));
    cluster.ok(&format!("dev start {away}"));
    cluster.until(&away, "ready");
    cluster.ok("service scale web=4");
    // The next rotation has all nodes online, and continues under a new leader. A worker holds it until then.
    block_key_writes(&cluster, "worker-1", true);
    cluster.ok("ca rotate -d");
    cluster.run("ca rotate").assert_error(10, "BH-E0063");
    let leader = cluster.leader();
    cluster.ok(&format!("dev kill {leader}"));
    block_key_writes(&cluster, "worker-1", false);
    eventually("the rotation completes under a new leader", || {
        let status = cluster.json("ca status");
        status["phase"].is_null().then_some(()).ok_or(status.to_string())
    });
    assert_ne!(issuer(&cluster), after);
    cluster.ok(&format!("dev start {leader}"));
    cluster.until_all_ready();
}

/// Rotates the root CA while secrets are written, all of which must succeed. The worker `holder` keeps the rotation
/// open until several writes have started and completed within it.
fn rotate_during_writes(cluster: &TestCluster, holder: &str) {
    const OVERLAPPING_WRITES: u32 = 4;
    let write = |n: u32| cluster.secret(&format!("during-{n}"), b"value");
    block_key_writes(cluster, holder, true);
    thread::scope(|scope| {
        let rotation = scope.spawn(|| cluster.run("ca rotate"));
        until_lagging(cluster, "bundle", &[holder]);
        for n in 0..OVERLAPPING_WRITES {
            write(n);
        }
        assert_eq!(cluster.json("ca status")["phase"], "bundle");
        block_key_writes(cluster, holder, false);
        for n in (OVERLAPPING_WRITES..).take_while(|_| !rotation.is_finished()) {
            write(n);
        }
        let rotated = rotation.join().expect("no panic");
        assert_eq!(rotated.code, 0, "{}", rotated.describe());
        rotated.assert_contains("no rotation is in progress");
    });
}

pub(crate) fn issuer(cluster: &TestCluster) -> String {
    text(&cluster.json("ca status"), "issuer")
}

fn cert_expiry_is_configurable(cluster: &TestCluster) {
    cluster
        .run("cluster update --cert-expiry 4m")
        .assert_usage_error("--cert-expiry");
    cluster.ok("cluster update --cert-expiry 48h");
    assert_eq!(
        cluster.json("cluster status")["node_certificate_validity_ms"],
        2 * 86_400_000
    );
}

/// Waits until OpenSSL sees each manager present only a certificate from `root`.
fn wait_until_only_new_root_is_presented(cluster: &TestCluster, root: &str) {
    for node in managers(cluster) {
        eventually(&format!("{node} presents a certificate of the new root"), || {
            let (leaf, intermediate) = presented(cluster, &node, "h2");
            let issuer = openssl(&["x509", "-noout", "-issuer", "-in", &leaf]).success();
            (issuer.contains(&format!("root {root}")) && intermediate.is_none())
                .then_some(())
                .ok_or(issuer)
        });
    }
}

pub(crate) fn managers(cluster: &TestCluster) -> Vec<String> {
    let nodes = cluster.nodes().into_iter();
    nodes.filter(|node| node.starts_with("manager")).collect()
}

/// Checks the nodes' certificates with OpenSSL in each phase of a root CA rotation. The test pauses the
/// rotation in each phase by preventing one worker from writing its key file.
#[test]
fn openssl_accepts_the_certificates_in_each_phase_of_a_root_ca_rotation() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 2);
    let roots = |node: &str| key_file_of(&cluster, node).credentials.bundle.ders();
    let leaf = |node: &str, name: &str| {
        let credentials = key_file_of(&cluster, node).credentials.clone();
        pem(&cluster, name, "CERTIFICATE", credentials.certificate.der())
    };
    let old = pem(&cluster, "old-root.pem", "CERTIFICATE", &roots("manager-1")[0]);

    block_key_writes(&cluster, "worker-1", true);
    cluster.ok("ca rotate -d");
    until_lagging(&cluster, "bundle", &["worker-1"]);
    let new = pem(&cluster, "new-root.pem", "CERTIFICATE", &roots("manager-1")[1]);
    assert!(verifies(&new, None, &new) && !verifies(&old, None, &new));
    for node in managers(&cluster) {
        let (leaf, intermediate) = presented(&cluster, &node, "h2");
        assert_eq!(intermediate, None, "{node}");
        assert!(
            verifies(&old, None, &leaf) && !verifies(&new, None, &leaf),
            "{node}"
        );
    }
    assert_eq!(
        roots("worker-1").len(),
        1,
        "the worker could not save the new root"
    );
    assert_eq!(roots("worker-2").len(), 2);

    block_key_writes(&cluster, "worker-2", true);
    block_key_writes(&cluster, "worker-1", false);
    until_lagging(&cluster, "issue", &["worker-2"]);
    for node in managers(&cluster) {
        let (leaf, intermediate) = presented(&cluster, &node, "h2");
        let cross = intermediate.expect("the cross-certificate");
        assert!(
            verifies(&old, Some(&cross), &leaf),
            "{node} by the cross-certificate"
        );
        assert!(verifies(&new, None, &leaf), "{node} by the new root");
        assert!(!verifies(&old, None, &leaf), "{node} by the old root alone");
    }
    let (renewed, late) = (leaf("worker-1", "renewed.pem"), leaf("worker-2", "late.pem"));
    let cross = &key_file_of(&cluster, "worker-1").credentials.chain[0];
    let cross = pem(&cluster, "cross.pem", "CERTIFICATE", cross);
    assert!(verifies(&old, Some(&cross), &renewed) && verifies(&new, None, &renewed));
    assert!(verifies(&old, None, &late) && !verifies(&new, None, &late));

    block_key_writes(&cluster, "worker-2", false);
    eventually("the rotation completes", || {
        let status = cluster.json("ca status");
        status["phase"].is_null().then_some(()).ok_or(status.to_string())
    });
    // Wait until every node has learned that the rotation is complete.
    eventually("every node trusts only the new root", || {
        let late = cluster.nodes().into_iter().find(|node| roots(node).len() != 1);
        late.map_or(Ok(()), Err)
    });
    for node in managers(&cluster) {
        let (leaf, intermediate) = presented(&cluster, &node, "h2");
        assert_eq!(intermediate, None, "{node}");
        assert!(
            verifies(&new, None, &leaf) && !verifies(&old, None, &leaf),
            "{node}"
        );
        // Re-enrollment uses another ALPN protocol, which still presents the cross-certificate from the old
        // root.
        let (leaf, intermediate) = presented(&cluster, &node, "bulkhead-enroll");
        assert!(verifies(&old, intermediate.as_deref(), &leaf), "{node}");
    }
    let manager = key_file_of(&cluster, "manager-1").credentials;
    let server = (
        pem(&cluster, "server.pem", "CERTIFICATE", manager.certificate.der()),
        pem(&cluster, "server-key.pem", "PRIVATE KEY", manager.key.pkcs8()),
    );
    let address = format!("{}.250:7443", cluster.network());
    for node in ["worker-1", "worker-2"] {
        let credentials = key_file_of(&cluster, node).credentials;
        for (root, trusted) in [(&new, true), (&old, false)] {
            let accepted = accepts_client(&address, root, (&server.0, &server.1), credentials.clone());
            assert_eq!(accepted, trusted, "{node} by {root}");
        }
    }
}

/// Makes a worker's key directory unwritable for its non-root user, or writable again.
pub(crate) fn block_key_writes(cluster: &TestCluster, node: &str, held: bool) {
    let directory = cluster.data(node).join("worker");
    let key = std::fs::metadata(directory.join("node.key")).expect("a key file");
    let owner_uid = if held { 0 } else { key.uid() };
    std::os::unix::fs::chown(&directory, Some(owner_uid), None).expect("root can change the owner");
    let mode = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(&directory, mode).expect("root can change the mode");
}

/// Waits until the root CA rotation is in `phase` and is waiting for exactly these nodes.
pub(crate) fn until_lagging(cluster: &TestCluster, phase: &str, nodes: &[&str]) {
    eventually(&format!("phase {phase} waits for {nodes:?}"), || {
        let status = cluster.json("ca status");
        let all = status["nodes"].as_array().expect("a list");
        let lags = |node: &&Value| node["waited_for"] == true && node["lag_reason"] != "";
        let lagging: Vec<String> = all.iter().filter(lags).map(|node| text(node, "name")).collect();
        (status["phase"] == phase && lagging == nodes)
            .then_some(())
            .ok_or(status.to_string())
    });
}

#[test]
fn ca_rotation_can_be_canceled_and_can_use_a_custom_root_ca() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 1);
    let first = issuer(&cluster);
    cluster.run("ca cancel").assert_error(10, "BH-E0063");

    block_key_writes(&cluster, "worker-1", true);
    cluster.ok("ca rotate -d");
    until_lagging(&cluster, "bundle", &["worker-1"]);
    cluster
        .run("ca rotate")
        .assert_error(10, "BH-E0063")
        .assert_contains("ca cancel");
    cluster.ok("ca cancel");
    let status = cluster.json("ca status");
    assert!(status["phase"].is_null() && issuer(&cluster) == first, "{status}");
    eventually("every node trusts only the old root again", || {
        let late = cluster
            .nodes()
            .into_iter()
            .find(|node| key_file_of(&cluster, node).credentials.bundle.roots().len() != 1);
        late.map_or(Ok(()), Err)
    });
    block_key_writes(&cluster, "worker-1", false);

    invalid_roots_are_rejected(&cluster);
    make_root(&cluster, "own", VALID_ROOT);
    let own = rotate_to(&cluster, "own");
    assert_ne!(own, first);
    // Rotate away from the custom root and back to it, with the same key.
    cluster.ok("ca rotate");
    assert_ne!(issuer(&cluster), own);
    assert_eq!(rotate_to(&cluster, "own"), own);
    cluster
        .run("ca rotate --ca-cert own.pem --ca-key own-key.pem")
        .assert_error(1, "BH-E0092")
        .assert_contains("already");
    cluster.until_all_ready();
    cluster.secret("after", b"value");
}

/// Rotates the cluster to the custom root CA `name`, and returns that CA's ID.
fn rotate_to(cluster: &TestCluster, name: &str) -> String {
    cluster.ok(&format!("ca rotate --ca-cert {name}.pem --ca-key {name}-key.pem"));
    until_presented(cluster, name);
    issuer(cluster)
}

/// Waits until each manager presents a certificate from the root CA `name`, and from no other root CA.
pub(crate) fn until_presented(cluster: &TestCluster, name: &str) {
    let root = format!("{}/{name}.pem", cluster.directory().display());
    for node in managers(cluster) {
        eventually(&format!("{node} presents a certificate of {name} alone"), || {
            let (leaf, intermediate) = presented(cluster, &node, "h2");
            (intermediate.is_none() && verifies(&root, None, &leaf))
                .then_some(())
                .ok_or_else(String::new)
        });
    }
}

/// The parameters of a root certificate. [`VALID_ROOT`] follows docs/how-to/rotate-root-ca.md.
#[derive(Clone, Copy)]
pub(crate) struct RootCertificateParams {
    key: &'static str,
    kind: &'static str,
    digest: &'static str,
    days: &'static str,
    basic: &'static str,
    usage: &'static str,
    organisation: Option<&'static str>,
}

pub(crate) const VALID_ROOT: RootCertificateParams = RootCertificateParams {
    key: "ec",
    kind: "ec_paramgen_curve:P-256",
    digest: "-sha256",
    days: "3650",
    basic: "basicConstraints=critical,CA:TRUE,pathlen:1",
    usage: "keyUsage=critical,keyCertSign",
    organisation: None,
};

/// Creates a root CA, and writes its certificate to `NAME.pem` and its key to `NAME-key.pem`.
pub(crate) fn make_root(cluster: &TestCluster, name: &str, params: RootCertificateParams) {
    let cluster_id = text(&cluster.json("cluster status"), "cluster_id");
    let subject = format!("/O={}/CN=our {name}", params.organisation.unwrap_or(&cluster_id));
    let path = |name: &str| format!("{}/{name}.pem", cluster.directory().display());
    let (root, key) = (path(name), path(&format!("{name}-key")));
    openssl(&[
        "req",
        "-x509",
        "-newkey",
        params.key,
        "-pkeyopt",
        params.kind,
        params.digest,
        "-nodes",
        "-days",
        params.days,
        "-subj",
        &subject,
        "-addext",
        params.basic,
        "-addext",
        params.usage,
        "-keyout",
        &key,
        "-out",
        &root,
    ])
    .success();
}

fn invalid_roots_are_rejected(cluster: &TestCluster) {
    let rotate =
        |name: &str, key: &str| cluster.run(&format!("ca rotate --ca-cert {name}.pem --ca-key {key}.pem"));
    let assert_rejected = |name: &str, expected: &str| {
        rotate(name, &format!("{name}-key"))
            .assert_error(1, "BH-E0092")
            .assert_contains(expected);
    };
    let bad = [
        (
            "sha1",
            RootCertificateParams {
                digest: "-sha1",
                ..VALID_ROOT
            },
            "SHA-256",
        ),
        (
            "p384",
            RootCertificateParams {
                kind: "ec_paramgen_curve:P-384",
                ..VALID_ROOT
            },
            "P-256",
        ),
        (
            "rsa",
            RootCertificateParams {
                key: "rsa",
                kind: "rsa_keygen_bits:2048",
                ..VALID_ROOT
            },
            "P-256",
        ),
        (
            "soon",
            RootCertificateParams {
                days: "30",
                ..VALID_ROOT
            },
            "must stay valid",
        ),
        (
            "no-authority",
            RootCertificateParams {
                basic: "basicConstraints=critical,CA:FALSE",
                ..VALID_ROOT
            },
            "must be a CA certificate",
        ),
        (
            "short",
            RootCertificateParams {
                basic: "basicConstraints=critical,CA:TRUE,pathlen:0",
                ..VALID_ROOT
            },
            "path length",
        ),
        (
            "more",
            RootCertificateParams {
                usage: "keyUsage=critical,keyCertSign,digitalSignature",
                ..VALID_ROOT
            },
            "key usage",
        ),
        (
            "foreign",
            RootCertificateParams {
                organisation: Some("Example"),
                ..VALID_ROOT
            },
            "O=<cluster id>",
        ),
    ];
    for (name, params, expected) in bad {
        make_root(cluster, name, params);
        assert_rejected(name, expected);
    }
    make_root(cluster, "good", VALID_ROOT);
    make_root(cluster, "another", VALID_ROOT);
    rotate("good", "another-key")
        .assert_error(1, "BH-E0092")
        .assert_contains("does not match the certificate");
    let write = |name: &str, content: &[u8]| {
        std::fs::write(cluster.directory().join(name), content).expect("write a scratch file")
    };
    let read = |name: &str| std::fs::read(cluster.directory().join(name)).expect("read a scratch file");
    write("two.pem", &[read("good.pem"), read("another.pem")].concat());
    rotate("two", "good-key")
        .assert_error(1, "BH-E0092")
        .assert_contains("more than one");
    write("large.pem", &vec![b'x'; 1 << 20]);
    rotate("large", "good-key")
        .assert_error(2, "BH-E0003")
        .assert_contains("65536 bytes");
    write("none.pem", b"");
    rotate("none", "good-key")
        .assert_error(1, "BH-E0092")
        .assert_contains("no 'CERTIFICATE'");
    rotate("absent", "good-key").assert_error(1, "BH-E0010");
    cluster
        .run("ca rotate --ca-cert good.pem")
        .assert_error(1, "BH-E0092")
        .assert_contains("--ca-key");
    assert!(
        cluster.json("ca status")["phase"].is_null(),
        "no rotation started"
    );
}
