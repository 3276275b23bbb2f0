//! The receiver of forwarded logs: its address, and how lines are sent to it.

use super::format::{self, Entry};
use crate::Duplex;
use anyhow::{Context as _, ensure};
use bulkhead_identity::outside::{self, Anchor};
use bulkhead_identity::pem;
use bytes::Bytes;
use futures::FutureExt as _;
use http::header::{CONNECTION, CONTENT_TYPE, HOST};
use http::uri::Authority;
use http::{Request, StatusCode, Uri};
use http_body_util::Full;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// A place takes something, or answers, within this time.
const PATIENCE: Duration = Duration::from_secs(30);

/// Where logs go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    kind: Kind,
    /// `host:port`, or a path.
    at: String,
    is_secure: bool,
}

/// Hands them over there.
pub(crate) struct Sender {
    place: Place,
    anchor: Anchor,
    /// Of syslog, which has no answers.
    open: Option<Box<dyn Duplex>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    /// JSON, one object on each line.
    File,
    /// RFC 5424, over TLS (RFC 5425) unless it stays on this host.
    Syslog,
    /// OpenTelemetry's protocol over HTTP, with this path.
    Otlp(String),
}

/// Answers after which the same may be taken at the next try: those of the OpenTelemetry protocol's section "Retryable Response Codes", and
/// that of a server that waited too long.
const RETRYABLE: [StatusCode; 5] = [
    StatusCode::REQUEST_TIMEOUT,
    StatusCode::TOO_MANY_REQUESTS,
    StatusCode::BAD_GATEWAY,
    StatusCode::SERVICE_UNAVAILABLE,
    StatusCode::GATEWAY_TIMEOUT,
];
/// What a failed write says, to a connection or a file.
const WRITE: &str = "could not write";

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const HELP: &str = "write syslog+tls://HOST:6514, otlp+https://HOST:4318, or file:/PATH; on this host also syslog+tcp://127.0.0.1:514 and \
             otlp+http://127.0.0.1:4318";
        if let Some(path) = text.strip_prefix("file:").map(|it| it.trim_start_matches("//")) {
            return match path.starts_with('/') {
                true => Ok(Self::new(Kind::File, path, false)),
                false => Err(HELP.into()),
            };
        }
        let uri: Uri = text.parse().map_err(|_| HELP)?;
        let is_plain = |it: &&Authority| !it.as_str().contains('@') && it.port_u16().is_some();
        let at = uri.authority().filter(is_plain).ok_or(HELP)?;
        let path = uri.path_and_query().map_or("", |it| it.as_str());
        let path = match path.trim_end_matches('/') {
            "" => "/v1/logs",
            said => said,
        };
        let scheme = uri.scheme_str().unwrap_or_default();
        let (kind, is_secure) = match scheme {
            "syslog+tls" => (Kind::Syslog, true),
            "syslog+tcp" => (Kind::Syslog, false),
            "otlp+https" => (Kind::Otlp(path.to_owned()), true),
            "otlp+http" => (Kind::Otlp(path.to_owned()), false),
            _ => return Err(HELP.into()),
        };
        let host = at.host();
        let bare = host.trim_matches(['[', ']']);
        let is_here = bare == "localhost" || bare.parse::<IpAddr>().is_ok_and(|it| it.is_loopback());
        if !is_secure && !is_here {
            let secure = scheme.replace("tcp", "tls").replace("http", "https");
            return Err(format!(
                "anybody on the network path to {host} could read the logs: use {secure}, or let something on this host take them"
            ));
        }
        Ok(Self::new(kind, at.as_str(), is_secure))
    }
}

impl Place {
    fn new(kind: Kind, at: &str, is_secure: bool) -> Self {
        Self {
            kind,
            at: at.to_owned(),
            is_secure,
        }
    }

    async fn connect(&self, anchor: &Anchor) -> anyhow::Result<Box<dyn Duplex>> {
        let at = &self.at;
        let none = "could not connect to the log receiver";
        Ok(match self.is_secure {
            true => Box::new(outside::reach(at, anchor).await.context(none)?),
            false => Box::new(outside::reach_plain(at).await.context(none)?),
        })
    }

    async fn post(&self, anchor: &Anchor, path: &str, text: String) -> anyhow::Result<StatusCode> {
        let request = Request::post(path)
            .header(HOST, &self.at)
            .header(CONNECTION, "close")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(text)))
            .expect("the path was read from an address");
        let (mut sender, connection) = http1::handshake(TokioIo::new(self.connect(anchor).await?)).await?;
        // The connection moves the bytes, and may end before the answer is taken.
        let _moving = AbortOnDropHandle::new(tokio::spawn(connection));
        let answer = sender.send_request(request).await;
        Ok(answer
            .context("the HTTP exchange with the log receiver failed")?
            .status())
    }
}

