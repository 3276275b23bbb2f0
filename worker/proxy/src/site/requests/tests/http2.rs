//! Tests with HTTP/2 clients and h2c backends.

use super::*;
use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request};
use tokio::task::JoinHandle;

/// A client's preface with an empty SETTINGS frame.
pub(super) const PREFACE: &str = "PRI * HTTP/2.0\n\nSM\n\n\0\0\0\x04\0\0\0\0\0";

async fn connect(fixture: &Fixture) -> (SendRequest<Bytes>, JoinHandle<Result<(), h2::Error>>) {
    let stream = fixture.connect(HttpVersion::Http2).await.0;
    stream.set_nodelay(true).expect("a socket");
    let (requests, connection) = h2::client::handshake(stream).await.expect("a connection");
    (requests, tokio::spawn(connection))
}

async fn accept(fixture: &Fixture, replica: usize) -> (Request<RecvStream>, SendResponse<Bytes>) {
    let stream = fixture.accept(replica).await.0;
    let mut connection = h2::server::handshake(stream).await.expect("a connection");
    let first = connection.accept().await.expect("a stream").expect("a request");
    tokio::spawn(async move { connection.accept().await.map(drop) });
    first
}

fn request(method: &str) -> Request<()> {
    let request = Request::builder().method(method).uri("https://shop.test/call");
    request.header("te", "trailers").body(()).expect("a request")
}

async fn next_data(body: &mut RecvStream) -> Bytes {
    body.data().await.expect("a frame").expect("data")
}

#[tokio::test(start_paused = true)]
async fn refused_grpc_stream_moves_to_another_replica_and_ends_with_its_trailers_during_a_drain() {
    let fixture = Fixture::new(2, BackendProtocol::H2c).await;
    let (mut client, connection) = connect(&fixture).await;
    let (response, mut upload) = client.send_request(request("POST"), false).expect("a stream");
    upload.send_data("one".into(), false).expect("an open stream");
    let (mut refused, mut respond) = accept(&fixture, 0).await;
    assert_eq!(next_data(refused.body_mut()).await, "one");
    respond.send_reset(Reason::REFUSED_STREAM);

    let (mut call, mut respond) = accept(&fixture, 1).await;
    assert_eq!(call.uri(), "http://shop.test/call");
    assert_eq!(call.headers()["te"], "trailers");
    assert_eq!(next_data(call.body_mut()).await, "one");
    let mut download = respond
        .send_response(Response::new(()), false)
        .expect("an open stream");
    download.send_data("two".into(), false).expect("an open stream");
    let mut body = response.await.expect("a response").into_body();
    assert_eq!(next_data(&mut body).await, "two");

    fixture.drain.cancel();
    advance(2 * IDLE_TIMEOUT).await;
    upload.send_data("three".into(), true).expect("an open stream");
    assert_eq!(next_data(call.body_mut()).await, "three");
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    download.send_trailers(trailers.clone()).expect("an open stream");
    assert_eq!(body.trailers().await.expect("no error"), Some(trailers));
    timeout(IDLE_TIMEOUT, connection)
        .await
        .expect("GOAWAY")
        .expect("no panic")
        .expect("a clean close");
    assert_eq!([fixture.recorded(0), fixture.recorded(1)], [(0, 0), (1, 0)]);
}

#[tokio::test(start_paused = true)]
async fn request_gets_another_connection_instead_of_waiting_for_a_free_stream() {
    let fixture = Fixture::new(1, BackendProtocol::H2c).await;
    let (mut client, _) = connect(&fixture).await;
    let mut calls = Vec::new();
    for _ in 0..=crate::site::requests::pool::MAX_REQUESTS_PER_CONNECTION {
        client = client.ready().await.expect("an open connection");
        calls.push(client.send_request(request("POST"), false).expect("a stream"));
    }
    let _first = fixture.accept(0).await;
    let _second = fixture.accept(0).await;
    drop(calls);
}

