//! Tests of routed requests. Each test plays the client and the applications, which listen on real sockets.

mod http2;

use super::*;
use crate::budget::testing::large_budget;
use crate::site::testing::TestNode;
use bulkhead_proto::wire::{self, BackendProtocol, ProxyConfig};
use std::sync::mpsc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

const HOST: &str = "shop.test";
const GET: &str = "GET / HTTP/1.1\nHost: shop.test\n\n";
const POST: &str = "POST / HTTP/1.1\nHost: shop.test\nContent-Length: 4\n\ndata";
const UPGRADE: &str = "GET / HTTP/1.1\nHost: shop.test\nConnection: upgrade\nUpgrade: websocket\n\n";
const OK: &str = "HTTP/1.1 200 OK\nContent-Length: 4\n\ndone";
const SWITCHING: &str = "HTTP/1.1 101 Switching Protocols\nConnection: upgrade\nUpgrade: websocket\n\n";
/// A time on the paused clock that is longer than every timeout of the proxy.
const DAY: Duration = Duration::from_secs(86_400);

/// A node with a site whose route has local replicas. Equally loaded replicas take turns.
struct Fixture {
    mesh: Arc<ServiceMesh>,
    config: ProxyConfig,
    replicas: Vec<TcpListener>,
    drain: CancellationToken,
    /// Keeps a blocking task alive, so that the paused clock does not skip ahead while the kernel delivers data.
    frozen_clock: mpsc::Sender<()>,
}

impl Fixture {
    async fn new(replica_count: u8, protocol: BackendProtocol) -> Self {
        let (frozen_clock, thawed) = mpsc::channel();
        tokio::task::spawn_blocking(move || thawed.recv_timeout(Duration::from_secs(120)));
        let (mut config, mut replicas) = (ProxyConfig::default(), Vec::new());
        let mut route = wire::SiteRoute {
            service: "web".into(),
            ..Default::default()
        };
        let mut service = wire::SiteService {
            name: "web".into(),
            ..Default::default()
        };
        // The replicas share a network namespace, so each has its own spec version with its own port.
        for number in 1..=replica_count {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let port = listener.local_addr().expect("an address").port().into();
            replicas.push(listener);
            route.exceptions.push(wire::VersionTarget {
                spec_version: number.into(),
                port,
                protocol: protocol.into(),
            });
            service.spec_versions.push(number.into());
            service.tasks.push(wire::TaskEndpoint {
                task_id: vec![number; 16],
                address: "127.0.0.1:0".into(),
                ..Default::default()
            });
            config.tasks.push(wire::ProxyTask {
                task_id: vec![number; 16],
                service: "web".into(),
                spec: Some(Default::default()),
                ready: true,
                route_ports: vec![port],
                ..Default::default()
            });
        }
        let site = wire::Site {
            host: HOST.into(),
            routes: vec![route],
            ..Default::default()
        };
        config.published.get_or_insert_default().sites = Some(wire::Sites {
            sites: vec![site],
            services: vec![service],
            ..Default::default()
        });
        let mesh = TestNode::start(0, large_budget()).await.proxy.mesh;
        mesh.update(&config);
        Self {
            mesh,
            config,
            replicas,
            drain: CancellationToken::new(),
            frozen_clock,
        }
    }

    async fn with_client(replica_count: u8) -> (Self, Peer) {
        let fixture = Self::new(replica_count, BackendProtocol::Http1).await;
        let client = fixture.connect(HttpVersion::Http1).await;
        (fixture, client)
    }

    fn change_sites(&mut self, change: impl FnOnce(&mut wire::Sites)) {
        change(
            self.config
                .published
                .get_or_insert_default()
                .sites
                .get_or_insert_default(),
        );
        self.mesh.update(&self.config);
    }

