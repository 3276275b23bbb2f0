//! An HTTP/1 server with the parsing flaws that request smuggling exploits. It records the head of each request.
//!
//! The path selects a flaw: `/length` prefers the last `Content-Length` to chunks, `/lazy` does not read the body, and
//! `/hang` never responds. `/seen` returns and forgets the recorded heads, once all other connections have ended.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

static HEADS: Mutex<String> = Mutex::new(String::new());
static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Serves port 80 until the process is terminated.
pub fn run_server() {
    crate::serve::exit_on_sigterm();
    let listener = TcpListener::bind("0.0.0.0:80").expect("port 80 is free");
    for connection in listener.incoming().flatten() {
        CONNECTIONS.fetch_add(1, Ordering::SeqCst);
        std::thread::spawn(move || {
            let _ = serve(&connection); // the client has disconnected
            CONNECTIONS.fetch_sub(1, Ordering::SeqCst);
        });
    }
}

fn serve(mut connection: &TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(connection);
    loop {
        let mut head = read_section(&mut reader)?;
        let Some(path) = head.split(' ').nth(1).map(str::to_owned) else {
            continue;
        };
        if path == "/seen" {
            while CONNECTIONS.load(Ordering::SeqCst) > 1 {
                std::thread::sleep(Duration::from_millis(10));
            }
            return connection.write_all(std::mem::take(&mut *HEADS.lock().unwrap()).as_bytes());
        }
        let trailers = skip_body(&mut reader, &head, &path);
        head.push_str(trailers.as_deref().unwrap_or_default());
        HEADS.lock().unwrap().push_str(&format!("{head}\n"));
        trailers?;
        let response = if head.contains("h2c") {
            "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n".to_owned()
        } else {
            format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{path}", path.len())
        };
        if path != "/hang" {
            let _ = connection.write_all(response.as_bytes()); // the buffered requests count even if the client has left
        }
        if head.contains("\nconnection: close") {
            return Ok(());
        }
    }
}

/// Reads a request's body, and returns its trailers.
fn skip_body(reader: &mut impl BufRead, head: &str, path: &str) -> io::Result<String> {
    let length = head.lines().rev().find_map(|line| {
        line.replace('_', "-")
            .strip_prefix("content-length:")?
            .trim()
            .parse()
            .ok()
    });
    if path == "/lazy" {
        return Ok(String::new());
    }
    if !head.contains("chunked") || (path == "/length" && length.is_some()) {
        io::copy(&mut reader.take(length.unwrap_or(0)), &mut io::sink())?;
        return Ok(String::new());
    }
    loop {
        let line = read_line(reader)?;
        let digits = line.chars().map_while(|digit| digit.to_digit(16));
        match digits.fold(0, |size: u64, digit| (size << 4) | u64::from(digit)) {
            0 => return read_section(reader),
            size => io::copy(&mut reader.take(size), &mut io::sink())?,
        };
        read_line(reader)?;
    }
}

/// Reads lines up to an empty one.
fn read_section(reader: &mut impl BufRead) -> io::Result<String> {
    let mut section = String::new();
    loop {
        match read_line(reader)?.as_str() {
            "" => return Ok(section),
            line => section.extend([line, "\n"]),
        }
    }
}

/// Reads a line that ends with LF or CRLF, and returns it in lower case.
fn read_line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    match reader.read_until(b'\n', &mut line)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(String::from_utf8_lossy(&line).trim_end().to_lowercase()),
    }
}
