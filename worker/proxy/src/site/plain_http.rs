//! Port 80: redirects to HTTPS, and answers HTTP-01 challenges (RFC 8555, section 8.3). No request reaches a task.
//!
//! The response to a challenge follows from its token and the account's thumbprint, so every worker can give it.

use super::table::SiteTable;
use crate::mesh::ServiceMesh;
use bulkhead_platform::http_server::{response, text_response};
use bulkhead_platform::net::limiter::WatchedStream;
use bulkhead_proto::ingress::{HTTPS_PORT, is_wildcard, normalize_host};
use bulkhead_proto::limits::HANDSHAKE_TIMEOUT;
use bytes::Bytes;
use http::header::{HOST, LOCATION};
use http::uri::{Authority, PathAndQuery};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::time::timeout;

const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";
const MAX_TOKEN_BYTES: usize = 256;
const MAX_HEAD_BYTES: usize = 32 << 10;

/// Answers one request within the handshake timeout, and closes the connection.
pub(super) async fn serve(stream: WatchedStream, mesh: Arc<ServiceMesh>) {
    let service = service_fn(move |request: Request<Incoming>| {
        let response = respond(&mesh.sites.borrow(), &request);
        std::future::ready(Ok::<_, Infallible>(response.map(Full::new)))
    });
    let connection = http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    // Errors are not logged, because any client could fill the log with them.
    drop(timeout(HANDSHAKE_TIMEOUT, connection).await);
}

fn respond<B>(table: &SiteTable, request: &Request<B>) -> Response<Bytes> {
    let Some((site, host)) = host_of(request).and_then(|host| Some((table.find(&host)?, host))) else {
        return text_response(StatusCode::NOT_FOUND, "no site has this host name\n");
    };
    if site.uses_acme
        && let Some(token) = request.uri().path().strip_prefix(CHALLENGE_PREFIX)
    {
        let thumbprint = &table.acme_thumbprint;
        let is_read = [Method::GET, Method::HEAD].contains(request.method());
        return if is_read && is_token(token) && !thumbprint.is_empty() {
            response(StatusCode::OK, "text/plain", format!("{token}.{thumbprint}"))
        } else {
            text_response(StatusCode::NOT_FOUND, "no such challenge\n")
        };
    }
    let target = request.uri().path_and_query().map(PathAndQuery::as_str);
    let target = target.filter(|target| target.starts_with('/')).unwrap_or("/");
    let location = match table.ports.https {
        HTTPS_PORT => format!("https://{host}{target}"),
        port => format!("https://{host}:{port}{target}"),
    };
    let Ok(location) = HeaderValue::try_from(location) else {
        return text_response(StatusCode::BAD_REQUEST, "invalid request target\n");
    };
    let mut redirect = text_response(StatusCode::PERMANENT_REDIRECT, "");
    redirect.headers_mut().insert(LOCATION, location);
    redirect
}

/// Returns the normalized host of a request. An absolute target comes before the header (RFC 9112, section 3.2.2).
fn host_of<B>(request: &Request<B>) -> Option<String> {
    let mut headers = request.headers().get_all(HOST).iter();
    let authority = match (request.uri().authority(), headers.next(), headers.next()) {
        (Some(authority), _, None) => authority.clone(),
        (None, Some(header), None) => Authority::try_from(header.as_bytes()).ok()?,
        _ => return None,
    };
    normalize_host(authority.host())
        .ok()
        .filter(|host| !is_wildcard(host))
}

/// Returns whether `text` is in base64url, so that the response cannot carry markup of the client's choice.
fn is_token(text: &str) -> bool {
    (1..=MAX_TOKEN_BYTES).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::site::testing::{config, site};
    use bulkhead_proto::wire::Site;

    #[test]
    fn only_known_hosts_are_redirected_and_only_their_challenges_are_answered() {
        let managed = Site {
            uses_acme: true,
            ..site("a.test", &["shop_web"])
        };
        let config = config(vec![managed, site("*.b.test", &["shop_web"])], Vec::new());
        let table = SiteTable::default().updated(&config, tokio::time::Instant::now());
        for (host, target, expected) in [
            ("A.test.:80", "//x/%2F?q", "308 https://a.test//x/%2F?q"),
            ("a.test", "*", "308 https://a.test/"),
            ("x.b.test", "/", "308 https://x.b.test/"),
            ("a.test", "http://c.test/", "404"),
            ("a.test@c.test", "/", "404"),
            ("*.b.test", "/", "404"),
            (
                "a.test",
                "/.well-known/acme-challenge/a-_0",
                "200 a-_0.thumbprint",
            ),
            ("a.test", "/.well-known/acme-challenge/a%3C", "404"),
            ("a.test", "/.well-known/acme-challenge/", "404"),
            ("c.test", "/.well-known/acme-challenge/a", "404"),
            (
                "x.b.test",
                "/.well-known/acme-challenge/a",
                "308 https://x.b.test/.well-known/acme-challenge/a",
            ),
        ] {
            let request = Request::get(target).header(HOST, host).body(());
            let response = respond(&table, &request.expect("a request"));
            let found = match response.status().as_u16() {
                200 => format!("200 {}", String::from_utf8_lossy(response.body())),
                308 => format!("308 {}", response.headers()[LOCATION].to_str().expect("text")),
                status => status.to_string(),
            };
            assert_eq!(found, expected, "{host} {target}");
        }
    }
}
