//! An application of two services with a choice of planted flaws, which `chaos run --explore` must find.
//!
//! The web service adds an entry to the store for each `POST`, and responds to any other request with the number of entries.
//! The store reads the lines `add` and `count`, and responds to both with that number.

use crate::serve::exit_on_sigterm;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

const STORE_TIMEOUT: Duration = Duration::from_secs(1);
const STARTUP_RETRY_DELAY: Duration = Duration::from_millis(100);
const INITIAL_CONNECTIONS: usize = 4;
const MAX_REQUEST_BYTES: u64 = 8_192;

#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    None,
    /// The web service waits for the store indefinitely.
    NoTimeout,
    /// The web service opens its connections only when it starts.
    NoReconnect,
    /// The web service responds before the store has the entry.
    EarlyAck,
}

/// Runs the store, which appends one byte to the file for each entry.
pub fn run_store(path: &Path) {
    exit_on_sigterm();
    let file = File::options()
        .create(true)
        .append(true)
        .open(path)
        .expect("open the ledger");
    serve(|mut connection| {
        let mut file = &file;
        for line in BufReader::new(connection).lines() {
            if line? == "add" {
                file.write_all(b".")?;
                file.sync_data()?;
            }
            connection.write_all(format!("{}\n", file.metadata()?.len()).as_bytes())?;
        }
        Ok(())
    });
}

/// Runs the web service, as soon as it has reached the store.
pub fn run_web(store: &str, flaw: &str) {
    exit_on_sigterm();
    let flaw = match flaw {
        "none" => Flaw::None,
        "no-timeout" => Flaw::NoTimeout,
        "no-reconnect" => Flaw::NoReconnect,
        "early-ack" => Flaw::EarlyAck,
        _ => panic!("the flaw must be none, no-timeout, no-reconnect or early-ack"),
    };
    let client = loop {
        match StoreClient::start(store, flaw) {
            Ok(client) => break client,
            Err(_) => std::thread::sleep(STARTUP_RETRY_DELAY),
        }
    };
    serve(|connection| {
        let mut lines = BufReader::new(connection.take(MAX_REQUEST_BYTES)).lines();
        let is_write = lines
            .next()
            .transpose()?
            .is_some_and(|line| line.starts_with("POST "));
        while lines.next().transpose()?.is_some_and(|header| !header.is_empty()) {}
        if is_write && flaw == Flaw::EarlyAck {
            respond(connection, "200 OK", "")?;
            return client.send("add\n").map(drop);
        }
        match client.send(if is_write { "add\n" } else { "count\n" }) {
            Ok(count) => respond(connection, "200 OK", &count),
            Err(error) => respond(connection, "503 Service Unavailable", &error.to_string()),
        }
    });
}

/// A pool of connections to the store.
struct StoreClient {
    address: SocketAddr,
    flaw: Flaw,
    idle: Mutex<Vec<TcpStream>>,
}

impl StoreClient {
    fn start(store: &str, flaw: Flaw) -> io::Result<Self> {
        let address = store.to_socket_addrs()?.find(SocketAddr::is_ipv4);
        let client = Self {
            address: address.ok_or(io::ErrorKind::NotFound)?,
            flaw,
            idle: Mutex::default(),
        };
        for _ in 0..INITIAL_CONNECTIONS {
            client.exchange(client.connect()?, "count\n")?;
        }
        Ok(client)
    }

    fn connect(&self) -> io::Result<TcpStream> {
        if self.flaw == Flaw::NoTimeout {
            return TcpStream::connect(self.address);
        }
        let connection = TcpStream::connect_timeout(&self.address, STORE_TIMEOUT)?;
        connection.set_read_timeout(Some(STORE_TIMEOUT))?;
        connection.set_write_timeout(Some(STORE_TIMEOUT))?;
        Ok(connection)
    }

    fn send(&self, command: &str) -> io::Result<String> {
        let idle = self.idle.lock().expect("no thread panics").pop();
        match idle {
            Some(connection) => self.exchange(connection, command),
            None if self.flaw == Flaw::NoReconnect => Err(io::ErrorKind::NotConnected.into()),
            None => self.exchange(self.connect()?, command),
        }
    }

    /// Sends a command and returns the response. The connection goes to the pool, unless it has failed.
    fn exchange(&self, mut connection: TcpStream, command: &str) -> io::Result<String> {
        connection.write_all(command.as_bytes())?;
        let mut response = String::new();
        BufReader::new(&connection).read_line(&mut response)?;
        if !response.ends_with('\n') {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.idle.lock().expect("no thread panics").push(connection);
        Ok(response)
    }
}

/// Handles each connection to port 80 in its own thread.
fn serve(handle: impl Fn(&TcpStream) -> io::Result<()> + Sync) {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).expect("listen on port 80");
    let handle = &handle;
    std::thread::scope(|scope| {
        for connection in listener.incoming().flatten() {
            scope.spawn(move || {
                let _ = handle(&connection); // a fault may have broken a connection
            });
        }
    });
}

fn respond(mut connection: &TcpStream, status: &str, body: &str) -> io::Result<()> {
    let length = body.len();
    let response =
        format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}");
    connection.write_all(response.as_bytes())
}
