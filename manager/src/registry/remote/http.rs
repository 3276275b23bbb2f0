//! One HTTP request to a registry. The size and duration of its answer are bounded.

use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::outside::{self, Anchor};
use bulkhead_proto::Digest;
use bytes::Bytes;
use futures::TryStreamExt as _;
use http::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, RANGE, USER_AGENT,
};
use http::{HeaderValue, Method, Request, Response, Uri};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Incoming;
use tokio::time::timeout;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

use super::{RemoteError, SLOWEST, Seen};
use crate::exchange::exchange;
use crate::registry::{BlobError, BlobStore};

/// Bytes of the headers of an answer: a redirect to a storage service has a long signature.
const HEADER_BYTES: usize = 64 << 10;
/// An answer begins, and goes on, within this time.
const IDLE: Duration = Duration::from_secs(30);
const MALFORMED: RemoteError = RemoteError::Format("a malformed address");

/// A place on the web.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    /// `host:port`.
    pub(super) address: String,
    /// Path and query.
    pub(super) path: String,
    pub(super) tls: bool,
}

impl Place {
    /// Adds a value to the query.
    pub(super) fn add(&mut self, name: &str, value: &str) {
        let mark = if self.path.contains('?') { '&' } else { '?' };
        self.path += &format!("{mark}{name}={}", encoded(value));
    }

    /// Reads an address that a registry sent, from where it was sent.
    pub(super) fn parse(&self, text: &str) -> Result<Self, RemoteError> {
        let uri: Uri = text.parse().or(Err(MALFORMED))?;
        let path = uri.path_and_query().map_or("/", |it| it.as_str()).to_owned();
        let Some(authority) = uri.authority() else {
            return match path.starts_with('/') {
                true => Ok(Self { path, ..self.clone() }),
                false => Err(MALFORMED),
            };
        };
        // A password in an address is not what anybody meant to send.
        if authority.as_str().contains('@') {
            return Err(MALFORMED);
        }
        let tls = match uri.scheme_str() {
            Some("https") => true,
            Some("http") => false,
            _ => return Err(MALFORMED),
        };
        let port = authority.port_u16().unwrap_or(if tls { 443 } else { 80 });
        Ok(Self {
            address: format!("{}:{port}", authority.host()),
            path,
            tls,
        })
    }
}

/// As a value in a query (RFC 3986, 2.1).
fn encoded(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._~/:".contains(&b);
    let byte = |b: u8| match plain(b) {
        true => char::from(b).to_string(),
        false => format!("%{b:02X}"),
    };
    text.bytes().map(byte).collect()
}

/// What is asked besides the place.
#[derive(Default)]
pub(super) struct Asked<'a> {
    pub(super) method: Method,
    pub(super) accept: &'a str,
    /// Bytes that are here already.
    pub(super) from: u64,
    pub(super) content: Option<Content>,
}

impl Asked<'_> {
    pub(super) fn by(method: Method) -> Self {
        Self {
            method,
            ..Self::default()
        }
    }

    pub(super) fn put(content: Content) -> Self {
        Self {
            content: Some(content),
            ..Self::by(Method::PUT)
        }
    }
}

/// What is sent along.
pub(super) enum Content {
    /// Bytes of this media type.
    Document(String, Bytes),
    /// A blob of this size, and who is told how far it is.
    Blob(Arc<BlobStore>, Digest, u64, Seen),
}

type Body = UnsyncBoxBody<Bytes, BlobError>;

