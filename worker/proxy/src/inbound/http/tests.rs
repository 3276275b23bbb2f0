use super::*;
use crate::budget::testing::{large_budget, permit};
use crate::budget::{self, ProxyBudget};
use crate::inbound::authorize::InboundConnection;
use crate::routing_table::{RoutingTable, ServiceRoutes, TaskRoutes};
use crate::stats::TrafficCounters;
use bulkhead_proto::TaskId;
use bulkhead_proto::policy::{EXTERNAL_CLIENT, InboundPolicy};
use bulkhead_proto::wire::{AccessPolicy, Permission, ServiceSpec, TrafficStats};
use http::header::UPGRADE;
use http_body_util::Empty;
use hyper::client::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio::net::TcpListener;
use tokio::sync::watch;

const DESTINATION: TaskId = TaskId::from_bytes([1; 16]);

/// Returns a routing table in which the service `api` allows the service `web` to send `GET /user` and any
/// request below `/public`.
fn table(audit: bool) -> RoutingTable {
    let permission = |method: &str, resource: &str| Permission {
        method: method.into(),
        resource: resource.into(),
        allow: vec!["web".into()],
        port: 80,
    };
    let permissions = vec![permission("GET", "/user"), permission("*", "/public/.*")];
    let api_routes = ServiceRoutes {
        inbound_policy: InboundPolicy::new(&[], Some(&AccessPolicy { permissions, audit })),
        ..Default::default()
    };
    RoutingTable {
        services: [("api".to_owned(), api_routes)].into(),
        local_tasks: [(
            DESTINATION,
            TaskRoutes::new("api", &ServiceSpec::default(), &Default::default()),
        )]
        .into(),
        ..Default::default()
    }
}

struct HttpProxyFixture {
    client: DuplexStream,
    table: watch::Sender<Arc<RoutingTable>>,
    stats: TrafficCounters,
    budget: ProxyBudget,
}

impl HttpProxyFixture {
    /// Creates a client whose connection to the application at `application` goes through the HTTP proxy.
    async fn new(application: SocketAddr, audit: bool) -> Self {
        let server = TcpStream::connect(application)
            .await
            .expect("the application listens");
        let (client, ours) = tokio::io::duplex(64 << 10);
        let (table, receiver) = watch::channel(Arc::new(table(audit)));
        let seen = TrafficCounters::default();
        let authorizer = InboundAuthorizer {
            table: receiver,
            stats: seen.clone(),
            source: "web".into(),
            destination: DESTINATION,
            port_resource: "tcp/80".into(),
            is_routed: false,
            edge: ServiceGraphEdge::new("web", "api", 80),
        };
        let budget = large_budget();
        let permit = permit(&budget);
        tokio::spawn(async move {
            match authorizer.access() {
                PortAccess::Audited => proxy_audited(ours, server, authorizer, permit).await,
                _ => proxy_enforced(ours, server.into(), authorizer, permit).await,
            }
        });
        Self {
            client,
            table,
            stats: seen,
            budget,
        }
    }

    async fn send(&mut self, text: &str) {
        self.client
            .write_all(text.as_bytes())
            .await
            .expect("the write succeeds");
    }

    /// Reads until the received data contains `end`, and returns it.
    async fn read_until(&mut self, end: &str) -> String {
        let mut received = Vec::new();
        while !String::from_utf8_lossy(&received).contains(end) {
            let read = self.client.read_buf(&mut received).await.expect("no error");
            assert!(
                read > 0,
                "'{end}' was not received: {}",
                String::from_utf8_lossy(&received)
            );
        }
        String::from_utf8(received).expect("text")
    }

    fn counters(&self) -> Vec<(String, u64, u64, u64)> {
        let one = |stats: TrafficStats| (stats.request, stats.allowed, stats.denied, stats.unlisted);
        self.stats.snapshot().into_iter().map(one).collect()
    }
}

