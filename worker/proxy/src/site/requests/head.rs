//! Checks the head of a request, selects its route, and rewrites it for the backend. All functions are pure.

use crate::http_proxy::HttpVersion;
use crate::http_proxy::message::{
    check_framing, has_unexpected_body, is_web_socket, list_elements, remove_hop_by_hop,
};
use bulkhead_proto::ingress::path_matches;
use bulkhead_proto::wire::BackendProtocol;
use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, EXPECT, FORWARDED, HOST, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use hyper::body::Body;
use std::net::IpAddr;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// The number of headers that the proxy adds to most requests.
const ADDED_HEADERS: usize = 6;

/// The reason why the proxy responds to a request itself. The client sees the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("{0}")]
    Malformed(&'static str),
    #[error("the service's policy does not allow this request")]
    Denied,
    #[error("no route matches this path")]
    NoRoute,
    #[error("the request's body did not arrive in time")]
    BodyTimeout,
    #[error("this connection does not serve the request's host; open a new connection")]
    Misdirected,
    #[error("the service did not respond")]
    BackendFailed,
    #[error("no replica of the service is available")]
    Unavailable,
}

impl Rejection {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::Denied => StatusCode::FORBIDDEN,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::BodyTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::BackendFailed => StatusCode::BAD_GATEWAY,
            Self::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// Whether a client speaks for other clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientTrust {
    Untrusted,
    /// Its forwarding headers are kept, and its connection may carry the requests of many users.
    TrustedProxy,
}

/// The connection on which requests arrive.
pub(super) struct RequestOrigin {
    pub(super) server_name: String,
    pub(super) address: IpAddr,
    forwarded_for: HeaderValue,
    /// The client as an element of `Forwarded` (RFC 7239, section 4).
    forwarded: HeaderValue,
}

impl RequestOrigin {
    pub(super) fn new(server_name: String, address: IpAddr) -> Self {
        let address = address.to_canonical();
        let forwarded = match address {
            IpAddr::V4(address) => format!("for={address};proto=https"),
            IpAddr::V6(address) => format!("for=\"[{address}]\";proto=https"),
        };
        let value = |text: String| HeaderValue::try_from(text).expect("an IP address is printable");
        Self {
            server_name,
            address,
            forwarded_for: value(address.to_string()),
            forwarded: value(forwarded),
        }
    }

    /// Returns whether `authority` is the server name, with an optional port.
    fn is_named_by(&self, authority: &str) -> bool {
        let (host, port) = authority.split_once(':').unwrap_or((authority, "0"));
        let host = host.strip_suffix('.').unwrap_or(host);
        host.eq_ignore_ascii_case(&self.server_name) && !port.starts_with('+') && port.parse::<u16>().is_ok()
    }

    /// Returns the host that a request names, if it is the server name.
    fn host_of<B>(&self, request: &Request<B>) -> Result<HeaderValue, Rejection> {
        let header = request.headers().get(HOST);
        let authority = request.uri().authority().map(|authority| authority.as_str());
        let mut names = header
            .map(|host| host.to_str().unwrap_or_default())
            .into_iter()
            .chain(authority);
        if !names.all(|name| self.is_named_by(name)) {
            return Err(Rejection::Misdirected);
        }
        let host = match (authority, header) {
            (Some(authority), _) => HeaderValue::from_str(authority).ok(),
            (None, None) if request.version() == Version::HTTP_10 => {
                HeaderValue::from_str(&self.server_name).ok()
            }
            (None, header) => header.cloned(),
        };
        host.ok_or(Rejection::Malformed("the request has no 'host' header"))
    }

    fn add_forwarding_headers(&self, headers: &mut HeaderMap, host: &HeaderValue) {
        if headers.contains_key(X_FORWARDED_FOR) || headers.contains_key(FORWARDED) {
            // Only the lists that the trusted proxy has begun are extended. A new one would name it as the client.
            for (name, element) in [
                (X_FORWARDED_FOR, &self.forwarded_for),
                (FORWARDED, &self.forwarded),
            ] {
                if headers.contains_key(&name) {
                    headers.append(&name, element.clone());
                    join_values(headers, name, b", ");
                }
            }
        } else {
            headers.insert(X_FORWARDED_FOR, self.forwarded_for.clone());
            headers.insert(FORWARDED, self.forwarded.clone());
            headers
                .entry(X_REAL_IP)
                .or_insert_with(|| self.forwarded_for.clone());
        }
        headers.entry(X_FORWARDED_HOST).or_insert_with(|| host.clone());
        headers
            .entry(X_FORWARDED_PROTO)
            .or_insert(const { HeaderValue::from_static("https") });
    }
}

/// What a request does to an HTTP/1 connection to a backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConnectionUse {
    KeepAlive,
    /// An application that ignores the body would read it as further requests, so the connection must close.
    Close,
    /// Like `Close`, until the body has proved harmless.
    DependsOnBody,
    WebSocket,
}

/// What [`check`] has learned about a request.
#[derive(Debug)]
pub(super) struct CheckedHead {
    host: HeaderValue,
    accepts_trailers: bool,
    pub(super) connection_use: ConnectionUse,
}

