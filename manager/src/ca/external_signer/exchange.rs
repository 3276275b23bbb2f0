//! A single request to an external signer: one connection, one POST, one response.

use bulkhead_identity::Identity;
use bulkhead_identity::x509::bundle::RootCertificate;
use bulkhead_identity::x509::template::{CertificateKind, CertificateTemplate};
use bulkhead_platform::external_tls::{self, TrustAnchor, Url};
use bulkhead_platform::http_client;
use bulkhead_proto::limits;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::ExternalSigner;
use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER};
use http::header::{ACCEPT, CONNECTION, CONTENT_TYPE, HOST};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};

use super::SignerError;

/// The only version of the protocol between managers and external signers.
const VERSION: u32 = 1;
const JSON: &str = "application/json";
/// Maximum number of characters shown of a signer's error message.
const MAX_ERROR_CHARS: usize = 200;
/// Maximum size of the response headers.
const MAX_HEADER_BYTES: usize = 16 << 10;

/// The request body. Its fields and their order follow `docs/reference/external-signer.md`.
#[derive(Debug, Serialize)]
struct SignRequestBody {
    version: u32,
    /// The cluster's id.
    cluster: String,
    /// The id of the root CA's key: SHA-256 of its SubjectPublicKeyInfo, hexadecimal.
    root: String,
    serial: String,
    /// The start of the certificate's validity, in seconds since 1970.
    not_before: i64,
    not_after: i64,
    #[serde(flatten)]
    what: RequestedCertificate,
}

#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum RequestedCertificate {
    Leaf {
        node: String,
        role: &'static str,
        /// The public key to certify, as a base64-encoded DER SubjectPublicKeyInfo.
        public_key: String,
    },
    Cross {
        /// The new root certificate, DER, base64.
        next_root: String,
    },
}

/// The body of a successful response. Other fields are ignored.
#[derive(Debug, Deserialize)]
struct SignResponseBody {
    certificate: String,
}

/// The body of an error response.
#[derive(Debug, Deserialize)]
struct ErrorResponseBody {
    error: String,
}

fn request_body(root: &RootCertificate, template: &CertificateTemplate) -> SignRequestBody {
    let what = match template.kind() {
        CertificateKind::Leaf { subject, key } => RequestedCertificate::Leaf {
            node: subject.node.to_string(),
            role: subject.role.as_str(),
            public_key: BASE64.encode(key.spki_der()),
        },
        CertificateKind::Cross(next) => RequestedCertificate::Cross {
            next_root: BASE64.encode(next.der()),
        },
    };
    SignRequestBody {
        version: VERSION,
        cluster: root.cluster().to_string(),
        root: root.key_id().to_string(),
        serial: HEXLOWER.encode(&template.serial()),
        not_before: template.not_before_ms() / 1_000,
        not_after: template.not_after_ms() / 1_000,
        what,
    }
}

/// Sends a certificate template to the signer and returns its certificate. The caller enforces the deadline
/// and verifies the result.
pub(super) async fn exchange(
    identity: &Identity,
    signer: &ExternalSigner,
    root: &RootCertificate,
    template: &CertificateTemplate,
) -> Result<Vec<u8>, SignerError> {
    let url: Url = signer.url.parse()?;
    let anchor = TrustAnchor::from_der(&signer.ca)?;
    let body = serde_json::to_vec(&request_body(root, template))
        .map_err(|_| SignerError::Format("the request cannot be encoded"))?;
    let request = Request::post(url.path())
        .header(HOST, url.address())
        .header(CONTENT_TYPE, JSON)
        .header(ACCEPT, JSON)
        .header(CONNECTION, "close")
        .body(Full::new(Bytes::from(body)))
        .map_err(|_| SignerError::Format("the address is invalid"))?;
    let own = bulkhead_identity::tls::presented(&identity.current(), bulkhead_identity::tls::ALPN_H2);
    let stream = external_tls::open(own, &url, &anchor).await?;
    let (response, _connection) = http_client::send_request(stream, request, MAX_HEADER_BYTES).await?;
    let status = response.status();
    let body = read(response).await?;
    match status {
        StatusCode::OK => certificate(&body),
        other => Err(SignerError::Rejected {
            status: other.as_u16(),
            message: error_message(&body),
        }),
    }
}

async fn read(response: Response<Incoming>) -> Result<Bytes, SignerError> {
    let body = Limited::new(response.into_body(), limits::MAX_SIGNER_RESPONSE_BYTES).collect();
    match body.await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(SignerError::TooLarge),
        Err(error) => Err(match error.downcast::<hyper::Error>() {
            Ok(error) => SignerError::Http(*error),
            Err(_) => SignerError::Format("the body is truncated"),
        }),
    }
}

fn certificate(body: &[u8]) -> Result<Vec<u8>, SignerError> {
    let response: SignResponseBody = serde_json::from_slice(body).map_err(|_| {
        SignerError::Format("the body is not a JSON object with a string field 'certificate'")
    })?;
    BASE64
        .decode(response.certificate.as_bytes())
        .map_err(|_| SignerError::Format("'certificate' is not base64"))
}

/// Extracts the error message of a response. It is untrusted, so it is escaped and truncated.
fn error_message(body: &[u8]) -> String {
    let message = serde_json::from_slice(body)
        .map_or_else(|_| String::new(), |refused: ErrorResponseBody| refused.error);
    let message: String = printable(&message).chars().take(MAX_ERROR_CHARS).collect();
    if message.is_empty() {
        "no reason given".to_owned()
    } else {
        message
    }
}
