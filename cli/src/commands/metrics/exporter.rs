//! The exporter's HTTPS server, and the loop that keeps its targets and its credential current.
//!
//! The exporter caches no metrics. If a daemon does not respond, its scrape fails, and Prometheus sets `up` to 0.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::connection::follow_managers;
use bulkhead_client::error::ResultExt as _;
use bulkhead_identity::tls::exporter::ExporterTls;
use bulkhead_platform::http_server::{response, serve_connection, text_response};
use bulkhead_platform::metrics;
use bulkhead_platform::net::Stream;
use bulkhead_platform::net::limiter::LimitedListener;
use bulkhead_proto::wire::Role;
use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::header::{HOST, HeaderValue, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{Response, StatusCode};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::bearer_token::BearerToken;
use super::targets::{DISCOVERY_PATH, ScrapeTargets};
use crate::app::CliInvocation;
use crate::error::{CliError, Code, Exit};

/// The interval at which the exporter lists the daemons, and checks whether its certificate is due for renewal.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Time within which a client must complete the TLS handshake, and then send its request and read the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The state that all requests share. No borrow lasts across an `await`.
struct Exporter {
    token: BearerToken,
    tls: ExporterTls,
    targets: RefCell<ScrapeTargets>,
    /// The connection of the latest refresh, which has selected a responsive manager.
    connection: RefCell<ApiConnection>,
    /// Why the latest refresh failed.
    failure: RefCell<Option<CliError>>,
}

/// Serves until SIGTERM or SIGINT. An unreachable cluster is not an error, but a credential that is denied at the start is.
pub(super) async fn run(
    listener: LimitedListener,
    token: BearerToken,
    connection: ApiConnection,
    app: &mut CliInvocation<'_>,
) -> Result<Exit, CliError> {
    let terminate = signal(SignalKind::terminate());
    let mut terminate = terminate.or_error(Code::Internal, "SIGTERM", "check the limit on open files")?;
    let exporter = Exporter {
        tls: token.tls()?,
        token,
        targets: RefCell::default(),
        connection: RefCell::new(connection),
        failure: RefCell::default(),
    };
    tokio::select! {
        denial = Box::pin(exporter.keep_current(app)) => Err(denial),
        never = exporter.accept(&listener) => match never {},
        _ = terminate.recv() => Ok(Exit::Done),
        _ = tokio::signal::ctrl_c() => Ok(Exit::Interrupted),
    }
}

impl Exporter {
    /// Refreshes the targets, and reports each change between success and failure. Returns only if the credential is
    /// denied before it has ever worked.
    async fn keep_current(&self, app: &mut CliInvocation<'_>) -> CliError {
        let mut printed_warnings = BTreeSet::new();
        loop {
            let failure = self.refresh().await.err();
            match (self.failure.replace(failure.clone()), failure) {
                (_, Some(error)) if error.exit() == Exit::Denied && self.targets.borrow().is_unknown() => {
                    return error;
                }
                (previous, Some(error)) if previous.as_ref().map(CliError::code) != Some(error.code()) => {
                    app.print_stderr(&format!("warning: cannot list the nodes: {}", error.one_line()));
                }
                (Some(_), None) => app.info("the managers respond again"),
                _ => {}
            }
            let credential = self.connection.borrow().credential();
            let warnings = credential
                .map(|credential| credential.take_warnings())
                .unwrap_or_default();
            for warning in warnings.difference(&printed_warnings) {
                app.print_stderr(&format!("warning: {warning}"));
            }
            printed_warnings = warnings;
            sleep(REFRESH_INTERVAL).await;
        }
    }

    async fn refresh(&self) -> Result<(), CliError> {
        let mut connection = self.connection.borrow().clone();
        follow_managers(&mut connection)?;
        let listed = connection.list_daemons().await?;
        self.targets.borrow_mut().update(listed);
        self.connection.replace(connection);
        Ok(())
    }

    async fn accept(&self, listener: &LimitedListener) -> Infallible {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                (stream, _) = listener.accept() => connections.push(Box::pin(self.serve(stream))),
                Some(()) = connections.next() => {}
            }
        }
    }

    async fn serve(&self, stream: Stream) {
        // A failed handshake is not reported, because any client can cause one.
        if let Ok(Ok(stream)) = timeout(CONNECTION_TIMEOUT, Box::pin(self.tls.accept(stream))).await {
            let respond = |request| Box::pin(self.respond(request));
            Box::pin(serve_connection(stream, CONNECTION_TIMEOUT, &respond)).await;
        }
    }

    async fn respond(&self, request: Parts) -> Response<Bytes> {
        if !self.token.authorizes(&request.headers) {
            let mut response = text_response(
                StatusCode::UNAUTHORIZED,
                "send the token of --bearer-token-file\n",
            );
            response
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            return response;
        }
        if self.targets.borrow().is_unknown() {
            return text_response(StatusCode::SERVICE_UNAVAILABLE, "no manager has responded yet\n");
        }
        match request.uri.path() {
            DISCOVERY_PATH => self.discover(&request),
            path => self.scrape(path).await,
        }
    }

    fn discover(&self, request: &Parts) -> Response<Bytes> {
        // Behind a proxy or NAT, only the client knows the exporter's address.
        let Some(host) = request.headers.get(HOST).and_then(|host| host.to_str().ok()) else {
            return text_response(StatusCode::BAD_REQUEST, "send a Host header\n");
        };
        let document = self.targets.borrow().discovery_document(host);
        response(StatusCode::OK, "application/json", document.to_string())
    }

    async fn scrape(&self, path: &str) -> Response<Bytes> {
        let Some(target) = self.targets.borrow().at_path(path).cloned() else {
            return text_response(
                StatusCode::NOT_FOUND,
                format!("not found; {DISCOVERY_PATH} lists the paths\n"),
            );
        };
        // While no manager responds, the scrapes of a thousand workers must not each search for one.
        let failure = self
            .failure
            .borrow()
            .clone()
            .filter(|_| target.role() != Role::Manager);
        let connection = self.connection.borrow().clone();
        let scraped = match failure {
            Some(error) => Err(error),
            None => connection.daemon_metrics(&target).await,
        };
        match scraped {
            Ok(text) => metrics::response(text),
            Err(error) => text_response(StatusCode::BAD_GATEWAY, format!("{error}\n")),
        }
    }
}