#[tokio::test(start_paused = true)]
async fn body_of_a_get_is_framed_on_its_own_connection_and_a_reset_does_not_complete_it() {
    let fixture = Fixture::new(1, BackendProtocol::Http1).await;
    let (mut client, _) = connect(&fixture).await;
    let (_response, mut upload) = client.send_request(request("GET"), false).expect("a stream");
    upload.send_data("data".into(), false).expect("an open stream");
    let mut application = fixture.accept(0).await;
    let received = application.read_until("\n\n4\ndata\n").await;
    for line in [
        "GET /call HTTP/1.1",
        "Host: shop.test",
        "Transfer-Encoding: chunked",
        "Connection: close",
    ] {
        assert!(received.contains(line), "{received}");
    }
    upload.send_reset(Reason::NO_ERROR);
    assert_eq!(application.next_byte().await, None);
}

#[tokio::test(start_paused = true)]
async fn client_that_cancels_too_many_requests_is_disconnected() {
    let fixture = Fixture::new(1, BackendProtocol::Http1).await;
    let (mut client, connection) = connect(&fixture).await;
    for _ in 0..MAX_CANCELLATIONS {
        let (_response, mut stream) = client.send_request(request("GET"), true).expect("a stream");
        let mut application = fixture.accept(0).await;
        application.read_until("\n\n").await;
        stream.send_reset(Reason::CANCEL);
        assert_eq!(application.next_byte().await, None);
    }
    assert!(timeout(CANCELLATION_WINDOW, connection).await.is_ok());
    assert_eq!(fixture.recorded(0), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn flood_of_continuation_frames_ends_the_connection() {
    const HEADERS: &str = "\0\0\0\x01\0\0\0\0\x01";
    const CONTINUATION: &str = "\0\0\0\x09\0\0\0\0\x01";
    let fixture = Fixture::new(0, BackendProtocol::Http1).await;
    let mut client = fixture.connect(HttpVersion::Http2).await;
    client
        .send(&[PREFACE, HEADERS, &CONTINUATION.repeat(100)].concat())
        .await;
    client.read_until("too_many_continuations").await;
    assert_eq!(client.next_byte().await, None);
}

#[tokio::test(start_paused = true)]
async fn client_that_grants_no_flow_control_window_releases_its_backend() {
    let fixture = Fixture::new(1, BackendProtocol::Http1).await;
    let (mut client, _) = connect(&fixture).await;
    let (response, _) = client.send_request(request("GET"), true).expect("a stream");
    let mut application = fixture.accept(0).await;
    application.read_until("\n\n").await;
    application
        .send(&format!("HTTP/1.1 200 OK\n\n{}", "a".repeat(80_000)))
        .await;
    let _unread = response.await.expect("a response");
    application.wait_for_timeout().await;
}

#[tokio::test(start_paused = true)]
async fn slow_download_outlasts_a_drain() {
    const BODY_BYTES: usize = 400 << 10;
    const BYTES_PER_SECOND: usize = 1 << 10;

    let fixture = Fixture::new(1, BackendProtocol::Http1).await;
    let stream = fixture.connect(HttpVersion::Http2).await.0;
    stream.set_nodelay(true).expect("a socket");
    let handshake = h2::client::Builder::new()
        .initial_window_size(4 << 10)
        .handshake::<_, Bytes>(stream);
    let (mut client, connection) = handshake.await.expect("a connection");
    tokio::spawn(connection);
    let (response, _) = client.send_request(request("GET"), true).expect("a stream");
    let mut application = fixture.accept(0).await;
    application.read_until("\n\n").await;
    let text = format!(
        "HTTP/1.1 200 OK\ncontent-length: {BODY_BYTES}\n\n{}",
        "a".repeat(BODY_BYTES)
    );
    let download = async {
        let mut body = response.await.expect("a response").into_body();
        fixture.drain.cancel();
        let mut received = 0;
        while received < BODY_BYTES {
            let bytes = next_data(&mut body).await.len();
            received += bytes;
            advance(Duration::from_secs((bytes / BYTES_PER_SECOND) as u64)).await;
            body.flow_control()
                .release_capacity(bytes)
                .expect("received data");
        }
    };
    tokio::join!(application.send(&text), download);
}
