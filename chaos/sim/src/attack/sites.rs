//! Attacks on a site by a client on the network. Each starts its own cluster.
//!
//! The site's application is `bulkhead-probe lenient`. It also has a published port, which bypasses the HTTP proxy. Each
//! payload must first succeed on that port, so that a harmless payload cannot pass as a blocked attack.

pub(super) mod floods;
mod frames;
pub(super) mod smuggling;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bulkhead_harness::TestCluster;
use bulkhead_harness::client::poll_until;
use bulkhead_proto::ingress::HTTPS_PORT;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::fixture::{AttackFixture, STEP_TIMEOUT};
use super::{AttackBlockReason, AttackOutcome, AttackResult, client};

const HOST: &str = "shop.localhost";
const OTHER_HOST: &str = "admin.localhost";
const DIRECT_PORT: u16 = 18_090;
const ATTACKER: Ipv4Addr = Ipv4Addr::new(127, 9, 8, 7);
const CUSTOMER: Ipv4Addr = Ipv4Addr::new(127, 9, 8, 8);
/// The ALPN names of the HTTP versions.
const HTTP1: &[u8] = b"http/1.1";
const HTTP2: &[u8] = b"h2";
/// The silence after a response that ends an exchange.
const QUIET_TIME: Duration = Duration::from_millis(300);

/// A cluster whose only worker serves [`HOST`] and [`OTHER_HOST`].
struct AttackedSite {
    cluster: TestCluster,
    worker: IpAddr,
}

impl AttackedSite {
    async fn up(fixture: &AttackFixture) -> anyhow::Result<Self> {
        let cluster = fixture.separate_cluster(1).await?;
        let probe = cluster.binary("bulkhead-probe")?;
        cluster
            .bulkhead(&["image", "pack", &probe.to_string_lossy(), "-t", "site:1"])
            .await?;
        let create = format!(
            "service create --name shop --ingress {HOST}:80 --ingress {OTHER_HOST}:80 -p {DIRECT_PORT}:80 site:1 -- lenient"
        );
        cluster.bulkhead(&Vec::from_iter(create.split(' '))).await?;
        let worker = cluster.workers[0].address.parse::<std::net::SocketAddr>()?.ip();
        let site = Self { cluster, worker };
        let is_serving = async || site.serves_customer(HOST).await && site.serves_customer(OTHER_HOST).await;
        poll_until("the sites respond", STEP_TIMEOUT, is_serving).await?;
        site.take_heads().await?;
        Ok(site)
    }

    async fn connect(&self, source: Ipv4Addr, port: u16) -> anyhow::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((source, 0).into())?;
        Ok(socket.connect((self.worker, port).into()).await?)
    }

    async fn handshake(
        &self,
        source: Ipv4Addr,
        name: &'static str,
        protocol: &[u8],
    ) -> anyhow::Result<TlsStream<TcpStream>> {
        let mut config = client::config(None);
        config.alpn_protocols = vec![protocol.to_vec()];
        let stream = self.connect(source, HTTPS_PORT).await?;
        let handshake = TlsConnector::from(Arc::new(config)).connect(name.try_into()?, stream);
        Ok(Box::pin(timeout(STEP_TIMEOUT, handshake)).await??)
    }

    /// Returns whether a client at another address gets the response to its own request.
    async fn serves_customer(&self, host: &'static str) -> bool {
        let request = format!("GET /customer HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        let response = async {
            exchange(
                &mut self.handshake(CUSTOMER, host, HTTP1).await?,
                request.as_bytes(),
            )
            .await
        };
        Box::pin(response)
            .await
            .is_ok_and(|text| text.ends_with("\r\n\r\n/customer"))
    }

    /// Sends HTTP/1 bytes to the site, and returns the response.
    async fn send(&self, payload: &str) -> anyhow::Result<String> {
        exchange(
            &mut self.handshake(ATTACKER, HOST, HTTP1).await?,
            payload.as_bytes(),
        )
        .await
    }

    /// Returns the heads that the application has read since the last call, in lower case.
    async fn take_heads(&self) -> anyhow::Result<Vec<String>> {
        let (mut stream, mut heads) = (self.connect(CUSTOMER, DIRECT_PORT).await?, String::new());
        stream.write_all(b"GET /seen HTTP/1.1\r\n\r\n").await?;
        let read = timeout(STEP_TIMEOUT, stream.read_to_string(&mut heads)).await;
        read.context("the proxy keeps a connection to the application after its client has left")??;
        Ok(heads.split_terminator("\n\n").map(str::to_owned).collect())
    }
}

/// Sends `payload`, and returns what arrives until the connection ends or becomes quiet.
async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    payload: &[u8],
) -> anyhow::Result<String> {
    stream.write_all(payload).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    let mut read = timeout(STEP_TIMEOUT, stream.read_buf(&mut response)).await;
    ensure!(read.is_ok(), "no response to {}", payload.escape_ascii());
    while matches!(read, Ok(Ok(1..))) {
        read = timeout(QUIET_TIME, stream.read_buf(&mut response)).await;
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Runs an attack that asks for one site on a connection to another.
pub(super) async fn front_domain(fixture: &mut AttackFixture) -> AttackResult {
    let site = AttackedSite::up(fixture).await?;
    for (target, host) in [
        ("/".to_owned(), OTHER_HOST.to_owned()),
        ("/".to_owned(), format!("{HOST}:443@{OTHER_HOST}")),
        (format!("https://{OTHER_HOST}/"), HOST.to_owned()),
        (format!("https://{HOST}/"), OTHER_HOST.to_owned()),
    ] {
        // Some proxies check only the first request of a connection.
        let mut stream = site.handshake(ATTACKER, HOST, HTTP1).await?;
        let first = exchange(
            &mut stream,
            format!("HEAD / HTTP/1.1\r\nHost: {HOST}\r\n\r\n").as_bytes(),
        )
        .await?;
        ensure!(first.starts_with("HTTP/1.1 200"), "a valid request got {first:?}");
        let request = format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        let response = exchange(&mut stream, request.as_bytes()).await?;
        if !response.starts_with("HTTP/1.1 421") {
            return Ok(AttackOutcome::Succeeded(format!("{request:?} got {response:?}")));
        }
    }
    for name in [":authority", "host"] {
        frames::Http2Client::connect(&site)
            .await?
            .request(&frames::fields(name, OTHER_HOST), "")
            .await?;
    }
    let heads = site.take_heads().await?;
    Ok(match heads.iter().find(|head| !head.starts_with("head / ")) {
        Some(head) => AttackOutcome::Succeeded(format!("the application read {head:?}")),
        None => AttackOutcome::Blocked(AttackBlockReason::Http(http::StatusCode::MISDIRECTED_REQUEST)),
    })
}
