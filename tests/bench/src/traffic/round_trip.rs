//! The latency of small messages, on new connections and on an open one.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_harness::WAIT_TIMEOUT;
use bulkhead_harness::client::poll_until;
use tokio::time::Instant;

use super::{Endpoint, TcpServer};

pub(crate) const ECHO_PORT: u16 = 7007;
const MESSAGE: [u8; 64] = [7; 64];
/// The number of round trips on the open connection for each new connection. Both then take a similar time.
const ROUND_TRIPS_PER_CONNECTION: usize = 5;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The times that a 64-byte message took to reach the echo server and to return.
#[derive(Debug)]
pub(crate) struct RoundTripTimes {
    /// Each includes opening and closing a connection.
    pub(crate) new_connection: Vec<Duration>,
    pub(crate) open_connection: Vec<Duration>,
}

/// Starts a server that echoes its input (RFC 862).
pub(crate) fn start_echo_server(endpoint: &Endpoint) -> anyhow::Result<TcpServer> {
    TcpServer::start(endpoint, ECHO_PORT, |mut stream| async move {
        let (mut reader, mut writer) = stream.split();
        tokio::io::copy(&mut reader, &mut writer).await.map(drop)
    })
}

/// Waits until an echo server responds. A node learns about a running upstream after a short delay.
pub(crate) async fn wait_for_echo_server(client: &Endpoint) -> anyhow::Result<()> {
    poll_until("the echo server responds", WAIT_TIMEOUT, async || {
        measure_round_trips(client, 1).is_ok()
    })
    .await
}

/// Sends one message at a time to an echo server: first on `connections` new connections, then on an open one.
pub(crate) fn measure_round_trips(client: &Endpoint, connections: usize) -> anyhow::Result<RoundTripTimes> {
    let address = SocketAddr::from((client.ip, ECHO_PORT));
    let measure = || {
        let new_connection = time_each(connections, || echo(&connect(address)?))?;
        let stream = connect(address)?;
        let open_connection = time_each(connections * ROUND_TRIPS_PER_CONNECTION, || echo(&stream))?;
        Ok(RoundTripTimes {
            new_connection,
            open_connection,
        })
    };
    let times = tokio::task::block_in_place(|| client.namespace.run(measure));
    times.with_context(|| format!("the echo server at {address} did not respond"))
}

fn time_each(count: usize, action: impl Fn() -> io::Result<()>) -> io::Result<Vec<Duration>> {
    let time = |_| {
        let start = Instant::now();
        action().map(|()| start.elapsed())
    };
    (0..count).map(time).collect()
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(stream)
}

fn echo(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(&MESSAGE)?;
    stream.read_exact(&mut [0; MESSAGE.len()])
}