    async fn connect(&self, version: HttpVersion) -> Peer {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let connecting = TcpStream::connect(listener.local_addr().expect("an address"));
        let (near, (far, _)) = tokio::try_join!(connecting, listener.accept()).expect("a connection");
        let permit = self
            .mesh
            .limiter
            .admit(Default::default(), crate::budget::CONNECTION)
            .expect("room");
        let client = SiteClient {
            server_name: HOST.into(),
            is_http2: version == HttpVersion::Http2,
            external: ExternalClient {
                address: [127, 0, 0, 9].into(),
                port: 443,
            },
            permit: permit.clone(),
            drain: self.drain.clone(),
        };
        tokio::spawn(permit.run_until_closed(serve(far, client, self.mesh.clone())));
        Peer(near)
    }

    async fn accept(&self, replica: usize) -> Peer {
        let accepted = timeout(DAY, self.replicas[replica].accept()).await;
        Peer(accepted.expect("the proxy connects").expect("a connection").0)
    }

    /// Returns the numbers of requests and of errors that were recorded for a replica.
    fn recorded(&self, replica: usize) -> (u32, u32) {
        let task_ids = vec![self.config.tasks[replica].task_id.clone()];
        let report = self.mesh.site_metrics.report(&wire::SiteQuery {
            task_ids,
            ..Default::default()
        });
        let samples = report.tasks.iter().flat_map(|task| &task.samples);
        samples.fold((0, 0), |sum, sample| {
            (sum.0 + sample.requests, sum.1 + sample.errors)
        })
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let is_frozen = self.frozen_clock.send(()).is_ok();
        assert!(
            is_frozen || std::thread::panicking(),
            "the test has waited for a timer that it did not advance"
        );
    }
}

/// A client or an application. Its texts have `\n` in place of CRLF.
struct Peer(TcpStream);

impl Peer {
    async fn send(&mut self, text: &str) {
        self.0
            .write_all(text.replace('\n', "\r\n").as_bytes())
            .await
            .expect("an open connection");
    }

    async fn next_byte(&mut self) -> Option<u8> {
        timeout(DAY, self.0.read_u8())
            .await
            .expect("the proxy sends or closes")
            .ok()
    }

    async fn read_until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            let byte = self
                .next_byte()
                .await
                .unwrap_or_else(|| panic!("{end:?} is not in {text:?}"));
            text.extend((byte != b'\r').then_some(char::from(byte)));
        }
        text
    }

    /// Reads the next head of a response, and returns its status.
    async fn status(&mut self) -> String {
        self.read_until("HTTP/1.1 ").await;
        self.read_until("\n\n").await[..3].into()
    }

    /// Reads a request up to `end`, responds, and returns the request.
    async fn respond(&mut self, end: &str) -> String {
        let request = self.read_until(end).await;
        self.send(OK).await;
        request
    }

    /// Advances the clock until the proxy closes the connection.
    async fn wait_for_timeout(&mut self) {
        let mut rest = Vec::new();
        tokio::select! {
            _ = self.0.read_to_end(&mut rest) => {}
            () = advance(DAY) => panic!("the connection stays open"),
        }
    }
}

async fn advance(time: Duration) {
    for _ in 0..time.as_secs() {
        tokio::time::advance(Duration::from_secs(1)).await;
    }
}

fn sorted_lines(text: &str) -> Vec<&str> {
    let mut lines = Vec::from_iter(text.trim().lines());
    lines.sort_unstable();
    lines
}

