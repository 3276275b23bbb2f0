//! The workspace's HTTP/1.1 client, which sends one request over a dedicated connection.
//!
//! The caller opens the connection, so it chooses the TLS settings. It also sets the timeout and limits the size of
//! the response body.

use std::error::Error;

use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

/// Sends `request` over `stream` and returns the response. The connection stays open until the returned handle is
/// dropped.
///
/// # Errors
/// Fails if the connection breaks, or if the response is malformed or its headers exceed `max_header_bytes`.
///
/// # Panics
/// Panics if `max_header_bytes` is less than 8 KiB.
pub async fn send_request<B>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<B>,
    max_header_bytes: usize,
) -> Result<(Response<Incoming>, AbortOnDropHandle<()>), hyper::Error>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::Builder::new()
        .max_buf_size(max_header_bytes)
        .handshake(TokioIo::new(stream))
        .await?;
    // A connection error also surfaces through the response.
    let connection = AbortOnDropHandle::new(tokio::spawn(async move { drop(connection.await) }));
    Ok((sender.send_request(request).await?, connection))
}
