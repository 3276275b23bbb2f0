//! Authenticates the peer of a tunnel for as long as the tunnel is open.
//!
//! Each end closes the tunnel when the peer's certificate stops being valid. TLS cannot replace a certificate, so
//! a tunnel that outlives its certificates is renewed: the client opens a second connection with the new
//! certificates, and sends a secret that only the two ends of the tunnel know (RFC 8446 §7.5).

use super::set_keepalive;
use crate::identity::{SourceTask, WorkloadIdentityStore};
use crate::peer_trust::{MeshCertificate, TrustedMeshPeers};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bulkhead_identity::x509::workload::{
    self, MeshServer, SpiffeCredentials, SpiffeIdPath, WorkloadIdentity,
};
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::sync::lock;
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use http::{Request, Response, StatusCode};
use std::collections::BTreeMap;
use std::convert::{Infallible, identity};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// Time before the expiry of a tunnel's certificates at which it is reauthenticated. This is longer than the
/// allowed clock skew. It is shorter than the grace period of a replaced CA, so that both ends have new
/// certificates by then.
const RENEW_AHEAD: Duration = Duration::from_secs(45);
/// Minimum time between two attempts to reauthenticate a tunnel with new certificates.
const RENEW_RETRY_DELAY: Duration = Duration::from_secs(3);
/// The HTTP header that identifies the tunnel to reauthenticate. Its value is a secret that only the two ends
/// of that tunnel know.
const RENEWS_HEADER: &str = "renews";
/// The TLS exporter label with which both ends of a tunnel derive their shared secret.
const SECRET_LABEL: &[u8] = b"EXPORTER-bulkhead-tunnel-renewal";

/// The authenticated peer at the other end of an mTLS tunnel between nodes.
pub(super) struct TunnelPeer {
    /// The newest certificate whose key the peer has proved to hold.
    certificate: Mutex<MeshCertificate>,
    /// The secret that both ends derive from the tunnel's TLS session, in Base64.
    secret: String,
    trust: watch::Receiver<TrustedMeshPeers>,
}

impl TunnelPeer {
    /// Returns the peer of a completed TLS handshake. Fails if its certificate is revoked.
    pub(super) fn authenticate<D>(
        tls: &rustls::ConnectionCommon<D>,
        identities: &WorkloadIdentityStore,
    ) -> io::Result<Self> {
        let leaf = tls.peer_certificates().and_then(|chain| chain.first());
        let leaf = leaf.ok_or(io::ErrorKind::PermissionDenied)?;
        let Some(certificate) = identities.verify(leaf) else {
            let peer = WorkloadIdentity::from_certificate(leaf).map_err(io::Error::other)?;
            tracing::warn!(target: "audit", %peer, "connection denied: the peer's certificate is revoked");
            return Err(io::ErrorKind::PermissionDenied.into());
        };
        let secret = tls.export_keying_material([0_u8; 32], SECRET_LABEL, None);
        Ok(Self {
            certificate: Mutex::new(certificate),
            secret: STANDARD.encode(secret.map_err(io::Error::other)?),
            trust: identities.peers.subscribe(),
        })
    }

    pub(super) fn identity(&self) -> WorkloadIdentity {
        lock(&self.certificate).identity.clone()
    }

    /// Waits until the peer's certificate expires, its CA is no longer trusted, or its task or worker is
    /// revoked.
    pub(super) async fn revoked(&self) {
        let valid_until = |trust: &TrustedMeshPeers| trust.valid_until(&lock(&self.certificate));
        wait_until(self.trust.clone(), valid_until).await;
        tracing::info!(target: "audit", peer = %self.identity(), "closed a tunnel: the peer's certificate is no longer valid");
    }

    /// Replaces the peer's certificate with the one that the same peer has presented on another connection.
    fn renew_from(&self, other: &Self) {
        let certificate = lock(&other.certificate).clone();
        *lock(&self.certificate) = certificate;
    }
}

/// Sleeps until the time that `deadline` returns, and calls `deadline` again whenever `trust` changes.
/// Returns immediately if it returns `None`.
async fn wait_until(
    mut trust: watch::Receiver<TrustedMeshPeers>,
    deadline: impl Fn(&TrustedMeshPeers) -> Option<Instant>,
) {
    loop {
        let at = deadline(&trust.borrow_and_update());
        let Some(at) = at.filter(|at| Instant::now() < *at) else {
            return;
        };
        tokio::select! {
            Ok(()) = trust.changed() => {}
            () = sleep_until(at) => {}
        }
    }
}

/// The client's end of a tunnel.
pub(super) struct OutboundTunnel {
    pub(super) peer: TunnelPeer,
    /// The certificate that this end most recently presented to the server.
    own: MeshCertificate,
    identities: Arc<WorkloadIdentityStore>,
    destination: MeshServer,
    at: SocketAddr,
}