/// Starts a server that echoes each request's method, path and `Upgrade` header. The response for
/// /public/stream never finishes.
async fn spawn_echo_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let service = service_fn(async |request: Request<Incoming>| {
        let upgrade = request
            .headers()
            .get(UPGRADE)
            .map(|value| value.to_str().expect("text").to_owned());
        let echo = format!("read {} {} {upgrade:?}.", request.method(), request.uri().path());
        let body = match request.uri().path() {
            "/public/stream" => EndlessHttpBody(Some(echo.into())).boxed_unsync(),
            _ => Full::new(Bytes::from(echo))
                .map_err(io::Error::other)
                .boxed_unsync(),
        };
        Ok::<_, io::Error>(Response::new(body))
    });
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let builder = auto::Builder::new(TokioExecutor::new());
                drop(builder.serve_connection(TokioIo::new(stream), service).await);
            });
        }
    });
    address
}

struct EndlessHttpBody(Option<Bytes>);

impl Body for EndlessHttpBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match self.0.take() {
            Some(first) => Poll::Ready(Some(Ok(Frame::data(first)))),
            None => Poll::Pending,
        }
    }
}

#[tokio::test]
async fn proxy_drops_a_connection_that_the_client_closes_during_protocol_detection() {
    for audit in [false, true] {
        let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, audit).await;
        fixture.send("P").await;
        fixture.client.shutdown().await.expect("half closed");
        let mut rest = Vec::new();
        fixture.client.read_to_end(&mut rest).await.expect("no error");
    }
}

#[tokio::test]
async fn body_that_could_be_a_request_arrives_whole_and_ends_the_connection() {
    let smuggled = "GET /admin HTTP/1.1\r\nhost: api\r\n\r\n";
    for (first, rest, is_last) in [
        ("a=1", "", false),
        (smuggled, "", true),
        ("G", &smuggled[1..], true),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let mut fixture = HttpProxyFixture::new(listener.local_addr().expect("an address"), false).await;
        let (mut application, _) = listener.accept().await.expect("a connection");
        let length = first.len() + rest.len();
        fixture
            .send(&format!(
                "POST /public/a HTTP/1.1\r\nhost: api\r\ncontent-length: {length}\r\n\r\n"
            ))
            .await;
        let (mut received, mut expected) = (Vec::new(), "\r\n\r\n".to_owned());
        for part in [first, rest] {
            fixture.send(part).await;
            expected += part;
            while !received.ends_with(expected.as_bytes()) {
                assert_ne!(application.read_buf(&mut received).await.expect("no error"), 0);
            }
        }
        application
            .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
            .await
            .expect("sent");
        for message in [
            String::from_utf8(received).expect("text"),
            fixture.read_until("\r\n\r\n").await,
        ] {
            assert_eq!(
                message.to_lowercase().contains("connection: close"),
                is_last,
                "{message}"
            );
        }
    }
}

#[tokio::test]
async fn each_http_request_on_a_connection_is_authorized() {
    let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, false).await;
    fixture
        .send("GET /user?page=2 HTTP/1.1\r\nhost: api\r\n\r\n")
        .await;
    assert!(
        fixture
            .read_until("read GET /user None.")
            .await
            .starts_with("HTTP/1.1 200")
    );
    fixture.send("DELETE /user/7 HTTP/1.1\r\nhost: api\r\n\r\n").await;
    let denial = fixture.read_until(")\n").await;
    assert!(
        denial.starts_with("HTTP/1.1 403")
            && denial.contains("the policy of 'api' does not allow this request ("),
        "{denial}"
    );
    fixture
        .send("POST /public/7 HTTP/1.1\r\nhost: api\r\ncontent-length: 2\r\n\r\nhi")
        .await;
    fixture.read_until("read POST /public/7 None.").await;
    let expected = [
        ("DELETE /user/*", 0, 1, 0),
        ("GET /user", 1, 0, 0),
        ("POST /public/*", 1, 0, 0),
    ];
    assert_eq!(
        fixture.counters(),
        expected.map(|(request, a, b, c)| (request.to_owned(), a, b, c))
    );
}

