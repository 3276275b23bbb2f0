//! A server and a client that hold many idle connections.

use crate::call;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::Mutex;

const IDLE_PORT: u16 = 11;

/// Accepts connections on port 11, sends one byte on each, and keeps them open.
pub fn run_server() {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, IDLE_PORT)).expect("the port is free");
    let mut kept = Vec::new();
    for mut client in listener.incoming().flatten() {
        let _ = client.write_all(&[7]); // a closed connection is kept like the others
        kept.push(client);
    }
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
