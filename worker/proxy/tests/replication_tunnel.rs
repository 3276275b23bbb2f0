//! Runs the replication tunnel as a confined process. The test plays the launchers and DRBD.

use bulkhead_launcher_protocol::connection::{SeqpacketConnection, listen};
use bulkhead_launcher_protocol::tunnel::{
    TUNNEL_FLAG, TunnelConfig, TunnelKey, TunnelRoute, TunnelSide, TunnelStatus, drbd_address, tunnel_address,
};
use rustix::net::SocketType;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

struct TunnelProcess {
    child: Child,
    socket: PathBuf,
    key: TunnelKey,
}

impl TunnelProcess {
    fn start(socket: PathBuf, key: TunnelKey) -> io::Result<Self> {
        let child = Command::new(env!("CARGO_BIN_EXE_bulkhead-proxy"))
            .arg(TUNNEL_FLAG)
            .stdin(listen(&socket, SocketType::SEQPACKET, 0o600)?)
            .kill_on_drop(true)
            .spawn()?;
        Ok(Self { child, socket, key })
    }

    /// Acts as a launcher that starts, sends its routes and exits.
    fn configure(&self, routes: Vec<TunnelRoute>) -> io::Result<TunnelStatus> {
        let launcher = SeqpacketConnection::connect(&self.socket)?;
        let key = self.key.clone();
        launcher.send(&TunnelConfig { key, routes }, &[])?;
        Ok(launcher.wait()?.ok_or(io::ErrorKind::UnexpectedEof)?.0)
    }
}

#[tokio::test]
async fn confined_tunnel_keeps_its_connection_while_launchers_restart() -> io::Result<()> {
    if !bulkhead_test_requirements::has_root() {
        return Ok(());
    }
    timeout(Duration::from_secs(60), replicate()).await?
}

async fn replicate() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let primary = TunnelProcess::start(directory.path().join("1"), TunnelKey([1; 32]))?;
    let secondary = TunnelProcess::start(directory.path().join("2"), TunnelKey([2; 32]))?;
    let minor = std::process::id() % 65_536;
    let port = SocketAddr::from((*drbd_address(minor).ip(), 17_442));
    let route_to = |peer: &TunnelProcess, side| {
        let peer_key = peer.configure(Vec::new())?.key_digest;
        io::Result::Ok(vec![TunnelRoute {
            minor,
            session: "one".into(),
            peer_key,
            side,
            may_reconnect: false,
        }])
    };
    let dialing = route_to(&secondary, TunnelSide::Dial(port))?;
    secondary.configure(route_to(&primary, TunnelSide::Listen(port))?)?;
    primary.configure(dialing.clone())?;

    let drbd = TcpListener::bind(drbd_address(minor)).await?;
    let mut near = Vec::new();
    while near.len() < 2 {
        match TcpStream::connect(tunnel_address(minor)).await {
            Ok(mut socket) => {
                socket.write_u8(1).await?;
                near.push(socket);
            }
            Err(_) => sleep(Duration::from_millis(5)).await,
        }
    }
    let (mut far, _) = drbd.accept().await?;
    assert_eq!(far.read_u8().await?, 1);
    primary.configure(dialing)?;
    far.write_u8(2).await?;
    assert_eq!(near[0].read_u8().await?, 2);

    let pid = primary.child.id().expect("a running process");
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    for line in ["Seccomp:\t2", "NoNewPrivs:\t1", "CapEff:\t0000000000000400"] {
        assert!(status.contains(line), "{line} is not in {status}");
    }
    Ok(())
}
