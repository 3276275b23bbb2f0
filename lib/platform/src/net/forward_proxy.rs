//! Connects to external hosts through the HTTP proxy that `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` configure.
//!
//! The proxy resolves the destination's name. Connections between the nodes of a cluster never use this module.
//!
//! The matcher of `hyper-util` does not fit: it ignores ports in `NO_PROXY`, and bypasses a proxy whose URL is malformed.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bulkhead_proto::policy;
use bulkhead_proto::text::printable;
use http::header::PROXY_AUTHORIZATION;
use http::{HeaderValue, Request, Uri};
use ipnet::IpNet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::error::error_chain;
use crate::net::dial;

/// Maximum size of the forward proxy's response header, in bytes.
const MAX_RESPONSE_HEAD_BYTES: usize = 8 << 10;
/// Maximum number of characters shown of the forward proxy's status line.
const MAX_STATUS_CHARS: usize = 100;
const DEFAULT_PORT: u16 = 80;
/// Maximum time for the proxy to connect to the destination.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(20);

/// The forward proxies for external hosts, and the hosts that are reached directly.
#[derive(Debug, Default)]
pub struct ForwardProxy {
    https: Option<Result<ProxyServer, InvalidProxyUrlError>>,
    http: Option<Result<ProxyServer, InvalidProxyUrlError>>,
    direct: Vec<NoProxyEntry>,
}

/// The scheme of a destination, which selects `HTTP_PROXY` or `HTTPS_PROXY`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scheme {
    /// HTTP without TLS.
    Http,
    /// HTTP over TLS.
    Https,
}

/// One HTTP proxy. Its errors and its `Display` name its address, and never its credentials.
#[derive(Debug)]
pub struct ProxyServer {
    /// The proxy server's address, as `host:port`.
    address: String,
    /// The credentials for the proxy server. They are marked as sensitive, so that they are not printed.
    authorization: Option<HeaderValue>,
}

/// The named variable is not a valid proxy URL. Connections that would use the proxy then fail, instead of
/// bypassing it.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("{0} is not a valid proxy URL; expected a value like http://proxy.example.com:3128")]
struct InvalidProxyUrlError(&'static str);

#[derive(Debug)]
struct NoProxyEntry {
    hosts: HostPattern,
    /// The only port that the entry applies to, if it has one.
    port: Option<u16>,
}

#[derive(Debug)]
enum HostPattern {
    Any,
    Network(IpNet),
    /// A domain in lowercase, and its subdomains.
    Domain(String),
}

impl ForwardProxy {
    /// Returns the configuration that the HTTP clients of this process share.
    pub fn shared() -> &'static Self {
        static SHARED: LazyLock<ForwardProxy> = LazyLock::new(ForwardProxy::from_environment);
        #[cfg(feature = "simulated")]
        if crate::simulated::world().is_some() {
            static DIRECT: LazyLock<ForwardProxy> = LazyLock::new(ForwardProxy::default);
            return &DIRECT;
        }
        &SHARED
    }

    /// Reads the configuration from the environment of this process.
    pub fn from_environment() -> Self {
        Self::from_variables(|name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))
    }

    /// Creates the configuration from the variables that `look_up` returns. A name in uppercase takes precedence over that
    /// in lowercase, unless its value is empty.
    pub fn from_variables(look_up: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str| {
            let mut values = [look_up(name), look_up(&name.to_lowercase())]
                .into_iter()
                .flatten();
            values.find(|value| !value.trim().is_empty())
        };
        let server = |name: &'static str| {
            variable(name).map(|url| ProxyServer::parse(url.trim()).ok_or(InvalidProxyUrlError(name)))
        };
        let no_proxy = variable("NO_PROXY").unwrap_or_default().to_ascii_lowercase();
        Self {
            https: server("HTTPS_PROXY"),
            http: server("HTTP_PROXY"),
            direct: no_proxy
                .split([',', ' '])
                .filter_map(NoProxyEntry::parse)
                .collect(),
        }
    }

    /// Returns the proxy for `host:port`, or `None` if that address is reached directly.
    ///
    /// # Errors
    /// Fails if the address is malformed, or if the URL of the proxy that applies to it is.
    pub fn server_for(&self, scheme: Scheme, address: &str) -> io::Result<Option<&ProxyServer>> {
        let (host, port) = dial::split(address).map_err(io::Error::other)?;
        self.select(scheme, host, Some(port))
    }

    /// Returns whether tunnels to a host go through the proxy, at least for some ports.
    pub fn applies_to(&self, host: &str) -> bool {
        self.select(Scheme::Https, host, None)
            .is_ok_and(|proxy| proxy.is_some())
    }

    /// Opens a tunnel through `HTTPS_PROXY`. Returns `None` if no proxy applies to the host.
    ///
    /// # Errors
    /// Fails if the proxy's URL is malformed, or as [`ProxyServer::tunnel`] does.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<Option<TcpStream>> {
        match self.select(Scheme::Https, host, Some(port))? {
            Some(proxy) => proxy.tunnel(&authority(host, port)).await.map(Some),
            None => Ok(None),
        }
    }

    fn select(&self, scheme: Scheme, host: &str, port: Option<u16>) -> io::Result<Option<&ProxyServer>> {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let is_direct = is_loopback(&host) || self.direct.iter().any(|entry| entry.matches(&host, port));
        let configured = match scheme {
            Scheme::Http => &self.http,
            Scheme::Https => &self.https,
        };
        match configured {
            None => Ok(None),
            Some(_) if is_direct => Ok(None),
            Some(Ok(proxy)) => Ok(Some(proxy)),
            Some(Err(malformed)) => Err(io::Error::new(io::ErrorKind::InvalidInput, *malformed)),
        }
    }
}

