//! Sends one request to a secret URL.
//!
//! Some services put the token into the host name, and some repeat the path in their responses. The errors of this module
//! therefore contain neither a part of the URL nor text from the receiver.

use std::io;
use std::net::SocketAddr;

use bulkhead_platform::external_tls::{self, TrustAnchor, TrustAnchorError};
use bulkhead_platform::http_client;
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::dial::{self, DialError};
use bulkhead_proto::limits::{MAX_WEBHOOK_URL_BYTES, WEBHOOK_TIMEOUT};
use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE, HOST, USER_AGENT};
use http::{Request, StatusCode, Uri};
use http_body_util::Full;
use tokio::time::timeout;
use zeroize::Zeroizing;

/// Maximum size of a response's headers. Its body is not read.
const MAX_HEADER_BYTES: usize = 32 << 10;
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// A validated URL, with the CAs that verify its server.
pub(crate) struct WebhookReceiver {
    /// The value of the `Host` header.
    authority: Zeroizing<String>,
    /// The server's address, as `host:port`.
    address: Zeroizing<String>,
    path_and_query: Zeroizing<String>,
    /// `None` for plain HTTP.
    anchor: Option<TrustAnchor>,
}

/// A URL or a CA that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReceiverError {
    #[error(
        "expected one URL of the form https://HOST[:PORT]/PATH[?QUERY], with at most {MAX_WEBHOOK_URL_BYTES} bytes"
    )]
    Malformed,
    #[error("the URL must not have a user name or a password; put a token into its path or its query")]
    UserInfo,
    #[error(
        "the URL must begin with https://; http:// is allowed only for a loopback IP address, and without a CA"
    )]
    Plaintext,
    #[error(transparent)]
    Ca(#[from] TrustAnchorError),
}

/// A request that the receiver has not accepted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeliveryError {
    #[error("the leader cannot read the stored URL")]
    UnreadableUrl,
    #[error("the receiver's name does not resolve")]
    Name,
    #[error("cannot connect to the receiver: {0}")]
    Connect(io::ErrorKind),
    #[error("the receiver's certificate has expired, is for another name, or is not from a trusted CA")]
    Certificate,
    #[error("the TLS 1.3 handshake with the receiver failed")]
    Handshake,
    #[error("the receiver sent no valid HTTP response")]
    Response,
    #[error("the receiver did not respond within {WEBHOOK_TIMEOUT:?}")]
    Timeout,
    #[error("the receiver responded with {0}")]
    Status(StatusCode),
}

impl From<DialError> for DeliveryError {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Tcp { source, .. } => Self::Connect(source.kind()),
            DialError::Tls { source, .. } => match source.downcast::<rustls::Error>() {
                Ok(rustls::Error::InvalidCertificate(_)) => Self::Certificate,
                _ => Self::Handshake,
            },
            _ => Self::Name,
        }
    }
}

impl WebhookReceiver {
    /// Parses `url`. `ca` is the only trusted CA in DER, or empty for the CAs of this host.
    pub(crate) fn new(url: &[u8], ca: &[u8]) -> Result<Self, ReceiverError> {
        if url.len() > MAX_WEBHOOK_URL_BYTES || url.contains(&b'#') {
            return Err(ReceiverError::Malformed);
        }
        let uri = Uri::try_from(url).or(Err(ReceiverError::Malformed))?;
        let authority = uri.authority().ok_or(ReceiverError::Malformed)?.as_str();
        if authority.contains('@') {
            return Err(ReceiverError::UserInfo);
        }
        let (uses_tls, default_port) = match uri.scheme_str() {
            Some("https") => (true, HTTPS_PORT),
            Some("http") => (false, HTTP_PORT),
            _ => return Err(ReceiverError::Malformed),
        };
        let address = Zeroizing::new(if uri.host() == Some(authority) {
            format!("{authority}:{default_port}")
        } else {
            authority.to_owned()
        });
        dial::split(&address).or(Err(ReceiverError::Malformed))?;
        let is_loopback = address
            .parse::<SocketAddr>()
            .is_ok_and(|socket| socket.ip().is_loopback());
        let anchor = match (uses_tls, ca) {
            (true, []) => Some(TrustAnchor::system()),
            (true, ca) => Some(TrustAnchor::from_der(ca)?),
            (false, []) if is_loopback => None,
            (false, _) => return Err(ReceiverError::Plaintext),
        };
        Ok(Self {
            authority: Zeroizing::new(authority.to_owned()),
            address,
            path_and_query: Zeroizing::new(match uri.query() {
                Some(query) => format!("{}?{query}", uri.path()),
                None => uri.path().to_owned(),
            }),
            anchor,
        })
    }

