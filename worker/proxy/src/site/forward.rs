//! Finds the node on which a connection's TLS ends, and forwards the encrypted connection to it.
//!
//! No byte of the client is sent before a node has accepted the connection, so several nodes can be asked at once. A
//! node that has lost power therefore costs [`HEDGE_DELAY`], whether or not the managers know of it.

use super::SiteConnection;
use super::table::SiteNode;
use crate::inbound::connect::{self, ProxiedStreamEndpoint as _};
use crate::outbound::route::outdated_node_timeout;
use crate::tunnel::{TASK_DEPARTED, TunnelStream};
use bulkhead_platform::net::limiter::WatchedStream;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use rustls::ServerConfig;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Time without a response after which the next node is asked too.
const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// Delay before a node is asked again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Time after which an offer starts over. It must exceed the handshake timeout, or an overloaded node would never get to
/// finish a tunnel.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time a connection waits while no node has the key. The nodes learn of a new replica at different times.
const KEY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time a connection waits for a node that fails otherwise, as it does until it knows a new issuer.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

/// The place where a connection's TLS ends.
pub(super) enum TlsEndpoint {
    Local(Arc<ServerConfig>),
    Remote(SiteNode, TunnelStream),
}

impl SiteConnection {
    /// Returns this node if it has the site's key, or else the first other node that accepts the connection.
    pub(super) async fn find_endpoint(&self) -> Option<TlsEndpoint> {
        let (started, order, paths) = (Instant::now(), RandomState::new(), &self.mesh.paths);
        let mut attempts = FuturesUnordered::new();
        let mut pending = BTreeSet::<SiteNode>::new();
        let mut failures = BTreeMap::<SiteNode, u32>::new();
        let mut patience = KEY_TIMEOUT;
        while started.elapsed() < patience {
            let nodes = {
                let table = self.mesh.sites.borrow();
                let site = table
                    .find(&self.server_name)
                    .filter(|site| site.stack == self.site.stack)?;
                if let Some(config) = table.tls_config(site) {
                    return Some(TlsEndpoint::Local(config));
                }
                table.remote_nodes(site)
            };
            let next = nodes.difference(&pending).copied().min_by_key(|node| {
                let is_avoided = node.is_suspect || paths.is_failing(node.address);
                (
                    failures.get(node).copied(),
                    is_avoided,
                    order.hash_one(node.address),
                )
            });
            if let Some(node) = next {
                pending.insert(node);
                attempts.push(self.offer(node, failures.contains_key(&node)));
            }
            tokio::select! {
                biased;
                Some((node, result)) = attempts.next() => {
                    match result {
                        Ok(stream) => return Some(TlsEndpoint::Remote(node, stream)),
                        Err(io::ErrorKind::ConnectionRefused) => {}
                        // One of the two nodes is outdated, for as long as that is the response.
                        Err(TASK_DEPARTED) => {
                            let limit = outdated_node_timeout(self.mesh.table().node_timeout);
                            patience = patience.max(limit.min(started.elapsed() + KEY_TIMEOUT));
                        }
                        Err(_) => patience = patience.max(NODE_TIMEOUT),
                    }
                    pending.remove(&node);
                    *failures.entry(node).or_default() += 1;
                }
                () = sleep(HEDGE_DELAY) => {
                    for node in pending.iter().filter(|node| !failures.contains_key(node)) {
                        paths.doubt(node.address);
                        patience = patience.max(NODE_TIMEOUT);
                    }
                }
            }
        }
        tracing::warn!(
            host = self.site.host,
            "no reachable node has the certificate of a site; see 'bulkhead ingress ls'"
        );
        None
    }

    async fn offer(&self, node: SiteNode, is_retry: bool) -> (SiteNode, Result<TunnelStream, io::ErrorKind>) {
        if is_retry {
            sleep(RETRY_DELAY).await;
        }
        let opening = self
            .mesh
            .open_site_stream(node, &self.site.owner, &self.server_name, self.client);
        let result = timeout(ATTEMPT_TIMEOUT, opening)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()));
        let result = result.inspect_err(
            |error| tracing::debug!(node.id = %node.id, %error, "a node did not accept a site's connection"),
        );
        (node, result.map_err(|error| error.kind()))
    }

    /// Replays `hello` to `node`, and then relays the connection. The client gets a reset if the tunnel fails.
    pub(super) async fn forward(
        self,
        mut client: WatchedStream,
        hello: Vec<u8>,
        node: SiteNode,
        server: TunnelStream,
    ) {
        let permit = &self.permit;
        permit.change_cost(|cost| cost.descriptors -= 1); // the tunnel has its own permit
        let _following = self.follow_site(CancellationToken::new());
        let (mesh, owner) = (self.mesh.clone(), self.site.owner.clone());
        // Only the node that sees the requests can close the connection between two of them.
        let _handover = AbortOnDropHandle::new(tokio::spawn(async move {
            mesh.listeners.draining.cancelled().await;
            mesh.request_drain(node, &owner).await;
        }));
        let relay = |mut server: TunnelStream| async move {
            if server.write_all(&hello).await.is_err() {
                return client.reset();
            }
            drop(hello);
            connect::relay(&mut client, &mut server, permit, std::future::pending()).await;
        };
        server.serve(permit, relay).await;
    }
}
