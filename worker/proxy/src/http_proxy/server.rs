//! Serves the requests of one client connection within the proxy's limits.

use super::batched_writes::BatchingStream;
use super::meter::{
    self, ConnectionMemoryMeter, MeteredBody, MeteredStream, ProxiedDataSource, StreamDeadlines,
};
use super::{HeaderCase, HttpVersion, MAX_HEADER_BYTES, MAX_STREAMS};
use crate::budget::{self, AddedCost};
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::limiter::{ConnectionPermit, Resources};
use bulkhead_platform::sync::lock;
use bytes::Bytes;
use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use tokio::io::copy_bidirectional;

/// A request from a client.
pub(crate) type ProxyRequest = Request<MeteredBody<Incoming>>;

/// Decides where the requests of one client connection go.
pub(crate) trait RequestHandler: Send + Sync + 'static {
    type Body: Body<Data = Bytes, Error = io::Error> + Send + Unpin + 'static;
    /// A failure that closes an HTTP/1 connection, or resets an HTTP/2 stream.
    type Error: std::error::Error + Send + Sync + 'static;
    const HEADER_CASE: HeaderCase;

    /// Returns the response to `request`. The future is dropped if the client cancels the request.
    fn handle(
        self: Arc<Self>,
        request: ProxyRequest,
    ) -> impl Future<Output = Result<Response<Self::Body>, Self::Error>> + Send + 'static;
}

/// The server's end of a client's connection.
pub(crate) struct HttpServer {
    pub(crate) version: HttpVersion,
    pub(crate) meter: Arc<ConnectionMemoryMeter>,
    /// The future that proxies the connection after a protocol upgrade, once one has happened.
    upgraded: Mutex<Option<BoxFuture<'static, ()>>>,
    _cost: AddedCost,
}

impl HttpServer {
    /// Creates a server whose memory counts against `permit`.
    pub(crate) fn new(version: HttpVersion, permit: Arc<ConnectionPermit>) -> Self {
        let bytes = match version {
            HttpVersion::Http1 => budget::HTTP1_BYTES,
            HttpVersion::Http2 => budget::HTTP2_BYTES,
        };
        Self {
            version,
            _cost: AddedCost::new(
                &permit,
                Resources {
                    descriptors: 0,
                    bytes,
                },
            ),
            meter: ConnectionMemoryMeter::new(permit),
            upgraded: Mutex::default(),
        }
    }

    /// Serves `client` until the connection ends, and returns it unless it was upgraded or a response was cut short. It
    /// is read only in the caller's async task.
    ///
    /// When `shutdown` completes, the requests in progress finish. An HTTP/2 client gets GOAWAY, and an idle HTTP/1
    /// connection closes at once.
    pub(crate) async fn serve<C: DuplexIo, H: RequestHandler>(
        &self,
        client: C,
        handler: Arc<H>,
        shutdown: impl Future<Output = ()>,
    ) -> Option<MeteredStream<C>> {
        let metered =
            |deadlines| MeteredStream::new(client, ProxiedDataSource::Client, self.meter.clone(), deadlines);
        let meter = self.meter.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let open = meter.begin_request(&request);
            let request = request.map(|body| MeteredBody::new(body, ProxiedDataSource::Client, open.clone()));
            handler
                .clone()
                .handle(request)
                .map_ok(|response| open.begin_response(response))
        });
        match self.version {
            HttpVersion::Http1 => {
                let client = TokioIo::new(metered(StreamDeadlines::WriteAndRequestHead));
                let connection = http1::Builder::new()
                    .auto_date_header(false)
                    .preserve_header_case(H::HEADER_CASE == HeaderCase::Original)
                    .title_case_headers(H::HEADER_CASE == HeaderCase::Title)
                    .max_buf_size(MAX_HEADER_BYTES as usize)
                    .serve_connection(client, service);
                let mut connection = connection.with_upgrades();
                let result = drive(Pin::new(&mut connection), shutdown, |connection| {
                    connection.graceful_shutdown()
                })
                .await;
                let client = connection.into_parts().map(|parts| parts.io.into_inner());
                let upgraded = lock(&self.upgraded).take();
                if let Some(web_socket) = upgraded {
                    web_socket.await;
                }
                client.filter(|_| !result.is_err_and(|error| error.is_user()))
            }
            HttpVersion::Http2 => {
                let mut client = metered(StreamDeadlines::Write);
                {
                    let batching = BatchingStream::new(&mut client, &self.meter.permit);
                    // h2 derives its limit on CONTINUATION frames from the size of the header list.
                    let connection = http2::Builder::new(TokioExecutor::new())
                        .auto_date_header(false)
                        .max_header_list_size(MAX_HEADER_BYTES)
                        .initial_connection_window_size(meter::REQUEST_CONNECTION_WINDOW)
                        .max_concurrent_streams(MAX_STREAMS)
                        .serve_connection(TokioIo::new(&batching), service);
                    let connection = pin!(connection);
                    let serving =
                        pin!(drive(connection, shutdown, |connection| connection.graceful_shutdown()));
                    if let Err(error) = batching.flush_during(serving).await {
                        tracing::debug!(%error, "could not write to an HTTP/2 client");
                    }
                }
                Some(client)
            }
        }
    }

    /// Connects the client to the application once the response with status 101 is sent, until `revoked` completes.
    pub(crate) fn upgrade(&self, ends: [OnUpgrade; 2], revoked: impl Future<Output = ()> + Send + 'static) {
        self.meter.record_upgrade();
        *lock(&self.upgraded) = Some(Box::pin(proxy_upgraded(ends, revoked)));
    }
}

/// Runs `connection` to its end, and calls `shut_down` when `shutdown` completes.
async fn drive<C: Future<Output = hyper::Result<()>>>(
    mut connection: Pin<&mut C>,
    shutdown: impl Future<Output = ()>,
    shut_down: fn(Pin<&mut C>),
) -> hyper::Result<()> {
    let result = tokio::select! {
        biased;
        result = &mut connection => result,
        () = shutdown => {
            shut_down(connection.as_mut());
            connection.await
        }
    };
    result.inspect_err(|error| tracing::debug!(%error, "HTTP connection from a client closed with an error"))
}

/// Proxies a connection that was upgraded to WebSocket.
async fn proxy_upgraded([client, server]: [OnUpgrade; 2], revoked: impl Future<Output = ()>) {
    let Ok(ends) = tokio::try_join!(client, server) else {
        return;
    };
    let [mut client, mut server] = [ends.0, ends.1].map(TokioIo::<Upgraded>::new);
    tokio::select! {
        biased;
        () = revoked => {}
        _ = copy_bidirectional(&mut client, &mut server) => {} // both sides close afterwards
    }
}
