//! The webhook and the heartbeat URL, with an HTTPS receiver that has a private CA.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use bulkhead_platform::sync::lock;
use bulkhead_platform::tls;
use bulkhead_tests::{TestCluster, eventually, text};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

const TOKEN: &str = "token-5be1c0de";

#[derive(Default)]
struct Receiver {
    /// The node whose events get status 503.
    rejected_node: Option<&'static str>,
    heartbeats: usize,
    /// The accepted events, each as `begin NodeDown worker-1`.
    events: Vec<String>,
}

/// Serves until the test process exits. Returns the base URL, and the path of the certificate.
fn start_receiver(cluster: &TestCluster, receiver: Arc<Mutex<Receiver>>) -> (String, String) {
    let ip = format!("{}.200", cluster.network());
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let parameters = rcgen::CertificateParams::new([ip.clone()]).expect("an address");
    let certificate = parameters.self_signed(&key).expect("a certificate");
    let ca = cluster.directory().join("receiver.pem");
    std::fs::write(&ca, certificate.pem()).expect("writable");
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let config = tls::server_builder()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key);
    let config = Arc::new(config.expect("the key matches"));
    let listener = TcpListener::bind((ip, 0)).expect("a free port");
    let url = format!("https://{}/{TOKEN}", listener.local_addr().expect("bound"));
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _rejected_or_killed = respond(stream, config.clone(), &receiver);
        }
    });
    (url, ca.display().to_string())
}

fn respond(stream: TcpStream, config: Arc<ServerConfig>, receiver: &Mutex<Receiver>) -> io::Result<()> {
    let connection = ServerConnection::new(config).map_err(io::Error::other)?;
    let mut stream = BufReader::new(StreamOwned::new(connection, stream));
    let mut head = String::new();
    while stream.read_line(&mut head)? > "\r\n".len() {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse::<usize>().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body)?;
    let mut receiver = lock(receiver);
    let status = if head.starts_with(&format!("GET /{TOKEN}/ping ")) {
        receiver.heartbeats += 1;
        200
    } else if !head.starts_with(&format!("POST /{TOKEN}/events ")) {
        307
    } else if receiver
        .rejected_node
        .is_some_and(|node| String::from_utf8_lossy(&body).contains(&format!("ManagerUnreachable/{node}")))
    {
        503
    } else {
        let message: Value = serde_json::from_slice(&body)?;
        for event in message["events"].as_array().expect("a list") {
            assert!(text(&message, "text").contains(&text(event, "summary")));
            let fields = ["event", "code", "name"].map(|field| event[field].as_str().unwrap_or_default());
            receiver.events.push(fields.join(" "));
        }
        204
    };
    let response = format!("HTTP/1.1 {status} {TOKEN}\r\nLocation: /{TOKEN}/events\r\n\r\n");
    stream.get_mut().write_all(response.as_bytes())?;
    stream.get_mut().flush()
}

#[test]
fn webhook_hears_of_a_dead_leader_and_of_what_that_leader_could_not_deliver() {
    let cluster = TestCluster::up(3, 0);
    let receiver = Arc::<Mutex<Receiver>>::default();
    let (url, ca) = start_receiver(&cluster, receiver.clone());
    let set = |flags: &str, path: &str| {
        let output = cluster.run_with_input(
            &format!("cluster update {flags}"),
            format!("{url}/{path}\n").as_bytes(),
        );
        assert!(!output.describe().contains(TOKEN), "{}", output.describe());
        output
    };
    let webhook = format!("--webhook-file - --webhook-ca {ca}");
    set("--webhook-file -", "events")
        .assert_error(1, "BH-E0510")
        .assert_contains("trusted CA");
    set(&webhook, "moved")
        .assert_error(1, "BH-E0510")
        .assert_contains("307");
    assert!(cluster.list("secret ls").is_empty());
    set(&webhook, "events").success();
    set(&webhook, "events").success();
    assert_eq!(cluster.list("secret ls").len(), 1);
    assert_secret_is_reserved(&cluster, &text(&cluster.list("secret ls")[0], "name"));
    set(&format!("--heartbeat-file - --webhook-ca {ca}"), "ping").success();
    cluster.ok("cluster key-ring rotate");

    // A follower fails and returns while the receiver is down.
    let follower = if cluster.leader() == "manager-3" {
        "manager-2"
    } else {
        "manager-3"
    };
    lock(&receiver).rejected_node = Some(follower);
    cluster.ok(&format!("dev kill {follower}"));
    eventually("the status shows the failed delivery", || {
        let status = cluster.run("status --format json").out;
        (status.contains("WebhookFailing") && status.contains("503 Service"))
            .then_some(())
            .ok_or(status)
    });
    cluster.ok(&format!("dev start {follower}"));
    cluster.until_all_ready();

    lock(&receiver).heartbeats = 0;
    let leader = cluster.leader();
    cluster.ok(&format!("dev kill {leader}"));
    lock(&receiver).rejected_node = None;
    let until_heard = |event: &str, node: &str| {
        let expected = format!("{event} ManagerUnreachable {node}");
        eventually(&expected, || {
            let events = lock(&receiver).events.clone();
            events
                .contains(&expected)
                .then_some(())
                .ok_or(format!("{events:?}"))
        });
    };
    until_heard("begin", follower);
    until_heard("begin", &leader);
    cluster.ok(&format!("dev start {leader}"));
    until_heard("end", follower);
    eventually("the new leader calls the heartbeat URL", || {
        (lock(&receiver).heartbeats > 0)
            .then_some(())
            .ok_or_else(String::new)
    });

    let mut outputs = Vec::from_iter(cluster.nodes().iter().map(|node| cluster.log(node)));
    outputs.extend(["audit", "secret ls"].map(|command| cluster.ok(&format!("{command} --format json"))));
    assert_eq!(outputs.iter().find(|output| output.contains(TOKEN)), None);
    cluster.ok("cluster update --webhook-rm --heartbeat-rm");
    assert!(cluster.list("secret ls").is_empty());
}

fn assert_secret_is_reserved(cluster: &TestCluster, secret: &str) {
    cluster.pack("probe:1");
    for command in [
        format!("service create --detach --name thief --secret {secret} probe:1"),
        format!("secret rotate {secret} -"),
    ] {
        let output = cluster.run_with_input(&command, b"https://other.invalid/");
        assert_ne!(output.assert_contains("is the URL of a webhook").code, 0);
    }
    cluster
        .run(&format!("secret rm {secret}"))
        .assert_error(1, "BH-E0064");
}
