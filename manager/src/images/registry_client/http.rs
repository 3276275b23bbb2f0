//! Sends one HTTP request to a registry. The size and duration of the response are bounded.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use bulkhead_platform::error::error_chain;
use bulkhead_platform::external_tls::{self, TrustAnchor};
use bulkhead_platform::http_client;
use bulkhead_platform::net::DuplexIo;
use bulkhead_platform::net::dial::{self, DialError};
use bulkhead_platform::net::forward_proxy::{ForwardProxy, ProxyServer, Scheme};
use bulkhead_proto::Digest;
use bulkhead_proto::egress::is_blocked_address;
use bytes::Bytes;
use futures::TryStreamExt as _;
use http::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, RANGE, USER_AGENT,
};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Incoming;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::{MIN_BYTES_PER_SECOND, RemoteRegistryError, TransferProgress};
use crate::images::{BlobError, BlobStore};

/// Maximum size of the response headers. A redirect to a storage service carries a long signature.
const MAX_HEADER_BYTES: usize = 64 << 10;
/// Timeout for the start of a response and between its chunks.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const HTTPS_PORT: u16 = 443;
const MALFORMED: RemoteRegistryError = RemoteRegistryError::Format("a malformed address");

/// The addresses that a registry client may connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AllowedAddresses {
    /// Only the HTTPS port of public addresses, other than those of this host and the listed ones. The other ports are denied
    /// everywhere, because the cluster's hosts can have addresses that no manager knows.
    PublicExcept(BTreeSet<IpAddr>),
    Any,
}

impl AllowedAddresses {
    /// Resolves `host:port` and returns the IP addresses that the client may connect to. The caller must
    /// connect to exactly these addresses, which prevents DNS rebinding.
    async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>, RemoteRegistryError> {
        let found = dial::resolve(address).await;
        let Self::PublicExcept(cluster_hosts) = self else {
            return Ok(found?);
        };
        // A name that does not exist gets the same error, so that internal names cannot be enumerated.
        let mut found = found.unwrap_or_default();
        found.retain(|socket| is_allowed(*socket, cluster_hosts));
        if found.is_empty() {
            return Err(RemoteRegistryError::NotPublic(address.to_owned()));
        }
        Ok(found)
    }
}

fn is_allowed(socket: SocketAddr, cluster_hosts: &BTreeSet<IpAddr>) -> bool {
    is_external_https(socket, cluster_hosts) && !is_own_address(socket.ip())
}

/// Returns the CAs that must verify `address` if a client for public hosts connects through a proxy, or `None` if the client
/// may not connect. `found` has the addresses to which this host resolves it.
///
/// The proxy resolves the name again, but no request is sent unless the server has a certificate for that name. A name that
/// does not resolve here could be an internal one, so only a public CA may vouch for it.
fn anchor_behind_proxy(
    address: &str,
    found: &[SocketAddr],
    cluster_hosts: &BTreeSet<IpAddr>,
    anchor: &TrustAnchor,
) -> Option<TrustAnchor> {
    if found.is_empty() {
        let is_https_port = dial::split(address).is_ok_and(|(_, port)| port == HTTPS_PORT);
        return is_https_port.then(TrustAnchor::public);
    }
    let is_public = found.iter().all(|socket| is_allowed(*socket, cluster_hosts));
    is_public.then(|| anchor.clone())
}

fn is_external_https(socket: SocketAddr, cluster_hosts: &BTreeSet<IpAddr>) -> bool {
    let destination = match socket.ip().to_canonical() {
        // A host without IPv4 reaches an IPv4 address through NAT64, in 64:ff9b::/96 (RFC 6052).
        IpAddr::V6(ip) => match ip.octets() {
            [0, 0x64, 0xff, 0x9b, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d] => IpAddr::from([a, b, c, d]),
            _ => IpAddr::V6(ip),
        },
        ip @ IpAddr::V4(_) => ip,
    };
    socket.port() == HTTPS_PORT && is_public(destination) && !cluster_hosts.contains(&destination)
}

/// Returns whether `address` belongs to this host, in which case the kernel chooses it as the source too. No packet is sent.
fn is_own_address(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let unspecified: IpAddr = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = UdpSocket::bind((unspecified, 0)).and_then(|socket| {
        socket.connect((address, HTTPS_PORT))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == address)
}

fn is_public(address: IpAddr) -> bool {
    let is_private = match address.to_canonical() {
        // 100.64.0.0/10 is the shared address space of RFC 6598.
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..=127, ..]),
        // Only 2000::/3 is global unicast (RFC 4291).
        IpAddr::V6(ip) => ip.segments()[0] >> 13 != 1,
    };
    !is_private && !is_blocked_address(address)
}

