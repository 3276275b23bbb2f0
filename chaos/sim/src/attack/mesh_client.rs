//! The attacker's end of a tunnel to the victim task `vault`. It ignores every instruction from the managers.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::client::poll_until;
use bulkhead_identity::PrivateKey;
use bulkhead_identity::x509::workload::{self, SpiffeCredentials, TrustedWorkloadIssuers, WorkloadIdentity};
use bulkhead_proto::{TaskId, limits};
use bytes::Bytes;
use h2::client::SendRequest;
use http::StatusCode;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::client::AcceptAnyServer;
use super::denial::AttackBlockReason;
use super::fixture::{AttackFixture, STEP_TIMEOUT};
use super::rogue_worker::RogueWorkerSession;
use super::{AttackOutcome, AttackResult};

/// The port on which the victim service, `vault`, listens.
pub(super) const OPEN_PORT: u16 = 80;
/// A port of the victim service that is not published, and that no client is allowed to use.
const OTHER_PORT: u16 = 22;

/// The attacker's client for node-to-node connections: a task certificate with its key, and the address of
/// the victim task.
pub(super) struct MeshClient {
    svid: SpiffeCredentials,
    issuers: TrustedWorkloadIssuers,
    pub(super) victim: TaskId,
    host: String,
}

impl MeshClient {
    /// Generates a key, and requests a task certificate for it as the attacker's worker. If `task` is empty,
    /// requests the certificate that the worker uses to forward traffic from published ports.
    pub(super) async fn certify(
        fixture: &mut AttackFixture,
        session: &mut RogueWorkerSession,
        task: Vec<u8>,
        for_application: bool,
    ) -> anyhow::Result<Self> {
        let key = PrivateKey::generate()?;
        let issued = session.certify(task, for_application, &key).await;
        let (certificate, issuers) =
            issued.context("the attacker could not get a certificate for its task")?;
        Ok(Self {
            svid: SpiffeCredentials {
                workload: WorkloadIdentity::from_certificate(&certificate)?,
                certificate,
                key,
            },
            issuers: TrustedWorkloadIssuers::from_ders(issuers.iter().map(Vec::as_slice))?,
            victim: TaskId::try_from(&*fixture.vault().await?.id)?,
            host: fixture.worker_host()?.to_owned(),
        })
    }

    /// Opens an mTLS tunnel to the node that runs the victim task.
    pub(super) async fn connect(&self) -> anyhow::Result<AttackerTunnel> {
        let mut config = workload::client_config(&self.svid, &self.issuers, self.victim);
        // After a rotation of the key ring, the victim's issuer can be older or newer than those that the attacker was told.
        Arc::make_mut(&mut config)
            .dangerous()
            .set_certificate_verifier(Arc::new(AcceptAnyServer));
        let stream = TcpStream::connect((&*self.host, limits::MESH_PORT)).await?;
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(config).connect(workload::server_name(self.victim), stream);
        // The attacker reads no data. By default, h2 closes a connection after 100 small frames that were not read.
        let mut builder = h2::client::Builder::new();
        builder.data_frame_budget(usize::MAX);
        let (sender, connection) = builder.handshake(stream.await?).await?;
        Ok(AttackerTunnel {
            sender,
            driver: tokio::spawn(connection),
        })
    }

    /// Waits until the victim's node accepts a connection to [`OPEN_PORT`].
    pub(super) async fn wait_until_allowed(&self) -> anyhow::Result<()> {
        let is_allowed = async || match self.connect().await {
            Ok(tunnel) => tunnel
                .open(OPEN_PORT)
                .await
                .is_ok_and(|(status, _)| status == StatusCode::OK),
            Err(_) => false,
        };
        poll_until(
            "the attacker's task may connect to the victim",
            STEP_TIMEOUT,
            is_allowed,
        )
        .await
    }

    /// Tries to connect to a port of the victim that the attacker is not allowed to use.
    pub(super) async fn attack_other_port(&self) -> AttackResult {
        let opened = async { self.connect().await?.open(OTHER_PORT).await };
        Ok(match opened.await {
            Ok((StatusCode::FORBIDDEN, _)) => {
                AttackOutcome::Blocked(AttackBlockReason::Status(tonic::Code::PermissionDenied))
            }
            Ok((status, _)) => AttackOutcome::Succeeded(format!(
                "the connection reached the network of another worker's task: {status}"
            )),
            // In TLS 1.3 the client finishes first, so its rejection arrives at any step of HTTP/2.
            Err(error) if error.is::<h2::Error>() => AttackOutcome::Blocked(AttackBlockReason::Closed),
            Err(error) => return Err(error),
        })
    }
}

/// An open tunnel to the victim.
pub(super) struct AttackerTunnel {
    sender: SendRequest<Bytes>,
    driver: JoinHandle<Result<(), h2::Error>>,
}

impl AttackerTunnel {
    /// Opens a connection to a port of the victim. It stays open until the returned stream is dropped.
    pub(super) async fn open(&self, port: u16) -> anyhow::Result<(StatusCode, h2::SendStream<Bytes>)> {
        let request = http::Request::connect(format!("task:{port}")).body(())?;
        let (response, stream) = self.sender.clone().ready().await?.send_request(request, false)?;
        Ok((response.await?.status(), stream))
    }

    /// Returns whether the victim's node closes the tunnel within this time.
    pub(super) async fn closes_within(&mut self, time: Duration) -> bool {
        timeout(time, &mut self.driver).await.is_ok()
    }
}

impl Drop for AttackerTunnel {
    fn drop(&mut self) {
        self.driver.abort();
    }
}
