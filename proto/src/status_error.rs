//! Error responses: a gRPC status with an error code and a hint in its metadata.

use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue};

use crate::code::{CODE_KEY, Code, HINT_KEY};

/// Maximum length of a message or hint. Both are sent as HTTP/2 headers, whose total size the receiver
/// limits.
const MAX_TEXT_CHARS: usize = 1_024;

/// Builds an error status. `message` describes what failed and why, and `hint` what to do next.
pub fn error_status(
    code: Code,
    grpc: tonic::Code,
    message: impl AsRef<str>,
    hint: impl AsRef<str>,
) -> Status {
    let mut status = Status::new(grpc, truncate(message.as_ref()));
    let metadata = status.metadata_mut();
    metadata.insert(CODE_KEY, AsciiMetadataValue::from_static(code.as_str()));
    metadata.insert_bin(
        HINT_KEY,
        BinaryMetadataValue::from_bytes(truncate(hint.as_ref()).as_bytes()),
    );
    status
}

impl Code {
    /// Builds an error status with the usual gRPC code for this error. Use [`error_status`] for another gRPC
    /// code.
    pub fn to_status(self, message: impl AsRef<str>, hint: impl AsRef<str>) -> Status {
        let grpc = match self {
            Code::BadField | Code::OverLimit | Code::Invalid => tonic::Code::InvalidArgument,
            Code::BadRoot | Code::BadCertificateRequest => tonic::Code::InvalidArgument,
            Code::Denied | Code::UnknownCaller | Code::CertificateTime => tonic::Code::PermissionDenied,
            Code::NotShared | Code::OtherOwner | Code::NotSigned | Code::TrustDenied => {
                tonic::Code::PermissionDenied
            }
            Code::UserExpired | Code::LoginTokenRejected | Code::OutlivesIssuer => {
                tonic::Code::PermissionDenied
            }
            Code::NoQuorum | Code::OutcomeUnknown | Code::NotReady => tonic::Code::Unavailable,
            Code::Unreachable | Code::SignerFailed => tonic::Code::Unavailable,
            Code::Busy | Code::StorageFull => tonic::Code::ResourceExhausted,
            Code::NotFound => tonic::Code::NotFound,
            Code::NameTaken => tonic::Code::AlreadyExists,
            Code::Conflict => tonic::Code::Aborted,
            Code::Internal => tonic::Code::Internal,
            _ => tonic::Code::FailedPrecondition,
        };
        error_status(self, grpc, message, hint)
    }
}

/// Returns the error code of a status, or `None` if it has no known code.
pub fn code(status: &Status) -> Option<Code> {
    let named = status.metadata().get(CODE_KEY)?.to_str().ok()?;
    Code::parse(named)
}

/// Truncates `text`. Messages can contain names from requests, and a long one must not crowd out the other
/// headers.
fn truncate(text: &str) -> String {
    match text.char_indices().nth(MAX_TEXT_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_status_carries_error_code_and_hint() {
        let status = error_status(
            Code::NotFound,
            tonic::Code::NotFound,
            "no node 'ä'",
            "`bulkhead node ls` – all",
        );
        assert_eq!(status.code(), tonic::Code::NotFound);
        assert_eq!(status.message(), "no node 'ä'");
        let code = status.metadata().get(CODE_KEY).expect("a code");
        assert_eq!(code.as_bytes(), Code::NotFound.as_str().as_bytes());
        let hint = status.metadata().get_bin(HINT_KEY).expect("a hint");
        assert_eq!(
            hint.to_bytes().expect("base64"),
            "`bulkhead node ls` – all".as_bytes()
        );
    }

    #[test]
    fn long_grpc_error_message_is_truncated() {
        let status = error_status(
            Code::NotFound,
            tonic::Code::NotFound,
            "x".repeat(1 << 20),
            "é".repeat(1 << 20),
        );
        assert_eq!(status.message().chars().count(), MAX_TEXT_CHARS + 1);
    }
}