impl NoProxyEntry {
    /// Parses one entry of `NO_PROXY`, in lowercase. Returns `None` if it is empty.
    fn parse(entry: &str) -> Option<Self> {
        // The last group of an IPv6 address without brackets is not a port.
        let with_port = entry
            .rsplit_once(':')
            .filter(|(host, _)| host.ends_with(']') || !host.contains(':'));
        let (host, port) = match with_port {
            Some((host, port)) => (host, Some(port.parse::<u16>().ok()?)),
            None => (entry, None),
        };
        let host = host.trim().trim_matches(['[', ']']);
        let hosts = if host == "*" {
            HostPattern::Any
        } else if let Ok(network) = host.parse::<IpNet>() {
            HostPattern::Network(network)
        } else if let Some(ip) = parse_ip(host) {
            HostPattern::Network(IpNet::from(ip))
        } else {
            match host.trim_start_matches("*.").trim_matches('.') {
                "" => return None,
                domain => HostPattern::Domain(domain.to_owned()),
            }
        };
        Some(Self { hosts, port })
    }

    /// Returns whether the entry covers a host in lowercase. A name is not resolved, so it matches no network.
    fn matches(&self, host: &str, port: Option<u16>) -> bool {
        let is_host = match &self.hosts {
            HostPattern::Any => true,
            HostPattern::Network(network) => parse_ip(host).is_some_and(|ip| network.contains(&ip)),
            HostPattern::Domain(domain) => parse_ip(host).is_none() && is_in_domain(host, domain),
        };
        is_host && (self.port.is_none() || self.port == port)
    }
}

impl ProxyServer {
    /// Parses `[http://][USER[:PASSWORD]@]HOST[:PORT][/]`.
    fn parse(url: &str) -> Option<Self> {
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        if !scheme.eq_ignore_ascii_case("http") {
            return None;
        }
        // All text before the last `@` is secret, even if the password has a `/` that should have been percent-encoded.
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let server = rest.trim_end_matches('/');
        let address = match dial::split(server) {
            Ok(_) => server.to_owned(),
            Err(_) => format!("{server}:{DEFAULT_PORT}"),
        };
        dial::split(&address).ok()?;
        let mut authorization = None;
        if !credentials.is_empty() {
            let separator = if credentials.contains(':') { "" } else { ":" };
            let encoded = STANDARD.encode(policy::unescape(&format!("{credentials}{separator}"))?);
            let value = HeaderValue::try_from(format!("Basic {encoded}")).ok()?;
            authorization.insert(value).set_sensitive(true);
        }
        Some(Self {
            address,
            authorization,
        })
    }

