//! The connections and DNS queries that an order needs.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bulkhead_platform::error::error_chain;
use bulkhead_platform::external_tls::{self, TrustAnchor};
use bulkhead_platform::http_client;
use bulkhead_platform::net::forward_proxy::ForwardProxy;
use bulkhead_platform::net::{self, DuplexIo, dial};
use bulkhead_proto::ingress::{HTTP_PORT, HTTPS_PORT};
use bytes::Bytes;
use http::header::{CONNECTION, HOST};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_HEADER_BYTES: usize = 16 << 10;
const MAX_BODY_BYTES: usize = 64 << 10;

pub(crate) type NetworkError = Box<dyn std::error::Error + Send + Sync>;

/// The network outside the managers.
#[tonic::async_trait]
pub(crate) trait AcmeNetwork: fmt::Debug + Send + Sync + 'static {
    /// Sends an HTTPS request to a server that the DER certificate `ca` verifies, or the system's CAs if it is empty.
    async fn send(&self, ca: &[u8], request: Request<Bytes>) -> Result<Response<Bytes>, NetworkError>;
    /// Returns the addresses of `host`, which are none if only a forward proxy can resolve it.
    async fn resolve(&self, host: &str) -> Result<Vec<String>, String>;
    /// Returns a worker's response to an HTTP-01 challenge.
    async fn fetch_challenge(&self, worker: IpAddr, host: &str, token: &str) -> Result<Bytes, NetworkError>;
}

/// The platform's network, with limits on the size and the duration of each response.
#[derive(Debug)]
pub(crate) struct SystemNetwork;

#[tonic::async_trait]
impl AcmeNetwork for SystemNetwork {
    async fn send(&self, ca: &[u8], mut request: Request<Bytes>) -> Result<Response<Bytes>, NetworkError> {
        let url = request.uri().clone();
        let server = url.authority().filter(|_| url.scheme_str() == Some("https"));
        let server = server.ok_or("the authority has named a URL without https://")?;
        let address = format!("{}:{}", server.host(), server.port_u16().unwrap_or(HTTPS_PORT));
        request.headers_mut().insert(HOST, server.as_str().parse()?);
        *request.uri_mut() = url
            .path_and_query()
            .map_or("/", |target| target.as_str())
            .parse()?;
        let anchor = if ca.is_empty() {
            TrustAnchor::system()
        } else {
            TrustAnchor::from_der(ca)?
        };
        let response = async {
            let stream = external_tls::connect_anonymously(&address, &anchor).await?;
            exchange(stream, request).await
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(response)).await;
        response.map_err(|_| {
            format!(
                "{address} has not responded within {} s",
                REQUEST_TIMEOUT.as_secs()
            )
        })?
    }

    async fn resolve(&self, host: &str) -> Result<Vec<String>, String> {
        // The trailing dot excludes the search domains, which the authority does not have.
        match dial::resolve(&format!("{host}.:{HTTP_PORT}")).await {
            Ok(found) => Ok(found.iter().map(|address| address.ip().to_string()).collect()),
            Err(_) if ForwardProxy::shared().applies_to(host) => Ok(Vec::new()),
            Err(dial::DialError::Name { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                Err(format!("{host} does not resolve: it has no A or AAAA record"))
            }
            Err(error) => Err(error_chain(&error)),
        }
    }

    async fn fetch_challenge(&self, worker: IpAddr, host: &str, token: &str) -> Result<Bytes, NetworkError> {
        let request = Request::get(format!("/.well-known/acme-challenge/{token}"))
            .header(HOST, host)
            .body(Bytes::new())?;
        let stream = net::connect(SocketAddr::new(worker, HTTP_PORT)).await?;
        Ok(exchange(stream, request).await?.into_body())
    }
}

async fn exchange(
    stream: impl DuplexIo,
    mut request: Request<Bytes>,
) -> Result<Response<Bytes>, NetworkError> {
    request
        .headers_mut()
        .insert(CONNECTION, HeaderValue::from_static("close"));
    let (response, _connection) =
        http_client::send_request(stream, request.map(Full::new), MAX_HEADER_BYTES).await?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_BODY_BYTES).collect().await?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
