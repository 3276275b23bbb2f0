//! Connects to external hosts through the HTTP proxy that `HTTPS_PROXY` and `NO_PROXY` configure (CONNECT,
//! RFC 9110, section 9.3.6).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bulkhead_proto::egress::EgressHost;
use bulkhead_proto::policy;
use http::{HeaderValue, Uri};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Maximum size of the forward proxy's response header, in bytes.
const MAX_RESPONSE_HEAD_BYTES: usize = 8 << 10;
const DEFAULT_PORT: u16 = 80;
/// Maximum time to establish a tunnel through the proxy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The forward proxy configuration for egress connections.
#[derive(Debug, Default)]
pub struct ForwardProxy {
    proxy: Option<Result<ProxyServer, InvalidProxyUrlError>>,
    direct: Vec<EgressHost>,
}

#[derive(Debug)]
struct ProxyServer {
    /// The proxy server's address, as `host:port`.
    address: String,
    /// The credentials for the proxy server. They are marked as sensitive, so that they are not printed.
    authorization: Option<HeaderValue>,
}

/// `HTTPS_PROXY` is not a valid proxy URL. Connections that would use the proxy then fail, instead of
/// bypassing it.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("HTTPS_PROXY is not a valid proxy URL; expected a value like http://proxy.example.com:3128")]
struct InvalidProxyUrlError;

impl ForwardProxy {
    /// Creates the configuration from the values of `HTTPS_PROXY` and `NO_PROXY`.
    pub fn new(https_proxy: Option<&str>, no_proxy: Option<&str>) -> Self {
        let proxy = https_proxy.map(str::trim).filter(|url| !url.is_empty());
        let entries = no_proxy.unwrap_or_default().split(',');
        let direct = entries.flat_map(|entry| parse_no_proxy_entry(entry.trim()));
        Self {
            proxy: proxy.map(ProxyServer::parse),
            direct: direct.collect(),
        }
    }

    /// Returns the proxy for a host name or address, or `None` if the host is reached directly.
    fn proxy_for(&self, host: &str) -> io::Result<Option<&ProxyServer>> {
        let is_match = |pattern: &EgressHost| match host.parse::<Ipv4Addr>() {
            Ok(address) => pattern.matches_address(address),
            Err(_) => pattern.matches_name(host),
        };
        match &self.proxy {
            None => Ok(None),
            Some(_) if self.direct.iter().any(is_match) => Ok(None),
            Some(Ok(proxy)) => Ok(Some(proxy)),
            Some(Err(malformed)) => Err(io::Error::new(io::ErrorKind::InvalidInput, *malformed)),
        }
    }

    /// Returns whether connections to a host go through the proxy.
    pub(crate) fn applies_to(&self, host: &str) -> bool {
        self.proxy_for(host).is_ok_and(|proxy| proxy.is_some())
    }

    /// Connects through the proxy. Returns `None` if no proxy applies to the host.
    pub(crate) async fn connect(&self, host: &str, port: u16) -> io::Result<Option<TcpStream>> {
        match self.proxy_for(host)? {
            Some(proxy) => timeout(CONNECT_TIMEOUT, proxy.connect(host, port))
                .await?
                .map(Some),
            None => Ok(None),
        }
    }
}

/// Parses one entry of `NO_PROXY`. A domain also matches its subdomains.
fn parse_no_proxy_entry(entry: &str) -> Vec<EgressHost> {
    let name = entry.trim_start_matches("*.").trim_start_matches('.');
    match name.parse() {
        Ok(EgressHost::Name(name)) => {
            vec![EgressHost::Subdomains(format!(".{name}")), EgressHost::Name(name)]
        }
        Ok(other) => vec![other],
        Err(_) => Vec::new(), // for example localhost, which is never an egress destination
    }
}

