//! An HTTP/2 client that can send what the `h2` crate refuses to encode (RFC 9113, sections 4 and 6).

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use super::{ATTACKER, AttackedSite, HOST, HTTP2, STEP_TIMEOUT};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;

pub(super) type Field<'a> = (&'a str, &'a str);

/// Returns the fields of a valid `POST`, with one field replaced or added.
pub(super) fn fields<'a>(name: &'a str, value: &'a str) -> Vec<Field<'a>> {
    let mut fields = vec![
        (":method", "POST"),
        (":path", "/"),
        (":authority", HOST),
        (":scheme", "https"),
    ];
    match fields.iter_mut().find(|field| field.0 == name) {
        Some(field) => field.1 = value,
        None => fields.push((name, value)),
    }
    fields
}

/// Encodes a complete request. Its fields are literals without compression (RFC 7541, section 6.2.2).
pub(super) fn request(stream: u32, fields: &[Field<'_>], body: &str) -> Vec<u8> {
    let literal = |text: &str| {
        let length = u8::try_from(text.len()).ok().filter(|length| *length < 127);
        [
            &[length.expect("the length fits into its prefix")],
            text.as_bytes(),
        ]
        .concat()
    };
    let block = fields
        .iter()
        .flat_map(|(name, value)| [vec![0], literal(name), literal(value)].concat());
    let headers = frame(HEADERS, END_HEADERS, stream, &Vec::from_iter(block));
    [headers, frame(DATA, END_STREAM, stream, body.as_bytes())].concat()
}

pub(super) fn reset(stream: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes())
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a short frame").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The attacker's HTTP/2 connection to the site.
pub(super) struct Http2Client(TlsStream<TcpStream>);

impl Http2Client {
    pub(super) async fn connect(site: &AttackedSite) -> anyhow::Result<Self> {
        let mut stream = site.handshake(ATTACKER, HOST, HTTP2).await?;
        stream
            .write_all(&[PREFACE, &frame(SETTINGS, 0, 0, &[])].concat())
            .await?;
        Ok(Self(stream))
    }

    /// Sends one request, and waits for its response, its reset or the end of the connection.
    pub(super) async fn request(mut self, fields: &[Field<'_>], body: &str) -> anyhow::Result<()> {
        let frames = request(1, fields, body);
        let _closed = timeout(STEP_TIMEOUT, self.exchange(&frames, &[HEADERS, RST_STREAM])).await?;
        Ok(())
    }

    /// Sends frames, and returns whether the connection is still open after the proxy has read them.
    pub(super) async fn survives(&mut self, mut frames: Vec<u8>) -> anyhow::Result<bool> {
        frames.extend(frame(PING, 0, 0, &[0; 8]));
        Ok(timeout(STEP_TIMEOUT, self.exchange(&frames, &[PING]))
            .await?
            .is_ok())
    }

    async fn exchange(&mut self, frames: &[u8], awaited_kinds: &[u8]) -> io::Result<()> {
        self.0.write_all(frames).await?;
        self.0.flush().await?;
        loop {
            let mut header = [0; 9];
            self.0.read_exact(&mut header).await?;
            let [high, middle, low, kind, ..] = header;
            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            self.0.read_exact(&mut payload).await?;
            if awaited_kinds.contains(&kind) {
                return Ok(());
            }
        }
    }
}
