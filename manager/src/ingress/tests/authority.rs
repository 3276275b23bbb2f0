//! An ACME authority in memory, for what Pebble cannot do: renewal information, and a fault at a chosen request.

use std::net::IpAddr;
use std::sync::Mutex;

use bulkhead_platform::sync::lock;
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use http::{Request, Response};
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer};
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::ingress::acme::{AcmeNetwork, NetworkError};
use crate::ingress::x509;

#[derive(Debug, Default)]
pub(super) struct FakeAuthority {
    pub(super) state: Mutex<AuthorityState>,
    /// Notified when a response is withheld.
    pub(super) stalled: Notify,
}

#[derive(Debug, Default)]
pub(super) struct AuthorityState {
    pub(super) orders: Vec<Value>,
    /// The PEM of each certificate.
    pub(super) issued: Vec<String>,
    /// The number of requests before one that takes effect, but gets no response.
    pub(super) stalls_after: Option<usize>,
    /// Replaces the response for a resource: its name, the status, `Retry-After`, and the body.
    pub(super) fault: Option<(&'static str, u16, &'static str, String)>,
}

impl AuthorityState {
    fn respond(&mut self, path: &str, payload: &Value) -> Result<Response<Bytes>, NetworkError> {
        let (resource, number) = path.split_once('/').unwrap_or((path, ""));
        let number = number.parse().unwrap_or(self.orders.len());
        let url = |resource: &str| format!("https://acme.test/{resource}/{number}");
        let response = Response::builder()
            .header("replay-nonce", "nonce")
            .header("location", url("order"));
        if let Some((_, status, retry_after, body)) = self.fault.clone().filter(|fault| fault.0 == resource) {
            return Ok(response
                .status(status)
                .header("retry-after", retry_after)
                .body(body.into())?);
        }
        let challenge =
            json!({"type": "http-01", "url": url("challenge"), "token": "token", "status": "pending"});
        let body = match resource {
            "directory" => {
                json!({
                    "newNonce": url("nonce"),
                    "newAccount": url("account"),
                    "newOrder": "https://acme.test/new",
                    "renewalInfo": url("ari"),
                })
            }
            "new" => {
                self.orders.push(json!({
                    "status": "pending",
                    "authorizations": [url("authorization")],
                    "finalize": url("finalize"),
                    "replaces": payload["replaces"],
                }));
                self.orders[number].clone()
            }
            "order" => self.orders[number].clone(),
            "authorization" => {
                json!({"identifier": {"type": "dns", "value": ""}, "status": "pending", "challenges": [challenge]})
            }
            "challenge" => {
                self.orders[number]["status"] = "ready".into();
                challenge
            }
            "finalize" => {
                self.orders[number]["status"] = "valid".into();
                self.orders[number]["certificate"] =
                    format!("https://acme.test/certificate/{}", self.issued.len()).into();
                self.issued.push(sign(&decode(&payload["csr"]))?);
                self.orders[number].clone()
            }
            "certificate" => return Ok(response.body(self.issued[number].clone().into())?),
            _ => json!({}),
        };
        Ok(response.body(body.to_string().into())?)
    }
}

/// Returns a certificate that is valid from 1975 to 4096, as PEM.
pub(super) fn sign(request: &[u8]) -> Result<String, NetworkError> {
    let mut request = CertificateSigningRequestParams::from_der(&request.into())?;
    request.params.use_authority_key_identifier_extension = true;
    let issuer = Issuer::new(
        CertificateParams::default(),
        x509::key_pair(&x509::generate_key()?)?,
    );
    Ok(request.signed_by(&issuer)?.pem())
}

fn decode(text: &Value) -> Vec<u8> {
    BASE64URL_NOPAD
        .decode(text.as_str().unwrap_or_default().as_bytes())
        .expect("base64url")
}

#[tonic::async_trait]
impl AcmeNetwork for FakeAuthority {
    async fn send(&self, _: &[u8], request: Request<Bytes>) -> Result<Response<Bytes>, NetworkError> {
        let signed: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let payload: Value = serde_json::from_slice(&decode(&signed["payload"])).unwrap_or_default();
        {
            let mut state = lock(&self.state);
            let response = state.respond(&request.uri().path()[1..], &payload);
            let remaining = state.stalls_after;
            state.stalls_after = remaining.and_then(|count| count.checked_sub(1));
            if remaining != Some(0) {
                return response;
            }
        }
        self.stalled.notify_one();
        std::future::pending().await
    }

    async fn resolve(&self, host: &str) -> Result<Vec<String>, String> {
        if host.starts_with("a-slow.") {
            std::future::pending::<()>().await;
        }
        Ok(vec!["192.0.2.1".to_owned()])
    }

    async fn fetch_challenge(&self, _: IpAddr, _: &str, _: &str) -> Result<Bytes, NetworkError> {
        Err("this cluster has no workers".into())
    }
}
