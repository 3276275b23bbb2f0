//! Tests of three nodes on real sockets. Node 0 has no replica.

use super::testing::{TestNode, certificate, client_config, config, hello_bytes, local_task, service, site};
use super::*;
use crate::balancer::Backend;
use crate::budget::ProxyBudget;
use crate::budget::testing::large_budget;
use crate::daemon::open_ports;
use crate::health::PortState;
use bulkhead_platform::http_server::{self, text_response};
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_proto::TaskId;
use bulkhead_proto::ingress::SITE_PORTS;
use bulkhead_proto::wire::{ProxyConfig, PublishedPort, SiteCertificate};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind, RootCertStore};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const HOST: &str = "shop.test";
/// The site of another stack, which no node runs.
const OTHER_HOST: &str = "other.test";
const DEADLINE: Duration = Duration::from_secs(40);
/// The body of `/large`, which fills more than one TLS record.
const LARGE_BODY: &[u8] = &[b'a'; 20 << 10];

struct TestCluster {
    nodes: Vec<TestNode>,
    service: &'static str,
    /// The port of the application, which responds with the client's address in a header.
    port: u16,
    certificate: SiteCertificate,
    roots: RootCertStore,
}

impl TestCluster {
    async fn start(replicas: &[u8], budget: fn() -> ProxyBudget) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let listener = LimitedListener::new("application", listener.into(), 64);
        tokio::spawn(http_server::serve(
            listener,
            DEADLINE,
            |request: http::request::Parts| {
                let body = if request.uri == "/large" { LARGE_BODY } else { &[] };
                let mut response = text_response(http::StatusCode::OK, body);
                if let Some(client) = request.headers.get("x-forwarded-for") {
                    response.headers_mut().insert("client", client.clone());
                }
                std::future::ready(response)
            },
        ));
        let (certificate, roots) = certificate(HOST);
        let mut cluster = Self {
            nodes: Vec::new(),
            service: "shop_web",
            port,
            certificate,
            roots,
        };
        for number in 0..3 {
            cluster.nodes.push(TestNode::start(number, budget()).await);
        }
        cluster.place(replicas).await;
        cluster
    }

    fn config(&self, node: u8, replicas: &[u8]) -> ProxyConfig {
        let nodes = Vec::from_iter(
            replicas
                .iter()
                .map(|n| (*n, self.nodes[usize::from(*n)].mesh_address)),
        );
        let mut shop = site(HOST, &[self.service]);
        shop.routes[0].port = self.port.into();
        let mut config = config(
            vec![shop, site(OTHER_HOST, &["other_web"])],
            vec![service(self.service, &nodes)],
        );
        if replicas.contains(&node) {
            config.tasks.push(local_task(node, self.service, self.port));
            config.site_certificates.push(self.certificate.clone());
        }
        config
    }

    async fn place(&mut self, replicas: &[u8]) {
        for node in 0..3 {
            let config = self.config(node, replicas);
            self.nodes[usize::from(node)].configure(&config).await;
        }
    }

    async fn connect_with(
        &self,
        node: usize,
        name: &'static str,
        config: ClientConfig,
    ) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.nodes[node].https).await?;
        TlsConnector::from(Arc::new(config))
            .connect(name.try_into().expect("a name"), stream)
            .await
    }

    /// Returns a connection that has had one successful request.
    async fn connect(&self, node: usize) -> TlsStream<TcpStream> {
        let stream = self
            .connect_with(node, HOST, client_config(self.roots.clone(), &TLS13))
            .await;
        let mut stream = stream.expect("a handshake");
        get(&mut stream).await;
        stream
    }

    /// Puts a link in front of a node's mesh listener. Once the token is canceled, `fault` takes over each connection's
    /// near and far end.
    async fn add_link<F>(&mut self, node: usize, fault: fn(TcpStream, TcpStream) -> F) -> CancellationToken
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (listener, cut) = (
            TcpListener::bind("127.0.0.1:0").await.expect("a port"),
            CancellationToken::new(),
        );
        let at = listener.local_addr().expect("an address");
        let (to, token) = (
            std::mem::replace(&mut self.nodes[node].mesh_address, at),
            cut.clone(),
        );
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let (mut far, cut) = (TcpStream::connect(to).await.expect("a connection"), cut.clone());
                tokio::spawn(async move {
                    cut.run_until_cancelled(tokio::io::copy_bidirectional(&mut near, &mut far))
                        .await;
                    fault(near, far).await;
                });
            }
        });
        token
    }
}