/// An HTTP or HTTPS URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HttpUrl {
    /// The server's address, as `host:port`.
    pub(super) address: String,
    /// Path and query.
    pub(super) path: String,
    pub(super) tls: bool,
}

impl HttpUrl {
    /// Appends a query parameter.
    pub(super) fn add_query(&mut self, name: &str, value: &str) {
        let mark = if self.path.contains('?') { '&' } else { '?' };
        self.path += &format!("{mark}{name}={}", percent_encode(value));
    }

    /// Resolves a URL from a registry relative to this one.
    pub(super) fn resolve(&self, text: &str) -> Result<Self, RemoteRegistryError> {
        let uri: Uri = text.parse().or(Err(MALFORMED))?;
        let path = uri
            .path_and_query()
            .map_or("/", |target| target.as_str())
            .to_owned();
        let Some(authority) = uri.authority() else {
            return if path.starts_with('/') {
                Ok(Self { path, ..self.clone() })
            } else {
                Err(MALFORMED)
            };
        };
        // Reject credentials embedded in the URL.
        if authority.as_str().contains('@') {
            return Err(MALFORMED);
        }
        let tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err(MALFORMED),
        };
        let port = authority.port_u16().unwrap_or(if tls { HTTPS_PORT } else { 80 });
        Ok(Self {
            address: format!("{}:{port}", authority.host()),
            path,
            tls,
        })
    }
}

/// Percent-encodes a query value (RFC 3986, 2.1).
fn percent_encode(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._~/:".contains(&b);
    let byte = |b: u8| {
        if plain(b) {
            char::from(b).to_string()
        } else {
            format!("%{b:02X}")
        }
    };
    text.bytes().map(byte).collect()
}

/// The parts of a request other than its URL.
#[derive(Default)]
pub(super) struct RequestOptions<'a> {
    pub(super) method: Method,
    pub(super) accept: &'a str,
    /// Offset from which to resume a download.
    pub(super) offset: u64,
    pub(super) content: Option<RequestBody>,
}

impl RequestOptions<'_> {
    pub(super) fn with_method(method: Method) -> Self {
        Self {
            method,
            ..Self::default()
        }
    }

    pub(super) fn put(content: RequestBody) -> Self {
        Self {
            content: Some(content),
            ..Self::with_method(Method::PUT)
        }
    }
}

/// The body of a request.
pub(super) enum RequestBody {
    /// A media type and its bytes.
    Document(String, Bytes),
    /// A stored blob to upload, with its size and the progress tracker to update.
    Blob(Arc<BlobStore>, Digest, u64, TransferProgress),
}

type Body = UnsyncBoxBody<Bytes, BlobError>;

