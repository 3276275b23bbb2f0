//! A minimal HTTP/1.0 client for the conformance suite's server on this host, and the encoding of URLs.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, bail};

const READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HEADER_BYTES: u64 = 16 << 10;

/// Returns at most `max_bytes` of the body at `url`, or `None` if the server does not have it.
pub(crate) fn get(url: &str, max_bytes: u64) -> anyhow::Result<Option<Vec<u8>>> {
    let parts = url.strip_prefix("http://").and_then(|rest| rest.split_once('/'));
    let (authority, path) = parts.with_context(|| format!("{url} is not an http:// URL"))?;
    let mut stream = TcpStream::connect(authority)?;
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    stream.write_all(format!("GET /{path} HTTP/1.0\r\nHost: {authority}\r\n\r\n").as_bytes())?;

    let mut response = BufReader::new(stream).take(MAX_HEADER_BYTES);
    let lines = response.by_ref().lines();
    let header = lines.take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let header: Vec<String> = header.collect::<Result<_, _>>()?;
    match header.first().and_then(|line| line.split(' ').nth(1)) {
        Some("200") => {}
        Some("403" | "404") => return Ok(None),
        status => bail!("GET {url} returned the status {status:?}"),
    }
    let mut body = Vec::new();
    response.set_limit(max_bytes);
    response.read_to_end(&mut body)?;
    Ok(Some(body))
}

/// Percent-encodes `text` as one segment of a URL's path. The result is also safe as a file name if a suffix follows it.
pub(crate) fn encode_segment(text: &str) -> String {
    let encode = |byte: u8| match byte {
        b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

/// Reverses [`encode_segment`].
pub(crate) fn decode_segment(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (hex, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(hex, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}