/// Passes nothing, not even a reset.
async fn lose_power(_near: TcpStream, _far: TcpStream) {
    std::future::pending().await
}

/// Passes about 3 KiB/s from the far end.
async fn slow_down(mut near: TcpStream, mut far: TcpStream) {
    let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (near.split(), far.split());
    let trickle = async {
        while let Ok(1..) = tokio::io::copy(&mut (&mut from_far).take(300), &mut to_near).await {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = trickle => {}
        _ = tokio::io::copy(&mut from_near, &mut to_far) => {}
    }
}

/// Sends a request, and returns the head of the response in lowercase.
async fn request(stream: &mut impl DuplexIo) -> String {
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: shop.test\r\n\r\n")
        .await
        .expect("a request");
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(
            stream
                .read_u8()
                .await
                .expect("a response")
                .to_ascii_lowercase()
                .into(),
        );
    }
    head
}

async fn get(stream: &mut impl DuplexIo) -> String {
    let head = request(stream).await;
    assert!(head.starts_with("http/1.1 200"), "{head}");
    head
}

/// Sends requests, which must all succeed, until the server announces the end of the connection.
async fn expect_drain(stream: &mut impl DuplexIo) {
    let draining = async { while !get(stream).await.contains("connection: close") {} };
    timeout(DEADLINE, draining).await.expect("a drain");
}

async fn read_error(stream: &mut impl DuplexIo) -> io::ErrorKind {
    let read = timeout(DEADLINE, stream.read(&mut [0])).await.expect("an end");
    read.expect_err("an abrupt end").kind()
}

#[tokio::test]
async fn every_node_serves_both_tls_versions_with_resumption_and_alpn() {
    let cluster = TestCluster::start(&[1], large_budget).await;
    for version in [&TLS12, &TLS13] {
        let mut config = client_config(cluster.roots.clone(), version);
        for (node, kind) in [(0, HandshakeKind::Full), (1, HandshakeKind::Resumed)] {
            let mut stream = cluster
                .connect_with(node, HOST, config.clone())
                .await
                .expect("a handshake");
            get(&mut stream).await;
            assert_eq!(stream.get_ref().1.handshake_kind(), Some(kind));
        }
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
        let stream = cluster.connect_with(0, HOST, config).await.expect("a handshake");
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
    }
}

#[tokio::test]
async fn unknown_or_missing_server_name_gets_an_alert() {
    let cluster = TestCluster::start(&[1], large_budget).await;
    for (name, alert) in [
        ("unknown.test", "UnrecognisedName"),
        ("127.0.0.1", "UnrecognisedName"),
        (OTHER_HOST, "InternalError"),
    ] {
        let result = cluster
            .connect_with(1, name, client_config(cluster.roots.clone(), &TLS13))
            .await;
        let error = result.expect_err("no certificate").to_string();
        assert!(error.contains(alert), "{name}: {error}");
    }
}

#[tokio::test]
async fn node_without_the_key_is_skipped_and_one_without_a_running_task_answers_503() {
    let mut cluster = TestCluster::start(&[1, 2], large_budget).await;
    let (mut keyless, mut crashed) = (cluster.config(1, &[1, 2]), cluster.config(2, &[2]));
    keyless.site_certificates.clear();
    crashed.tasks[0].ready = false;
    cluster.nodes[1].configure(&keyless).await;
    for _ in 0..8 {
        cluster.connect(0).await;
    }
    cluster.nodes[2].configure(&crashed).await;
    let stream = cluster
        .connect_with(0, HOST, client_config(cluster.roots.clone(), &TLS13))
        .await;
    let head = request(&mut stream.expect("a handshake")).await;
    assert!(head.starts_with("http/1.1 503"), "{head}");
}