#[tokio::test]
async fn ambiguous_http_request_is_rejected() {
    let application = spawn_echo_server().await;
    for (line, header) in [
        ("GET /public/../user/7", ""),
        ("GET /public/%2e%2e/user/7", ""),
        ("GET /public%2F..%2Fuser", ""),
        ("GET //user", ""),
        ("GET http://api/user", ""),
        ("CONNECT api:80", ""),
        ("CONNECT /public/a", ""),
        ("GET /user", "content-length: 9\r\n"),
        ("HEAD /public/a", "transfer-encoding: chunked\r\n"),
        ("POST /public/a", "transfer-encoding: gzip, chunked\r\n"),
        ("POST /public/a", "transfer_encoding: chunked\r\n"),
        ("POST /public/a", "upgrade: websocket\r\ncontent-length: 9\r\n"),
        ("GET /user", "host: other\r\n"),
        ("POST /public/a", "X-HTTP-Method-Override: DELETE\r\n"),
        ("GET /user", "X_Original_URL: /admin\r\n"),
        ("GET /user", "content-length: 1\r\ncontent-length: 2\r\n"),
        ("GET /user", "transfer-encoding: chunked, identity\r\n"),
        ("GET /user", "transfer-encoding : chunked\r\n"),
    ] {
        let mut fixture = HttpProxyFixture::new(application, false).await;
        fixture
            .send(&format!("{line} HTTP/1.1\r\nhost: api\r\n{header}\r\n"))
            .await;
        let received = fixture.read_until("\r\n\r\n").await;
        assert!(
            received.starts_with("HTTP/1.1 400"),
            "{line} {header}: {received}"
        );
        assert!(!received.contains("read"), "{line} {header}: {received}");
    }
    // If both lengths are present, chunked encoding wins, and the trailing data is not a second request.
    let mut fixture = HttpProxyFixture::new(application, false).await;
    let smuggled = "0\r\n\r\nDELETE /user/7 HTTP/1.1\r\nhost: api\r\n\r\n";
    let lengths = format!("content-length: {}\r\ntransfer-encoding: chunked", smuggled.len());
    fixture
        .send(&format!(
            "POST /public/a HTTP/1.1\r\nhost: api\r\n{lengths}\r\n\r\n{smuggled}"
        ))
        .await;
    let mut received = String::new();
    let _ = tokio::time::timeout(
        Duration::from_secs(5),
        fixture.client.read_to_string(&mut received),
    )
    .await;
    assert!(!received.contains("read DELETE"), "{received}");
}

#[tokio::test]
async fn request_that_is_pipelined_after_an_allowed_request_or_a_declined_upgrade_is_authorized() {
    for headers in ["", "connection: upgrade\r\nupgrade: websocket\r\n"] {
        let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, false).await;
        let second = "DELETE /user/7 HTTP/1.1\r\nhost: api\r\nconnection: close\r\n\r\n";
        fixture
            .send(&format!(
                "GET /user HTTP/1.1\r\nhost: api\r\n{headers}\r\n{second}"
            ))
            .await;
        let mut received = String::new();
        let _ = fixture.client.read_to_string(&mut received).await;
        assert!(
            received.contains("read GET /user") && !received.contains("read DELETE"),
            "{received}"
        );
    }
}

#[tokio::test]
async fn http2_requests_are_authorized() {
    let fixture = HttpProxyFixture::new(spawn_echo_server().await, false).await;
    let handshake =
        http2::handshake::<_, _, Empty<Bytes>>(TokioExecutor::new(), TokioIo::new(fixture.client));
    let (mut client, connection) = handshake.await.expect("a connection");
    tokio::spawn(connection);
    for (method, path, status) in [
        ("GET", "/user", 200),
        ("DELETE", "/user", 403),
        ("GET", "/user/%2e", 400),
    ] {
        let request = Request::builder().method(method).uri(format!("http://api{path}"));
        let response = client
            .send_request(request.body(Empty::new()).expect("a request"))
            .await;
        assert_eq!(response.expect("a response").status(), status, "{method} {path}");
    }
}

