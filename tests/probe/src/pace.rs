//! Measures connection latency and throughput from inside a task.

use crate::call;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::{Mutex, Once};
use std::time::{Duration, Instant};

/// The payload that is echoed.
const PAYLOAD: [u8; 64] = [7; 64];
const ECHO_PORT: u16 = 7;
const DISCARD_PORT: u16 = 9;
/// The port for idle connections. The server sends one byte on each connection and then keeps it open.
const IDLE_PORT: u16 = 11;
/// The duration of the throughput test.
const THROUGHPUT_DURATION: Duration = Duration::from_secs(2);

/// Runs three TCP servers for benchmarks. Port 7 echoes its input (RFC 862). Port 9 discards its input (RFC
/// 863) and finally replies with the byte count. Port 11 keeps connections open and idle.
pub fn run_server() {
    serve(listen());
}

fn listen() -> [TcpListener; 3] {
    [ECHO_PORT, DISCARD_PORT, IDLE_PORT]
        .map(|port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).expect("the port is free"))
}

fn serve([echo, discard, idle]: [TcpListener; 3]) {
    std::thread::spawn(move || {
        let mut kept = Vec::new();
        for mut client in idle.incoming().flatten() {
            let _ = client.write_all(&PAYLOAD[..1]); // a closed connection is kept like the others
            kept.push(client);
        }
    });
    std::thread::spawn(move || {
        for mut client in discard.incoming().flatten() {
            std::thread::spawn(move || {
                let (mut part, mut bytes) = (vec![0; 1 << 20], 0_u64);
                while let Ok(read @ 1..) = client.read(&mut part) {
                    bytes += read as u64;
                }
                let _ = client.write_all(&bytes.to_be_bytes()); // the client may have disconnected
            });
        }
    });
    for client in echo.incoming().flatten() {
        std::thread::spawn(move || {
            let _ = client.set_nodelay(true);
            std::io::copy(&mut &client, &mut &client)
        });
    }
}

/// Measures the latency and throughput of a service that runs [`run_server`]. Returns the median and p99 time
/// of a 64-byte round trip in microseconds, first on new connections and then on an open connection. Also
/// returns the throughput in bits per second. If `name` is `localhost`, this process runs the server itself,
/// which gives a baseline without a proxy.
pub fn measure(name: &str, count: usize) -> std::io::Result<String> {
    static LOCAL_SERVER: Once = Once::new();
    if name == "localhost" {
        LOCAL_SERVER.call_once(|| {
            let listeners = listen();
            std::thread::spawn(move || serve(listeners));
        });
    }
    let connect = || {
        let stream = call::connect(name, ECHO_PORT)?;
        stream.set_nodelay(true)?;
        Ok::<_, std::io::Error>(stream)
    };
    let mut word = PAYLOAD;
    let mut both_ways = |stream: &mut TcpStream| {
        stream.write_all(&PAYLOAD)?;
        stream.read_exact(&mut word)
    };
    let (mut new, mut open) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let start = Instant::now();
        both_ways(&mut connect()?)?;
        new.push(start.elapsed());
    }
    let mut stream = connect()?;
    for _ in 0..count * 5 {
        let start = Instant::now();
        both_ways(&mut stream)?;
        open.push(start.elapsed());
    }
    let mut bulk = call::connect(name, DISCARD_PORT)?;
    let (part, start) = (vec![7; 1 << 20], Instant::now());
    while start.elapsed() < THROUGHPUT_DURATION {
        bulk.write_all(&part)?;
    }
    bulk.shutdown(std::net::Shutdown::Write)?;
    let mut bytes = [0; 8];
    bulk.read_exact(&mut bytes)?;
    let rate = u64::from_be_bytes(bytes) as f64 * 8.0 / start.elapsed().as_secs_f64();
    let [(a, b), (c, d)] = [new, open].map(percentiles);
    Ok(format!("{a} {b} {c} {d} {rate:.0}"))
}

/// Opens `count` more idle connections to a service that runs [`run_server`], and reads one byte on each.
/// Returns the total number kept open.
pub fn open_idle_connections(name: &str, count: usize) -> std::io::Result<usize> {
    static IDLE_CONNECTIONS: Mutex<Vec<TcpStream>> = Mutex::new(Vec::new());
    let mut kept = IDLE_CONNECTIONS.lock().expect("the lock is not poisoned");
    for _ in 0..count {
        let mut stream = call::connect(name, IDLE_PORT)?;
        stream.read_exact(&mut [0])?;
        kept.push(stream);
    }
    Ok(kept.len())
}

/// Returns the median and the 99th percentile, in microseconds.
fn percentiles(mut times: Vec<Duration>) -> (u128, u128) {
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() * percent / 100).min(times.len() - 1)].as_micros();
    (at(50), at(99))
}