/// Checks a request, removes the headers that must not reach a backend, and adds the forwarding headers.
pub(super) fn check<B: Body>(
    request: &mut Request<B>,
    origin: &RequestOrigin,
    trust: ClientTrust,
) -> Result<CheckedHead, Rejection> {
    check_framing(request).map_err(Rejection::Malformed)?;
    let host = origin.host_of(request)?;
    let (method, path) = (request.method(), request.uri().path());
    if !(path.starts_with('/') || (path == "*" && method == Method::OPTIONS)) {
        return Err(Rejection::Malformed("the request's path must start with '/'"));
    }
    let has_body = !request.body().is_end_stream();
    // A trusted proxy sends the requests of many users, and a client that expects 100 withholds its body.
    let must_close =
        has_body && (trust == ClientTrust::TrustedProxy || request.headers().contains_key(EXPECT));
    let connection_use = if must_close || has_unexpected_body(request) {
        ConnectionUse::Close
    } else if has_body {
        ConnectionUse::DependsOnBody
    } else if method == Method::GET
        && request.version() == Version::HTTP_11
        && is_web_socket(request.headers())
    {
        ConnectionUse::WebSocket
    } else {
        ConnectionUse::KeepAlive
    };
    let headers = request.headers_mut();
    let accepts_trailers = list_elements(headers, TE).any(|coding| coding.eq_ignore_ascii_case(b"trailers"));
    // This comes first, so that a client cannot name the proxy's own headers in `Connection`.
    remove_hop_by_hop(headers);
    remove_reserved(headers, trust);
    headers.reserve(ADDED_HEADERS);
    join_values(headers, COOKIE, b"; "); // RFC 9113, section 8.2.3
    origin.add_forwarding_headers(headers, &host);
    Ok(CheckedHead {
        host,
        accepts_trailers,
        connection_use,
    })
}

impl CheckedHead {
    /// Returns the HTTP version in which a backend of this protocol gets the request.
    pub(super) fn backend_version(&self, protocol: BackendProtocol) -> HttpVersion {
        match (protocol, self.connection_use) {
            (BackendProtocol::Http1, _) | (BackendProtocol::H2c, ConnectionUse::WebSocket) => {
                HttpVersion::Http1
            }
            (
                BackendProtocol::H2c,
                ConnectionUse::KeepAlive | ConnectionUse::Close | ConnectionUse::DependsOnBody,
            ) => HttpVersion::Http2,
        }
    }