#[tokio::test(start_paused = true)]
async fn backend_gets_the_unchanged_path_and_only_the_proxys_forwarding_headers() {
    let (fixture, mut client) = Fixture::with_client(1).await;
    client.send(
        "GET //a%2Fb/..?c HTTP/1.1\nHost: shop.test\nX-Forwarded-For: a\nX_Forwarded_For: a\nX-Forwarded-Port: 1\n\
         Forwarded: a\nX.Real.IP: a\nProxy: a\nHop: a\nUpgrade: h2c\nHTTP2-Settings: a\nCookie: a=1\nCookie: b=2\n\
         Connection: hop, host, x-forwarded-for, x-real-ip\n\n",
    ).await;
    let expected = "GET //a%2Fb/..?c HTTP/1.1\nHost: shop.test\nCookie: a=1; b=2\nForwarded: for=127.0.0.9;proto=https\n\
        X-Forwarded-For: 127.0.0.9\nX-Forwarded-Host: shop.test\nX-Forwarded-Proto: https\nX-Real-Ip: 127.0.0.9";
    let request = fixture.accept(0).await.respond("\n\n").await;
    assert_eq!(sorted_lines(&request), sorted_lines(expected));
    assert_eq!(client.read_until("done").await, OK);
}

#[tokio::test(start_paused = true)]
async fn trusted_proxy_keeps_its_headers_and_never_reuses_a_connection_after_a_body() {
    let (mut fixture, mut client) = Fixture::with_client(1).await;
    fixture.change_sites(|sites| sites.trusted_proxies = vec!["127.0.0.8/30".into()]);
    client
        .send(&POST.replace("Host", "X-Forwarded-For: user\nX_Real_IP: forged\nHost"))
        .await;
    let mut application = fixture.accept(0).await;
    let request = application.respond("data").await;
    assert!(
        request.contains("X-Forwarded-For: user, 127.0.0.9\n"),
        "{request}"
    );
    assert!(
        request.contains("Connection: close") && !request.contains("forged"),
        "{request}"
    );
    assert_eq!(application.next_byte().await, None);
    assert_eq!(client.read_until("done").await, OK);
}

