//! Sends a single HTTP request over a dedicated connection.

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

/// Sends `request` and returns the response, whose headers are limited to `header_bytes`. The connection
/// stays open until the returned handle is dropped.
pub(crate) async fn exchange<B>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<B>,
    header_bytes: usize,
) -> Result<(Response<Incoming>, AbortOnDropHandle<()>), hyper::Error>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::Builder::new()
        .max_buf_size(header_bytes)
        .handshake(TokioIo::new(stream))
        .await?;
    // A connection error also surfaces through the response.
    let connection = AbortOnDropHandle::new(tokio::spawn(async move { drop(connection.await) }));
    Ok((sender.send_request(request).await?, connection))
}
