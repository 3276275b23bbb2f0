//! Helpers that check our TLS and X.509 output with OpenSSL.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use bulkhead_identity::key_file::KeyFile;
use bulkhead_identity::tls::{self, ExpectedServerIdentity};
use bulkhead_identity::{Credentials, Identity};
use bulkhead_proto::wire::GetRootRequest;
use bulkhead_proto::wire::enrollment_client::EnrollmentClient;
use bulkhead_tests::{CommandOutput, TestCluster};

/// Runs `openssl` with these arguments.
pub(crate) fn openssl(arguments: &[&str]) -> CommandOutput {
    CommandOutput::run(Command::new("openssl").args(arguments), b"")
}

/// Loads a daemon's key file, through a copy that the test owns.
pub(crate) fn key_file(cluster: &TestCluster, path: &Path) -> KeyFile {
    let copy = cluster.directory().join("copied.key");
    std::fs::copy(path, &copy).expect("root can read the key file");
    let file = KeyFile::load(&copy).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    std::fs::remove_file(&copy).expect("remove the copy");
    file
}

/// Loads a node's key file.
pub(crate) fn key_file_of(cluster: &TestCluster, node: &str) -> KeyFile {
    let file = if node.starts_with("manager") {
        "keys"
    } else {
        "worker/node.key"
    };
    key_file(cluster, &cluster.data(node).join(file))
}

/// Writes DER data to a PEM file and returns its path.
pub(crate) fn pem(cluster: &TestCluster, name: &str, label: &str, der: &[u8]) -> String {
    let path: PathBuf = cluster.directory().join(name);
    let body = data_encoding::BASE64.encode(der);
    let lines: Vec<&str> = body
        .as_bytes()
        .chunks(64)
        .map(|line| std::str::from_utf8(line).expect("ASCII"))
        .collect();
    let text = format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----\n",
        lines.join("\n")
    );
    std::fs::write(&path, text).expect("write the PEM file");
    path.display().to_string()
}

/// Returns OpenSSL's text dump of a certificate.
pub(crate) fn x509(path: &str) -> CommandOutput {
    let output = openssl(&["x509", "-noout", "-text", "-in", path]);
    assert_eq!(output.code, 0, "{}", output.describe());
    output
}

/// Saves the certificates that a manager presents for an ALPN protocol. Returns the paths of the leaf and of
/// the intermediate, if any.
pub(crate) fn presented(cluster: &TestCluster, manager: &str, protocol: &str) -> (String, Option<String>) {
    let address = format!("{}:7443", cluster.address(manager));
    let output = openssl(&["s_client", "-connect", &address, "-alpn", protocol, "-showcerts"]);
    let (begin, end) = ("-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----");
    let mut paths = output.out.split(begin).skip(1).enumerate().map(|(at, rest)| {
        let body = rest.split(end).next().expect("a whole certificate");
        let path = cluster.directory().join(format!("{manager}-{protocol}-{at}.pem"));
        std::fs::write(&path, format!("{begin}{body}{end}\n")).expect("write the PEM file");
        path.display().to_string()
    });
    let leaf = paths
        .next()
        .unwrap_or_else(|| panic!("no certificate in {}", output.describe()));
    let intermediate = paths.next();
    assert_eq!(paths.next(), None, "{}", output.describe());
    (leaf, intermediate)
}

/// Returns whether OpenSSL verifies `leaf` against `root`, with an optional intermediate.
pub(crate) fn verifies(root: &str, intermediate: Option<&str>, leaf: &str) -> bool {
    let mut arguments = vec!["verify", "-CAfile", root];
    if let Some(intermediate) = intermediate {
        arguments.extend(["-untrusted", intermediate]);
    }
    arguments.push(leaf);
    let output = openssl(&arguments);
    let good = output.code == 0;
    assert!(
        good || output.err.contains("verification failed"),
        "{}",
        output.describe()
    );
    good
}

/// Returns whether an OpenSSL server that requires client certificates from `root` accepts our client with
/// these credentials. The server uses `certificate` and `key`, which the client must trust.
pub(crate) fn accepts_client(
    address: &str,
    root: &str,
    (certificate, key): (&str, &str),
    client: Arc<Credentials>,
) -> bool {
    let mut server = Command::new("openssl")
        .args(["s_server", "-accept", address, "-naccept", "1", "-alpn", "h2"])
        .args(["-cert", certificate, "-key", key])
        .args(["-CAfile", root, "-Verify", "1", "-verify_return_error"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("openssl runs");
    let mut lines = BufReader::new(server.stdout.take().expect("piped")).lines();
    let mut until = |arguments: &str| lines.any(|line| line.expect("a pipe").contains(arguments));
    assert!(until("ACCEPT"), "the server listens");
    let identity = Identity::new(client).expect("the key matches the certificate");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let entered = runtime.enter();
    let channel = tls::channel(&identity, address, ExpectedServerIdentity::AnyManager).expect("an address");
    // The server never responds. Only the handshake matters.
    runtime.spawn(async move { EnrollmentClient::new(channel).get_root(GetRootRequest {}).await });
    let accepted = until("CIPHER is");
    drop(entered);
    runtime.shutdown_background();
    let ended = server
        .wait_with_output()
        .expect("the server exits after one connection");
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert!(accepted || stderr.contains("verify error"), "{stderr}");
    accepted
}
