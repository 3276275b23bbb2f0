//! Connects `instant-acme` to the network, and classifies its errors.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bulkhead_platform::environment::Clock;
use bulkhead_platform::error::error_chain;
use bulkhead_platform::sync::lock;
use bulkhead_proto::wire::{AcmeAuthority, CertificateFailureKind as Kind};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{LOCATION, RETRY_AFTER};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{Account, AccountBuilder, BodyWrapper, BytesResponse, Error, HttpClient, Problem};

use super::{AcmeError, AcmeNetwork, NetworkError, account};
use crate::context::ManagerContext;
use crate::ingress::controller::CertificateLeader;

/// Maximum length of a URL that is stored.
pub(super) const MAX_URL_BYTES: usize = 512;
/// The longest period of Let's Encrypt's limits.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(7 * 86_400);
const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";

/// The HTTP client of one job. It keeps what the library does not return.
#[derive(Clone)]
pub(super) struct AcmeClient {
    network: Arc<dyn AcmeNetwork>,
    clock: Arc<dyn Clock>,
    authority: AcmeAuthority,
    observed: Arc<Mutex<Observed>>,
}

#[derive(Default)]
struct Observed {
    /// The status of the latest response.
    status: StatusCode,
    retry_after: Duration,
    caa_identity: String,
}

impl AcmeClient {
    pub(super) fn new(
        context: &ManagerContext,
        network: Arc<dyn AcmeNetwork>,
        authority: AcmeAuthority,
    ) -> Self {
        Self {
            network,
            clock: context.clock.clone(),
            authority,
            observed: Arc::default(),
        }
    }

    /// Opens the cluster's account at an authority.
    pub(super) async fn open(
        leader: &CertificateLeader,
        directory_url: &str,
    ) -> Result<(Self, Account), AcmeError> {
        let (stored, pkcs8) = account::load(&leader.context, directory_url)?.ok_or_else(|| {
            AcmeError::new(
                Kind::Rejected,
                format!("the cluster has no account at {directory_url}"),
            )
        })?;
        let client = Self::new(
            &leader.context,
            leader.network.clone(),
            stored.authority.unwrap_or_default(),
        );
        let opened = client
            .builder()
            .from_parts(stored.url, pkcs8.as_slice().into(), client.directory_url())
            .await;
        let account = opened.map_err(|error| client.explain(&error))?;
        Ok((client, account))
    }

    pub(super) fn builder(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.clone()))
    }

    pub(super) fn directory_url(&self) -> String {
        self.authority.directory_url.clone()
    }

    /// Returns the `Retry-After` of the latest response, or zero.
    pub(super) fn retry_after(&self) -> Duration {
        lock(&self.observed).retry_after
    }

    /// Returns the authority's name in CAA records, or an empty string if its directory has none.
    pub(super) fn caa_identity(&self) -> String {
        lock(&self.observed).caa_identity.clone()
    }

    /// Classifies the error of the latest request.
    pub(super) fn explain(&self, error: &Error) -> AcmeError {
        let status = lock(&self.observed).status;
        let is_transient = status.is_server_error() || is_problem(error, &["badNonce", "orderNotReady"]);
        let kind = match error {
            _ if status == StatusCode::TOO_MANY_REQUESTS || is_problem(error, &["rateLimited"]) => {
                Kind::RateLimited
            }
            Error::Api(_) if !is_transient => Kind::Rejected,
            _ => Kind::Unavailable,
        };
        let message = match error {
            Error::Api(problem) => describe(problem),
            Error::Json(_) => format!("the response with status {status} is not an ACME message"),
            other => error_chain(other),
        };
        AcmeError {
            kind,
            message,
            retry_after: self.retry_after(),
        }
    }

    /// Takes note of a response, and rejects or corrects the values on which the library would panic.
    fn inspect(&self, response: &mut Response<Bytes>, is_directory: bool) -> Result<(), NetworkError> {
        let mut observed = lock(&self.observed);
        observed.status = response.status();
        if let Some(value) = response.headers_mut().get_mut(RETRY_AFTER) {
            let delay = value
                .to_str()
                .ok()
                .and_then(|text| parse_retry_after(text, self.clock.now_ms()));
            observed.retry_after = delay.unwrap_or_default().min(MAX_RETRY_AFTER);
            *value = observed.retry_after.as_secs().into();
        }
        if response
            .headers()
            .get(LOCATION)
            .is_some_and(|url| url.len() > MAX_URL_BYTES)
        {
            return Err(format!("the authority has named a URL of more than {MAX_URL_BYTES} bytes").into());
        }
        if is_directory {
            let directory: serde_json::Value = serde_json::from_slice(response.body()).unwrap_or_default();
            if directory["newNonce"]
                .as_str()
                .is_none_or(|url| url.parse::<Uri>().is_err())
            {
                return Err(format!(
                    "the response with status {} is not an ACME directory",
                    response.status()
                )
                .into());
            }
            let identity = directory["meta"]["caaIdentities"][0].as_str().unwrap_or_default();
            observed.caa_identity = bulkhead_proto::ingress::normalize_host(identity).unwrap_or_default();
        }
        Ok(())
    }
}

impl HttpClient for AcmeClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let client = self.clone();
        let is_directory = self
            .authority
            .directory_url
            .parse::<Uri>()
            .is_ok_and(|url| url == *request.uri());
        lock(&self.observed).retry_after = Duration::ZERO;
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let sent = client
                .network
                .send(&client.authority.ca, Request::from_parts(head, body.to_bytes()));
            let mut response = sent.await.map_err(Error::Other)?;
            client
                .inspect(&mut response, is_directory)
                .map_err(Error::Other)?;
            Ok(response.map(Full::new).into())
        })
    }
}

/// Parses a number of seconds or a date (RFC 9110, section 10.2.3).
fn parse_retry_after(text: &str, now_ms: i64) -> Option<Duration> {
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = jiff::fmt::rfc2822::DateTimeParser::new()
        .parse_timestamp(text)
        .ok()?;
    u64::try_from(date.as_millisecond() - now_ms)
        .ok()
        .map(Duration::from_millis)
}

/// Returns whether the authority has responded with one of these error types (RFC 8555, section 6.7).
pub(super) fn is_problem(error: &Error, types: &[&str]) -> bool {
    matches!(error, Error::Api(problem) if types.contains(&problem_type(problem)))
}

pub(super) fn describe(problem: &Problem) -> String {
    format!(
        "{}: {}",
        problem_type(problem),
        problem.detail.as_deref().unwrap_or("no reason given")
    )
}

fn problem_type(problem: &Problem) -> &str {
    problem
        .r#type
        .as_deref()
        .map_or("error", |name| name.trim_start_matches(PROBLEM_PREFIX))
}