fn whole(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

impl Content {
    /// Its media type, its size, and its bytes from the start.
    async fn open(&self) -> Result<(&str, u64, Body), BlobError> {
        let (store, digest, size, seen) = match self {
            Self::Document(kind, bytes) => return Ok((kind, bytes.len() as u64, whole(bytes.clone()))),
            Self::Blob(store, digest, size, seen) => (store, *digest, *size, seen.clone()),
        };
        let mut sent = 0;
        let frames = store.read(digest, 0).await?.map_ok(move |chunk| {
            sent += chunk.len() as u64;
            seen.set(digest, sent.min(size.saturating_sub(1)), size); // whole only when it was taken
            Frame::data(Bytes::from(chunk))
        });
        Ok((
            "application/octet-stream",
            size,
            StreamBody::new(frames).boxed_unsync(),
        ))
    }
}

/// An answer whose body is still to be read.
pub(super) struct Answer {
    pub(super) response: Response<Incoming>,
    /// Moves the bytes.
    _connection: AbortOnDropHandle<()>,
}

/// Asks once. The authorization goes to this place alone.
pub(super) async fn ask(
    place: &Place,
    anchor: &Anchor,
    asked: &Asked<'_>,
    authorization: Option<HeaderValue>,
) -> Result<Answer, RemoteError> {
    let mut request = Request::builder()
        .method(&asked.method)
        .uri(&place.path)
        .header(HOST, &place.address)
        .header(USER_AGENT, concat!("bulkhead/", env!("CARGO_PKG_VERSION")))
        .header(CONNECTION, "close");
    let (kind, size, body) = match &asked.content {
        Some(content) => content.open().await?,
        None => ("", 0, whole(Bytes::new())),
    };
    for (name, value) in [(ACCEPT, asked.accept), (CONTENT_TYPE, kind)] {
        if !value.is_empty() {
            request = request.header(name, value);
        }
    }
    if asked.from > 0 {
        request = request.header(RANGE, format!("bytes={}-", asked.from));
    }
    if let Some(authorization) = authorization {
        request = request.header(AUTHORIZATION, authorization);
    }
    if size > 0 {
        request = request.header(CONTENT_LENGTH, size);
    }
    let request = request.body(body).or(Err(MALFORMED))?;
    let answer = async {
        let stream = match place.tls {
            true => Either::Left(outside::reach(&place.address, anchor).await?),
            false => Either::Right(outside::reach_plain(&place.address).await?),
        };
        Ok::<_, RemoteError>(exchange(stream, request, HEADER_BYTES).await?)
    };
    let answer = timeout(IDLE + Duration::from_secs(size / SLOWEST), answer).await;
    let (response, connection) = answer.map_err(|_| RemoteError::Silent)??;
    Ok(Answer {
        response,
        _connection: connection,
    })
}

impl Answer {
    /// The next bytes of the body; nothing at its end.
    pub(super) async fn chunk(&mut self) -> Result<Option<Bytes>, RemoteError> {
        loop {
            let frame = timeout(IDLE, self.response.body_mut().frame()).await;
            let frame = frame.map_err(|_| RemoteError::Silent)?;
            match frame.transpose()?.map(http_body::Frame::into_data) {
                None => return Ok(None),
                Some(Ok(data)) if !data.is_empty() => return Ok(Some(data)),
                Some(_) => {} // trailers
            }
        }
    }

    /// The whole body, of at most so many bytes.
    pub(super) async fn all(&mut self, limit: usize) -> Result<Vec<u8>, RemoteError> {
        let mut all = Vec::new();
        while let Some(data) = self.chunk().await? {
            if all.len() + data.len() > limit {
                return Err(RemoteError::Long(limit));
            }
            all.extend_from_slice(&data);
        }
        Ok(all)
    }

    /// A header, where it is text.
    pub(super) fn header(&self, name: impl http::header::AsHeaderName) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_written_into_a_query() {
        assert_eq!(encoded("a b&c=ä"), "a%20b%26c%3D%C3%A4");
    }

    #[test]
    fn addresses_that_a_registry_sends_are_read_from_where_they_come() {
        let here = Place {
            address: "r.example:5000".into(),
            path: "/v2/x".into(),
            tls: true,
        };
        let check = |text: &str, want: Option<(&str, &str, bool)>| {
            let found = here.parse(text).ok();
            let found = found.as_ref().map(|it| (&*it.address, &*it.path, it.tls));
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
