//! The connections to backends that belong to one client connection.
//!
//! The load balancer chooses a backend first, and only then is a connection to it looked up. A task that is stopping
//! therefore gets no further request, and its idle connections expire.

use super::body::RequestBody;
use crate::balancer::{Backend, BackendLoadGuard, LoadBalancer};
use crate::budget::{self, AddedCost};
use crate::http_proxy::meter::ConnectionMemoryMeter;
use crate::http_proxy::upstream::{UpstreamConnection, UpstreamOptions};
use crate::http_proxy::{HeaderCase, HttpVersion, MAX_STREAMS};
use crate::inbound::application::ApplicationConnection;
use crate::inbound::connect::ExternalClient;
use crate::mesh::ServiceMesh;
use crate::outbound::route::BackendConnection;
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::limiter::WatchedStream;
use bulkhead_platform::sync::lock;
use bulkhead_proto::policy::PortAccess;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Time for which an idle connection is reused. A server that closes it first could lose a request. The shortest common
/// keep-alive timeout is Gunicorn's, with 2 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a connection through another node takes new requests. That node's proxy cannot close it between two
/// requests, and is killed 30 s after it has been replaced.
const REMOTE_REUSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of idle HTTP/1 connections. Each stream of an HTTP/2 client can need one.
const MAX_IDLE_CONNECTIONS: usize = MAX_STREAMS as usize;
/// Maximum number of requests on one HTTP/2 connection. Servers should allow as many (RFC 9113, section 6.5.2). If a request
/// waited for a stream at a GOAWAY, hyper could not tell whether it was sent, so it could not be repeated.
pub(super) const MAX_REQUESTS_PER_CONNECTION: usize = 100;
/// Time in which a connection that is no longer needed can close without a reset.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The buffer in each direction between a route and the policy of a local task.
const POLICY_PIPE_BYTES: usize = 32 << 10;

type OpeningLink = BoxFuture<'static, Result<Arc<BackendLink>, io::ErrorKind>>;

/// An HTTP connection to a backend. It closes when it is dropped.
pub(super) struct BackendLink {
    pub(super) http: UpstreamConnection<RequestBody>,
    /// Canceled when the connection must end at once, because the backend's policy no longer allows it.
    pub(super) aborted: CancellationToken,
    is_retired: AtomicBool,
    retires_at: Option<Instant>,
    _release: DropGuard,
}

impl BackendLink {
    /// Prevents further requests on this connection.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    fn is_usable(&self) -> bool {
        !self.is_retired.load(Ordering::Relaxed)
            && self.retires_at.is_none_or(|at| Instant::now() < at)
            && self.http.is_ready()
    }
}

/// One request's use of a backend and of a connection to it. Dropping it returns the connection to the pool.
pub(super) struct BackendLease {
    pub(super) pool: Arc<BackendPool>,
    pub(super) link: Arc<BackendLink>,
    pub(super) load: BackendLoadGuard<Arc<Mutex<LoadBalancer>>>,
}

impl Drop for BackendLease {
    fn drop(&mut self) {
        if matches!(self.link.http, UpstreamConnection::Http1(_)) && self.link.is_usable() {
            let mut idle = lock(&self.pool.idle);
            if idle.len() < MAX_IDLE_CONNECTIONS {
                idle.push(PoolEntry::new(self.load.backend, self.link.clone()));
                self.pool.added.notify_one();
            }
        }
    }
}

struct PoolEntry<L> {
    backend: Backend,
    link: L,
    expires: Instant,
}

impl<L> PoolEntry<L> {
    fn new(backend: Backend, link: L) -> Self {
        Self {
            backend,
            link,
            expires: Instant::now() + IDLE_TIMEOUT,
        }
    }
}

impl PoolEntry<Shared<OpeningLink>> {
    /// Returns whether this HTTP/2 connection leads to `backend`, and has room for another request.
    fn has_room_for(&self, backend: Backend) -> bool {
        // The entry itself holds one reference to the future, and one to its result.
        let waiting = self.link.strong_count().map_or(0, |count| count - 1);
        let link = self.link.peek().and_then(|opened| opened.as_ref().ok());
        let running = link.map_or(0, |link| Arc::strong_count(link) - 1);
        self.backend == backend && waiting + running < MAX_REQUESTS_PER_CONNECTION
    }
}

/// The backend connections of one client connection.
pub(super) struct BackendPool {
    mesh: Arc<ServiceMesh>,
    client: ExternalClient,
    meter: Arc<ConnectionMemoryMeter>,
    /// The idle HTTP/1 connections, the most recently used one last.
    idle: Mutex<Vec<PoolEntry<Arc<BackendLink>>>>,
    /// The HTTP/2 connections. Requests share them, also while they are being opened.
    multiplexed: Mutex<Vec<PoolEntry<Shared<OpeningLink>>>>,
    added: Notify,
}

impl BackendPool {
    pub(super) fn new(
        mesh: Arc<ServiceMesh>,
        client: ExternalClient,
        meter: Arc<ConnectionMemoryMeter>,
    ) -> Self {
        Self {
            mesh,
            client,
            meter,
            idle: Mutex::default(),
            multiplexed: Mutex::default(),
            added: Notify::new(),
        }
    }

    /// Returns an open connection to `backend` that can take a request.
    pub(super) fn reuse(
        &self,
        backend: Backend,
        version: HttpVersion,
        now: Instant,
    ) -> Option<Arc<BackendLink>> {
        let link = match version {
            HttpVersion::Http1 => {
                let mut idle = lock(&self.idle);
                let latest = idle
                    .iter()
                    .rposition(|entry| entry.backend == backend && now < entry.expires)?;
                idle.remove(latest).link
            }
            HttpVersion::Http2 => {
                let mut multiplexed = lock(&self.multiplexed);
                let entry = multiplexed.iter_mut().find(|entry| entry.has_room_for(backend))?;
                entry.expires = now + IDLE_TIMEOUT;
                entry.link.peek()?.clone().ok()?
            }
        };
        link.is_usable().then_some(link)
    }

