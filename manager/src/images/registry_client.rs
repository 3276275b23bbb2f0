//! Client for external registries: connections and authentication. [`exchange`] pulls and pushes images.
//!
//! Only managers contact registries, so no credential ever reaches a worker. Workers fetch blobs from the
//! managers by digest. Content from a registry is trusted only if its digest matches, and is subject to the
//! limits of the cluster's own store.

mod exchange;
mod http;
mod signatures;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::Duration;

use ::http::header::{LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use ::http::{HeaderValue, StatusCode};
use bulkhead_platform::backoff::BackoffPolicy;
use bulkhead_platform::external_tls::{TrustAnchor, TrustAnchorError};
use bulkhead_platform::net::dial::DialError;
use bulkhead_platform::sync::lock;
use bulkhead_proto::Digest;
use bulkhead_proto::text::printable;
use data_encoding::BASE64;
use serde::Deserialize;
use tokio::time::sleep;
use zeroize::Zeroizing;

use self::http::{AllowedAddresses, HttpUrl, RegistryResponse, RequestOptions};
use super::{BlobError, ImageError};

pub(crate) use exchange::{ImageTransfer, TransferProgress};
pub(crate) use signatures::ExpectedPublishers;

/// Maximum number of consecutive redirects. Storage services need one or two.
const MAX_REDIRECTS: usize = 5;
/// Maximum number of consecutive attempts of a blob transfer that make no progress.
const MAX_ATTEMPTS: u32 = 5;
/// Backoff between attempts, before jitter.
const RETRY_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial: Duration::from_millis(250),
    max: Duration::from_secs(4),
};
/// The longest `Retry-After` delay that the client waits for. A longer delay is reported to the user as
/// an error.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);
/// Minimum transfer rate of a blob, after its first minute.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
/// Maximum size of a token response or an error response.
const MAX_DOCUMENT_BYTES: usize = 64 << 10;
const MAX_ERROR_MESSAGE_CHARS: usize = 200;

