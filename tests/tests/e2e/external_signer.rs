//! Tests a root CA whose key no manager has. The example signer holds the key, and the cluster rotates to that
//! root, uses it, and rotates away.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use bulkhead_tests::{SpawnedManager, TestCluster, eventually, has_root, text};
use serde_json::Value;

use crate::ca_rotation::{
    VALID_ROOT, block_key_writes, issuer, make_root, managers, until_lagging, until_presented,
};
use crate::openssl::{key_file_of, openssl};

/// The running example signer. Dropping it kills the process.
struct ExternalSignerProcess(Child);

impl ExternalSignerProcess {
    /// Starts the signer with the key of `root`, and waits until it listens.
    fn start(cluster: &TestCluster, address: &str, root: &str, more: &[&str]) -> Self {
        let log = cluster.directory().join("signer.log");
        let file = File::create(&log).expect("create the log file");
        let mut command = cluster.binary("bulkhead-example-signer");
        command
            .args(["--listen", address, "--trust", "cluster.pem"])
            .args([
                "--root",
                &format!("{root}.pem"),
                "--root-key",
                &format!("{root}-key.pem"),
            ])
            .args(["--server-cert", "server.pem", "--server-key", "server-key.pem"])
            .args(more)
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("a descriptor"))
            .stderr(file);
        let signer = Self(command.spawn().expect("run: cargo build --workspace --bins"));
        eventually("the signer listens", || {
            let output = std::fs::read_to_string(&log).expect("its log");
            output.contains("listening").then_some(()).ok_or(output)
        });
        signer
    }
}