#[tokio::test(start_paused = true)]
async fn body_that_could_begin_a_request_ends_its_backend_connection() {
    let long = "a".repeat(17 << 10);
    for (body, closes) in [
        (r#"{"url":"/a", "text": "b c"}"#, false),
        ("GET /admin?", true),
        ("a\nX-Real-IP: forged", true),
        (long.as_str(), true),
    ] {
        let (fixture, mut client) = Fixture::with_client(1).await;
        let length = body.replace('\n', "\r\n").len();
        client
            .send(&POST.replace("4\n\ndata", &format!("{length}\n\n{body}")))
            .await;
        let mut application = fixture.accept(0).await;
        let request = application.respond(body).await;
        assert_eq!(request.contains("Connection: close"), closes, "{body:.30}");
        assert_eq!(client.read_until("done").await, OK);
        if closes {
            assert_eq!(application.next_byte().await, None);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn proxy_answers_the_requests_that_no_backend_can_get() {
    let (mut fixture, _) = Fixture::with_client(0).await;
    fixture.change_sites(|sites| sites.sites[0].routes[0].path = "/api".into());
    for (line, headers, status) in [
        ("GET /api", "", "503"),
        ("GET /apiary", "", "404"),
        ("GET https://other.test/api", "", "421"),
        ("GET /api/../admin", "", "400"),
        ("CONNECT shop.test:443", "", "400"),
        ("GET /api", "Host: shop.test\n", "400"),
        ("POST /api", "Content-Length: 1\nContent-Length: 2\n", "400"),
        ("POST /api", "Transfer-Encoding: identity, chunked\n", "400"),
        ("POST /api", "Transfer-Encoding : chunked\n", "400"),
        ("POST /api", "Transfer_Encoding: chunked\n", "400"),
    ] {
        let mut client = fixture.connect(HttpVersion::Http1).await;
        client
            .send(&format!("{line} HTTP/1.1\nHost: shop.test\n{headers}\n"))
            .await;
        assert_eq!(client.status().await, status, "{line} {headers}");
    }
}

#[tokio::test(start_paused = true)]
async fn backend_connection_is_reused_only_by_its_client_and_not_once_its_task_stops() {
    let (mut fixture, mut client) = Fixture::with_client(2).await;
    let mut applications = Vec::new();
    for turn in 0..4 {
        client.send(POST).await;
        if turn < 2 {
            applications.push(fixture.accept(turn).await);
        }
        applications[turn % 2].respond("data").await;
        client.read_until("done").await;
    }
    fixture.config.tasks[0].stopping = true;
    fixture.mesh.update(&fixture.config);
    client.send(POST).await;
    applications[1].respond("data").await;
    client.read_until("done").await;

    let mut other = fixture.connect(HttpVersion::Http1).await;
    other.send(GET).await;
    fixture.accept(1).await.respond("\n\n").await;
    advance(Duration::from_secs(3)).await;
    assert_eq!(applications[0].next_byte().await, None);
}

#[tokio::test(start_paused = true)]
async fn connection_stays_usable_after_each_kind_of_response() {
    let (fixture, mut client) = Fixture::with_client(1).await;
    client.send("GET / HTTP/1.0\nConnection: keep-alive\n\n").await;
    let mut application = fixture.accept(0).await;
    assert!(application.respond("\n\n").await.contains("Host: shop.test"));
    client.read_until("done").await;
    for (method, response) in [
        ("HEAD", "HTTP/1.1 200 OK\nContent-Length: 7\n\n"),
        ("GET", "HTTP/1.1 204 No Content\n\n"),
        ("GET", "HTTP/1.1 304 Not Modified\n\n"),
        (
            "GET",
            "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n1\na\n0\n\n",
        ),
        ("GET", OK),
    ] {
        client.send(&GET.replace("GET", method)).await;
        application.read_until("\n\n").await;
        application.send(response).await;
        assert_eq!(client.read_until(response).await, response);
    }
}

#[tokio::test(start_paused = true)]
async fn post_goes_to_another_replica_if_the_first_refuses_the_connection() {
    let (mut fixture, mut client) = Fixture::with_client(2).await;
    let closed = tokio::net::TcpSocket::new_v4().expect("a socket");
    closed.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let port = closed.local_addr().expect("an address").port().into();
    fixture.config.tasks[0].route_ports = vec![port];
    fixture.change_sites(|sites| sites.sites[0].routes[0].exceptions[0].port = port);
    // One of the two requests has the turn of the first replica.
    client.send(&POST.repeat(2)).await;
    let mut application = fixture.accept(1).await;
    for _ in 0..2 {
        application.respond("data").await;
        assert_eq!(client.status().await, "200");
    }
    assert_eq!([fixture.recorded(0), fixture.recorded(1)], [(1, 1), (2, 0)]);
}

#[tokio::test(start_paused = true)]
async fn request_without_a_response_is_repeated_only_if_it_is_idempotent() {
    for (method, status) in [("PUT", "200"), ("POST", "502")] {
        let (fixture, mut client) = Fixture::with_client(2).await;
        client.send(&POST.replace("POST", method)).await;
        let first = fixture.accept(0).await.read_until("data").await;
        if method == "PUT" {
            assert_eq!(fixture.accept(1).await.respond("data").await, first);
        }
        assert_eq!(client.status().await, status);
        assert_eq!(fixture.recorded(0), (1, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_are_streamed_and_a_truncated_response_stays_truncated() {
    let (fixture, mut client) = Fixture::with_client(1).await;
    client
        .send("POST / HTTP/1.1\nHost: shop.test\nExpect: 100-continue\nContent-Length: 6\n\n")
        .await;
    let mut application = fixture.accept(0).await;
    assert_eq!(client.status().await, "100");
    for part in ["<1>", "<2>"] {
        client.send(part).await;
        application.read_until(part).await;
    }
    application
        .send("HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n")
        .await;
    for _ in 0..2 {
        advance(2 * IDLE_TIMEOUT).await;
        application.send("5\nevent\n").await;
        client.read_until("event\n").await;
    }
    drop(application);
    assert_eq!(client.next_byte().await, None);
}

#[tokio::test(start_paused = true)]
async fn response_that_an_exited_task_has_written_is_delivered() {
    let (mut fixture, mut client) = Fixture::with_client(1).await;
    client.send(GET).await;
    let mut application = fixture.accept(0).await;
    application.read_until("\n\n").await;
    fixture.config.tasks.clear();
    fixture.change_sites(|sites| sites.services.clear());
    advance(Duration::from_secs(5)).await;
    application.send(OK).await;
    assert_eq!(client.read_until("done").await, OK);
}

#[tokio::test(start_paused = true)]
async fn malformed_or_stalled_body_does_not_count_against_the_task() {
    for status in ["400", "408"] {
        let (fixture, mut client) = Fixture::with_client(1).await;
        client
            .send("POST / HTTP/1.1\nHost: shop.test\nTransfer-Encoding: chunked\n\n4\ndata\n")
            .await;
        let mut application = fixture.accept(0).await;
        application.read_until("data\n").await;
        match status {
            "400" => client.send("zz\n").await,
            _ => advance(IDLE_TIMEOUT).await,
        }
        assert_eq!(client.status().await, status);
        assert_eq!(application.next_byte().await, None);
        assert_eq!(fixture.recorded(0), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn draining_connection_answers_one_more_request_and_announces_its_close() {
    let (fixture, mut client) = Fixture::with_client(1).await;
    for is_draining in [false, true] {
        client.send(POST).await;
        fixture.accept(0).await.respond("data").await;
        assert_eq!(
            client.read_until("done").await.contains("Connection: close"),
            is_draining
        );
        fixture.drain.cancel();
        advance(DRAINING_IDLE_TIMEOUT / 2).await;
    }
    assert_eq!(client.next_byte().await, None);
}

#[tokio::test(start_paused = true)]
async fn web_socket_outlives_a_drain_and_other_upgrades_fail() {
    let (fixture, mut client) = Fixture::with_client(1).await;
    for (request, status) in [(GET, "502"), (UPGRADE, "101")] {
        client.send(request).await;
        let mut application = fixture.accept(0).await;
        application.read_until("\n\n").await;
        application.send(SWITCHING).await;
        assert_eq!(client.status().await, status);
        if request == UPGRADE {
            fixture.drain.cancel();
            advance(2 * IDLE_TIMEOUT).await;
            client.send("ping").await;
            application.respond("ping").await;
            client.read_until("done").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn silent_slow_and_idle_clients_are_disconnected() {
    let (fixture, _) = Fixture::with_client(0).await;
    for (version, sent) in [
        (HttpVersion::Http1, ""),
        (HttpVersion::Http1, "GET / HT"),
        (HttpVersion::Http1, GET),
        (HttpVersion::Http2, ""),
        (HttpVersion::Http2, http2::PREFACE),
    ] {
        let mut client = fixture.connect(version).await;
        client.send(sent).await;
        client.wait_for_timeout().await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_policy_applies_to_the_next_request_of_an_open_connection() {
    let (mut fixture, mut client) = Fixture::with_client(1).await;
    client.send(POST).await;
    let mut uninspected = fixture.accept(0).await;
    uninspected.respond("data").await;
    assert_eq!(client.status().await, "200");
    let permissions = vec![wire::Permission {
        method: "GET".into(),
        resource: "/".into(),
        allow: vec![bulkhead_proto::policy::EXTERNAL_CLIENT.into()],
        port: fixture.config.tasks[0].route_ports[0],
    }];
    fixture.config.upstreams.get_or_insert_default().services = vec![wire::ServiceEndpoints {
        name: "web".into(),
        policy: Some(wire::AccessPolicy {
            permissions,
            audit: false,
        }),
        ..Default::default()
    }];
    fixture.mesh.update(&fixture.config);
    assert_eq!(uninspected.next_byte().await, None);
    client.send(GET).await;
    let mut application = fixture.accept(0).await;
    application.respond("\n\n").await;
    assert_eq!(client.status().await, "200");
    client.send(POST).await;
    assert_eq!(client.status().await, "403");
}
