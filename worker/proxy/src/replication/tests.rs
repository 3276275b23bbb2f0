//! Two tunnels on loopback. The tests play DRBD on both sides, and the attackers.

use super::listener::{MAX_PENDING, bind};
use super::session::{BUFFER_BYTES, FIRST, forward, open_stream};
use super::tls::SessionTls;
use super::*;
use bulkhead_launcher_protocol::tunnel::{SessionStatus, TunnelKey, TunnelRoute};
use futures::FutureExt;
use rustls::sign::CertifiedKey;
use std::net::Ipv4Addr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

const PRIMARY: TunnelKey = TunnelKey([1; 32]);
const SECONDARY: TunnelKey = TunnelKey([2; 32]);
const STRANGER: TunnelKey = TunnelKey([3; 32]);

fn identity(key: &TunnelKey) -> TunnelIdentity {
    TunnelIdentity::new(key).expect("a valid key")
}

/// Returns identities that know the label of `victim`: one with its own public key, and one with that of the victim.
fn impostors(victim: &TunnelKey) -> [TunnelIdentity; 2] {
    let (victim, own) = (identity(victim), identity(&STRANGER).key);
    let forged = Arc::new(CertifiedKey::new(victim.key.cert.clone(), own.key.clone()));
    [own, forged].map(|key| TunnelIdentity {
        key,
        digest: victim.digest,
    })
}

/// Returns an address that belongs to one test of this process.
fn address(test: u32, port: u16) -> SocketAddr {
    let host = (std::process::id() % 4_096) << 4 | test;
    (
        Ipv4Addr::from_bits(Ipv4Addr::new(127, 94, 0, 0).to_bits() | host),
        port,
    )
        .into()
}

fn loopback(test: u32) -> LoopbackAddresses {
    LoopbackAddresses {
        drbd: address(test, 10_290),
        tunnel: address(test, 10_291),
    }
}

async fn soon<T>(step: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(60), step)
        .await
        .expect("the step ends")
}

async fn connect(address: SocketAddr) -> TcpStream {
    soon(async {
        loop {
            match TcpStream::connect(address).await {
                Ok(stream) => return stream,
                Err(_) => sleep(Duration::from_millis(5)).await,
            }
        }
    })
    .await
}

async fn assert_closed(stream: &mut TcpStream) {
    assert_eq!(soon(stream.read(&mut [0])).await.unwrap_or(0), 0);
}

async fn assert_carries(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    soon(futures::future::try_join(
        from.write_all(bytes),
        to.read_exact(&mut received),
    ))
    .await
    .expect("open sockets");
    assert!(received == bytes);
}

struct Node {
    tunnel: ReplicationTunnel,
    key: TunnelKey,
    route: TunnelRoute,
}

impl Node {
    fn new(test: u32, key: TunnelKey, peer: &TunnelKey, side: TunnelSide) -> Self {
        let route = TunnelRoute {
            minor: test,
            session: "one".into(),
            peer_key: identity(peer).digest,
            side,
            may_reconnect: false,
        };
        Self {
            tunnel: ReplicationTunnel::new(loopback),
            key,
            route,
        }
    }

    fn apply(&mut self) {
        let config = TunnelConfig {
            key: self.key.clone(),
            routes: vec![self.route.clone()],
        };
        self.tunnel.configure(&config).expect("a valid configuration");
    }

    async fn wait_for(&self, condition: impl Fn(&SessionStatus) -> bool) {
        let mut status = self.tunnel.status.subscribe();
        soon(status.wait_for(|all| condition(&all.sessions[&self.route.session])))
            .await
            .expect("a running tunnel");
    }

    async fn wait_for_error(&self, part: &str) {
        self.wait_for(|status| status.error.as_ref().is_some_and(|error| error.contains(part)))
            .await;
    }
}

struct Pair {
    primary: Node,
    secondary: Node,
    port: SocketAddr,
    entrance: SocketAddr,
    drbd: TcpListener,
}

impl Pair {
    fn new(test: u32) -> Self {
        let port = address(test, 17_442);
        Self {
            primary: Node::new(test, PRIMARY, &SECONDARY, TunnelSide::Dial(port)),
            secondary: Node::new(test, SECONDARY, &PRIMARY, TunnelSide::Listen(port)),
            port,
            entrance: loopback(test).tunnel,
            drbd: bind(loopback(test).drbd).expect("a free address"),
        }
    }

    /// Applies both routes, and returns the two sockets of the primary's DRBD and of the secondary's.
    async fn establish(&mut self) -> (Vec<TcpStream>, Vec<TcpStream>) {
        self.secondary.apply();
        self.primary.apply();
        let (mut near, mut far) = (Vec::new(), Vec::new());
        for packet in *b"dm" {
            let mut socket = connect(self.entrance).await;
            socket.write_u8(packet).await.expect("an open socket");
            near.push(socket);
        }
        for packet in *b"dm" {
            let (mut socket, _) = soon(self.drbd.accept()).await.expect("a connection");
            assert_eq!(soon(socket.read_u8()).await.ok(), Some(packet));
            far.push(socket);
        }
        (near, far)
    }

    async fn admits(&self, tls: &SessionTls) -> bool {
        soon(Box::pin(open_stream(tls, self.port, FIRST))).await.is_ok()
    }
}

