//! Fuzz targets for the routes of sites, and for what their clients send.
//!
//! The HTTP targets run the proxy's own server and client in front of an application that accepts only [`strict`] requests.

mod strict;

use std::sync::Arc;
use std::time::Duration;

use bulkhead_proto::ingress::{host_matches, normalize_host, path_matches};
use bulkhead_proto::wire::IngressRoute;
use bulkhead_proxy::{client_hello_server_name, serve_probed_site};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, yield_now};

const HOST: &str = "shop.test";
/// The turns of the runtime after each write, which are enough for a few requests to reach the application.
const TURNS_PER_WRITE: usize = 40;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The frame types and flags of HTTP/2 (RFC 9113, section 6), followed by two instructions for the fuzzer's client.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PAUSE: u8 = 10;
const RESET_BURST: u8 = 11;
const CANCEL: [u8; 4] = [0, 0, 0, 8];
const MAX_INSTRUCTIONS: usize = 32;
const MAX_BURST_STREAMS: u8 = 32;

pub(crate) fn route(bytes: &[u8]) {
    let Ok(route) = String::from_utf8_lossy(bytes).parse::<IngressRoute>() else {
        return;
    };
    assert_eq!(route.to_string().parse::<IngressRoute>().as_ref(), Ok(&route));
    assert!(
        route
            .host
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'*' | b'_'))
    );
    assert!(host_matches(&route.host, &route.host.replace('*', "www")));
    assert!(
        !route
            .path
            .split('/')
            .skip(1)
            .any(|segment| matches!(segment, "" | "." | ".."))
    );
    assert!(path_matches(&route.path, &format!("{}/a", route.path)));
}

pub(crate) fn routes() -> Vec<Vec<u8>> {
    [
        "Shop.Example.com.:80",
        "a.localhost/api/v1/:3000,protocol=h2c",
        "*.example.net:1,certificate=wildcard",
    ]
    .map(Vec::from)
    .to_vec()
}

/// Two nodes can receive a `ClientHello` in different packets, and must not find different sites. The first byte is a packet size.
pub(crate) fn client_hello(bytes: &[u8]) {
    let Some((packet_bytes, bytes)) = bytes.split_first() else {
        return;
    };
    let whole = client_hello_server_name(bytes, bytes.len());
    if let Some(name) = client_hello_server_name(bytes, usize::from(*packet_bytes)) {
        assert_eq!(normalize_host(&name).as_ref(), Ok(&name));
        assert!(!name.contains('*') && whole.is_none_or(|whole| whole == name));
    }
}

pub(crate) fn client_hellos() -> Vec<Vec<u8>> {
    let config =
        rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("supported versions")
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
    let client = rustls::ClientConnection::new(Arc::new(config), HOST.try_into().expect("a name"));
    let mut hello = Vec::new();
    client.expect("a client").write_tls(&mut hello).expect("room");
    let (header, message) = hello.split_at(5);
    let seeds = [7, 100, message.len()].map(|record_bytes| {
        let records = message.chunks(record_bytes).flat_map(|part| {
            let length = u16::try_from(part.len()).expect("a short record").to_be_bytes();
            [&header[..3], &length, part].concat()
        });
        let records = Vec::from_iter(records);
        assert_eq!(client_hello_server_name(&records, 1).as_deref(), Some(HOST));
        [vec![33], records].concat()
    });
    seeds.to_vec()
}

pub(crate) fn http1(bytes: &[u8]) {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    forward(&[first.to_vec(), second.to_vec()], false);
}

pub(crate) fn http1_requests() -> Vec<Vec<u8>> {
    let requests = [
        "POST /a?b HTTP/1.1\nHost: shop.test\nContent-Length: 4\n\ndata",
        "POST / HTTP/1.1\nHost: shop.test\nTransfer-Encoding: chunked\nTrailer: a, x-real-ip\n\n1;e=f\na\n0\nA: b\nX-Real-IP: c\n\n",
        "POST / HTTP/1.1\nHost: shop.test\nContent-Length: 3\nTransfer-Encoding: chunked\n\n1\na\n0\n\n",
        "POST / HTTP/1.1\nHost: shop.test\nTransfer-Encoding: gzip, chunked\nContent-Length: 5\n\n0\n\n",
        "GET / HTTP/1.1\nHost: shop.test\nExpect: 100-continue\nContent-Length: 1\nConnection: content-length\n\na",
        "GET / HTTP/1.1\nHost: shop.test\nConnection: upgrade\nUpgrade: h2c\nX-Forwarded-For: a\n\n",
        "GET / HTTP/1.1\nHost: shop.test\nConnection: upgrade\nUpgrade: websocket\n\n",
        "GET https://shop.test:443/ HTTP/1.0\nConnection: keep-alive\n\n",
    ];
    let seeds = requests.map(|request| {
        format!("{request}GET / HTTP/1.1\nHost: {HOST}\n\n")
            .replace('\n', "\r\n")
            .into_bytes()
    });
    assert_arrives(&seeds[..1], false);
    seeds.to_vec()
}

pub(crate) fn http2(bytes: &[u8]) {
    forward(&http2_writes(bytes), true);
}