/// An error from a request to an external registry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteRegistryError {
    /// The connection could not be established.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The connection failed during the request.
    #[error("the connection to the registry was lost")]
    Http(#[from] hyper::Error),
    /// The registry sent nothing within the idle timeout.
    #[error("the registry stopped responding")]
    Timeout,
    /// The body was shorter than the blob's size.
    #[error("the registry's response was truncated")]
    Truncated,
    /// A download is below the minimum rate.
    #[error("the download from the registry is too slow: less than 64 KiB per second")]
    Slow,
    /// The image does not exist, or this user may not see it.
    #[error("the registry has no such image, or the image is private")]
    NotFound,
    /// Credentials are missing or invalid.
    #[error("the registry requires a login with valid credentials")]
    Login,
    /// The registry's rate limit is exceeded.
    #[error("the registry rate-limits requests for the next {} s", .0.as_secs())]
    RateLimited(Duration),
    /// Any other error status.
    #[error("the registry responded with status {status}: {message}")]
    HttpStatus {
        /// The HTTP status code.
        status: u16,
        /// The registry's error message, truncated.
        message: String,
    },
    /// A redirect is insecure, or there are too many.
    #[error("refused to follow an unsafe redirect from the registry to {0}")]
    Redirect(String),
    /// This client may connect only to public HTTPS servers outside the cluster, and the address is not one.
    #[error("{0} is not port 443 of a public host outside the cluster")]
    NotPublic(String),
    /// Like [`Self::NotPublic`], behind an HTTP proxy. It stands for every failure to connect, whose cause could reveal
    /// internal hosts.
    #[error(
        "{address} is not port 443 of a public host outside the cluster, or cannot be reached through {proxy}"
    )]
    NotPublicBehindProxy {
        /// The requested address.
        address: String,
        /// The description of the proxy.
        proxy: String,
    },
    /// A document exceeds the size limit.
    #[error("the registry sent a JSON response of more than {0} bytes")]
    TooLarge(usize),
    /// The response violates the specification.
    #[error("the registry sent {0}")]
    Format(&'static str),
    /// The image is unsupported, or this manager cannot store or read it.
    #[error(transparent)]
    Image(#[from] ImageError),
}

impl From<bulkhead_oci::image::InvalidImageError> for RemoteRegistryError {
    fn from(error: bulkhead_oci::image::InvalidImageError) -> Self {
        Self::Image(error.into())
    }
}

impl From<BlobError> for RemoteRegistryError {
    fn from(error: BlobError) -> Self {
        Self::Image(error.into())
    }
}

impl RemoteRegistryError {
    /// Sleeps before a failed blob transfer is retried. Returns this error instead if the error is permanent
    /// or the attempts are used up.
    async fn backoff(self, tries: u32, digest: Digest) -> Result<(), Self> {
        // Derive jitter from the digest, so that the layers of an image do not retry at the same time.
        let spread = 128 + u32::from(digest.as_bytes()[0]);
        let pause = match self {
            _ if tries >= MAX_ATTEMPTS => return Err(self),
            Self::RateLimited(wait) if wait <= MAX_RETRY_AFTER => wait,
            Self::Dial(_)
            | Self::NotPublicBehindProxy { .. }
            | Self::Http(_)
            | Self::Timeout
            | Self::Truncated
            | Self::HttpStatus { status: 500.., .. } => RETRY_BACKOFF.delay(tries) * spread / 256,
            _ => return Err(self),
        };
        sleep(pause).await;
        Ok(())
    }
}

/// Credentials for a registry.
pub(crate) struct RegistryCredentials {
    /// The user name.
    pub(crate) username: String,
    /// The password or access token.
    pub(crate) password: Zeroizing<Vec<u8>>,
}

/// A client for one external registry.
pub(crate) struct RemoteRegistry {
    base_url: HttpUrl,
    anchor: TrustAnchor,
    /// The CA certificates for verifying other hosts that the registry redirects to.
    redirect_anchor: TrustAnchor,
    login: Option<RegistryCredentials>,
    addresses: AllowedAddresses,
    /// The `Authorization` header from the last successful authentication.
    authorization: Mutex<Option<HeaderValue>>,
}

impl RemoteRegistry {
    /// Creates a client for `registry`. `ca` is the DER certificate of the only CA to trust for it; if it is
    /// empty, the system's CAs are used.
    ///
    /// # Errors
    /// Fails if `ca` is not a valid certificate.
    pub(crate) fn new(
        registry: &str,
        ca: &[u8],
        plain_http: bool,
        login: Option<RegistryCredentials>,
    ) -> Result<Self, TrustAnchorError> {
        let (anchor, beyond) = if ca.is_empty() {
            (TrustAnchor::system(), TrustAnchor::system())
        } else {
            (TrustAnchor::from_der(ca)?, TrustAnchor::system_and(ca)?)
        };
        Ok(Self {
            base_url: HttpUrl {
                address: bulkhead_oci::registry_address(registry, plain_http),
                path: "/".into(),
                tls: !plain_http,
            },
            anchor,
            redirect_anchor: beyond,
            login,
            addresses: AllowedAddresses::Any,
            authorization: Mutex::default(),
        })
    }

    /// Creates an anonymous registry client that connects only to port 443 of public IP addresses, even after a redirect.
    /// A user who chooses `registry` therefore cannot reach the manager's own host or network, or the `cluster_hosts`.
    pub(crate) fn public(registry: &str, cluster_hosts: BTreeSet<IpAddr>) -> Self {
        let client = Self::new(registry, &[], false, None);
        Self {
            addresses: AllowedAddresses::PublicExcept(cluster_hosts),
            ..client.expect("a client without a CA certificate is valid")
        }
    }

    /// Returns whether this client was created with [`Self::public`].
    pub(crate) fn is_anonymous_and_public(&self) -> bool {
        self.addresses != AllowedAddresses::Any
    }

    /// Checks that the registry responds and accepts the credentials (OCI Distribution Specification,
    /// "Determining Support").
    ///
    /// # Errors
    /// Returns [`RemoteRegistryError`] if the request fails.
    pub(crate) async fn check(&self) -> Result<(), RemoteRegistryError> {
        self.send(self.url_for("/v2/".into()), "", &RequestOptions::default())
            .await
            .map(drop)
    }

    fn url_for(&self, path: String) -> HttpUrl {
        HttpUrl {
            path,
            ..self.base_url.clone()
        }
    }

    /// Sends a request, authenticating if challenged and following redirects.
    async fn send(
        &self,
        mut url: HttpUrl,
        scope: &str,
        options: &RequestOptions<'_>,
    ) -> Result<RegistryResponse, RemoteRegistryError> {
        let (mut challenged, mut redirects) = (false, 0);
        loop {
            let own = self.is_own(&url);
            let authorization = lock(&self.authorization).clone().filter(|_| own);
            let mut reply =
                http::send_request(&url, self.anchor(&url), &self.addresses, options, authorization).await?;
            match reply.response.status() {
                status if status.is_success() => return Ok(reply),
                StatusCode::UNAUTHORIZED if own && !challenged => {
                    challenged = true;
                    let challenge = reply.header(WWW_AUTHENTICATE).unwrap_or_default().to_owned();
                    drop(reply);
                    let accepted = self.authorize(&challenge, scope).await?;
                    *lock(&self.authorization) = Some(accepted);
                }
                status if status.is_redirection() => {
                    url = self.location(&url, &reply, "a redirect without an address")?;
                    redirects += 1;
                    if redirects > MAX_REDIRECTS {
                        return Err(RemoteRegistryError::Redirect(url.address));
                    }
                }
                _ => return Err(error_from_response(&mut reply).await),
            }
        }
    }

    /// Returns the URL in the `Location` header. Plain HTTP is allowed only for a registry that a user
    /// configured that way.
    fn location(
        &self,
        from: &HttpUrl,
        reply: &RegistryResponse,
        missing: &'static str,
    ) -> Result<HttpUrl, RemoteRegistryError> {
        let url = from.resolve(
            reply
                .header(LOCATION)
                .ok_or(RemoteRegistryError::Format(missing))?,
        )?;
        if url.tls || self.is_own(&url) {
            Ok(url)
        } else {
            Err(RemoteRegistryError::Redirect(url.address))
        }
    }

    /// Returns the CA certificates with which to verify the server at a URL.
    fn anchor(&self, url: &HttpUrl) -> &TrustAnchor {
        if self.is_own(url) {
            &self.anchor
        } else {
            &self.redirect_anchor
        }
    }

    fn is_own(&self, url: &HttpUrl) -> bool {
        (&url.address, url.tls) == (&self.base_url.address, self.base_url.tls)
    }

    /// Returns the `Authorization` header for a challenge: basic credentials (RFC 7617), or a bearer token
    /// for `scope`.
    async fn authorize(&self, challenge: &str, scope: &str) -> Result<HeaderValue, RemoteRegistryError> {
        let (scheme, parameters) = challenge.split_once(' ').unwrap_or((challenge, ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return self.basic().ok_or(RemoteRegistryError::Login);
        }
        let realm = parameter(parameters, "realm").filter(|_| scheme.eq_ignore_ascii_case("bearer"));
        let realm = realm.ok_or(RemoteRegistryError::Format("an unknown authentication scheme"))?;
        let mut url = self.base_url.resolve(&realm)?;
        if !url.tls && self.base_url.tls {
            return Err(RemoteRegistryError::Redirect(url.address));
        }
        let service = parameter(parameters, "service").unwrap_or_default();
        for (name, value) in [("service", service.as_str()), ("scope", scope)] {
            if !value.is_empty() {
                url.add_query(name, value);
            }
        }
        let options = RequestOptions {
            accept: "application/json",
            ..RequestOptions::default()
        };
        let mut reply =
            http::send_request(&url, self.anchor(&url), &self.addresses, &options, self.basic()).await?;
        match reply.response.status() {
            StatusCode::OK => bearer(&reply.read_to_end(MAX_DOCUMENT_BYTES).await?),
            _ => Err(error_from_response(&mut reply).await),
        }
    }

    fn basic(&self) -> Option<HeaderValue> {
        let login = self.login.as_ref()?;
        let pair = Zeroizing::new([login.username.as_bytes(), b":", &login.password].concat());
        let text = Zeroizing::new(format!("Basic {}", BASE64.encode(&pair)));
        sensitive_header(&text)
    }
}

/// Creates a header value that is marked as sensitive, so that it is never printed.
fn sensitive_header(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn bearer(document: &[u8]) -> Result<HeaderValue, RemoteRegistryError> {
    #[derive(Deserialize)]
    struct RegistryTokenResponse {
        token: Option<String>,
        access_token: Option<String>,
    }
    let found = serde_json::from_slice::<RegistryTokenResponse>(document).ok();
    let token = found
        .and_then(|body| body.token.or(body.access_token))
        .map(Zeroizing::new);
    let header = token.and_then(|token| sensitive_header(&Zeroizing::new(format!("Bearer {}", *token))));
    header.ok_or(RemoteRegistryError::Format(
        "an authentication response without a valid token",
    ))
}

/// Returns the value of `name="value"` in a challenge (RFC 9110, 11.2).
fn parameter(parameters: &str, name: &str) -> Option<String> {
    let mut rest = parameters;
    while let Some((key, after)) = rest.split_once('=') {
        let (value, next) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_once(',').unwrap_or((after, "")),
        };
        if key.trim_matches([' ', ',']).eq_ignore_ascii_case(name) {
            return Some(value.to_owned());
        }
        rest = next;
    }
    None
}

async fn error_from_response(reply: &mut RegistryResponse) -> RemoteRegistryError {
    let status = reply.response.status();
    match status {
        StatusCode::NOT_FOUND => return RemoteRegistryError::NotFound,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return RemoteRegistryError::Login,
        StatusCode::TOO_MANY_REQUESTS => {
            let after = reply.header(RETRY_AFTER).and_then(|value| value.parse().ok());
            return RemoteRegistryError::RateLimited(Duration::from_secs(after.unwrap_or(3_600)));
        }
        _ => {}
    }
    let document = reply.read_to_end(MAX_DOCUMENT_BYTES).await.unwrap_or_default();
    let document: serde_json::Value = serde_json::from_slice(&document).unwrap_or_default();
    let detail = document["errors"][0]["message"]
        .as_str()
        .filter(|text| !text.is_empty());
    let detail = printable(detail.unwrap_or("no reason given"));
    RemoteRegistryError::HttpStatus {
        status: status.as_u16(),
        message: detail.chars().take(MAX_ERROR_MESSAGE_CHARS).collect(),
    }
}

#[cfg(test)]
mod tests;
