//! The destination of forwarded logs, and the client that sends entries to it. Workers forward the logs of tasks,
//! and managers forward the audit log.

mod audit;
mod format;

pub use audit::audit_record_json;
pub use format::{LogEntry, LogMessage, LogStream, format_time};

use crate::environment::blocking;
use crate::external_tls::{self, TrustAnchor};
use crate::http_client;
use crate::net::DuplexIo;
use crate::net::dial::DialError;
use bytes::Bytes;
use futures::FutureExt as _;
use http::header::{CONNECTION, CONTENT_TYPE, HOST};
use http::uri::Authority;
use http::{Request, StatusCode, Uri};
use http_body_util::Full;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// Maximum time to wait for the sink to accept data or respond.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the response headers. This is the default of hyper.
const MAX_HEADER_BYTES: usize = 408 << 10;

/// The destination of forwarded logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSink {
    kind: LogSinkKind,
    /// The sink's `host:port`, or the path of its file.
    address: String,
    use_tls: bool,
}

/// The reason why log entries could not be delivered.
#[derive(Debug, thiserror::Error)]
pub enum LogDeliveryError {
    #[error("could not connect to the log sink")]
    Connect(#[source] DialError),
    #[error("the HTTP request to the log sink failed")]
    Request(#[source] hyper::Error),
    #[error("the log sink responded with {0}")]
    Status(StatusCode),
    /// The log sink rejected the entries with an HTTP status that a retry is unlikely to change.
    #[error("the log sink rejected the entries with {0}")]
    Rejected(StatusCode),
    #[error("could not write to the log sink")]
    Write(#[source] io::Error),
    #[error("could not write to the log sink")]
    WriteZero,
    #[error("timed out after {} s", IO_TIMEOUT.as_secs())]
    Timeout,
}

/// The client that delivers log entries to a sink.
pub struct LogSinkClient {
    sink: LogSink,
    anchor: TrustAnchor,
    /// The open syslog connection. Syslog has no responses.
    connection: Option<Box<dyn DuplexIo>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum LogSinkKind {
    /// A log sink that is a file in JSON Lines format.
    File,
    /// A syslog server (RFC 5424), over TLS (RFC 5425) unless the sink is on this host.
    Syslog,
    /// OTLP over HTTP, with the request path.
    Otlp(String),
}

/// Status codes after which a request is retried: those in the section "Retryable Response Codes" of the OTLP
/// specification, and 408.
const RETRYABLE: [StatusCode; 5] = [
    StatusCode::REQUEST_TIMEOUT,
    StatusCode::TOO_MANY_REQUESTS,
    StatusCode::BAD_GATEWAY,
    StatusCode::SERVICE_UNAVAILABLE,
    StatusCode::GATEWAY_TIMEOUT,
];

/// The reason why a text is not the URL of a log sink.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogSinkUrlError {
    /// The URL is malformed, or has an unknown scheme.
    #[error(
        "expected syslog+tls://HOST:6514, otlp+https://HOST:4318 or file:/PATH; on this host, \
         syslog+tcp://127.0.0.1:514 and otlp+http://127.0.0.1:4318 are also allowed"
    )]
    Malformed,
    /// The URL names another host, and a scheme without TLS.
    #[error("logs would be sent to {host} unencrypted; use {secure_scheme}, or a collector on this host")]
    Unencrypted {
        /// The collector's host.
        host: String,
        /// The same scheme with TLS.
        secure_scheme: String,
    },
}

impl FromStr for LogSink {
    type Err = LogSinkUrlError;

    fn from_str(text: &str) -> Result<Self, LogSinkUrlError> {
        if let Some(path) = text
            .strip_prefix("file:")
            .map(|rest| rest.trim_start_matches("//"))
        {
            return if path.starts_with('/') {
                Ok(Self::new(LogSinkKind::File, path, false))
            } else {
                Err(LogSinkUrlError::Malformed)
            };
        }
        let uri: Uri = text.parse().map_err(|_| LogSinkUrlError::Malformed)?;
        let is_plain =
            |authority: &&Authority| !authority.as_str().contains('@') && authority.port_u16().is_some();
        let at = uri
            .authority()
            .filter(is_plain)
            .ok_or(LogSinkUrlError::Malformed)?;
        let path = uri.path_and_query().map_or("", |target| target.as_str());
        let path = match path.trim_end_matches('/') {
            "" => "/v1/logs",
            custom => custom,
        };
        let scheme = uri.scheme_str().unwrap_or_default();
        let (kind, is_secure) = match scheme {
            "syslog+tls" => (LogSinkKind::Syslog, true),
            "syslog+tcp" => (LogSinkKind::Syslog, false),
            "otlp+https" => (LogSinkKind::Otlp(path.to_owned()), true),
            "otlp+http" => (LogSinkKind::Otlp(path.to_owned()), false),
            _ => return Err(LogSinkUrlError::Malformed),
        };
        let host = at.host();
        let bare = host.trim_matches(['[', ']']);
        let is_loopback = bare == "localhost" || bare.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        if !is_secure && !is_loopback {
            return Err(LogSinkUrlError::Unencrypted {
                host: host.to_owned(),
                secure_scheme: scheme.replace("tcp", "tls").replace("http", "https"),
            });
        }
        Ok(Self::new(kind, at.as_str(), is_secure))
    }
}

impl LogSink {
    fn new(kind: LogSinkKind, at: &str, is_secure: bool) -> Self {
        Self {
            kind,
            address: at.to_owned(),
            use_tls: is_secure,
        }
    }