    /// Opens a connection to a task of `service` within `limit`, or joins the HTTP/2 connection to it.
    pub(super) fn open(
        self: &Arc<Self>,
        service: &str,
        backend: Backend,
        version: HttpVersion,
        limit: Duration,
    ) -> OpeningLink {
        // A canceled request must not cancel this. A node closes a tunnel in which many streams are reset before it has
        // accepted them, and other clients share that tunnel.
        let spawn = || -> OpeningLink {
            let (pool, service) = (self.clone(), service.to_owned());
            let opening = tokio::spawn(self.meter.permit.heap_account().track(async move {
                let connecting = Box::pin(pool.mesh.connect_site_backend(&service, backend, pool.client));
                let connection = timeout(limit, connecting).await??;
                Box::pin(pool.attach(connection, version)).await
            }));
            Box::pin(async {
                opening
                    .await
                    .map_err(|_| io::ErrorKind::Interrupted)?
                    .map_err(|error| error.kind())
            })
        };
        if version == HttpVersion::Http1 {
            return spawn();
        }
        let mut multiplexed = lock(&self.multiplexed);
        multiplexed.retain(|entry| {
            entry
                .link
                .peek()
                .is_none_or(|opened| opened.as_ref().is_ok_and(|link| link.is_usable()))
        });
        if let Some(entry) = multiplexed.iter().find(|entry| entry.has_room_for(backend)) {
            return entry.link.clone().boxed();
        }
        let opening = spawn().shared();
        multiplexed.push(PoolEntry::new(backend, opening.clone()));
        self.added.notify_one();
        opening.boxed()
    }

    /// Starts HTTP on a new connection. The policy of the task's service applies, as it does to a published port.
    async fn attach(
        &self,
        connection: BackendConnection<ApplicationConnection>,
        version: HttpVersion,
    ) -> io::Result<Arc<BackendLink>> {
        let permit = self.meter.permit.clone();
        let (aborted, released) = (CancellationToken::new(), CancellationToken::new());
        let retires_at = match &connection {
            BackendConnection::Remote(_) => Some(Instant::now() + REMOTE_REUSE_TIMEOUT),
            BackendConnection::Local(_) => None,
        };
        // The carrier is the work that the stream needs for as long as it is open.
        let (stream, carrier, cost): (Box<dyn DuplexIo>, BoxFuture<'static, ()>, _) = match connection {
            BackendConnection::Remote(stream) => {
                let receiving = stream.receive_separately().boxed();
                (Box::new(stream), receiving, budget::REMOTE_BACKEND)
            }
            BackendConnection::Local(inbound) if inbound.authorizer.access() == PortAccess::Any => {
                let stream = WatchedStream::new(inbound.server.into_stream().await?, &permit);
                let (authorizer, aborted, released) = (inbound.authorizer, aborted.clone(), released.clone());
                let watching = async move {
                    let _counted = authorizer.metrics().open_connection();
                    let _open = authorizer.stats.record_allowed(authorizer.edge.clone(), true);
                    released
                        .run_until_cancelled(authorizer.connection_revoked())
                        .await;
                    aborted.cancel();
                };
                (Box::new(stream), watching.boxed(), budget::LOCAL_BACKEND)
            }
            BackendConnection::Local(inbound) => {
                let ((stream, inspected), permit) = (tokio::io::duplex(POLICY_PIPE_BYTES), permit.clone());
                let inspecting = async move { inbound.proxy(inspected, &permit).await };
                (Box::new(stream), inspecting.boxed(), budget::LOCAL_BACKEND)
            }
        };
        let release = released.clone().drop_guard();
        let guards = (AddedCost::new(&permit, cost), aborted.clone().drop_guard());
        tokio::spawn(permit.heap_account().track(async move {
            let (_guards, mut carrier) = (guards, carrier);
            if released.run_until_cancelled(&mut carrier).await.is_some() {
                released.cancelled().await; // the last response may still be buffered
            } else if !permit.is_closed() {
                let _ = timeout(CLOSE_TIMEOUT, carrier).await;
            }
        }));
        let options = UpstreamOptions {
            version,
            header_case: HeaderCase::Title,
            meter: self.meter.clone(),
            abort: aborted.clone(),
        };
        let http = UpstreamConnection::handshake(stream, options, || {}).await;
        Ok(Arc::new(BackendLink {
            http: http.map_err(|error| io::Error::new(io::ErrorKind::ConnectionRefused, error))?,
            aborted,
            is_retired: AtomicBool::new(false),
            retires_at,
            _release: release,
        }))
    }

    /// Keeps closing the connections that have expired. No timer runs while the pool is empty.
    pub(super) async fn close_idle_connections(&self) -> Infallible {
        loop {
            self.added.notified().await;
            while self.remove_expired(Instant::now()) > 0 {
                sleep(IDLE_TIMEOUT / 2).await;
            }
        }
    }

    /// Returns the number of connections that remain.
    fn remove_expired(&self, now: Instant) -> usize {
        let (mut idle, mut multiplexed) = (lock(&self.idle), lock(&self.multiplexed));
        idle.retain(|entry| now < entry.expires);
        multiplexed.retain(|entry| {
            now < entry.expires || matches!(entry.link.peek(), Some(Ok(link)) if Arc::strong_count(link) > 1)
        });
        idle.len() + multiplexed.len()
    }
}
