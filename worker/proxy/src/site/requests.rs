//! Serves the HTTP requests of a site's client, after its TLS handshake.
//!
//! Each request is checked and rewritten ([`head`]), and sent to a backend from the current site table ([`dispatch`]) on
//! one of the client's own connections ([`pool`]). Its [`body`] is streamed. This module decides when the client's
//! connection ends.

mod body;
mod dispatch;
mod head;
mod pool;

use super::table::{Site, SiteTable};
use crate::http_proxy::meter::{ConnectionActivity, READ_TIMEOUT};
use crate::http_proxy::server::{HttpServer, ProxyRequest, RequestHandler};
use crate::http_proxy::{HeaderCase, HttpVersion, MAX_STREAMS};
use crate::inbound::connect::ExternalClient;
use crate::mesh::ServiceMesh;
use body::{RequestBody, ResponseBody};
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::limiter::ConnectionPermit;
use bulkhead_platform::sync::lock;
use futures::FutureExt as _;
use head::{ClientTrust, Rejection, RequestOrigin};
use http::header::CONNECTION;
use http::{HeaderValue, Response, StatusCode};
use pool::BackendPool;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Time for which a client may send no request, or accept no data of its responses. It is longer than the idle timeouts of
/// common load balancers, so that they close first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Replaces [`IDLE_TIMEOUT`] once a connection drains.
const DRAINING_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a connection is checked for progress. This is cheaper than a timer for each request.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which data is read after the last response. Unread data makes the kernel reset the connection, which can
/// destroy that response (RFC 9112, section 9.6).
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of requests that a client may cancel in [`CANCELLATION_WINDOW`]. Each can cost the application a
/// connection and its work, but no longer counts as a stream (CVE-2023-44487).
const MAX_CANCELLATIONS: u32 = 2 * MAX_STREAMS;
const CANCELLATION_WINDOW: Duration = Duration::from_secs(10);

/// A client that has completed its TLS handshake.
pub(crate) struct SiteClient {
    /// The normalized server name (SNI).
    pub server_name: String,
    /// Whether ALPN has selected HTTP/2.
    pub is_http2: bool,
    pub external: ExternalClient,
    pub permit: Arc<ConnectionPermit>,
    /// Asks the client to use another connection, without failing a request.
    pub drain: CancellationToken,
}

/// Serves the requests on `stream` until the connection ends. The stream is read only in the caller's async task.
pub(crate) async fn serve(stream: impl DuplexIo, client: SiteClient, mesh: Arc<ServiceMesh>) {
    let connection = Arc::new(SiteConnection::new(client, mesh));
    let (shut_down, shutdown) = oneshot::channel();
    // The timers have their own async task, so that the requests do not poll them.
    let supervisor = AbortOnDropHandle::new(tokio::spawn(connection.clone().supervise(shut_down)));
    let stream = tokio::select! {
        biased;
        stream = connection.http.serve(stream, connection.clone(), shutdown.map(drop)).boxed() => stream,
        _ = supervisor => None,
    };
    drop(connection);
    if let Some(mut stream) = stream {
        let _ = timeout(
            LINGER_TIMEOUT,
            tokio::io::copy(&mut stream, &mut tokio::io::sink()),
        )
        .await;
    }
}

/// The state of one client connection.
struct SiteConnection {
    mesh: Arc<ServiceMesh>,
    http: HttpServer,
    origin: RequestOrigin,
    drain: CancellationToken,
    /// The result of the latest lookup in the site table, so that a request takes no lock on that table.
    view: Mutex<(watch::Receiver<Arc<SiteTable>>, Option<SiteView>)>,
    pool: Arc<BackendPool>,
    /// The start of the current [`CANCELLATION_WINDOW`], and the number of cancellations in it.
    cancellations: Mutex<(Instant, u32)>,
}

/// What the site table says about one connection.
#[derive(Clone)]
struct SiteView {
    site: Arc<Site>,
    trust: ClientTrust,
}

impl SiteView {
    fn find(table: &SiteTable, origin: &RequestOrigin) -> Option<Self> {
        let is_trusted = table
            .trusted_proxies
            .iter()
            .any(|network| network.contains(&origin.address));
        Some(Self {
            site: table.find(&origin.server_name)?.clone(),
            trust: if is_trusted {
                ClientTrust::TrustedProxy
            } else {
                ClientTrust::Untrusted
            },
        })
    }
}

impl SiteConnection {
    fn new(client: SiteClient, mesh: Arc<ServiceMesh>) -> Self {
        let version = if client.is_http2 {
            HttpVersion::Http2
        } else {
            HttpVersion::Http1
        };
        let http = HttpServer::new(version, client.permit);
        let origin = RequestOrigin::new(client.server_name, client.external.address);
        let mut tables = mesh.sites.subscribe();
        let view = SiteView::find(&tables.borrow_and_update(), &origin);
        Self {
            pool: Arc::new(BackendPool::new(
                mesh.clone(),
                client.external,
                http.meter.clone(),
            )),
            mesh,
            http,
            origin,
            drain: client.drain.child_token(), // a shared token has a shared lock
            view: Mutex::new((tables, view)),
            cancellations: Mutex::new((Instant::now(), 0)),
        }
    }