    async fn connect(&self, anchor: &TrustAnchor) -> Result<Box<dyn DuplexIo>, LogDeliveryError> {
        let at = &self.address;
        // A sink without TLS is on this host, and syslog is not HTTP, so only OTLP over TLS can use an HTTP proxy.
        if self.use_tls && self.kind != LogSinkKind::Syslog {
            let stream = external_tls::connect_anonymously(at, anchor).await;
            return Ok(Box::new(stream.map_err(LogDeliveryError::Connect)?));
        }
        let stream = external_tls::reach_plain(at)
            .await
            .map_err(LogDeliveryError::Connect)?;
        if !self.use_tls {
            return Ok(Box::new(stream));
        }
        let stream = external_tls::handshake(stream, at, anchor, None).await;
        Ok(Box::new(stream.map_err(LogDeliveryError::Connect)?))
    }

    async fn post(
        &self,
        anchor: &TrustAnchor,
        path: &str,
        text: String,
    ) -> Result<StatusCode, LogDeliveryError> {
        let request = Request::post(path)
            .header(HOST, &self.address)
            .header(CONNECTION, "close")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(text)))
            .expect("the path was parsed from a valid URI");
        let stream = self.connect(anchor).await?;
        let (response, _connection) = http_client::send_request(stream, request, MAX_HEADER_BYTES)
            .await
            .map_err(LogDeliveryError::Request)?;
        Ok(response.status())
    }
}

impl std::fmt::Debug for LogSinkClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LogSinkClient").field(&self.sink).finish()
    }
}

impl LogSinkClient {
    /// Creates a client that verifies the sink's certificate against `anchor`.
    pub fn new(log_sink: LogSink, anchor: TrustAnchor) -> Self {
        let open = None;
        Self {
            sink: log_sink,
            anchor,
            connection: open,
        }
    }

    /// Sends log entries of this node. After an error, the sink may have some or none of them.
    pub async fn send(&mut self, node: &str, entries: &[impl LogEntry]) -> Result<(), LogDeliveryError> {
        match &self.sink.kind {
            LogSinkKind::File => {
                let (path, text) = (self.sink.address.clone(), format::json_lines(node, entries));
                let written = blocking(move || append(&path, &text)).await;
                written
                    .unwrap_or_else(|error| Err(error.into()))
                    .map_err(LogDeliveryError::Write)
            }
            LogSinkKind::Syslog => self.write(&format::syslog(node, entries)).await,
            LogSinkKind::Otlp(path) => {
                let request = format::otlp(node, entries).to_string();
                match with_timeout(self.sink.post(&self.anchor, path, request)).await?? {
                    status if status.is_success() => Ok(()),
                    status if RETRYABLE.contains(&status) => Err(LogDeliveryError::Status(status)),
                    status => Err(LogDeliveryError::Rejected(status)),
                }
            }
        }
    }

    /// Writes to the syslog connection. The timeout applies to each write, so a slow sink is tolerated but a
    /// stalled one is not.
    async fn write(&mut self, messages: &[u8]) -> Result<(), LogDeliveryError> {
        // Data written after the peer has closed is lost silently. A syslog server sends nothing, so a
        // readable socket means that it has closed.
        self.connection
            .take_if(|stream| stream.read(&mut [0]).now_or_never().is_some());
        let mut stream = match self.connection.take() {
            Some(open) => open,
            None => with_timeout(self.sink.connect(&self.anchor)).await??,
        };
        let mut rest = messages;
        while !rest.is_empty() {
            let written = with_timeout(stream.write(rest))
                .await?
                .map_err(LogDeliveryError::Write)?;
            if written == 0 {
                return Err(LogDeliveryError::WriteZero);
            }
            rest = &rest[written..];
        }
        with_timeout(stream.flush())
            .await?
            .map_err(LogDeliveryError::Write)?;
        self.connection = Some(stream);
        Ok(())
    }
}