impl Drop for ExternalSignerProcess {
    fn drop(&mut self) {
        // The process may have exited already. Reap it in any case.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates the signer's TLS certificate and its CA, as described in docs/reference/external-signer.md.
fn create_server_cert(cluster: &TestCluster, ip: &str) {
    let path = |name: &str| format!("{}/{name}", cluster.directory().display());
    let key = [
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-sha256",
    ];
    let ca = [
        "-subj",
        "/CN=authority of the signer",
        "-keyout",
        &path("server-ca-key.pem"),
        "-out",
        &path("server-ca.pem"),
    ];
    openssl(&[&["req", "-x509", "-days", "30"][..], &key, &ca].concat()).success();
    let server = [
        "-subj",
        "/CN=signer",
        "-CA",
        &path("server-ca.pem"),
        "-CAkey",
        &path("server-ca-key.pem"),
        "-addext",
        "basicConstraints=critical,CA:FALSE",
        "-addext",
        &format!("subjectAltName=IP:{ip}"),
        "-keyout",
        &path("server-key.pem"),
        "-out",
        &path("server.pem"),
    ];
    openssl(&[&["req", "-x509", "-days", "30"][..], &key, &server].concat()).success();
}

fn status(cluster: &TestCluster) -> Value {
    cluster.json("ca status")
}

/// Runs a command on the local socket of every manager.
fn on_each_manager(cluster: &TestCluster, line: &str) -> Vec<String> {
    let run =
        |manager: &String| cluster.ok(&format!("{line} --socket {}", cluster.socket(manager).display()));
    managers(cluster).iter().map(run).collect()
}

/// Waits until all managers report that the external signer is failing (if `fails` is true), or that it
/// works (if it is false).
fn wait_for_signer_state(cluster: &TestCluster, fails: bool) {
    eventually("the signer's state is known", || {
        let statuses = on_each_manager(cluster, "ca status --format json");
        let mut signers = statuses
            .iter()
            .map(|status| serde_json::from_str::<Value>(status).expect("JSON")["signers"][0].take());
        let known = if fails {
            signers.all(|signer| !signer["failing_since"].is_null())
        } else {
            signers.all(|signer| signer["failing_since"].is_null() && !signer["last_success_at"].is_null())
        };
        known.then_some(()).ok_or(statuses.join("\n"))
    });
}

#[test]
fn external_ca_signs_certificates_and_the_cluster_tolerates_its_outage() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::with_fast_failover(3, 1);
    let ip = format!("{}.251", cluster.network());
    let address = format!("{ip}:8443");
    create_server_cert(&cluster, &ip);
    make_root(&cluster, "outside", VALID_ROOT);
    make_root(&cluster, "other", VALID_ROOT);
    let kept_roots = || {
        let roots = cluster.ok("ca roots");
        std::fs::write(cluster.directory().join("cluster.pem"), roots + "\n").expect("write the roots file");
    };
    kept_roots();
    let signer_flags = format!("--external-signer https://{address}/sign --external-signer-ca server-ca.pem");
    let rotate = |more: &str| cluster.run(&format!("ca rotate --ca-cert outside.pem {signer_flags} {more}"));
    let first = issuer(&cluster);

    // The rotation does not start until the signer has proved that it holds the key.
    rotate("")
        .assert_error(1, "BH-E0096")
        .assert_contains("cannot connect to the signer");
    {
        let _other = ExternalSignerProcess::start(&cluster, &address, "other", &[]);
        rotate("")
            .assert_error(1, "BH-E0096")
            .assert_contains("another root");
    }
    let http = "--external-signer http://signer.example:1 --external-signer-ca server-ca.pem";
    let plain = cluster.run(&format!("ca rotate --ca-cert outside.pem {http}"));
    assert_eq!(plain.code, 2, "{}", plain.describe());
    assert!(status(&cluster)["phase"].is_null() && issuer(&cluster) == first);

    let signer = ExternalSignerProcess::start(&cluster, &address, "outside", &[]);
    rotate("").success();
    until_presented(&cluster, "outside");
    let outside = issuer(&cluster);
    assert_ne!(outside, first);
    wait_for_signer_state(&cluster, false);
    nodes_join(&cluster);

    // Without the signer, no certificate is issued and the status reports the failure. Everything else keeps
    // working.
    drop(signer);
    // Only one manager sees this request fail. The others must report that long before their next probe.
    let login = format!(
        "login --export --manager {}:7443 {}",
        cluster.address("manager-1"),
        cluster.ok("user create late --role viewer")
    );
    // Only the status gives the reason, because a login is anonymous.
    cluster.run(&login).assert_error(1, "BH-E0096");
    wait_for_signer_state(&cluster, true);
    assert!(
        on_each_manager(&cluster, "cluster status")
            .iter()
            .all(|status| status.contains("is failing (SignerFailing for "))
    );
    cluster.secret("meanwhile", b"value");
    kept_roots();
    let signer = ExternalSignerProcess::start(&cluster, &address, "outside", &[]);
    wait_for_signer_state(&cluster, false);
    cluster.ok(&login);
    cluster.ok(&format!("ca move-signer {}", signer_flags.replace("/sign", "/")));

    // Rotate back to an internal root. The signer cross-signs it only with --allow-cross.
    cluster
        .run("ca rotate")
        .assert_error(1, "BH-E0096")
        .assert_contains("--compromised");
    drop(signer);
    let signer = ExternalSignerProcess::start(&cluster, &address, "outside", &["--allow-cross"]);
    cluster.ok("ca rotate");
    let inside = issuer(&cluster);
    assert!(inside != outside && inside != first);
    assert_eq!(status(&cluster)["signers"], serde_json::json!([]));
    drop(signer);
    kept_roots();
    rotation_waits_for_signer(&cluster, &address);
    drop(cluster);
}

/// Checks that a stuck root CA rotation can be canceled. The rotation cannot complete, because the external
/// signer signs only worker certificates. The test cancels it in the phase that issues new certificates.
#[test]
fn ca_rotation_stuck_on_external_signer_can_be_canceled() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(3, 1);
    let (ip, first) = (format!("{}.251", cluster.network()), issuer(&cluster));
    let address = format!("{ip}:8443");
    create_server_cert(&cluster, &ip);
    make_root(&cluster, "half", VALID_ROOT);
    std::fs::write(
        cluster.directory().join("cluster.pem"),
        cluster.ok("ca roots") + "\n",
    )
    .expect("write the roots file");
    let _signer = ExternalSignerProcess::start(&cluster, &address, "half", &["--only", "worker"]);
    let signer_flags = format!("--external-signer https://{address}/ --external-signer-ca server-ca.pem");
    cluster.ok(&format!("ca rotate -d --ca-cert half.pem {signer_flags}"));
    eventually("only the worker has renewed", || {
        let status = status(&cluster);
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let renewed: Vec<String> = nodes
            .iter()
            .filter(|node| node["uses"] == true)
            .map(|node| text(node, "name"))
            .collect();
        (status["phase"] == "issue" && renewed == ["worker-1"])
            .then_some(())
            .ok_or(status.to_string())
    });
    cluster.ok("ca cancel");
    assert_eq!(issuer(&cluster), first);
    let worker = |cluster: &TestCluster| key_file_of(cluster, "worker-1").credentials;
    eventually("the worker has a certificate of the old root again", || {
        let credentials = worker(&cluster);
        let root = &credentials.bundle.roots()[0];
        let back = credentials.bundle.roots().len() == 1 && root.is_issuer_of(&credentials.certificate);
        back.then_some(()).ok_or_else(String::new)
    });
    cluster.until_all_ready();
    cluster.secret("after", b"value");
}