impl OutboundTunnel {
    /// Opens an mTLS connection to `destination`, whose node listens at `at`. `wrap` adapts the TCP
    /// connection below TLS.
    pub(super) async fn dial<S: DuplexIo>(
        identities: &Arc<WorkloadIdentityStore>,
        source: &SpiffeCredentials,
        destination: MeshServer,
        at: SocketAddr,
        wrap: impl FnOnce(TcpStream) -> S,
    ) -> io::Result<(TlsStream<S>, Self)> {
        let issuers = identities.issuers().ok_or(io::ErrorKind::NotConnected)?;
        let own = identities.verify(&source.certificate);
        let own = own.ok_or(io::ErrorKind::NotConnected)?;
        let connector = TlsConnector::from(workload::client_config(source, &issuers, destination));
        let stream = TcpStream::connect(at).await.map_err(|error| match error.kind() {
            // The node has refused, which says nothing about the task's port.
            io::ErrorKind::ConnectionRefused => io::Error::new(io::ErrorKind::HostUnreachable, error),
            _ => error,
        })?;
        set_keepalive(&stream)?;
        let stream = connector
            .connect(workload::server_name(destination), wrap(stream))
            .await?;
        let tunnel = Self {
            peer: TunnelPeer::authenticate(stream.get_ref().1, identities)?,
            own,
            identities: identities.clone(),
            destination,
            at,
        };
        Ok((stream, tunnel))
    }

    /// Reauthenticates the tunnel with new certificates whenever the certificate of either end is about to
    /// become invalid.
    pub(super) async fn keep_renewing(&self) -> Infallible {
        let mut own = self.own.clone();
        loop {
            let due = |trust: &TrustedMeshPeers| {
                let peer = trust.valid_until(&lock(&self.peer.certificate))?;
                peer.min(trust.valid_until(&own)?).checked_sub(RENEW_AHEAD)
            };
            wait_until(self.peer.trust.clone(), due).await;
            let renewed = timeout(HANDSHAKE_TIMEOUT, Box::pin(self.renew())).await;
            match renewed.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(renewed) => own = renewed,
                Err(error) => {
                    tracing::debug!(server = ?self.destination, %error, "could not renew a tunnel")
                }
            }
            sleep(RENEW_RETRY_DELAY).await;
        }
    }

    /// Reauthenticates the tunnel: opens a second TLS connection, on which both ends present their current
    /// certificates. Returns the certificate that this end presented.
    async fn renew(&self) -> io::Result<MeshCertificate> {
        let source: SourceTask = match &self.own.identity.path {
            SpiffeIdPath::Task { task, .. } => Some(*task),
            SpiffeIdPath::Ingress(_) | SpiffeIdPath::Application { .. } => None,
        };
        let source = self.identities.svid(source).ok_or(io::ErrorKind::NotConnected)?;
        let (stream, second) =
            Self::dial(&self.identities, &source, self.destination, self.at, identity).await?;
        let (sender, connection) = h2::client::handshake(stream).await.map_err(io::Error::other)?;
        let request = Request::post("https://task/").header(RENEWS_HEADER, &self.peer.secret);
        let request = request.body(()).map_err(io::Error::other)?;
        let mut sender = sender.ready().await.map_err(io::Error::other)?;
        let (response, _) = sender.send_request(request, true).map_err(io::Error::other)?;
        let response = tokio::select! {
            response = response => response.map_err(io::Error::other)?,
            _ = connection => return Err(io::ErrorKind::UnexpectedEof.into()),
        };
        if response.status() != StatusCode::OK {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.peer.renew_from(&second.peer);
        Ok(second.own)
    }
}

/// The authenticated clients of this node's inbound tunnels, by destination and by the tunnel's shared
/// secret.
#[derive(Default)]
pub(crate) struct InboundTunnels(Mutex<BTreeMap<(MeshServer, String), Arc<TunnelPeer>>>);

impl InboundTunnels {
    /// Registers an inbound tunnel, so that its client can later present a new certificate for it. The
    /// registration ends when the returned value is dropped.
    pub(super) fn register(&self, destination: MeshServer, peer: TunnelPeer) -> InboundTunnel<'_> {
        let peer = Arc::new(peer);
        lock(&self.0).insert((destination, peer.secret.clone()), peer.clone());
        InboundTunnel {
            peer,
            destination,
            tunnels: self,
        }
    }
}

/// The server's end of a tunnel.
pub(super) struct InboundTunnel<'a> {
    pub(super) peer: Arc<TunnelPeer>,
    destination: MeshServer,
    tunnels: &'a InboundTunnels,
}

impl InboundTunnel<'_> {
    /// Handles a request to reauthenticate an existing tunnel with the client certificate of this connection.
    /// Both must have the same client and destination. Returns `None` for any other kind of request.
    pub(super) fn serve_renewal<B>(&self, request: &Request<B>) -> Option<Response<()>> {
        let secret = request.headers().get(RENEWS_HEADER)?.to_str().unwrap_or_default();
        let key = (self.destination, secret.to_owned());
        let older = lock(&self.tunnels.0).get(&key).cloned();
        let mut response = Response::new(());
        match older.filter(|older| older.identity() == self.peer.identity()) {
            Some(older) => older.renew_from(&self.peer),
            None => *response.status_mut() = StatusCode::FORBIDDEN,
        }
        Some(response)
    }
}

impl Drop for InboundTunnel<'_> {
    fn drop(&mut self) {
        lock(&self.tunnels.0).remove(&(self.destination, self.peer.secret.clone()));
    }
}

#[cfg(test)]
mod tests;
