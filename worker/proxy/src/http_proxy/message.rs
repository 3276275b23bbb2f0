//! The rules for the framing and the hop-by-hop headers of the messages that the proxy forwards.

use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use hyper::body::Body;

/// Rejects a request that opens a tunnel, or whose body an application could read as another request (RFC 9112, section
/// 11.2). The error is the reason, for the client.
pub(crate) fn check_framing<B>(request: &Request<B>) -> Result<(), &'static str> {
    let headers = request.headers();
    if request.method() == Method::CONNECT {
        return Err("a CONNECT request would open a tunnel that cannot be inspected");
    }
    if headers.get_all(HOST).iter().nth(1).is_some() {
        return Err("the request has more than one 'host' header");
    }
    // The `http` crate accepts this character in HTTP/2, although a name must be a token (RFC 9110, section 5.1).
    if headers.keys().any(|name| name.as_str().contains('"')) {
        return Err("the name of a header contains a quotation mark");
    }
    let mut encodings = headers.get_all(TRANSFER_ENCODING).iter();
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    let has_one_length = match (encodings.next(), lengths.next()) {
        (None, None) => true,
        (None, Some(length)) => {
            !length.is_empty() && length.as_bytes().iter().all(u8::is_ascii_digit) && lengths.next().is_none()
        }
        (Some(encoding), None) => {
            encoding.as_bytes().eq_ignore_ascii_case(b"chunked") && encodings.next().is_none()
        }
        (Some(_), Some(_)) => false,
    };
    // Some servers treat `_` as `-`.
    let is_disguised = |name: &HeaderName| matches!(name.as_str(), "transfer_encoding" | "content_length");
    if !has_one_length || headers.keys().any(is_disguised) {
        return Err("the request needs either 'content-length' or 'transfer-encoding: chunked'");
    }
    Ok(())
}

/// Returns whether a request has a body that many HTTP/1 servers do not read.
pub(crate) fn has_unexpected_body<B: Body>(request: &Request<B>) -> bool {
    let takes_no_body = || {
        [Method::GET, Method::HEAD, Method::OPTIONS, Method::TRACE].contains(request.method())
            || request.headers().contains_key(UPGRADE)
    };
    !request.body().is_end_stream() && takes_no_body()
}

/// Maximum size of a body that is read before its request is sent, for [`is_harmless`].
pub(crate) const MAX_INSPECTED_BYTES: usize = 16 << 10;

/// Returns whether no part of `body` can be a header, which needs a line break, or a path, which follows a space.
pub(crate) fn is_harmless(body: &[u8]) -> bool {
    let mut after_space = body.iter().skip_while(|byte| **byte != b' ');
    !body.iter().any(u8::is_ascii_control) && !after_space.any(|byte| *byte == b'/')
}

/// Returns the elements of a header whose value is a list (RFC 9110, section 5.6.1).
pub(crate) fn list_elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(name).into_iter();
    values
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
}

/// Removes the headers that apply to only one connection (RFC 9110, section 7.6.1).
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let is_hop_by_hop = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "connection"
                | "keep-alive"
                | "proxy-connection"
                | "te"
                | "transfer-encoding"
                | "upgrade"
                | "http2-settings"
        )
    };
    let nominated =
        list_elements(headers, CONNECTION).filter(|name| !name.eq_ignore_ascii_case(b"keep-alive"));
    let nominated: Vec<_> = nominated
        .filter_map(|name| HeaderName::from_bytes(name).ok())
        .collect();
    for name in nominated {
        headers.remove(name);
    }
    while let Some(name) = headers.keys().find(is_hop_by_hop).cloned() {
        headers.remove(name);
    }
}

/// Removes the `Upgrade` header of a request unless it asks for WebSocket. Returns whether the request still
/// asks for an upgrade. Other upgrades are removed because requests after an upgrade to HTTP/2 would bypass
/// inspection. RFC 9110, section 7.8, allows a server to ignore an upgrade request.
pub(crate) fn filter_upgrade(headers: &mut HeaderMap) -> bool {
    if !headers.contains_key(UPGRADE) {
        return false;
    }
    if is_web_socket(headers) {
        return true;
    }
    headers.remove(UPGRADE);
    headers.remove("http2-settings");
    let closes = list_elements(headers, CONNECTION).any(|option| option.eq_ignore_ascii_case(b"close"));
    headers.remove(CONNECTION);
    if closes {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    false
}

/// Returns whether WebSocket is the only protocol in the `Upgrade` header.
pub(crate) fn is_web_socket(headers: &HeaderMap) -> bool {
    let mut named = headers.get_all(UPGRADE).into_iter();
    let only = named.next().filter(|_| named.next().is_none());
    only.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}