#[tokio::test]
async fn renewal_closes_no_connection() {
    let mut cluster = TestCluster::start(&[1], large_budget).await;
    let mut open = cluster.connect(0).await;
    (cluster.certificate, cluster.roots) = certificate(HOST);
    cluster.place(&[1]).await;
    cluster.connect(0).await;
    assert!(!get(&mut open).await.contains("connection: close"));
}

#[tokio::test]
async fn node_that_loses_its_last_replica_frees_the_key_and_drains_through_another() {
    let mut cluster = TestCluster::start(&[1], large_budget).await;
    let mut open = [cluster.connect(0).await, cluster.connect(1).await];
    let key = {
        let table = cluster.nodes[1].proxy.mesh.sites.borrow();
        let config = table.tls_config(table.find(HOST).expect("a site"));
        Arc::downgrade(&config.expect("a key").cert_resolver)
    };
    cluster.place(&[2]).await;
    assert_eq!(key.strong_count(), 0);
    for stream in &mut open {
        expect_drain(stream).await;
    }
}

#[tokio::test]
async fn outdated_node_waits_until_it_learns_where_the_site_has_moved() {
    let mut cluster = TestCluster::start(&[1], large_budget).await;
    let outdated = Backend {
        task: TaskId::from_bytes([1; 16]),
        port: cluster.port,
        node_address: Some(cluster.nodes[1].mesh_address),
    };
    for node in [1, 2] {
        let config = cluster.config(node, &[2]);
        cluster.nodes[usize::from(node)].configure(&config).await;
    }
    let stream = TcpStream::connect(cluster.nodes[0].https)
        .await
        .expect("a connection");
    let connector = TlsConnector::from(Arc::new(client_config(cluster.roots.clone(), &TLS13)));
    let handshake = tokio::spawn(connector.connect(HOST.try_into().expect("a name"), stream));
    let client = ExternalClient {
        address: Ipv4Addr::LOCALHOST.into(),
        port: 443,
    };
    let mesh = &cluster.nodes[0].proxy.mesh;
    let routed = mesh.connect_site_backend("shop_web", outdated, client).await;

    tokio::time::sleep(Duration::from_secs(3)).await; // longer than a connection waits for a key
    cluster.place(&[2]).await;
    get(&mut handshake.await.expect("no panic").expect("a handshake")).await;
    assert_eq!(
        routed.err().map(|error| error.kind()),
        Some(crate::tunnel::TASK_DEPARTED)
    );
}

#[tokio::test]
async fn replaced_proxy_drains_forwarded_connections_at_either_end() {
    for node in [0, 1] {
        let cluster = TestCluster::start(&[1], large_budget).await;
        let mut open = cluster.connect(0).await;
        let listeners = &cluster.nodes[node].proxy.mesh.listeners;
        listeners.draining.cancel();
        expect_drain(&mut open).await;
        assert_eq!(open.read(&mut [0]).await.expect("a clean end"), 0);
        drop(open);
        timeout(DEADLINE, listeners.drain())
            .await
            .expect("the proxy can exit");
    }
}