/// gRPC servers send their HTTP/2 preface before the client sends anything.
#[tokio::test]
async fn proxy_allows_the_server_to_send_its_http2_preface_before_the_client() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let service = service_fn(async |_| Ok::<_, io::Error>(Response::new(Empty::<Bytes>::new())));
                let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                drop(builder.serve_connection(TokioIo::new(stream), service).await);
            });
        }
    });
    for audit in [false, true] {
        let fixture = HttpProxyFixture::new(address, audit).await;
        for _ in 0..1_000 {
            tokio::task::yield_now().await; // let the server preface arrive
        }
        let handshake =
            http2::handshake::<_, _, Empty<Bytes>>(TokioExecutor::new(), TokioIo::new(fixture.client));
        let (mut client, connection) = handshake.await.expect("a connection");
        tokio::spawn(connection);
        let request = Request::builder().uri("http://api/user").body(Empty::new());
        let response = client.send_request(request.expect("a request")).await;
        assert_eq!(response.expect("a response").status(), 200, "in audit: {audit}");
        assert_eq!(
            fixture.stats.snapshot()[0].request,
            "GET /user",
            "in audit: {audit}"
        );
    }
}

#[tokio::test]
async fn revoked_permission_aborts_streaming_response() {
    let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, false).await;
    fixture
        .send("GET /public/stream HTTP/1.1\r\nhost: api\r\n\r\n")
        .await;
    fixture.read_until("read GET /public/stream None.").await;
    fixture.table.send_replace(Arc::default());
    let mut rest = Vec::new();
    fixture
        .client
        .read_to_end(&mut rest)
        .await
        .expect("the connection closes");
    assert!(
        !rest.ends_with(b"0\r\n\r\n"),
        "the response must not look complete"
    );
}

#[tokio::test]
async fn revoked_permission_aborts_a_request_body_that_outlives_its_response() {
    /// Returns whether the application receives `text` before its connection closes.
    async fn receives(application: &mut TcpStream, text: &str) -> bool {
        let mut received = Vec::new();
        while !String::from_utf8_lossy(&received).contains(text) {
            if application.read_buf(&mut received).await.unwrap_or(0) == 0 {
                return false;
            }
        }
        true
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let mut fixture = HttpProxyFixture::new(listener.local_addr().expect("an address"), false).await;
    let (mut application, _) = listener.accept().await.expect("a connection");
    fixture
        .send("POST /public/events HTTP/1.1\r\nhost: api\r\ntransfer-encoding: chunked\r\n\r\n5\r\nfirst\r\n")
        .await;
    assert!(receives(&mut application, "first").await);
    application
        .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        .await
        .expect("the write succeeds");
    fixture.read_until("\r\n\r\n").await;
    fixture.send("6\r\nsecond\r\n").await;
    assert!(receives(&mut application, "second").await);
    fixture.table.send_replace(Arc::default());
    fixture.send("5\r\nthird\r\n").await;
    assert!(!receives(&mut application, "third").await);
}

#[tokio::test]
async fn websocket_upgrade_is_forwarded_and_h2c_is_stripped() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut read = Vec::new();
        while !read.ends_with(b"\r\n\r\n") {
            stream.read_buf(&mut read).await.expect("a request");
        }
        let switched =
            "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\nhello";
        stream
            .write_all(switched.as_bytes())
            .await
            .expect("the write succeeds");
        let mut payload = [0; 4];
        stream
            .read_exact(&mut payload)
            .await
            .expect("the payload arrives");
        stream.write_all(&payload).await.expect("the write succeeds");
    });
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\n";
    let mut fixture = HttpProxyFixture::new(address, false).await;
    fixture
        .send(&format!(
            "GET /public/chat HTTP/1.1\r\nhost: api\r\n{upgrade}\r\n"
        ))
        .await;
    assert!(fixture.read_until("hello").await.starts_with("HTTP/1.1 101"));
    fixture.send("ping").await;
    fixture.read_until("ping").await;

    let upgrade =
        "connection: upgrade, http2-settings\r\nupgrade: h2c\r\nhttp2-settings: AAMAAABkAAQAAP__\r\n";
    let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, false).await;
    fixture
        .send(&format!("GET /user HTTP/1.1\r\nhost: api\r\n{upgrade}\r\n"))
        .await;
    fixture.read_until("read GET /user None.").await;
}