    /// Sends a POST request with `json`, or a GET request without it. Only a 2xx status is a success, so a redirect is not.
    pub(crate) async fn call(&self, json: Option<String>) -> Result<(), DeliveryError> {
        let status = timeout(WEBHOOK_TIMEOUT, Box::pin(self.exchange(json))).await;
        match status.unwrap_or(Err(DeliveryError::Timeout))? {
            status if status.is_success() => Ok(()),
            status => Err(DeliveryError::Status(status)),
        }
    }

    async fn exchange(&self, json: Option<String>) -> Result<StatusCode, DeliveryError> {
        let target = self.path_and_query.as_str();
        let request = match json {
            Some(_) => Request::post(target).header(CONTENT_TYPE, "application/json"),
            None => Request::get(target),
        };
        let request = request
            .header(HOST, self.authority.as_str())
            .header(USER_AGENT, concat!("bulkhead/", env!("CARGO_PKG_VERSION")))
            .header(CONNECTION, "close")
            .body(Full::new(Bytes::from(json.unwrap_or_default())))
            .or(Err(DeliveryError::UnreadableUrl))?;
        let stream: Box<dyn DuplexIo> = match &self.anchor {
            Some(anchor) => Box::new(external_tls::connect_anonymously(&self.address, anchor).await?),
            None => Box::new(dial::connect_tcp(&self.address).await?),
        };
        let sent = http_client::send_request(stream, request, MAX_HEADER_BYTES).await;
        let (response, _connection) = sent.or(Err(DeliveryError::Response))?;
        Ok(response.status())
    }
}

#[cfg(test)]
mod tests {
    use super::ReceiverError::{Malformed, Plaintext, UserInfo};
    use super::*;

    #[test]
    fn url_is_accepted_only_if_all_of_it_is_used_and_it_stays_secret() {
        let long = format!("https://a.example/{}", "x".repeat(MAX_WEBHOOK_URL_BYTES));
        for (url, expected) in [
            (
                "https://a.example/T0/x%20y?key=1",
                Ok("a.example:443 /T0/x%20y?key=1"),
            ),
            ("https://a.example:8443?key=1", Ok("a.example:8443 /?key=1")),
            ("http://[::1]", Ok("[::1]:80 /")),
            ("http://127.0.0.1:9000/x", Ok("127.0.0.1:9000 /x")),
            ("http://a.example/x", Err(Plaintext)),
            ("https://ana:pw@a.example/", Err(UserInfo)),
            ("https://a.example:99999/", Err(Malformed)),
            ("https://a.example/x#y", Err(Malformed)),
            ("https://a.example/x\r\nHost: b", Err(Malformed)),
            ("ftp://a.example/", Err(Malformed)),
            ("a.example", Err(Malformed)),
            (long.as_str(), Err(Malformed)),
        ] {
            let parsed = WebhookReceiver::new(url.as_bytes(), &[]);
            let parsed = parsed.map(|to| format!("{} {}", *to.address, *to.path_and_query));
            assert_eq!(parsed, expected.map(str::to_owned), "{url}");
        }
    }
}
