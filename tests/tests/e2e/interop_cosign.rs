//! Publisher rules with images that cosign and skopeo have signed in Debian's docker-registry.
//!
//! `make test-full ONLY=interop` runs this test in a network namespace with only a loopback interface, so that cosign cannot contact
//! the public Sigstore services. Debian 12 builds skopeo without sigstore signatures, so another build, such as
//! conda-forge's, must come first on the `PATH`.

use std::fs;
use std::net::TcpStream;
use std::process::{Command, Stdio};

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root, has_tool, text};

use crate::interop_image::{build, run};
use crate::interop_registry::KillOnDrop;
use crate::signed_services::until_running_on;

const REQUIRED_TOOLS: [&str; 6] = ["umoci", "busybox", "skopeo", "docker-registry", "cosign", "crane"];
const OFFLINE: &str = "--signing-config nolog.json --trusted-root empty.json";
const SIMPLE_SIGNING: &str = "--new-bundle-format=false --use-signing-config=false --tlog-upload=false";

/// Runs a command line in the cluster's directory.
fn tool(cluster: &TestCluster, line: &str) {
    let mut words = line.split(' ');
    run(Command::new(words.next().expect("a command"))
        .args(words)
        .current_dir(cluster.directory())
        .env("HOME", cluster.directory())
        .env("TMPDIR", cluster.directory())
        .env("COSIGN_PASSWORD", ""));
}

/// Starts a registry without TLS at `address`.
fn start_registry(cluster: &TestCluster, address: &str) -> KillOnDrop {
    let config = serde_json::json!({
        "version": "0.1",
        "storage": { "filesystem": { "rootdirectory": cluster.directory().join("blobs") } },
        "http": { "addr": address },
    });
    let path = cluster.directory().join("registry.yml");
    fs::write(&path, config.to_string()).expect("write the registry config");
    let mut command = Command::new("docker-registry");
    command
        .arg("serve")
        .arg(path)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let registry = KillOnDrop(command.spawn().expect("it starts"));
    eventually("the registry listens", || {
        TcpStream::connect(address)
            .map(drop)
            .map_err(|error| error.to_string())
    });
    registry
}

#[test]
#[ignore = "runs in `make test-full ONLY=interop`"]
fn publisher_rule_admits_only_images_that_cosign_or_skopeo_signed_with_its_key() {
    if !has_root() || !REQUIRED_TOOLS.iter().all(|tool| has_tool(tool)) {
        return;
    }
    let cluster = TestCluster::up(1, 2);
    let address = format!("{}.200:5000", cluster.network());
    let registry = start_registry(&cluster, &address);
    build(cluster.directory(), &cluster.directory().join("layout"));
    let write =
        |name: &str, content: &str| fs::write(cluster.directory().join(name), content).expect("written");
    fs::create_dir(cluster.directory().join("registries.d")).expect("created");
    write(
        "registries.d/default.yaml",
        "default-docker:\n  use-sigstore-attachments: true\n",
    );
    write("passphrase", "");
    write("predicate.json", "{}");
    for arguments in [
        "generate-key-pair",
        "generate-key-pair --output-key-prefix untrusted",
        "signing-config create --out nolog.json",
        "trusted-root create --out empty.json",
    ] {
        tool(&cluster, &format!("cosign {arguments}"));
    }
    cluster.ok(&format!("registry login {address} --plain-http"));
    let with_passphrase = |line: &str| {
        CommandOutput::run(
            cluster.command(line).env("BULKHEAD_PASSPHRASE", "correct horse"),
            b"",
        )
    };
    with_passphrase("trust init -y --level images").success();
    with_passphrase(&format!(
        "trust publisher add -y {address}/acme/* --key cosign.pub"
    ))
    .success();

    let skopeo_signs = " --sign-by-sigstore-private-key cosign.key --sign-passphrase-file passphrase";
    for (name, skopeo_flags, cosign_command, is_admitted) in [
        ("bundle", "", format!("sign --key cosign.key {OFFLINE}"), true),
        (
            "simple",
            "",
            format!("sign --key cosign.key {SIMPLE_SIGNING}"),
            true,
        ),
        ("skopeo", skopeo_signs, String::new(), true),
        ("unsigned", "", String::new(), false),
        (
            "untrusted",
            "",
            format!("sign --key untrusted.key {OFFLINE}"),
            false,
        ),
        (
            "attested",
            "",
            format!("attest --key cosign.key --predicate predicate.json {OFFLINE}"),
            false,
        ),
    ] {
        let image = format!("{address}/acme/{name}:1");
        let copy = "skopeo --registries.d registries.d copy --insecure-policy --dest-tls-verify=false";
        tool(
            &cluster,
            &format!("{copy}{skopeo_flags} oci:layout:busybox docker://{image}"),
        );
        if !cosign_command.is_empty() {
            tool(
                &cluster,
                &format!("cosign {cosign_command} -y --allow-http-registry {image}"),
            );
        }
        let created = cluster.run(&format!("service create -d --name {name} {image}"));
        if is_admitted {
            created.assert_contains("signed by publisher key").success();
        } else {
            created.assert_error(8, "BH-E0330").assert_contains("oras cp -r");
        }
    }
    // crane copies an image without its signatures.
    let mirrored = format!("{address}/acme/mirror:1");
    tool(
        &cluster,
        &format!("crane copy --insecure {address}/acme/bundle:1 {mirrored}"),
    );
    cluster
        .run(&format!("service create -d --name mirror {mirrored}"))
        .assert_error(8, "BH-E0330")
        .assert_contains("oras cp -r");
    assert_eq!(cluster.list("service ls").len(), 3);

    // The signatures are stored with the images, so a failover needs no registry.
    drop(registry);
    let lost = text(&cluster.until_running("bundle", 1)[0], "node");
    let other = if lost == "worker-1" {
        "worker-2"
    } else {
        "worker-1"
    };
    cluster.ok(&format!("dev kill {lost}"));
    for name in ["bundle", "simple", "skopeo"] {
        until_running_on(&cluster, name, other);
    }
}