#[tokio::test]
async fn policy_in_audit_mode_allows_all_traffic_and_counts_it() {
    let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, true).await;
    fixture.send("DELETE /user/7 HTTP/1.1\r\nhost: api\r\n\r\n").await;
    fixture.read_until("read DELETE /user/7 None.").await;
    assert_eq!(fixture.counters(), [("DELETE /user/*".to_owned(), 1, 0, 1)]);
    // A server-first protocol, as used by some databases.
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        stream.write_all(b"welcome").await.expect("the write succeeds");
        let _ = stream.read(&mut [0]).await; // until the client disconnects
    });
    let mut fixture = HttpProxyFixture::new(address, true).await;
    fixture.read_until("welcome").await;
    assert_eq!(fixture.counters(), [("CONNECT tcp/80".to_owned(), 1, 0, 1)]);
    // A TCP probe that sends nothing does not need a permission for the whole port.
    let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, true).await;
    fixture.client.shutdown().await.expect("the connection closes");
    fixture
        .client
        .read_to_end(&mut Vec::new())
        .await
        .expect("the connection closes");
    assert_eq!(fixture.counters(), [(String::new(), 1, 0, 0)]);
}

#[tokio::test]
async fn traffic_that_the_policy_fully_allows_is_not_inspected_as_http() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let server = TcpStream::connect(listener.local_addr().expect("an address"))
        .await
        .expect("a connection");
    let (mut application, _) = listener.accept().await.expect("a connection");
    let here = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let mut client = TcpStream::connect(here.local_addr().expect("an address"))
        .await
        .expect("a connection");
    let (ours, _) = here.accept().await.expect("a connection");
    let task_routes = TaskRoutes::new("web", &ServiceSpec::default(), &Default::default());
    let table = RoutingTable {
        local_tasks: [(DESTINATION, task_routes)].into(),
        ..Default::default()
    };
    let authorizer = InboundAuthorizer {
        table: watch::channel(Arc::new(table)).1,
        stats: TrafficCounters::default(),
        source: EXTERNAL_CLIENT.into(),
        destination: DESTINATION,
        port_resource: "tcp/80".into(),
        is_routed: false,
        edge: ServiceGraphEdge::new("", "web", 80),
    };
    let inbound = InboundConnection {
        server: ApplicationConnection::from(server),
        authorizer,
        tls: None,
    };
    tokio::spawn(async move { inbound.proxy(ours, &permit(&large_budget())).await });
    client.write_all(b"\0not http").await.expect("the write succeeds");
    let mut received = [0; 9];
    application
        .read_exact(&mut received)
        .await
        .expect("all bytes arrive");
    assert_eq!(&received, b"\0not http");
}

#[tokio::test]
async fn multiple_http_upgrade_headers_are_stripped() {
    let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, false).await;
    let upgrades = "connection: upgrade\r\nupgrade: websocket\r\nupgrade: h2c\r\n";
    fixture
        .send(&format!("GET /user HTTP/1.1\r\nhost: api\r\n{upgrades}\r\n"))
        .await;
    fixture.read_until("read GET /user None.").await;
}

#[tokio::test]
async fn enforcing_a_policy_closes_connections_that_were_accepted_in_audit_mode() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let mut fixture = HttpProxyFixture::new(listener.local_addr().expect("an address"), true).await;
    let (mut application, _) = listener.accept().await.expect("a connection");
    fixture.send("G").await;
    assert_eq!(application.read_u8().await.expect("the byte is forwarded"), b'G');
    fixture.table.send_replace(Arc::new(table(false)));
    assert_eq!(
        fixture
            .client
            .read(&mut [0])
            .await
            .expect("the connection closes"),
        0
    );
}

mod limits;
