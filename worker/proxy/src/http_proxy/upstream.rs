//! An HTTP connection to an application.

use super::early_response::EarlyResponseStream;
use super::meter::{self, ConnectionMemoryMeter, MeteredStream, ProxiedDataSource, StreamDeadlines};
use super::{HeaderCase, HttpVersion, MAX_HEADER_BYTES};
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::limiter::HeapAccount;
use bulkhead_platform::sync::lock;
use bytes::Bytes;
use futures::FutureExt as _;
use http::{Request, Response, Version};
use hyper::body::{Body, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use std::error::Error as _;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex};
use tokio_util::sync::CancellationToken;

/// The HTTP/2 flow control window of each response. It is a fraction of the connection's window, so that a few responses
/// that the client does not read cannot block the others.
const RESPONSE_WINDOW: u32 = meter::RESPONSE_CONNECTION_WINDOW / 4;
/// Maximum size of the buffers of an HTTP/1 connection to the application.
const APPLICATION_BUFFER_BYTES: usize = 256 << 10;

/// The settings of a connection to an application.
pub(crate) struct UpstreamOptions {
    pub(crate) version: HttpVersion,
    pub(crate) header_case: HeaderCase,
    /// The meter of the client connection that owns this connection.
    pub(crate) meter: Arc<ConnectionMemoryMeter>,
    /// Stops the connection's async tasks. The owner must cancel it, or they may wait forever for the application.
    pub(crate) abort: CancellationToken,
}

/// A connection to an application, for requests with bodies of type `B`.
pub(crate) enum UpstreamConnection<B> {
    /// Takes one request at a time.
    Http1(Mutex<http1::SendRequest<B>>),
    Http2(http2::SendRequest<B>),
}

impl<B: Body<Data = Bytes, Error = io::Error> + Send + Unpin + 'static> UpstreamConnection<B> {
    /// Starts HTTP on `stream`. Calls `on_end` when the connection is closed or upgraded.
    pub(crate) async fn handshake(
        stream: impl DuplexIo,
        options: UpstreamOptions,
        on_end: impl FnOnce() + Send + 'static,
    ) -> hyper::Result<Self> {
        let executor = CancellableExecutor(options.abort, options.meter.permit.heap_account());
        let stream = MeteredStream::new(
            stream,
            ProxiedDataSource::Application,
            options.meter,
            StreamDeadlines::None,
        );
        let end = move |ended: hyper::Result<()>| {
            if let Err(error) = ended {
                tracing::debug!(%error, "HTTP connection to the application failed");
            }
            on_end();
        };
        match options.version {
            HttpVersion::Http1 => {
                let (sender, connection) = http1::Builder::new()
                    .preserve_header_case(options.header_case == HeaderCase::Original)
                    .title_case_headers(options.header_case == HeaderCase::Title)
                    .max_buf_size(APPLICATION_BUFFER_BYTES)
                    .handshake(TokioIo::new(EarlyResponseStream(stream)))
                    .await?;
                executor.execute(connection.with_upgrades().map(end));
                Ok(Self::Http1(Mutex::new(sender)))
            }
            HttpVersion::Http2 => {
                let (sender, connection) = http2::Builder::new(executor.clone())
                    .initial_stream_window_size(RESPONSE_WINDOW)
                    .initial_connection_window_size(meter::RESPONSE_CONNECTION_WINDOW)
                    .max_header_list_size(MAX_HEADER_BYTES)
                    .handshake(TokioIo::new(stream))
                    .await?;
                executor.execute(connection.map(end));
                Ok(Self::Http2(sender))
            }
        }
    }

    /// Returns whether the connection can take a request now. In HTTP/1, the previous request and its response are then
    /// complete.
    pub(crate) fn is_ready(&self) -> bool {
        match self {
            Self::Http1(sender) => lock(sender).is_ready(),
            Self::Http2(sender) => !sender.is_closed(),
        }
    }

    /// Sends a request, and waits for the head of its response.
    pub(crate) async fn send(&self, mut request: Request<B>) -> hyper::Result<Response<Incoming>> {
        match self {
            Self::Http1(sender) => {
                poll_fn(|cx| lock(sender).poll_ready(cx)).await?;
                let response = lock(sender).send_request(request);
                response.await
            }
            Self::Http2(sender) => {
                if request.uri().authority().is_none() {
                    *request.version_mut() = Version::HTTP_11; // makes hyper accept a request with only a `host` header
                }
                sender.clone().send_request(request).await
            }
        }
    }
}

/// Returns whether an error of [`UpstreamConnection::send`] proves that the application has not processed the request. It
/// was then either never written, or refused (RFC 9113, section 8.7).
pub(crate) fn is_unprocessed(error: &hyper::Error) -> bool {
    let is_refusal = |error: &h2::Error| {
        let refusal = if error.is_go_away() {
            h2::Reason::NO_ERROR
        } else {
            h2::Reason::REFUSED_STREAM
        };
        error.is_remote() && error.reason() == Some(refusal)
    };
    let cause = error.source().and_then(|cause| cause.downcast_ref());
    error.is_canceled() || error.is_closed() || cause.is_some_and(is_refusal)
}

/// An executor for hyper whose async tasks stop when a cancellation token is canceled, and whose buffers count against
/// the client's connection.
#[derive(Clone)]
struct CancellableExecutor(CancellationToken, HeapAccount);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for CancellableExecutor {
    fn execute(&self, future: F) {
        let future = self.1.clone().track(future);
        tokio::spawn(self.0.clone().run_until_cancelled_owned(future));
    }
}