    /// Returns the connection's site in the current table. Fails once the site is gone or belongs to another stack.
    fn view(&self) -> Result<SiteView, Rejection> {
        let (tables, view) = &mut *lock(&self.view);
        if tables.has_changed().unwrap_or(false)
            && let Some(old) = view.take()
        {
            let new = SiteView::find(&tables.borrow_and_update(), &self.origin);
            *view = new.filter(|new| new.site.stack == old.site.stack);
        }
        view.clone().ok_or(Rejection::Misdirected)
    }

    /// Starts the graceful shutdown when it is due, and returns when the connection must be dropped.
    async fn supervise(self: Arc<Self>, shut_down: oneshot::Sender<()>) {
        let drained = async {
            self.drain.cancelled().await;
            match self.http.version {
                // The client may be sending a request right now. Its response announces the close.
                HttpVersion::Http1 => tokio::select! {
                    () = self.wait_until_quiet(DRAINING_IDLE_TIMEOUT) => {}
                    () = self.wait_until_replaced() => {}
                },
                HttpVersion::Http2 => {}
            }
        };
        let lifetime = async {
            tokio::select! {
                () = drained => {}
                () = self.wait_until_quiet(IDLE_TIMEOUT) => {}
            }
            let _ = shut_down.send(());
            if self.http.meter.activity() == ConnectionActivity::Unused {
                sleep(LINGER_TIMEOUT).await; // the first request may be on its way
            }
            if self.http.meter.activity() != ConnectionActivity::Unused {
                self.wait_until_quiet(DRAINING_IDLE_TIMEOUT).await;
            }
        };
        tokio::select! {
            () = lifetime => {}
            never = self.pool.close_idle_connections() => match never {},
        }
    }

    /// Waits until a service that publishes the port has replaced the site. Only a new connection can succeed then.
    async fn wait_until_replaced(&self) {
        let is_replaced =
            |table: &SiteTable| table.has_yielded_https() && table.find(&self.origin.server_name).is_none();
        super::wait_for_sites(&self.mesh.sites.subscribe(), is_replaced).await;
    }

    /// Waits until the client has made no progress for `limit`, or has sent no first request in [`READ_TIMEOUT`].
    async fn wait_until_quiet(&self, limit: Duration) {
        let (mut before, mut quiet) = (self.http.meter.activity(), Duration::ZERO);
        loop {
            sleep(IDLE_CHECK_INTERVAL).await;
            let now = self.http.meter.activity();
            quiet = if now == before {
                quiet + IDLE_CHECK_INTERVAL
            } else {
                Duration::ZERO
            };
            before = now;
            let is_over = match now {
                ConnectionActivity::Unused => quiet >= READ_TIMEOUT,
                ConnectionActivity::Idle { .. } | ConnectionActivity::Writing { .. } => quiet >= limit,
                ConnectionActivity::Serving => false,
            };
            if is_over {
                return;
            }
        }
    }
}

impl RequestHandler for SiteConnection {
    type Body = ResponseBody;
    type Error = Infallible;
    const HEADER_CASE: HeaderCase = HeaderCase::Title;

    async fn handle(self: Arc<Self>, request: ProxyRequest) -> Result<Response<ResponseBody>, Infallible> {
        let version = request.version();
        let mut request = request.map(|body| RequestBody::new(body, &self.http));
        let waiting = CancellationGuard(&self);
        let result = self.forward(&mut request).await;
        std::mem::forget(waiting);
        let is_rejected = matches!(result, Err(Rejection::Malformed(_) | Rejection::Misdirected));
        let mut response =
            result.unwrap_or_else(|rejection| ResponseBody::reject(rejection, request.method()));
        if self.http.version == HttpVersion::Http1
            && response.status() != StatusCode::SWITCHING_PROTOCOLS
            && (is_rejected || !request.body().is_received() || self.drain.is_cancelled())
        {
            *response.version_mut() = version; // otherwise hyper would offer keep-alive to an HTTP/1.0 client
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }
}

/// Counts a request as canceled by its client when dropped.
struct CancellationGuard<'a>(&'a SiteConnection);

impl Drop for CancellationGuard<'_> {
    fn drop(&mut self) {
        let (since, count) = &mut *lock(&self.0.cancellations);
        if since.elapsed() > CANCELLATION_WINDOW {
            (*since, *count) = (Instant::now(), 0);
        }
        *count += 1;
        if *count == MAX_CANCELLATIONS {
            tracing::warn!(client = %self.0.origin.address, "closed a connection to a site: its client cancels too many requests");
            self.0.http.meter.permit.close();
        }
    }
}

#[cfg(test)]
mod tests;
