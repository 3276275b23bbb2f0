//! Sends a request to a backend of its route, and to another one if that fails and a repetition is safe.
//!
//! Any request is repeated if the backend has provably not processed it. An idempotent request (RFC 9110, section 9.2.2)
//! is also repeated if it got no response. Each attempt uses the current site table.

use super::SiteConnection;
use super::body::{RequestBody, ResponseBody};
use super::head::{self, CheckedHead, ConnectionUse, Rejection};
use super::pool::BackendLease;
use crate::balancer::{Backend, BackendLoadGuard};
use crate::http_proxy::HttpVersion;
use crate::http_proxy::upstream::is_unprocessed;
use crate::outbound::route::ConnectAttempts;
use crate::site::table::{Route, Site};
use bulkhead_platform::sync::lock;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use std::io;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum number of times that applications may get one request. The request itself may be what makes them fail.
const MAX_DELIVERIES: usize = 3;
/// Maximum number of open connections that may refuse one request.
const MAX_REFUSALS: usize = 8;
/// Delay after a load balancer has chosen a backend of the next site table, which is about to be published.
const NEXT_TABLE_DELAY: Duration = Duration::from_millis(1);

fn route_of<'a>(site: &'a Site, path: &str) -> Result<&'a Route, Rejection> {
    let prefixes = site.routes.iter().map(|route| route.path.as_str());
    Ok(&site.routes[head::select_route(prefixes, path)?])
}

impl SiteConnection {
    /// Returns a backend's response to `request`, and records the result in the route's metrics.
    pub(super) async fn forward(
        &self,
        request: &mut Request<RequestBody>,
    ) -> Result<Response<ResponseBody>, Rejection> {
        let mut view = self.view()?;
        let mut head = head::check(request, &self.origin, view.trust)?;
        if head.connection_use == ConnectionUse::DependsOnBody {
            if request.body().proves_harmless().await? {
                head.connection_use = ConnectionUse::KeepAlive;
            }
            view = self.view()?;
        }
        let started = Instant::now();
        let mut dispatch = RequestDispatch {
            connection: self,
            head,
            request,
            started,
            attempts: ConnectAttempts::new(started),
            deliveries: 0,
            refusals: 0,
        };
        loop {
            let route = route_of(&view.site, dispatch.request.uri().path())?;
            if let Some(result) = dispatch.attempt(route).await.transpose() {
                let status = result
                    .as_ref()
                    .map_or_else(|rejection| rejection.status(), Response::status);
                self.mesh.site_metrics.record_request(
                    &view.site.host,
                    &route.path,
                    status,
                    started.elapsed(),
                );
                return result;
            }
            view = self.view()?;
        }
    }
}

/// A request that has no response yet.
struct RequestDispatch<'a> {
    connection: &'a SiteConnection,
    request: &'a mut Request<RequestBody>,
    head: CheckedHead,
    started: Instant,
    attempts: ConnectAttempts,
    /// The number of failed attempts that an application may have processed.
    deliveries: usize,
    refusals: usize,
}

