//! A web server for the demo and for inspecting a running task.

use crate::{call, idle, inspect};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The size limit of a request. It is small because only the request line is used.
const MAX_REQUEST_BYTES: u64 = 8_192;

/// Serves until the process is terminated.
pub fn serve(address: IpAddr, port: u16, descriptors: &[i32]) {
    let listener = match TcpListener::bind((address, port)) {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("could not listen on port {port}: {error}");
            std::process::exit(1)
        }
    };
    exit_on_sigterm();
    if let Ok(socket) = UdpSocket::bind((address, port)) {
        std::thread::spawn(move || echo(&socket));
    }
    println!("listening on port {port}");
    for connection in listener.incoming().flatten() {
        let descriptors = descriptors.to_vec();
        OPEN_CONNECTIONS.fetch_add(1, Ordering::SeqCst);
        std::thread::spawn(move || {
            let _ = handle_connection(connection, &descriptors); // the client may have disconnected
            OPEN_CONNECTIONS.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

/// Responds to each datagram with its contents and its source address.
fn echo(socket: &UdpSocket) {
    let mut payload = [0; 1_024];
    while let Ok((length, from)) = socket.recv_from(&mut payload) {
        let payload = String::from_utf8_lossy(&payload[..length]);
        let _ = socket.send_to(format!("{payload} from {}", from.ip()).as_bytes(), from); // the client may be gone
    }
}

/// Installs a handler for SIGTERM, without which PID 1 of a namespace does not get that signal.
pub fn exit_on_sigterm() {
    // SAFETY: `end` only reads an atomic and calls poll and _exit, which are async-signal-safe.
    unsafe { libc::signal(libc::SIGTERM, end as *const () as libc::sighandler_t) };
}

static OPEN_CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Exits once the accepted requests are answered, or after half a second.
extern "C" fn end(_: libc::c_int) {
    for _ in (0..50).take_while(|_| OPEN_CONNECTIONS.load(Ordering::SeqCst) > 0) {
        // SAFETY: without descriptors, `poll` only waits.
        unsafe { libc::poll(std::ptr::null_mut(), 0, 10) };
    }
    // SAFETY: `_exit` has no conditions.
    unsafe { libc::_exit(0) }
}

fn handle_connection(mut connection: TcpStream, descriptors: &[i32]) -> std::io::Result<()> {
    connection.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut reader = BufReader::new(connection.try_clone()?.take(MAX_REQUEST_BYTES));
    let mut request = String::new();
    reader.read_line(&mut request)?;
    let mut line = String::new();
    while reader.read_line(&mut line)? > 2 {
        line.clear();
    }
    let mut words = request.split(' ');
    let method = words.next().unwrap_or("GET").to_owned();
    let path = words.next().unwrap_or("/").to_owned();
    println!("{method} {path}");
    let (status, kind, body) = match path.as_str() {
        "/" => ("200 OK", "text/plain", greeting()),
        "/health" => ("200 OK", "text/plain", "ok\n".to_owned()),
        "/append" => match append_to_volume() {
            Ok(()) => ("200 OK", "text/plain", "ok\n".to_owned()),
            Err(error) => ("507 Insufficient Storage", "text/plain", format!("{error}\n")),
        },
        "/inspect" => ("200 OK", "application/json", inspect::inspect(descriptors) + "\n"),
        "/caller" => (
            "200 OK",
            "text/plain",
            format!("{}\n", connection.peer_addr()?.ip().to_canonical()),
        ),
        path if path.starts_with("/stay/") => {
            let (name, count) = path[6..].split_once('/').unwrap_or((&path[6..], ""));
            let count = count.parse().unwrap_or(100);
            let result = idle::open_idle_connections(name, count).map(|kept| kept.to_string());
            (
                "200 OK",
                "text/plain",
                result.unwrap_or_else(|error| error.to_string()) + "\n",
            )
        }
        // Healthy only if the upstream responds with "ok".
        path if path.starts_with("/relay/") => match call::call(&method, &path[7..]).as_str() {
            "ok" => ("200 OK", "text/plain", "ok\n".to_owned()),
            response => ("502 Bad Gateway", "text/plain", format!("{response}\n")),
        },
        path if path.starts_with("/ask/") => ("200 OK", "text/plain", call::resolve_ipv6(&path[5..]) + "\n"),
        path if path.starts_with("/say/") => ("200 OK", "text/plain", call::send_datagram(&path[5..]) + "\n"),
        // Forward the request with its own method.
        path if path.starts_with("/call/") => {
            let response = call::call(&method, &path[6..]);
            ("200 OK", "text/plain", response + "\n")
        }
        path => match path
            .strip_prefix("/secret/")
            .filter(|name| !name.contains('/') && *name != "..")
        {
            Some(name) => match std::fs::read_to_string(format!("/run/secrets/{name}")) {
                Ok(value) => ("200 OK", "text/plain", value),
                Err(error) => ("404 Not Found", "text/plain", format!("{error}\n")),
            },
            None => ("404 Not Found", "text/plain", "nothing here\n".to_owned()),
        },
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    connection.write_all(head.as_bytes())?;
    connection.write_all(body.as_bytes())
}

fn append_to_volume() -> std::io::Result<()> {
    let mut file = std::fs::File::options()
        .create(true)
        .append(true)
        .open("/data/appended")?;
    file.write_all(&[1; 16 << 10])
}

fn greeting() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    format!("hello from {}\n", host.trim())
}