fn full_body(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

impl RequestBody {
    /// Returns the media type, the size, and a body that starts at the first byte.
    async fn open(&self) -> Result<(&str, u64, Body), BlobError> {
        let (store, digest, size, progress) = match self {
            Self::Document(kind, bytes) => return Ok((kind, bytes.len() as u64, full_body(bytes.clone()))),
            Self::Blob(store, digest, size, progress) => (store, *digest, *size, progress.clone()),
        };
        let mut sent = 0;
        let frames = store.read(digest, 0).await?.map_ok(move |chunk| {
            sent += chunk.len() as u64;
            progress.set(digest, sent.min(size.saturating_sub(1)), size); // complete only once the registry accepts it
            Frame::data(Bytes::from(chunk))
        });
        Ok((
            "application/octet-stream",
            size,
            StreamBody::new(frames).boxed_unsync(),
        ))
    }
}

/// A response whose body has not been read yet.
pub(super) struct RegistryResponse {
    pub(super) response: Response<Incoming>,
    /// A handle that keeps the async task of the HTTP connection alive.
    _connection: AbortOnDropHandle<()>,
}

/// Sends one request without following redirects, so `authorization` goes only to `url`.
pub(super) async fn send_request(
    url: &HttpUrl,
    anchor: &TrustAnchor,
    addresses: &AllowedAddresses,
    options: &RequestOptions<'_>,
    authorization: Option<HeaderValue>,
) -> Result<RegistryResponse, RemoteRegistryError> {
    let mut request = Request::builder()
        .method(&options.method)
        .uri(&url.path)
        .header(HOST, &url.address)
        .header(USER_AGENT, concat!("bulkhead/", env!("CARGO_PKG_VERSION")))
        .header(CONNECTION, "close");
    let (kind, size, body) = match &options.content {
        Some(content) => content.open().await?,
        None => ("", 0, full_body(Bytes::new())),
    };
    for (name, value) in [(ACCEPT, options.accept), (CONTENT_TYPE, kind)] {
        if !value.is_empty() {
            request = request.header(name, value);
        }
    }
    if options.offset > 0 {
        request = request.header(RANGE, format!("bytes={}-", options.offset));
    }
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    if size > 0 {
        request = request.header(CONTENT_LENGTH, size);
    }
    let mut request = request.body(body).or(Err(MALFORMED))?;
    let scheme = if url.tls { Scheme::Https } else { Scheme::Http };
    let proxy = ForwardProxy::shared().server_for(scheme, &url.address);
    let proxy = proxy.map_err(|error| DialError::tcp(&url.address, error))?;
    let sent = async {
        let stream = Box::pin(connect(url, anchor, addresses, proxy, &mut request)).await?;
        Ok::<_, RemoteRegistryError>(http_client::send_request(stream, request, MAX_HEADER_BYTES).await?)
    };
    let sent = timeout(transfer_timeout(size), sent).await;
    let (response, connection) = sent.map_err(|_| RemoteRegistryError::Timeout)??;
    if let Some(proxy) = proxy
        && response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED
    {
        let reason = io::Error::other(format!("{proxy} requires valid credentials"));
        return Err(DialError::tcp(&url.address, reason).into());
    }
    Ok(RegistryResponse {
        response,
        _connection: connection,
    })
}

/// Opens the connection for `request`, directly or through `proxy`. Addresses a request without TLS to the proxy.
async fn connect(
    url: &HttpUrl,
    anchor: &TrustAnchor,
    addresses: &AllowedAddresses,
    proxy: Option<&ProxyServer>,
    request: &mut Request<Body>,
) -> Result<Box<dyn DuplexIo>, RemoteRegistryError> {
    let address = url.address.as_str();
    let Some(proxy) = proxy else {
        let stream = dial::connect(address, &addresses.resolve(address).await?).await?;
        if !url.tls {
            return Ok(Box::new(stream));
        }
        return Ok(Box::new(
            external_tls::handshake(stream, address, anchor, None).await?,
        ));
    };
    let cluster_hosts = match addresses {
        AllowedAddresses::PublicExcept(cluster_hosts) => cluster_hosts,
        AllowedAddresses::Any if url.tls => {
            return Ok(Box::new(
                external_tls::connect_through(proxy, address, anchor, None).await?,
            ));
        }
        AllowedAddresses::Any => {
            let stream = proxy.forward(request, address).await;
            return Ok(Box::new(stream.map_err(|error| DialError::tcp(address, error))?));
        }
    };
    let found = dial::resolve(address).await.unwrap_or_default();
    let cause = match anchor_behind_proxy(address, &found, cluster_hosts, anchor) {
        None => "the address is not public".to_owned(),
        Some(anchor) => match external_tls::connect_through(proxy, address, &anchor, None).await {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => error_chain(&error),
        },
    };
    tracing::info!(
        address,
        cause,
        "a pull that is limited to public hosts cannot connect"
    );
    Err(RemoteRegistryError::NotPublicBehindProxy {
        address: address.to_owned(),
        proxy: proxy.to_string(),
    })
}

/// Returns the time within which a body of this size must be transferred.
fn transfer_timeout(bytes: u64) -> Duration {
    IDLE_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
}

impl RegistryResponse {
    /// Returns the next chunk of the body, or `None` at its end.
    pub(super) async fn chunk(&mut self) -> Result<Option<Bytes>, RemoteRegistryError> {
        loop {
            let frame = timeout(IDLE_TIMEOUT, self.response.body_mut().frame()).await;
            let frame = frame.map_err(|_| RemoteRegistryError::Timeout)?;
            match frame.transpose()?.map(http_body::Frame::into_data) {
                None => return Ok(None),
                Some(Ok(data)) if !data.is_empty() => return Ok(Some(data)),
                Some(_) => {} // trailers
            }
        }
    }

    /// Reads the whole body, which may have at most `limit` bytes. It gets the time that this size takes at the minimum rate.
    pub(super) async fn read_to_end(&mut self, limit: usize) -> Result<Vec<u8>, RemoteRegistryError> {
        let read = async {
            let mut all = Vec::new();
            while let Some(data) = self.chunk().await? {
                if all.len() + data.len() > limit {
                    return Err(RemoteRegistryError::TooLarge(limit));
                }
                all.extend_from_slice(&data);
            }
            Ok(all)
        };
        let read = timeout(transfer_timeout(limit as u64), read).await;
        read.unwrap_or(Err(RemoteRegistryError::Slow))
    }

    /// Returns a header's value if it is valid text.
    pub(super) fn header(&self, name: impl http::header::AsHeaderName) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::net::TcpListener;
    use tokio::time::sleep;

    use super::*;

    /// Connects through a proxy that denies everything, and sends a request if that succeeds. Returns what the proxy has
    /// received, and the error from connecting.
    async fn connect_behind_proxy(
        url: &str,
        addresses: &AllowedAddresses,
    ) -> (String, Option<RemoteRegistryError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let proxy_url = format!("http://me:secret@{}", listener.local_addr().expect("bound"));
        let proxies = ForwardProxy::from_variables(|name| (name == "HTTP_PROXY").then(|| proxy_url.clone()));
        let proxy = proxies.server_for(Scheme::Http, "any.example:80").expect("valid");
        let base = HttpUrl {
            address: String::new(),
            path: String::new(),
            tls: true,
        };
        let url = base.resolve(url).expect("a valid URL");

        let mut received = Vec::new();
        let serve = async {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            while !received.ends_with(b"\r\n\r\n") {
                received.push(stream.read_u8().await.expect("a request"));
            }
            let response = b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n";
            stream.write_all(response).await.expect("sent");
            std::future::pending::<()>().await;
        };
        let send = Box::pin(async {
            let mut request = Request::get(&url.path)
                .body(full_body(Bytes::new()))
                .expect("valid");
            let stream = connect(&url, &TrustAnchor::public(), addresses, proxy, &mut request).await?;
            let _response = http_client::send_request(stream, request, MAX_HEADER_BYTES).await?;
            Ok::<(), RemoteRegistryError>(())
        });
        let result = tokio::select! {
            () = serve => unreachable!("the proxy never ends"),
            result = send => result,
        };
        (String::from_utf8_lossy(&received).into_owned(), result.err())
    }

    #[tokio::test]
    async fn registry_is_reached_through_the_proxy_without_resolving_its_name() {
        let (request, error) = connect_behind_proxy("https://r.invalid/v2/", &AllowedAddresses::Any).await;
        assert!(
            request.starts_with("CONNECT r.invalid:443 HTTP/1.1\r\n"),
            "{request}"
        );
        let message = error_chain(&error.expect("the proxy denies the tunnel"));
        assert!(message.contains("the HTTP proxy 127.0.0.1:"), "{message}");

        let (request, _) = connect_behind_proxy("http://r.invalid:5000/v2/", &AllowedAddresses::Any).await;
        assert!(
            request.starts_with("GET http://r.invalid:5000/v2/ HTTP/1.1\r\n"),
            "{request}"
        );
        assert!(
            request.contains("proxy-authorization: Basic bWU6c2VjcmV0\r\n"),
            "{request}"
        );
    }

    #[tokio::test]
    async fn anonymous_pull_behind_a_proxy_neither_reaches_nor_reveals_internal_hosts() {
        let addresses = AllowedAddresses::PublicExcept(BTreeSet::from([IpAddr::from([203, 0, 113, 1])]));
        for (url, is_sent) in [
            ("https://203.0.113.2/", true),
            ("https://203.0.113.2:7443/", false),
            ("https://203.0.113.1/", false),
            ("https://10.0.0.1/", false),
            ("https://169.254.169.254/", false),
        ] {
            let (request, error) = connect_behind_proxy(url, &addresses).await;
            assert_eq!(!request.is_empty(), is_sent, "{url}");
            assert!(
                matches!(error, Some(RemoteRegistryError::NotPublicBehindProxy { .. })),
                "{url}: {error:?}"
            );
        }
    }

    #[test]
    fn anonymous_pull_behind_a_proxy_trusts_only_public_cas_for_a_name_that_does_not_resolve() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let ca = rcgen::CertificateParams::default()
            .self_signed(&key)
            .expect("signed");
        let company = TrustAnchor::from_der(ca.der()).expect("a certificate");
        let [public, private] =
            [[203, 0, 113, 2], [10, 0, 0, 1]].map(|ip: [u8; 4]| SocketAddr::from((ip, HTTPS_PORT)));
        for (address, found, expected) in [
            ("r.example:443", vec![public], Some(company.clone())),
            ("r.example:443", vec![public, private], None),
            ("r.example:443", vec![], Some(TrustAnchor::public())),
            ("r.example:7443", vec![], None),
        ] {
            let anchor = anchor_behind_proxy(address, &found, &BTreeSet::new(), &company);
            assert_eq!(
                format!("{anchor:?}"),
                format!("{expected:?}"),
                "{address} {found:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn document_that_a_registry_sends_byte_by_byte_times_out() {
        let (client, mut server) = duplex(1 << 10);
        let _serving = AbortOnDropHandle::new(tokio::spawn(async move {
            server.read_u8().await.expect("a request");
            let head = b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n";
            server.write_all(head).await.expect("sent");
            while server.write_all(b" ").await.is_ok() {
                sleep(IDLE_TIMEOUT / 4).await;
            }
        }));
        let request = Request::new(full_body(Bytes::new()));
        let sent = http_client::send_request(client, request, MAX_HEADER_BYTES).await;
        let (response, connection) = sent.expect("a response");
        let mut reply = RegistryResponse {
            response,
            _connection: connection,
        };
        let read = reply.read_to_end(100).await;
        assert!(matches!(read, Err(RemoteRegistryError::Slow)), "{read:?}");
    }

    #[test]
    fn loopback_link_local_and_private_addresses_are_not_public() {
        let is_public = |text: &str| is_public(text.parse().expect("an address"));
        for address in [
            "127.0.0.1",
            "10.1.2.3",
            "169.254.169.254",
            "100.64.0.1",
            "::1",
            "fd00::1",
            "::ffff:10.0.0.1",
        ] {
            assert!(!is_public(address), "{address}");
        }
        assert!(is_public("192.0.2.1") && is_public("2001:db8::1"));
    }

    #[test]
    fn anonymous_pull_reaches_neither_a_host_of_the_cluster_nor_another_port_than_https() {
        let cluster_hosts = BTreeSet::from([IpAddr::from([192, 0, 2, 1])]);
        for (socket, expected) in [
            ("192.0.2.2:443", true),
            ("192.0.2.2:7443", false),
            ("192.0.2.1:443", false),
            ("[::ffff:192.0.2.1]:443", false),
            ("10.0.0.1:443", false),
            ("[64:ff9b::192.0.2.2]:443", true),
            ("[64:ff9b::192.0.2.1]:443", false),
            ("[64:ff9b::10.0.0.1]:443", false),
        ] {
            let is_allowed = is_external_https(socket.parse().expect("an address"), &cluster_hosts);
            assert_eq!(is_allowed, expected, "{socket}");
        }
        assert!(is_own_address(Ipv4Addr::LOCALHOST.into()));
    }

    #[test]
    fn query_values_are_percent_encoded() {
        assert_eq!(percent_encode("a b&c=ä"), "a%20b%26c%3D%C3%A4");
    }

    #[test]
    fn urls_resolve_relative_to_request() {
        let here = HttpUrl {
            address: "r.example:5000".into(),
            path: "/v2/x".into(),
            tls: true,
        };
        let check = |text: &str, want: Option<(&str, &str, bool)>| {
            let found = here.resolve(text).ok();
            let found = found.as_ref().map(|url| (&*url.address, &*url.path, url.tls));
            assert_eq!(found, want, "{text}");
        };
        check("/blob?a=b", Some(("r.example:5000", "/blob?a=b", true)));
        check(
            "https://cdn.example/x?sig=%2F",
            Some(("cdn.example:443", "/x?sig=%2F", true)),
        );
        check("http://cdn.example", Some(("cdn.example:80", "/", false)));
        check("https://[::1]:7443/", Some(("[::1]:7443", "/", true)));
        for bad in [
            "",
            "file:///etc/passwd",
            "https://me:pw@r.example/",
            "x y",
            "ftp://r.example/",
        ] {
            check(bad, None);
        }
    }
}