#[tokio::test]
async fn silent_node_is_bypassed_and_its_connections_are_reset() {
    let mut cluster = TestCluster::start(&[], large_budget).await;
    let power = cluster.add_link(1, lose_power).await;
    cluster.place(&[1]).await;
    let mut open = cluster.connect(0).await;
    cluster.place(&[1, 2]).await;
    power.cancel();
    for _ in 0..8 {
        let stream = cluster
            .connect_with(0, HOST, client_config(cluster.roots.clone(), &TLS13))
            .await;
        stream.expect("a handshake with the other node");
    }
    assert_eq!(read_error(&mut open).await, io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn download_over_a_slow_link_between_nodes_keeps_its_tunnel() {
    let mut cluster = TestCluster::start(&[], large_budget).await;
    let speed = cluster.add_link(1, slow_down).await;
    cluster.place(&[1]).await;
    let mut open = cluster.connect(0).await;
    speed.cancel();
    open.write_all(b"GET /large HTTP/1.1\r\nhost: shop.test\r\n\r\n")
        .await
        .expect("a request");
    let mut response = Vec::new();
    while !response.ends_with(LARGE_BODY) {
        assert_ne!(open.read_buf(&mut response).await.expect("more data"), 0);
    }
    get(&mut open).await;
}

#[tokio::test]
async fn revoked_node_loses_its_forwarded_connections() {
    for node in [0, 1] {
        let cluster = TestCluster::start(&[1], large_budget).await;
        let mut open = cluster.connect(0).await;
        cluster.nodes[usize::from(node)].trust(&[node]);
        assert_eq!(read_error(&mut open).await, io::ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn host_that_passes_to_another_stack_ends_its_connections_at_either_node() {
    for node in [0, 1] {
        let mut cluster = TestCluster::start(&[1], large_budget).await;
        let mut open = cluster.connect(0).await;
        cluster.service = "next_web";
        let config = cluster.config(node, &[1]);
        cluster.nodes[usize::from(node)].configure(&config).await;
        assert_eq!(read_error(&mut open).await, io::ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn only_a_node_of_the_site_reaches_a_task_and_only_on_its_verified_route() {
    let mut cluster = TestCluster::start(&[1, 2], large_budget).await;
    let (routed, denied) = (cluster.port, Some(io::ErrorKind::PermissionDenied));
    for (caller, port, verified, expected) in [
        (2, routed, routed, None),
        (0, routed, routed, denied),
        (2, 1, 1, denied),
        (2, routed, 1, denied),
    ] {
        let mut config = cluster.config(1, &[1, 2]);
        config.tasks[0].route_ports = vec![verified.into()];
        cluster.nodes[1].configure(&config).await;
        let backend = Backend {
            task: TaskId::from_bytes([1; 16]),
            port,
            node_address: Some(cluster.nodes[1].mesh_address),
        };
        let client = ExternalClient {
            address: Ipv4Addr::LOCALHOST.into(),
            port: 443,
        };
        let result = cluster.nodes[caller]
            .proxy
            .mesh
            .connect_site_backend("shop_web", backend, client)
            .await;
        assert_eq!(
            result.err().map(|error| error.kind()),
            expected,
            "{caller} to {port}"
        );
    }
}

#[tokio::test]
async fn terminating_node_gets_the_client_address_and_checks_the_hello_itself() {
    let cluster = TestCluster::start(&[1], large_budget).await;
    let mesh = &cluster.nodes[0].proxy.mesh;
    let node = mesh
        .sites
        .borrow()
        .node_at("shop_web", cluster.nodes[1].mesh_address)
        .expect("a node");
    let client = ExternalClient {
        address: [127, 1, 2, 3].into(),
        port: 443,
    };
    let connector = TlsConnector::from(Arc::new(client_config(cluster.roots.clone(), &TLS13)));
    let connect = async |name: &'static str| {
        let stream = mesh
            .open_site_stream(node, "shop_", HOST, client)
            .await
            .expect("a stream");
        connector.connect(name.try_into().expect("a name"), stream).await
    };
    let head = get(&mut connect(HOST).await.expect("a handshake")).await;
    assert!(head.contains("client: 127.1.2.3"), "{head}");
    let error = connect(OTHER_HOST).await.expect_err("another name");
    assert!(error.to_string().contains("UnrecognisedName"), "{error}");
}

#[tokio::test]
async fn flood_of_partial_hellos_or_of_another_stack_evicts_no_client() {
    const DESCRIPTORS: usize = 64;
    for bytes in [hello_bytes(HOST, 0)[..50].to_vec(), hello_bytes(OTHER_HOST, 0)] {
        let cluster = TestCluster::start(&[1], || ProxyBudget::new(DESCRIPTORS, 1 << 30)).await;
        let (mut open, mut flood) = (cluster.connect(0).await, Vec::new());
        for host in 1..=100 {
            let socket = TcpSocket::new_v4().expect("a socket");
            socket
                .bind(SocketAddr::from(([127, 0, 9, host], 0)))
                .expect("a loopback address");
            let mut stream = socket
                .connect(cluster.nodes[0].https)
                .await
                .expect("a connection");
            let _ = stream.write_all(&bytes).await; // it may already be evicted
            flood.push(stream);
        }
        cluster.connect(0).await;
        get(&mut open).await;
    }
}

#[tokio::test]
async fn port_is_retried_passes_from_a_service_to_the_sites_and_closes_with_them() {
    let cluster = TestCluster::start(&[], large_budget).await;
    let mut node = TestNode::start(1, large_budget()).await;
    let routed = cluster.config(1, &[1]);
    let occupant = TcpListener::bind(node.https)
        .await
        .expect("the port is not open yet");
    node.proxy.mesh.update(&routed);
    let (errors, states) = open_ports(&mut node.proxy, &routed, &[]);
    assert_eq!(Vec::from_iter(errors.into_keys()), [SITE_PORTS[1]]);
    assert_eq!(Vec::from_iter(states.into_values()), [PortState::Closed; 2]);
    drop(occupant);

    let mut published = routed.clone();
    let port = PublishedPort {
        host: node.https.port().into(),
        target: cluster.port.into(),
        ..Default::default()
    };
    published.tasks[0].spec.get_or_insert_default().ports.push(port);
    node.proxy.mesh.update(&published);
    open_ports(&mut node.proxy, &published, &[]);
    get(&mut TcpStream::connect(node.https).await.expect("a connection")).await;

    // This connection waits in the backlog while the port changes hands.
    let waiting = std::net::TcpStream::connect(node.https).expect("a connection");
    node.configure(&routed).await;
    waiting.set_nonblocking(true).expect("an option");
    let waiting = TcpStream::from_std(waiting).expect("a socket");
    let connector = TlsConnector::from(Arc::new(client_config(cluster.roots.clone(), &TLS13)));
    let stream = connector.connect(HOST.try_into().expect("a name"), waiting).await;
    get(&mut stream.expect("a handshake")).await;

    node.configure(&ProxyConfig::default()).await;
    let closed = async { while TcpStream::connect(node.https).await.is_ok() {} };
    timeout(DEADLINE, closed).await.expect("a closed port");
}

#[tokio::test]
async fn connection_closes_between_requests_when_a_service_takes_over_the_port() {
    let mut cluster = TestCluster::start(&[1], large_budget).await;
    let mut open = cluster.connect(1).await;
    let mut published = cluster.config(1, &[1]);
    published.tasks[0].spec.get_or_insert_default().ports = vec![PublishedPort {
        host: cluster.nodes[1].https.port().into(),
        target: cluster.port.into(),
        ..Default::default()
    }];
    cluster.nodes[1].configure(&published).await;
    let head = request(&mut open).await;
    assert!(
        head.starts_with("http/1.1 200") && head.contains("connection: close"),
        "{head}"
    );
}

#[tokio::test]
async fn busy_backend_connection_through_another_node_ends_within_its_drain_timeout() {
    let mut cluster = TestCluster::start(&[], large_budget).await;
    let application = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    cluster.port = application.local_addr().expect("an address").port();
    cluster.place(&[1, 2]).await;
    let mut config = cluster.config(1, &[1, 2]);
    config.tasks[0].ready = false;
    cluster.nodes[1].configure(&config).await;
    let first_connection = async {
        let (mut stream, _) = application.accept().await.expect("a connection");
        while let Ok(1..) = stream.read(&mut [0; 1_024]).await {
            let _ = stream
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
                .await;
        }
    };
    let load = async {
        let mut open = cluster.connect(1).await;
        for _ in 0..60 {
            get(&mut open).await;
            tokio::time::pause();
            tokio::time::advance(Duration::from_millis(400)).await;
            tokio::time::resume();
        }
    };
    tokio::select! {
        () = first_connection => {}
        () = load => panic!("the connection would last until its proxy is killed"),
    }
}