impl ProxyServer {
    fn parse(text: &str) -> Result<Self, InvalidProxyUrlError> {
        let text = if text.contains("://") {
            text.to_owned()
        } else {
            format!("http://{text}")
        };
        let uri: Uri = text.parse().map_err(|_| InvalidProxyUrlError)?;
        let is_http = uri.scheme_str() == Some("http");
        let authority = uri.authority().filter(|_| is_http).ok_or(InvalidProxyUrlError)?;
        let mut authorization = None;
        if let Some((user, _)) = authority.as_str().rsplit_once('@') {
            let user = STANDARD.encode(policy::unescape(user).ok_or(InvalidProxyUrlError)?);
            let value = HeaderValue::try_from(user).map_err(|_| InvalidProxyUrlError)?;
            authorization.insert(value).set_sensitive(true);
        }
        let address = format!(
            "{}:{}",
            authority.host(),
            authority.port_u16().unwrap_or(DEFAULT_PORT)
        );
        Ok(Self {
            address,
            authorization,
        })
    }

    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let addresses = bulkhead_platform::net::dial::resolve(&self.address).await;
        let mut stream = TcpStream::connect(&addresses.map_err(io::Error::other)?[..]).await?;
        let authorization = self.authorization.as_ref().and_then(|value| value.to_str().ok());
        let authorization =
            authorization.map(|credentials| format!("Proxy-Authorization: Basic {credentials}\r\n"));
        let request = format!(
            "CONNECT {host}:{port} HTTP/1.1\r\nHost: {host}:{port}\r\n{}\r\n",
            authorization.unwrap_or_default()
        );
        stream.write_all(request.as_bytes()).await?;
        let response = read_head(&mut stream).await?;
        if response.starts_with("HTTP/1.") && response.get(9..10) == Some("2") {
            return Ok(stream);
        }
        let reason = format!(
            "the HTTP proxy responded with '{}'",
            response.lines().next().unwrap_or_default()
        );
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
    }
}

/// Reads an HTTP header section without consuming the bytes after it, which belong to the application.
async fn read_head(stream: &mut TcpStream) -> io::Result<String> {
    let mut read = Vec::new();
    while !read.ends_with(b"\r\n\r\n") {
        if read.len() >= MAX_RESPONSE_HEAD_BYTES {
            return Err(io::ErrorKind::InvalidData.into());
        }
        read.push(stream.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&read).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[test]
    fn hosts_listed_in_the_no_proxy_variable_bypass_the_forward_proxy() {
        let forward_proxy = ForwardProxy::new(
            Some("http://me:secret@proxy:3128/"),
            Some("localhost,.corp.org, 10.0.0.0/8"),
        );
        for (host, through) in [
            ("api.example.com", true),
            ("corp.org", false),
            ("a.corp.org", false),
            ("10.1.2.3", false),
            ("11.1.2.3", true),
        ] {
            assert_eq!(
                forward_proxy.proxy_for(host).expect("a proxy").is_some(),
                through,
                "{host}"
            );
        }
        assert!(
            !format!("{forward_proxy:?}").contains("secret"),
            "{forward_proxy:?}"
        );
        assert!(
            ForwardProxy::new(None, None)
                .proxy_for("a.org")
                .expect("none")
                .is_none()
        );
        assert!(
            ForwardProxy::new(Some(" "), None)
                .proxy_for("a.org")
                .expect("none")
                .is_none()
        );
        for bad in ["https://proxy", "socks5://proxy:1080", "http://"] {
            assert!(
                ForwardProxy::new(Some(bad), None).proxy_for("a.org").is_err(),
                "{bad}"
            );
        }
    }

    #[tokio::test]
    async fn protocol_in_which_server_sends_first_works_through_forward_proxy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let proxy = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let request = read_head(&mut stream).await.expect("a request");
            let response = "HTTP/1.1 200 Connection established\r\nVia: proxy\r\n\r\n220 welcome";
            stream
                .write_all(response.as_bytes())
                .await
                .expect("the write succeeds");
            request
        });
        let forward_proxy = ForwardProxy::new(Some(&format!("me:sec%72et@{address}")), None);
        let stream = forward_proxy
            .connect("mail.example.com", 25)
            .await
            .expect("a connection");
        let mut received = String::new();
        stream
            .expect("through the proxy")
            .read_to_string(&mut received)
            .await
            .expect("text");
        assert_eq!(received, "220 welcome");
        let request = proxy.await.expect("no panic");
        assert!(
            request.starts_with("CONNECT mail.example.com:25 HTTP/1.1\r\nHost: mail.example.com:25\r\n"),
            "{request}"
        );
        assert!(
            request.contains("Proxy-Authorization: Basic bWU6c2VjcmV0\r\n"),
            "{request}"
        );
    }
}