/// Reads instructions that consist of a type, flags, a stream, a length and the payload, so that most mutations keep the framing.
fn http2_writes(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let length = u32::try_from(payload.len()).expect("a short frame").to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    let mut pending = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &[]),
    ]
    .concat();
    let (mut writes, mut burst_streams) = (Vec::new(), (257_u32..).step_by(2));
    for _ in 0..MAX_INSTRUCTIONS {
        let Some((&[kind, flags, stream, length], rest)) = bytes.split_first_chunk::<4>() else {
            break;
        };
        let (payload, rest) = rest.split_at(rest.len().min(length.into()));
        bytes = rest;
        match kind % (RESET_BURST + 1) {
            PAUSE => writes.push(std::mem::take(&mut pending)),
            RESET_BURST => {
                let streams =
                    Vec::from_iter(burst_streams.by_ref().take((stream % MAX_BURST_STREAMS).into()));
                pending.extend(
                    streams
                        .iter()
                        .flat_map(|stream| frame(HEADERS, flags, *stream, payload)),
                );
                if stream < MAX_BURST_STREAMS {
                    writes.push(std::mem::take(&mut pending));
                }
                pending.extend(
                    streams
                        .iter()
                        .flat_map(|stream| frame(RST_STREAM, 0, *stream, &CANCEL)),
                );
            }
            kind => pending.extend(frame(kind, flags, stream.into(), payload)),
        }
    }
    writes.push(pending);
    writes
}

pub(crate) fn http2_instructions() -> Vec<Vec<u8>> {
    let sized = |bytes: &[u8]| [&[u8::try_from(bytes.len()).expect("a short value")], bytes].concat();
    let step = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [vec![kind, flags, stream], sized(payload)].concat()
    };
    // A literal without compression (RFC 7541, section 6.2.2).
    let field = |name: &str, value: &str| [vec![0], sized(name.as_bytes()), sized(value.as_bytes())].concat();
    let post = [
        field(":method", "POST"),
        field(":scheme", "https"),
        field(":authority", HOST),
        field(":path", "/"),
    ]
    .concat();
    let open = |name: &str, value: &str| {
        [
            step(HEADERS, 0, 1, &post),
            step(CONTINUATION, END_HEADERS, 1, &field(name, value)),
        ]
        .concat()
    };
    let (data, pause) = (|flags: u8| step(DATA, flags, 1, b"data"), step(PAUSE, 0, 0, &[]));
    let end = END_HEADERS | END_STREAM;
    let seeds = vec![
        [
            open("content-length", "4"),
            data(END_STREAM),
            pause.clone(),
            step(HEADERS, end, 3, &post),
        ]
        .concat(),
        [
            open("content-length", "4"),
            data(0),
            pause.clone(),
            data(END_STREAM),
        ]
        .concat(),
        [
            open("content-length", "9"),
            data(0),
            pause.clone(),
            step(RST_STREAM, 0, 1, &[0; 4]),
            pause,
            step(HEADERS, end, 3, &post),
        ]
        .concat(),
        [open("content\"length", "0"), data(END_STREAM)].concat(),
        [open("transfer-encoding", "chunked"), data(END_STREAM)].concat(),
        [open("accept", "a\r\nx-real-ip: b"), data(END_STREAM)].concat(),
        [
            open("trailer", "x-real-ip"),
            data(0),
            step(HEADERS, end, 1, &field("x-real-ip", "a")),
        ]
        .concat(),
        [
            step(RESET_BURST, END_HEADERS, 5, &post),
            step(RESET_BURST, end, MAX_BURST_STREAMS + 25, &post),
        ]
        .concat(),
    ];
    assert_arrives(&http2_writes(&seeds[0]), true);
    seeds
}

/// Checks that the target reaches the application at all.
fn assert_arrives(writes: &[Vec<u8>], is_http2: bool) {
    assert!(
        (0..1_000).any(|_| forward(writes, is_http2) > 0),
        "a valid request does not arrive"
    );
}

/// Sends `writes` to a new proxy and disconnects. Returns the number of complete requests that the application has read.
fn forward(writes: &[Vec<u8>], is_http2: bool) -> usize {
    let exchange = async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let sending = async move {
            for bytes in writes {
                let _ = client.write_all(bytes).await; // the proxy may have closed the connection
                for _ in 0..TURNS_PER_WRITE {
                    yield_now().await;
                }
            }
        };
        let mut connections = JoinSet::new();
        let accepting = async {
            loop {
                connections.spawn(respond(listener.accept().await.expect("a connection").0));
            }
        };
        tokio::select! {
            () = accepting => {}
            _ = async { tokio::join!(sending, Box::pin(serve_probed_site(server, is_http2, HOST, port))) } => {}
        }
        connections.join_all().await.into_iter().sum::<usize>()
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let ended = runtime.block_on(async { tokio::time::timeout(CLOSE_TIMEOUT, exchange).await });
    ended.expect("the proxy closes its connections once the client has left")
}

/// Plays the application on one connection, and returns its number of requests.
async fn respond(mut connection: TcpStream) -> usize {
    let _ = connection.set_zero_linger(); // a long run must not use up the ports
    let (mut received, mut count) = (Vec::new(), 0);
    while let Ok(1..) = connection.read_buf(&mut received).await {
        while let Some(rest) = strict::skip_request(&received) {
            received = rest.to_vec();
            count += 1;
            let _ = connection.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await; // the request may be canceled
        }
    }
    count
}