    /// Returns a copy of the checked `request` for a backend. Its framing depends only on `body`.
    pub(super) fn backend_request<A, B: Body>(
        &self,
        request: &Request<A>,
        body: B,
        version: HttpVersion,
    ) -> Result<Request<B>, Rejection> {
        let invalid = Rejection::Malformed("the request's target is invalid");
        let target = request.uri().path_and_query().ok_or(invalid)?.clone();
        let mut headers = request.headers().clone();
        let length = if body.is_end_stream() {
            Some(0)
        } else {
            body.size_hint().exact()
        };
        match length {
            Some(0) if request.method().is_safe() => {}
            Some(length) => drop(headers.insert(CONTENT_LENGTH, length.into())),
            None if version == HttpVersion::Http2 => {}
            None => drop(headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"))),
        }
        if self.accepts_trailers {
            headers.insert(TE, HeaderValue::from_static("trailers"));
        }
        let mut copy = Request::new(body);
        match version {
            HttpVersion::Http1 => {
                // An empty path also reads as `/`, but would be written as nothing (RFC 9112, section 3.2.1).
                *copy.uri_mut() = if target == "/" {
                    Uri::default()
                } else {
                    target.into()
                };
                headers.insert(HOST, self.host.clone());
                match self.connection_use {
                    ConnectionUse::KeepAlive => {}
                    ConnectionUse::Close | ConnectionUse::DependsOnBody => {
                        drop(headers.insert(CONNECTION, HeaderValue::from_static("close")))
                    }
                    ConnectionUse::WebSocket => add_web_socket_upgrade(&mut headers),
                }
            }
            HttpVersion::Http2 => {
                let uri = Uri::builder().scheme("http").authority(self.host.as_bytes());
                *copy.uri_mut() = uri.path_and_query(target).build().map_err(|_| invalid)?;
                *copy.version_mut() = Version::HTTP_2;
                headers.remove(HOST);
            }
        }
        *copy.method_mut() = request.method().clone();
        *copy.headers_mut() = headers;
        Ok(copy)
    }

    /// Prepares a backend's response for the client. Fails for a protocol or a coding that the request did not offer.
    pub(super) fn adapt_response<B>(&self, response: &mut Response<B>) -> Result<(), Rejection> {
        *response.version_mut() = Version::HTTP_11;
        let status = response.status();
        let headers = response.headers_mut();
        let upgrades = status == StatusCode::SWITCHING_PROTOCOLS;
        if upgrades && !(self.connection_use == ConnectionUse::WebSocket && is_web_socket(headers)) {
            return Err(Rejection::BackendFailed);
        }
        if headers.contains_key(TRANSFER_ENCODING) || status == StatusCode::NO_CONTENT {
            if !list_elements(headers, TRANSFER_ENCODING)
                .all(|coding| coding.eq_ignore_ascii_case(b"chunked"))
            {
                return Err(Rejection::BackendFailed);
            }
            headers.remove(CONTENT_LENGTH); // RFC 9112, section 6.3
        }
        remove_hop_by_hop(headers);
        if upgrades {
            add_web_socket_upgrade(headers);
        }
        Ok(())
    }
}

fn add_web_socket_upgrade(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}

/// Removes the headers or trailers that only the proxy may set, or that it handles itself.
pub(super) fn remove_reserved(headers: &mut HeaderMap, trust: ClientTrust) {
    let is_reserved = |name: &str, trust| match name {
        // CGI turns `Proxy` into the variable `HTTP_PROXY` (CVE-2016-5385).
        "content-length" | "expect" | "proxy" => true,
        // Some frameworks take the path from the last two, which would bypass a route's prefix.
        "forwarded" | "x-forwarded" | "x-real-ip" | "x-original-url" | "x-rewrite-url" => {
            trust == ClientTrust::Untrusted
        }
        _ => name.starts_with("x-forwarded-") && trust == ClientTrust::Untrusted,
    };
    // Some servers treat other punctuation as `-`. A trusted proxy may pass such a name on from its own client.
    let is_odd = |character: char| !character.is_ascii_alphanumeric() && character != '-';
    let is_disguised = |name: &str| {
        name.starts_with('x')
            && name.contains(is_odd)
            && is_reserved(&name.replace(is_odd, "-"), ClientTrust::Untrusted)
    };
    let reserved = headers
        .keys()
        .filter(|name| is_reserved(name.as_str(), trust) || is_disguised(name.as_str()));
    for name in Vec::from_iter(reserved.cloned()) {
        headers.remove(name);
    }
}

/// Replaces the values of a repeated header with one value.
fn join_values(headers: &mut HeaderMap, name: HeaderName, separator: &[u8]) {
    let values = headers.get_all(&name);
    if values.iter().nth(1).is_some() {
        let joined = Vec::from_iter(values.iter().map(HeaderValue::as_bytes)).join(separator);
        headers.insert(
            name,
            HeaderValue::try_from(joined).expect("the parts are valid values"),
        );
    }
}

/// Returns the index of the longest of `prefixes` that matches `path`.
///
/// The backend gets the path unchanged, and may decode or normalize it. If any prefix is not empty, a path is therefore
/// rejected if one of those readings has a dot segment or belongs to another route.
pub(super) fn select_route<'a>(
    prefixes: impl Iterator<Item = &'a str> + Clone,
    path: &str,
) -> Result<usize, Rejection> {
    let longest_match = |path: &str| {
        let matching = prefixes
            .clone()
            .enumerate()
            .filter(|(_, prefix)| path_matches(prefix, path));
        matching
            .max_by_key(|(_, prefix)| prefix.len())
            .map(|(index, _)| index)
    };
    let route = longest_match(path).ok_or(Rejection::NoRoute)?;
    let is_plain = || !path.contains(['%', ';', '\\']) && !path.contains("/.") && !path.contains("//");
    if prefixes.clone().all(str::is_empty) || is_plain() {
        return Ok(route);
    }
    let reading = simplify(&decode(path));
    let has_dot_segment = reading.split('/').any(|segment| matches!(segment, "." | ".."));
    // Where such a parameter ends depends on whether a server decodes it first.
    let hides_slash = |segment: &str| {
        decode(segment)
            .split_once(';')
            .is_some_and(|(_, rest)| rest.contains('/'))
    };
    if has_dot_segment || longest_match(&reading) != Some(route) || path.split('/').any(hides_slash) {
        return Err(Rejection::Malformed(
            "the request's path could belong to more than one route; normalize it",
        ));
    }
    Ok(route)
}

/// Percent-decodes `path` until no escape is left, in linear time. Backslashes become slashes, and the control characters
/// and spaces that some parsers skip are removed.
fn decode(path: &str) -> String {
    let digit = |byte: u8| {
        char::from(byte)
            .to_digit(16)
            .and_then(|value| u8::try_from(value).ok())
    };
    let mut decoded = Vec::with_capacity(path.len());
    for byte in path.bytes() {
        decoded.push(byte);
        while let [.., b'%', high, low] = decoded[..]
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            decoded.truncate(decoded.len() - "%00".len());
            decoded.push((high << 4) | low);
        }
    }
    decoded.retain(|byte| *byte > b' ');
    String::from_utf8_lossy(&decoded).replace('\\', "/")
}

/// Removes empty segments, and what follows a `;`, `?` or `#` in each segment.
fn simplify(path: &str) -> String {
    let names = path
        .split('/')
        .filter_map(|segment| segment.split([';', '?', '#']).next());
    names
        .filter(|name| !name.is_empty())
        .flat_map(|name| ["/", name])
        .collect()
}

#[cfg(test)]
mod tests;
