//! Tests of the deadlines and the memory accounting of inspected connections.

use super::*;
use futures::StreamExt as _;
use http_body_util::StreamBody;
use tokio::time::sleep;

const REQUEST: &str = "GET /user HTTP/1.1\r\nhost: api\r\n\r\n";
const RESPONSE: &str = "read GET /user None.";
/// A duration that is longer than every timeout of the proxy. The tests that wait for it use a paused clock.
const HOUR: Duration = Duration::from_secs(3_600);
const CHUNK: &[u8] = &[0; 16 << 10];
const ENDLESS: usize = usize::MAX;

/// Starts a server whose responses consist of `count` chunks.
async fn spawn_download_server(count: usize) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let service = service_fn(move |_: Request<Incoming>| async move {
        let chunks = futures::stream::repeat(Bytes::from_static(CHUNK)).take(count);
        let frames = chunks.map(Frame::data).map(io::Result::Ok);
        io::Result::Ok(Response::new(StreamBody::new(frames)))
    });
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.expect("a connection");
        let builder = auto::Builder::new(TokioExecutor::new());
        drop(builder.serve_connection(TokioIo::new(stream), service).await);
    });
    address
}

/// Waits until all other async tasks are idle. The paused clock advances only then.
async fn settle() {
    for _ in 0..100 {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Waits until the proxy has reserved more than `bytes`. The kernel delivers loopback data in real time, so
/// advancing the paused clock is not enough.
async fn wait_for_usage_above(budget: &ProxyBudget, bytes: usize) {
    for _ in 0..20_000 {
        if budget.limiter.used().bytes > bytes {
            return;
        }
        #[expect(clippy::disallowed_methods, reason = "waits for the kernel, not for a timer")]
        std::thread::sleep(Duration::from_millis(1));
        sleep(Duration::from_millis(1)).await;
    }
    panic!("the proxy reserves only {} bytes", budget.limiter.used().bytes);
}

#[tokio::test(start_paused = true)]
async fn client_that_sends_nothing_or_an_incomplete_request_head_is_disconnected() {
    for start in ["", "PR", "GET /user HTTP/1.1\r\nhost: "] {
        let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, false).await;
        fixture.send(start).await;
        sleep(HOUR).await;
        settle().await;
        assert_eq!(fixture.budget.limiter.used().descriptors, 0, "{start}");
    }
}

#[tokio::test(start_paused = true)]
async fn connection_may_be_idle_between_requests_but_not_within_a_request_head() {
    let mut fixture = HttpProxyFixture::new(spawn_echo_server().await, false).await;
    fixture.send(REQUEST).await;
    fixture.read_until(RESPONSE).await;
    sleep(HOUR).await;
    fixture.send(REQUEST).await;
    fixture.read_until(RESPONSE).await;
    fixture.send("GET /us").await;
    sleep(HOUR).await;
    settle().await;
    assert_eq!(fixture.budget.limiter.used().descriptors, 0);
}

#[tokio::test(start_paused = true)]
async fn client_that_does_not_read_its_response_is_disconnected() {
    let mut fixture = HttpProxyFixture::new(spawn_download_server(ENDLESS).await, false).await;
    fixture.send(REQUEST).await;
    wait_for_usage_above(&fixture.budget, budget::BLOCKED_WRITE_BYTES).await;
    settle().await;
    sleep(HOUR).await;
    settle().await;
    assert_eq!(fixture.budget.limiter.used().bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn unread_http2_responses_are_counted_and_limited_per_connection() {
    let fixture = HttpProxyFixture::new(spawn_download_server(ENDLESS).await, false).await;
    let (mut requests, connection) = h2::client::handshake(fixture.client).await.expect("a connection");
    tokio::spawn(connection);
    let mut responses = Vec::new();
    for _ in 0..100 {
        requests = requests.ready().await.expect("a free stream");
        let request = Request::get("http://api/user").body(()).expect("a request");
        responses.push(requests.send_request(request, true).expect("a stream"));
    }
    // The connection and its requests account for 1 MiB, and the rest is buffered responses.
    wait_for_usage_above(&fixture.budget, 3_000_000).await;
    settle().await;
    let used = fixture.budget.limiter.used().bytes;
    assert!(used < 6_000_000, "{used}");

    drop(responses);
    settle().await;
    let read_buffers = fixture.budget.limiter.used().bytes - budget::CONNECTION.bytes - budget::HTTP2_BYTES;
    assert!(read_buffers <= 128 << 10, "{read_buffers}");
}

// A paused clock would skip to the timeout whenever the kernel delays a packet.
#[tokio::test]
async fn http2_responses_that_the_client_does_not_read_do_not_block_another_response() {
    const RESPONSE_BYTES: usize = 32 << 10;
    const PATIENCE: Duration = Duration::from_secs(60);
    let application = spawn_download_server(RESPONSE_BYTES / CHUNK.len()).await;
    let fixture = HttpProxyFixture::new(application, false).await;
    let mut client = h2::client::Builder::new();
    client
        .initial_window_size(1 << 10)
        .initial_connection_window_size(1 << 20);
    let (mut requests, connection) = client
        .handshake::<_, Bytes>(fixture.client)
        .await
        .expect("a connection");
    tokio::spawn(connection);
    let mut bodies = Vec::new();
    for _ in 0..50 {
        requests = requests.ready().await.expect("a free stream");
        let request = Request::get("http://api/user").body(()).expect("a request");
        let (response, _) = requests.send_request(request, true).expect("a stream");
        let response = timeout(PATIENCE, response).await.expect("the response begins");
        bodies.push(response.expect("a response").into_body());
    }
    let mut body = bodies.pop().expect("a response");
    let mut received = 0;
    while let Some(chunk) = timeout(PATIENCE, body.data())
        .await
        .expect("the response continues")
    {
        let length = chunk.expect("no error").len();
        received += length;
        body.flow_control()
            .release_capacity(length)
            .expect("an open stream");
    }
    assert_eq!(received, RESPONSE_BYTES);
}

#[tokio::test]
async fn read_buffer_of_a_large_response_is_counted_while_the_connection_is_idle() {
    let mut fixture = HttpProxyFixture::new(spawn_download_server(256).await, false).await;
    fixture.send(REQUEST).await;
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n0\r\n\r\n") {
        assert_ne!(fixture.client.read_buf(&mut response).await.expect("no error"), 0);
    }
    let read_buffers = fixture.budget.limiter.used().bytes - budget::CONNECTION.bytes - budget::HTTP1_BYTES;
    assert!(read_buffers >= 64 << 10, "{read_buffers}");
}

#[tokio::test]
async fn slow_matching_of_a_path_delays_only_the_slow_requests_of_its_stack() {
    let (_table, receiver) = watch::channel(Arc::new(table(false)));
    let authorizer = |service: &str| InboundAuthorizer {
        table: receiver.clone(),
        stats: TrafficCounters::default(),
        source: "web".into(),
        destination: DESTINATION,
        port_resource: "tcp/80".into(),
        is_routed: false,
        edge: ServiceGraphEdge::new("web", service, 80),
    };
    let (busy, idle) = (authorizer("busy_api"), authorizer("idle_api"));
    let long = format!("/public/{}", "a".repeat(20_000)).into_bytes();
    let turns = crate::inbound::authorize::slow_matching_turns("busy_other");
    let turn = turns.acquire().await.expect("the semaphore is open");

    let mut waiting = Box::pin(busy.check_request("GET", &long));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(busy.check_request("GET", b"/user").await.is_listed);
    assert!(idle.check_request("GET", &long).await.is_listed);
    assert!(!idle.check_request("GET", &long[1..]).await.is_listed);
    assert!(waiting.as_mut().now_or_never().is_none());
    drop(turn);
    assert!(waiting.await.is_listed);
}
