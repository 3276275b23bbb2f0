//! Pulls from a registry with authentication and a private CA: Debian's docker-registry, populated by skopeo.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use bulkhead_tests::{TestCluster, eventually, get, has_root, has_tool, text};

use crate::deployments::{assert_conflict, pack_version, plan_id, write_stack};

use crate::interop_image::{build, run};

const REQUIRED_TOOLS: [&str; 5] = ["umoci", "busybox", "skopeo", "docker-registry", "openssl"];
/// The registry's htpasswd file: user `me` with the password `secret`, as `htpasswd -B` writes it.
const USERS: &str = "me:$2y$05$BYabf6rc6OMFOQQoCXdc5.GALaa4V0CSVHEc3Jl2OvOXB3kva/Z5K\n";

pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _gone = self.0.kill();
        let _gone = self.0.wait();
    }
}

/// Starts a registry at `address`, with its files in `directory`.
fn registry(directory: &Path, address: &str) -> KillOnDrop {
    let at = |name: &str| directory.join(name).display().to_string();
    let host = address.rsplit_once(':').expect("with a port").0;
    fs::write(at("names"), format!("subjectAltName=IP:{host}\n")).expect("write the extensions file");
    fs::write(at("users"), USERS).expect("write the htpasswd file");
    let openssl = |line: &str| {
        run(Command::new("openssl")
            .current_dir(directory)
            .args(line.split(' ')))
    };
    for name in ["ca", "own"] {
        openssl(&format!(
            "ecparam -name prime256v1 -genkey -noout -out {name}.key"
        ));
    }
    openssl("req -x509 -new -key ca.key -days 2 -subj /CN=test -out ca.pem");
    openssl("req -new -key own.key -subj /CN=registry -out own.csr");
    openssl(
        "x509 -req -in own.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 2 -extfile names -out own.pem",
    );
    let config = serde_json::json!({
        "version": "0.1",
        "storage": { "filesystem": { "rootdirectory": at("blobs") } },
        "auth": { "htpasswd": { "realm": "test", "path": at("users") } },
        "http": { "addr": address, "tls": { "certificate": at("own.pem"), "key": at("own.key") } },
    });
    fs::write(at("config.yml"), config.to_string()).expect("write the registry config");
    let mut command = Command::new("docker-registry");
    command.args(["serve", &at("config.yml")]).stdin(Stdio::null());
    let log = fs::File::create(at("log")).expect("create the log file");
    KillOnDrop(
        command
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("it starts"),
    )
}

#[test]
#[ignore = "runs in `make test-full ONLY=interop`"]
fn image_is_pulled_from_private_registry() {
    if !has_root() || !REQUIRED_TOOLS.iter().all(|tool| has_tool(tool)) {
        return;
    }
    let cluster = TestCluster::up(3, 1);
    let address = format!("{}.200:5000", cluster.network());
    let directory = cluster.directory().join("registry");
    fs::create_dir(&directory).expect("create the registry directory");
    let _registry = registry(&directory, &address);
    let layout = cluster.directory().join("layout");
    build(cluster.directory(), &layout);
    // The registry uses TLS, so a plaintext request gets status 400.
    eventually("the registry responds", || {
        get(&address, "/v2/").or_else(|response| {
            if response.contains("400") {
                Ok(response)
            } else {
                Err(response)
            }
        })
    });
    let from = format!("oci:{}:busybox", layout.display());
    let to = format!("docker://{address}/shop/web:1");
    let push = [
        "copy",
        "--insecure-policy",
        "--dest-tls-verify=false",
        "--dest-creds=me:secret",
        &from,
        &to,
    ];
    run(Command::new("skopeo")
        .args(push)
        .env("TMPDIR", cluster.directory()));

    let image = format!("{address}/shop/web:1");
    let ca = directory.join("ca.pem");
    let login = format!("registry login {address} -u me --ca {}", ca.display());
    cluster
        .run(&format!("image pull {image}"))
        .assert_error(1, "BH-E0070")
        .assert_contains("--ca FILE");
    cluster
        .run_with_input(&login, b"wrong\n")
        .assert_error(8, "BH-E0071");
    cluster.run_with_input(&login, b"secret\n").success();
    cluster.ok(&format!(
        "service create -d --name web --publish 8080:8000 {image}"
    ));
    let page = eventually("the service responds", || {
        cluster.get("worker-1", 8080, "/index.html")
    });
    assert_eq!(page, "made by another tool\n");
    // Push the image under another name. Its digest must not change.
    let copy = format!("{address}/shop/copy:2");
    let pushed = cluster.ok(&format!("image push {image} {copy}"));
    let digest = |name: &str| text(&cluster.json(&format!("image inspect {name}"))[0], "digest");
    assert_eq!(pushed.trim(), format!("{copy}@{}", digest(&image)));
    cluster.ok(&format!("image pull {copy}"));
    assert_eq!(digest(&copy), digest(&image));
    cluster.ok("image prune -y");
    assert_eq!(cluster.list("image ls").len(), 1, "only the image in use remains");
    let listing = cluster.ok("registry ls --format json") + &cluster.ok("secret ls --format json");
    assert!(
        listing.contains("registry-login-") && !listing.contains("secret\\n"),
        "{listing}"
    );
    let secret = &cluster.list("secret ls")[0];
    let named = bulkhead_tests::text(secret, "name");
    cluster
        .run(&format!("secret rm {named}"))
        .assert_error(1, "BH-E0064");
    cluster.ok(&format!("registry logout {address}"));
    assert!(
        cluster.list("secret ls").is_empty(),
        "logout removes the password"
    );
}

#[test]
#[ignore = "runs in `make test-full ONLY=interop`"]
fn reviewed_deployment_fails_if_a_tag_has_moved_in_the_registry() {
    if !has_root() || !has_tool("docker-registry") {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let address = format!("{}.200:5000", cluster.network());
    let config = serde_json::json!({
        "version": "0.1",
        "storage": { "filesystem": { "rootdirectory": cluster.directory().join("blobs") } },
        "http": { "addr": address },
    });
    let config_file = cluster.directory().join("registry.yml");
    fs::write(&config_file, config.to_string()).expect("write the registry config");
    let mut command = Command::new("docker-registry");
    command
        .arg("serve")
        .arg(config_file)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let _registry = KillOnDrop(command.spawn().expect("it starts"));
    eventually("the registry listens", || {
        std::net::TcpStream::connect(&address).map_err(|error| error.to_string())
    });
    cluster.ok(&format!("registry login {address} --plain-http"));
    let publish = |version| {
        pack_version(&cluster, version);
        let reference = cluster.ok(&format!("image push web:1 {address}/web:1"));
        reference.trim().rsplit('@').next().expect("a digest").to_owned()
    };
    write_stack(&cluster, &format!("image: '{address}/web:1'"));

    // The cluster has no such image in the first round, and an older one in the second.
    for version in [1, 3] {
        publish(version);
        let outdated = plan_id(&cluster);
        let digest = publish(version + 1);
        assert_conflict(&cluster, &outdated);
        cluster.ok(&format!("stack deploy -d --if-index {} shop", plan_id(&cluster)));
        assert_eq!(
            text(
                &cluster.json("service inspect shop_web")[0]["spec"],
                "image_digest"
            ),
            digest
        );
    }
}
