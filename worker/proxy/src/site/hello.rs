//! Reads the ClientHello with which a TLS connection begins (RFC 8446, section 4.1.2). This needs no key.

use bulkhead_platform::net::DuplexIo;
use bulkhead_proto::ingress::normalize_host;
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use rustls::server::{Accepted, Acceptor};
use rustls::{AlertDescription, ContentType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// Maximum size of a ClientHello, with the headers of its records.
pub(super) const MAX_HELLO_BYTES: usize = 16 << 10;
/// Maximum size of a read. A browser's ClientHello fits into it.
const READ_BYTES: usize = 4 << 10;

/// A complete ClientHello that has a server name.
pub(crate) struct ClientHello {
    /// The normalized server name.
    pub(crate) server_name: String,
    accepted: Box<Accepted>,
    bytes: Vec<u8>,
}

impl ClientHello {
    /// Reads a ClientHello within the handshake timeout. If it is not acceptable, the client gets an alert.
    pub(crate) async fn read(stream: &mut impl DuplexIo) -> Option<Self> {
        let reading = async {
            let (mut parser, mut chunk) = (Box::<HelloParser>::default(), vec![0; READ_BYTES]);
            loop {
                let room = parser.room().min(READ_BYTES);
                let length = stream
                    .read(&mut chunk[..room])
                    .await
                    .ok()
                    .filter(|length| *length > 0)?;
                match parser.push(&chunk[..length]) {
                    Ok(None) => {}
                    Ok(hello) => return hello,
                    Err(AlertRecord(alert)) => {
                        send_last(stream, &alert).await;
                        return None;
                    }
                }
            }
        };
        timeout(HANDSHAKE_TIMEOUT, reading).await.ok()?
    }

    /// Returns the state from which this node continues the handshake.
    pub(super) fn into_accepted(self) -> Accepted {
        *self.accepted
    }

    /// Returns everything that was read from the client, from which another node can continue.
    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

/// An encoded fatal alert. It is empty if the client does not speak TLS.
struct AlertRecord(Vec<u8>);

impl From<AlertDescription> for AlertRecord {
    /// Encodes the record's type, version and length, and then the alert (RFC 8446, sections 5.1 and 6).
    fn from(description: AlertDescription) -> Self {
        const FATAL: u8 = 2;
        Self(vec![
            ContentType::Alert.into(),
            3,
            3,
            0,
            2,
            FATAL,
            description.into(),
        ])
    }
}

/// An incremental parser, because a ClientHello can span packets and records.
#[derive(Default)]
struct HelloParser {
    acceptor: Acceptor,
    bytes: Vec<u8>,
}

impl HelloParser {
    fn room(&self) -> usize {
        MAX_HELLO_BYTES - self.bytes.len()
    }

    /// Adds at most [`Self::room`] bytes. Returns `None` while the ClientHello is incomplete.
    fn push(&mut self, mut chunk: &[u8]) -> Result<Option<ClientHello>, AlertRecord> {
        self.bytes.extend_from_slice(chunk);
        while !chunk.is_empty() {
            let Ok(1..) = self.acceptor.read_tls(&mut chunk) else {
                return Err(AlertDescription::DecodeError.into());
            };
        }
        match self.acceptor.accept() {
            Ok(None) if self.room() == 0 => Err(AlertDescription::RecordOverflow.into()),
            Ok(None) => Ok(None),
            Ok(Some(accepted)) => {
                let name = accepted
                    .client_hello()
                    .server_name()
                    .and_then(|name| normalize_host(name).ok());
                Ok(Some(ClientHello {
                    server_name: name.ok_or(AlertDescription::UnrecognisedName)?,
                    accepted: Box::new(accepted),
                    bytes: std::mem::take(&mut self.bytes),
                }))
            }
            Err((_, mut alert)) => {
                let mut record = Vec::new();
                let _ = alert.write_all(&mut record); // writing to a vector cannot fail
                Err(AlertRecord(record))
            }
        }
    }
}

/// Returns the normalized server name by which the proxy routes a connection that sends `bytes` in pieces of
/// `chunk_bytes`. Returns `None` unless the first 16 KiB contain a valid ClientHello with a server name.
pub fn client_hello_server_name(bytes: &[u8], chunk_bytes: usize) -> Option<String> {
    let mut parser = HelloParser::default();
    for chunk in bytes[..bytes.len().min(MAX_HELLO_BYTES)].chunks(chunk_bytes.max(1)) {
        if let Some(hello) = parser.push(chunk).ok()? {
            return Some(hello.server_name);
        }
    }
    None
}

/// Ends a connection whose handshake has not begun with a fatal alert.
pub(crate) async fn send_alert(stream: &mut impl DuplexIo, description: AlertDescription) {
    let AlertRecord(alert) = description.into();
    let _ = timeout(HANDSHAKE_TIMEOUT, send_last(stream, &alert)).await;
}

async fn send_last(stream: &mut impl DuplexIo, bytes: &[u8]) {
    if stream.write_all(bytes).await.is_ok() {
        let _ = stream.shutdown().await; // the client may have left
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::testing::hello_bytes;
    use proptest::prelude::*;

    /// Divides the message in a record into records of `size` bytes.
    fn fragment(record: &[u8], size: usize) -> Vec<u8> {
        let encode = |part: &[u8]| {
            let length = u16::try_from(part.len()).expect("a short record").to_be_bytes();
            [&record[..3], &length[..], part].concat()
        };
        record[5..].chunks(size).flat_map(encode).collect()
    }

    proptest! {
        #[test]
        fn server_name_does_not_depend_on_records_and_packets(record in 4..300_usize, packet in 1..300_usize) {
            let bytes = fragment(&hello_bytes("Shop.Example.com", 0), record);
            prop_assert_eq!(client_hello_server_name(&bytes, packet), Some("shop.example.com".to_owned()));
            prop_assert_eq!(client_hello_server_name(&bytes[..bytes.len() - 1], packet), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hello_is_limited_in_size_and_time() {
        let overflow = AlertRecord::from(AlertDescription::RecordOverflow).0;
        for (bytes, is_accepted, response) in [
            (hello_bytes("a.test", 15 << 10), true, Vec::new()),
            (hello_bytes("a.test", MAX_HELLO_BYTES), false, overflow),
            (hello_bytes("a.test", 0)[..50].to_vec(), false, Vec::new()),
        ] {
            let (mut client, mut server) = tokio::io::duplex(1 << 16);
            client.write_all(&bytes).await.expect("room");
            let replayed = ClientHello::read(&mut server).await.map(ClientHello::into_bytes);
            assert_eq!(replayed, is_accepted.then_some(bytes));
            drop(server);
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.expect("an end");
            assert_eq!(received, response);
        }
    }
}