/// Joins a manager whose certificate comes from the external signer, and then removes that manager.
fn nodes_join(cluster: &TestCluster) {
    let joiner = SpawnedManager::manager(cluster, "joiner");
    let join_token: PathBuf = cluster.directory().join("token");
    std::fs::write(
        &join_token,
        cluster.ok("cluster join-token create -q --role manager"),
    )
    .expect("write the token file");
    let own = format!("{}.202:7443", cluster.network());
    cluster.ok(&format!(
        "join --socket {} --token-file token --listen {own} --advertise {own} {}:7443",
        joiner.socket().display(),
        cluster.address("manager-1")
    ));
    cluster.ok(&format!(
        "cluster leave --yes --socket {}",
        joiner.socket().display()
    ));
}

/// Checks that a root CA rotation pauses and reports the reason if the external signer goes down before
/// certificates are issued. The rotation must resume when the signer is back.
fn rotation_waits_for_signer(cluster: &TestCluster, address: &str) {
    let signer_flags = format!("--external-signer https://{address}/ --external-signer-ca server-ca.pem");
    let signer = ExternalSignerProcess::start(cluster, address, "other", &[]);
    block_key_writes(cluster, "worker-1", true);
    cluster.ok(&format!("ca rotate -d --ca-cert other.pem {signer_flags}"));
    until_lagging(cluster, "bundle", &["worker-1"]);
    drop(signer);
    // Each manager detects the failure on its own, whichever is the leader.
    let managers = managers(cluster);
    let failures = |manager: &String| {
        cluster
            .log(manager)
            .matches("the external signer failed to sign")
            .count()
    };
    let before: Vec<usize> = managers.iter().map(failures).collect();
    for (manager, before) in managers.iter().zip(before) {
        eventually(&format!("{manager} has detected that the signer is down"), || {
            let now = failures(manager);
            (now > before).then_some(()).ok_or(format!("{now} failures"))
        });
    }
    block_key_writes(cluster, "worker-1", false);
    eventually("the rotation waits only for the signer", || {
        let status = status(cluster);
        let nodes = status["nodes"].as_array().expect("a list");
        let ready = nodes
            .iter()
            .all(|node| node["waited_for"] != true || node["lag_reason"] == "");
        let paused = status["paused"]
            .as_str()
            .is_some_and(|why| why.contains("signer is failing"));
        (ready && paused && text(&status, "phase") == "bundle")
            .then_some(())
            .ok_or(status.to_string())
    });
    let _signer = ExternalSignerProcess::start(cluster, address, "other", &[]);
    eventually("the rotation completes once the signer is back", || {
        let status = status(cluster);
        status["phase"].is_null().then_some(()).ok_or(status.to_string())
    });
    until_presented(cluster, "other");
}