impl Sender {
    /// Whoever answers proves itself by an authority of the public web, or by this one.
    pub(crate) fn new(place: Place, anchor: Anchor) -> Self {
        let open = None;
        Self { place, anchor, open }
    }

    /// Hands over some lines of this node. After an error they are to be sent again.
    pub(super) async fn send(&mut self, node: &str, entries: &[Entry]) -> anyhow::Result<()> {
        match &self.place.kind {
            Kind::File => self.append(&format::lines(node, entries)).context(WRITE),
            Kind::Syslog => self.write(&format::syslog(node, entries)).await,
            Kind::Otlp(path) => {
                let request = format::otlp(node, entries).to_string();
                let status = within(self.place.post(&self.anchor, path, request)).await??;
                ensure!(!RETRYABLE.contains(&status), "the log receiver answers {status}");
                if !status.is_success() {
                    tracing::warn!(%status, lines = entries.len(), "logs were rejected by the receiver, and are not sent again");
                }
                Ok(())
            }
        }
    }

    /// Opened each time, so that others can move the file away. Of what does not fit on the disk nothing stays.
    fn append(&self, text: &[u8]) -> io::Result<()> {
        let mut file = std::fs::File::options()
            .append(true)
            .create(true)
            .open(&self.place.at)?;
        let length = file.metadata()?.len();
        file.write_all(text).inspect_err(|_| {
            let _ = file.set_len(length); // a pipe has none
        })
    }

    /// However slowly it is taken: only who takes nothing is given up.
    async fn write(&mut self, messages: &[u8]) -> anyhow::Result<()> {
        // What is written after the other end closed is lost without a word. It says nothing but that.
        self.open.take_if(|it| it.read(&mut [0]).now_or_never().is_some());
        let mut stream = match self.open.take() {
            Some(open) => open,
            None => within(self.place.connect(&self.anchor)).await??,
        };
        let mut rest = messages;
        while !rest.is_empty() {
            let written = within(stream.write(rest)).await?.context(WRITE)?;
            ensure!(written > 0, WRITE);
            rest = &rest[written..];
        }
        within(stream.flush()).await?.context(WRITE)?;
        self.open = Some(stream);
        Ok(())
    }
}

async fn within<T>(doing: impl Future<Output = T>) -> anyhow::Result<T> {
    let done = timeout(PATIENCE, doing).await.ok();
    done.with_context(|| format!("no answer within {} s", PATIENCE.as_secs()))
}

/// The authorities of the public web, and the one in a file (PEM), if there is one.
///
/// # Errors
/// Why the file has none.
pub(crate) fn authorities(file: Option<&Path>) -> anyhow::Result<Anchor> {
    let Some(path) = file else {
        return Ok(Anchor::public());
    };
    let read = || anyhow::Ok(Anchor::public_and(&pem::certificate(&std::fs::read(path)?)?)?);
    read().with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_receiver_may_be_slow_but_not_silent() {
        let (near, mut far) = tokio::io::duplex(100);
        let place = "syslog+tcp://127.0.0.1:1".parse().expect("a place");
        let mut sender = Sender::new(place, Anchor::public());
        sender.open = Some(Box::new(near));
        let slow = async {
            let mut taken = 0;
            while taken < 1_000 {
                tokio::time::sleep(PATIENCE * 2 / 3).await;
                taken += far.read(&mut [0; 100]).await.expect("it is written");
            }
        };
        let text = [b'x'; 1_000];
        let (sent, ()) = tokio::join!(sender.write(&text), slow);
        sent.expect("all of it is taken");
        let silent = sender.write(&text).await.expect_err("nothing is taken");
        assert!(silent.to_string().starts_with("no answer within") && sender.open.is_none());
    }

    #[test]
    fn only_a_passing_trouble_is_tried_again() {
        let codes = [400, 404, 408, 413, 429, 500, 501, 502, 503, 504];
        let again = { codes.into_iter() }.filter(|code| {
            let code = StatusCode::from_u16(*code).expect("a status");
            RETRYABLE.contains(&code)
        });
        assert_eq!(again.collect::<Vec<_>>(), [408, 429, 502, 503, 504]);
    }

    #[test]
    fn a_place_says_how_it_is_spoken_to_and_is_plain_on_this_host_alone() {
        let kind = |text: &str| text.parse::<Place>().map(|it| (it.kind, it.at, it.is_secure));
        let at = |text: &str| text.to_owned();
        assert_eq!(
            kind("file:/var/log/tasks"),
            Ok((Kind::File, at("/var/log/tasks"), false))
        );
        assert_eq!(
            kind("syslog+tls://logs.example:6514"),
            Ok((Kind::Syslog, at("logs.example:6514"), true))
        );
        assert_eq!(
            kind("syslog+tcp://[::1]:514"),
            Ok((Kind::Syslog, at("[::1]:514"), false))
        );
        let otlp = Kind::Otlp("/v1/logs".into());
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