#[test]
fn managers_reserve_the_loopback_ports() {
    assert_eq!(
        [drbd_address(0).port(), tunnel_address(0).port()],
        bulkhead_proto::limits::REPLICATION_LOOPBACK_PORTS
    );
}

#[tokio::test]
async fn busy_stream_yields_after_one_buffer() {
    let (data, mut sent) = (vec![0_u8; 4 * BUFFER_BYTES], Vec::<u8>::new());
    assert!(forward(&data[..], &mut sent).now_or_never().is_none());
    assert_eq!(sent.len(), BUFFER_BYTES);
}

#[tokio::test]
async fn full_data_socket_does_not_delay_the_other_socket() {
    let mut pair = Pair::new(1);
    let (mut near, mut far) = pair.establish().await;
    let data = Vec::from_iter(0..251_u8).repeat(4_000);
    assert_carries(&mut near[0], &mut far[0], &data).await;
    while let Ok(written) = timeout(Duration::from_millis(100), near[0].write_all(&data)).await {
        written.expect("an open socket");
    }
    assert_carries(&mut far[0], &mut near[0], &data).await;
    assert_carries(&mut near[1], &mut far[1], b"ping").await;
    assert_carries(&mut far[1], &mut near[1], b"ack").await;
}

#[tokio::test]
async fn ended_connection_is_replaced_only_if_the_route_may_reconnect() {
    let mut pair = Pair::new(2);
    let (mut near, mut far) = pair.establish().await;
    assert!(TcpStream::connect(pair.entrance).await.is_err());
    far.pop();
    for socket in near.iter_mut().chain(&mut far) {
        assert_closed(socket).await;
    }
    pair.primary.wait_for(|status| status.has_ended).await;
    pair.primary.apply();
    assert!(timeout(3 * RETRY_DELAY, connect(pair.entrance)).await.is_err());
    pair.primary.route.may_reconnect = true;
    pair.establish().await;
}

#[tokio::test]
async fn connection_lasts_as_long_as_its_session() {
    let mut pair = Pair::new(3);
    let (mut near, mut far) = pair.establish().await;
    pair.primary.route.may_reconnect = true;
    pair.primary.apply();
    assert_carries(&mut near[0], &mut far[0], b"write").await;
    pair.secondary.route.session = "two".into();
    pair.secondary.apply();
    assert_closed(&mut far[0]).await;
    pair.primary.wait_for_error("has not accepted the session").await;
    assert!(TcpStream::connect(pair.entrance).await.is_err());
}

#[tokio::test]
async fn only_the_peer_of_the_session_can_replace_a_connection() {
    let mut pair = Pair::new(4);
    let (mut near, mut far) = pair.establish().await;
    let route = &pair.primary.route;
    for impostor in impostors(&PRIMARY) {
        assert!(!pair.admits(&SessionTls::new(&impostor, route)).await);
    }
    let genuine = SessionTls::new(&identity(&PRIMARY), route);
    let other = TunnelRoute {
        session: "two".into(),
        ..route.clone()
    };
    let diverted = SessionTls {
        label: genuine.label,
        ..SessionTls::new(&identity(&PRIMARY), &other)
    };
    assert!(!pair.admits(&diverted).await);
    assert_carries(&mut near[0], &mut far[0], b"write").await;
    assert!(pair.admits(&genuine).await);
    assert_closed(&mut far[0]).await;
}

#[tokio::test]
async fn primary_rejects_a_listener_without_the_pinned_key() {
    let mut pair = Pair::new(5);
    let listener = bind(pair.port).expect("a free address");
    pair.primary.apply();
    for impostor in impostors(&SECONDARY) {
        let (mut stream, _) = soon(listener.accept()).await.expect("a connection");
        stream.read_exact(&mut [0; 32]).await.expect("a label");
        let tls = SessionTls::new(&impostor, &pair.secondary.route);
        assert!(tls.acceptor.accept(stream).await.is_err());
        pair.primary.wait_for_error("invalid peer certificate").await;
    }
    // The failures have not used up the session, and the secondary waits for its port.
    pair.secondary.apply();
    pair.secondary.wait_for_error("could not listen").await;
    drop(listener);
    pair.establish().await;
}

#[tokio::test]
async fn flood_neither_closes_nor_prevents_a_connection() {
    let mut pair = Pair::new(6);
    pair.primary.route.may_reconnect = true;
    let (mut near, mut far) = pair.establish().await;
    let label = SessionTls::new(&identity(&PRIMARY), &pair.primary.route).label;
    let mut floods = Vec::new();
    for opening in [&[0xff; 64][..], &label[..], &[]] {
        let mut flood = Vec::new();
        for _ in 0..MAX_PENDING + 8 {
            let mut stream = connect(pair.port).await;
            stream.write_all(opening).await.expect("an open socket");
            flood.push(stream);
        }
        // The limit closes the oldest connection before its deadline does.
        timeout(SETUP_TIMEOUT / 2, assert_closed(&mut flood[0]))
            .await
            .expect("a limit");
        assert_carries(&mut near[0], &mut far[0], b"write").await;
        floods.push(flood);
    }
    drop(near);
    pair.establish().await;
}
