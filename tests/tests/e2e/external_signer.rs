//! A root whose key no manager has. The example signer holds the key, and the cluster rotates to that root,
//! uses it, and rotates away.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use bulkhead_tests::{SpawnedManager, TestCluster, eventually, may_run, text};
use serde_json::Value;

use crate::ca_rotation::{
    VALID_ROOT, block_key_writes, issuer, make_root, managers, until_lagging, until_presented,
};
use crate::openssl::{key_file_of, openssl};

/// The running example signer. Dropping it kills the process.
struct Signer(Child);

impl Signer {
    /// Starts the signer with the key of `root`, and waits until it listens.
    fn start(lab: &TestCluster, address: &str, root: &str, more: &[&str]) -> Self {
        let log = lab.directory().join("signer.log");
        let file = File::create(&log).expect("create the log file");
        let mut command = lab.binary("bulkhead-example-signer");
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

impl Drop for Signer {
    fn drop(&mut self) {
        // The process may have exited already. Reap it in any case.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates the signer's TLS certificate and its CA, as described in docs/reference/external-signer.md.
fn create_server_cert(lab: &TestCluster, ip: &str) {
    let path = |name: &str| format!("{}/{name}", lab.directory().display());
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

fn status(lab: &TestCluster) -> Value {
    lab.json("cluster ca status")
}

/// Waits until the responding manager reports the signer as failing or as working, according to `fails`.
fn until_signer(lab: &TestCluster, fails: bool) {
    eventually("the signer's state is known", || {
        let status = status(lab);
        let signer = &status["signers"][0];
        let known = match fails {
            true => !signer["failing_since"].is_null(),
            false => signer["failing_since"].is_null() && !signer["worked_at"].is_null(),
        };
        known.then_some(()).ok_or(status.to_string())
    });
}

#[test]
fn external_root_signs_and_signer_outage_is_tolerated() {
    if !may_run() {
        return;
    }
    let lab = TestCluster::up(3, 1);
    let ip = format!("{}.251", lab.network());
    let address = format!("{ip}:8443");
    create_server_cert(&lab, &ip);
    make_root(&lab, "outside", VALID_ROOT);
    make_root(&lab, "other", VALID_ROOT);
    let kept_roots = || {
        let roots = lab.ok("cluster ca roots");
        std::fs::write(lab.directory().join("cluster.pem"), roots + "\n").expect("write the roots file");
    };
    kept_roots();
    let there = format!("--external-signer https://{address}/sign --external-signer-ca server-ca.pem");
    let rotate = |more: &str| lab.run(&format!("cluster ca rotate --ca-cert outside.pem {there} {more}"));
    let first = issuer(&lab);

    // The rotation does not start until the signer has proved that it holds the key.
    rotate("")
        .assert_error(1, "BH-E0096")
        .assert_contains("cannot connect to the signer");
    {
        let _other = Signer::start(&lab, &address, "other", &[]);
        rotate("")
            .assert_error(1, "BH-E0096")
            .assert_contains("another root");
    }
    let http = "--external-signer http://signer.example:1 --external-signer-ca server-ca.pem";
    let plain = lab.run(&format!("cluster ca rotate --ca-cert outside.pem {http}"));
    assert_eq!(plain.code, 2, "{}", plain.describe());
    assert!(status(&lab)["phase"].is_null() && issuer(&lab) == first);

    let signer = Signer::start(&lab, &address, "outside", &[]);
    rotate("").success();
    until_presented(&lab, "outside");
    let outside = issuer(&lab);
    assert_ne!(outside, first);
    until_signer(&lab, false);
    nodes_join(&lab);

    // Without the signer, no certificate is issued and the status reports the failure. Everything else keeps
    // working.
    drop(signer);
    lab.run("operator issue late -o late.pem")
        .assert_error(1, "BH-E0096")
        .assert_contains("cannot connect to the signer");
    until_signer(&lab, true);
    assert!(lab.ok("cluster status").contains("is failing (first failure"));
    lab.secret("meanwhile", b"value");
    kept_roots();
    let signer = Signer::start(&lab, &address, "outside", &[]);
    until_signer(&lab, false);
    lab.ok("operator issue late -o late.pem");
    lab.ok(&format!("cluster ca move-signer {}", there.replace("/sign", "/")));

    // Rotate back to an internal root. The signer cross-signs it only with --allow-cross.
    lab.run("cluster ca rotate")
        .assert_error(1, "BH-E0096")
        .assert_contains("--compromised");
    drop(signer);
    let signer = Signer::start(&lab, &address, "outside", &["--allow-cross"]);
    lab.ok("cluster ca rotate");
    let inside = issuer(&lab);
    assert!(inside != outside && inside != first);
    assert_eq!(status(&lab)["signers"], serde_json::json!([]));
    drop(signer);
    kept_roots();
    waits_for_its_signer(&lab, &address);
    drop(lab);
}

/// With a signer that signs only for workers, the rotation can never complete. It is canceled in the issue
/// phase.
#[test]
fn rotation_stuck_on_signer_can_be_canceled() {
    if !may_run() {
        return;
    }
    let lab = TestCluster::up(3, 1);
    let (ip, first) = (format!("{}.251", lab.network()), issuer(&lab));
    let address = format!("{ip}:8443");
    create_server_cert(&lab, &ip);
    make_root(&lab, "half", VALID_ROOT);
    std::fs::write(
        lab.directory().join("cluster.pem"),
        lab.ok("cluster ca roots") + "\n",
    )
    .expect("write the roots file");
    let _signer = Signer::start(&lab, &address, "half", &["--only", "worker"]);
    let there = format!("--external-signer https://{address}/ --external-signer-ca server-ca.pem");
    lab.ok(&format!("cluster ca rotate -d --ca-cert half.pem {there}"));
    eventually("only the worker has renewed", || {
        let status = status(&lab);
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
    lab.ok("cluster ca cancel");
    assert_eq!(issuer(&lab), first);
    let worker = |lab: &TestCluster| key_file_of(lab, "worker-1").credentials;
    eventually("the worker has a certificate of the old root again", || {
        let credentials = worker(&lab);
        let root = &credentials.bundle.roots()[0];
        let back = credentials.bundle.roots().len() == 1 && root.is_issuer_of(&credentials.certificate);
        back.then_some(()).ok_or_else(String::new)
    });
    lab.until_all_ready();
    lab.secret("after", b"value");
}

/// Joins and removes a manager, whose certificate the signer issues.
fn nodes_join(lab: &TestCluster) {
    let joiner = SpawnedManager::manager(lab, "joiner");
    let join_token: PathBuf = lab.directory().join("token");
    std::fs::write(&join_token, lab.ok("cluster join-token create -q --role manager"))
        .expect("write the token file");
    let own = format!("{}.202:7443", lab.network());
    lab.ok(&format!(
        "cluster join --socket {} --token-file token --listen {own} --advertise {own} {}:7443",
        joiner.socket().display(),
        lab.address("manager-1")
    ));
    lab.ok(&format!(
        "cluster leave --yes --socket {}",
        joiner.socket().display()
    ));
}

/// Checks that a rotation pauses and reports why if its signer is down before the issue phase, and resumes
/// when the signer is back.
fn waits_for_its_signer(lab: &TestCluster, address: &str) {
    let there = format!("--external-signer https://{address}/ --external-signer-ca server-ca.pem");
    let signer = Signer::start(lab, address, "other", &[]);
    block_key_writes(lab, "worker-1", true);
    lab.ok(&format!("cluster ca rotate -d --ca-cert other.pem {there}"));
    until_lagging(lab, "bundle", &["worker-1"]);
    drop(signer);
    // Each manager detects the failure on its own, whichever is the leader.
    let managers = managers(lab);
    let failures = |manager: &String| {
        lab.log(manager)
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
    block_key_writes(lab, "worker-1", false);
    eventually("the rotation waits only for the signer", || {
        let status = status(lab);
        let nodes = status["nodes"].as_array().expect("a list");
        let ready = nodes
            .iter()
            .all(|node| node["waited_for"] != true || node["lags"] == "");
        let paused = status["paused"]
            .as_str()
            .is_some_and(|why| why.contains("signer is failing"));
        (ready && paused && text(&status, "phase") == "bundle")
            .then_some(())
            .ok_or(status.to_string())
    });
    let _signer = Signer::start(lab, address, "other", &[]);
    eventually("the rotation completes once the signer is back", || {
        let status = status(lab);
        status["phase"].is_null().then_some(()).ok_or(status.to_string())
    });
    until_presented(lab, "other");
}
