//! A plain HTTP server for read-only endpoints without authentication, such as health checks and metrics.
//!
//! It limits the number of connections, the size of a request and the lifetime of a connection. It answers one request
//! per connection, and never reads a request's body.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::net::limiter::LimitedListener;
use crate::net::{NetworkListener, Stream};

/// Maximum number of open connections of a listener from [`bind`].
const MAX_CONNECTIONS: usize = 64;
/// Maximum size of a request's head. This is the lowest limit that hyper supports.
const MAX_REQUEST_BYTES: usize = 8 << 10;

/// Listens at `address`, with at most 64 open connections. The listener appears in the log as `name`.
///
/// # Errors
/// Returns the operating system's error.
pub async fn bind(name: &'static str, address: SocketAddr) -> io::Result<LimitedListener> {
    let listener = NetworkListener::bind(&address.to_string()).await?;
    Ok(LimitedListener::new(name, listener, MAX_CONNECTIONS))
}

/// Answers GET, HEAD and OPTIONS requests with `handler`, and closes each connection after `deadline` at the latest. Never
/// returns.
pub async fn serve<F>(
    listener: LimitedListener,
    deadline: Duration,
    handler: impl Fn(Parts) -> F + Send + Sync + 'static,
) where
    F: Future<Output = Response<Bytes>> + Send + 'static,
{
    let handler = Arc::new(handler);
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await;
        while connections.try_join_next().is_some() {}
        let handler = handler.clone();
        connections.spawn(async move { serve_connection(stream, deadline, &*handler).await });
    }
}

/// Returns a response with the given status, content type and body.
pub fn response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns a plain text response.
pub fn text_response(status: StatusCode, body: impl Into<Bytes>) -> Response<Bytes> {
    response(status, "text/plain; charset=utf-8", body)
}

/// Answers one request like [`serve`], and closes the connection. The handler need not be `Send`.
pub async fn serve_connection<F>(stream: Stream, deadline: Duration, handler: &impl Fn(Parts) -> F)
where
    F: Future<Output = Response<Bytes>>,
{
    let service = service_fn(|request: Request<hyper::body::Incoming>| {
        let (head, _body) = request.into_parts();
        // HAProxy's health checks use OPTIONS by default.
        let is_read = [Method::GET, Method::HEAD, Method::OPTIONS].contains(&head.method);
        let responding = is_read.then(|| handler(head));
        async move {
            let response = match responding {
                Some(responding) => responding.await,
                None => text_response(StatusCode::METHOD_NOT_ALLOWED, "use GET\n"),
            };
            Ok::<_, Infallible>(response.map(Full::new))
        }
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    // Errors are not logged, because any client could fill the log with them.
    drop(timeout(deadline, connection).await);
}

#[cfg(test)]
mod tests {
    use std::future::{Ready, ready};

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(5);

    fn echo_path(request: Parts) -> Ready<Response<Bytes>> {
        ready(text_response(StatusCode::OK, request.uri.path().to_owned()))
    }

    async fn exchange(request: &str) -> String {
        let (mut client, server) = tokio::io::duplex(64 << 10);
        client.write_all(request.as_bytes()).await.expect("sent");
        serve_connection(Box::new(server), DEADLINE, &echo_path).await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("a response");
        response
    }

    #[tokio::test]
    async fn idle_clients_are_evicted_and_do_not_block_an_http_request() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let listener = LimitedListener::new("test", listener.into(), 1);
        let _idle_client = TcpStream::connect(address).await.expect("connected");
        let (mut idle, _) = listener.accept().await;
        let mut client = TcpStream::connect(address).await.expect("connected");
        client
            .write_all(b"GET /health HTTP/1.0\r\n\r\n")
            .await
            .expect("sent");
        serve_connection(listener.accept().await.0, DEADLINE, &echo_path).await;
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("a response");
        assert!(
            response.starts_with("HTTP/1.0 200") && response.ends_with("/health"),
            "{response}"
        );
        assert!(
            idle.write_all(b"x").await.is_err(),
            "the idle connection was closed"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn http_connection_without_a_request_is_closed() {
        assert_eq!(exchange("").await, "");
    }

    #[tokio::test]
    async fn http_request_that_writes_or_is_too_large_is_rejected() {
        let post = exchange("POST /health HTTP/1.1\r\n\r\n").await;
        assert!(post.starts_with("HTTP/1.1 405"), "{post}");
        let padding = "x".repeat(4 * MAX_REQUEST_BYTES);
        let large = exchange(&format!("GET / HTTP/1.1\r\nPadding: {padding}\r\n\r\n")).await;
        assert!(large.starts_with("HTTP/1.1 431"), "{large}");
    }
}
