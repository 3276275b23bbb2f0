//! Connects to another service by name and port, as any client would.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::FromRawFd as _;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Tries to connect to an abstract Unix socket, and returns the result as text.
pub fn dial(name: &str) -> String {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr, UnixStream};
    let dialled = SocketAddr::from_abstract_name(name).and_then(|at| UnixStream::connect_addr(&at));
    dialled.map_or_else(|error| error.to_string(), |_| "connected".to_owned())
}

/// Sends an HTTP request to `NAME:PORT`, `NAME:PORT/PATH` or the path of a Unix socket. Returns the last line
/// of the response, or the error. A target with the prefix `udp:` gets a datagram instead, and `ping:NAME` an echo
/// request. `resolve:NAME` returns the name's address.
pub fn call(method: &str, target: &str) -> String {
    if let Some(target) = target.strip_prefix("udp:") {
        return send_datagram(target);
    }
    let response = if let Some(name) = target.strip_prefix("ping:") {
        ping(name)
    } else if let Some(name) = target.strip_prefix("resolve:") {
        resolve(name, 0).map(|address| address.ip().to_string())
    } else if target.starts_with('/') {
        UnixStream::connect(target).and_then(|stream| send_request(stream, method, ""))
    } else {
        call_by_name(method, target)
    };
    match response {
        Ok(response) => response.lines().last().unwrap_or("an empty answer").to_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => "no such name".to_owned(),
        Err(error) => error.kind().to_string(),
    }
}

/// Sends an echo request over IPv4 without any capability, and waits for the reply.
fn ping(name: &str) -> std::io::Result<String> {
    // SAFETY: `socket` takes no pointers.
    let descriptor = unsafe { libc::socket(libc::AF_INET, libc::SOCK_DGRAM, libc::IPPROTO_ICMP) };
    if descriptor < 0 {
        return Err(std::io::Error::last_os_error());
    }
    // SAFETY: the descriptor is open, and nothing else owns it.
    let socket = unsafe { UdpSocket::from_raw_fd(descriptor) };
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    socket.connect(resolve(name, 0)?)?;
    socket.send(b"\x08\0\0\0\0\0\0\x01pong")?;
    let mut reply = [0; 12];
    socket.recv(&mut reply)?;
    Ok(String::from_utf8_lossy(&reply[8..]).into_owned())
}

fn call_by_name(method: &str, target: &str) -> std::io::Result<String> {
    let (authority, path) = target.split_once('/').unwrap_or((target, ""));
    let (name, port) = authority.rsplit_once(':').unwrap_or((authority, ""));
    let stream = connect(name, port.parse().unwrap_or(0))?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    send_request(stream, method, path)
}

/// Parses `target` as `NAME:PORT/WORD`, and sends `WORD` to `NAME:PORT` as a UDP datagram. Returns the
/// response or the error.
pub fn send_datagram(target: &str) -> String {
    let (authority, word) = target.split_once('/').unwrap_or((target, ""));
    let (name, port) = authority.rsplit_once(':').unwrap_or((authority, ""));
    let exchange = || -> std::io::Result<String> {
        let to = resolve(name, port.parse().unwrap_or(0))?;
        let any = match to {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind((any, 0))?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        socket.connect(to)?;
        socket.send(word.as_bytes())?;
        let mut buffer = [0; 1_024];
        let length = socket.recv(&mut buffer)?;
        Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
    };
    exchange().unwrap_or_else(|error| error.kind().to_string())
}

/// Resolves a name to an IPv6 address through DNS.
pub fn resolve_ipv6(name: &str) -> String {
    let address = look_up::<16>(name, 28).map(Ipv6Addr::from);
    address.map_or_else(|error| error.kind().to_string(), |address| address.to_string())
}

/// Sends a raw DNS query and returns the last record of the given type (RFC 1035, RFC 3596).
fn look_up<const BYTES: usize>(name: &str, record: u8) -> std::io::Result<[u8; BYTES]> {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        query.push(u8::try_from(label.len()).map_err(|_| ErrorKind::InvalidInput)?);
        query.extend(label.as_bytes());
    }
    query.extend([0, 0, record, 0, 1]);
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(Duration::from_secs(30)))?; // the node's proxy may still be starting
    socket.connect((Ipv4Addr::new(127, 0, 0, 11), 53))?;
    socket.send(&query)?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response)?;
    let (answers, data) = (&response[6..8], response[..length].last_chunk());
    let data = data.filter(|_| answers != [0, 0]);
    Ok(*data.ok_or(ErrorKind::NotFound)?)
}

/// Opens a TCP connection to a service.
pub fn connect(name: &str, port: u16) -> std::io::Result<TcpStream> {
    TcpStream::connect_timeout(&resolve(name, port)?, Duration::from_secs(5))
}

fn resolve(name: &str, port: u16) -> std::io::Result<SocketAddr> {
    let hosts = std::fs::read_to_string("/etc/hosts")?;
    let known = hosts.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let address = words.next()?;
        words.any(|word| word == name).then_some(address)
    });
    let address = match known.unwrap_or(name).parse() {
        Ok(address) => address,
        Err(_) => Ipv4Addr::from(look_up::<4>(name, 1)?).into(),
    };
    Ok(SocketAddr::new(address, port))
}

fn send_request(mut stream: impl Read + Write, method: &str, path: &str) -> std::io::Result<String> {
    // Use a single write: a server that closes after a partial read would reset the connection.
    stream.write_all(format!("{method} /{path} HTTP/1.0\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}