/// Appends `text` to a file and syncs it. The file is reopened for each write, so that it can be rotated. If a write
/// is incomplete, the written part is removed.
fn append(path: &str, text: &[u8]) -> io::Result<()> {
    let mut file = std::fs::File::options().append(true).create(true).open(path)?;
    let before = file.metadata()?;
    file.write_all(text).inspect_err(|_| {
        let _ = file.set_len(before.len()); // fails for a pipe
    })?;
    if before.is_file() {
        file.sync_data()
    } else {
        Ok(())
    }
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> Result<T, LogDeliveryError> {
    timeout(IO_TIMEOUT, future)
        .await
        .map_err(|_| LogDeliveryError::Timeout)
}

/// A CA file that cannot be read or has no valid certificate.
#[derive(Debug, thiserror::Error)]
#[error("{path}")]
pub struct LoadTrustAnchorsError {
    path: PathBuf,
    source: Box<dyn std::error::Error + Send + Sync>,
}

/// Returns the system's CAs, plus the CA in `file` (PEM) if one is given.
///
/// # Errors
/// Fails if the file cannot be read or has no valid certificate.
pub fn load_trust_anchors(file: Option<&Path>) -> Result<TrustAnchor, LoadTrustAnchorsError> {
    let Some(path) = file else {
        return Ok(TrustAnchor::system());
    };
    let read = || -> Result<TrustAnchor, Box<dyn std::error::Error + Send + Sync>> {
        let text = std::fs::read(path)?;
        match &CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>()?[..] {
            [certificate] => Ok(TrustAnchor::system_and(certificate)?),
            _ => Err("the file must contain exactly one PEM certificate".into()),
        }
    };
    read().map_err(|source| LoadTrustAnchorsError {
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_log_sink_is_tolerated_and_stalled_log_sink_times_out() {
        let (near, mut far) = tokio::io::duplex(100);
        let log_sink = "syslog+tcp://127.0.0.1:1".parse().expect("a valid sink URL");
        let mut sender = LogSinkClient::new(log_sink, TrustAnchor::public());
        sender.connection = Some(Box::new(near));
        let slow = async {
            let mut taken = 0;
            while taken < 1_000 {
                tokio::time::sleep(IO_TIMEOUT * 2 / 3).await;
                taken += far.read(&mut [0; 100]).await.expect("the read succeeds");
            }
        };
        let text = [b'x'; 1_000];
        let (sent, ()) = tokio::join!(sender.write(&text), slow);
        sent.expect("all data is accepted");
        let silent = sender.write(&text).await.expect_err("the sink is stalled");
        assert!(silent.to_string().starts_with("timed out after") && sender.connection.is_none());
    }

    #[test]
    fn log_delivery_is_retried_only_for_transient_http_statuses() {
        let codes = [400, 404, 408, 413, 429, 500, 501, 502, 503, 504];
        let again = { codes.into_iter() }.filter(|code| {
            let code = StatusCode::from_u16(*code).expect("a status");
            RETRYABLE.contains(&code)
        });
        assert_eq!(again.collect::<Vec<_>>(), [408, 429, 502, 503, 504]);
    }

    #[test]
    fn log_sink_url_is_parsed_and_plaintext_requires_loopback() {
        let kind = |text: &str| {
            text.parse::<LogSink>()
                .map(|sink| (sink.kind, sink.address, sink.use_tls))
        };
        let at = |text: &str| text.to_owned();
        assert_eq!(
            kind("file:/var/log/tasks"),
            Ok((LogSinkKind::File, at("/var/log/tasks"), false))
        );
        assert_eq!(
            kind("syslog+tls://logs.example:6514"),
            Ok((LogSinkKind::Syslog, at("logs.example:6514"), true))
        );
        assert_eq!(
            kind("syslog+tcp://[::1]:514"),
            Ok((LogSinkKind::Syslog, at("[::1]:514"), false))
        );
        let otlp = LogSinkKind::Otlp("/v1/logs".into());
        assert_eq!(
            kind("otlp+http://localhost:4318/"),
            Ok((otlp, at("localhost:4318"), false))
        );
        for bad in [
            "",
            "file:tasks",
            "http://127.0.0.1:1",
            "syslog+tls://host",
            "syslog+tls://a:b@host:1",
            "otlp+http://logs.example:4318",
            "syslog+tcp://10.0.0.1:514",
        ] {
            assert!(kind(bad).is_err(), "{bad}");
        }
    }
}