    /// Opens a tunnel to `host:port` (CONNECT, RFC 9110, section 9.3.6).
    ///
    /// # Errors
    /// Fails if the address is malformed, or if the proxy is unreachable, rejects the request or does not respond in time.
    pub async fn tunnel(&self, address: &str) -> io::Result<TcpStream> {
        let (host, port) = dial::split(address).map_err(io::Error::other)?;
        let target = authority(host, port);
        let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
        if let Some(credentials) = self.authorization.as_ref().and_then(|value| value.to_str().ok()) {
            request += &format!("Proxy-Authorization: {credentials}\r\n");
        }
        request += "\r\n";

        let mut stream = self.connect().await?;
        let exchange = async {
            stream.write_all(request.as_bytes()).await?;
            read_head(&mut stream).await
        };
        let response = dial::with_timeout(TUNNEL_TIMEOUT, exchange).await;
        let response = response.map_err(|error| self.error("did not respond", &error))?;
        if response.starts_with("HTTP/1.") && response.get(9..10) == Some("2") {
            return Ok(stream);
        }
        let status_line = response.lines().next().unwrap_or_default();
        let status_line: String = status_line.chars().take(MAX_STATUS_CHARS).collect();
        let reason = format!("{self} responded with '{}'", printable(&status_line));
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, reason))
    }

    /// Addresses a request without TLS for `host:port` to the proxy (RFC 9112, section 3.2.2), and returns the connection on
    /// which to send it. Most proxies allow tunnels only to port 443.
    ///
    /// # Errors
    /// Fails if the address is malformed, or if the proxy is unreachable.
    pub async fn forward<B>(&self, request: &mut Request<B>, address: &str) -> io::Result<TcpStream> {
        let absolute = format!("http://{address}{}", request.uri());
        *request.uri_mut() = absolute.parse::<Uri>().map_err(io::Error::other)?;
        if let Some(credentials) = &self.authorization {
            request
                .headers_mut()
                .insert(PROXY_AUTHORIZATION, credentials.clone());
        }
        self.connect().await
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        let found = dial::resolve(&self.address).await;
        let found = found.map_err(|error| self.error("is unreachable", &io::Error::other(error)))?;
        let mut last = io::Error::from(io::ErrorKind::NotFound);
        for socket in found {
            match dial::with_timeout(dial::CONNECT_TIMEOUT, TcpStream::connect(socket)).await {
                Ok(stream) => return stream.set_nodelay(true).map(|()| stream),
                Err(error) => last = error,
            }
        }
        Err(self.error("is unreachable", &last))
    }

    fn error(&self, problem: &str, cause: &io::Error) -> io::Error {
        io::Error::new(cause.kind(), format!("{self} {problem}: {}", error_chain(cause)))
    }
}

impl fmt::Display for ProxyServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the HTTP proxy {}", self.address)
    }
}

/// Returns `host:port`, with brackets around an IPv6 address.
fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
}

fn is_loopback(host: &str) -> bool {
    is_in_domain(host, "localhost") || parse_ip(host).is_some_and(|ip| ip.is_loopback())
}

