//! The HTTPS ingress: serves the cluster's sites on ports 80 and 443 of every worker.
//!
//! A connection to port 443 begins with a `hello`, whose server name selects a site in the `table`. If this node has the
//! site's `key`, TLS ends here, and `requests` serves the connection. Otherwise `forward` passes the encrypted connection
//! to a node that has the key. `plain_http` serves port 80.
//!
//! See `docs/decisions/0095-sites-end-tls-where-they-run.md`.

mod forward;
pub(crate) mod hello;
pub(crate) mod key;
pub(crate) mod metrics;
mod plain_http;
pub(crate) mod ports;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod probe;
mod requests;
pub(crate) mod table;

use crate::budget;
use crate::inbound::connect::ExternalClient;
use crate::mesh::ServiceMesh;
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::limiter::{ConnectionPermit, WatchedStream};
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use forward::TlsEndpoint;
use hello::{ClientHello, send_alert};
use ports::Scheme;
use requests::SiteClient;
use rustls::{AlertDescription, ServerConfig};
use std::sync::Arc;
use std::time::Duration;
use table::{Site, SiteTable};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::server::StartHandshake;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Time that the connections of a removed site get to finish their requests.
const REMOVED_SITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The account that pays for a connection to a site.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Payer {
    /// The site's stack, once the ClientHello has named it.
    Site,
    /// The local task that has opened the connection.
    Task,
}

/// A client's connection to a known site.
pub(crate) struct SiteConnection {
    pub(crate) mesh: Arc<ServiceMesh>,
    /// The site as it was when the client connected.
    pub(crate) site: Arc<Site>,
    pub(crate) server_name: String,
    pub(crate) client: ExternalClient,
    pub(crate) permit: Arc<ConnectionPermit>,
}

/// Serves a connection to port 80 or 443 of this node. The caller must drop the future when `permit` is closed.
pub(crate) async fn serve(
    mut stream: WatchedStream,
    scheme: Scheme,
    client: ExternalClient,
    payer: Payer,
    mesh: Arc<ServiceMesh>,
    permit: Arc<ConnectionPermit>,
) {
    let hello = match scheme {
        Scheme::Http => return plain_http::serve(stream, mesh).await,
        Scheme::Https => ClientHello::read(&mut stream).await,
    };
    let Some(hello) = hello else { return };
    let Some(site) = mesh.sites.borrow().find(&hello.server_name).cloned() else {
        return send_alert(&mut stream, AlertDescription::UnrecognisedName).await;
    };
    match payer {
        Payer::Site => permit.transfer(&mesh.limiter, budget::site_client(&site.owner, client.address)),
        Payer::Task => {}
    }
    let connection = SiteConnection {
        mesh,
        site,
        server_name: hello.server_name.clone(),
        client,
        permit,
    };
    match Box::pin(connection.find_endpoint()).await {
        Some(TlsEndpoint::Local(config)) => {
            let drain = connection.mesh.listeners.draining.child_token();
            Box::pin(connection.terminate(stream, hello, config, drain)).await;
        }
        Some(TlsEndpoint::Remote(node, server)) => {
            Box::pin(connection.forward(stream, hello.into_bytes(), node, server)).await;
        }
        None => send_alert(&mut stream, AlertDescription::InternalError).await,
    }
}

impl SiteConnection {
    /// Completes the TLS handshake and serves the requests. The connection no longer refers to the key after its handshake.
    pub(crate) async fn terminate(
        self,
        stream: impl DuplexIo,
        hello: ClientHello,
        config: Arc<ServerConfig>,
        drain: CancellationToken,
    ) {
        self.permit.change_cost(|cost| cost.bytes += budget::TLS_BYTES);
        let _following = self.follow_site(drain.clone());
        let handshake = StartHandshake::from_parts(hello.into_accepted(), stream).into_stream(config);
        let Ok(Ok(stream)) = Box::pin(timeout(HANDSHAKE_TIMEOUT, handshake)).await else {
            tracing::debug!(host = self.server_name, "TLS handshake with a client failed");
            return;
        };
        let client = SiteClient {
            server_name: self.server_name,
            is_http2: stream.get_ref().1.alpn_protocol() == Some(key::ALPN_HTTP2),
            external: self.client,
            permit: self.permit,
            drain,
        };
        Box::pin(requests::serve(stream, client, self.mesh)).await;
    }

    /// Cancels `drain` once this node lacks the site's key or port, and closes the connection when the site has ended. This has
    /// its own async task, so that the connection's traffic does not poll it.
    fn follow_site(&self, drain: CancellationToken) -> AbortOnDropHandle<()> {
        let (sites, permit) = (self.mesh.sites.subscribe(), self.permit.clone());
        let (name, stack) = (self.server_name.clone(), self.site.stack.clone());
        AbortOnDropHandle::new(tokio::spawn(async move {
            let draining = async {
                wait_for_sites(&sites, |table| {
                    let key = table.find(&name).and_then(|site| table.tls_config(site));
                    key.is_none() || table.has_yielded_https()
                })
                .await;
                drain.cancel();
            };
            let closing = async {
                site_ended(&sites, &name, &stack).await;
                permit.close();
            };
            tokio::join!(draining, closing);
        }))
    }
}

/// Waits until `name` belongs to another stack, or has had no site for [`REMOVED_SITE_TIMEOUT`].
async fn site_ended(sites: &watch::Receiver<Arc<SiteTable>>, name: &str, stack: &str) {
    let is_foreign = |site: &Arc<Site>| site.stack != stack;
    loop {
        wait_for_sites(sites, |table| table.find(name).is_none_or(is_foreign)).await;
        let exists = wait_for_sites(sites, |table| table.find(name).is_some());
        if timeout(REMOVED_SITE_TIMEOUT, exists).await.is_err()
            || sites.borrow().find(name).is_some_and(is_foreign)
        {
            return;
        }
    }
}

/// Waits until the site table satisfies `predicate`. Never returns if the sender is dropped first.
pub(crate) async fn wait_for_sites(
    sites: &watch::Receiver<Arc<SiteTable>>,
    predicate: impl Fn(&SiteTable) -> bool,
) {
    if sites.clone().wait_for(|table| predicate(table)).await.is_err() {
        std::future::pending().await
    }
}

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