impl RequestDispatch<'_> {
    /// Sends the request to one backend. Returns `None` if another attempt is due.
    async fn attempt(&mut self, route: &Route) -> Result<Option<Response<ResponseBody>>, Rejection> {
        let SiteConnection { mesh, pool, .. } = self.connection;
        let balancer = &route.replicas.balancer;
        let load = BackendLoadGuard::acquire(
            balancer.clone(),
            &self.attempts.tried,
            &mesh.paths.avoided.borrow(),
        );
        let load = load.ok_or(Rejection::Unavailable)?;
        let backend = load.backend;
        if !route.replicas.backends.contains(&backend) {
            Box::pin(sleep(NEXT_TABLE_DELAY)).await;
            return Ok(None);
        }
        let version = self
            .head
            .backend_version(route.replicas.protocol_of(backend.task));
        // After one failure, the other idle connections may be stale too.
        let reused = if self.attempts.tried.is_empty() {
            pool.reuse(backend, version, self.started)
        } else {
            None
        };
        let is_reused = reused.is_some();
        let link = match reused {
            Some(link) => link,
            None => match pool
                .open(&route.service, backend, version, self.attempts.timeout)
                .await
            {
                Ok(link) => link,
                Err(error) => {
                    lock(balancer).record_failure(backend);
                    return Box::pin(self.recover_from_connect(backend, error))
                        .await
                        .map(|()| None);
                }
            },
        };
        if version == HttpVersion::Http1 && self.head.connection_use != ConnectionUse::KeepAlive {
            link.retire();
        }
        let body = self
            .request
            .body()
            .begin_attempt(version, self.request.method().is_idempotent());
        let body = body.ok_or(Rejection::BackendFailed)?;
        let sent = link
            .http
            .send(self.head.backend_request(self.request, body, version)?)
            .await;
        match sent {
            Ok(response) => self
                .accept(
                    response,
                    BackendLease {
                        pool: pool.clone(),
                        link,
                        load,
                    },
                )
                .map(Some),
            Err(error) => {
                if let Some(failure) = self.request.body().failure() {
                    return Err(failure);
                }
                link.retire();
                lock(balancer).record_failure(backend);
                self.recover_from_send(backend, &error, is_reused).map(|()| None)
            }
        }
    }

    /// Waits for the next attempt after a failure to connect, or gives up.
    async fn recover_from_connect(
        &mut self,
        backend: Backend,
        error: io::ErrorKind,
    ) -> Result<(), Rejection> {
        tracing::debug!(task.id = %backend.task, %error, "could not connect to a backend of a route");
        let mesh = &self.connection.mesh;
        if let (Some(at), io::ErrorKind::TimedOut | io::ErrorKind::HostUnreachable) =
            (backend.node_address, error)
        {
            mesh.paths.avoid(at);
        }
        // The task's replacement may have appeared during the attempt.
        let site = self.connection.view()?.site;
        let backends = &route_of(&site, self.request.uri().path())?.replicas.backends;
        let is_untried = |other: &Backend| *other != backend && !self.attempts.tried.contains(other);
        let has_untried = backends.iter().any(is_untried);
        let retries = self
            .attempts
            .wait_for_retry(mesh, backend, error, has_untried)
            .await;
        let result = match error {
            _ if retries => Ok(()),
            io::ErrorKind::PermissionDenied => Err(Rejection::Denied),
            io::ErrorKind::QuotaExceeded => Err(Rejection::Unavailable),
            _ => Err(Rejection::BackendFailed),
        };
        if error == io::ErrorKind::ConnectionRefused || result == Err(Rejection::BackendFailed) {
            mesh.site_metrics.record_attempt(backend.task, None);
        }
        result
    }

    /// Allows another attempt after a request got no response, or gives up.
    fn recover_from_send(
        &mut self,
        backend: Backend,
        error: &hyper::Error,
        is_reused: bool,
    ) -> Result<(), Rejection> {
        tracing::debug!(task.id = %backend.task, ?error, "a backend of a route did not respond");
        self.attempts.tried.push(backend);
        let is_refused = is_unprocessed(error);
        let is_safe = if is_refused {
            self.refusals += 1;
            self.refusals < MAX_REFUSALS
        } else {
            self.deliveries += 1;
            self.deliveries < MAX_DELIVERIES && self.request.method().is_idempotent() && !error.is_parse()
        };
        let retries = is_safe && self.request.body().can_replay();
        // A healthy application closes idle connections and sends GOAWAY too.
        if !(retries && (is_reused || is_refused)) {
            self.connection
                .mesh
                .site_metrics
                .record_attempt(backend.task, None);
        }
        if retries {
            Ok(())
        } else {
            Err(Rejection::BackendFailed)
        }
    }

    /// Turns a backend's response into the client's.
    fn accept(
        &mut self,
        mut response: Response<Incoming>,
        lease: BackendLease,
    ) -> Result<Response<ResponseBody>, Rejection> {
        let SiteConnection { mesh, http, .. } = self.connection;
        self.request.body().commit();
        let status = self
            .head
            .adapt_response(&mut response)
            .map(|()| response.status());
        mesh.site_metrics
            .record_attempt(lease.load.backend.task, status.ok());
        if status.inspect_err(|_| lease.link.retire())? != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response.map(|body| ResponseBody::Backend { body, _lease: lease }));
        }
        let ends = [
            hyper::upgrade::on(&mut *self.request),
            hyper::upgrade::on(&mut response),
        ];
        http.upgrade(ends, async move {
            lease.link.aborted.cancelled().await;
            drop(lease);
        });
        Ok(response.map(|_| ResponseBody::Own(Full::default())))
    }
}