fn is_in_domain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain)
        .is_some_and(|labels| labels.is_empty() || labels.ends_with('.'))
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
    use std::net::SocketAddr;

    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;

    use super::*;

    fn configured(variables: &[(&str, &str)]) -> ForwardProxy {
        ForwardProxy::from_variables(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    fn proxy_address(proxies: &ForwardProxy, scheme: Scheme, address: &str) -> Option<String> {
        let server = proxies.server_for(scheme, address).expect(address);
        server.map(|server| server.address.clone())
    }

    /// Starts a proxy that sends one response. Its task returns the request.
    async fn start_proxy(response: &'static str) -> (SocketAddr, JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let serving = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let request = read_head(&mut stream).await.expect("a request");
            stream
                .write_all(response.as_bytes())
                .await
                .expect("the write succeeds");
            request
        });
        (address, serving)
    }

    #[test]
    fn loopback_and_hosts_listed_in_the_no_proxy_variable_bypass_the_forward_proxy() {
        for (no_proxy, address, is_direct) in [
            ("", "example.com:443", false),
            ("", "localhost:443", true),
            ("", "127.1.2.3:443", true),
            ("", "[::1]:443", true),
            ("", "[::ffff:127.0.0.1]:443", true),
            ("*", "example.com:443", true),
            ("*", "192.0.2.1:443", true),
            ("a.org, .Corp.org", "corp.org:443", true),
            ("a.org corp.org", "A.CORP.org.:443", true),
            ("*.corp.org", "a.corp.org:443", true),
            ("corp.org", "notcorp.org:443", false),
            ("corp.org:5000", "a.corp.org:5000", true),
            ("corp.org:5000", "a.corp.org:443", false),
            (",.,", "example.com:443", false),
            ("10.0.0.0/8", "10.1.2.3:443", true),
            ("10.0.0.0/8", "11.1.2.3:443", false),
            ("2.3", "10.1.2.3:443", false),
            ("192.0.2.1:443", "192.0.2.1:443", true),
            ("192.0.2.1:443", "192.0.2.1:444", false),
            ("fd00::/8", "[fd00::1]:443", true),
            ("fd00::1", "[fd00:0::1]:443", true),
            ("[fd00::1]", "[fd00::1]:443", true),
            ("[fd00::1]:443", "[fd00::1]:443", true),
            ("[fd00::1]:443", "[fd00::1]:444", false),
        ] {
            let proxies = configured(&[("HTTPS_PROXY", "proxy:3128"), ("no_proxy", no_proxy)]);
            let proxy = proxy_address(&proxies, Scheme::Https, address);
            assert_eq!(proxy.is_none(), is_direct, "{address} with '{no_proxy}'");
        }
    }

    #[test]
    fn each_scheme_has_its_own_proxy_variable_in_either_case() {
        let proxies = configured(&[("HTTPS_PROXY", "a:1"), ("https_proxy", "b:1")]);
        assert_eq!(
            proxy_address(&proxies, Scheme::Https, "x:1").as_deref(),
            Some("a:1")
        );
        assert_eq!(proxy_address(&proxies, Scheme::Http, "x:1"), None);
        let proxies = configured(&[("HTTP_PROXY", " "), ("http_proxy", "b:1")]);
        assert_eq!(
            proxy_address(&proxies, Scheme::Http, "x:1").as_deref(),
            Some("b:1")
        );
        assert_eq!(proxy_address(&proxies, Scheme::Https, "x:1"), None);
    }

    #[test]
    fn proxy_url_is_parsed_or_fails_the_connection_and_never_reveals_its_password() {
        for (url, expected) in [
            ("http://me:secret@proxy:3128/", Some("proxy:3128")),
            ("HTTP://me:1/secret@x@proxy", Some("proxy:80")),
            ("[fd00::1]:3128", Some("[fd00::1]:3128")),
            ("http://[fd00::1]", Some("[fd00::1]:80")),
            ("https://me:secret@proxy", None),
            ("socks5://proxy:1080", None),
            ("http://me:secret", None),
            ("http://", None),
        ] {
            let proxies = configured(&[("HTTPS_PROXY", url)]);
            let server = proxies.server_for(Scheme::Https, "a.org:443");
            assert!(!format!("{proxies:?} {server:?}").contains("secret"), "{url}");
            let address = server.ok().map(|server| server.expect(url).address.as_str());
            assert_eq!(address, expected, "{url}");
        }
    }

    #[tokio::test]
    async fn protocol_in_which_server_sends_first_works_through_forward_proxy() {
        let (address, proxy) =
            start_proxy("HTTP/1.1 200 Connection established\r\nVia: proxy\r\n\r\n220 welcome").await;
        let proxies = configured(&[("HTTPS_PROXY", format!("me:sec%72et@{address}").as_str())]);
        let stream = proxies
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
        assert_eq!(
            proxy.await.expect("no panic"),
            "CONNECT mail.example.com:25 HTTP/1.1\r\nHost: mail.example.com:25\r\n\
             Proxy-Authorization: Basic bWU6c2VjcmV0\r\n\r\n"
        );
    }

    #[tokio::test]
    async fn rejected_tunnel_names_the_proxy_and_its_status_but_not_its_credentials() {
        let (address, _proxy) = start_proxy("HTTP/1.1 403 Forbidden\r\n\r\n").await;
        let proxies = configured(&[("HTTPS_PROXY", format!("me:secret@{address}").as_str())]);
        let error = proxies.connect("example.com", 443).await.expect_err("rejected");
        assert_eq!(
            error.to_string(),
            format!("the HTTP proxy {address} responded with 'HTTP/1.1 403 Forbidden'")
        );
    }
}
